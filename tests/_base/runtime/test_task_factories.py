"""Tasks begin in the same order, and behave alike, whatever task factory the event loop has."""

import asyncio
import gc
from contextvars import Context, ContextVar

import pytest
import uvloop

from quorumlog._base.runtime.tasks import TaskGroup, Tasks, as_future, gather, shielded, start_task
from support.eager_tasks import eager, needs_eager_tasks

VARIABLE = ContextVar("variable", default="unset")


def lazy(loop, coroutine, **options):
    return asyncio.Task(coroutine, loop=loop, **options)


def tracing(inner, spans):
    """A factory that wraps each coroutine, as those of tracing libraries do."""

    def factory(loop, coroutine, **options):
        async def traced():
            spans.append(coroutine.__qualname__)
            return await coroutine

        return inner(loop, traced(), **options)

    return factory


FACTORIES = [lazy, pytest.param(eager, marks=needs_eager_tasks)]


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def loop(request):
    loop = request.param()
    yield loop
    loop.close()


@pytest.fixture(params=[None, *FACTORIES])
def run(request, loop):
    loop.set_task_factory(request.param)
    return loop.run_until_complete


class Awaitable:
    def __init__(self, work):
        self.work = work

    def __await__(self):
        return self.work.__await__()


STARTERS = {
    "start_task": lambda work, group: start_task(work),
    "as_future": lambda work, group: as_future(work),
    "awaitable": lambda work, group: as_future(Awaitable(work)),
    "gather": lambda work, group: gather(work),
    "shielded": lambda work, group: shielded(work),
    "TaskGroup": lambda work, group: group.create_task(work),
    "Tasks": lambda work, group: Tasks().start(work, "name"),
}


async def note(events, event):
    events.append(event)
    return event


@pytest.mark.parametrize("start", STARTERS.values(), ids=STARTERS)
def test_a_task_begins_after_its_starter_and_in_turn_with_callbacks(run, loop, start):
    async def main():
        events = []
        async with TaskGroup() as group:
            loop.call_soon(events.append, "earlier")
            started = start(note(events, "task"), group)
            loop.call_soon(events.append, "later")
            events.append("starter")
            assert await started in ("task", ["task"])
        return events

    assert run(main()) == ["starter", "earlier", "task", "later"]


@pytest.mark.parametrize("name", ["start_task", "as_future", "gather", "TaskGroup", "Tasks"])
def test_a_task_that_is_cancelled_at_once_neither_runs_nor_warns(run, name):
    async def main():
        events = []
        async with TaskGroup() as group:
            started = STARTERS[name](note(events, "task"), group)
            started.cancel()
            with pytest.raises(asyncio.CancelledError):
                await started
        return events

    assert run(main()) == []
    gc.collect()  # pytest turns the warning into an error


def test_a_task_has_its_name_context_and_stack(run):
    async def read():
        value = VARIABLE.get()
        VARIABLE.set("of the task")
        return value

    async def main():
        VARIABLE.set("at the start")
        named, separate = start_task(read(), name="reader"), start_task(read(), context=Context())
        VARIABLE.set("later")
        assert named.get_name() == "reader"
        assert [frame.f_code for frame in named.get_stack()] == [read.__code__]
        assert await gather(named, separate) == ["at the start", "unset"]
        assert VARIABLE.get() == "later"

    run(main())


def test_a_task_continues_a_coroutine_that_has_begun(run):
    """A direct call of a synchronous client moves to the event loop in this way."""

    async def call():
        await asyncio.sleep(0)
        return "result"

    async def main():
        begun = call()
        begun.send(None)
        return await start_task(begun)

    assert run(main()) == "result"


@pytest.mark.parametrize("inner", FACTORIES)
def test_the_factory_of_a_tracing_library_sees_each_task(loop, inner):
    events, spans = [], []

    async def main():
        loop.set_task_factory(tracing(inner, spans))
        tasks = [start_task(note(events, "task")), start_task(asyncio.Event().wait())]
        events.append("starter")
        assert await tasks[0] == "task"
        tasks[1].cancel()
        await asyncio.wait(tasks)
        assert tasks[1].cancelled()

    loop.run_until_complete(main())
    assert (events, spans) == (["starter", "task"], ["note", "Event.wait"])


async def test_a_factory_need_not_accept_options():
    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda loop, coroutine: lazy(loop, coroutine))
    try:
        assert await start_task(note([], "task")) == "task"
    finally:
        loop.set_task_factory(None)
