"""The command that moves the start of a partition's log, or compacts it: the body of a COMMAND
batch.

======  ====  =================  ===============================================================
offset  size  field              meaning (little-endian)
======  ====  =================  ===============================================================
0       4     magic              ``QLS``, and the version: 1, 2 or 3
4       8     start_offset       records before it are deleted
12      8     free_index         batches through this one may be removed from disk, once all their
                                 records are deleted
20      8     forgotten_through  the largest id of all producers that were forgotten because their
                                 records were deleted; 0 if there are none
28      48    compaction         version 3 only: :mod:`quorumlog.broker.partition.compaction_state`
...     n     client_state       from version 2: :mod:`quorumlog.broker.partition.client_state`
======  ====  =================  ===============================================================

The leader that proposes the command has applied all batches through ``free_index``. So
``start_offset`` and ``forgotten_through`` are at least as large as in every command among them, and
the newest start of the log is never lost when its first segments are removed. For the same reason
the command repeats the client state at its place in the log. Version 1 means that it is empty.
"""

import struct
from dataclasses import dataclass
from typing import Final

from quorumlog.broker.partition.client_state import EMPTY, ClientState
from quorumlog.broker.partition.compaction_state import (
    COMPACTION_STATE_BYTES,
    NOT_COMPACTED,
    CompactionState,
)
from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, Index, Offset

_MAGIC: Final = b"QLS\x01"
_WITH_CLIENT_STATE: Final = b"QLS\x02"
_WITH_COMPACTION: Final = b"QLS\x03"
_BODY: Final = struct.Struct("<4sQQQ")


@dataclass(frozen=True, slots=True)
class StartCommand:
    """The fields are those of the table above."""

    start_offset: Offset
    free_index: Index
    forgotten_through: int
    client_state: ClientState = EMPTY
    compaction: CompactionState = NOT_COMPACTED

    def encode(self) -> bytes:
        if self.compaction != NOT_COMPACTED:
            magic, rest = _WITH_COMPACTION, self.compaction.encode() + self.client_state.encode()
        elif not self.client_state.is_empty:
            magic, rest = _WITH_CLIENT_STATE, self.client_state.encode()
        else:
            magic, rest = _MAGIC, b""
        return _BODY.pack(magic, self.start_offset, self.free_index, self.forgotten_through) + rest

    @staticmethod
    def decode(body: Buffer) -> "StartCommand":
        """Raises ProtocolError unless ``encode`` of this release produced ``body``."""
        magic = bytes(body[: len(_MAGIC)])
        is_whole = len(body) == _BODY.size if magic == _MAGIC else len(body) > _BODY.size
        if magic not in (_MAGIC, _WITH_CLIENT_STATE, _WITH_COMPACTION) or not is_whole:
            raise ProtocolError(
                f"this release does not know the partition command {bytes(body[:8])!r}, "
                f"{len(body)} bytes"
            )
        _, start_offset, free_index, forgotten_through = _BODY.unpack_from(body)
        rest, compaction = body[_BODY.size :], NOT_COMPACTED
        if magic == _WITH_COMPACTION:
            compaction, rest = CompactionState.decode(rest), rest[COMPACTION_STATE_BYTES:]
        client_state = EMPTY if magic == _MAGIC else ClientState.decode(rest)
        return StartCommand(
            Offset(start_offset), Index(free_index), forgotten_through, client_state, compaction
        )
