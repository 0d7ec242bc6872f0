"""Gives records to free handlers. A thread that has ended a call does so without the event loop.

Handler threads share this state with the event loop, and one lock guards it:

- The event loop uses the backlog and the calls only in ``with dispatcher``, and never awaits there.
  The outermost block first collects the calls that threads have ended, so the window is current.
- A thread holds the lock only between two calls. It frees the lanes of a call that has succeeded,
  and begins further calls. It changes no window, and runs no code of the program, except for
  finalizers. ``hold_up`` keeps these from waiting for the event loop.
- A thread never waits for the lock, but leaves its call to the event loop. Once threads wait for
  both a lock and the GIL, they go on switching after each call.
"""

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from math import inf

from quorumlog._shared.handlers.backlog import Backlog
from quorumlog._shared.handlers.calls import SLICE_S, Call, StopEvent
from quorumlog._shared.handlers.gaps import Gaps
from quorumlog._shared.handlers.lots import Lot
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.source import Source


class Ended:
    """The calls that threads have ended since the event loop last looked.

    Attributes:
        calls: those that need a task, because they have outputs or have not succeeded.
        finished: the offsets of the others. Keeping these calls would cost garbage collections.
        durations_s: of the others too.
    """

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.finished: defaultdict[Hashable, list[int]] = defaultdict(list)
        self.durations_s: list[float] = []


class Dispatcher:
    """The backlog and the calls of one ``work``.

    Attributes:
        calls: each stays until its outputs and its dead letter are stored. It has a task while it
            needs the event loop.
        slice_records: how many records a call gets without batches.
        unjudged_count: the calls that threads have ended without success, and whose tasks have not
            run yet. Any of them may end the work, so no call begins meanwhile.
        is_closed: the work has ended. A call that ends later changes nothing.
    """

    def __init__(
        self,
        source: Source,
        options: RecordOptions,
        stop: StopEvent | None,
        start: Callable[[Call, float], None],
        collect: Callable[[Ended], None],
    ) -> None:
        """``start`` makes a handler run a call. ``collect`` gets the calls that threads have ended,
        in the event loop. Both are called with the lock."""
        self.gaps = Gaps(source, options)
        self.backlog = Backlog(options, self.gaps.max_passed)
        self.calls: dict[Call, asyncio.Task[None] | None] = {}
        self.slice_records = 1
        self.unjudged_count = 0
        self.is_closed = False
        self._source = source
        self._options = options
        self._stop = stop
        self._start = start
        self._collect = collect
        self._lock = threading.RLock()
        self._depth = 0
        """How many ``with`` blocks of the event loop are open."""
        self._ended = Ended()
        self._left: deque[Call] = deque()
        """The calls whose threads have found the lock taken. They are appended without it."""
        self._free_handlers = options.concurrency
        self._batch_wait_s = 0.0
        self._alone_until_s = inf
        """Threads begin no calls after this time. ``inf``: no :meth:`dispatch` is due."""

    def __enter__(self) -> Backlog:
        self._lock.acquire()
        self._depth += 1
        if self._depth == 1 and (self._left or self._ended.calls or self._ended.finished):
            try:
                self._catch_up()
            except BaseException:
                self.__exit__()
                raise
        return self.backlog

    def __exit__(self, *error: object) -> None:
        self._depth -= 1
        self._lock.release()

    def _catch_up(self) -> None:
        while self._left:
            self._account_for(self._left.popleft())
        ended, self._ended = self._ended, Ended()
        self._collect(ended)

    def is_stopped(self) -> bool:
        return self._source.cursor.is_stopped or (self._stop is not None and self._stop.is_set())

    # -- for the event loop, with the lock -----------------------------------------------------

    def dispatch(self, now_s: float, *, can_grow: bool) -> float:
        """Begin the calls that are due, and return when to try again. ``can_grow``: a batch may
        wait for further records."""
        if self.unjudged_count or self.is_closed:
            return inf
        options = self._options
        self._batch_wait_s = options.batch_wait_s if can_grow and options.batch_size else 0.0
        self._alone_until_s = inf
        return self._begin_calls(now_s)

    # -- for handler threads -------------------------------------------------------------------

    def end_in_thread(self, call: Call, now_s: float) -> bool:
        """End a call, and begin the next ones. If this returns True, the caller has to make the
        event loop :meth:`dispatch`. Threads go on for only one slice after that, or they could keep
        the GIL from it until the lease expires."""
        call.end(now_s)
        if not self._lock.acquire(blocking=False):
            self._left.append(call)
            return True
        try:
            must_wake = self._alone_until_s == inf
            if must_wake:
                self._alone_until_s = now_s + SLICE_S
            self._account_for(call)
            if now_s < self._alone_until_s and not self._needs_loop():
                self._begin_calls(now_s)
        finally:
            self._lock.release()
        return must_wake

    def _needs_loop(self) -> bool:
        """Whether the work may be about to end, or the next record may need the codec."""
        source = self._source
        if self.unjudged_count or self._left or self.is_closed or self.is_stopped():
            return True
        return source.has_undecodable or bool(source.window.with_spent)

    # -- for both, with the lock ---------------------------------------------------------------

    def note_end(self, call: Call) -> None:
        is_failed_retry = call.error is not None and call.lot.due_s > -inf
        self.backlog.note_call(call.duration_s, is_failed_retry=is_failed_retry)
        self.gaps.note_call(call.duration_s)

    def free_handler(self, call: Call) -> None:
        call.has_handler = False
        self._free_handlers += 1

    def _account_for(self, call: Call) -> None:
        """For a call that has ended in a thread."""
        if self.is_closed:
            return
        self.note_end(call)
        if not call.has_succeeded():
            self.unjudged_count += 1
            return self._ended.calls.append(call)
        self.backlog.advance(call.lot, call.lot.size, is_success=True)
        self.free_handler(call)
        if call.finished_count or not call.outputs.is_empty:
            return self._ended.calls.append(call)
        del self.calls[call]
        self._ended.durations_s.append(call.duration_s)
        for run in call.runs:
            self._ended.finished[run.partition] += run.offsets

    def _begin_calls(self, now_s: float) -> float:
        if self._source.is_lost:
            return inf
        size = self._options.batch_size or self.slice_records
        while self._free_handlers:
            lot = self.backlog.take(size, self._batch_wait_s, now_s)
            if not isinstance(lot, Lot):
                return lot
            call = Call(lot, self._source, self._options, self._stop)
            self._free_handlers -= 1
            self.calls[call] = None
            self._start(call, now_s)
        return inf
