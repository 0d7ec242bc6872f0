"""Counts the records of a log, whose offsets may have holes.

Compaction, aborted transactions, a repair and the recovery of a partition leave offsets without a
record. No file stores how many, so the count comes from the headers of the batches, and from the
bodies of those that compaction has thinned out.

All questions are about the newest records, so a log is counted backwards, in *blocks* of batches.
Blocks begin at fixed indexes, which lets a later count use them again::

    index    0         1024      2048
             | block   | block   | block  ^ end
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog.log.format.batch import SPARSE, TRANSACTIONAL, Batch, BatchHeader, Kind
from quorumlog.log.format.records import plain_body
from quorumlog.types import Buffer, Offset

if TYPE_CHECKING:
    from quorumlog.log.reading.readable import ReadableLog
    from quorumlog.log.segments.segment import Segment
    from quorumlog.log.writing.segment_maintenance import SegmentInfo

_BLOCK_INDEXES: Final = 1024
_COMPACTED_BLOCK_BYTES: Final = 256 * 1024
"""In a compacted segment, bodies are decoded, and most indexes may have no batch."""
_KEPT_RUNS: Final = 4

IsAborted = Callable[[BatchHeader], bool]


class Block(NamedTuple):
    """The records that readers get among some consecutive offsets.

    Attributes:
        size_bytes: the size of their batches, and of the commands that follow these.
        runs: the offsets of the records, in order. None: they have to be read again.
    """

    offsets: range
    records: int
    size_bytes: int
    runs: Sequence[range] | None

    @staticmethod
    def full(offsets: range, size_bytes: int = 0) -> "Block":
        """A block in which each offset has a record."""
        return Block(offsets, len(offsets), size_bytes, (offsets,))

    def to_keep(self) -> "Block":
        """The block for a cache, whose size must not grow with the number of holes."""
        is_small = self.runs is None or len(self.runs) <= _KEPT_RUNS
        return self if is_small else self._replace(runs=None)


class BlockCache:
    """The blocks of one log that were counted, for as long as their segments do not change."""

    def __init__(self) -> None:
        self._blocks: dict[tuple[Segment, int], dict[int, Block]] = {}
        """By the state of a segment, and by the end of the block."""
        self._newest: tuple[tuple[Segment, int], Block] | None = None
        """A block that was cut off by the end of a count. The next count may have another end."""

    def keep_only(self, log: "ReadableLog", segments: Sequence["SegmentInfo"]) -> None:
        states = {_state_of(log, info) for info in segments}
        self._blocks = {state: each for state, each in self._blocks.items() if state in states}

    def get(self, log: "ReadableLog", info: "SegmentInfo", end: int) -> Block | None:
        state = _state_of(log, info)
        if self._newest and self._newest[0] == state and self._newest[1].offsets.stop == end:
            return self._newest[1]
        return self._blocks.get(state, {}).get(end)

    def put(self, log: "ReadableLog", info: "SegmentInfo", block: Block, *, is_cut: bool) -> None:
        state = _state_of(log, info)
        if is_cut:
            self._newest = state, block.to_keep()
        else:
            self._blocks.setdefault(state, {})[block.offsets.stop] = block.to_keep()


def _state_of(log: "ReadableLog", info: "SegmentInfo") -> "tuple[Segment, int]":
    """Readers get the records that compaction has removed until those have left the memory."""
    return info.segment, min(log.memory_index, info.next_index) if info.generation else 0


def read_block(log: "ReadableLog", info: "SegmentInfo", end: int, is_aborted: IsAborted) -> Block:
    """Count the block of the segment that ends at the committed offset ``end``.

    This blocks, and raises as ``ReadableLog.index_of_offset``.
    """
    width = _BLOCK_INDEXES
    if info.generation:
        indexes = info.next_index - info.first_index
        width = max(indexes * _COMPACTED_BLOCK_BYTES // info.size_bytes, 1)
    index = log.index_of_offset(end - 1)
    first = next(log.headers(max(index - index % width, info.first_index)))
    start = max(first.base_offset, info.base_offset, min(log.start_offset, end - 1))
    return read_offsets(log, range(start, end), is_aborted)


def read_offsets(log: "ReadableLog", offsets: range, is_aborted: IsAborted) -> Block:
    """As :func:`read_block`, for any committed ``offsets``."""
    return _count(_parts_from(log, log.index_of_offset(offsets.start)), offsets, is_aborted)


def count_batches(batches: Iterable[Batch], offsets: range, is_aborted: IsAborted) -> Block:
    return _count(((each.header, each.body) for each in batches), offsets, is_aborted)


def _parts_from(log: "ReadableLog", index: int) -> Iterator[tuple[BatchHeader, Buffer]]:
    """Headers and bodies. The bodies are read only from the first batch that needs its own."""
    for header in log.headers(index):
        if header.flags & SPARSE:
            batches = chain.from_iterable(log.stream(header.index, _COMPACTED_BLOCK_BYTES))
            yield from ((batch.header, batch.body) for batch in batches)
            return
        yield header, b""


def _count(
    parts: Iterable[tuple[BatchHeader, Buffer]], offsets: range, is_aborted: IsAborted
) -> Block:
    runs: list[range] = []
    size_bytes = 0
    is_hole = True
    for header, body in parts:
        if header.record_count:
            is_hole = (
                header.kind is not Kind.RECORDS or not header.body_length or is_aborted(header)
            )
        if not is_hole:
            size_bytes += header.size_bytes
            for run in _runs_in(header, body):
                start, stop = max(run.start, offsets.start), min(run.stop, offsets.stop)
                if runs and runs[-1].stop == start < stop:
                    runs[-1] = range(runs[-1].start, stop)
                elif start < stop:
                    runs.append(range(start, stop))
        if header.next_offset >= offsets.stop:
            break
    return Block(offsets, sum(map(len, runs)), size_bytes, runs)


def _runs_in(header: BatchHeader, body: Buffer) -> Iterable[range]:
    base = header.base_offset
    if not header.flags & SPARSE:
        return (range(base, header.next_offset),)
    deltas, _ = plain_body(header, body)
    return (range(base + delta, base + delta + 1) for delta in deltas)


def offset_of_record(runs: Iterable[range], number: int) -> int:
    """The offset of the record with this number among those of ``runs``, from 0."""
    for run in runs:
        if number < len(run):
            return run[number]
        number -= len(run)
    raise IndexError(number)


def newest_blocks(
    log: "ReadableLog", segments: Sequence["SegmentInfo"], end: int, cache: BlockCache
) -> Iterator[Block]:
    """The blocks of an embedded log before ``end``, newest first. This blocks.

    The log may have been a replica. It does not know the outcomes of transactions then, so their
    records count as aborted.
    """
    cache.keep_only(log, segments)
    for info in reversed(segments):
        offset = min(end, info.next_offset)
        while offset > max(info.base_offset, log.start_offset):
            block = cache.get(log, info, offset)
            if block is None:
                block = read_block(log, info, offset, lambda it: bool(it.flags & TRANSACTIONAL))
                cache.put(log, info, block, is_cut=offset == end and info.is_active)
            yield block
            offset = block.offsets.start


def start_of_newest(blocks: Iterable[Block], count: int) -> Offset:
    """An offset from which on there are at least ``count`` records, or 0. It is in the same
    segment as the first of them. ``blocks`` has the newest first."""
    for block in blocks:
        count -= block.records
        if count <= 0:
            return Offset(block.offsets.start)
    return Offset(0)
