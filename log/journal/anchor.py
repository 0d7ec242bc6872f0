"""The places of a journal, and its *anchor*: the file that says that the groups depend on it.

The journal of the directory ``groups`` is the directory ``groups.journal``. The anchor is inside
``groups``, so that a copy of the groups without their journal still has it. It is written before
the first write (``entries.py``), and exists until the journal is removed.

``groups/journal.anchor``, little-endian, replaced atomically:

======  ====  ===========  =====================================================================
offset  size  field        meaning
======  ====  ===========  =====================================================================
0       4     magic        ``QLJ``, 1
4       4     crc          CRC-32C of everything from byte 8 on
8       8     term         the term of all batches of this journal, which tells it from others
16      8     first_index  the writes from this index on are needed
24      8     last_index   the journal reaches at least this index
32      16n   void         pairs of a group and an index: the entries of the group through this
                           index belong to a log that was deleted or replaced
======  ====  ===========  =====================================================================
"""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.errors import ProtocolError
from quorumlog.types import Index, RaftGroupId, Term

ANCHOR_NAME: Final = "journal.anchor"

_MAGIC: Final = b"QLJ\x01"
_START: Final = struct.Struct("<4sI")
_HEAD: Final = struct.Struct("<QQQ")
_VOID: Final = struct.Struct("<QQ")
_MAX_BYTES: Final = 16 * 1024 * 1024


class JournalPaths(NamedTuple):
    """Where the journal of the directory ``groups`` is."""

    groups: str

    @property
    def journal(self) -> str:
        return f"{self.groups}.journal"

    @property
    def anchor(self) -> str:
        return f"{self.groups}/{ANCHOR_NAME}"

    @property
    def emptied(self) -> str:
        """The journal gets this name when no group needs it any more. Then the anchor is removed,
        and then this directory."""
        return f"{self.journal}.emptied"

    @property
    def damaged(self) -> str:
        """The last journal that was found damaged or outdated is kept here."""
        return f"{self.journal}.damaged"


@dataclass(frozen=True, slots=True)
class Anchor:
    """The fields of the table above."""

    term: Term
    first_index: Index
    last_index: Index
    void: Mapping[RaftGroupId, Index] = field(default_factory=dict)

    def matches(self, term: int, start_index: int, last_index: int) -> bool:
        """Whether a journal with this term and these batches has all that this anchor names."""
        is_whole = start_index <= self.first_index and last_index >= self.last_index
        return term == self.term and is_whole

    def encode(self) -> bytes:
        pairs = (_VOID.pack(group, self.void[group]) for group in sorted(self.void))
        checked = b"".join((_HEAD.pack(self.term, self.first_index, self.last_index), *pairs))
        return _START.pack(_MAGIC, crc32c(checked)) + checked

    @staticmethod
    def decode(raw: bytes) -> "Anchor":
        """Raises ProtocolError unless :meth:`encode` has produced ``raw``."""
        pairs_at = _START.size + _HEAD.size
        if len(raw) < pairs_at or (len(raw) - pairs_at) % _VOID.size:
            raise ProtocolError(f"an anchor cannot have {len(raw)} bytes")
        magic, crc = _START.unpack_from(raw)
        if magic != _MAGIC or crc != crc32c(raw[_START.size :]):
            raise ProtocolError(f"an anchor cannot begin with {magic!r} and the checksum {crc:08x}")
        term, first_index, last_index = _HEAD.unpack_from(raw, _START.size)
        return Anchor(term, first_index, last_index, dict(_VOID.iter_unpack(raw[pairs_at:])))


def load_anchor(disk: Disk, paths: JournalPaths) -> Anchor | None:
    """The anchor, or None if it is missing or damaged. Raises OSError."""
    try:
        return Anchor.decode(read_file(disk, paths.anchor, _MAX_BYTES))
    except (FileNotFoundError, ProtocolError):
        return None
