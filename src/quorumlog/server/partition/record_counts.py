"""Counts the records that readers get from a partition: for retention, lags and "the last N".

Aborted records, compaction, a repair and a recovery leave holes in the offsets, and open
transactions follow the stable offset. None of these count. ``log/cleaning/counting.py`` counts the
local log in *blocks*, and the objects in the bucket are downloaded for it. The leader remembers the
blocks, so it reads each batch about once.

Most partitions have no holes, and their state shows that (``is_full``). Only the
small holes of ``log repair`` leave no trace in it. So lags and the bucket rely on the state, while
retention and "the last N" always read the local headers.

A count may run out of time. Retention then keeps what is not counted, and a lag includes it.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import IndexOutOfRange, OffsetOutOfRange
from quorumlog.log.cleaning.counting import (
    Block,
    IsAborted,
    count_batches,
    offset_of_record,
    read_block,
    read_offsets,
)
from quorumlog.log.format.batch import iterate_batches
from quorumlog.log.log import SegmentInfo
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.counted_blocks import CountedBlocks
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.uploaded import (
    UploadedRecords,
    aborted_of,
    end_of_holes,
    is_full,
    losses_of,
    stable_offset_of,
    start_of,
)
from quorumlog.types import PAGE_BYTES, Offset, without_losses


class Unread(NamedTuple):
    """The number of records from some offset on, and the offset of the first of them. Both include
    the offsets that were not counted."""

    records: int
    first_offset: int


class RecordCounts:
    """One count in a serving replica, up to its present stable offset.

    The methods raise what reads of the log and of the bucket raise.

    Attributes:
        is_late: a count has stopped at ``until_s``.
    """

    def __init__(
        self,
        replica: Replica,
        bucket: BucketReader | None = None,
        until_s: float = math.inf,
    ) -> None:
        """Without ``bucket``, nothing is downloaded. After ``until_s``, by the clock of the event
        loop, nothing more is read."""
        self.is_late = False
        self._replica = replica
        self._uploaded = None if bucket is None else UploadedRecords(replica, bucket)
        self._until_s = until_s
        self._end = stable_offset_of(replica)
        self._holes_before = end_of_holes(replica)
        self._losses = losses_of(replica)
        # Taken before any read, during which the partition may forget aborted ranges.
        aborted = aborted_of(replica)
        self._is_aborted: IsAborted = (lambda _: False) if aborted is None else aborted.has_batch

    async def unread(self, positions: Iterable[int]) -> dict[int, Unread]:
        """What follows each of ``positions``. Deleted records do not count."""
        start, end = start_of(self._replica), self._end
        found = {}
        blocks = self._blocks(end, skips_full=True)
        block = Block(range(end, end), 0, 0, ())
        # The records after `block`, and the oldest block that has any of them.
        later_records = 0
        oldest: Block | None = None
        for position in sorted(positions, reverse=True):
            offset = min(max(position, start), end)
            if is_full(self._replica, range(offset, end)):
                found[position] = Unread(end - offset, offset)
                continue
            while offset < block.offsets.start:
                oldest = block if block.records else oldest
                later_records += block.records
                earlier = await anext(blocks, None)
                block = earlier or self._estimate(range(start, block.offsets.start))
            runs = await self._runs(block, offset)
            first = runs or (await self._runs(oldest, 0) if oldest else ())
            records = later_records + sum(map(len, runs))
            found[position] = Unread(records, first[0].start if first else end)
        return found

    async def start_of_last(self, count: int, end: int) -> int:
        """The offset of the first of the last ``count`` records before ``end``, or the start of the
        partition if it has fewer."""
        end = min(end, self._end)
        if not count:
            return end
        if count < end - start_of(self._replica):
            async for block in self._blocks(end, skips_full=False):
                runs = await self._runs(block, 0) if block.records >= count else None
                records = block.records if runs is None else sum(map(len, runs))
                if runs and records >= count:
                    return max(offset_of_record(runs, records - count), start_of(self._replica))
                count -= records
        return start_of(self._replica)

    async def start_of_newest(self, count: int) -> Offset:
        """For retention: an offset from which on there are at least ``count`` records, or 0."""
        async for block in self._blocks(self._end, skips_full=False):
            if block.records >= count and block.runs is None:
                return Offset(block.offsets.start)
            if block.records >= count and block.runs:
                return Offset(offset_of_record(block.runs, block.records - count))
            count -= block.records
        return Offset(0)

    async def with_committed_sizes(
        self, segments: Sequence[SegmentInfo], limit_bytes: int
    ) -> list[SegmentInfo]:
        """For retention: ``segments``, of which the newest ``limit_bytes`` have their sizes without
        aborted batches, and without those from the stable offset on."""
        is_held_back = self._end < self._replica.high_watermark.value
        self._known.local.keep_only(self._replica.log, segments)
        sized = []
        for info in reversed(segments):
            has_open = is_held_back and info.next_offset > self._end
            if limit_bytes > 0 and (has_open or info.base_offset < self._holes_before):
                blocks = [each async for each in self._in_segment(info, self._end)]
                offsets = info.next_offset - info.base_offset
                if not offsets or sum(each.records for each in blocks) < offsets:
                    info = replace(info, size_bytes=sum(each.size_bytes for each in blocks))
            limit_bytes -= info.size_bytes
            sized.append(info)
        return sized[::-1]

    # -- blocks --------------------------------------------------------------------------------

    @property
    def _known(self) -> CountedBlocks:
        machine = self._replica.state_machine
        return machine.counted if isinstance(machine, PartitionMachine) else CountedBlocks()

    def _estimate(self, offsets: range) -> Block:
        """For offsets that cannot be counted: each has a record, unless it was skipped."""
        runs = without_losses(offsets, self._losses)
        return Block(offsets, sum(map(len, runs)), 0, runs)

    def _may_read(self) -> bool:
        self.is_late |= asyncio.get_running_loop().time() >= self._until_s
        return not self.is_late

    async def _blocks(self, end: int, *, skips_full: bool) -> AsyncIterator[Block]:
        """Consecutive blocks before ``end``, newest first. They stop where counting has to."""
        log = self._replica.log
        segments, _ = await self._replica.reads.retrying(
            self._replica.trimmer.segments_before_damage
        )
        self._known.local.keep_only(log, segments)
        for info in reversed(segments):
            offsets = range(max(info.base_offset, log.start_offset), end)
            if offsets and skips_full and is_full(self._replica, offsets):
                yield Block.full(offsets)
                end = offsets.start
            async for block in self._in_segment(info, end):
                yield block
                end = block.offsets.start
            if end > info.base_offset:
                break
        self._known.forget_before(start_of(self._replica))
        while start_of(self._replica) < end <= log.start_offset:
            uploaded = self._known.uploaded_until(end) or await self._in_bucket(end)
            if uploaded is None:
                return
            await defer_if_long(Work.REQUEST)
            yield uploaded
            end = uploaded.offsets.start

    async def _in_segment(self, info: SegmentInfo, end: int) -> AsyncIterator[Block]:
        log, cache = self._replica.log, self._known.local
        offset = first_end = min(end, info.next_offset)
        while offset > max(info.base_offset, log.start_offset):
            await defer_if_long(Work.REQUEST)
            block = cache.get(log, info, offset)
            if block is None and self._may_read():
                # The records may be deleted or uploaded meanwhile.
                with suppress(OffsetOutOfRange, IndexOutOfRange):
                    read = partial(read_block, log, info, offset, self._is_aborted)
                    block = await self._replica.reads.in_thread(read, Work.REQUEST)
                    is_cut = offset == first_end and (info.is_active or offset < info.next_offset)
                    cache.put(log, info, block, is_cut=is_cut)
            if block is None:
                return
            yield block
            offset = block.offsets.start

    async def _in_bucket(self, end: int) -> Block | None:
        """The block that ends at ``end``. An object can only be read forwards."""
        start, known = start_of(self._replica), self._known
        if is_full(self._replica, range(start, end)):
            return Block.full(range(start, end))
        if self._uploaded is None or not self._may_read():
            return None
        span, *_ = await self._uploaded.time_spans(end - 1)
        offset = max(span.start, start)
        while True:
            block = known.uploaded_from(offset)
            if block is None:
                rest = range(offset, span.end)
                block = (
                    Block.full(rest) if is_full(self._replica, rest) else await self._download(rest)
                )
                if block is None:
                    return None
                known.keep_uploaded(block)
            if block.offsets.stop == end:
                return block
            if block.offsets.stop > end:
                runs = [range(it.start, min(it.stop, end)) for it in await self._runs(block, 0)]
                return Block(range(offset, end), sum(map(len, runs)), 0, runs)
            offset = block.offsets.stop

    async def _download(self, offsets: range) -> Block | None:
        """Count the first of ``offsets``, as many as one fetch returns."""
        if self._uploaded is None or not self._may_read():
            return None
        data, stop = await self._uploaded.fetch(offsets.start, PAGE_BYTES, None)
        counted = range(offsets.start, min(stop, offsets.stop))
        count = partial(count_batches, iterate_batches(data), counted, self._is_aborted)
        return await self._replica.reads.in_thread(count, Work.REQUEST)

    async def _runs(self, block: Block, offset: int) -> Sequence[range]:
        """The offsets of the records of ``block`` from ``offset`` on. Where that is not known,
        each offset counts that was not skipped."""
        log = self._replica.log
        offsets = range(max(block.offsets.start, offset), block.offsets.stop)
        runs = block.runs
        if runs is None and offsets.start >= log.start_offset and offsets and self._may_read():
            with suppress(OffsetOutOfRange, IndexOutOfRange):
                read = partial(read_offsets, log, offsets, self._is_aborted)
                runs = (await self._replica.reads.in_thread(read, Work.REQUEST)).runs
        elif runs is None and start_of(self._replica) <= offsets.start < log.start_offset:
            again = await self._download(offsets)
            runs = again.runs if again is not None and again.offsets == offsets else None
        if runs is None:
            runs = without_losses(offsets, self._losses)
        return [range(max(it.start, offset), it.stop) for it in runs if it and it.stop > offset]
