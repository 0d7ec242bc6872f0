"""Reads the records of a queue from its topic.

The table of a queue has only the states of records. Their *contents* stay in the topic, and the
leader of the table reads them in two ways:

- A :class:`LaneReader` reads ahead in one partition, a *lane*. The records that it has read and
  that have no state yet are *fresh*. All lanes of a node share a budget (``read_ahead.py``).
- A :class:`Rereader` reads single records again whose contents are no longer in memory, for another
  attempt (``queue_server.py``) or for the dead-letter topic (``dead_letters.py``).

``queue_server.py`` runs one ``LaneReader`` task for each lane, and the queue delivers the records
in ``lane.fresh``.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Sequence
from operator import itemgetter
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import InvariantViolation, OffsetOutOfRange, QuorumlogError, Unavailable
from quorumlog.log._pb.record_pb2 import Header, Record
from quorumlog.log.format.batch import Batch, Kind, iterate_batches
from quorumlog.log.format.messages import number_repeated_headers, parse_record
from quorumlog.log.format.page import pages_of
from quorumlog.log.key_index.reading import EncodedRecord, EncodedRecords, records_in
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_keys import Source, number_of
from quorumlog.protocol.pending_jobs import IS_SCHEDULED, Content, Pending
from quorumlog.protocol.queue_notes import joined
from quorumlog.server.groups.delayed import Times
from quorumlog.server.groups.ports import Topics
from quorumlog.server.groups.queue_state import Lane
from quorumlog.server.groups.read_ahead import MIN_LANE_BYTES, RECORD_BYTES, ReadAhead
from quorumlog.types import Buffer, count_without_losses

_log = get_logger(__name__)

_OFFSET_OF: Final = itemgetter(1)
"""The offset of an ``EncodedRecord``."""
_IS_NULL: Final = Header(is_null=True).SerializeToString()

_FETCH_BYTES: Final = 256 * 1024
_AHEAD_RECORDS: Final = 2000
"""A partition is read until this number of records, or about ``_FETCH_BYTES``, waits in memory."""
_RECORDS_PER_STEP: Final = 100
_REREAD_BYTES: Final = 8 * 1024
"""Small batches are read again together, because their records are often due together."""
_WAIT_S: Final = 20.0
"""A fetch waits this long for records. A change of the leader ends it earlier."""
_WAIT_ALONE_S: Final = 600.0
"""The same on a node without a network, where no other leader can have the records."""
_RETRY_S: Final = 0.2
_WARNING_INTERVAL_S: Final = 10.0
_MAX_SKEW_MS: Final = 5000
"""A timestamp that is further in the future shows that a wall clock is or was wrong."""
_PREFIX: Final = b"quorumlog-del"
"""The beginning of the names of both headers that delay a record. Searching the bytes for it is
faster than looking at the headers of each record."""


class LaneReader:
    """The task that reads ahead in one partition, and keeps ``lane.fresh`` filled."""

    def __init__(
        self,
        lane: Lane,
        topics: Topics,
        end: Callable[[], int] | None,
        on_read: Callable[[], None],
        on_beyond_end: Callable[[Source, int], Awaitable[None]],
        *,
        times: Callable[[], Times],
        is_alone: bool,
        memory: ReadAhead,
    ) -> None:
        """``end`` is for dead letters: it returns the offset up to which they are redriven.
        ``on_read`` is called after ``lane.fresh`` has grown.
        ``times`` reads the table's clock and the wall clock.
        ``on_beyond_end`` gets the next offset to read, if the partition ends before it. That
        happens if the only replica has lost records that were not synced, or has got older files.
        The callback is ``PositionCheck.check``, which moves the queue's position back and makes the
        leader load the queue again."""
        self.has_begun = asyncio.Event()
        """Set when the first fetch, which does not wait for new records, has ended. A queue that is
        being loaded waits briefly for this, so that its first delivery can use every lane."""
        self._lane = lane
        self._topics = topics
        self._end = end
        self._times = times
        self._on_read = on_read
        self._on_beyond_end = on_beyond_end
        self._wait_s = _WAIT_ALONE_S if is_alone else _WAIT_S
        self._offset = lane.position
        """The next offset to read."""
        self._ahead = _AHEAD_RECORDS
        """The number of fresh records to keep. It is lower if the records are large."""
        self._may_read = asyncio.Event()
        self._memory = memory
        self._held_bytes = 0
        """What the fresh records count in ``memory``."""
        self._expected_bytes = _FETCH_BYTES
        """The size of the next fetch if the reader is probably behind, otherwise 0."""

    def wake(self) -> None:
        """Call this when records were taken, or the end may have moved."""
        if self._held_bytes != self._lane.fresh_bytes:
            self._count()
        if self._wants_more():
            self._may_read.set()

    def _count(self) -> None:
        self._memory.used_bytes += self._lane.fresh_bytes - self._held_bytes
        self._held_bytes = self._lane.fresh_bytes

    def _wants_more(self) -> bool:
        fresh = len(self._lane.fresh)
        if fresh >= self._ahead or (self._end is not None and self._offset >= self._end()):
            return False
        return not fresh or self._memory.room_bytes(self._held_bytes) > self._held_bytes

    async def run(self) -> None:
        self._memory.lanes += 1
        try:
            await self._run()
        finally:
            self._memory.lanes -= 1
            self._memory.used_bytes -= self._held_bytes
            self._memory = ReadAhead()  # a call that is still running may wake this reader

    async def _run(self) -> None:
        source = self._lane.source
        warnings = RateLimit(_WARNING_INTERVAL_S)
        while True:
            while not self._wants_more():
                self.has_begun.set()
                self._may_read.clear()
                await self._may_read.wait()
            try:
                await self._read()
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                self.has_begun.set()
                now_s = asyncio.get_running_loop().time()
                if not isinstance(error, Unavailable) and warnings.allows(now_s):
                    _log.warning("queue_not_read", partition=str(source), error=str(error))
                await asyncio.sleep(_RETRY_S)

    async def _read(self) -> None:
        """Fetch once. A reader that is behind needs a permit, or all lanes of a new leader would
        have a response in memory at once. It does not wait for new records with that permit."""
        expected_bytes, self._expected_bytes = self._expected_bytes, 0
        permit = await self._memory.fetches.permit(expected_bytes) if expected_bytes else None
        try:
            wait_s = self._wait_s if self.has_begun.is_set() and permit is None else 0.0
            room_bytes = self._memory.room_bytes(self._held_bytes)
            max_bytes = min(max(room_bytes, MIN_LANE_BYTES), _FETCH_BYTES)
            if (data := await self._fetch(max_bytes, wait_s)) is not None:
                if 2 * len(data) > max_bytes:
                    self._expected_bytes = len(data)
                await self._accept(data)
                self.has_begun.set()
        finally:
            if permit is not None:
                permit.close()

    async def _fetch(self, max_bytes: int, wait_s: float) -> Buffer | None:
        """None: it has skipped deleted offsets instead."""
        source = self._lane.source
        try:
            return await self._topics.fetch(source, self._offset, max_bytes, wait_s)
        except OffsetOutOfRange as error:
            if self._offset < error.start:
                await self._skip_deleted(error.start)
                return None
            if self._offset <= error.end:
                raise
        await self._on_beyond_end(source, self._offset)
        raise Unavailable(f"partition {source} does not have offset {self._offset}")

    async def _skip_deleted(self, start: int) -> None:
        lane = self._lane
        _, losses = await self._topics.find_start(lane.source)
        unread = range(self._offset, start if self._end is None else min(start, self._end()))
        if lane.has_position:
            lane.deleted[start - 1] = count_without_losses(unread, joined([*losses, *lane.picked]))
        self._skip_to(start)

    async def _accept(self, data: Buffer) -> None:
        """Add the records of the fetched batches to the fresh ones, as far as there is room."""
        lane = self._lane
        end = None if self._end is None else self._end()
        records, next_offset = records_in(pages_of(bytes(data), self._offset, end), self._offset)
        added = size_bytes = 0
        is_cut = False
        room_bytes = self._memory.room_bytes(self._held_bytes)
        for encoded, offset, timestamp_ms, version in records.encoded:
            memory_bytes = len(encoded) + RECORD_BYTES
            room_bytes -= memory_bytes
            if room_bytes < 0 and lane.fresh:
                next_offset, is_cut = self._offset, True
                break
            record = parse_record(encoded)
            key = record.key
            # The lowest bit is set, so that 0 can mean a record without a key.
            key_hash = crc32c(key) | 1 if key or record.HasField("key") else 0
            pending = Pending(lane.source, offset, 0, 0, len(encoded), key_hash)
            # A lane needs one record to make progress. Its delivery can read the content again.
            if room_bytes >= 0 or memory_bytes <= MIN_LANE_BYTES:
                pending.content = Content(encoded, timestamp_ms, None if version < 0 else version)
                lane.fresh_bytes += memory_bytes
            # A dead letter that is redriven is not delayed again.
            if _PREFIX in encoded and self._end is None:
                _schedule(pending, record, timestamp_ms, self._times())
            lane.fresh.append(pending)
            self._offset = offset + 1
            added += 1
            size_bytes += len(encoded)
            if added % _RECORDS_PER_STEP == 0:
                self._count()
                await defer_if_long(Work.READ)  # a batch can have 100,000 records
                room_bytes = self._memory.room_bytes(self._held_bytes)
        self._count()
        self._skip_to(next_offset)
        if is_cut:
            self._ahead = 1  # an earlier read might again find no room for the next record
        elif added:
            # The number of records of the average size that fit into ``_FETCH_BYTES``.
            self._ahead = min(_AHEAD_RECORDS, 1 + _FETCH_BYTES * added // (size_bytes + 1))
        if added:
            self._on_read()

    def _skip_to(self, offset: int) -> None:
        """Pass offsets that have no records, for example after retention or compaction.

        A fresh record without content and size marks them, so that the position passes them too.
        """
        if offset > self._offset:
            self._lane.fresh.append(Pending(self._lane.source, offset - 1, 0, 0, 0, 0))
            self._offset = offset
            self._on_read()


def _records_of(batch: Batch) -> list[EncodedRecord]:
    records = EncodedRecords()
    if batch.header.kind is Kind.RECORDS:
        records.add(batch.header, batch.body, batch.header.base_offset)
    return list(records.encoded)


def _schedule(pending: Pending, record: Record, timestamp_ms: int, times: Times) -> None:
    """Set when ``pending`` is due by the headers of ``record``, unless they are not numbers."""
    delay_ms = at_ms = 0
    for header in record.headers:
        number = number_of(header.value)
        if number and header.key == headers.DELAY_MS:
            delay_ms = max(delay_ms, number)
        elif number and header.key == headers.DELIVER_AT_MS:
            at_ms = max(at_ms, number)
    table_ms, wall_ms = times
    if delay_ms and timestamp_ms > wall_ms + _MAX_SKEW_MS:
        # The record exists by now, so this is never early, whichever wall clock is wrong.
        pending.due_ms = table_ms + max(delay_ms, at_ms - wall_ms) + 1
    elif delay_ms or at_ms:
        pending.due_ms = max(timestamp_ms + delay_ms, at_ms) if delay_ms else at_ms
        pending.flags = IS_SCHEDULED


def with_headers_for_map(encoded: bytes) -> bytes:
    """A stored record for a message whose headers are a map, such as a job or a dead letter.

    Protobuf keeps one entry of a map for each name. It omits an entry that has a further field, as
    a null header of Kafka does.
    """
    record = parse_record(encoded)
    if len(record.headers) < 2 and _IS_NULL not in encoded:
        return encoded
    for header in record.headers:
        header.is_null = False
    number_repeated_headers(record)
    return record.SerializeToString()


class Fetched:
    """Consecutive batches. Each is parsed when one of its records is needed.

    ``offsets`` is the range for which :meth:`content` is final: a record in it that the batches
    lack was removed. Without batches, the range has only ``start``.
    """

    def __init__(self, batches: Sequence[Batch], start: int) -> None:
        self.offsets = range(start, batches[-1].header.next_offset if batches else start + 1)
        self.is_before_start = not batches
        self._batches = batches
        self._ends = [each.header.next_offset for each in batches]
        self._parsed: dict[int, list[EncodedRecord]] = {}

    @property
    def spans(self) -> list[range]:
        """The offsets of each batch with records. A gap between them may have billions."""
        headers = (each.header for each in self._batches if each.header.kind is Kind.RECORDS)
        return [range(header.base_offset, header.next_offset) for header in headers]

    def content(self, offset: int) -> Content | None:
        """The record at ``offset``. None: these batches do not have it."""
        number = bisect_right(self._ends, offset)
        if number == len(self._ends):
            return None
        batch = self._batches[number]
        if number not in self._parsed:
            self._parsed[number] = _records_of(batch)
        records = self._parsed[number]
        # Compaction may have removed records, so the offset is no index into them.
        index = bisect_left(records, offset, key=_OFFSET_OF)
        if index == len(records):
            return None
        encoded, found, timestamp_ms, version = records[index]
        if found != offset:
            return None
        return Content(encoded, timestamp_ms, None if version < 0 else version)


class Rereader:
    """A reader of single records by their offsets. It keeps the batches of its ``last`` fetch."""

    def __init__(self, topics: Topics) -> None:
        self.last = Fetched((), 0)
        self._topics = topics
        self._source: Source | None = None

    async def read(self, source: Source, offset: int) -> Content | None:
        """None: retention or compaction has removed the record."""
        if source != self._source or offset not in self.last.offsets:
            self.last = await _fetch(self._topics, source, offset)
            self._source = source
        return self.last.content(offset)

    def has_met_loss(self) -> bool:
        """Whether the record that :meth:`read` has not found is lost, and not just superseded."""
        layout = self._source and self._topics.layout(self._source.topic)
        return self.last.is_before_start or not (layout and layout.is_cleaned)


async def _fetch(topics: Topics, source: Source, offset: int) -> Fetched:
    """The batches from the one with ``offset`` on. Retention or compaction may have removed it."""
    try:
        batches = list(iterate_batches(await topics.fetch(source, offset, _REREAD_BYTES, 0.0)))
    except OffsetOutOfRange as error:
        if error.start > offset:
            return Fetched((), offset)
        raise Unavailable(f"partition {source} does not have offset {offset} yet") from error
    if not batches or batches[-1].header.next_offset <= offset:
        raise Unavailable(f"partition {source} does not have offset {offset} yet")
    return Fetched(batches, min(batches[0].header.base_offset, offset))
