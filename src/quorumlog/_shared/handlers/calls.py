"""A *call*: inputs on their way through a handler, in a task or in a thread.

An *input* is one argument of the handler: a record, a batch of records, an event or a job. A task
or a change of threads costs as much as a hundred records, so one call can pass many inputs to the
handler in a row. The loops in :meth:`Call.run` and :meth:`Call.run_async` are all that the runner
does for each of them: they take no lock, and create no object.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Protocol, cast

from quorumlog._base.runtime import affinity, callables
from quorumlog._base.runtime.logger import text_of
from quorumlog._shared.handlers.options import HANDLER, MAX_CONCURRENCY
from quorumlog._shared.handlers.outputs import HandlerOutputs, SharedOutputs, current_outputs
from quorumlog._shared.handlers.threads import (
    Activity,
    HandlerThreads,
    current_activity,
    note_function,
)
from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.tracing import hooks

MAX_RUN_S: Final = 0.005
"""Inputs and calls follow each other for this long before the event loop gets to run."""

_NO_LOOP: Final = ("no running event loop", "no current event loop")
"""The messages of asyncio, which has no class for this error."""

AsyncHandler = Callable[[Any], Awaitable[object]]


class StopEvent(Protocol):
    def is_set(self) -> bool: ...


class Consumer(Protocol):
    """Whatever has the method ``stop`` that the program calls."""

    @property
    def is_stopped(self) -> bool: ...


class CallSetup(NamedTuple):
    """What all calls of one ``work`` share. Any thread may use each of these.

    Attributes:
        group: for the spans.
        now_s: a monotonic clock.
    """

    consumer: Consumer
    stop: StopEvent | None
    shared_outputs: SharedOutputs
    group: str | None
    now_s: Callable[[], float]

    @property
    def is_stopped(self) -> bool:
        """Whether the program has asked for a stop."""
        return self.consumer.is_stopped or (self.stop is not None and self.stop.is_set())


class Call:
    """The handler gets the inputs in order, until one fails or the call is told to end.

    Attributes:
        error: what the handler has raised for the first input that is not handled. If it is set
            before :meth:`begin`, the handler is not called.
        has_slot: it counts towards the concurrency.
        is_refused: ``error`` says that the handler cannot run at all.
        is_cut_off: it was given up. No input is handled after that, and its error says nothing.
    """

    def __init__(self, inputs: list[Any], setup: CallSetup) -> None:
        self.inputs = inputs
        self.error: BaseException | None = None
        self.outputs = HandlerOutputs(setup.shared_outputs)
        self.activity = Activity()
        self.has_slot = True
        self.has_begun = self.is_refused = self.is_cut_off = False
        self.duration_s = self._called_s = 0.0
        self.created_s = setup.now_s()
        self._setup = setup
        self._until_s = self.created_s + MAX_RUN_S

    def has_succeeded(self) -> bool:
        """After its end: whether all inputs are handled."""
        return self.outputs.input_index == len(self.inputs) and not self.is_cut_off

    def begin(self, now_s: float) -> None:
        """From now on its handler counts as running."""
        self._called_s = now_s
        if self.error is None:
            self.has_begun = self.activity.is_open = True
            self.outputs.begin_sharing()

    def make_current(self) -> None:
        """What is produced or passed to a thread in the present context belongs to this call."""
        current_outputs.set(self.outputs)
        current_activity.set(self.activity)

    def end(self, now_s: float) -> None:
        self.activity.is_open = self.outputs.is_open = False
        self.duration_s = now_s - self._called_s
        self.outputs.end_sharing()

    def end_after_input(self) -> None:
        """Begin no further input."""
        self._until_s = -inf

    def run(self, handler: Callable[[Any], object]) -> None:
        """Call a plain function, in the present thread."""
        outputs, setup = self.outputs, self._setup
        consumer, stop, now_s = setup.consumer, setup.stop, setup.now_s
        tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        forks = affinity.forks()
        try:
            for each in () if self.is_cut_off else self.inputs:
                if tracer is None:
                    result = handler(each)
                    if result is not None:
                        self._join(result)
                else:
                    with tracer.process(each, setup.group):
                        self._join(handler(each))
                if outputs.uncommitted:
                    raise _transaction_failure(outputs)
                outputs.input_index += 1
                if consumer.is_stopped or now_s() > self._until_s or (stop and stop.is_set()):
                    break
                if affinity.forks() != forks:
                    break
        except BaseException as error:
            self.error = error
        # If the handler forks, the child returns here too. It must not take further inputs.
        if affinity.forks() != forks:
            affinity.exit_child(self.error)

    def run_as_current(self, handler: Callable[[Any], object]) -> None:
        self.make_current()
        self.run(handler)

    async def run_async(self, handler: AsyncHandler) -> None:
        """As :meth:`run`, for a coroutine function."""
        outputs, setup = self.outputs, self._setup
        outputs.task_id = id(asyncio.current_task())
        consumer, stop, now_s = setup.consumer, setup.stop, setup.now_s
        tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        forks = affinity.forks()
        try:
            for each in () if self.is_cut_off else self.inputs:
                if tracer is None:
                    result = await handler(each)
                else:
                    with tracer.process(each, setup.group):
                        result = await finished(await handler(each))
                if result is not None:
                    self._check(callables.refuse_generator, await finished(result))
                # A handler that catches its cancellation returns without having finished.
                if self.is_cut_off or affinity.forks() != forks:
                    break
                if outputs.uncommitted:
                    raise _transaction_failure(outputs)
                outputs.input_index += 1
                if consumer.is_stopped or now_s() > self._until_s or (stop and stop.is_set()):
                    break
        except BaseException as error:
            self.error = error
        if affinity.forks() != forks:
            affinity.exit_child(self.error)

    def _join(self, result: object) -> None:
        self._check(callables.ran, callables.joined(result))

    def _check(self, check: Callable[[str, object], object], result: object) -> None:
        try:
            check(HANDLER, result)
        except ConfigError:
            self.is_refused = True
            raise


def _transaction_failure(outputs: HandlerOutputs) -> Exception:
    """For a handler that has returned without the commit of a transaction."""
    if (caught := next(iter(outputs.uncommitted.values()))) is not None:
        return caught
    return InvalidArgument(
        "the handler has aborted its transaction, or has returned without committing it: to "
        "finish a record without outputs, commit an empty transaction, or begin none"
    )


# -- asynchronous handlers ---------------------------------------------------------------------


@contextmanager
def awaiting(handler: Callable[[Any], object]) -> Iterator[AsyncHandler]:
    """Yield a function that returns when an ``async def`` handler has run to its end, also if a
    decorator has made it a plain function, or if it returns a coroutine, a task or a future."""

    async def call(argument: object) -> object:
        result = await cast("Awaitable[object]", handler(argument))
        return None if result is None else await finished(result)

    if callables.is_async(handler):
        yield call
    else:
        with closing(HandlerThreads(MAX_CONCURRENCY)) as threads:
            yield _Decorated(handler, threads).call


async def finished(result: object) -> object:
    """Wait for the work that a handler has returned. Other awaitables are only values here."""
    while True:
        if isinstance(result, Future):  # the work runs in a thread
            note_function(result)
            result = await asyncio.wrap_future(result)
        elif inspect.iscoroutine(result) or asyncio.isfuture(result):
            result = await result
        else:
            return result


class _Decorated:
    """A handler whose plain wrapper hides an ``async def`` function.

    The wrapper either returns an awaitable, or runs the coroutine itself, as with ``asyncio.run``.
    Only a call tells which. So calls are made in a thread, where the second kind works, until the
    handler has returned an awaitable. From then on they are made in the event loop.
    """

    def __init__(self, handler: Callable[[Any], object], threads: HandlerThreads) -> None:
        self._handler = handler
        self._threads = threads
        self._is_for_loop = False

    async def call(self, argument: object) -> object:
        result = (
            self._handler(argument) if self._is_for_loop else await self._call_in_thread(argument)
        )
        if inspect.isawaitable(result) and not isinstance(result, Future):
            self._is_for_loop = True
            result = await result
        return await finished(result)

    async def _call_in_thread(self, argument: object) -> object:
        context = copy_context()
        try:
            result = await self._threads.call(context, self._handler, argument)
        except RuntimeError as error:
            if not any(each in text_of(error) for each in _NO_LOOP):
                raise
            # The wrapper needs an event loop, for example to create a task. So call it again here.
            return self._handler(argument)
        for variable, value in context.items():
            variable.set(value)  # the decorator may have set it for the coroutine
        return result


def limited(handler: AsyncHandler, timeout_s: float | None) -> AsyncHandler:
    """Return a handler that raises TimeoutError if it is late, even if it catches its
    cancellation."""
    return handler if timeout_s is None else partial(_within, timeout_s, handler)


def late_message(timeout_s: float) -> str:
    return f"the handler has not ended within {timeout_s:g} s"


async def _within(timeout_s: float, handler: AsyncHandler, argument: object) -> object:
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            result = await handler(argument)
    except TimeoutError as error:
        if timeout.expired():
            error.args = (late_message(timeout_s),)
        raise
    if timeout.expired():
        raise TimeoutError(late_message(timeout_s))
    return result
