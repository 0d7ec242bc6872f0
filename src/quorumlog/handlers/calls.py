"""Calls a handler for records, in a task or in a thread.

A task or a change of threads costs as much as a hundred records. So without batches and
concurrency, one :class:`Call` passes many records to the handler in a row, for a slice of time.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Hashable
from math import inf
from typing import Any, Final, Protocol

from quorumlog.errors import ConfigError
from quorumlog.handlers.options import HANDLER, RecordOptions
from quorumlog.handlers.outputs import HandlerOutputs
from quorumlog.handlers.source import Source
from quorumlog.runtime import affinity, callables
from quorumlog.tracing import hooks

_SLICE_S: Final = 0.005


class StopEvent(Protocol):
    def is_set(self) -> bool: ...


class Call:
    """Records on their way through the handler.

    Attributes:
        inputs: the arguments for the handler: the records, or one list of them.
        error: what the handler has raised for the first input that is not handled.
        is_refused: ``error`` says that the handler cannot run at all.
        committed_count: the records that a transaction of the handler has finished.
        handled_limit: the records from this index on are not handled, even if the handler returns.
        has_lost_strays: the records are repeated, because of a loss outside the handler's context.
        dropped: the partitions that were given up during the call.
    """

    def __init__(
        self, records: list[Any], source: Source, options: RecordOptions, stop: StopEvent | None
    ) -> None:
        self.records = records
        self.inputs = records if options.batch_size is None else [list(records)]
        self.input_size = len(records) // len(self.inputs)
        self.outputs = HandlerOutputs()
        self.error: BaseException | None = None
        self.has_begun = self.is_refused = self.has_lost_strays = False
        self.handled_limit = len(records)
        self.committed_count = 0
        self.dropped: set[Hashable] = set()
        self._source = source
        self._stop = stop
        self._until_s = source.now_s() + _SLICE_S

    @property
    def handled_count(self) -> int:
        returned_count = min(self.outputs.input_index * self.input_size, self.handled_limit)
        return max(returned_count, self.committed_count)

    def end_slice(self) -> None:
        """Begin no further input."""
        self._until_s = -inf

    def run(self, handler: Callable[[Any], object]) -> None:
        """Call a plain function, in the present thread."""
        outputs, stop = self.outputs, self._stop
        cursor, now_s = self._source.cursor, self._source.now_s
        tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        forks = affinity.forks()
        try:
            for each in () if self.dropped else self.inputs:
                if tracer is None:
                    result = handler(each)
                else:
                    with tracer.process(each, self._source.group):
                        result = handler(each)
                if result is not None:
                    self._check(callables.ran, callables.joined(result))
                outputs.input_index += 1
                if cursor.is_stopped or now_s() > self._until_s or (stop and stop.is_set()):
                    break
                if affinity.forks() != forks:
                    break
        except BaseException as error:
            self.error = error
        if affinity.forks() != forks:
            affinity.exit_child(self.error)

    async def run_async(self, handler: Callable[[Any], Awaitable[object]]) -> None:
        """As :meth:`run`, for a coroutine function."""
        outputs, stop = self.outputs, self._stop
        cursor, now_s = self._source.cursor, self._source.now_s
        tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        forks = affinity.forks()
        try:
            for each in () if self.dropped else self.inputs:
                if tracer is None:
                    result = await handler(each)
                else:
                    with tracer.process(each, self._source.group):
                        result = await handler(each)
                if result is not None:
                    if inspect.iscoroutine(result):
                        result = await callables.awaited(result)
                    self._check(callables.refuse_generator, result)
                # A handler that catches its cancellation returns without having finished.
                if self.dropped or affinity.forks() != forks:
                    break
                outputs.input_index += 1
                if cursor.is_stopped or now_s() > self._until_s or (stop and stop.is_set()):
                    break
        except GeneratorExit:
            raise
        except BaseException as error:
            self.error = error
        if affinity.forks() != forks:
            affinity.exit_child(self.error)

    def _check(self, check: Callable[[str, object], object], result: object) -> None:
        try:
            check(HANDLER, result)
        except ConfigError:
            self.is_refused = True
            raise


async def within(
    timeout_s: float, handler: Callable[[Any], Awaitable[object]], argument: object
) -> object:
    """Call ``handler``. Raises TimeoutError if it is late, even if it catches its cancellation."""
    async with asyncio.timeout(timeout_s) as timeout:
        result = await handler(argument)
    if timeout.expired():
        raise TimeoutError
    return result
