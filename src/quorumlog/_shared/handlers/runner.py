"""The loop behind the ``work`` of consumers and subscriptions (docs/design/handlers.md).

One task fills the backlog, one commits at intervals, and each call has a task. A call in a handler
thread gets its task only afterwards, and only if something is left to do. A record is *finished*
when its handler has returned and its outputs are acknowledged, or when it is stored as a dead
letter. Its lane goes on as soon as the handler returns, unless it has to wait for strays.

Handler threads use the backlog and the calls too: ``dispatcher.py`` has the rule for that.

A stop, a failure and a rebalance all give partitions up through :meth:`RecordRunner.release`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Hashable, Iterator
from contextlib import suppress
from contextvars import copy_context
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.calling_thread import hold_up
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.handlers import failures
from quorumlog._shared.handlers.activity import Activity
from quorumlog._shared.handlers.calls import Call, StopEvent
from quorumlog._shared.handlers.defaults import LAST_COMMIT_S
from quorumlog._shared.handlers.dispatcher import Dispatcher, Ended
from quorumlog._shared.handlers.lots import Lot
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.outputs import current_outputs
from quorumlog._shared.handlers.policy import Blame, FailurePolicy
from quorumlog._shared.handlers.read_ahead import ReadAhead
from quorumlog._shared.handlers.reports import Reports
from quorumlog._shared.handlers.source import Read, Source
from quorumlog._shared.handlers.threads import HandlerThreads
from quorumlog.errors import (
    AssignmentLost,
    InvalidArgument,
    OutcomeUnknown,
    QuorumlogError,
)

_log = get_logger(__name__)

_REVIEW_S: Final = 0.25
_CHECK_S: Final = 0.05
"""How often the source can start a rebalance while no records are taken from it."""
_CLEAN_UP_S: Final = 1.0
"""How long cancelled handlers get for their ``finally`` blocks."""
_LATE_OUTPUTS_S: Final = 2.0
"""How long the outputs of a handler get that has used up the grace period."""


class _Step(Enum):
    """What becomes of the rest of a lot after a call."""

    CONTINUE = auto()
    RETRY = auto()
    SPLIT = auto()
    END = auto()


Invoke = Callable[[Call], Awaitable[object]]
"""Runs a call for the task that awaits it."""


class InThreads(NamedTuple):
    """A plain function whose calls run in a pool, without tasks."""

    threads: HandlerThreads
    handler: Callable[[Any], object]


class RecordRunner:
    """One call of ``work``. Handlers get the context variables with which it was created."""

    def __init__(
        self, source: Source, options: RecordOptions, stop: StopEvent | None, *, can_cancel: bool
    ) -> None:
        """``can_cancel``: the cancellation of a call's task ends its handler."""
        self._source = source
        self._id = object()
        self._now_s = source.now_s
        """The clock of the event loop once it runs, unless threads read it: uvloop's is not
        thread-safe."""
        self._options = options
        self._can_cancel = can_cancel
        self._context = copy_context()
        self._strays = source.client.strays
        self._goes_on = options.max_attempts > 1 or source.has_dead_letters
        self._policy = FailurePolicy(options, source.rng, source.client.has_outage, self._goes_on)
        self._reports = Reports(source, options)
        self._dispatcher = Dispatcher(source, options, stop, self._begin, self._collect)
        self._gaps, self._calls = self._dispatcher.gaps, self._dispatcher.calls
        self._read_ahead = ReadAhead(source, self._dispatcher.backlog, options)
        self._readers: set[asyncio.Task[None]] = set()
        """The tasks that a stop cancels at once."""
        self._releasing: dict[Hashable, float] = {}
        """The partitions that are being given up, each with the offset after its gaps."""
        self._is_at_end = False
        self._timer: asyncio.TimerHandle | None = None
        self._error: BaseException | None = None
        self._ending = asyncio.Event()
        self._waiters: set[asyncio.Event] = set()

    async def run(self, invoke: Invoke | InThreads) -> BaseException | None:
        """Work until a stop, a failure or the end, and commit. A cancellation has no grace period.

        Returns the error that has ended the work, for the caller to raise: SystemExit and
        KeyboardInterrupt would end the event loop here.
        """
        source = self._source
        self._invoke = invoke
        self._loop = asyncio.get_running_loop()
        if not isinstance(invoke, InThreads):
            self._now_s = self._loop.time
        self._reports.begin()
        with self._dispatcher as backlog:
            for activity, runs in source.left_running.items():
                self.beside_reading(self._free_after(activity, backlog.occupy(runs)))
        self.beside_reading(self._read())
        committing = self._start(self._commit_at_intervals())
        self._reviewing = self._start(self._review_at_intervals())
        try:
            await source.cursor.wait(self._ending.wait)
            if self._error is None and not self._has_time():
                source.note_stop(self._options.grace_s + LAST_COMMIT_S)
            self.end()
            for task in self._readers:
                task.cancel()
            grace_s = await self._wait_for_calling_thread()
            committing.cancel()
            await self.release(self._busy_partitions(), grace_s)
        finally:
            tasks = [*self._close_calls(), *self._readers, committing, self._reviewing]
            try:
                await self._commit_last(tasks)
            finally:
                source.close()
                self._reports.end()
        return self._error

    def _close_calls(self) -> list["asyncio.Task[None]"]:
        """Cut off all calls, and return their tasks. No thread reports after this."""
        with self._dispatcher:
            self.end()
            self._cut_off(self._busy_partitions())
            self._dispatcher.is_closed = True
            running = [each for each in self._calls if each.activity.is_running]
            self._source.left_running |= {call.activity: call.keys() for call in running}
            for call in [each for each, task in self._calls.items() if task is None]:
                self._remove(call)
            return [task for task in self._calls.values() if task is not None]

    async def _free_after(self, activity: Activity, lot: Lot) -> None:
        await activity.wait()
        del self._source.left_running[activity]
        with self._dispatcher as backlog:
            backlog.advance(lot, lot.size, is_success=False)
        self._dispatch()

    async def _wait_for_calling_thread(self) -> float:
        """``work`` cannot return before a handler in its own thread, so cutting that off would only
        repeat its record. Returns what is left of the grace period."""

        def has_returned() -> bool:
            with self._dispatcher:
                return not any(call.outputs.is_open for call in self._calls)

        if self._can_cancel or self._options.concurrency > 1 or has_returned():
            return self._options.grace_s
        deadline_s = self._now_s() + self._options.grace_s
        await self._until(has_returned, None)
        return max(deadline_s - self._now_s(), _LATE_OUTPUTS_S)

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
        filling_s = self._gaps.filling_s(grace_s)
        filled_at_s = self._now_s() + filling_s

        def have_calls_ended() -> bool:
            with self._dispatcher:
                return not any(self._has_records(call, chosen) for call in self._calls)

        def is_drained() -> bool:
            with self._dispatcher as backlog:
                return have_calls_ended() and (
                    self._source.is_lost or not backlog.can_begin(chosen, filled_at_s)
                )

        self._keep_only_gaps(partitions)
        self._dispatch()
        await self._until(is_drained, filling_s)
        self._begin_only_below(dict.fromkeys(partitions, -inf))
        await self._until(have_calls_ended, grace_s - filling_s if filling_s < grace_s else 0)
        if not have_calls_ended():
            _log.warning("handlers_cut_off", group=self._source.group, grace_s=grace_s)
        self._cut_off(partitions)

    def set_paused(self, partitions: Collection[Hashable], is_paused: bool) -> None:
        with self._dispatcher as backlog:
            self._end_slices()
            backlog.set_paused(partitions, is_paused)
        self._dispatch()

    def limit_seek(self, partition: Hashable, offset: int, position: int) -> int:
        """Return where a seek to ``offset`` may continue. The source is at ``position``.

        After a seek back, the handlers of later records still run, which a loop would not have
        called yet. Their seeks must not pass the records that are due again.
        """
        outputs = current_outputs.get()
        with self._dispatcher:
            if not any(it.outputs is outputs and partition in it.overtaken for it in self._calls):
                return offset
            begun_end = self._gaps.begun_ends([partition], self._calls)[partition]
            return min(offset, max(begun_end, self._source.window.committable(partition, position)))

    def note_seek(self, partition: Hashable, offset: int) -> None:
        """The source continues at ``offset``. Below that, the records that have begun and their
        gaps stay, because a loop would have handled them before it came to seek."""
        with self._dispatcher as backlog:
            self._end_slices()
            end = min(offset, self._gaps.begun_ends([partition], self._calls)[partition])
            for call in self._calls:
                call.void_from[partition] = min(end, call.void_from.get(partition, inf))
                if call.outputs is not current_outputs.get():
                    call.note_other_seek(partition, offset)
            backlog.discard({partition: end})
            self._source.window.truncate(partition, end)
        self._dispatch()

    def hurry(self, partition: Hashable, offset: int) -> None:
        """End the delay of a record that waits for its retry."""
        with self._dispatcher as backlog:
            backlog.hurry(partition, offset)
        self._dispatch()

    def slow_calls(self, min_s: float) -> Iterator[tuple[Hashable, int, float]]:
        """The partition, first offset and duration of each handler that has run for ``min_s``."""
        with self._dispatcher:
            calls = list(self._calls)
        for call in calls:
            running_s, index = self._source.now_s() - call.began_s, call.handled_count
            if running_s >= min_s and call.activity.is_running:
                for partition, offsets, _ in call.in_window(index, index + 1):
                    yield partition, offsets[0], running_s

    def beside_reading(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task whose error ends the work, and which a stop cancels."""
        task = self._start(work)
        self._readers.add(task)
        task.add_done_callback(self._readers.remove)
        return task

    # -- transactions --------------------------------------------------------------------------

    def current_input(self) -> tuple[list[Any], int]:
        """The records of the calling handler, and how many of them are committed.

        Raises:
            InvalidArgument: the caller cannot have a transaction. The work ends.
            AssignmentLost: the call has ended.
        """
        call = self._current_call()
        start = call.outputs.input_index * call.input_size
        return call.current_records, max(call.committed_count - start, 0)

    async def finish_current(self, count: int) -> None:
        """Finish the next ``count`` records of the calling handler, for a transaction that commits
        them.

        Raises:
            AssignmentLost: the input, or an earlier one, will be delivered again.
        """
        call = self._current_call()
        await self._until(self._is_one_call_left, None)
        await self._wait_for_outputs(call)
        await self._wait_for_strays(call)
        call.watch_strays()
        has_failed = self._error is not None or self._source.is_lost
        if call.is_cut_off or call.has_lost_strays or has_failed:
            call.leave_unhandled()
            raise AssignmentLost(self._source.group or "")
        start = call.committed_count
        call.committed_count = max(start, call.outputs.input_index * call.input_size) + count
        self._finish(call, start, call.committed_count)

    def refuse_transaction(self, error: Exception) -> None:
        """End the work, even if the handler catches ``error``."""
        with self._dispatcher:
            for call in self._calls:  # a thread pool of the program does not tell its call
                call.is_refused = True
                call.leave_unhandled()
            self.end(error)

    def _current_call(self) -> Call:
        outputs = current_outputs.get()
        if self._options.concurrency > 1 or outputs is None:
            error = InvalidArgument(
                "during `work`, a transaction must be in the handler, with concurrency=1: it "
                "commits all earlier records too"
            )
            self.refuse_transaction(error)
            raise error
        with self._dispatcher:
            for call in self._calls:
                if call.outputs is outputs and outputs.is_open:
                    return call
        raise AssignmentLost(self._source.group or "")

    # -- reading and committing ----------------------------------------------------------------

    async def _read(self) -> None:
        source = self._source
        await source.open()
        while not self._is_ending():
            self._is_at_end = not await source.wait()
            if self._is_ending():
                return
            if not self._is_at_end and self._has_room():
                self.add(source.take(self._read_ahead.read_size))
            else:
                self._dispatch()
            if self._is_at_end and self._is_idle():
                return self.end()
            # With a backlog, neither wait of this loop suspends, so no handler would start.
            await asyncio.sleep(0)
            await self._until(self._is_idle if self._is_at_end else self._has_room, _CHECK_S)

    def add(self, reads: Iterator[Read]) -> None:
        source, now_s = self._source, self._now_s()
        with self._dispatcher as backlog:
            for partition, chunk, records in reads:
                source.window.add(partition, chunk, records)
                if not (self._ending.is_set() or partition in self._releasing):
                    backlog.add(partition, chunk.offsets, map(source.key_of, records), now_s)
                self._read_ahead.note_read(partition)
        self._dispatch()

    async def _review_at_intervals(self) -> None:
        while True:
            await asyncio.sleep(_REVIEW_S)
            self._dispatch()  # a lease that was in doubt may be valid again
            with self._dispatcher as backlog:
                backlog.forget_idle()
                self._source.window.free_memory()
                self._read_ahead.find_stalled()

    def _has_room(self) -> bool:
        return self._read_ahead.has_room

    def _is_idle(self) -> bool:
        with self._dispatcher:
            return not (self._calls or self._source.window.partitions)

    def _is_one_call_left(self) -> bool:
        with self._dispatcher:
            return len(self._calls) <= 1

    def _is_ending(self) -> bool:
        if self._dispatcher.is_stopped():
            self.end()
        return self._ending.is_set()

    async def _commit_at_intervals(self) -> None:
        while True:
            await asyncio.sleep(self._source.commit_interval_s)
            with self._dispatcher:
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
        return self._is_at_end and not self._dispatcher.is_stopped()

    # -- calls ---------------------------------------------------------------------------------

    def _dispatch(self) -> None:
        """Begin the calls that are due, and set the timer for the next one."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        try:
            with self._dispatcher as backlog:
                can_grow = not (self._is_ending() or self._is_at_end or self._releasing)
                next_s = self._dispatcher.dispatch(self._now_s(), can_grow=can_grow)
                while backlog.changed:
                    self._read_ahead.review(backlog.changed.pop())
        except Exception as error:  # of a codec. In a timer, nobody would see it
            return self.end(error)
        if next_s < inf:
            origin_s = self._loop.time() - self._now_s()
            self._timer = self._loop.call_at(origin_s + next_s, self._dispatch)

    def _begin(self, call: Call, now_s: float) -> None:
        """For ``InThreads``, a handler thread may call this."""
        if isinstance(self._invoke, InThreads):
            call.begin(now_s)
            self._invoke.threads.submit(partial(self._serve_in_thread, call, self._invoke.handler))
        else:
            self._calls[call] = self._start(self._serve(call, self._invoke), call)

    async def _serve(self, call: Call, invoke: Invoke) -> None:
        call.make_current()
        call.begin(self._now_s())
        if call.has_begun:
            try:
                await invoke(call)
            finally:
                call.activity.is_open = False
        call.end(self._now_s())
        with self._dispatcher:
            self._dispatcher.note_end(call)
        self._reports.called(call)
        await self._settle(call)

    async def _settle(self, call: Call) -> None:
        """After the end of a call: free its lanes and its handler, and wait for its outputs."""
        lot, dispatcher = call.lot, self._dispatcher
        has_outputs = not call.outputs.is_empty
        may_go_on = not has_outputs or await self._note_outputs(call)
        call.outputs.watch = None
        count = call.handled_count
        with dispatcher as backlog:
            if self._options.concurrency == 1:
                dispatcher.slice_records = 2 * count + 1
            if count:
                backlog.advance(lot, count, is_success=True)
        if (lot.size or call.error is not None) and may_go_on:
            await self._settle_rest(lot, call)
        with dispatcher:
            dispatcher.free_handler(call)
            self._dispatch()
        if has_outputs:
            await self._wait_for_outputs(call)

    async def _note_outputs(self, call: Call) -> bool:
        """Before the lanes of a call go on. Returns False if a loss has ended the work."""
        call.outputs.discard_current()
        self._notify()
        if call.handled_count > call.committed_count and not await self._wait_for_strays(call):
            return False
        self._mark_unconfirmed(call)
        return True

    def _mark_unconfirmed(self, call: Call) -> None:
        confirmed_count = max(call.outputs.finished_count() * call.input_size, call.committed_count)
        for run in call.in_window(confirmed_count, call.handled_count):
            self._source.window.mark_unconfirmed(run.partition, run.offsets)

    async def _wait_for_outputs(self, call: Call) -> None:
        if (loss := await call.outputs.first_loss()) is not None:
            self._give_up(call.input_at(call.outputs.finished_count()), loss)

    async def _wait_for_strays(self, call: Call) -> bool:
        """The lane waits too, so that a repeated record stays before the later ones of its key.
        Returns False if a loss has ended the work."""
        watch, verdict = call.outputs.watch, None
        call.end_watch()
        if self._strays is not None and watch is not None and watch.failures:
            index = min(call.committed_count, len(call.records) - 1)
            first = call.records[index : index + 1]
            verdict = await self._strays.judge(watch, (self._id, self._source.describe(first)))
            if verdict is not None:
                call.has_lost_strays, call.handled_limit = True, 0
                self._reports.failed(call, index, verdict.error)
                if verdict.is_own:
                    self._give_up(first, verdict.error)
        call.outputs.watch = None
        return verdict is None or not verdict.is_own

    # -- calls in handler threads --------------------------------------------------------------

    def _serve_in_thread(self, call: Call, handler: Callable[[Any], object]) -> None:
        try:
            if call.has_begun:
                self._context.copy().run(call.run_as_current, handler)
            hold_up(self._loop)
            try:
                must_wake = self._dispatcher.end_in_thread(call, self._now_s())
            finally:
                hold_up(None)
            if must_wake:
                self._tell_loop(self._follow_threads)  # without the lock: it gives up the GIL
        except BaseException as error:  # not of the handler. Nobody else would see it
            self._tell_loop(partial(self.end, error))

    def _tell_loop(self, function: Callable[[], None]) -> None:
        """``function`` may decode a record again, and the codec needs the caller's variables."""
        with suppress(RuntimeError):  # it is closed
            self._loop.call_soon_threadsafe(function, context=self._context.copy())

    def _follow_threads(self) -> None:
        self._dispatch()
        self._notify()

    def _collect(self, ended: Ended) -> None:
        """Finish the records that threads have handled, and start tasks for the other calls."""
        for call in ended.calls:
            self._reports.called(call)
            if call.has_handler:
                self._calls[call] = self._start(self._settle_as_current(call), call)
                # After the first step of that task.
                self._loop.call_soon(self._note_judged, context=self._context.copy())
            else:
                call.outputs.discard_current()
                self._mark_unconfirmed(call)
                self._calls[call] = self._start(self._wait_for_outputs(call), call)
        self._reports.succeeded(ended.durations_s)
        for partition, offsets in ended.finished.items():
            self._source.finish(partition, sorted(offsets))
            self._read_ahead.review(partition)

    async def _settle_as_current(self, call: Call) -> None:
        call.make_current()
        await self._settle(call)

    def _note_judged(self) -> None:
        with self._dispatcher:
            self._dispatcher.unjudged_count -= 1
        self._follow_threads()

    # -- failures ------------------------------------------------------------------------------

    async def _settle_rest(self, lot: Lot, call: Call) -> None:
        """Give the records that ``call`` has not handled back to the backlog. After an error that
        ends the work they keep their lanes, so that no later record overtakes them."""
        for run in call.in_window(call.handled_count, call.begun_count):
            self._source.window.mark_spent(run.partition, run.offsets)
        self._notify()
        was_retry = lot.due_s > -inf
        step = _Step.CONTINUE if call.error is None else await self._judge(lot, call, call.error)
        if step is _Step.END:
            return
        if call.error is not None or call.is_cut_off:
            await self._wait_for_threads(call)
        failed_count = 0 if step is _Step.CONTINUE else call.input_size
        with self._dispatcher as backlog:
            rest = lot.remove_after(lot.size if lot.pieces else failed_count)
            for starts in call.void_from, self._releasing:
                backlog.trim(rest, starts)
                backlog.trim(lot, starts)
            backlog.put_back(rest)
            for run in call.in_window(0, call.begun_count):
                backlog.end_turn(run.partition)
            if step is _Step.SPLIT and lot.call_size > 1:
                backlog.split(lot)
            elif lot.size and was_retry:
                backlog.repeat_in_parts(lot, self._now_s())
            elif lot.size:
                backlog.repeat(lot)

    async def _wait_for_threads(self, call: Call) -> None:
        """Keep the lanes of ``call`` while its functions run. The end of the work passes that on to
        the next one, in ``left_running``."""
        await call.activity.wait(gives_up=self._reviewing.cancelling)

    async def _judge(self, lot: Lot, call: Call, raised: BaseException) -> _Step:
        """Apply the policy to the first input of ``lot``."""
        source, index = self._source, call.outputs.input_index * call.input_size
        if call.is_cut_off and not isinstance(raised, KeyboardInterrupt | SystemExit):
            return _Step.CONTINUE
        if self._reviewing.cancelling():  # the program has cancelled all tasks
            self.end(raised)
            return _Step.END
        if isinstance(raised, failures.Skipped):
            return await self._dead_letter(lot, call, raised)
        error = failures.uncancelled(raised)
        judgement = self._policy.judge(error, call.duration_s, is_undecodable=not call.has_begun)
        blame = judgement.blame
        if source.is_lost and judgement.is_outage:
            return _Step.CONTINUE
        is_committed = call.committed_count > index
        has_rest = index < call.committed_count < index + call.input_size and not source.is_lost
        if (has_rest or (call.has_lost_strays and not is_committed)) and not call.is_refused:
            # The next call begins with another record, which must not be charged with this error.
            self._reports.failed(call, index, error)
            may_retry = (self._goes_on or blame is Blame.NOT_NOW) and not judgement.ends_work
            if may_retry or isinstance(error, AssignmentLost):  # that of a refused transaction
                return _Step.CONTINUE
        lot.attempts += blame is not Blame.NOT_NOW
        has_attempts = blame is Blame.FAILED and lot.attempts < self._options.max_attempts
        is_retried = has_attempts or blame is Blame.NOT_NOW
        is_fatal = call.is_refused or is_committed or judgement.ends_work
        if is_fatal or not (is_retried or source.has_dead_letters):
            return self._give_up(call.current_records, error)
        self._reports.failed(call, index, error, blame)
        if blame is not Blame.NOT_NOW and source.has_dead_letters and call.input_size > 1:
            self._reports.retried(Blame.FAILED)
            return _Step.SPLIT
        if not is_retried:
            return await self._dead_letter(lot, call, error)
        now_s = self._now_s()
        lot.postponed_at_s = min(lot.postponed_at_s, now_s) if blame is Blame.NOT_NOW else inf
        delay_s = self._policy.delay_s(judgement, lot.attempts, now_s - lot.postponed_at_s)
        with self._dispatcher as backlog:
            backlog.note_failure(lot, now_s + delay_s)
        for partition, offsets, _ in call.in_window(index, index + call.input_size):
            source.note_failure(partition, offsets[0], error, lot.attempts, call.input_size)
        self._reports.retried(blame)
        return _Step.RETRY

    async def _dead_letter(self, lot: Lot, call: Call, error: BaseException) -> _Step:
        source, index = self._source, call.handled_count
        await self._wait_for_threads(call)
        if self._options.concurrency == 1:
            # The commit of the dead letter can only pass its record if it passes the earlier ones.
            await self._until(self._is_one_call_left, None)
            await self._wait_for_outputs(call)
            self._finish_handled(call)
            if self._error is not None:
                return _Step.END
        for partition, [offset], _ in () if source.is_lost else call.in_window(index, index + 1):
            try:
                if not await source.dead_letter(partition, offset, error, lot.attempts):
                    break
            except Exception as refusal:
                return self._give_up(call.current_records, refusal)
            with self._dispatcher as backlog:
                self._finish(call, index, index + 1)
                backlog.advance(lot, 1, is_success=False)
            if source.has_dead_letters:
                self._reports.dead_lettered()
        return _Step.CONTINUE

    def _give_up(self, records: list[Any], error: BaseException) -> _Step:
        if self._error is None and records:
            failures.name_input(error, self._source.describe(records))
        self.end(error)
        return _Step.END

    # -- finished records ----------------------------------------------------------------------

    def _finish_handled(self, call: Call) -> None:
        count = min(call.outputs.finished_count() * call.input_size, call.handled_limit)
        strays, watch = self._strays, call.outputs.watch
        if strays is None or watch is None or not strays.concern(watch):
            self._finish(call, call.finished_count, count)
            call.finished_count = max(call.finished_count, count)

    def _finish(self, call: Call, start: int, stop: int) -> None:
        with self._dispatcher:
            for partition, offsets, _ in call.in_window(start, stop):
                self._source.finish(partition, offsets)
                self._read_ahead.review(partition)

    def _remove(self, call: Call) -> None:
        with self._dispatcher:
            call.end_watch()
            self._finish_handled(call)
            del self._calls[call]

    # -- giving partitions up ------------------------------------------------------------------

    def _busy_partitions(self) -> list[Hashable]:
        """A transaction or a seek takes records out of the window while their handler runs."""
        with self._dispatcher:
            called = {run.partition: None for call in self._calls for run in call.runs}
            return list(self._source.window.partitions | called)

    def _end_slices(self) -> None:
        for call in self._calls:
            call.end_slice()

    def _keep_only_gaps(self, partitions: Collection[Hashable]) -> None:
        with self._dispatcher:
            self._end_slices()
            new = [each for each in partitions if each not in self._releasing]
            self._begin_only_below(self._gaps.ends(new, self._calls))

    def _begin_only_below(self, ends: dict[Hashable, float]) -> None:
        self._releasing |= ends
        with self._dispatcher as backlog:
            backlog.discard(ends)

    def _has_records(self, call: Call, partitions: Collection[Hashable]) -> bool:
        return any(
            run.partition in partitions and call.void_from.get(run.partition) != -inf
            for run in call.runs
        )

    def _cut_off(self, partitions: Collection[Hashable]) -> None:
        """A thread that runs on keeps its lanes, so that no record of its keys overtakes it."""
        starts = dict.fromkeys(partitions, -inf)
        with self._dispatcher as backlog:
            for call, task in self._calls.items():
                if self._has_records(call, starts):
                    self._finish_handled(call)
                    call.void_from |= starts
                    if task and self._can_cancel and call.has_begun and call.outputs.is_open:
                        task.cancel()
                    call.is_cut_off = True
            backlog.discard(starts)
            self._source.rewind(partitions)
            for partition in partitions:
                self._releasing.pop(partition, None)
                self._read_ahead.review(partition)
        self._notify()

    # -- tasks ---------------------------------------------------------------------------------

    def _start(
        self, work: Coroutine[Any, Any, None], call: Call | None = None
    ) -> "asyncio.Task[None]":
        def on_done(task: "asyncio.Task[None]") -> None:
            if call is not None:
                self._remove(call)
            if task.cancelled():
                is_unasked = self._can_cancel and not task.cancelling()
                self.end(failures.uncancelled(asyncio.CancelledError()) if is_unasked else None)
            elif (error := task.exception()) is not None:
                self.end(error)
            self._notify()

        task = start_task(work, context=self._context.copy())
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
