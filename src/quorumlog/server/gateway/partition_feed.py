"""Sends the records of its partitions to a member of a consumer group.

Partitions with records take turns at the free part of the window. Each is in one of these states:

=========  ==========================================  =====================================
state      when                                        its reader
=========  ==========================================  =====================================
open       otherwise                                   reads from the first unsent offset
full       ``partition_window`` records are pending    stops after a moment, to free memory
paused     the caller has postponed one of its records stops until the delay is over
revoked    it is about to move                         stops
=========  ==========================================  =====================================
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Final, Literal, NamedTuple

from quorumlog.api.reading.plain_records import PlainRecords
from quorumlog.api.reading.topic_reader import TopicReader
from quorumlog.errors import Overloaded
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.finished_ranges import NO_RANGES, FinishedRanges
from quorumlog.server.broker.response_memory import SMALL_BYTES, SPARE_S
from quorumlog.server.gateway.member_stream import MemberStream
from quorumlog.server.gateway.unsent_offsets import Run, UnsentOffsets
from quorumlog.server.partition.values import At

MAX_GAPS: Final = 100_000
"""Separate ranges of postponed records. Each partition of a member has an equal share."""

_Progress = tuple[int, FinishedRanges]
_State = Literal["open", "full", "paused", "revoked"]


@dataclass(slots=True, eq=False)
class Partition:
    """One assignment of a partition.

    Attributes:
        inherited: what earlier owners have finished, above the records that were read.
        newest_ms: no record that was read was appended later.
        pending: the number of its records that are sent and not acknowledged.
        timer: stops the reader of a full partition, or opens a paused one.
    """

    number: int
    unsent: UnsentOffsets
    inherited: FinishedRanges
    newest_ms: int = 0
    pending: int = 0
    state: _State = "open"
    timer: asyncio.TimerHandle | None = None

    def enter(self, state: _State, timer: asyncio.TimerHandle | None = None) -> None:
        if self.timer is not None:
            self.timer.cancel()
        self.state, self.timer = state, timer

    def note_read(self, records: PlainRecords) -> None:
        """Skip the inherited ranges among ``records``, unless a restore has replaced these."""
        self.newest_ms = max(self.newest_ms, records.newest_ms)
        inherited, end = self.inherited, records.next_offset
        if not inherited.edges:
            return
        if records.newest_ms > inherited.time_ms:
            parsed = pb.JoinGroupResponse.FromString(records.encoded).records
            if any(inherited.is_outdated_by(each.offset, each.timestamp_ms) for each in parsed):
                self.inherited = NO_RANGES
                return
        edges = inherited.edges
        for at in range(0, bisect_left(edges, end), 2):
            self.unsent.skip(range(edges[at], min(edges[at + 1], end)))
        self.inherited = inherited.above(end)

    def progress(self, unacknowledged: Iterable[range]) -> tuple[int, FinishedRanges]:
        """Return the offset to commit, and the finished ranges above it."""
        offset, finished = self.unsent.progress(unacknowledged)
        # A later time would vouch for inherited ranges that nothing has checked.
        time_ms = self.inherited.time_ms if self.inherited.edges else self.newest_ms
        return offset, self.inherited.updated(finished, time_ms)


class Receipt(NamedTuple):
    """It is the same for all records of a run."""

    partition: Partition
    first_id: int
    run: Run

    def span(self, id: int) -> range:
        return self.run.span(id - self.first_id)

    def spans(self, ids: Sequence[int]) -> list[range]:
        """``ids`` are ascending, and mostly consecutive."""
        if ids[-1] - ids[0] == len(ids) - 1:
            return [range(self.span(ids[0]).start, self.span(ids[-1]).stop)]
        return [self.span(id) for id in ids]


class PartitionFeed:
    """The partitions of one member, and their reader."""

    def __init__(
        self, stream: MemberStream, reader: TopicReader, on_progress: Callable[[], None]
    ) -> None:
        self.partitions: dict[int, Partition] = {}
        self._stream = stream
        self._reader = reader
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        stream, reader = self._stream, self._reader
        try:
            while True:
                await reader.wait_for(self._is_open)
                # A few records stay, or each acknowledgement would cost the read of a batch.
                with stream.memory.spare(partial(reader.shrink, stream.kept_bytes)):
                    await self._send_ready()
        finally:
            reader.drop()

    def within_limit(self, committed: Mapping[int, _Progress]) -> dict[int, _Progress]:
        """Drop ranges of new partitions, so that half of their gaps stay for postponed records."""
        max_ranges = MAX_GAPS // 2 // (len(self.partitions) + len(committed))
        return {
            number: (offset, finished.above(offset, max_ranges))
            for number, (offset, finished) in committed.items()
        }

    def add(self, committed: Mapping[int, _Progress]) -> None:
        for number, (offset, inherited) in committed.items():
            self.partitions[number] = Partition(number, UnsentOffsets(offset), inherited)
            self._open(self.partitions[number])

    def revoke(self, partition: Partition) -> None:
        partition.enter("revoked")
        self._reader.remove(partition.number)

    def accept(self, receipts: Sequence[Receipt]) -> None:
        for receipt, equals in groupby(receipts):
            partition = receipt.partition
            partition.pending -= len(list(equals))
            if partition.state == "full":
                self._open(partition)

    def postpone(self, partition: Partition, span: range, delay_s: float) -> None:
        """Pause the partition, and then send this record before any later one."""
        max_gaps = MAX_GAPS // len(self.partitions)
        if partition.unsent.gap_count >= max_gaps:
            raise Overloaded(
                f"partition {partition.number} has {max_gaps} separate ranges of postponed "
                "records, which is the limit: join again, and use a smaller window"
            )
        partition.unsent.put_back(span)
        partition.pending -= 1
        if partition.state == "revoked":
            return
        due_s = self._loop.time() + delay_s
        if partition.state == "paused" and partition.timer is not None:
            due_s = max(due_s, partition.timer.when())
        partition.enter("paused", self._loop.call_at(due_s, self._open, partition))
        self._reader.remove(partition.number)

    async def close(self) -> None:
        for partition in self.partitions.values():
            self.revoke(partition)
        await self._reader.aclose()

    def _is_open(self, number: int) -> bool:
        return self.partitions[number].state == "open"

    def _open(self, partition: Partition) -> None:
        partition.enter("open")
        if partition.number not in self._reader:
            self._reader.add(partition.number, At(partition.unsent.first))
        self._reader.wake()

    async def _send_ready(self) -> None:
        """Send up to about ``SMALL_BYTES``. The time for that tells whether the caller is slow."""
        sent_bytes = 0
        while sent_bytes < SMALL_BYTES and self._reader.peek(self._is_open) is not None:
            room = await self._stream.room()
            records = self._reader.peek(self._is_open)
            if records is not None:
                sent_bytes += self._send(records, room)
            del records  # the reader may drop them during the next wait

    def _send(self, records: PlainRecords, room: int) -> int:
        """Give a partition its turn, and return the size of the response."""
        stream, reader = self._stream, self._reader
        partition = self.partitions[records.partition]
        limit = stream.join.partition_window
        if limit:
            room = min(room, limit - partition.pending)
        partition.note_read(records)
        runs = partition.unsent.take(records.offsets, records.next_offset, room)
        passed, rest = records.split(bisect_left(records.offsets, partition.unsent.first))
        if partition.unsent.first > records.next_offset:
            # The finished records in between can be millions.
            reader.remove(partition.number)
            self._open(partition)
        else:
            reader.advance(partition.number, rest)
        self._on_progress()  # it may have passed removed records
        if not runs:
            return 0
        receipts: list[Receipt] = []
        for run in runs:
            receipts += [Receipt(partition, stream.next_id + len(receipts), run)] * len(run.offsets)
        encoded = passed.encoded
        if len(receipts) < len(passed.offsets):
            encoded = passed.encode_only({offset for run in runs for offset in run.offsets})
        stream.send(encoded, receipts)
        partition.pending += len(receipts)
        if partition.pending == limit:
            partition.enter("full", self._loop.call_later(SPARE_S, reader.remove, partition.number))
        return len(encoded)
