"""The state of a partition as bytes, little-endian: the start of its log, client state, producers.

======  ====  =================  ===============================================================
offset  size  field              meaning
======  ====  =================  ===============================================================
0       4     magic              ``QLN``, and the version: 1 to 5
4       8     start_offset       records before it are deleted
12      8     free_index         batches through this one may be removed from disk
20      8     forgotten_through  as in :mod:`quorumlog.server.partition.start_command`
28      n     producers          :mod:`quorumlog.server.partition.producer_snapshot`
======  ====  =================  ===============================================================

In version 2, the length of the client state (4 bytes)
and the client state itself (:mod:`quorumlog.server.partition.client_state`) come before the
producers. After the client state, version 3 has the state of
compaction (:mod:`quorumlog.server.partition.compaction_state`), and the length (4 bytes) and the
body of a command that waits for the next batch. Version 4 adds the length (4 bytes) and the catalog
(:mod:`quorumlog.server.partition.bucket.catalog`). In version 5 that may be empty, and the length
(4 bytes) and the state of transactions follow
(:mod:`quorumlog.server.partition.transaction_state`).

Versions 1 and 2 are only read. Readers outside the node take version 5 as the sign of transactions,
so a partition without them has version 3 or 4. The oldest format consists of the producer table
alone, and can still be read. The caller that stores the bytes adds a checksum.
"""

import struct
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.log.state_snapshot import STATE_WITH_TRANSACTIONS
from quorumlog.replication.state_machine import WHOLE_LOG, LogStart
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.client_state import EMPTY, ClientState
from quorumlog.server.partition.client_state_commands import (
    ClientStateCommand,
    decode_client_state_command,
)
from quorumlog.server.partition.compaction_state import (
    COMPACTION_STATE_BYTES,
    NOT_COMPACTED,
    CompactionState,
)
from quorumlog.server.partition.start_command import sized, split_sized
from quorumlog.types import Index, Offset

_MAGIC: Final = b"QLN\x01"
_WITH_CLIENT_STATE: Final = b"QLN\x02"
_WITH_COMPACTION: Final = b"QLN\x03"
_WITH_CATALOG: Final = b"QLN\x04"
_WITH_TRANSACTIONS: Final = STATE_WITH_TRANSACTIONS
_MAGICS: Final = (_MAGIC, _WITH_CLIENT_STATE, _WITH_COMPACTION, _WITH_CATALOG, _WITH_TRANSACTIONS)
_TABLE_ALONE: Final = b"QLT"
_HEAD: Final = struct.Struct("<4sQQQ")


class PartitionState(NamedTuple):
    """The contents of a partition's snapshot.

    ``producers`` is a producer table as bytes. ``staged`` is a command that waits for the next
    batch. ``transactions`` is an encoded ``TransactionState``, or empty.
    """

    start: LogStart
    forgotten_through: int
    producers: bytes
    client_state: ClientState = EMPTY
    compaction: CompactionState = NOT_COMPACTED
    staged: ClientStateCommand | None = None
    catalog: Catalog | None = None
    transactions: bytes = b""

    def encode(self) -> bytes:
        staged = b"" if self.staged is None else self.staged.encode()
        catalog = b"" if self.catalog is None else self.catalog.encode()
        magic = _WITH_COMPACTION
        parts = sized(self.client_state.encode()) + self.compaction.encode() + sized(staged)
        if self.transactions:
            magic, parts = _WITH_TRANSACTIONS, parts + sized(catalog) + sized(self.transactions)
        elif catalog:
            magic, parts = _WITH_CATALOG, parts + sized(catalog)
        head = _HEAD.pack(magic, self.start.offset, self.start.free_index, self.forgotten_through)
        return head + parts + self.producers

    @staticmethod
    def decode(encoded: bytes) -> "PartitionState":
        """Raises ProtocolError: this release cannot read ``encoded``. Does not check the producer
        table and the transactions."""
        if encoded.startswith(_TABLE_ALONE):
            return PartitionState(WHOLE_LOG, 0, encoded)
        if len(encoded) < _HEAD.size or encoded[:4] not in _MAGICS:
            raise ProtocolError(
                "this release cannot read the state of a partition that begins with "
                f"{encoded[:4]!r}, {len(encoded)} bytes"
            )
        magic, start_offset, free_index, forgotten_through = _HEAD.unpack_from(encoded)
        start = LogStart(Offset(start_offset), Index(free_index))
        rest = encoded[_HEAD.size :]
        client_state = EMPTY
        compaction = NOT_COMPACTED
        staged = None
        if magic != _MAGIC:
            part, rest = split_sized(rest)
            client_state = ClientState.decode(part)
        # The magics differ only in their last byte, so this compares the versions.
        if magic >= _WITH_COMPACTION:
            compaction = CompactionState.decode(rest)
            part, rest = split_sized(rest[COMPACTION_STATE_BYTES:])
            staged = decode_client_state_command(part) if part else None
        catalog = None
        if magic >= _WITH_CATALOG:
            part, rest = split_sized(rest)
            if part or magic == _WITH_CATALOG:
                catalog = Catalog.decode(part)
        transactions = b""
        if magic == _WITH_TRANSACTIONS:
            transactions, rest = split_sized(rest)
        return PartitionState(
            start, forgotten_through, rest, client_state, compaction, staged, catalog, transactions
        )
