"""Reads the partitions of a topic as plain records, for ``Read`` and for the members of groups.

A partition with a backlog has a task, which reads with memory from the node's budget. At its end,
it waits in a shared tail instead. Either way it has one result ready at a time, and continues
when that is taken. What a slow caller has not taken can be dropped, and is then read again.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import CLIENT, Work, defer
from quorumlog._base.runtime.tasks import Tasks, Wakeup
from quorumlog.api.reading.plain_records import PlainRecords, held_slices, take_records
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.page_slices import PageSlice
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.wire_errors import in_partition
from quorumlog.server.broker.following.cursor import PartitionCursor
from quorumlog.server.broker.following.ports import Leaders
from quorumlog.server.broker.following.tails import Ids, SharedTails, Source, Tail
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.response_memory import (
    SMALL_BYTES,
    UNCOUNTED_BYTES,
    CallHold,
    Hold,
)
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.partition.values import Latest, Start

_FETCHED_BYTES: Final = 8 * 1024 * 1024
"""Approximate size of the data that is read ahead for one call, for all partitions together."""

_LEAST_FETCH_BYTES: Final = 64 * 1024

_PROGRESS_S: Final = 1.0
"""A filtered read reports its position in a partition at most this often, and at its end."""


class ReadServices(NamedTuple):
    """What the readers of one node share."""

    partitions: ReadBroker
    leaders: Leaders
    limits: Limits
    tails: SharedTails[PlainRecords]


class _Ready(NamedTuple):
    records: PlainRecords
    resume: Callable[[], None]
    shared_bytes: int = 0
    """What it counts in ``TopicReader._shared``."""


class TopicReader:
    """The partitions of one call. It reads each from its leader, even if the leader changes."""

    def __init__(
        self,
        services: ReadServices,
        topic: str,
        topic_id: TopicId,
        *,
        follow: bool,
        wanted: ReadFilter | None = None,
    ) -> None:
        self.tails: dict[int, Tail[PlainRecords]] = {}
        """By partition."""
        self._partitions = services.partitions
        self._leaders = services.leaders
        self._limits = services.limits
        self._shared_tails = services.tails
        self._memory = services.partitions.response_memory
        self._client = CLIENT.get()
        self._topic = topic
        self._topic_id = topic_id
        self._follow = follow
        self._wanted = wanted
        self._can_share = follow and wanted is None
        self._unfinished: dict[int, Start | int] = {}
        """Where each partition continues after the records that were taken."""
        self._ends: dict[int, int] = {}
        self._has_dropped = False
        self._reading: dict[int, asyncio.Task[None]] = {}
        self._ready: dict[int, _Ready] = {}
        """In the order of the partitions' turns."""
        self._held_back: list[Callable[[], None]] = []
        """Resumes the partitions that could not read ahead."""
        self._shared = Hold(self._memory)
        """Counts the ready records that no task holds, as those from shared tails."""
        self._error: Exception | None = None
        self._wakeup = Wakeup()
        self._tasks = Tasks()

    def add(self, partition: int, start: Start) -> None:
        self._unfinished[partition] = start
        if not self._has_dropped:
            self._start(partition, start)

    def drop(self) -> None:
        """Free the records that are not taken, and read nothing until records are asked for."""
        self._has_dropped = True
        self._error = None  # it comes again, after the records before it
        for partition in list(self.tails):
            self._shared_tails.leave(self, partition)
        self._ready.clear()
        self._held_back.clear()
        self._shared.release()
        self._reading.clear()
        self._tasks.cancel()

    async def take(self) -> list[PlainRecords] | None:
        """Return the records for one response, none when a heartbeat is due, or None at the end."""
        self._restart_if_dropped()
        while self._held_back:
            self._held_back.pop()()
        if not self._ready and self._error is None and not self._is_at_end():
            await self._wait_until_heartbeat()
        if self._ready:
            return self._take_ready()
        if self._error is not None:
            raise self._error
        return None if self._is_at_end() else []

    async def aclose(self) -> None:
        self.drop()
        await self._tasks.close()

    # -- instead of `take`, for a follower that chooses among the partitions --------------------

    def __contains__(self, partition: int) -> bool:
        return partition in self._unfinished

    def remove(self, partition: int) -> None:
        """Stop reading the partition, if it is read, and free its records."""
        if self._unfinished.pop(partition, None) is None:
            return
        if partition in self._reading:
            self._reading.pop(partition).cancel()
        if partition in self.tails:
            self._shared_tails.leave(self, partition)
        if partition in self._ready:
            self._count_shared(-self._ready.pop(partition).shared_bytes)

    async def wait_for(self, is_wanted: Callable[[int], bool]) -> None:
        """Wait until :meth:`peek` has records. Call :meth:`wake` when more is wanted."""
        while self.peek(is_wanted) is None:
            self._restart_if_dropped()
            if self._error is not None:
                raise self._error
            await self._wakeup.wait()

    def wake(self) -> None:
        self._wakeup.notify()

    def peek(self, is_wanted: Callable[[int], bool]) -> PlainRecords | None:
        """Return the ready records of the wanted partition that has waited longest."""
        return next((each.records for at, each in self._ready.items() if is_wanted(at)), None)

    def advance(self, partition: int, rest: PlainRecords | None) -> None:
        """Take the ready records of a partition up to ``rest``, which waits for its next turn."""
        ready = self._ready.pop(partition)
        del self._unfinished[partition]  # so that it is also the last to restart after a drop
        if rest is not None:
            self._unfinished[partition] = rest.offsets[0]
            self._ready[partition] = ready._replace(records=rest)
            return
        self._unfinished[partition] = ready.records.next_offset
        if self._error is None:
            ready.resume()

    def shrink(self, max_bytes: int) -> None:
        """As :meth:`drop`, but keep the next records up to this size."""
        records = self.peek(lambda _: True)
        kept = None if records is None else records.within(max_bytes)
        self.drop()
        if kept is not None:
            self._offer(kept, lambda: None, len(kept.encoded))

    # -- ready records -------------------------------------------------------------------------

    def _start(self, partition: int, start: Start | int) -> None:
        self._reading[partition] = self._tasks.start(self._run(partition, start), "read")

    def _restart_if_dropped(self) -> None:
        if self._has_dropped:
            self.drop()  # what `shrink` has kept is read again
            self._has_dropped = False
            for partition, start in self._unfinished.items():
                self._start(partition, start)

    async def _wait_until_heartbeat(self) -> None:
        timer = asyncio.get_running_loop().call_later(self._limits.heartbeat_s, self._wakeup.notify)
        try:
            await self._wakeup.wait()
        finally:
            timer.cancel()

    def _is_at_end(self) -> bool:
        return not (self._follow or self._unfinished)

    def _take_ready(self) -> list[PlainRecords]:
        taken: list[PlainRecords] = []
        room_bytes = SMALL_BYTES
        reads_ahead = self._error is None and not self._memory.is_pool_full
        for ready in list(self._ready.values()):
            records = ready.records
            if taken and len(records.encoded) > room_bytes:
                break
            del self._ready[records.partition]
            taken.append(records)
            self._unfinished[records.partition] = records.next_offset
            room_bytes -= len(records.encoded)
            if reads_ahead:
                ready.resume()
            elif self._error is None:
                self._held_back.append(ready.resume)
        return taken

    def _offer(
        self, records: PlainRecords, resume: Callable[[], None], shared_bytes: int = 0
    ) -> None:
        self._count_shared(shared_bytes)
        self._ready[records.partition] = _Ready(
            records, partial(self._resume, resume, shared_bytes), shared_bytes
        )
        self._wakeup.notify()

    def _resume(self, resume: Callable[[], None], shared_bytes: int) -> None:
        self._count_shared(-shared_bytes)
        resume()

    def _count_shared(self, added_bytes: int) -> None:
        self._shared.keep(self._shared.size_bytes + added_bytes)

    def _fail(self, partition: int, error: Exception) -> None:
        """The error of one partition ends the read. Those of the others are dropped."""
        self._error = self._error or in_partition(error, self._topic, partition)
        self._wakeup.notify()

    # -- the end of a partition ----------------------------------------------------------------

    def receive(self, tail: Tail[PlainRecords], ids: Ids, records: PlainRecords) -> bool:
        self._shared_tails.detach(self, tail)
        resume = partial(self._shared_tails.join, self, ids, tail.source, records.next_offset)
        self._offer(records, resume, len(records.encoded))
        return True

    def dismiss(self, tail: Tail[PlainRecords], ids: Ids, error: Exception | None) -> None:
        if error is None:
            self._start(tail.source.partition, tail.offset)
        else:
            self._fail(tail.source.partition, error)

    # -- a backlog -----------------------------------------------------------------------------

    async def _run(self, partition: int, start: Start | int) -> None:
        """An ``int`` is an offset that is known to be valid."""
        CLIENT.set(self._client)  # a shared tail starts tasks for all its readers
        find = partial(self._leaders.find_offset, self._topic, partition, topic_id=self._topic_id)
        try:
            if not self._follow and partition not in self._ends:
                self._ends[partition] = await find(Latest())
            offset = start if isinstance(start, int) else await find(start)
            self._unfinished[partition] = offset
            offset = await self._read(partition, offset, self._ends.get(partition))
        except Exception as error:
            self._fail(partition, error)
            return
        if self._follow:
            source = Source(self._topic, partition, self._topic_id)
            self._shared_tails.join(self, {partition: None}, source, offset)
            return
        del self._unfinished[partition]
        if self._is_at_end():
            self._wakeup.notify()

    async def _read(self, partition: int, offset: int, end: int | None) -> int:
        """Read up to ``end``, or until a shared tail can take over. Returns the next offset."""
        now_s = asyncio.get_running_loop().time
        reported, reported_s = offset, now_s()
        share_bytes = max(_FETCHED_BYTES // len(self._unfinished), _LEAST_FETCH_BYTES)
        max_bytes = min(self._limits.fetch_bytes, share_bytes)
        is_behind = end is not None
        while end is None or offset < end:
            with CallHold(self._memory, owner=self, kind="plain") as hold:
                if is_behind:  # otherwise another node might send records in vain
                    await hold.reserve(max_bytes)
                cursor = self._cursor_at(partition, offset)
                fetched = await cursor.read(hold, max_bytes, self._limits.heartbeat_s)
                slices, offset = await held_slices(self._memory, hold, fetched, offset, end)
                is_behind = offset < fetched.high_watermark
                del fetched
                if slices and self._wanted is None:
                    reported = slices[-1].offsets[-1] + 1
                is_small = hold.size_bytes <= UNCOUNTED_BYTES
                try:
                    await self._deliver_slices(slices, partition, hold)
                finally:
                    slices.clear()  # the traceback of a cancellation may outlive the hold
            is_due = self._wanted is None or offset == end or now_s() >= reported_s + _PROGRESS_S
            if offset > reported and is_due:
                await self._deliver(PlainRecords(partition, offset)).wait()
                reported, reported_s = offset, now_s()
            if self._can_share and is_small and not is_behind:
                break
        return offset

    def _cursor_at(self, partition: int, offset: int) -> PartitionCursor:
        place = (self._topic, partition, self._topic_id, offset)
        return PartitionCursor(self._partitions, *place, leaders=self._leaders, wanted=self._wanted)

    async def _deliver_slices(self, slices: deque[PageSlice], partition: int, hold: Hold) -> None:
        # Half, because a response has several copies until it is sent.
        max_bytes = hold.granted_bytes // 2
        while slices:
            if max_bytes:  # it is 0 near the end of the log, where nothing waits
                await defer(Work.READ)
            # No variable may keep the records while their response waits for the client.
            await self._deliver(await take_records(slices, partition, max_bytes)).wait()

    def _deliver(self, records: PlainRecords) -> asyncio.Event:
        """The result is set when the partition may continue."""
        resumed = asyncio.Event()
        self._offer(records, resumed.set)
        return resumed
