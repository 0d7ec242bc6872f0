"""Calls the ``on_delivery`` functions of a program with the outcomes of its records."""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import TypeAlias

from quorumlog._shared.handlers.outputs import Output
from quorumlog.client.models import RecordMetadata
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.tracing.hooks import NO_SPAN, Span

OnDelivery: TypeAlias = Callable[[RecordMetadata | QuorumlogError], object]
Calls: TypeAlias = Iterator[tuple[OnDelivery, RecordMetadata | QuorumlogError]]


def no_callback(outcome: RecordMetadata | QuorumlogError) -> None:
    """The callback of a record for which the program has passed none."""


def not_a_callback(on_delivery: object) -> InvalidArgument:
    return InvalidArgument(f"on_delivery must be a function, not {type(on_delivery).__name__}")


def is_unwatched(callback: OnDelivery) -> bool:
    """Whether ``callback`` tells the program nothing. Tracing and handlers wrap it."""
    while hasattr(callback, "__wrapped__"):
        callback = callback.__wrapped__
    return callback is no_callback


class CallbackOutput(Output):
    """A record that a handler has passed to ``produce``. It takes the place of its callback."""

    def __init__(self, producer: object, on_delivery: OnDelivery) -> None:
        super().__init__(producer)
        self.__wrapped__ = on_delivery

    def __call__(self, outcome: RecordMetadata | QuorumlogError) -> None:
        self.end(outcome if isinstance(outcome, QuorumlogError) else None)
        self.__wrapped__(outcome)


class TracedCallback:
    """A callback that first ends the span of its record."""

    def __init__(self, span: Span, on_delivery: OnDelivery) -> None:
        self._span = span
        self.__wrapped__ = on_delivery

    def __call__(self, outcome: RecordMetadata | QuorumlogError) -> None:
        self.end_span(outcome)
        self.__wrapped__(outcome)

    def end_span(self, outcome: RecordMetadata | BaseException) -> None:
        """Only once: the record of a cancelled call may be queued."""
        span, self._span = self._span, NO_SPAN
        end_span(span, outcome)


def end_span(span: Span, outcome: RecordMetadata | BaseException) -> None:
    if isinstance(outcome, RecordMetadata):
        span.set_position(outcome.partition, outcome.offset)
        span.end()
    else:
        span.end(outcome)


class DueCallbacks:
    """The callbacks of one producer that have an outcome. Each runs once, in their order.

    They run in the next turn of the event loop. A sender must not call them itself, because one
    that aborts the producer would change the sender's batches in the middle of its work.
    """

    def __init__(self) -> None:
        self._due: deque[Calls] = deque()
        self._is_scheduled = False

    def add(self, calls: Calls, loop: asyncio.AbstractEventLoop) -> None:
        self._due.append(calls)
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_soon(self.run)

    def run(self) -> None:
        """Run all callbacks that are due. A callback may call this too."""
        self._is_scheduled = False
        while self._due:
            calls = self._due[0]
            for callback, outcome in calls:
                try:
                    callback(outcome)
                except BaseException as error:
                    _report(error)
            # A callback that has called `run` has finished this iterator, and removed it.
            if self._due and self._due[0] is calls:
                self._due.popleft()


def _report(error: BaseException) -> None:
    """Log the exception of a callback, so that the other callbacks still run."""
    # In another thread, these would end the event loop of a client, and not the program.
    ends_program = isinstance(error, KeyboardInterrupt | SystemExit)
    if ends_program and threading.current_thread() is threading.main_thread():
        raise error
    asyncio.get_running_loop().call_exception_handler(
        {"message": "on_delivery of a record has raised an exception", "exception": error}
    )
