"""The checkpoint of an unfinished round of erasure, from which a new leader continues it.

It is one object in the partition's folder. It states only what stays true whatever other leaders
do: the deletions in a part of the committed log, and which objects of a committed catalog are free
of their records. It never names an uncommitted object, because another leader may remove that. So a
checkpoint may be lost, or overwritten by a late upload of an older one, and releases before 0.8 may
ignore it. That only repeats work.

======  ====  =========  ========================================================================
offset  size  field      meaning (little-endian)
======  ====  =========  ========================================================================
0       4     magic      ``QLU``, 1
4       4     head size
8       n     object     as in ``partition/bucket/objects.py``, for its checksums and encryption
======  ====  =========  ========================================================================

The object has one block:

======  ====  =========  ========================================================================
0       32    origin     the fields of :class:`Origin`
32      16    end        ``next_offset`` and ``next_index`` of the deletions
48      17    unchecked  whether the range is known (1), its start and its end
65      24m   keys       ``KeyMap.encode``
======  ====  =========  ========================================================================

Nothing here makes a request.
"""

import struct
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog.errors import StorageError
from quorumlog.replication.catch_up.generations import Generation as LogGeneration
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import (
    Block,
    Extent,
    decode_block,
    decode_head,
    encode_blocks,
)
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_MAGIC: Final = b"QLU\x01"
_PREFIX: Final = struct.Struct("<4sI")
_NUMBERS: Final = struct.Struct("<6Q?2Q")
_NO_BATCHES: Final = Extent.unstored(Offset(0), Offset(0), Index(0), last_timestamp_ms=0)


class Origin(NamedTuple):
    """The state of the partition to which a checkpoint belongs.

    Attributes:
        start_offset, start_index: where in the log the round has begun.
        log_generation: changes with a recovery, which can lose committed commands and records.
        catalog_generation: has the objects that the round has rewritten so far.
    """

    start_offset: Offset
    start_index: Index
    log_generation: int
    catalog_generation: int

    @staticmethod
    def of(catalog: Catalog, applied_index: int) -> "Origin":
        return Origin(
            start_offset=catalog.erasure.next_offset,
            start_index=catalog.erasure.next_index,
            log_generation=LogGeneration.containing(applied_index).number,
            catalog_generation=catalog.generation.number,
        )

    def is_valid_in(self, present: "Origin") -> bool:
        """Whether the round is still unfinished, and the partition has lost nothing since."""
        return (
            (self.start_offset, self.start_index) == (present.start_offset, present.start_index)
            and self.log_generation == present.log_generation
            and self.catalog_generation <= present.catalog_generation
        )


class Checkpoint(NamedTuple):
    """The progress of a round.

    Attributes:
        next_offset, next_index: the log is read up to here.
        unchecked: the numbers of the objects that may still have deleted records. None: the round
            has not begun with the objects.
        deleted_keys: the result of ``Deletions.encode_keys``.
    """

    origin: Origin
    next_offset: Offset
    next_index: Index
    unchecked: range | None
    deleted_keys: bytes

    def encode(self, keys: "KeyRing | None") -> bytes:
        unchecked = self.unchecked or range(0)
        numbers = _NUMBERS.pack(
            *self.origin,
            self.next_offset,
            self.next_index,
            self.unchecked is not None,
            unchecked.start,
            unchecked.stop,
        )
        stored, extent = encode_blocks([Block(_NO_BATCHES, numbers + self.deleted_keys)], keys)
        return _PREFIX.pack(_MAGIC, extent.head_bytes) + stored

    @staticmethod
    def decode(encoded: bytes, name: str, keys: "KeyRing | None") -> "Checkpoint":
        """The inverse of :meth:`encode`. Raises StorageError, also for a missing key."""
        try:
            magic, head_bytes = _PREFIX.unpack_from(encoded)
            if magic != _MAGIC:
                raise StorageError(f"the checkpoint {name} has an unknown format")
            stored = encoded[_PREFIX.size :]
            head = decode_head(stored[:head_bytes], name, keys)
            block = decode_block(stored[head_bytes:], name, head.cipher, head.extents[0])
            *origin, next_offset, next_index, is_known, start, stop = _NUMBERS.unpack_from(block)
        except struct.error as error:
            raise StorageError(f"the checkpoint {name} is too short") from error
        return Checkpoint(
            origin=Origin(*origin),
            next_offset=next_offset,
            next_index=next_index,
            unchecked=range(start, stop) if is_known else None,
            deleted_keys=block[_NUMBERS.size :],
        )


def checkpoint_name(folder: str) -> str:
    """The name of the checkpoint in the folder of a partition."""
    return f"{folder}/erasure"
