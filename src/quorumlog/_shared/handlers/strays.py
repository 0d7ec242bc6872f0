"""*Strays*: the records that a client's producers accept outside the context of a running handler.

A stray may come from a handler's thread pool, or from an unrelated thread. So each handler that was
running waits for it. If it is lost, the handler's input gets a verdict (docs/design/handlers.md):

===========  ==============================================================================
first loss   The input is repeated, which costs no attempt.
second loss  All handlers pause. A producer that continues without them is *unrelated*, and
             the input is finished with a warning. Otherwise it is repeated once more.
later ones   The stray counts as an output of the handler.
===========  ==============================================================================

The handlers also pause for a stray that is *late*, and do not wait for an unrelated one.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakSet

from quorumlog._base.program_warnings import warn_of_loss

_MIN_PAUSE_S: Final = 1.0
_DRAIN_S: Final = 60.0
"""A pause waits about this long for running handlers, which may depend on paused ones."""
_UNRELATED_S: Final = 300.0
"""How long a failing producer counts as unrelated after it was last seen without handlers."""
_LATE_S: Final = 5.0
"""Longer than a failover."""
_STALLED_S: Final = 60.0
"""How long no handler waits for an unrelated producer whose stray was late."""
_CHECK_S: Final = 0.05
_MAX_ENTRIES: Final = 10_000


class Target(NamedTuple):
    """Producers with the same target fail alike. A program may create one for each record."""

    topic: str
    fencing_token: int | None


class StrayProducer(Protocol):
    """The part of a producer that ``Strays`` needs. Each stray sets ``has_strays``."""

    @property
    def has_strays(self) -> bool: ...

    @property
    def target(self) -> Target: ...

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    def clear_strays(self) -> None: ...

    def send_now(self) -> "list[asyncio.Future[None]]": ...

    def has_unawaited(self) -> bool: ...


class FailedStray(Protocol):
    """``is_lost``: the program has not taken the error."""

    error: BaseException | None

    @property
    def is_lost(self) -> bool: ...


class Verdict(NamedTuple):
    """Why an input is not finished. ``is_own``: the loss counts as an output of its handler."""

    error: BaseException
    is_own: bool


@dataclass(slots=True)
class _Trouble:
    """A target whose last batches for ``partitions`` have failed."""

    partitions: set[int] = field(default_factory=set)
    unrelated_until_s: float = -inf
    has_warned: bool = False


class Watch:
    """One call of a handler.

    Attributes:
        failures: for each producer that has accepted strays during the call, its failed ones.
        unrelated: the targets that have got strays afterwards, while no handler ran.
    """

    __slots__ = ("__weakref__", "began_s", "ended_s", "failures", "unrelated")

    def __init__(self, now_s: float) -> None:
        self.began_s = self.ended_s = now_s
        self.failures: dict[StrayProducer, deque[FailedStray]] = {}
        self.unrelated: set[Target] = set()


class Strays:
    """The strays and the running handlers of one client. Any thread may use it: handler threads
    begin and end watches, and the ``work`` of a synchronous subscription has its own event loop."""

    def __init__(
        self,
        producers: Mapping[Any, None],
        now_s: Callable[[], float],
        is_stopping: Callable[[], bool],
    ) -> None:
        """``producers`` always has the open producers of the client."""
        self._producers: Mapping[StrayProducer, None] = producers
        self._now_s = now_s
        self._is_stopping = is_stopping
        self._lock = threading.RLock()
        self._running: set[Watch] = set()
        self._unjudged: WeakSet[Watch] = WeakSet()
        self._pausing: set[Watch] = set()
        self._troubles: dict[Target, _Trouble] = {}
        self._stalled_until_s: dict[Target, float] = {}
        self._loss_counts: dict[Hashable, int] = {}

    # -- for producers -------------------------------------------------------------------------

    def note_stored(self, target: Target, partition: int) -> None:
        if self._troubles and (trouble := self._troubles.get(target)) is not None:
            trouble.partitions.discard(partition)
            if not trouble.partitions:
                del self._troubles[target]

    def note_failed(
        self, producer: StrayProducer, partition: int, strays: Sequence[FailedStray]
    ) -> None:
        """A batch has failed, which had these strays."""
        with self._lock:
            self._troubles.setdefault(producer.target, _Trouble()).partitions.add(partition)
            _limit(self._troubles)
            self._collect()
            for watch in self._unjudged:
                if (failures := watch.failures.get(producer)) is not None:
                    failures.extend(strays)
                    while len(failures) > _MAX_ENTRIES:
                        del failures[-1 if failures[0].is_lost else 0]  # one loss is enough

    def note_raised(self, producer: StrayProducer, watch: Watch) -> None:
        """A ``flush`` has raised the failures of ``producer`` in the handler of ``watch``."""
        with self._lock:
            if producer in watch.failures:
                watch.failures[producer].clear()

    # -- for handlers --------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        """Whether no handler should begin."""
        return bool(self._pausing)

    async def resumed(self) -> None:
        while self.is_paused:  # noqa: ASYNC110  # an event would serve only one event loop
            await asyncio.sleep(_CHECK_S)

    def begin(self) -> Watch:
        watch = Watch(self._now_s())
        with self._lock:
            self._collect()
            self._running.add(watch)
        return watch

    def end(self, watch: Watch) -> None:
        """Later strays do not concern this handler. Can be called again, also by another thread."""
        if watch in self._running:
            with self._lock:
                self._collect()
                self._running.discard(watch)
            watch.ended_s = self._now_s()

    def concern(self, watch: Watch) -> bool:
        """Whether the input of ``watch`` needs :meth:`judge` before it is finished."""
        with self._lock:
            self._collect()
        return bool(watch.failures)

    async def judge(self, watch: Watch, input_id: Hashable) -> Verdict | None:
        """Wait for the strays of a watch that has ended. None: its input may be finished."""
        for producer in watch.failures:
            await self._wait_unless_unrelated(watch, producer)
        with self._lock:
            lost = {
                producer.target: each.error
                for producer, failures in watch.failures.items()
                for each in failures
                if each.error is not None and each.is_lost
            }
            earlier_count = self._loss_counts.pop(input_id, 0)
        is_conclusive = True
        if earlier_count == 1:
            is_conclusive = await self._pause(watch, set(lost))
        if earlier_count:
            for target in watch.unrelated.intersection(lost):
                self._warn(target)
                del lost[target]
        with self._lock:
            self._unjudged.discard(watch)
            if not lost:
                return None
            self._loss_counts[input_id] = earlier_count + is_conclusive
            _limit(self._loss_counts)
        return Verdict(next(iter(lost.values())), is_own=earlier_count > 1)

    # -- inside --------------------------------------------------------------------------------

    def _collect(self) -> None:
        """Assign the strays since the last call. Call this before the running handlers change."""
        for producer in list(self._producers):
            if not producer.has_strays:
                continue
            producer.clear_strays()
            trouble = self._troubles.get(producer.target)
            if not self._running:
                for watch in self._unjudged:
                    watch.unrelated.add(producer.target)
                if trouble is not None:
                    trouble.unrelated_until_s = self._now_s() + _UNRELATED_S
            elif trouble is not None and self._now_s() < trouble.unrelated_until_s:
                if not trouble.has_warned:
                    # Not in this thread: it holds locks, and a log handler may wait for the client.
                    with suppress(RuntimeError):  # that is closed
                        producer.loop.call_soon_threadsafe(_warn_once, producer.target, trouble)
            else:
                for watch in list(self._running):
                    if producer not in watch.failures:
                        watch.failures[producer] = deque()
                        self._unjudged.add(watch)

    async def _wait_unless_unrelated(self, watch: Watch, producer: StrayProducer) -> None:
        target = producer.target
        if self._now_s() < self._stalled_until_s.get(target, -inf):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(_LATE_S):
                return await self._settle(producer)
        await self._pause(watch, {target})
        if target not in watch.unrelated:
            return await self._settle(producer)
        with self._lock:
            is_known = self._now_s() < self._stalled_until_s.get(target, -inf)
            self._stalled_until_s[target] = self._now_s() + _STALLED_S
            _limit(self._stalled_until_s)
        if not is_known:
            self._warn(target)

    async def _settle(self, producer: StrayProducer) -> None:
        if producer not in self._producers:
            return
        if producer.loop is asyncio.get_running_loop():
            # A handler that has ended does not wait in a `send`, so that call is another's.
            pending = producer.send_now()
            if pending and producer.has_unawaited():
                await asyncio.wait(pending)
            return
        with suppress(RuntimeError):  # its client is closed, so each record has an outcome
            settling = asyncio.run_coroutine_threadsafe(self._settle(producer), producer.loop)
            settled = asyncio.wrap_future(settling)
            while not settled.done() and producer in self._producers:
                await asyncio.wait([settled], timeout=_CHECK_S)
            settled.cancel()

    async def _pause(self, watch: Watch, targets: set[Target]) -> bool:
        """Begin no handler, to see whether ``targets`` get strays anyway. Returns False if other
        handlers or a stop have prevented that."""
        # A periodic producer that has met two calls in a row shows itself within this time.
        quiet_s = max(2 * (watch.ended_s - watch.began_s), _MIN_PAUSE_S)
        began_s = busy_at_s = self._now_s()
        self._pausing.add(watch)
        try:
            while not targets <= watch.unrelated and self._now_s() < busy_at_s + quiet_s:
                limit_s = 2 * _MIN_PAUSE_S if self._is_stopping() else _DRAIN_S + 2 * quiet_s
                if self._now_s() > began_s + limit_s:
                    return False
                await asyncio.sleep(_CHECK_S)
                with self._lock:
                    self._collect()
                if self._running:
                    busy_at_s = self._now_s()
            return True
        finally:
            self._pausing.remove(watch)

    def _warn(self, target: Target) -> None:
        _warn_once(target, self._troubles.get(target) or _Trouble())


def _warn_once(target: Target, trouble: _Trouble) -> None:
    if not trouble.has_warned:
        trouble.has_warned = True
        warn_of_loss(
            f"records for topic {target.topic!r} have failed or are late. Their producer is "
            "also used while no handler runs, so handlers finish without them: if a handler "
            "uses it in a thread pool, call `send` there",
            may_raise=False,
        )


def _limit(entries: dict[Any, Any]) -> None:
    if len(entries) > _MAX_ENTRIES:
        del entries[next(iter(entries))]
