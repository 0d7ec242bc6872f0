"""The command that moves the start of a partition's log, or compacts it: the body of a COMMAND
batch.

The leader of the partition appends it for retention, compaction and uploads to object storage, and
every replica applies it (``machine.py``).

======  ====  =================  ===============================================================
byte    size  field              meaning (little-endian)
======  ====  =================  ===============================================================
0       4     magic              ``QLS``, and the version: 1 to 6
4       8     start_offset       records before it are deleted, or are in the ``catalog``
12      8     free_index         batches through this one may be removed from disk, once all their
                                 records are deleted
20      8     forgotten_through  the largest id of all producers that were forgotten after their
                                 records had left the log; 0 if there are none
28      48    compaction         from version 3: :mod:`quorumlog.server.partition.compaction_state`
76      4+n   catalog            from version 4: its length, and
                                 :mod:`quorumlog.server.partition.bucket.catalog`. From 5, it may be
                                 empty
...     4+n   producers          from version 5: its length, and a table of
                                 :mod:`quorumlog.server.partition.producer_snapshot` in zlib
...     4+n   transactions       version 6: its length, and
                                 :mod:`quorumlog.server.partition.transaction_state` in zlib
...     n     client_state       from version 2: :mod:`quorumlog.server.partition.client_state`
======  ====  =================  ===============================================================

The leader that proposes the command has applied all batches through ``free_index``. So
``start_offset`` and ``forgotten_through`` are at least as large as in every command among them, and
the newest start of the log is never lost when its first segments are removed. For the same reason
the command repeats the client state at its place in the log. Version 1 means that it is empty.
It also repeats the state of transactions at that place, if the partition has ever had one.

``producers`` repeats the batches before ``start_offset`` that the partition still remembers, so
that it recognises their retries. It forgets all batches before the first of them.
"""

import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.client_state import EMPTY, ClientState
from quorumlog.server.partition.compaction_state import (
    COMPACTION_STATE_BYTES,
    NOT_COMPACTED,
    CompactionState,
)
from quorumlog.server.partition.producer_snapshot import (
    MAX_TABLE_BYTES,
    base_offsets_of,
    join_entries,
    split_entries,
)
from quorumlog.types import Buffer, Index, Offset

_MAGIC: Final = b"QLS\x01"
_WITH_CLIENT_STATE: Final = b"QLS\x02"
_WITH_COMPACTION: Final = b"QLS\x03"
_WITH_CATALOG: Final = b"QLS\x04"
_WITH_PRODUCERS: Final = b"QLS\x05"
_WITH_TRANSACTIONS: Final = b"QLS\x06"
_MAGICS: Final = (
    _MAGIC,
    _WITH_CLIENT_STATE,
    _WITH_COMPACTION,
    _WITH_CATALOG,
    _WITH_PRODUCERS,
    _WITH_TRANSACTIONS,
)
_LENGTH: Final = struct.Struct("<I")
_BODY: Final = struct.Struct("<4sQQQ")


@dataclass(frozen=True, slots=True)
class StartCommand:
    """The decoded command, with the fields of the table above.

    ``producers`` has entries by producer id. ``transactions`` is an encoded ``TransactionState``,
    or empty.
    """

    start_offset: Offset
    free_index: Index
    forgotten_through: int
    client_state: ClientState = EMPTY
    compaction: CompactionState = NOT_COMPACTED
    catalog: Catalog | None = None
    producers: Mapping[int, bytes] = field(default_factory=dict)
    transactions: bytes = b""

    @property
    def first_offset(self) -> Offset:
        """The records before it are deleted."""
        return self.start_offset if self.catalog is None else self.catalog.start_offset

    @property
    def remembered_from(self) -> int:
        """The batches of producers before this offset are forgotten."""
        first_offsets = (base_offsets_of(entry)[0] for entry in self.producers.values())
        return min(first_offsets, default=self.start_offset)

    def encode(self) -> bytes:
        """In version 5, or in 6 with transactions, which readers recognise by that version."""
        catalog = b"" if self.catalog is None else self.catalog.encode()
        # Every deletion and upload repeats the table, and most of its bytes are zeros.
        table = zlib.compress(join_entries(self.producers.values()), zlib.Z_BEST_SPEED)
        magic, rest = _WITH_PRODUCERS, self.compaction.encode() + sized(catalog) + sized(table)
        if self.transactions:
            magic = _WITH_TRANSACTIONS
            rest += sized(zlib.compress(self.transactions, zlib.Z_BEST_SPEED))
        rest += self.client_state.encode()
        return _BODY.pack(magic, self.start_offset, self.free_index, self.forgotten_through) + rest

    @staticmethod
    def decode(body: Buffer) -> "StartCommand":
        """Raises ProtocolError unless ``encode`` of some release produced ``body``."""
        magic = bytes(body[: len(_MAGIC)])
        is_whole = len(body) == _BODY.size if magic == _MAGIC else len(body) > _BODY.size
        if magic not in _MAGICS or not is_whole:
            raise ProtocolError(
                f"this release does not know the partition command {bytes(body[:8])!r}, "
                f"{len(body)} bytes"
            )
        _, start_offset, free_index, forgotten_through = _BODY.unpack_from(body)
        rest = body[_BODY.size :]
        compaction = NOT_COMPACTED
        catalog = None
        # The magics differ only in their last byte, so this compares the versions.
        if magic >= _WITH_COMPACTION:
            compaction, rest = CompactionState.decode(rest), rest[COMPACTION_STATE_BYTES:]
        if magic >= _WITH_CATALOG:
            part, rest = split_sized(bytes(rest))
            if part or magic == _WITH_CATALOG:
                catalog = Catalog.decode(part)
        producers = {}
        if magic >= _WITH_PRODUCERS:
            part, rest = split_sized(bytes(rest))
            producers = split_entries(_decompressed(part, "producers", MAX_TABLE_BYTES))
        transactions = b""
        if magic == _WITH_TRANSACTIONS:
            from quorumlog.server.partition.transaction_state import MAX_STATE_BYTES

            part, rest = split_sized(bytes(rest))
            transactions = _decompressed(part, "transactions", MAX_STATE_BYTES)
        client_state = EMPTY if magic == _MAGIC else ClientState.decode(rest)
        return StartCommand(
            Offset(start_offset),
            Index(free_index),
            forgotten_through,
            client_state,
            compaction,
            catalog,
            producers,
            transactions,
        )


def repeats_transactions(body: Buffer) -> bool:
    """Whether ``body`` is a start command of a version that has the state of transactions."""
    magic = bytes(body[: len(_MAGIC)])
    return magic[:-1] == _MAGIC[:-1] and magic >= _WITH_TRANSACTIONS


def _decompressed(compressed: bytes, name: str, limit_bytes: int) -> bytes:
    """The part of a command with this ``name``. Raises ProtocolError."""
    decompressor = zlib.decompressobj()
    try:
        table = decompressor.decompress(compressed, limit_bytes + 1)
    except zlib.error as error:
        raise ProtocolError(f"the {name} of a partition command are damaged: {error}") from error
    if not decompressor.eof or decompressor.unused_data:
        raise ProtocolError(
            f"the {name} of a partition command must be one table of at most {limit_bytes} bytes"
        )
    return table


def sized(part: bytes) -> bytes:
    """``part`` after its length in 4 bytes."""
    return _LENGTH.pack(len(part)) + part


def split_sized(encoded: bytes) -> tuple[bytes, bytes]:
    """The part that :func:`sized` has put at the beginning, and the rest. Raises ProtocolError."""
    if len(encoded) >= _LENGTH.size:
        end = _LENGTH.size + _LENGTH.unpack_from(encoded)[0]
        if end <= len(encoded):
            return encoded[_LENGTH.size : end], encoded[end:]
    raise ProtocolError(f"the state of a partition is truncated in its last {len(encoded)} bytes")
