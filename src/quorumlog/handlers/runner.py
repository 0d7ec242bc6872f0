"""The loop behind the ``work`` of consumers and subscriptions (docs/design/handlers.md).

One task reads records into the lanes, one commits at intervals, and each call has a task. A record
is *finished* when its handler has returned and its outputs are acknowledged, or when it is stored
as a dead letter. A lane goes on as soon as the handler returns, unless it has to wait for strays.

A stop, a failure and a rebalance all give partitions up through :meth:`RecordRunner.release`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Hashable
from contextlib import suppress
from contextvars import copy_context
from itertools import groupby
from math import inf
from typing import Any, Final

from quorumlog.errors import (
    AssignmentLost,
    InvalidArgument,
    OutcomeUnknown,
    QuorumlogError,
)
from quorumlog.handlers import failures
from quorumlog.handlers.calls import Call, StopEvent
from quorumlog.handlers.defaults import LAST_COMMIT_S
from quorumlog.handlers.lanes import Lane, Lanes
from quorumlog.handlers.options import RecordOptions
from quorumlog.handlers.outputs import current_outputs
from quorumlog.handlers.source import Source
from quorumlog.runtime.logger import get_logger

_log = get_logger(__name__)

WINDOW_RECORDS: Final = 10_000
WINDOW_BYTES: Final = 64 * 1024 * 1024
READ_RECORDS: Final = 2000
_CHECK_S: Final = 0.05
"""How often the source can start a rebalance while no records are taken from it."""
_CLEAN_UP_S: Final = 1.0
"""How long cancelled handlers get for their ``finally`` blocks."""
_LATE_OUTPUTS_S: Final = 2.0
"""How long the outputs of a handler get that has used up the grace period."""


class RecordRunner:
    """One call of ``work``. Handlers get the context variables with which it was created."""

    def __init__(
        self,
        source: Source,
        invoke: Callable[[Call], Awaitable[object]],
        options: RecordOptions,
        stop: StopEvent | None,
        *,
        can_cancel: bool,
    ) -> None:
        """``invoke`` runs a call. ``can_cancel``: its cancellation ends the handler."""
        self._source = source
        self._id = object()
        self._invoke = invoke
        self._options = options
        self._stop = stop
        self._can_cancel = can_cancel
        self._context = copy_context()
        self._lanes = Lanes(source, options)
        self._calls: dict[Call, asyncio.Task[None]] = {}
        """Each stays until its outputs and its dead letter are stored."""
        self._releasing: set[Hashable] = set()
        self._slice_records = 1
        self._is_at_end = False
        self._timer: asyncio.TimerHandle | None = None
        self._error: BaseException | None = None
        self._ending = asyncio.Event()
        self._waiters: set[asyncio.Event] = set()

    async def run(self) -> BaseException | None:
        """Work until a stop, a failure or the end, and commit. A cancellation has no grace period.

        Returns the error that has ended the work, for the caller to raise: SystemExit and
        KeyboardInterrupt would end the event loop here.
        """
        source = self._source
        reading, committing = self._start(self._read()), self._start(self._commit_at_intervals())
        try:
            await source.cursor.wait(self._ending.wait)
            if self._error is None and not self._has_time():
                source.note_stop(self._options.grace_s + LAST_COMMIT_S)
            self.end()
            reading.cancel()
            grace_s = await self._wait_for_calling_thread()
            committing.cancel()
            await self.release(source.window.partitions, grace_s)
        finally:
            self.end()
            self._cut_off(source.window.partitions)
            try:
                await self._commit_last([reading, committing, *self._calls.values()])
            finally:
                source.close()
        return self._error

    async def _wait_for_calling_thread(self) -> float:
        """``work`` cannot return before a handler in its own thread, so cutting that off would only
        repeat its record. Returns what is left of the grace period."""

        def has_returned() -> bool:
            return not any(call.outputs.is_open for call in self._calls)

        if self._can_cancel or self._options.concurrency > 1 or has_returned():
            return self._options.grace_s
        deadline_s = _now_s() + self._options.grace_s
        await self._until(has_returned, None)
        return max(deadline_s - _now_s(), _LATE_OUTPUTS_S)

    def end(self, error: BaseException | None = None) -> None:
        """Begin only the records that fill gaps, and then end the work."""
        if self._error is None:
            self._error = error
        if not self._ending.is_set():
            self._ending.set()
            self._keep_only_gaps(self._source.window.partitions)

    async def release(self, partitions: Collection[Hashable], grace_s: float) -> None:
        """Let the handlers of these partitions finish and fill the gaps, for up to ``grace_s``.
        The position of each partition is then its first unfinished record."""
        chosen = set(partitions)

        def is_drained() -> bool:
            if any(self._has_records(call, chosen) for call in self._calls):
                return False
            return self._source.is_lost or not self._lanes.has_records(chosen)

        self._keep_only_gaps(chosen)
        self._dispatch()
        await self._until(is_drained, grace_s)
        if not is_drained():
            _log.warning("handlers_cut_off", group=self._source.group, grace_s=grace_s)
        self._cut_off(chosen)

    async def finish_current(self) -> None:
        """Count the input of the calling handler as finished, for a transaction that commits it.

        Raises:
            AssignmentLost: the input, or an earlier one, will be delivered again.
        """
        outputs = current_outputs.get()
        call = next((each for each in self._calls if each.outputs is outputs), None)
        if self._options.concurrency > 1 or outputs is None:
            error = InvalidArgument(
                "during `work`, a transaction must be in the handler, with concurrency=1: it "
                "commits all earlier records too"
            )
            for each in self._calls:  # a thread pool of the program does not tell its call
                each.is_refused = True
            self._refuse_transaction(call)
            self.end(error)
            raise error
        if call is not None:
            await self._until(lambda: len(self._calls) <= 1, None)
            if (loss := await outputs.first_loss()) is not None:
                self.end(loss)
            await self._wait_for_strays(call)
            self._watch_strays(call)
        has_failed = self._error is not None or self._source.is_lost
        if call is None or call.dropped or call.has_lost_strays or has_failed:
            self._refuse_transaction(call)
            raise AssignmentLost(self._source.group or "")
        call.committed_count = (outputs.input_index + 1) * call.input_size
        self._finish(call, call.records[: call.committed_count])

    def _refuse_transaction(self, call: Call | None) -> None:
        """The ``with`` block hides the error, so the handler returns as if it had finished."""
        if call is not None:
            call.handled_limit = min(call.handled_limit, call.handled_count)
            call.end_slice()

    # -- reading and committing ----------------------------------------------------------------

    async def _read(self) -> None:
        source = self._source
        await source.open()
        while not self._is_ending():
            self._is_at_end = not await source.wait()
            if self._is_ending():
                return
            if not self._is_at_end and self._has_room():
                self._lanes.add(source.take(READ_RECORDS), _now_s())
            self._dispatch()
            if self._is_at_end and self._is_idle():
                return self.end()
            # With a backlog, neither wait of this loop suspends, so no handler would start.
            await asyncio.sleep(0)
            await self._until(self._is_idle if self._is_at_end else self._has_room, _CHECK_S)

    def _has_room(self) -> bool:
        options, window = self._options, self._source.window
        call_size = options.batch_size or 1
        wanted = max(call_size, options.concurrency)
        return self._lanes.backlog_count < wanted and not (
            window.size_bytes >= WINDOW_BYTES
            or window.record_count >= WINDOW_RECORDS + 2 * call_size * options.concurrency
        )

    def _is_idle(self) -> bool:
        return not (self._calls or self._lanes.ready or self._lanes.backlog_count)

    def _is_stopped(self) -> bool:
        return self._source.cursor.is_stopped or (self._stop is not None and self._stop.is_set())

    def _is_ending(self) -> bool:
        if self._is_stopped():
            self.end()
        return self._ending.is_set()

    async def _commit_at_intervals(self) -> None:
        while True:
            await asyncio.sleep(self._source.commit_interval_s)
            for call in self._calls:
                self._finish_handled(call)
            await self._source.commit(is_last=False)

    async def _commit_last(self, tasks: list["asyncio.Task[None]"]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in tasks:
            if not task.cancelling():
                task.cancel()
        try:
            async with asyncio.timeout(None if self._has_time() else LAST_COMMIT_S):
                await asyncio.wait(tasks, timeout=_CLEAN_UP_S)
                await self._source.commit(is_last=True)
        except QuorumlogError as error:
            self.end(error)
        except TimeoutError:
            message = f"the last commit had no response for {LAST_COMMIT_S:g} s: records may repeat"
            self.end(OutcomeUnknown(message))

    def _has_time(self) -> bool:
        """Whether the work has reached its end, so that no shutdown waits for it."""
        return self._is_at_end and not self._is_stopped()

    # -- calls ---------------------------------------------------------------------------------

    def _dispatch(self) -> None:
        """Begin the calls that are due, and set the timer for the next one."""
        self._is_ending()
        if self._timer is not None:
            self._timer.cancel()
        if self._source.is_lost:
            return
        now_s, next_s = _now_s(), inf
        self._lanes.distribute(now_s)
        is_paused = self._source.strays is not None and self._source.strays.is_paused
        for lane in list(self._lanes.ready):
            due_s = now_s + _CHECK_S if is_paused else self._due_s(lane)
            if due_s <= now_s:
                records = self._lanes.begin(lane, self._call_size(lane))
                call = Call(records, self._source, self._options, self._stop)
                self._calls[call] = self._start(self._serve(lane, call), call)
            else:
                next_s = min(next_s, due_s)
        if next_s < inf:
            self._timer = asyncio.get_running_loop().call_at(next_s, self._dispatch)

    def _due_s(self, lane: Lane) -> float:
        can_grow = not (self._is_at_end or self._releasing or lane.failures or lane.suspects)
        if can_grow and len(lane.waiting) < (self._options.batch_size or 1):
            return lane.since_s + self._options.batch_wait_s
        return lane.retry_at_s

    def _call_size(self, lane: Lane) -> int:
        size = 1 if lane.suspects else self._options.batch_size or self._slice_records
        if self._source.has_undecodable:
            for index, record in enumerate(lane.waiting[:size]):
                if self._source.decoding_error(record) is not None:
                    return max(index, 1)
        return size

    async def _serve(self, lane: Lane, call: Call) -> None:
        began_s = _now_s()
        current_outputs.set(call.outputs)
        call.error = self._source.decoding_error(call.records[0])
        if call.error is None:
            call.has_begun = True
            self._watch_strays(call)
            await self._invoke(call)
        call.outputs.is_open = False
        call.outputs.discard_current()
        self._notify()
        if call.handled_count > call.committed_count:
            await self._wait_for_strays(call, lane)
        self._end_watch(call)
        count = call.handled_count
        if self._options.concurrency == 1:
            self._slice_records = 2 * count + 1
        if count:
            lane.reset_attempts()
        is_exit = isinstance(call.error, KeyboardInterrupt | SystemExit)
        error = None if call.dropped and not is_exit else call.error
        if error is not None and await self._after_failure(lane, call, error):
            count += 1
        self._free(lane, call, count, _now_s() - began_s)
        if (loss := await call.outputs.first_loss()) is not None:
            self.end(loss)

    def _watch_strays(self, call: Call) -> None:
        if self._source.strays is not None:
            call.outputs.watch = self._source.strays.begin()

    def _end_watch(self, call: Call) -> None:
        if self._source.strays is not None and call.outputs.watch is not None:
            self._source.strays.end(call.outputs.watch)

    async def _wait_for_strays(self, call: Call, lane: Lane | None = None) -> None:
        """The lane waits too, so that a repeated record stays before the later ones of its key."""
        source, watch = self._source, call.outputs.watch
        self._end_watch(call)
        if source.strays is not None and watch is not None and watch.failures:
            first = call.records[min(call.committed_count, len(call.records) - 1)]
            input_id = self._id, source.partition_of(first), source.offset_of(first)
            verdict = await source.strays.judge(watch, input_id)
            if verdict is not None:
                call.has_lost_strays, call.handled_limit = True, 0
                self._log_failure(first, verdict.error)
                if verdict.is_own:
                    if lane is not None:
                        lane.has_failed = True
                    self.end(verdict.error)
        call.outputs.watch = None

    def _log_failure(self, record: Any, error: BaseException) -> None:
        _log.warning(
            "handler_failed",
            partition=self._source.partition_of(record),
            offset=self._source.offset_of(record),
            error="",
            exc_info=error,
            describe=self._options.describe,
        )

    async def _after_failure(self, lane: Lane, call: Call, error: BaseException) -> bool:
        """Schedule a retry, end the work, or store a dead letter. Returns True for the last."""
        source, options = self._source, self._options
        is_outage = failures.is_cluster_failure(error)
        if source.is_lost and is_outage and isinstance(error, Exception):
            return False
        is_committed = call.committed_count > call.outputs.input_index * call.input_size
        if call.is_refused or is_committed or failures.is_fatal(error):
            return self._give_up(lane, error)
        if call.has_lost_strays:
            # The lane returns to an earlier record, which must not be charged with this error.
            self._log_failure(call.records[call.outputs.input_index * call.input_size], error)
            may_retry = options.max_attempts > 1 or source.has_dead_letters
            if may_retry or isinstance(error, AssignmentLost):  # that of a refused transaction
                return False
            return self._give_up(lane, error)
        lane.failures += 1
        lane.attempts += not is_outage
        if is_outage:
            is_retried = options.max_attempts > 1 or source.has_dead_letters
        else:
            is_final = not call.has_begun or failures.is_final(error)
            is_retried = lane.attempts < options.max_attempts and not is_final
        if not (is_retried or source.has_dead_letters):
            return self._give_up(lane, error)
        record = call.records[call.handled_count]
        self._log_failure(record, error)
        if is_retried:
            lane.retry_at_s = _now_s() + options.delay_s(lane.failures, source.rng)
        elif call.input_size > 1:
            lane.reset_attempts()
            lane.suspects = call.input_size
        elif not source.is_lost:
            try:
                await source.dead_letter(record, error, lane.attempts)
            except Exception as refusal:
                return self._give_up(lane, refusal)
            self._finish(call, [record])
            return True
        return False

    def _give_up(self, lane: Lane, error: BaseException) -> bool:
        lane.has_failed = True
        self.end(error)
        return False

    def _free(self, lane: Lane, call: Call, count: int, duration_s: float) -> None:
        """Let the lane continue after the first ``count`` records of its call."""
        gone, again = call.records[:count], call.records[count:]
        if call.dropped:
            partition_of = self._source.partition_of
            gone += [each for each in again if partition_of(each) in call.dropped]
            again = [each for each in again if partition_of(each) not in call.dropped]
        self._lanes.end(lane, gone, again, duration_s)
        if self._releasing:
            self._lanes.trim(lane, self._releasing)
        self._dispatch()
        self._notify()

    def _finish_handled(self, call: Call) -> None:
        count = min(call.outputs.finished_count() * call.input_size, call.handled_limit)
        strays, watch = self._source.strays, call.outputs.watch
        if strays is None or watch is None or not strays.concern(watch):
            self._finish(call, call.records[:count])

    def _finish(self, call: Call, records: list[Any]) -> None:
        source = self._source
        for partition, some in groupby(records, source.partition_of):
            if partition not in call.dropped:
                source.window.finish(partition, map(source.offset_of, some))

    # -- giving partitions up ------------------------------------------------------------------

    def _keep_only_gaps(self, partitions: Collection[Hashable]) -> None:
        self._releasing.update(partitions)
        self._lanes.keep_only_gaps(self._releasing)
        for call in self._calls:
            call.end_slice()

    def _has_records(self, call: Call, partitions: Collection[Hashable]) -> bool:
        own = set(map(self._source.partition_of, call.records)) - call.dropped
        return not own.isdisjoint(partitions)

    def _cut_off(self, partitions: Collection[Hashable]) -> None:
        """A thread that runs on keeps its lane, so that no record of its keys overtakes it."""
        for call, task in self._calls.items():
            if self._has_records(call, partitions):
                self._finish_handled(call)
                call.dropped.update(partitions)
                if self._can_cancel and call.has_begun and call.outputs.is_open:
                    task.cancel()
        self._lanes.drop(set(partitions))
        self._releasing.difference_update(partitions)
        self._source.rewind(partitions)

    # -- tasks ---------------------------------------------------------------------------------

    def _start(
        self, work: Coroutine[Any, Any, None], call: Call | None = None
    ) -> "asyncio.Task[None]":
        def on_done(task: "asyncio.Task[None]") -> None:
            if call is not None:
                self._end_watch(call)
                self._finish_handled(call)
                del self._calls[call]
            if task.cancelled():
                self.end()
            elif (error := task.exception()) is not None:
                self.end(error)
            self._notify()

        task = asyncio.create_task(work, context=self._context.copy())
        task.add_done_callback(on_done)
        return task

    def _notify(self) -> None:
        for waiter in self._waiters:
            waiter.set()

    async def _until(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        if condition():
            return
        changed = asyncio.Event()
        self._waiters.add(changed)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not condition():
                        changed.clear()
                        await changed.wait()
        finally:
            self._waiters.remove(changed)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
