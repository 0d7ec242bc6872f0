"""Converts fetched batches to the records of ``plain.proto``, in short steps."""

from collections import deque
from collections.abc import Container, Iterator, Sequence
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import (
    CodecUnavailable,
    InvalidBatch,
    ProtocolError,
)
from quorumlog.log._pb.columns_pb2 import EncodedBatch
from quorumlog.log.format.loops import scanning
from quorumlog.log.format.page import pages_of
from quorumlog.log.format.page_slices import PageSlice, slices_of
from quorumlog.server.broker.following.tails import Encoder, Tail
from quorumlog.server.broker.response_memory import (
    SMALL_BYTES,
    UNCOUNTED_BYTES,
    Hold,
    ResponseMemory,
)
from quorumlog.server.partition.values import Fetch

_SLICE_BYTES: Final = 128 * 1024
"""So much is converted in one step, unless a single record is larger."""

_POSITION_BYTES: Final = 24
"""What its partition, offset and time add to a record in a response."""

_MAX_EXPANSION: Final = 4
"""Of compressed batches, about this many times the size of a read is kept. The rest is read again.
"""


class PlainRecords(NamedTuple):
    """Consecutive records of one partition, perhaps none, and the offset at which to continue.

    Attributes:
        encoded: the records as field 1 of a message.
        newest_ms: none of them was appended later.
    """

    partition: int
    next_offset: int
    offsets: Sequence[int] = ()
    encoded: bytes = b""
    newest_ms: int = 0

    def split(self, count: int) -> "tuple[PlainRecords, PlainRecords | None]":
        """Return the first ``count`` records, and the rest if there is any."""
        if count >= len(self.offsets):
            return self, None
        records = EncodedBatch.FromString(self.encoded).records[:count]
        encoded = EncodedBatch(records=records).SerializeToString()
        first = self._replace(
            next_offset=self.offsets[count], offsets=self.offsets[:count], encoded=encoded
        )
        rest = self._replace(offsets=self.offsets[count:], encoded=self.encoded[len(encoded) :])
        return first, rest

    def encode_only(self, offsets: Container[int]) -> bytes:
        """Return ``encoded`` without the records at other offsets."""
        records = zip(self.offsets, EncodedBatch.FromString(self.encoded).records[:], strict=True)
        kept = [record for offset, record in records if offset in offsets]
        return EncodedBatch(records=kept).SerializeToString()

    def within(self, max_bytes: int) -> "PlainRecords | None":
        """Return some of the first records with at most this size, or None."""
        records = self
        while len(records.encoded) > max_bytes:
            count = len(records.offsets) * max_bytes // len(records.encoded)
            if not count:
                return None
            records, _ = records.split(count)
        return records


class PlainEncoder(Encoder[PlainRecords]):
    """The encoder for the shared tails of ``Read`` and ``JoinGroup``."""

    def __init__(self, memory: ResponseMemory) -> None:
        self._memory = memory

    async def encode(
        self, tail: Tail[PlainRecords], fetch: Fetch, hold: Hold
    ) -> PlainRecords | None:
        slices, next_offset = await held_slices(self._memory, hold, fetch, tail.offset)
        if not slices:
            return PlainRecords(tail.source.partition, next_offset)
        if hold.size_bytes > UNCOUNTED_BYTES:  # they were compressed
            return None
        return await take_records(slices, tail.source.partition, SMALL_BYTES)


async def held_slices(
    memory: ResponseMemory, hold: Hold, fetch: Fetch, start: int, end: int | None = None
) -> tuple[deque[PageSlice], int]:
    """Return the first of :func:`fetched_slices`, and the offset after them. For a slow client,
    they take less memory than that iterator, which has several copies of a batch."""
    slices: deque[PageSlice] = deque()
    size_bytes = 0
    next_offset = fetch.next_offset if end is None else min(fetch.next_offset, end)
    # Also without slices: a long run of removed records must not block other tasks.
    await defer_if_long(Work.READ)
    async with memory.converting(len(fetch.data)):
        try:
            for records in fetched_slices(fetch, start, end):
                if size_bytes >= _MAX_EXPANSION * max(hold.granted_bytes, SMALL_BYTES):
                    next_offset = records.offsets[0]
                    break
                slices.append(records)
                size_bytes += len(records.body)
                await defer_if_long(Work.READ)
        except (ProtocolError, InvalidBatch, CodecUnavailable):
            if not slices:
                raise
            next_offset = slices[-1].offsets[-1] + 1  # the next read begins with the error
    hold.keep(size_bytes)
    return slices, next_offset


def fetched_slices(fetch: Fetch, start: int, end: int | None = None) -> Iterator[PageSlice]:
    """Iterate over the fetched records ``[start, end)``, in slices for one step each."""
    for page in pages_of(bytes(fetch.without_holes(start)), start, end):
        yield from slices_of(page, _SLICE_BYTES, page.next_offset)


async def take_records(slices: deque[PageSlice], partition: int, max_bytes: int) -> PlainRecords:
    """Convert at least one slice, and further ones up to ``max_bytes``."""
    offsets: list[int] = []
    encoded: list[bytes] = []
    while slices and (not encoded or _size_of(slices[0]) <= max_bytes):
        await defer_if_long(Work.READ)
        first = slices[0]
        try:
            encoded.append(
                scanning.placed(first.body, partition, first.offsets, first.timestamps_ms)
            )
        except InvalidBatch:
            if not encoded:
                raise
            break  # the next call raises it, after these records
        max_bytes -= _size_of(first)
        newest_ms = first.timestamps_ms[-1]
        offsets += slices.popleft().offsets
    next_offset = offsets[-1] + 1
    is_dense = next_offset - offsets[0] == len(offsets)
    kept = range(offsets[0], next_offset) if is_dense else offsets
    return PlainRecords(partition, next_offset, kept, b"".join(encoded), newest_ms)


def _size_of(records: PageSlice) -> int:
    return len(records.body) + _POSITION_BYTES * len(records.offsets)
