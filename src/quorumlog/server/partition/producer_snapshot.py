"""The producer table of a partition as bytes, little-endian, ordered by each producer's last batch.

The *producer table* (``producers.py``) lets a partition recognize a batch that an idempotent
producer sends again, and answer with its first offset. A *sequence* numbers the records of one
producer in one of its *epochs*. The bytes are part of the partition's snapshots
(``snapshot.py``), and of the commands that move the start of its log (``start_command.py``).

======  ===================================================================================
size    field
======  ===================================================================================
4       magic: ``QLT``, 1
4       count of the producers that follow, each:
8       producer_id
8       next_sequence
4       epoch
4       count of its last batches, oldest first, each:
8       sequence
4       record_count
8       base_offset
8       timestamp_ms
======  ===================================================================================

The caller that stores the bytes adds a checksum. In memory, a table stores each producer as the
same bytes, its *entry*. So a snapshot of 10,000 producers is fast. An entry has at most 164 bytes.
"""

import struct
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError

REMEMBERED_BATCHES: Final = 5
"""Batches per producer whose offsets are remembered. A client never has more in flight per
partition."""

_MAGIC = b"QLT\x01"
_HEAD = struct.Struct("<4sI")
_PRODUCER = struct.Struct("<QQII")
_BATCH = struct.Struct("<QIQQ")
_KEPT_BYTES = (REMEMBERED_BATCHES - 1) * _BATCH.size
"""The size of the earlier batches that stay in an entry when a batch is added."""

MAX_PRODUCERS: Final = 10_000
"""Limit of producers per partition. Beyond it, the one with the oldest last batch is evicted."""

MAX_TABLE_BYTES: Final = _HEAD.size + MAX_PRODUCERS * (
    _PRODUCER.size + REMEMBERED_BATCHES * _BATCH.size
)

next_sequence_and_epoch: Final[Callable[[bytes], tuple[int, int]]] = struct.Struct(
    "<8xQI"
).unpack_from
"""Returns these two fields of an entry."""


class AppliedBatch(NamedTuple):
    """A committed batch."""

    sequence: int
    record_count: int
    base_offset: int
    timestamp_ms: int


def with_batch(
    entry: bytes, producer_id: int, epoch: int, batch: tuple[int, int, int, int]
) -> bytes:
    """The entry of a producer after ``batch``, which has the fields of :class:`AppliedBatch`.

    ``entry`` is empty if the producer has no previous batches. Those of another epoch are dropped.
    """
    kept = b""
    if entry and next_sequence_and_epoch(entry)[1] == epoch:
        kept = entry[_PRODUCER.size :][-_KEPT_BYTES:]
    sequence, record_count, _, _ = batch
    next_sequence = sequence + record_count
    count = len(kept) // _BATCH.size + 1
    head = _PRODUCER.pack(producer_id, next_sequence, epoch, count)
    return head + kept + _BATCH.pack(*batch)


def without_batches_before(entry: bytes, offset: int) -> bytes:
    """``entry`` without the batches whose records are all before ``offset``; perhaps empty."""
    first = _count_before(entry, offset)
    return _with_batches(entry, entry[_PRODUCER.size + first * _BATCH.size :]) if first else entry


def recent_batches_before(entry: bytes, offset: int, since_ms: int) -> bytes:
    """``entry`` with only the batches whose records are all before ``offset``, and that were
    appended at ``since_ms`` or later; perhaps empty."""
    end = _PRODUCER.size + _count_before(entry, offset) * _BATCH.size
    for at in range(_PRODUCER.size, end, _BATCH.size):
        _, _, _, timestamp_ms = _BATCH.unpack_from(entry, at)
        if timestamp_ms >= since_ms:
            is_whole = at == _PRODUCER.size and end == len(entry)
            return entry if is_whole else _with_batches(entry, entry[at:end])
    return b""


def merged(entry: bytes, other: bytes) -> bytes:
    """The entry of a producer that has the last batches of two of its entries. If their epochs
    differ, it is the entry with the later last batch."""
    older, newer = sorted((entry, other), key=next_offset_of)
    if next_sequence_and_epoch(older)[1] != next_sequence_and_epoch(newer)[1]:
        return newer
    by_offset = {batch.base_offset: batch for batch in (*batches_of(older), *batches_of(newer))}
    last_offsets = sorted(by_offset)[-REMEMBERED_BATCHES:]
    return _with_batches(newer, b"".join(_BATCH.pack(*by_offset[each]) for each in last_offsets))


def base_offsets_of(entry: bytes) -> list[int]:
    """The offsets of the producer's last batches, oldest first."""
    return [base_offset for _, _, base_offset, _ in _BATCH.iter_unpack(entry[_PRODUCER.size :])]


def next_offset_of(entry: bytes) -> int:
    """The offset after the producer's last batch."""
    _, record_count, base_offset, _ = _BATCH.unpack_from(entry, len(entry) - _BATCH.size)
    end: int = base_offset + record_count
    return end


def batches_of(entry: bytes) -> list[AppliedBatch]:
    """The producer's last batches, oldest first: 1 to ``REMEMBERED_BATCHES``."""
    return [AppliedBatch(*each) for each in _BATCH.iter_unpack(entry[_PRODUCER.size :])]


def join_entries(entries: Collection[bytes]) -> bytes:
    """The encoded table with these entries."""
    return _HEAD.pack(_MAGIC, len(entries)) + b"".join(entries)


def split_entries(encoded: bytes) -> dict[int, bytes]:
    """The entries of an encoded table by producer id, in their order.

    Raises:
        ProtocolError: this release cannot read ``encoded``.
    """
    try:
        magic, count = _HEAD.unpack_from(encoded)
        if magic != _MAGIC:
            raise ProtocolError(f"not a producer table that this release can read: {magic!r}")
        entries: dict[int, bytes] = {}
        at = _HEAD.size
        for _ in range(count):
            producer_id, _, _, batch_count = _PRODUCER.unpack_from(encoded, at)
            end = at + _PRODUCER.size + batch_count * _BATCH.size
            if not 0 < batch_count <= REMEMBERED_BATCHES or end > len(encoded):
                raise ProtocolError(f"a producer table with {batch_count} batches of one producer")
            entries[producer_id] = encoded[at:end]
            at = end
    except struct.error as error:
        raise ProtocolError(
            f"a producer table of {len(encoded)} bytes is truncated: {error}"
        ) from error
    if at != len(encoded) or len(entries) != count:
        raise ProtocolError(
            f"a producer table of {len(encoded)} bytes with {count} producers has {at} bytes and "
            f"{len(entries)} producers"
        )
    return entries


def _count_before(entry: bytes, offset: int) -> int:
    """The number of batches in ``entry`` whose records are all before ``offset``."""
    count = 0
    for _, record_count, base_offset, _ in _BATCH.iter_unpack(entry[_PRODUCER.size :]):
        if base_offset + record_count > offset:
            break
        count += 1
    return count


def _with_batches(entry: bytes, batches: bytes) -> bytes:
    """The entry of the same producer and epoch with other ``batches``. Empty without any."""
    if not batches:
        return b""
    producer_id, _, epoch, _ = _PRODUCER.unpack_from(entry)
    sequence, record_count, _, _ = _BATCH.unpack_from(batches, len(batches) - _BATCH.size)
    count = len(batches) // _BATCH.size
    return _PRODUCER.pack(producer_id, sequence + record_count, epoch, count) + batches
