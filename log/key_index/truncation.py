"""The command that deletes the older records of one key: the body of a COMMAND batch.

======  ====  ==============  ==================================================================
offset  size  field           meaning (little-endian)
======  ====  ==============  ==================================================================
0       4     magic           ``QLK``, 2
4       8     before_offset   the records of the key before this offset are deleted
12      n     key
======  ====  ==============  ==================================================================

The key index applies it, so the records cannot be read by key any more. The newest record of the
key always remains, because the next one continues its version.

It names an offset, not a version: replicas can count records from before the index differently.
"""

import struct
from typing import Final, NamedTuple

from quorumlog.log.format.batch import Draft, Kind
from quorumlog.types import Buffer

_MAGIC: Final = b"QLK\x02"
_HEAD: Final = struct.Struct("<4sQ")


class Truncation(NamedTuple):
    """The fields are those of the table above."""

    key: bytes
    before_offset: int

    def draft(self) -> Draft:
        """The batch to append, or for the leader to propose."""
        return Draft.of(_HEAD.pack(_MAGIC, self.before_offset) + self.key, kind=Kind.COMMAND)


def truncation_of(body: Buffer) -> Truncation | None:
    """The truncation in the body of a COMMAND batch. None: it is another command."""
    if len(body) < _HEAD.size or bytes(body[: len(_MAGIC)]) != _MAGIC:
        return None
    return Truncation(bytes(body[_HEAD.size :]), _HEAD.unpack_from(body)[1])
