"""What the replicas of a partition agree on about Kafka's transactions.

A transaction *opens* with the first batch of a producer that has the flag TRANSACTIONAL, and ends
with a command (``log/format/transaction_end.py``). The state has:

- the open transactions, of which the oldest holds the readers back;
- the *last end* of each producer, which fences its lower epochs;
- the aborted ranges whose batches may still be in a log or in the bucket;
- how far the replicas *purge* these batches, which is to replace them by gaps.

An end may be *missing* in a log. If compaction has removed it, a later command repeats the state.
If a repair has, nothing tells the outcome any more. So batches without an end count as aborted, and
their transaction stays open, which holds the readers back: until that command, or until the leader
ends it. The producer's later transactions keep their own outcomes meanwhile.

A snapshot contains the state, and each command that may remove batches repeats it. As bytes,
little-endian:

========  ==================================================================================
size      field
========  ==================================================================================
8         purge_to: each replica purges the aborted batches before this offset
8         purged_to: all replicas have done so. The ranges that end up to here are forgotten
4 + 4 + 4 the counts of the three lists that follow
28 each   last ends, oldest first: producer_id, epoch (4), revision, timestamp_ms
24 each   aborted ranges, by their ends: producer_id, first_offset, end_offset
32 each   open transactions, oldest first: first_offset, began_ms, after_revision,
          undecided_offset
...       their producers in the same order, as a table of ``producer_snapshot.py``
========  ==================================================================================
"""

import struct
from collections import OrderedDict
from itertools import islice, pairwise
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd
from quorumlog.log.reading.aborted import AbortedRange, AbortedRanges
from quorumlog.server.partition.producer_snapshot import (
    MAX_PRODUCERS,
    MAX_TABLE_BYTES,
    AppliedBatch,
    join_entries,
    next_sequence_and_epoch,
    split_entries,
    with_batch,
)
from quorumlog.server.partition.producers import ProducerMemory
from quorumlog.server.partition.transaction_values import (
    MAX_ABORTED,
    MAX_OPEN,
    NO_END,
    NOT_PURGED,
    LastEnd,
    Purge,
)

KEPT_ENDS: Final = 50
"""The newest last ends are never forgotten."""

_HEAD: Final = struct.Struct("<QQIII")
_LAST_END: Final = struct.Struct("<QIQQ")
_ABORTED: Final = struct.Struct("<QQQ")
_OPEN: Final = struct.Struct("<QQQQ")

_ALL_DECIDED: Final = 2**64 - 1
"""The ``undecided_offset`` if the producer has no batch after its last end."""

MAX_STATE_BYTES: Final = (
    _HEAD.size
    + MAX_PRODUCERS * _LAST_END.size
    + (MAX_ABORTED + MAX_OPEN) * _ABORTED.size
    + MAX_OPEN * _OPEN.size
    + MAX_TABLE_BYTES
)


class OpenTransaction(NamedTuple):
    """A transaction that has batches in the partition, and no end yet.

    Attributes:
        began_ms: when its first batch was appended.
        after_revision: ends up to this revision are those of the producer's earlier transactions.
        entry: its last batches, as the producer table has them. That table may evict a producer.
        undecided_offset: where the batches begin that its end decides. That is ``first_offset``,
            unless an earlier end is missing.
    """

    producer_id: int
    first_offset: int
    began_ms: int
    after_revision: int
    entry: bytes
    undecided_offset: int

    @property
    def epoch(self) -> int:
        _, epoch = next_sequence_and_epoch(self.entry)
        return epoch

    @property
    def has_undecided_batches(self) -> bool:
        """False only after a missing end, if the producer has no batch after its last end."""
        return self.undecided_offset != _ALL_DECIDED


class TransactionState:
    """The transactions of a partition at one place of its log. Both dictionaries are by producer
    id, and have the oldest item first."""

    def __init__(self) -> None:
        self.open: OrderedDict[int, OpenTransaction] = OrderedDict()
        self.last_ends: OrderedDict[int, LastEnd] = OrderedDict()
        self.aborted = AbortedRanges()
        self.purge = NOT_PURGED

    @property
    def first_open_offset(self) -> int | None:
        oldest = next(iter(self.open.values()), None)
        return None if oldest is None else oldest.first_offset

    def add_batch(self, producer_id: int, epoch: int, batch: AppliedBatch) -> None:
        """Add a batch with the flag. It is never refused, because it is already in the log."""
        known = self.open.get(producer_id)
        if known is None:
            after_revision = self.last_ends.get(producer_id, NO_END).revision
            known = OpenTransaction(
                producer_id,
                batch.base_offset,
                batch.timestamp_ms,
                after_revision,
                b"",
                _ALL_DECIDED,
            )
        entry = with_batch(known.entry, producer_id, epoch, batch)
        undecided_offset = min(known.undecided_offset, batch.base_offset)
        self.open[producer_id] = known._replace(entry=entry, undecided_offset=undecided_offset)

    def add_end(self, end: TransactionEnd, offset: int, timestamp_ms: int) -> None:
        """Add an end whose batch has this base offset and this time."""
        producer_id = end.producer_id
        before = self.last_ends.pop(producer_id, NO_END)
        self.last_ends[producer_id] = LastEnd(
            max(before.epoch, end.epoch), max(before.revision, end.revision), timestamp_ms
        )
        if len(self.last_ends) > MAX_PRODUCERS:
            self.last_ends.popitem(last=False)
        # The leader notes a transaction elsewhere only while the producer has none open here.
        first_offset = offset if end.outcome is Outcome.ELSEWHERE else end.first_offset
        if first_offset is None:
            return
        known = self.open.get(producer_id)
        if known is not None and known.first_offset < first_offset:  # its end is missing
            self._abort(producer_id, known.undecided_offset, first_offset)
            self.open[producer_id] = known._replace(
                after_revision=end.revision, undecided_offset=_ALL_DECIDED
            )
        elif known is not None:
            del self.open[producer_id]
            if known.undecided_offset != known.first_offset:
                first_offset = known.undecided_offset
        if end.outcome is Outcome.ABORT:
            self._abort(producer_id, first_offset, offset)

    def _abort(self, producer_id: int, first_offset: int, end_offset: int) -> None:
        if first_offset < end_offset:
            self.aborted.add(AbortedRange(producer_id, first_offset, end_offset))

    def is_newest_end(self, producer_id: int, epoch: int, revision: int) -> bool:
        """Whether this is the last end of the producer, and no command can have forgotten it."""
        known = self.last_ends.get(producer_id)
        if known is None or (known.epoch, known.revision) != (epoch, revision):
            return False
        return producer_id in islice(reversed(self.last_ends), KEPT_ENDS)

    def forget_aborted(self, first_offset: int, purge: Purge) -> None:
        """Advance the purge, and forget the ranges whose batches are deleted or purged."""
        self.purge = self.purge.merged(purge)
        self.aborted = self.aborted.ending_after(max(first_offset, self.purge.purged_to))

    def forget_ends(self, memory: ProducerMemory | None) -> None:
        """Forget the last ends that ``memory`` does not keep, but not the newest ``KEPT_ENDS``."""
        ends = self.last_ends
        while len(ends) > KEPT_ENDS:
            oldest = next(iter(ends.values()))
            if (
                memory
                and len(ends) <= memory.max_batches
                and oldest.timestamp_ms >= memory.since_ms
            ):
                break
            ends.popitem(last=False)

    def copy(self) -> "TransactionState":
        state = TransactionState()
        state.open = self.open.copy()
        state.last_ends = self.last_ends.copy()
        state.aborted = AbortedRanges(self.aborted)
        state.purge = self.purge
        return state

    def encode(self) -> bytes:
        """Equal states give equal bytes."""
        opened = self.open.values()
        parts = [_HEAD.pack(*self.purge, len(self.last_ends), len(self.aborted), len(opened))]
        parts += (_LAST_END.pack(producer_id, *end) for producer_id, end in self.last_ends.items())
        parts += (_ABORTED.pack(*each) for each in self.aborted)
        parts += (
            _OPEN.pack(it.first_offset, it.began_ms, it.after_revision, it.undecided_offset)
            for it in opened
        )
        parts.append(join_entries([each.entry for each in opened]))
        return b"".join(parts)

    @staticmethod
    def decode(encoded: bytes) -> "TransactionState":
        """Raises ProtocolError unless ``encode`` produced ``encoded``."""
        if len(encoded) < _HEAD.size:
            raise _damaged(encoded, "is truncated")
        purge_to, purged_to, end_count, aborted_count, open_count = _HEAD.unpack_from(encoded)
        aborted_at = _HEAD.size + end_count * _LAST_END.size
        open_at = aborted_at + aborted_count * _ABORTED.size
        entries_at = open_at + open_count * _OPEN.size
        # This comes first, because it also refuses counts that are too large for the bytes.
        entries = split_entries(encoded[entries_at:])
        state = TransactionState()
        state.purge = Purge(purge_to, purged_to)
        for producer_id, *fields in _LAST_END.iter_unpack(encoded[_HEAD.size : aborted_at]):
            state.last_ends[producer_id] = LastEnd(*fields)
        if len(entries) != open_count or len(state.last_ends) != end_count:
            raise _damaged(encoded, "has a wrong number of producers")
        ranges = list(map(AbortedRange._make, _ABORTED.iter_unpack(encoded[aborted_at:open_at])))
        state.aborted = AbortedRanges(ranges)
        opened = _OPEN.iter_unpack(encoded[open_at:entries_at])
        for (producer_id, entry), numbers in zip(entries.items(), opened, strict=True):
            first_offset, began_ms, after_revision, undecided_offset = numbers
            state.open[producer_id] = OpenTransaction(
                producer_id, first_offset, began_ms, after_revision, entry, undecided_offset
            )
        end_offsets = [each.end_offset for each in ranges]
        first_offsets = [each.first_offset for each in state.open.values()]
        if any(a > b for offsets in (end_offsets, first_offsets) for a, b in pairwise(offsets)):
            raise _damaged(encoded, "is not in the order of the log")
        return state


def _damaged(encoded: bytes, fault: str) -> ProtocolError:
    return ProtocolError(f"the state of transactions in {len(encoded)} bytes {fault}")
