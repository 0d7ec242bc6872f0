"""Runs the flushes of a node, each in the event loop or in the background, on the executor.

In the background, a flush competes with the event loop for the interpreter, and its result waits
for later iterations. On a busy machine, that is several times what a small write takes on a fast
disk. But a flush *in the event loop* blocks all Raft groups of the node, and any disk can hang. So
a thread makes its system calls, and the loop waits for that thread for a few milliseconds at most.
After that, the flush continues in the background.

Only a *small* flush may run in the event loop: it has at most 32 KiB to write and nothing else to
do. That must be a single batch, unless the Raft group has no other member. A journal write
is small too, unless it begins a file. Small flushes on the executor are measured, so they return to
the event loop when the disk is fast again.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, Protocol, runtime_checkable

from quorumlog._base.ports import Clock, Executor
from quorumlog._base.runtime.tasks import as_future
from quorumlog.log.writing.flusher import Flushed
from quorumlog.replication.disk_latency import DiskLatency

_WEIGHT: Final = 0.125
"""The weight of the newest flush in the average."""
_FASTEST_WEIGHT: Final = 1 / 64
"""The weight of a slower flush in the time of the fastest ones."""
_BUSY_FACTOR: Final = 4
"""On a busy machine a flush also waits for a CPU, and on the executor for the interpreter. The
executor would only add to that, so the average may be this many times the limit."""
_OUTLIER_FACTOR: Final = 9 * _BUSY_FACTOR
"""A flush counts in the average as at most this many times the limit. So a slow one sends only
the next few to the executor, not the next hundred. On a busy machine even the fastest disks have
such flushes."""
_HUNG_S: Final = 0.05
"""A disk that has taken longer than this for a small flush will probably do so again soon."""
_PAUSE_FACTOR: Final = 10.0
"""After a flush that hung, the event loop does none for this many times its duration."""
_MAX_PAUSE_S: Final = 60.0


@runtime_checkable
class FlushThreads(Protocol):
    """An executor for which the event loop can wait. One in virtual time cannot offer that."""

    def run_and_wait(
        self, function: Callable[[], Flushed], timeout_s: float
    ) -> "asyncio.Future[Flushed]":
        """Start ``function``, and block until its future is done, or for ``timeout_s``."""
        ...


class FlushPlace:
    """The judge of where small flushes run, by the time that they have taken. There is one
    per node, because its Raft groups share the event loop and usually the disk.

    The first flush runs on the executor, because the speed of the disk is not known yet.
    """

    def __init__(self, limit_s: float) -> None:
        """``limit_s``: small flushes run in the event loop while the fastest of the last few take
        less than this. It may be changed later."""
        self.limit_s = limit_s
        self._mean_s: float | None = None
        self._fastest_s = inf
        """Follows a faster flush at once, and slower ones gradually."""
        self._on_executor = 0
        """The number of flushes that are running on the executor."""
        self._paused_until_s = 0.0
        """The end of the pause after a flush that hung."""
        self._free_at_s = 0.0
        """When the event loop has had as much time for other work as its last flush took."""
        self._last_log_id = 0
        """Identifies the log of the last flush in the event loop, without keeping it in memory."""

    def allows_loop(self, now_s: float, unreplicated_log: object = None) -> bool:
        """Whether a small flush may run in the event loop at ``now_s``.

        Not during the flush of another group, because it would wait for that one. Nor for as long
        after a flush as that one took, so that at least half of the time is left for other work.

        Args:
            unreplicated_log: the journal, or the log to flush if its group has no other member. It
                may follow its own flush at once. All requests that arrived meanwhile share the next
                one, so no work waits for more than one flush.
        """
        if self._mean_s is None or self._mean_s >= _BUSY_FACTOR * self.limit_s:
            return False
        if self._fastest_s >= self.limit_s:
            return False
        if self._on_executor or now_s < self._paused_until_s:
            return False
        follows_itself = unreplicated_log is not None and id(unreplicated_log) == self._last_log_id
        return follows_itself or now_s >= self._free_at_s

    def given_to_executor(self) -> None:
        """A flush starts on the executor. :meth:`done_on_executor` follows."""
        self._on_executor += 1

    def done_on_executor(self, took_s: float | None, ended_s: float) -> None:
        """The flush ended. ``took_s`` is None if it was not small. It excludes the time of waiting
        for a thread."""
        self._on_executor -= 1
        if took_s is not None:
            self.note(took_s, ended_s)

    def note(self, took_s: float, ended_s: float, log_in_loop: object = None) -> None:
        """A small flush has ended at this time of the monotonic clock. ``log_in_loop`` is its log
        if it ran in the event loop."""
        if log_in_loop is not None:
            self._free_at_s, self._last_log_id = ended_s + took_s, id(log_in_loop)
        if took_s > _HUNG_S:
            self._paused_until_s = ended_s + min(_PAUSE_FACTOR * took_s, _MAX_PAUSE_S)
        counted_s = min(took_s, _OUTLIER_FACTOR * self.limit_s)
        mean_s = counted_s if self._mean_s is None else self._mean_s
        self._mean_s = mean_s + _WEIGHT * (counted_s - mean_s)
        if counted_s < self._fastest_s:
            self._fastest_s = counted_s
        else:
            self._fastest_s += _FASTEST_WEIGHT * (counted_s - self._fastest_s)


class FlushRunner:
    """Runs and measures every flush of a node, for its journal and for single logs.

    Attributes:
        has_timeout: whether the event loop can leave a flush that takes long. Otherwise no flush is
            small that may have to read from the disk.
    """

    def __init__(
        self,
        place: FlushPlace,
        latency: DiskLatency,
        clock: Clock,
        threads: FlushThreads | None = None,
    ) -> None:
        """Without ``threads``, the event loop makes the system calls of its flushes itself."""
        self.latency = latency
        self.has_timeout = threads is not None
        self._threads = threads
        self._place = place
        self._clock = clock

    def run(
        self,
        flush: Callable[[], Flushed],
        ended: Callable[[Flushed | Exception], None],
        executor: Executor,
        *,
        is_small: bool,
        log: object,
        follows_itself: bool,
    ) -> "asyncio.Future[Flushed] | None":
        """Call ``flush``, and then ``ended`` with its result or error in the event loop.

        Args:
            log: what is flushed.
            follows_itself: see ``unreplicated_log`` of :meth:`FlushPlace.allows_loop`.

        Returns:
            The flush in the background. None: it ran in the event loop, and has ended.
        """
        clock, place = self._clock, self._place
        took_s: float | None = None

        def timed() -> Flushed:
            nonlocal took_s
            started_s = clock.monotonic_s()
            flushed = flush()
            if is_small:
                took_s = clock.monotonic_s() - started_s
            return flushed

        began_s = clock.monotonic_s()
        running: asyncio.Future[Flushed]
        if not (is_small and place.allows_loop(began_s, log if follows_itself else None)):
            running = as_future(executor.run(timed))
            return self._follow(running, ended, began_s, lambda: took_s)
        outcome: Flushed | Exception
        try:
            if self._threads is None:
                outcome = flush()
            else:
                running = self._threads.run_and_wait(timed, _BUSY_FACTOR * place.limit_s)
                if not running.done():
                    return self._follow(running, ended, began_s, lambda: took_s)
                outcome = running.result()
        except Exception as error:
            outcome = error
        ended_s = clock.monotonic_s()
        place.note(ended_s - began_s, ended_s, log)
        self.latency.record(ended_s - began_s, ended_s)
        ended(outcome)
        return None

    def _follow(
        self,
        running: "asyncio.Future[Flushed]",
        ended: Callable[[Flushed | Exception], None],
        began_s: float,
        took_s: Callable[[], float | None],
    ) -> "asyncio.Future[Flushed]":
        """Count ``running`` as a flush on the executor until it ends, and return it."""

        def done(running: "asyncio.Future[Flushed]") -> None:
            now = self._clock.monotonic_s()
            self.latency.ended(began, now)
            self._place.done_on_executor(took_s(), now)
            if running.cancelled():
                return
            error = running.exception()
            ended(error if isinstance(error, Exception) else running.result())

        began = self.latency.began(began_s)
        self._place.given_to_executor()
        running.add_done_callback(done)
        return running
