"""Calls a handler for records, in a task or in a thread.

A task or a change of threads costs as much as a hundred records. So without batches and
concurrency, one :class:`Call` passes many records to the handler in a row, for a slice of time.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from math import inf
from typing import Any, Final, Protocol

from quorumlog._base.runtime import affinity, callables
from quorumlog._shared.handlers.activity import Activity, current_activity
from quorumlog._shared.handlers.coroutines import finished
from quorumlog._shared.handlers.lots import Lot, Run, part_of
from quorumlog._shared.handlers.options import HANDLER, RecordOptions
from quorumlog._shared.handlers.outputs import HandlerOutputs, current_outputs
from quorumlog._shared.handlers.source import Source
from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.tracing import hooks

SLICE_S: Final = 0.005


class StopEvent(Protocol):
    def is_set(self) -> bool: ...


class Call:
    """Records on their way through the handler.

    Attributes:
        lot: keeps the lanes of the records, until the backlog gets it back.
        runs: the places of the records in the window.
        inputs: the arguments for the handler: the records, or one list of them.
        error: what the handler has raised for the first input that is not handled.
        has_handler: it counts towards the concurrency.
        is_refused: ``error`` says that the handler cannot run at all.
        committed_count: the records that a transaction of the handler has finished.
        finished_count: those that have left the window, perhaps before the call has ended.
        handled_limit: the records from this index on are not handled, even if the handler returns.
        has_lost_strays: the records are repeated, because of a loss outside the handler's context.
        is_cut_off: one of its partitions was given up, so its error says nothing.
        void_from: by partition, the offset from which its records have left the window.
        overtaken: the partitions in which a seek from elsewhere repeats its present input.
    """

    def __init__(
        self, lot: Lot, source: Source, options: RecordOptions, stop: StopEvent | None
    ) -> None:
        """Take the first records of ``lot``."""
        self.lot = lot
        self.records, self.error = _records_of(lot, source)
        records = self.records
        self.runs = lot.runs if len(records) == lot.size else part_of(lot.runs, 0, len(records))
        self.inputs = records if options.batch_size is None else [list(records)]
        self.input_size = len(records) // len(self.inputs)
        self.outputs = HandlerOutputs()
        self.activity = Activity()
        self.has_handler = True
        self.has_begun = self.is_refused = self.has_lost_strays = self.is_cut_off = False
        self.handled_limit = len(records)
        self.committed_count = self.finished_count = 0
        self.duration_s = self._called_s = 0.0
        self.void_from: dict[Hashable, float] = {}
        self.overtaken: tuple[Hashable, ...] = ()
        self._source = source
        self._strays = source.client.strays
        self._stop = stop
        self.began_s = source.now_s()
        self._until_s = self.began_s + SLICE_S

    @property
    def handled_count(self) -> int:
        returned_count = min(self.outputs.input_index * self.input_size, self.handled_limit)
        return max(returned_count, self.committed_count, self.finished_count)

    @property
    def begun_count(self) -> int:
        """The records that the handler has got, or is about to get."""
        has_current = self.outputs.is_open or self.error is not None or self.is_cut_off
        return (self.outputs.input_index + has_current) * self.input_size

    @property
    def current_records(self) -> list[Any]:
        """Those of the input for which the handler has not returned."""
        return self.input_at(self.outputs.input_index)

    def input_at(self, index: int) -> list[Any]:
        return self.records[index * self.input_size : (index + 1) * self.input_size]

    def in_window(self, start: int, stop: int) -> list[Run]:
        """The records between two indexes, without the void ones."""
        is_all = start == 0 and stop >= len(self.records)
        runs = self.runs if is_all else part_of(self.runs, start, stop)
        if not self.void_from:
            return runs
        lot = Lot(runs)
        lot.remove_if(lambda run, offset: offset >= self.void_from.get(run.partition, inf))
        return lot.runs

    def note_other_seek(self, partition: Hashable, offset: int) -> None:
        """Another handler, or the program, has moved ``partition`` to ``offset``."""
        for run in part_of(self.runs, 0, self.begun_count):
            if run.partition == partition and any(each >= offset for each in run.offsets):
                self.overtaken = tuple({*self.overtaken, partition})

    def keys(self) -> list[Run]:
        """Its records with their keys, which the runs of a single lane do not have."""
        keys = map(self._source.key_of, self.records)
        return [run._replace(keys=dict(zip(run.offsets, keys, strict=False))) for run in self.runs]

    def has_succeeded(self) -> bool:
        """After its end: whether its whole lot is handled, and its lanes may go on at once."""
        watch = self.outputs.watch
        if self.error is not None or self.void_from or (watch is not None and watch.failures):
            return False
        return self.handled_count == self.lot.size

    def begin(self, now_s: float) -> None:
        """From now on its handler counts as running, unless its record is undecodable."""
        self._called_s = now_s
        if self.error is None:
            self.has_begun = self.activity.is_open = True
            self.watch_strays()

    def make_current(self) -> None:
        """What is produced or passed to a thread in the present context belongs to this call."""
        current_outputs.set(self.outputs)
        current_activity.set(self.activity)

    def end(self, now_s: float) -> None:
        self.activity.is_open = self.outputs.is_open = False
        self.duration_s = now_s - self._called_s
        self.end_watch()

    def watch_strays(self) -> None:
        if self._strays is not None:
            self.outputs.watch = self._strays.begin()

    def end_watch(self) -> None:
        if self._strays is not None and self.outputs.watch is not None:
            self._strays.end(self.outputs.watch)

    def end_slice(self) -> None:
        """Begin no further input."""
        self._until_s = -inf

    def leave_unhandled(self) -> None:
        """Its present input is not handled, even if the handler returns."""
        self.handled_limit = min(self.handled_limit, self.handled_count)
        self.end_slice()

    def run(self, handler: Callable[[Any], object]) -> None:
        """Call a plain function, in the present thread."""
        outputs, stop = self.outputs, self._stop
        cursor, now_s = self._source.cursor, self._source.now_s
        tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        forks = affinity.forks()
        try:
            for each in () if self.is_cut_off else self.inputs:
                if tracer is None:
                    result = handler(each)
                else:
                    with tracer.process(each, self._source.group):
                        result = handler(each)
                if result is not None:
                    self._check(callables.ran, callables.joined(result))
                if outputs.uncommitted:
                    raise _transaction_failure(outputs)
                outputs.input_index += 1
                if cursor.is_stopped or now_s() > self._until_s or (stop and stop.is_set()):
                    break
                if affinity.forks() != forks:
                    break
        except BaseException as error:
            self.error = error
        if affinity.forks() != forks:
            affinity.exit_child(self.error)

    def run_as_current(self, handler: Callable[[Any], object]) -> None:
        self.make_current()
        self.run(handler)

    async def run_async(self, handler: Callable[[Any], Awaitable[object]]) -> None:
        """As :meth:`run`, for a coroutine function."""
        outputs, stop = self.outputs, self._stop
        outputs.task_id = id(asyncio.current_task())
        cursor, now_s = self._source.cursor, self._source.now_s
        tracer = None if hooks.tracer is hooks.NO_TRACER else hooks.tracer
        forks = affinity.forks()
        try:
            for each in () if self.is_cut_off else self.inputs:
                if tracer is None:
                    result = await handler(each)
                else:
                    with tracer.process(each, self._source.group):
                        result = await handler(each)
                if result is not None:
                    self._check(callables.refuse_generator, await finished(result))
                # A handler that catches its cancellation returns without having finished.
                if self.is_cut_off or affinity.forks() != forks:
                    break
                if outputs.uncommitted:
                    raise _transaction_failure(outputs)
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


def _transaction_failure(outputs: HandlerOutputs) -> Exception:
    """For a handler that has returned without the commit of a transaction."""
    if (caught := next(iter(outputs.uncommitted.values()))) is not None:
        return caught
    return InvalidArgument(
        "the handler has aborted its transaction, or has returned without committing it: to "
        "finish a record without outputs, commit an empty transaction, or begin none"
    )


def _records_of(lot: Lot, source: Source) -> tuple[list[Any], BaseException | None]:
    """Those of its next call. An undecodable record gets a call of its own, with its error."""
    records: list[Any] = []
    for run in part_of(lot.runs, 0, lot.call_size) if lot.pieces else lot.runs:
        window = source.window.partitions[run.partition]
        if not source.has_undecodable and (
            not window.spent or window.spent.isdisjoint(run.offsets)
        ):
            records += map(window.unfinished.__getitem__, run.offsets)
            continue
        for record in map(window.record, run.offsets):
            if (error := source.decoding_error(record)) is not None:
                return (records, None) if records else ([record], error)
            records.append(record)
    return records, None
