"""How far the replicas of a partition compact their logs. No field ever decreases.

======  ====  =================  ===============================================================
offset  size  field              meaning (little-endian)
======  ====  =================  ===============================================================
0       8     compacted_to       a record is removed if its key has a newer one before this offset
8       8     scavenged_to       before this offset, the records are removed that a tombstone or a
                                 truncation has deleted
16      8     commands_through   the commands through this index are removed. The command with
                                 this state repeats their effects
24      8     horizon_offset     no replica has older records for the tombstones before it
32      8     horizon_ms         since when that is known
40      8     tombstones_before  the tombstones before this offset are removed
======  ====  =================  ===============================================================
"""

import struct
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, Index, Offset

_FIELDS: Final = struct.Struct("<6Q")

COMPACTION_STATE_BYTES: Final = _FIELDS.size


class CompactionState(NamedTuple):
    """The fields are those of the table above."""

    compacted_to: Offset = Offset(0)
    scavenged_to: Offset = Offset(0)
    commands_through: Index = Index(0)
    horizon_offset: Offset = Offset(0)
    horizon_ms: int = 0
    tombstones_before: Offset = Offset(0)

    def merged(self, other: "CompactionState") -> "CompactionState":
        """The greater value of each field. So a command cannot undo one that was proposed before it
        and not applied yet."""
        return CompactionState._make(map(max, self, other))

    def encode(self) -> bytes:
        return _FIELDS.pack(*self)

    @staticmethod
    def decode(encoded: Buffer) -> "CompactionState":
        """Decode the state at the beginning of ``encoded``. Raises ProtocolError."""
        if len(encoded) < _FIELDS.size:
            raise ProtocolError(
                f"the state of compaction must have {_FIELDS.size} bytes, not {len(encoded)}"
            )
        return CompactionState._make(_FIELDS.unpack_from(encoded))


NOT_COMPACTED: Final = CompactionState()
