"""Reads records and offsets from a replica that ``ReadBroker`` has found.

A fetch passes these steps::

    check the offset -> take memory -> read -> omit aborted batches -> translate -> count
                                        |
        key index, bucket, filtered scan, cached end of the log, or replay from the disk

A commit wakes all consumers at the end of a log in the same loop iteration, so they share the
result of each step. The methods of ``ReadBroker`` with the same names document results and errors.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._base.runtime.turn_cache import TurnCache
from quorumlog.errors import NotLeader, OffsetOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.response_memory import Hold, ResponseMemory
from quorumlog.server.broker.translation import needs_translation, translated
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.uploaded import (
    UploadedRecords,
    aborted_of,
    end_for,
    is_full,
    lowest_position_of,
    stable_offset_of,
    start_of,
    timestamp_of,
)
from quorumlog.server.partition.values import (
    At,
    Earliest,
    Fetch,
    Isolation,
    Latest,
    OffsetInfo,
    Start,
)
from quorumlog.types import LOSS_STEP, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.key_index.search import Search
    from quorumlog.log.reading.aborted import AbortedRanges
    from quorumlog.server.partition.record_counts import Unread
    from quorumlog.server.partition.scans import Scans
    from quorumlog.server.partition.searches import Searched

_STABLE: Final = Isolation.STABLE  # an attribute of an enum is slow


class _Read(NamedTuple):
    """One read of a replica, whose reader may see the offsets ``[start, end)``."""

    replica: Replica
    offset: int
    max_bytes: int
    start: int
    end: int
    check_bodies: bool = True


class Fetcher:
    """The reads of all partitions on one node."""

    def __init__(
        self,
        host: GroupHost,
        machines: Mapping[RaftGroupId, PartitionMachine],
        bucket: BucketReader,
        memory: ResponseMemory,
        indexes: Mapping[RaftGroupId, PartitionKeyIndex],
    ) -> None:
        self._indexes = indexes
        self._host = host
        self._machines = machines
        self._bucket = bucket
        self._memory = memory
        self._fetches: TurnCache[_Read, Fetch] = TurnCache()
        self._stable_fetches: TurnCache[int, tuple[Fetch, Fetch]] = TurnCache()
        self._translations: TurnCache[tuple[int, int], tuple[Fetch, Fetch]] = TurnCache()

    async def fetch(
        self,
        replica: Replica,
        offset: int,
        max_bytes: int,
        wanted: ReadFilter | None,
        methods: int,
        isolation: Isolation,
        hold: Hold | None,
        search: "Search | None" = None,
        check_bodies: bool = True,
    ) -> Fetch:
        start, end = self._range_around(replica, offset, isolation)
        if offset < start and max_bytes:
            return _deleted_loss(offset, start, end, wanted)
        if hold is not None and max_bytes and offset < end and not replica.log.is_near_end(offset):
            if offset < replica.log.start_offset:
                hold.set_apart("bucket")  # which may hang
            max_bytes = hold.take(max_bytes)
        if offset >= end or not max_bytes:
            return Fetch(b"", offset, start, end)
        # Taken before the read, during which the partition may forget aborted ranges.
        aborted = aborted_of(replica) if isolation is _STABLE else None
        if aborted is not None and aborted.end_of_hole(offset) > offset:
            return Fetch(b"", aborted.end_of_hole(offset), start, end, wanted is not None)
        read = _Read(replica, offset, max_bytes, start, end, check_bodies)
        if search is not None:
            data, stop, count = await self._search(read, search, wanted)
            if data is None:
                scan = self.fetch(replica, offset, max_bytes, wanted, methods, isolation, hold)
                return replace(await scan, scan_end=stop)
            self.count(replica.group, count, len(data))
            return Fetch(data, stop, start, end, is_filtered=True)
        fetch: Fetch | None
        if offset < replica.log.start_offset:
            fetch = await self._download(read, wanted)
        elif wanted is not None:
            fetch = await self._scan(read, wanted)
        else:
            fetch = self._read_near_end(read) or await self._replay(read)
        if fetch is None:
            return await self.fetch(replica, offset, max_bytes, wanted, methods, isolation, hold)
        if aborted is not None:
            fetch = self._without_aborted(fetch, offset, aborted)
        # Before the traffic is counted, because a translation may end earlier.
        if needs_translation(fetch, methods):
            fetch = await self._translated(fetch, methods, max_bytes)
        self.count(replica.group, fetch.next_offset - offset, len(fetch.data))
        return fetch

    def read_local(
        self,
        led: LedPartition,
        offset: int,
        max_bytes: int,
        isolation: Isolation = _STABLE,
        *,
        is_shared: bool = True,
    ) -> Fetch:
        """As :meth:`fetch`, but it never waits and translates no batch. It serves only readers
        near the end, and leaves others at their offset. ``led`` must be from this loop iteration.

        ``is_shared``: other callers may want the same result in this iteration.
        """
        replica, machine = led.replica, led.machine
        start, end = self._range_around(replica, offset, isolation)
        if offset < start and max_bytes:
            return _deleted_loss(offset, start, end)
        is_uploaded = machine.catalog is not None and offset < replica.log.start_offset
        if offset >= end or not max_bytes or is_uploaded:
            return Fetch(b"", offset, start, end)
        aborted = machine.transactions.aborted if isolation is _STABLE else None
        if aborted is not None and aborted.end_of_hole(offset) > offset:
            return Fetch(b"", aborted.end_of_hole(offset), start, end)
        fetch = self._read_near_end(_Read(replica, offset, max_bytes, start, end), is_shared)
        if fetch is None:
            return Fetch(b"", offset, start, end)
        if aborted is not None:
            fetch = self._without_aborted(fetch, offset, aborted)
        machine.traffic.count_fetch(fetch.next_offset - offset, len(fetch.data))
        return fetch

    def count(self, group: RaftGroupId, records: int, size_bytes: int) -> None:
        """Add to the traffic of a partition, unless its topic was deleted during the read."""
        if (machine := self._machines.get(group)) is not None:
            machine.traffic.count_fetch(records, size_bytes)

    async def find_offset(
        self, led: LedPartition, start: Start, isolation: Isolation
    ) -> OffsetInfo:
        first, end = start_of(led.replica), end_for(isolation, led.replica)
        offset: int
        if isinstance(start, Earliest):
            offset = first
        elif isinstance(start, Latest):
            offset = end
        elif isinstance(start, At):
            if (
                not lowest_position_of(led.replica)
                <= start.offset
                <= led.replica.high_watermark.value
            ):
                raise OffsetOutOfRange(start.offset, first, end)
            offset = start.offset
        else:
            offset = min(
                await self._uploaded(led.replica).offset_for_time(start.timestamp_ms, end), end
            )
        is_uploaded = first <= offset < min(led.replica.log.start_offset, end)
        appended_by_ms = await timestamp_of(led.replica, offset) if is_uploaded else None
        may_have_holes = not is_full(led.replica, range(first, end))
        lost = tuple(led.machine.client_state.lost_offsets)
        return OffsetInfo(offset, first, end, appended_by_ms, may_have_holes, lost)

    async def time_spans(self, replica: Replica, offset: int) -> list[TimeSpan]:
        _, end = self._range_around(replica, offset, Isolation.ALL)
        if offset < replica.log.start_offset:
            return await self._uploaded(replica).time_spans(offset)
        step = partial(self._scans.time_spans, replica.log, offset, end)
        try:
            spans = await replica.reads.retrying(step)
        except OffsetOutOfRange:
            if offset >= replica.log.start_offset:
                raise
            spans = []
        # The records may have been deleted, or have moved to the bucket, during the step.
        return spans if offset >= replica.log.start_offset else []

    async def start_of_last(self, replica: Replica, count: int, end: int) -> int:
        from quorumlog.server.partition.record_counts import RecordCounts

        return await RecordCounts(replica, self._bucket).start_of_last(count, end)

    async def unread(self, replica: Replica, positions: Sequence[int]) -> "dict[int, Unread]":
        from quorumlog.server.partition.record_counts import RecordCounts
        from quorumlog.server.status.backlogs import COUNT_S

        until_s = asyncio.get_running_loop().time() + COUNT_S
        return await RecordCounts(replica, None, until_s).unread(positions)

    # -- the steps of a fetch --------------------------------------------------------------------

    def _range_around(self, replica: Replica, offset: int, isolation: Isolation) -> tuple[int, int]:
        """The first offset, and the end for the reader. Raises unless a fetch at ``offset`` is
        possible."""
        start, committed = start_of(replica), replica.high_watermark.value
        end = stable_offset_of(replica) if isolation is _STABLE else committed
        if offset < start and not self._uploaded(replica).is_known:
            raise NotLeader("this node's replica of the partition is catching up")
        if offset > committed or (offset < start and offset < lowest_position_of(replica)):
            raise OffsetOutOfRange(offset, start, end)
        return start, end

    def _read_near_end(self, read: _Read, is_shared: bool = True) -> Fetch | None:
        """Serve a consumer that keeps up, before all work that can wait. None: it is behind."""
        shared = self._fetches.get(read) if is_shared else None
        if shared is not None:
            return shared
        found = read.replica.log.fetch_near_end(read.offset, read.max_bytes, read.end)
        if found is None:
            return None
        fetch = Fetch(found.data, found.next_offset, read.start, read.end, False, found.is_plain)
        return self._fetches.put(read, fetch) if is_shared else fetch

    async def _replay(self, read: _Read) -> Fetch | None:
        """Read from the local log, as work that can wait. None: the records were deleted or have
        moved to the bucket meanwhile, so the fetch starts again."""
        replica, offset = read.replica, read.offset
        fetch = partial(
            replica.log.fetch, offset, read.max_bytes, read.end, check_bodies=read.check_bodies
        )
        await defer(Work.READ)
        try:
            found = await replica.read(fetch)
        except OffsetOutOfRange:
            if offset >= replica.log.start_offset:
                raise
            if replica.pending_state is not None:
                raise NotLeader("this node's replica of the partition is catching up") from None
            return None
        await defer(Work.READ)  # for the caller, which converts and sends them
        return Fetch(found.data, found.next_offset, read.start, read.end, False, found.is_plain)

    async def _download(self, read: _Read, wanted: ReadFilter | None) -> Fetch:
        """Read records that are only in the bucket."""
        data, stop = await self._uploaded(read.replica).fetch(read.offset, read.max_bytes, wanted)
        if wanted is not None:
            data, stop = await self._scans.filter(data, read.offset, stop, wanted)
        await defer(Work.READ)
        return Fetch(data, stop, read.start, read.end, wanted is not None)

    async def _search(self, read: _Read, search: "Search", wanted: ReadFilter | None) -> "Searched":
        from quorumlog.server.partition.searches import Searched, search_step, searchable

        replica = read.replica
        index, machine = self._indexes.get(replica.group), self._machines.get(replica.group)
        if index is None or machine is None or index.replica is not replica:
            return Searched(None, read.offset)
        has_other_filter = wanted is not None and wanted.without_times() != ReadFilter()
        # The index does not know which records were aborted.
        if has_other_filter or aborted_of(replica) is not None:
            return Searched(None, read.end)
        offsets = range(read.offset, min(read.end, search.end))
        offsets = searchable(offsets, machine.client_state.lost_offsets)
        searched = await search_step(index, self._scans, search, offsets, read.max_bytes, wanted)
        if replica.log.is_closed or replica.pending_state is not None:
            raise NotLeader("this node's replica of the partition is closed or catching up")
        return searched

    async def _scan(self, read: _Read, wanted: ReadFilter) -> Fetch:
        """Filter a limited part of the local log."""
        log, offset = read.replica.log, read.offset
        step = partial(self._scans.step, log, offset, read.end, wanted, read.max_bytes)
        try:
            data, stop = await read.replica.reads.retrying(step)
        except OffsetOutOfRange:
            if offset < start_of(read.replica):
                raise
            data, stop = b"", offset
        # A step skips the records that have moved to the bucket while it ran. Its result is dropped
        # then, and the next fetch reads them from the bucket.
        if start_of(read.replica) <= offset < log.start_offset:
            data, stop = b"", offset
        return Fetch(data, stop, read.start, read.end, is_filtered=True)

    def _without_aborted(self, fetch: Fetch, offset: int, aborted: "AbortedRanges") -> Fetch:
        """Every read of a partition with transactions passes this method, unless it has
        ``Isolation.ALL``. Readers that got the same ``fetch`` share the result."""
        if fetch.is_plain:
            return fetch
        shared = self._stable_fetches.get(id(fetch))
        if shared is None:
            result = replace(fetch, data=aborted.for_readers(fetch.data))
            if fetch.data and not result.data and not fetch.is_filtered:
                aborted.note_hole(offset, fetch.next_offset)
            # With `fetch`, so that no other object gets its id.
            shared = self._stable_fetches.put(id(fetch), (fetch, result))
        return shared[1]

    async def _translated(self, fetch: Fetch, methods: int, max_bytes: int) -> Fetch:
        """Readers that got the same ``fetch`` share a translation that has needed no pause."""
        key = (id(fetch), methods)
        shared = self._translations.get(key)
        if shared is None:
            async with self._memory.converting(len(fetch.data)):
                result = await translated(fetch, methods, max_bytes)
            # With `fetch`, so that no other object gets its id.
            shared = self._translations.put(key, (fetch, result))
        return shared[1]

    def _uploaded(self, replica: Replica) -> UploadedRecords:
        return UploadedRecords(replica, self._bucket)

    @cached_property
    def _scans(self) -> "Scans":
        from quorumlog.server.partition.scans import Scans  # only filtered reads need it

        return Scans(self._host.reads)


def _deleted_loss(offset: int, start: int, end: int, wanted: ReadFilter | None = None) -> Fetch:
    """A step through lost offsets before the ``start`` of the partition. It is as long as one of
    their deleted gaps, because a reader may get it as one batch."""
    return Fetch(b"", min(offset + LOSS_STEP, start), start, end, wanted is not None)
