"""Lets the readers at one offset of a partition share each read and its encoding.

A thousand readers at the end of a partition should cost one read for each commit, and then only a
message each. So a reader begins with a cursor of its own, and then joins the *tail* at its offset.
A tail that reaches the offset of another one merges into it::

    readers A, B   wait at 90 -------------------+--> A, B and C wait at 90
    reader C       reads 40..69, reads 70..89 ---+

Tails merge only at equal offsets, so no reader misses a record or gets one twice. A reader without
room leaves, so that it holds up no other, and joins again later. A tail is in one of four states:

=======  ======================================================  =========================
state    it waits for                                            and then
=======  ======================================================  =========================
idle     a change of this node's replica, or the next heartbeat  it is due
due      the *pass* of this loop iteration                       it delivers, or is busy
busy     its task: another node, memory, the disk or an encoder  it delivers
paused   the end of a pause, in which commits add up             it is due
=======  ======================================================  =========================

One pass reads all partitions that have changed, so their results can share a message.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, Final, Generic, NamedTuple, Protocol, TypeVar

from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import NotLeader, QuorumlogError
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.following.cursor import PartitionCursor
from quorumlog.server.broker.following.ports import Leaders
from quorumlog.server.broker.response_memory import UNCOUNTED_BYTES, CallHold, Hold
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.broker.translation import NO_METHODS, needs_translation, translated
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.values import Fetch
from quorumlog.server.partition.watchers import Watcher, Watchers

_PAUSE_PER_READER_S: Final = 0.001
_MAX_PAUSE_S: Final = 0.02

T = TypeVar("T")

Ids = dict[int, None]
"""An ordered set of the numbers by which a reader knows its subscriptions."""


class Source(NamedTuple):
    """What a tail reads. Only tails of the same source merge."""

    topic: str
    partition: int
    topic_id: TopicId
    max_bytes: int = UNCOUNTED_BYTES
    methods: int = NO_METHODS
    max_lag_bytes: int = 0


class Reader(Protocol[T]):
    """A call or a request. Its methods must neither raise nor join a tail."""

    tails: "dict[int, Tail[T]]"
    """The tail of each subscription that has one. ``SharedTails`` keeps this current."""

    def receive(self, tail: "Tail[T]", ids: Ids, encoded: T) -> bool:
        """Return whether it takes the records from ``tail.offset`` on. If it does not, or has no
        room for further ones, it calls :meth:`SharedTails.detach`."""
        ...

    def dismiss(self, tail: "Tail[T]", ids: Ids, error: Exception | None) -> None:
        """The tail has ended. Without an error, the reader continues with a cursor of its own."""
        ...


class Encoder(ABC, Generic[T]):
    """Turns batches into what the readers of one protocol send."""

    HAS_QUEUES: ClassVar[bool] = False
    """Whether its readers queue their results, and reserve the memory for them. They get backlogs
    and heartbeats. Other readers get only results that need no reservation."""

    def encode_now(self, tail: "Tail[T]", fetch: Fetch) -> T | None:
        """Encode within the pass. None: that would take too long."""
        return None

    @abstractmethod
    async def encode(self, tail: "Tail[T]", fetch: Fetch, hold: Hold) -> T | None:
        """Encode in steps. None: the result is too large to share."""

    def needs_pause(self, reader_count: int) -> bool:
        """Whether to pause after a delivery, so that the next commits share a message. A message
        costs more than an append, so the node would otherwise use its whole core for them."""
        return reader_count > 1

    def pause_s(self, readers: Sequence[Reader[T]]) -> float:
        """Called after the tasks of ``readers`` have had a loop iteration for sending."""
        return min((len(readers) - 1) * _PAUSE_PER_READER_S, _MAX_PAUSE_S)


@dataclass(slots=True, eq=False)
class Tail(Generic[T]):
    """The readers at one offset. Without any, it has ended.

    Attributes:
        client: the connection whose share of the scheduler its task uses.
        task: is set while it is busy.
        is_behind: its last read has not reached the end, so it does not pause.
    """

    source: Source
    offset: int
    client: Hashable
    readers: dict[Reader[T], Ids] = field(default_factory=dict)
    task: "asyncio.Task[None] | None" = None
    is_behind: bool = False
    on_change: Watcher = field(init=False)


@dataclass(slots=True)
class _Pause(Generic[T]):
    """All tails of a source continue together, and so reach one offset.

    Attributes:
        deliveries: the number of those that it still waits for.
    """

    deliveries: int = 0
    tails: dict[Tail[T], None] = field(default_factory=dict)


class SharedTails(Generic[T]):
    """The tails of one protocol on a node. ``leaders`` is that of ``PartitionCursor``."""

    def __init__(
        self,
        partitions: ReadBroker,
        leaders: Leaders | None,
        encoder: Encoder[T],
        heartbeat_s: float,
    ) -> None:
        self._partitions = partitions
        self._leaders = leaders
        self._encoder = encoder
        self._heartbeat_s = heartbeat_s
        self._tails: dict[tuple[Source, int], Tail[T]] = {}
        self._idle: dict[Tail[T], Watchers] = {}
        self._due: list[Tail[T]] = []
        self.pauses: dict[Source, _Pause[T]] = {}
        self._after_pass: list[Callable[[], object]] | None = None
        self._heartbeat_timer: asyncio.TimerHandle | None = None

    def join(self, reader: Reader[T], ids: Ids, source: Source, offset: int) -> None:
        """Follow ``source`` for the subscriptions ``ids``. The caller checks the permission."""
        tail = self._tails.get((source, offset))
        if tail is None:
            tail = self._tails[source, offset] = Tail(source, offset, CLIENT.get())
            tail.on_change = partial(self._wake, tail)
            self._make_due(tail)
        _add(tail, reader, ids)

    def leave(self, reader: Reader[T], number: int) -> "asyncio.Task[None] | None":
        """End one subscription. Returns the task that this has cancelled, if any."""
        tail = reader.tails.pop(number)
        del tail.readers[reader][number]
        if not tail.readers[reader]:
            self.detach(reader, tail)
        return None if tail.readers else tail.task

    def detach(self, reader: Reader[T], tail: Tail[T]) -> None:
        """End all subscriptions of ``reader`` to ``tail``."""
        for number in tail.readers.pop(reader):
            del reader.tails[number]
        if not tail.readers:
            del self._tails[tail.source, tail.offset]
            self._end(tail)

    async def next(self, source: Source, offset: int) -> T | None:
        """Join for one result. None: read it with a cursor. Raises as ``ReadBroker.fetch``."""
        waiter = _Waiter(self)
        self.join(waiter, {0: None}, source, offset)
        try:
            outcome = await waiter.outcome
        finally:
            if waiter.tails:
                self.leave(waiter, 0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def after_pass(self, callback: Callable[[], object]) -> bool:
        """If a pass is running, return True, and call ``callback`` at its end."""
        if self._after_pass is None:
            return False
        self._after_pass.append(callback)
        return True

    # -- waiting -------------------------------------------------------------------------------

    def _make_idle(self, tail: Tail[T], led: LedPartition) -> None:
        watchers = self._idle[tail] = led.machine.watchers
        watchers.add(tail.on_change)
        if self._heartbeat_timer is None:
            loop = asyncio.get_running_loop()
            self._heartbeat_timer = loop.call_later(self._heartbeat_s, self._send_heartbeats)

    def _wake(self, tail: Tail[T]) -> None:
        del self._idle[tail]
        self._make_due(tail)

    def _make_due(self, tail: Tail[T]) -> None:
        if not self._due:
            asyncio.get_running_loop().call_soon(self._serve_due)
        self._due.append(tail)

    def _serve_due(self) -> None:
        due, self._due = self._due, []
        self._run_pass(due, has_heartbeats=False)

    def _send_heartbeats(self) -> None:
        idle, self._idle, self._heartbeat_timer = self._idle, {}, None
        for tail, watchers in idle.items():
            watchers.discard(tail.on_change)
        due, self._due = self._due, []  # a commit without records must not cost them a heartbeat
        self._run_pass([*idle, *due], has_heartbeats=self._encoder.HAS_QUEUES)

    def _pause(self, source: Source, readers: list[Reader[T]]) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        pause = self.pauses.setdefault(source, _Pause())
        pause.deliveries += 1

        def set_timer() -> None:
            loop.call_at(began_s + self._encoder.pause_s(readers), end)

        def end() -> None:
            pause.deliveries -= 1
            if not pause.deliveries:
                del self.pauses[source]
                self._run_pass(list(pause.tails), has_heartbeats=False)

        if not self.after_pass(partial(loop.call_soon, set_timer)):
            loop.call_soon(set_timer)

    def _end(self, tail: Tail[T]) -> None:
        if tail.task is not None:
            tail.task.cancel()
        elif tail in self._idle:
            self._idle.pop(tail).discard(tail.on_change)
        elif tail.source in self.pauses:
            self.pauses[tail.source].tails.pop(tail, None)
        del tail.on_change  # a reference cycle
        if not self._tails and self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()
            self._heartbeat_timer = None

    # -- reading -------------------------------------------------------------------------------

    def _run_pass(self, tails: list[Tail[T]], *, has_heartbeats: bool) -> None:
        # A pause that begins in this pass must not separate the tails that are about to merge.
        pauses = self.pauses
        paused = {tail: pauses.get(tail.source) for tail in tails} if pauses else {}
        callbacks = self._after_pass = []
        for tail in tails:
            if not tail.readers:
                continue
            try:
                self._serve(tail, paused.get(tail), has_heartbeats)
            except Exception as error:  # even a bug must not stop the other tails
                self._dismiss(tail, error)
        self._after_pass = None
        for callback in callbacks:
            callback()

    def _serve(self, tail: Tail[T], pause: _Pause[T] | None, is_heartbeat: bool) -> None:
        source, offset = tail.source, tail.offset
        try:
            led = self._partitions.led(source.topic, source.partition, source.topic_id)
        except NotLeader:
            if self._leaders is None:
                raise
            led = None
        if pause is not None and not (tail.is_behind or is_heartbeat):
            pause.tails[tail] = None
        elif led is None:
            self._make_busy(tail, None)
        elif offset == led.replica.high_watermark.value and not is_heartbeat:
            self._make_idle(tail, led)
        else:
            self._read_now(tail, led, is_heartbeat)

    def _read_now(self, tail: Tail[T], led: LedPartition, is_heartbeat: bool) -> None:
        source, offset = tail.source, tail.offset
        # All who want the same result are readers of this tail.
        fetch = self._partitions.fetcher.read_local(led, offset, source.max_bytes, is_shared=False)
        if fetch.next_offset == offset < fetch.high_watermark:  # many records, or on the disk
            if self._encoder.HAS_QUEUES:
                self._make_busy(tail, None)
            else:
                self._dismiss(tail, None)
        elif fetch.next_offset == offset and not is_heartbeat:  # behind an open transaction
            self._make_idle(tail, led)
        else:
            is_readable = fetch.is_plain or not needs_translation(fetch, source.methods)
            encoded = self._encoder.encode_now(tail, fetch) if is_readable else None
            if encoded is None:
                self._make_busy(tail, fetch)
            else:
                self._deliver(tail, fetch, encoded, led)

    def _make_busy(self, tail: Tail[T], fetch: Fetch | None) -> None:
        tail.task = start_task(self._serve_slowly(tail, fetch), name="tail")

    async def _serve_slowly(self, tail: Tail[T], fetch: Fetch | None) -> None:
        """``fetch`` is what the pass has read."""
        CLIENT.set(tail.client)
        source, memory = tail.source, self._partitions.response_memory
        # Beyond the pool, all tails share one read at a time. No such read waits for a client.
        with CallHold(memory, self if memory.is_pool_full else None, kind="tail") as hold:
            try:
                if fetch is None:
                    fetch = await self._read(tail, hold)
                else:
                    fetch = await translated(fetch, source.methods, source.max_bytes)
                may_share = self._encoder.HAS_QUEUES or _is_small_rest(fetch)
                encoded = await self._encoder.encode(tail, fetch, hold) if may_share else None
            except Exception as error:
                tail.task = None
                self._dismiss(tail, error)
                return
        tail.task = None
        if encoded is None:
            self._dismiss(tail, None)
        else:
            self._deliver(tail, fetch, encoded, None)

    async def _read(self, tail: Tail[T], hold: Hold) -> Fetch:
        source, wait_s = tail.source, self._heartbeat_s
        cursor = PartitionCursor(
            self._partitions,
            source.topic,
            source.partition,
            source.topic_id,
            tail.offset,
            leaders=self._leaders,
            methods=source.methods,
        )
        if self._encoder.HAS_QUEUES:
            return await cursor.read(hold, source.max_bytes, wait_s, wait_s)
        while True:
            fetch = await cursor.read(hold, source.max_bytes, wait_s, timeout_s=0.0)
            if fetch.high_watermark > tail.offset:
                return fetch

    # -- delivering ----------------------------------------------------------------------------

    def _deliver(self, tail: Tail[T], fetch: Fetch, encoded: T, led: LedPartition | None) -> None:
        """``led`` is set if the partition cannot have changed since the read."""
        source, readers = tail.source, tail.readers
        served = []
        for reader, ids in list(readers.items()):
            if reader.receive(tail, ids, encoded):
                served.append(reader)
        is_at_end = fetch.next_offset >= fetch.high_watermark
        if len(served) > 1 and fetch.data:
            self._count(tail, fetch, len(served) - 1)
            if is_at_end and self._encoder.needs_pause(len(served)):
                self._pause(source, served)
        if not readers:
            return
        del self._tails[source, tail.offset]
        tail.offset, tail.is_behind = fetch.next_offset, not is_at_end
        other = self._tails.setdefault((source, tail.offset), tail)
        if other is not tail:
            for reader, ids in readers.items():
                _add(other, reader, ids)
            readers.clear()
            self._end(tail)
        elif is_at_end and led is not None:
            self._make_idle(tail, led)
        else:
            self._make_due(tail)

    def _count(self, tail: Tail[T], fetch: Fetch, copies: int) -> None:
        """Add the further readers to the traffic of the partition, which only its leader has."""
        source = tail.source
        with suppress(QuorumlogError):
            led = self._partitions.led(source.topic, source.partition, source.topic_id)
            records = fetch.next_offset - tail.offset
            led.machine.traffic.count_fetch(copies * records, copies * len(fetch.data))

    def _dismiss(self, tail: Tail[T], error: Exception | None) -> None:
        for reader, ids in list(tail.readers.items()):
            self.detach(reader, tail)
            reader.dismiss(tail, ids, error)


class _Waiter(Generic[T]):
    """The reader of :meth:`SharedTails.next`. A cancellation may have ended its ``outcome``."""

    def __init__(self, shared: SharedTails[T]) -> None:
        self.tails: dict[int, Tail[T]] = {}
        self.outcome: asyncio.Future[T | Exception | None] = asyncio.Future()
        self._shared = shared

    def receive(self, tail: Tail[T], ids: Ids, encoded: T) -> bool:
        self._shared.detach(self, tail)
        if self.outcome.done():
            return False
        self.outcome.set_result(encoded)
        return True

    def dismiss(self, tail: Tail[T], ids: Ids, error: Exception | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(error)


def _add(tail: Tail[T], reader: Reader[T], ids: Ids) -> None:
    tail.readers.setdefault(reader, {}).update(ids)
    reader.tails.update(dict.fromkeys(ids, tail))


def _is_small_rest(fetch: Fetch) -> bool:
    return fetch.next_offset >= fetch.high_watermark and len(fetch.data) <= UNCOUNTED_BYTES
