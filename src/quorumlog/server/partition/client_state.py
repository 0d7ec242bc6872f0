"""The state that clients store in a partition beside its records: a fencing token and checkpoints.

The *fencing token* is the newest one that a client has sent. A write with an older token is
refused, so a writer that has lost its lock without noticing cannot write after its successor.
A *checkpoint* stores under a name how far a reader has read.

======  ====  =================  ===============================================================
offset  size  field              meaning (little-endian)
======  ====  =================  ===============================================================
0       8     fencing_token      0 until a client sends one
8       4     count              of the checkpoints that follow, by their names' bytes, each:
12      2     name_length        1 to 200
14      n     name               UTF-8
14+n    8     offset             the next record to read
======  ====  =================  ===============================================================
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from quorumlog.errors import InvalidArgument, ProtocolError
from quorumlog.types import Buffer, Offset

MAX_FENCING_TOKEN: Final = (1 << 63) - 1

MAX_CHECKPOINTS: Final = 1000
"""Limit per partition. Each command that deletes records repeats all checkpoints: at most 210 KB.
"""

MAX_CHECKPOINT_NAME_BYTES: Final = 200

_DELIVERY: Final = "\0table "
_LOSS: Final = "\0lost "

_HEAD: Final = struct.Struct("<QI")
_NAME_LENGTH: Final = struct.Struct("<H")
_OFFSET: Final = struct.Struct("<Q")


@dataclass(frozen=True, slots=True)
class ClientState:
    """The fencing token and the checkpoints. Immutable: every change returns a new object."""

    fencing_token: int = 0
    checkpoints: Mapping[str, Offset] = field(default_factory=lambda: MappingProxyType({}))

    def fenced(self, token: int) -> "ClientState":
        """With ``token``, unless the present token is newer."""
        return ClientState(max(self.fencing_token, token), self.checkpoints)

    def with_checkpoint(self, name: str, offset: Offset) -> "ClientState":
        return ClientState(self.fencing_token, MappingProxyType({**self.checkpoints, name: offset}))

    def without_checkpoint(self, name: str) -> "ClientState":
        left = {known: offset for known, offset in self.checkpoints.items() if known != name}
        return ClientState(self.fencing_token, MappingProxyType(left))

    @property
    def checkpoints_of_clients(self) -> dict[str, Offset]:
        """Without the partition's own, whose names are not printable."""
        return {name: each for name, each in self.checkpoints.items() if name.isprintable()}

    @property
    def lost_offsets(self) -> list[range]:
        """The offsets that recoveries and repairs have given up, in order. The ranges of an
        interrupted recovery and of its retry overlap, and are joined."""
        recorded = sorted(
            (int(name.removeprefix(_LOSS)), end)
            for name, end in self.checkpoints.items()
            if name.startswith(_LOSS)
        )
        lost: list[range] = []
        for start, end in recorded:
            if lost and start < lost[-1].stop:
                lost[-1] = range(lost[-1].start, max(lost[-1].stop, end))
            else:
                lost.append(range(start, end))
        return lost

    @property
    def is_empty(self) -> bool:
        return not (self.fencing_token or self.checkpoints)

    def encode(self) -> bytes:
        """Equal states give equal bytes, in whatever order the checkpoints were set."""
        parts = [_HEAD.pack(self.fencing_token, len(self.checkpoints))]
        named = sorted((name.encode(), offset) for name, offset in self.checkpoints.items())
        for name, offset in named:
            parts += (_NAME_LENGTH.pack(len(name)), name, _OFFSET.pack(offset))
        return b"".join(parts)

    @staticmethod
    def decode(encoded: Buffer) -> "ClientState":
        """Raises ProtocolError unless ``encode`` of this release produced ``encoded``."""
        try:
            token, count = _HEAD.unpack_from(encoded)
            position = _HEAD.size
            checkpoints: dict[str, Offset] = {}
            for _ in range(count):
                (length,) = _NAME_LENGTH.unpack_from(encoded, position)
                position += _NAME_LENGTH.size
                name = str(bytes(encoded[position : position + length]), "utf-8")
                position += length
                checkpoints[name] = Offset(_OFFSET.unpack_from(encoded, position)[0])
                position += _OFFSET.size
        except (struct.error, UnicodeDecodeError) as error:
            raise ProtocolError(
                f"the client state of a partition cannot be decoded: {error}"
            ) from error
        state = ClientState(token, MappingProxyType(checkpoints))
        if state.encode() != bytes(encoded):
            raise ProtocolError(
                f"the client state of a partition is not in its canonical form ({len(encoded)} "
                "bytes)"
            )
        return state


EMPTY: Final = ClientState()


def delivery_checkpoint(source: int) -> str:
    """The checkpoint with the revision of the last transaction of a table that has appended records
    here. Clients cannot name it, because it is not printable."""
    return f"{_DELIVERY}{source}"


def delivery_source(checkpoint: str) -> int | None:
    """The inverse of :func:`delivery_checkpoint`. None for other names."""
    return int(checkpoint[len(_DELIVERY) :]) if checkpoint.startswith(_DELIVERY) else None


def loss_checkpoint(start: int) -> str:
    """The checkpoint with the offset at which the partition continues after it has lost its records
    from ``start`` on. Earlier releases keep it like any other, so it needs no feature level."""
    return f"{_LOSS}{start}"


def seal_checkpoint(cluster_id: str) -> str:
    """The checkpoint of a table that is being deleted. It names the cluster, so that a table that
    is restored from a backup is not sealed."""
    return f"\0sealed {cluster_id}"


def check_fencing_token(token: int) -> None:
    """Raises InvalidArgument."""
    if not 1 <= token <= MAX_FENCING_TOKEN:
        raise InvalidArgument(f"a fencing token must be 1 to 2^63 - 1, not {token}")


def check_checkpoint_name(name: str) -> None:
    """Raises InvalidArgument."""
    size = len(name.encode(errors="surrogatepass"))
    if not 1 <= size <= MAX_CHECKPOINT_NAME_BYTES or not name.isprintable():
        raise InvalidArgument(
            f"a checkpoint's name must have 1 to {MAX_CHECKPOINT_NAME_BYTES} bytes, all "
            f"printable; {name[:40]!r} has {size}"
        )
