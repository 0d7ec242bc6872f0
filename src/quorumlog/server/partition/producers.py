"""Idempotent producers: finds batches that are already in the log, so that a retry appends nothing.

:class:`ProducerTable` depends only on the committed log, so it is the same on every replica.
:class:`PendingProducers` adds the batches that the leader has appended but not applied yet. In each
partition and epoch, a producer numbers its records from 0 without gaps. Each batch must begin where
the previous one ended, except that a Kafka producer continues behind batches that a recovery lost.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, NamedTuple

from quorumlog.errors import (
    DuplicateSequence,
    OutOfOrderSequence,
    ProducerFenced,
    ProducerForgotten,
    SequenceError,
)
from quorumlog.log.format.batch import BatchHeader, Kind
from quorumlog.server.partition.producer_snapshot import (
    MAX_PRODUCERS,
    REMEMBERED_BATCHES,
    base_offsets_of,
    batches_of,
    join_entries,
    merged,
    next_offset_of,
    next_sequence_and_epoch,
    recent_batches_before,
    split_entries,
    with_batch,
    without_batches_before,
)
from quorumlog.types import Index

KAFKA_SEQUENCES: Final = 1 << 31
"""The number of different sequence numbers in Kafka's protocol."""

_RECORDS: Final = Kind.RECORDS  # an attribute of an enum is slow


class Duplicate(NamedTuple):
    """The batch is already committed. The fields are those of its first acknowledgement."""

    base_offset: int
    timestamp_ms: int


@dataclass(frozen=True, slots=True)
class InFlight:
    """The batch is already in the log at ``index``, but not committed yet."""

    index: Index


class ProducerMemory(NamedTuple):
    """Which batches a table keeps after their records have left the log: the newest
    ``max_batches`` of those that were appended at ``since_ms`` or later."""

    since_ms: int
    max_batches: int


class ProducerTable:
    """The last committed batches of each producer.

    It has at most ``max_producers`` entries (:mod:`quorumlog.server.partition.producer_snapshot`).
    They depend only on the batches after the start of the log, and on those that the commands there
    repeat (:meth:`recent_before`): they are the ``max_producers`` producers with the newest of
    these batches. So a replica that rebuilds the table from the rest of the log gets the same one,
    even if producers were evicted.
    """

    def __init__(self, max_producers: int = MAX_PRODUCERS) -> None:
        self.forgotten_through = 0
        """An unknown producer with an id up to this one may have been forgotten."""
        self._max_producers = max_producers
        self.entries: OrderedDict[int, bytes] = OrderedDict()
        """By producer id, in the order of their last batches, which is the same on every replica.
        Only this class changes them."""

    def __len__(self) -> int:
        return len(self.entries)

    def applied(self, header: BatchHeader) -> None:
        """Record a committed batch. It is never refused, because it is already in the log."""
        producer_id, epoch = header.producer_id, header.producer_epoch
        if producer_id == 0 or header.kind is not _RECORDS:
            return
        producers = self.entries
        batch = header.sequence, header.record_count, header.base_offset, header.timestamp_ms
        producers[producer_id] = with_batch(
            producers.get(producer_id, b""), producer_id, epoch, batch
        )
        producers.move_to_end(producer_id)
        if len(producers) > self._max_producers:
            producers.popitem(last=False)

    def applied_records(self, headers: Sequence[BatchHeader]) -> None:
        """As :meth:`applied` for each of these RECORDS batches."""
        # Only the last batches of each producer stay in the table, so the others can be skipped.
        # But in a full table, each batch may decide which producer is evicted.
        if len(self.entries) + len(headers) <= self._max_producers:
            counts = {0: REMEMBERED_BATCHES}  # id 0 is no producer
            last = []
            for header in reversed(headers):
                count = counts.get(header.producer_id, 0)
                if count < REMEMBERED_BATCHES:
                    counts[header.producer_id] = count + 1
                    last.append(header)
            headers = last[::-1]
        for header in headers:
            self.applied(header)

    def largest_id_before(self, offset: int, limit: float) -> int:
        """The largest id below ``limit`` of the producers that ``forget_before(offset)`` forgets; 0
        if none."""
        forgotten = takewhile(
            lambda known: next_offset_of(known[1]) <= offset, self.entries.items()
        )
        return max((producer_id for producer_id, _ in forgotten if producer_id < limit), default=0)

    def has_forgotten(self, producer_id: int) -> bool:
        return producer_id <= self.forgotten_through and self.entries.get(producer_id) is None

    def forget_before(self, offset: int, forgotten_through: int) -> None:
        """Forget the batches whose records are all before ``offset``, and the producers that have
        no other batches. ``forgotten_through`` is the largest id that was ever forgotten this
        way."""
        self.forgotten_through = max(self.forgotten_through, forgotten_through)
        self.entries = OrderedDict(
            (producer_id, kept)
            for producer_id, entry in self.entries.items()
            if (kept := without_batches_before(entry, offset))
        )

    def recent_before(self, offset: int, memory: ProducerMemory) -> dict[int, bytes]:
        """The batches to remember when the records before ``offset`` leave the log, as entries by
        producer id. They are all batches of the table from some offset on."""
        entries = {}
        for producer_id, entry in self.entries.items():
            recent = recent_batches_before(entry, offset, memory.since_ms)
            if recent:
                entries[producer_id] = recent
        offsets = [
            base_offset for entry in entries.values() for base_offset in base_offsets_of(entry)
        ]
        if len(offsets) <= memory.max_batches:
            return entries
        first_offset = sorted(offsets)[-memory.max_batches]
        return {
            producer_id: without_batches_before(entry, first_offset)
            for producer_id, entry in entries.items()
            if next_offset_of(entry) > first_offset
        }

    def remember(self, entries: Mapping[int, bytes]) -> None:
        """Add the batches of :meth:`recent_before`. A table lacks them if it was built without the
        part of the log that had them."""
        known = self.entries
        lacking = {key: entry for key, entry in entries.items() if known.get(key) != entry}
        if not lacking:
            return
        for producer_id, entry in lacking.items():
            known[producer_id] = merged(known.get(producer_id, entry), entry)
        by_last_batch = sorted(known.items(), key=lambda item: next_offset_of(item[1]))
        self.entries = OrderedDict(by_last_batch[-self._max_producers :])

    def check(
        self, producer_id: int, epoch: int, sequence: int, record_count: int
    ) -> Duplicate | None:
        """Check a batch before it is appended. None means that it can be: it is the next one of its
        producer, or has no producer (id 0).

        An unknown producer, new or evicted, begins at sequence 0, and so does a new epoch.

        Raises:
            OutOfOrderSequence: batches before this one are missing.
            ProducerForgotten: the producer's batches may have been deleted, perhaps this one too.
            DuplicateSequence: the batch is already committed, but its offset is not known any more.
            ProducerFenced: the producer has a newer epoch.
            SequenceError: the batch contains both committed and new records.
        """
        if producer_id == 0:
            return None
        entry = self.entries.get(producer_id)
        if entry is None:
            if self.has_forgotten(producer_id):
                raise ProducerForgotten(0, sequence)
            _check_next(0, sequence)
            return None
        next_sequence, known_epoch = next_sequence_and_epoch(entry)
        check_epoch(producer_id, known_epoch, epoch)
        if epoch > known_epoch:
            next_sequence = 0
        if sequence >= next_sequence:
            _check_next(next_sequence, sequence)
            return None
        found = self.find(producer_id, epoch, sequence, record_count)
        if found is None:
            raise _past_error(next_sequence, sequence, record_count)
        return found

    def find(
        self, producer_id: int, epoch: int, sequence: int, record_count: int
    ) -> Duplicate | None:
        """The batch, if it is one of the last batches of its producer."""
        entry = self.entries.get(producer_id)
        if entry is not None and next_sequence_and_epoch(entry)[1] == epoch:
            for batch in batches_of(entry):
                if (batch.sequence, batch.record_count) == (sequence, record_count):
                    return Duplicate(batch.base_offset, batch.timestamp_ms)
        return None

    def remembered_offsets(self) -> frozenset[int]:
        """The base offsets of all batches in the table."""
        entries = self.entries.values()
        return frozenset(offset for entry in entries for offset in base_offsets_of(entry))

    def snapshot(self) -> bytes:
        """The table as bytes. Equal tables give equal bytes."""
        return join_entries(self.entries.values())

    def restore(self, snapshot: bytes, forgotten_through: int = 0) -> None:
        """Replace the table by that of ``snapshot``, which does not contain ``forgotten_through``.

        Raises:
            ProtocolError: this release cannot read ``snapshot``. Nothing was changed.
        """
        self.entries = OrderedDict(split_entries(snapshot))
        self.forgotten_through = forgotten_through


class PendingProducers:
    """The producer table of the leader, including the batches that it has not applied yet.

    It keeps the header of each batch. The replica limits the uncommitted bytes, and so the headers.
    """

    def __init__(self, table: ProducerTable) -> None:
        self._table = table
        self._pending: dict[int, list[BatchHeader]] = {}

    def __len__(self) -> int:
        return sum(len(batches) for batches in self._pending.values())

    def appended(self, header: BatchHeader) -> None:
        """Call this after a batch that passed :meth:`check` was appended."""
        if header.producer_id == 0 or header.kind is not _RECORDS:
            return
        self._pending.setdefault(header.producer_id, []).append(header)

    def applied(self, header: BatchHeader) -> None:
        """Call this after the table has recorded the batch, and so all batches before it."""
        batches = self._pending.get(header.producer_id)
        if batches is None:
            return
        if batches[-1].index <= header.index:
            del self._pending[header.producer_id]
            return
        while batches[0].index <= header.index:
            del batches[0]

    def clear(self) -> None:
        """Call this when the leadership is lost. Pending batches may be committed or not."""
        self._pending.clear()

    def next_sequence(self, producer_id: int, epoch: int) -> int | None:
        """The sequence with which the producer's next batch must begin; None: it is unknown."""
        if (batches := self._pending.get(producer_id)) is not None:
            last = batches[-1]
            next_sequence, known_epoch = last.sequence + last.record_count, last.producer_epoch
        elif (entry := self._table.entries.get(producer_id)) is not None:
            next_sequence, known_epoch = next_sequence_and_epoch(entry)
        else:
            return None
        return next_sequence if epoch == known_epoch else 0

    def may_follow_loss(
        self, producer_id: int, epoch: int, sequence: int, losses: Sequence[range]
    ) -> bool:
        """Whether batches are missing before this one of a known Kafka producer, and may be among
        the lost offsets: the producer has appended nothing since the last of ``losses``."""
        entry = self._table.entries.get(producer_id)
        if not losses or entry is None or producer_id in self._pending:
            return False
        if next_offset_of(entry) > losses[-1].stop:
            return False
        next_sequence, known_epoch = next_sequence_and_epoch(entry)
        if epoch == known_epoch:
            return unwrapped(sequence, next_sequence) > next_sequence
        return epoch > known_epoch and sequence > 0

    def check(
        self, producer_id: int, epoch: int, sequence: int, record_count: int
    ) -> Duplicate | InFlight | None:
        """Like :meth:`ProducerTable.check`, but includes the pending batches."""
        batches = self._pending.get(producer_id)
        if batches is None:
            return self._table.check(producer_id, epoch, sequence, record_count)
        last = batches[-1]
        check_epoch(producer_id, last.producer_epoch, epoch)
        next_sequence = last.sequence + last.record_count if epoch == last.producer_epoch else 0
        if sequence >= next_sequence:
            _check_next(next_sequence, sequence)
            return None
        for batch in batches:
            is_same_range = batch.sequence == sequence and batch.record_count == record_count
            if is_same_range and batch.producer_epoch == epoch:
                return InFlight(batch.index)
        # Not check(): if the table has evicted this producer since, that would accept a new start.
        found = self._table.find(producer_id, epoch, sequence, record_count)
        if found is None:
            raise _past_error(next_sequence, sequence, record_count)
        return found


def unwrapped(sequence: int, next_sequence: int) -> int:
    """Kafka's sequence numbers begin again at 0 after 2**31 - 1. Return ours for ``sequence``: the
    one that is nearest to ``next_sequence``."""
    laps = (next_sequence - sequence + KAFKA_SEQUENCES // 2) // KAFKA_SEQUENCES
    return sequence + max(laps, 0) * KAFKA_SEQUENCES


def check_epoch(producer_id: int, current: int, epoch: int) -> None:
    """Raise ProducerFenced if ``epoch`` is below the ``current`` one."""
    if epoch < current:
        raise ProducerFenced(
            f"producer {producer_id} is fenced: its epoch is {current} and this batch has epoch "
            f"{epoch}, because another process took over"
        )


def _check_next(next_sequence: int, sequence: int) -> None:
    if sequence != next_sequence:
        raise OutOfOrderSequence(next_sequence, sequence)


def _past_error(next_sequence: int, sequence: int, record_count: int) -> SequenceError:
    """The error for an unknown batch that begins before ``next_sequence``."""
    end = sequence + record_count
    if end > next_sequence:
        # Not a DuplicateSequence: the producer would take the new records for committed ones.
        return SequenceError(
            f"records [{sequence}, {next_sequence}) of this batch were already appended and "
            f"[{next_sequence}, {end}) were not: a batch must be retried unchanged"
        )
    return DuplicateSequence(
        f"records [{sequence}, {end}) of this producer were already appended, so long ago that "
        "their offsets are no longer known"
    )
