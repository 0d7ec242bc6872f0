"""The requests of nodes to the leader of their group, and the responses. The ``Propose`` call
between nodes carries them.

The first byte is the type of the request:

====  =======================================  ====================================================
type  request                                  response
====  =======================================  ====================================================
1     a command, as in the body of a batch     an encoded :class:`Outcome`
2     a read                                   the index to wait for: 8 bytes, little-endian
3     the members; release 0.1 refuses this    encoded
      with ProtocolError                       :class:`~quorumlog.replication.core.members.Members`
====  =======================================  ====================================================

An outcome has one byte for the :class:`Verdict`, 8 bytes for the index at which it was decided
(little-endian), then the result, or the reason of a refusal in UTF-8.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from quorumlog.errors import ProtocolError, Refused
from quorumlog.types import Index

PROPOSE: Final = b"\x01"
READ: Final = b"\x02"
MEMBERS: Final = b"\x03"

_INDEX = struct.Struct("<Q")


def encode_index(index: Index) -> bytes:
    return _INDEX.pack(index)


def decode_index(raw: bytes) -> Index:
    """Raises ProtocolError."""
    try:
        (index,) = _INDEX.unpack(raw)
    except struct.error as error:
        raise ProtocolError(f"not an index: {error}") from error
    return Index(index)


_HEAD = struct.Struct("<BQ")


class Verdict(IntEnum):
    """What became of a command."""

    DONE = 1
    REFUSED = 2
    """The user's machine refused the command."""
    FORGOTTEN = 3
    """The command was not applied now. Whether it was applied before is no longer known."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a command. ``payload`` is the answer of the state machine, or the reason of its
    refusal."""

    verdict: Verdict
    index: Index
    payload: bytes

    def result(self) -> bytes:
        """Raises Refused."""
        if self.verdict is Verdict.REFUSED:
            raise Refused(self.payload.decode(errors="replace"))
        return self.payload

    def encode(self) -> bytes:
        return _HEAD.pack(self.verdict, self.index) + self.payload

    @staticmethod
    def decode(raw: bytes) -> "Outcome":
        """Raises ProtocolError."""
        try:
            verdict, index = _HEAD.unpack_from(raw)
            return Outcome(Verdict(verdict), Index(index), raw[_HEAD.size :])
        except (struct.error, ValueError) as error:
            raise ProtocolError(f"not an outcome: {error}") from error
