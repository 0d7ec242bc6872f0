"""The scheduler for the records of a consumer and the events of a subscription.

One task reads records into the window and the backlog, and one commits at intervals. A record is
*finished* when its handler has returned and its outputs are acknowledged, or when it is stored as a
dead letter. The next record of its key begins as soon as the handler returns.

A stop, a failure and a rebalance all give partitions up through :meth:`RecordScheduler.release`.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Coroutine, Hashable, Iterator
from enum import Enum, auto
from math import inf
from typing import Any, Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._shared.handlers import failures
from quorumlog._shared.handlers.backlog import Backlog, Batch, Part, between
from quorumlog._shared.handlers.calls import Call, CallSetup, StopEvent
from quorumlog._shared.handlers.defaults import LAST_COMMIT_S
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.outputs import current_outputs
from quorumlog._shared.handlers.policy import Cause, FailurePolicy, PostponedLog
from quorumlog._shared.handlers.read_ahead import ReadAhead
from quorumlog._shared.handlers.runner import CallBack, Scheduler
from quorumlog._shared.handlers.source import Read, Source
from quorumlog._shared.handlers.threads import Activity
from quorumlog.errors import AssignmentLost, InvalidArgument, OutcomeUnknown, QuorumlogError

_log = get_logger(__name__)

_REVIEW_S: Final = 0.25
_CHECK_S: Final = 0.05
"""How often the source can start a rebalance while no records are taken from it."""
_LATE_OUTPUTS_S: Final = 2.0
"""How long the outputs of a handler get that has used up the grace period."""

# Concurrent handlers overtake the pending records of a key that is in flight. A checkpoint or a
# subscription commits one offset, and would repeat all finished records above these. So they are
# kept so few that a stop can still handle them. A group stores what is finished, and handles them
# only briefly, for readers that know nothing but its offset.
_MAX_OVERTAKEN_CALLS: Final = 32
_OVERTAKEN_GRACE_SHARE: Final = 0.2
"""The overtaken records of one key take this share of the grace period, at the slowest recent
pace."""
_SLOWEST_DECAY: Final = 0.99
_GROUP_CATCH_UP_S: Final = 1.0


class _Step(Enum):
    """What becomes of the rest of a batch after a call."""

    CONTINUE = auto()
    RETRY = auto()
    SPLIT = auto()
    END = auto()


class RecordCall(Call):
    """A call for the first records of a batch. All counts are of ``records``, from the first on.

    Attributes:
        batch: keeps the records in flight, until the backlog gets it back.
        parts: the places of ``records`` in the window.
        input_size: the number of records in each input.
        committed_count: the records that a transaction of the handler has finished.
        finished_count: those that have left the window, perhaps before the call has ended.
        handled_limit: the records from this index on are not handled, even if the handler returns.
        dropped_from: by partition, the offset from which a seek or a release has taken its records
            out of the window. The call finishes none of these.
        rewound: the partitions in which a seek from elsewhere repeats its present input.
    """

    def __init__(self, batch: Batch, source: Source, setup: CallSetup, *, as_list: bool) -> None:
        records, error = _records_of(batch, source)
        super().__init__([list(records)] if as_list else records, setup)
        self.error = error
        self.batch = batch
        self.records = records
        is_whole = len(records) == batch.size
        self.parts = batch.parts if is_whole else between(batch.parts, 0, len(records))
        self.input_size = len(records) if as_list else 1
        self.committed_count = self.finished_count = 0
        self.handled_limit = len(records)
        self.dropped_from: dict[Hashable, float] = {}
        self.rewound: tuple[Hashable, ...] = ()

    @property
    def current_index(self) -> int:
        """That of the first record for which the handler has not returned."""
        return self.outputs.input_index * self.input_size

    @property
    def handled_count(self) -> int:
        returned_count = min(self.current_index, self.handled_limit)
        return max(returned_count, self.committed_count, self.finished_count)

    @property
    def acknowledged_count(self) -> int:
        """The handled records whose outputs are stored."""
        count = min(self.outputs.finished_count() * self.input_size, self.handled_limit)
        return max(count, self.committed_count, self.finished_count)

    @property
    def begun_count(self) -> int:
        """The records that the handler has got, or is about to get."""
        has_current = self.outputs.is_open or self.error is not None or self.is_cut_off
        return (self.outputs.input_index + has_current) * self.input_size

    def has_succeeded(self) -> bool:
        is_intact = self.error is None and not self.dropped_from
        return is_intact and self.handled_count == self.batch.size

    def input_at(self, index: int) -> list[Any]:
        """The records of the input that has the record with this index."""
        start = index - index % self.input_size
        return self.records[start : start + self.input_size]

    def in_window(self, start: int, stop: int) -> list[Part]:
        """The records between two indexes, without the dropped ones."""
        is_all = start == 0 and stop >= len(self.records)
        parts = self.parts if is_all else between(self.parts, start, stop)
        if not self.dropped_from:
            return parts
        kept = Batch(parts)
        kept.remove_if(lambda part, offset: offset >= self.dropped_from.get(part.partition, inf))
        return kept.parts

    def has_records_in(self, partitions: Collection[Hashable]) -> bool:
        return any(
            part.partition in partitions and self.dropped_from.get(part.partition) != -inf
            for part in self.parts
        )

    def note_other_seek(self, partition: Hashable, offset: int) -> None:
        """Another handler, or the program, has moved ``partition`` to ``offset``."""
        for part in between(self.parts, 0, self.begun_count):
            if part.partition == partition and any(each >= offset for each in part.offsets):
                self.rewound = tuple({*self.rewound, partition})

    def leave_unhandled(self) -> None:
        """Its present input is not handled, even if the handler returns."""
        self.handled_limit = min(self.handled_limit, self.handled_count)
        self.end_after_input()


def _records_of(batch: Batch, source: Source) -> tuple[list[Any], BaseException | None]:
    """Those of its next call. An undecodable record gets a call of its own, with its error."""
    records: list[Any] = []
    for part in between(batch.parts, 0, batch.call_size) if batch.call_sizes else batch.parts:
        window = source.window.partitions[part.partition]
        is_clean = not window.dirty or window.dirty.isdisjoint(part.offsets)
        if is_clean and not source.has_undecodable:
            records += map(window.unfinished.__getitem__, part.offsets)
            continue
        for record in map(window.record, part.offsets):
            if (error := source.decoding_error(record)) is not None:
                return (records, None) if records else ([record], error)
            records.append(record)
    return records, None


class RecordScheduler(Scheduler[RecordCall]):
    """Orders, retries and commits the records of a source.

    The backlog is used only with the runner's lock. Handler threads also read the window with it,
    and only the event loop changes that.
    """

    options: RecordOptions

    def __init__(self, source: Source, options: RecordOptions) -> None:
        self.options = options
        self.uses_calling_thread = options.concurrency == 1
        self._source = source
        self._outlasts_failures = options.max_attempts > 1 or source.has_dead_letters
        has_outage = source.client.has_outage
        self._policy = FailurePolicy(options, source.rng, has_outage, self._outlasts_failures)
        self._reports = _Reports(source, options)
        self._backlog = Backlog(options, self._max_overtaken)
        self._read_ahead = ReadAhead(source, self._backlog, options)
        self._is_at_end = False
        self._releasing: dict[Hashable, float] = {}
        """The partitions that are being given up, each with the offset below which records may
        still begin."""
        self._records_per_call = options.batch_size or 1
        """For a single handler without batches, it follows what fits into ``MAX_RUN_S``."""
        self._slowest_call_s = 0.0

        # What has succeeded in threads since the last `update`.
        self._handled: defaultdict[Hashable, list[int]] = defaultdict(list)
        """The offsets of the calls without outputs. Keeping these calls would cost garbage
        collections."""
        self._handled_durations_s: list[float] = []
        self._with_outputs: list[RecordCall] = []

    def call_setup(self, stop: StopEvent | None) -> CallSetup:
        source = self._source
        return CallSetup(source.cursor, stop, source.client.outputs, source.group, source.now_s)

    def start(self, call_back: CallBack) -> None:
        self._source.attach(self, call_back)
        self._reports.begin()
        with self.runner.lock:
            for activity, parts in self._source.left_running.items():
                self.start_reader(self._free_after(activity, self._backlog.occupy(parts)))
        self.start_reader(self._read())
        self._committing = self.runner.start_task(self._commit_at_intervals())
        self.runner.start_task(self._review_at_intervals())

    # -- for the consumer ----------------------------------------------------------------------

    def add(self, reads: Iterator[Read]) -> None:
        source, runner, now_s = self._source, self.runner, self.runner.now_s()
        with runner.lock:
            for partition, chunk, records in reads:
                source.window.add(partition, chunk, records)
                if not (runner.is_ending or partition in self._releasing):
                    self._backlog.add(partition, chunk.offsets, map(source.key_of, records), now_s)
                self._read_ahead.note_read(partition)
        runner.dispatch()

    async def release(self, partitions: Collection[Hashable], grace_s: float) -> None:
        """Let the calls of these partitions end, and handle the records that were overtaken, for up
        to ``grace_s``. The position of each partition is then its first unfinished record."""
        runner, chosen = self.runner, set(partitions)
        catch_up_s = grace_s
        if self._source.stores_ranges:
            catch_up_s = min(grace_s * _OVERTAKEN_GRACE_SHARE, _GROUP_CATCH_UP_S)
        caught_up_at_s = runner.now_s() + catch_up_s

        def have_calls_ended() -> bool:
            with runner.lock:
                return not any(call.has_records_in(chosen) for call in runner.calls)

        def is_drained() -> bool:
            return have_calls_ended() and (
                self._source.is_lost or not self._backlog.can_begin(chosen, caught_up_at_s)
            )

        self._keep_only_overtaken(partitions)
        runner.dispatch()
        await runner.until(is_drained, catch_up_s)
        self._begin_only_below(dict.fromkeys(partitions, -inf))
        await runner.until(have_calls_ended, grace_s - catch_up_s if catch_up_s < grace_s else 0)
        if not have_calls_ended():
            _log.warning("handlers_cut_off", group=self._source.group, grace_s=grace_s)
        self._rewind(partitions)

    def set_paused(self, partitions: Collection[Hashable], is_paused: bool) -> None:
        with self.runner.lock:
            self._end_calls_after_input()
            self._backlog.set_paused(partitions, is_paused)
        self.runner.dispatch()

    def limit_seek(self, partition: Hashable, offset: int, position: int) -> int:
        """Return where a seek to ``offset`` may continue. The source is at ``position``.

        After a seek back, the handlers of later records still run, which a loop would not have
        called yet. Their seeks must not pass the records that are due again.
        """
        outputs = current_outputs.get()
        with self.runner.lock:
            if not any(
                it.outputs is outputs and partition in it.rewound for it in self.runner.calls
            ):
                return offset
            begun_end = self._begun_ends([partition])[partition]
            return min(offset, max(begun_end, self._source.window.committable(partition, position)))

    def note_seek(self, partition: Hashable, offset: int) -> None:
        """The source continues at ``offset``. Below that, the records up to the last one that has
        begun stay, because a loop would have handled them before it came to seek."""
        with self.runner.lock:
            self._end_calls_after_input()
            end = min(offset, self._begun_ends([partition])[partition])
            for call in self.runner.calls:
                call.dropped_from[partition] = min(end, call.dropped_from.get(partition, inf))
                if call.outputs is not current_outputs.get():
                    call.note_other_seek(partition, offset)
            self._backlog.discard({partition: end})
            self._source.window.truncate(partition, end)
        self.runner.dispatch()

    def retry_now(self, partition: Hashable, offset: int) -> None:
        """End the delay of a record that waits for its retry."""
        with self.runner.lock:
            self._backlog.retry_now(partition, offset)
        self.runner.dispatch()

    def slow_calls(self, min_s: float) -> Iterator[tuple[Hashable, int, float]]:
        """The partition, first offset and duration of each handler that has run for ``min_s``."""
        with self.runner.lock:
            calls = list(self.runner.calls)
        for call in calls:
            running_s, index = self._source.now_s() - call.created_s, call.handled_count
            if running_s >= min_s and call.activity.is_running:
                for partition, offsets, _ in call.in_window(index, index + 1):
                    yield partition, offsets[0], running_s

    def start_reader(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task whose error ends the work, and which a stop cancels."""
        return self.runner.start_reader(work)

    # -- transactions --------------------------------------------------------------------------

    def current_input(self) -> tuple[list[Any], int]:
        """The records of the calling handler, and how many of them are committed.

        Raises:
            InvalidArgument: the caller cannot have a transaction. The work ends.
            AssignmentLost: the call has ended.
        """
        call = self._current_call()
        index = call.current_index
        return call.input_at(index), max(call.committed_count - index, 0)

    async def finish_current(self, count: int) -> None:
        """Finish the next ``count`` records of the calling handler, for a transaction that commits
        them.

        Raises:
            AssignmentLost: the input, or an earlier one, will be delivered again.
        """
        call = self._current_call()
        await self._wait_for_all_outputs(call)
        if call.outputs.is_open:
            call.outputs.begin_sharing()
        if call.is_cut_off or self.runner.error is not None or self._source.is_lost:
            call.leave_unhandled()
            raise AssignmentLost(self._source.group or "")
        start = call.committed_count
        call.committed_count = max(start, call.current_index) + count
        self._finish(call, start, call.committed_count)

    def refuse_transaction(self, error: Exception) -> None:
        """End the work, even if the handler catches ``error``."""
        with self.runner.lock:
            for call in self.runner.calls:  # a thread pool of the program does not tell its call
                call.is_refused = True
                call.leave_unhandled()
            self.runner.end(error)

    def _current_call(self) -> RecordCall:
        outputs = current_outputs.get()
        if self.options.concurrency > 1 or outputs is None:
            error = InvalidArgument(
                "during `work`, a transaction must be in the handler, with concurrency=1: it "
                "commits all earlier records too"
            )
            self.refuse_transaction(error)
            raise error
        with self.runner.lock:
            for call in self.runner.calls:
                if call.outputs is outputs and outputs.is_open:
                    return call
        raise AssignmentLost(self._source.group or "")

    # -- reading and committing ----------------------------------------------------------------

    async def _read(self) -> None:
        source, runner = self._source, self.runner

        def has_room() -> bool:
            return self._read_ahead.has_room

        def is_idle() -> bool:
            with runner.lock:
                return not (runner.calls or source.window.partitions)

        await source.open()
        while not (runner.is_stopped or runner.is_ending):
            self._is_at_end = not await source.wait()
            if runner.is_stopped or runner.is_ending:
                break
            if not self._is_at_end and has_room():
                self.add(source.take(self._read_ahead.read_size))
            else:
                runner.dispatch()
            if self._is_at_end and is_idle():
                break
            # With a backlog, neither wait of this loop suspends, so no handler would start.
            await asyncio.sleep(0)
            await runner.until(is_idle if self._is_at_end else has_room, _CHECK_S)
        runner.end()

    async def _review_at_intervals(self) -> None:
        while True:
            await asyncio.sleep(_REVIEW_S)
            self.runner.dispatch()  # a lease that was in doubt may be valid again
            with self.runner.lock:
                self._backlog.forget_idle()
                self._source.window.free_memory()
                self._read_ahead.find_stalled()

    async def _commit_at_intervals(self) -> None:
        while True:
            await asyncio.sleep(self._source.commit_interval_s)
            with self.runner.lock:
                for call in self.runner.calls:
                    self._finish_acknowledged(call)
            await self._source.commit(is_last=False)

    async def _free_after(self, activity: Activity, batch: Batch) -> None:
        await activity.wait()
        del self._source.left_running[activity]
        with self.runner.lock:
            self._backlog.advance(batch, batch.size, is_success=False)
        self.runner.dispatch()

    # -- choosing calls ------------------------------------------------------------------------

    def next_call(self, now_s: float) -> RecordCall | float:
        if self._source.is_lost:
            return inf
        as_list, wait_s = self.options.batch_size is not None, 0.0
        if as_list and not (self.runner.is_ending or self._is_at_end or self._releasing):
            wait_s = self.options.batch_wait_s
        batch = self._backlog.take(self._records_per_call, wait_s, now_s)
        if not isinstance(batch, Batch):
            return batch
        return RecordCall(batch, self._source, self.runner.call_setup, as_list=as_list)

    def can_schedule_in_thread(self) -> bool:
        """Not if the next record may need the codec."""
        return not (self._source.has_undecodable or self._source.window.with_dirty)

    def _max_overtaken(self, partition: Hashable) -> float:
        """How many records of one key others may overtake. No stop can rely on handling a record
        that has failed, so nothing is gained by holding up its partition."""
        window = self._source.window.partitions.get(partition)
        if self._source.stores_ranges or (window is not None and window.dirty):
            return inf
        share_s = self.options.grace_s * _OVERTAKEN_GRACE_SHARE
        calls = share_s / self._slowest_call_s if self._slowest_call_s else 0
        return max(int(min(calls, _MAX_OVERTAKEN_CALLS)), 1) * (self.options.batch_size or 1)

    # -- after a call --------------------------------------------------------------------------

    def note_end(self, call: RecordCall) -> None:
        is_failed_retry = call.error is not None and call.batch.has_failed
        self._backlog.note_call(call.duration_s, is_failed_retry=is_failed_retry)
        self._slowest_call_s = max(call.duration_s, self._slowest_call_s * _SLOWEST_DECAY, 1e-6)

    def note_success(self, call: RecordCall) -> bool:
        self._backlog.advance(call.batch, call.batch.size, is_success=True)
        if call.finished_count or not call.outputs.is_empty:
            self._with_outputs.append(call)
            return False
        self._handled_durations_s.append(call.duration_s)
        for part in call.parts:
            self._handled[part.partition] += part.offsets
        return True

    def update(self) -> None:
        while self._with_outputs:
            self._mark_unacknowledged(self._with_outputs.pop())
        if self._handled:
            handled, self._handled = self._handled, defaultdict(list)
            durations_s, self._handled_durations_s = self._handled_durations_s, []
            self._reports.succeeded(durations_s)
            for partition, offsets in handled.items():
                self._source.finish(partition, sorted(offsets))
                self._read_ahead.review(partition)
        while self._backlog.changed:
            self._read_ahead.review(self._backlog.changed.pop())

    async def settle(self, call: RecordCall) -> None:
        """Let the keys of a call go on, free its slot, and wait for its outputs."""
        self._reports.called(call)
        if call.has_slot:  # otherwise `note_success` has begun this
            count = call.handled_count
            if not call.outputs.is_empty:
                self._mark_unacknowledged(call)
                self.runner.notify()
            with self.runner.lock:
                if self.options.concurrency == 1 and self.options.batch_size is None:
                    self._records_per_call = 2 * count + 1
                if count:
                    self._backlog.advance(call.batch, count, is_success=True)
            if call.batch.size or call.error is not None:
                await self._settle_unhandled(call)
            self.runner.free_slot(call)
        if not call.outputs.is_empty:
            await self._wait_for_outputs(call)

    def remove(self, call: RecordCall) -> None:
        self._finish_acknowledged(call)

    def _mark_unacknowledged(self, call: RecordCall) -> None:
        """Forget the outputs on which no handled record depends, and mark the records that wait for
        the others. That comes before any later record of their keys is finished."""
        call.outputs.discard_current()
        if call.handled_count <= call.committed_count:
            call.outputs.discard_shared()
        for part in call.in_window(call.acknowledged_count, call.handled_count):
            self._source.window.mark_unacknowledged(part.partition, part.offsets)

    async def _wait_for_outputs(self, call: RecordCall) -> None:
        if (loss := await call.outputs.first_loss()) is not None:
            self._give_up(call.input_at(call.acknowledged_count), loss)

    async def _wait_for_all_outputs(self, call: RecordCall) -> None:
        """With one handler, before a commit for a record of ``call``, which also passes the earlier
        records."""
        await self.runner.until(lambda: len(self.runner.calls) <= 1, None)
        await self._wait_for_outputs(call)

    def _finish_acknowledged(self, call: RecordCall) -> None:
        count = min(call.outputs.finished_count() * call.input_size, call.handled_limit)
        self._finish(call, call.finished_count, count)
        call.finished_count = max(call.finished_count, count)

    def _finish(self, call: RecordCall, start: int, stop: int) -> None:
        with self.runner.lock:
            for partition, offsets, _ in call.in_window(start, stop):
                self._source.finish(partition, offsets)
                self._read_ahead.review(partition)

    # -- failures ------------------------------------------------------------------------------

    async def _settle_unhandled(self, call: RecordCall) -> None:
        """Give the records that ``call`` has not handled back to the backlog. After an error that
        ends the work they stay in flight, so that no later record of their keys overtakes them."""
        batch, backlog = call.batch, self._backlog
        for part in call.in_window(call.handled_count, call.begun_count):
            self._source.window.mark_dirty(part.partition, part.offsets)
        self.runner.notify()
        was_retry = batch.has_failed
        step = _Step.CONTINUE if call.error is None else await self._after_error(call, call.error)
        if step is _Step.END:
            return
        if call.error is not None or call.is_cut_off:
            await self._wait_for_threads(call)
        failed_count = 0 if step is _Step.CONTINUE else call.input_size
        with self.runner.lock:
            rest = batch.remove_after(batch.size if batch.call_sizes else failed_count)
            for starts in call.dropped_from, self._releasing:
                backlog.trim(rest, starts)
                backlog.trim(batch, starts)
            backlog.put_back(rest)
            for part in call.in_window(0, call.begun_count):
                backlog.serve_last(part.partition)
            if step is _Step.SPLIT and batch.call_size > 1:
                backlog.retry_in_halves(batch)
            elif batch.size and was_retry:
                backlog.retry_by_keys(batch, self.runner.now_s())
            elif batch.size:
                backlog.retry(batch)

    async def _wait_for_threads(self, call: RecordCall) -> None:
        """Keep the keys of ``call`` in flight while its functions run. The end of the work passes
        that on to the next one, in ``left_running``."""
        await call.activity.wait(gives_up=lambda: self.runner.is_cancelled)

    async def _after_error(self, call: RecordCall, raised: BaseException) -> _Step:
        """Apply the policy to the input that has failed, which is the first one of the batch."""
        source, batch, index = self._source, call.batch, call.current_index
        if call.is_cut_off and not isinstance(raised, KeyboardInterrupt | SystemExit):
            return _Step.CONTINUE
        if self.runner.is_cancelled:  # the program has cancelled all tasks
            self.runner.end(raised)
            return _Step.END
        if isinstance(raised, failures.Skipped):
            return await self._dead_letter(call, raised)
        error = failures.uncancelled(raised)
        decision = self._policy.decide(error, call.duration_s, is_undecodable=not call.has_begun)
        cause = decision.cause
        if source.is_lost and decision.is_outage:
            return _Step.CONTINUE
        is_partly_committed = index < call.committed_count < index + call.input_size
        if is_partly_committed and not (source.is_lost or call.is_refused):
            # The next call begins with another record, which must not be charged with this error.
            self._reports.failed(call, index, error)
            may_retry = self._outlasts_failures or cause is Cause.NOT_NOW
            is_refused_transaction = isinstance(error, AssignmentLost)
            if (may_retry and not decision.ends_work) or is_refused_transaction:
                return _Step.CONTINUE
        batch.attempts += cause is not Cause.NOT_NOW
        has_attempts = cause is Cause.FAILED and batch.attempts < self.options.max_attempts
        is_retried = has_attempts or cause is Cause.NOT_NOW
        is_fatal = call.is_refused or call.committed_count > index or decision.ends_work
        if is_fatal or not (is_retried or source.has_dead_letters):
            return self._give_up(call.input_at(index), error)
        self._reports.failed(call, index, error, cause)
        if cause is not Cause.NOT_NOW and source.has_dead_letters and call.input_size > 1:
            self._reports.retried(Cause.FAILED)
            return _Step.SPLIT
        if not is_retried:
            return await self._dead_letter(call, error)
        now_s = self.runner.now_s()
        batch.postponed_at_s = min(batch.postponed_at_s, now_s) if cause is Cause.NOT_NOW else inf
        delay_s = self._policy.delay_s(decision, batch.attempts, now_s - batch.postponed_at_s)
        with self.runner.lock:
            self._backlog.note_failure(batch, now_s + delay_s)
        for partition, offsets, _ in call.in_window(index, index + call.input_size):
            source.note_failure(partition, offsets[0], error, batch.attempts, call.input_size)
        self._reports.retried(cause)
        return _Step.RETRY

    async def _dead_letter(self, call: RecordCall, error: BaseException) -> _Step:
        source, index = self._source, call.handled_count
        await self._wait_for_threads(call)
        if self.options.concurrency == 1:
            await self._wait_for_all_outputs(call)
            self._finish_acknowledged(call)
            if self.runner.error is not None:
                return _Step.END
        for partition, [offset], _ in () if source.is_lost else call.in_window(index, index + 1):
            try:
                if not await source.dead_letter(partition, offset, error, call.batch.attempts):
                    break
            except Exception as refusal:
                return self._give_up(call.input_at(call.current_index), refusal)
            with self.runner.lock:
                self._finish(call, index, index + 1)
                self._backlog.advance(call.batch, 1, is_success=False)
            if source.has_dead_letters:
                self._reports.dead_lettered()
        return _Step.CONTINUE

    def _give_up(self, records: list[Any], error: BaseException) -> _Step:
        if self.runner.error is None and records:
            failures.name_input(error, self._source.describe(records))
        self.runner.end(error)
        return _Step.END

    # -- the end of the work -------------------------------------------------------------------

    async def wait_for_end(self, ending: asyncio.Event) -> None:
        await self._source.cursor.wait(ending.wait)

    def note_ending(self) -> None:
        self._keep_only_overtaken(self._source.window.partitions)

    async def drain(self) -> None:
        if self.runner.error is None and not self._has_time():
            self._source.note_stop(self.options.grace_s + LAST_COMMIT_S)
        grace_s = await self._wait_for_calling_thread()
        self._committing.cancel()
        await self.release(self._busy_partitions(), grace_s)

    def cut_off(self) -> None:
        self._rewind(self._busy_partitions())
        for call in self.runner.calls:
            if call.activity.is_running:
                # The next `work` may have another concurrency, and then needs the keys.
                keys = map(self._source.key_of, call.records)
                self._source.left_running[call.activity] = [
                    part._replace(keys=dict(zip(part.offsets, keys, strict=False)))
                    for part in call.parts
                ]

    async def commit_last(self, cut_off_s: float) -> None:
        try:
            async with asyncio.timeout_at(None if self._has_time() else cut_off_s + LAST_COMMIT_S):
                await self._source.commit(is_last=True)
        except QuorumlogError as error:
            self.runner.end(error)
        except TimeoutError:
            message = f"the last commit had no response for {LAST_COMMIT_S:g} s: records may repeat"
            self.runner.end(OutcomeUnknown(message))

    def close(self) -> None:
        self._source.close()
        self._reports.end()

    def _has_time(self) -> bool:
        """Whether the work has reached its end, so that no shutdown waits for it."""
        return self._is_at_end and not self.runner.is_stopped

    async def _wait_for_calling_thread(self) -> float:
        """``work`` cannot return before a handler in its own thread, so cutting that off would only
        repeat its record. Returns what is left of the grace period."""
        runner = self.runner

        def has_returned() -> bool:
            with runner.lock:
                return not any(call.outputs.is_open for call in runner.calls)

        if runner.can_cancel or not self.uses_calling_thread or has_returned():
            return self.options.grace_s
        deadline_s = runner.now_s() + self.options.grace_s
        await runner.until(has_returned, None)
        return max(deadline_s - runner.now_s(), _LATE_OUTPUTS_S)

    # -- giving partitions up ------------------------------------------------------------------

    def _busy_partitions(self) -> list[Hashable]:
        """A transaction or a seek takes records out of the window while their handler runs."""
        with self.runner.lock:
            called = {part.partition: None for call in self.runner.calls for part in call.parts}
            return list(self._source.window.partitions | called)

    def _begun_ends(self, partitions: Collection[Hashable]) -> dict[Hashable, int]:
        """For each partition, the offset after its highest finished or running record."""
        windows = self._source.window.partitions
        ends = {at: windows[at].finished_end if at in windows else 0 for at in partitions}
        for call in self.runner.calls:
            for partition, offsets, _ in call.in_window(0, call.begun_count):
                if partition in ends:
                    ends[partition] = max(ends[partition], *(each + 1 for each in offsets))
        return ends

    def _end_calls_after_input(self) -> None:
        for call in self.runner.calls:
            call.end_after_input()

    def _keep_only_overtaken(self, partitions: Collection[Hashable]) -> None:
        """Drop the pending records, except for those below one that has begun."""
        with self.runner.lock:
            self._end_calls_after_input()
            new = [each for each in partitions if each not in self._releasing]
            if self.options.concurrency == 1:
                self._begin_only_below(dict.fromkeys(new, -inf))
            else:
                self._begin_only_below({at: end - 1 for at, end in self._begun_ends(new).items()})

    def _begin_only_below(self, ends: dict[Hashable, float]) -> None:
        with self.runner.lock:
            self._releasing |= ends
            self._backlog.discard(ends)

    def _rewind(self, partitions: Collection[Hashable]) -> None:
        """Cut off the calls of these partitions, and move each back to its first unfinished record.
        A thread that runs on keeps its keys in flight, so that no record of them overtakes it."""
        starts = dict.fromkeys(partitions, -inf)
        with self.runner.lock:
            for call in self.runner.calls:
                if call.has_records_in(starts):
                    self._finish_acknowledged(call)
                    call.dropped_from |= starts
                    self.runner.cut_off(call)
            self._backlog.discard(starts)
            self._source.rewind(partitions)
            for partition in partitions:
                self._releasing.pop(partition, None)
                self._read_ahead.review(partition)
        self.runner.notify()


class _Reports:
    """What the log and the metrics say about one call of ``work``."""

    def __init__(self, source: Source, options: RecordOptions) -> None:
        self._source = source
        self._options = options
        self._metrics = source.client.metrics
        self._durations: Histogram | None = None
        self._postponed = PostponedLog(options)

    def begin(self) -> None:
        if self._metrics is not None:
            self._durations = self._metrics.work_began(self._source)

    def end(self) -> None:
        if self._metrics is not None:
            self._metrics.work_ended(self._source)

    def called(self, call: RecordCall) -> None:
        """Several inputs in a row each count with their average."""
        if self._durations is not None and call.has_begun and call.begun_count:
            count = call.begun_count // call.input_size
            self._durations.observe(call.duration_s / count, count)

    def succeeded(self, durations_s: list[float]) -> None:
        """For calls of one input each."""
        if self._durations is not None:
            for duration_s in durations_s:
                self._durations.observe(duration_s)

    def failed(
        self, call: RecordCall, index: int, error: BaseException, cause: Cause = Cause.FAILED
    ) -> None:
        """``index``: that of the first record of the input."""
        where = self._source.describe(call.records[index : index + call.input_size])
        if cause is Cause.NOT_NOW:
            return self._postponed.note(where, error)
        _log.warning(
            "handler_failed",
            partition=between(call.parts, index, index + 1)[0].partition,
            offset=self._source.offset_of(call.records[index]),
            input=where,
            error="",
            exc_info=error,
            describe=self._options.describe,
        )

    def retried(self, cause: Cause) -> None:
        if self._metrics is not None:
            self._metrics.retried(self._source.name, cause.value)

    def dead_lettered(self) -> None:
        if self._metrics is not None:
            self._metrics.dead_lettered(self._source.name)
