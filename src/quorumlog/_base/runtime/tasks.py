"""How tasks are started, awaited and woken, and how they end with their owner.

All tasks are started here. A task never begins before its starter has returned to the event loop,
even if the program has installed an eager task factory. So the starter can store and register the
task after it has started it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any, Final, TypedDict, TypeVar, Unpack, cast

from quorumlog.errors import InvariantViolation, QuorumlogError

_CLEANUP_S: Final = 1.0
_RECOVERY_DELAY_S: Final = 0.05

Value = TypeVar("Value")
_Function = TypeVar("_Function", bound=Callable[..., Any])


class _Options(TypedDict, total=False):
    """Only those that are given are passed on, because a task factory need not accept any."""

    name: str | None
    context: Context | None


def start_task(
    work: Coroutine[Any, Any, Value],
    loop: asyncio.AbstractEventLoop | None = None,
    **options: Unpack[_Options],
) -> "asyncio.Task[Value]":
    """``asyncio.create_task``, but never eager. ``loop`` is the running one by default."""
    if loop is None:
        loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(work, **options)
    return _start_deferred(loop.create_task, work, options)


def as_future(work: Awaitable[Value]) -> "asyncio.Future[Value]":
    """``asyncio.ensure_future``, but never eager."""
    if asyncio.isfuture(work):
        return work
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return asyncio.ensure_future(work, loop=loop)
    coroutine = work if isinstance(work, Coroutine) else _awaiting(work)
    return _start_deferred(asyncio.ensure_future, coroutine, {})


def _never_eager(function: _Function) -> _Function:
    """This is a decorator so that the result keeps the overloaded types of ``function``."""

    def call(*works: Awaitable[Any], **options: Any) -> Any:
        if asyncio.get_running_loop().get_task_factory() is None:
            return function(*works, **options)
        return function(*map(as_future, works), **options)

    return cast(_Function, call)


gather: Final = _never_eager(asyncio.gather)


class TaskGroup(asyncio.TaskGroup):
    """``asyncio.TaskGroup``, but never eager."""

    # It takes only the options that `start_task` passes on, and names the coroutine as that does.
    def create_task(  # type: ignore[override]
        self, work: Coroutine[Any, Any, Value], **options: Unpack[_Options]
    ) -> "asyncio.Task[Value]":
        if asyncio.get_running_loop().get_task_factory() is None:
            return super().create_task(work, **options)
        return _start_deferred(super().create_task, work, options)


def _start_deferred(
    create: Callable[..., "asyncio.Task[Value]"],
    work: Coroutine[Any, Any, Value],
    options: _Options,
) -> "asyncio.Task[Value]":
    """Create a task with the program's task factory, which may be eager or may only trace."""
    deferred = _Deferred(work)
    task = create(deferred, **options)
    deferred.may_run = True
    return task


class _Deferred(Coroutine[Any, Any, Value]):
    """A coroutine that acts like ``sleep(0)`` until it ``may_run``, and then like ``work``.

    An ``async def`` could not do this. It would not pass on a cancellation before its first step,
    and could not continue a call that a synchronous client has begun in its own thread.
    """

    __slots__ = ("_work", "may_run")

    def __init__(self, work: Coroutine[Any, Any, Value]) -> None:
        self._work = work
        self.may_run = False

    def send(self, value: Any = None) -> Any:
        return self._work.send(value) if self.may_run else None

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:
        return self

    def __getattr__(self, name: str) -> Any:
        """Debuggers and tracing libraries get the name and the stack of ``work``."""
        return getattr(self._work, name)


async def _awaiting(work: Awaitable[Value]) -> Value:
    return await work


class Tasks:
    """The background tasks of one owner. It keeps references to them, which asyncio does not,
    reports their errors, and cancels them at the end."""

    def __init__(self) -> None:
        # A dict keeps their order: that in which close() cancels must not depend on hashes.
        self._tasks: dict[asyncio.Task[Any], bool] = {}
        """The running tasks, each with its ``is_cleanup``."""
        self.was_closed = False

    def start(
        self, coroutine: Coroutine[Any, Any, Any], name: str, *, is_cleanup: bool = False
    ) -> "asyncio.Task[Any]":
        """Start a task. With ``is_cleanup``, :meth:`clean_up` waits a moment for it."""
        task = start_task(coroutine, name=name)
        self._tasks[task] = is_cleanup
        task.add_done_callback(self._done)
        return task

    def _done(self, task: "asyncio.Task[Any]") -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            task.get_loop().call_exception_handler(
                {"message": f"task {task.get_name()} failed", "exception": error, "task": task}
            )

    async def clean_up(self) -> None:
        """Give the tasks that were started with ``is_cleanup`` a moment to end."""
        if tasks := [task for task, is_cleanup in self._tasks.items() if is_cleanup]:
            await asyncio.wait(tasks, timeout=_CLEANUP_S)

    def cancel(self) -> None:
        """Cancel the tasks that still run, without waiting for them."""
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Cancel the tasks that still run, and wait for them. Can be called again."""
        self.was_closed = True
        current = asyncio.current_task()
        while tasks := [task for task in self._tasks if task is not current]:
            for task in tasks:
                task.cancel()
            await gather(*tasks, return_exceptions=True)
            # Since Python 3.12, gather() returns at once if all have ended. Their callbacks may
            # not have run yet, and never would while this loop waits for them.
            for task in tasks:
                self._tasks.pop(task, None)


def is_being_cancelled() -> bool:
    """Whether the current task was cancelled, and not only something that it has awaited."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def after_cancellation(
    task: "asyncio.Task[Any]", is_needed: Callable[[], bool], recover: Callable[[], None]
) -> None:
    """Call ``recover`` if ``task`` is cancelled while it ``is_needed``, as by a program that
    cancels all tasks at its shutdown.

    The call is delayed, so that a program which then closes its event loop finds no new tasks.
    """

    def on_done(_: object) -> None:
        if task.cancelled() and is_needed():
            task.get_loop().call_later(_RECOVERY_DELAY_S, recover)

    task.add_done_callback(on_done)


def after_failure(task: "asyncio.Task[Any]", fail: Callable[[QuorumlogError], None]) -> None:
    """Call ``fail`` if ``task`` raises, so that nobody goes on waiting for its work. This is for
    tasks that handle the errors which they expect."""

    def on_done(_: object) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            fail(unexpected(error, f"the task {task.get_name()!r}"))

    task.add_done_callback(on_done)


def unexpected(error: BaseException, where: str) -> InvariantViolation:
    """Return the error for those who wait for work that a bug has ended."""
    failure = InvariantViolation(f"{where} has failed with {type(error).__qualname__}: report this")
    failure.__cause__ = error
    return failure


def shielded(work: Awaitable[Value]) -> "asyncio.Future[Value]":
    """Return the outcome of ``work``, which continues if the caller is cancelled.

    This is ``asyncio.shield``, except that the one of Python 3.14 logs a traceback for each error
    that a cancelled caller has missed, even if others handle it.
    """
    inner = as_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[Value] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if inner.cancelled():
            outer.cancel()
            return
        error = inner.exception()
        if outer.cancelled():
            return
        if error is None:
            outer.set_result(inner.result())
        else:
            outer.set_exception(error)

    inner.add_done_callback(pass_on)
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer


@asynccontextmanager
async def together() -> AsyncIterator[TaskGroup]:
    """Yield a task group that raises one of its errors instead of an ``ExceptionGroup``, so that
    callers can catch it by its type. An unexpected error is preferred to one of quorumlog or of the
    system."""
    try:
        async with TaskGroup() as tasks:
            yield tasks
    except ExceptionGroup as errors:
        _, bugs = errors.split((QuorumlogError, OSError))
        first = (bugs or errors).exceptions[0]
        raise first from first.__cause__


async def for_each(
    items: Iterable[Value], work: Callable[[Value], Awaitable[object]], at_once: int = 4
) -> None:
    """Call ``work`` for each item, ``at_once`` at a time. An error cancels the other calls."""
    rest = iter(items)

    async def work_on() -> None:
        for item in rest:
            await work(item)

    async with together() as tasks:
        for _ in range(at_once):
            tasks.create_task(work_on())


class Wakeup:
    """Lets one task wait until there may be work for it. It is lighter than an ``asyncio.Event``.

    A notification is lost if the task is not waiting. So the task looks for work before it waits.
    """

    __slots__ = ("_loop", "_waiter")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None

    def wait(self) -> "asyncio.Future[None]":
        self._waiter = waiter = self._loop.create_future()
        return waiter

    def notify(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
