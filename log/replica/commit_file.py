"""The *commit file* of a node: how far each of its replicas is known to be committed.

The mark of a segment has a commit floor too. But a batch is committed only after the flush that
writes it, so that floor never covers the last batches of an idle partition, nor those in the
journal. The node therefore writes its commit indexes to this file, for other processes. It never
depends on the file itself. Each entry stays true for ever, so a missing, torn or outdated one only
makes a reader see less.

``<groups>.committed`` is overwritten in place. It has entries of 32 bytes, little-endian:

======  ====  ======  ===========================================================================
offset  size  field   meaning
======  ====  ======  ===========================================================================
0       3     magic   ``QLK``
3       1     kind    1; 2: at ``index``, this node was the only member of the Raft group
4       8     group   the number of the Raft group
12      8     index   the batches through this one are committed, in a log that ends in ``term``
20      8     term
28      4     crc     CRC-32C of bytes 0 to 27
======  ====  ======  ===========================================================================
"""

import struct
from contextlib import closing
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.types import Index, RaftGroupId, Term

_MAGIC: Final = b"QLK"
_WITH_PEERS: Final = 1
_ALONE: Final = 2
_FIELDS: Final = struct.Struct("<3sBQQQ")
_CRC: Final = struct.Struct("<I")
_GROUP: Final = struct.Struct("<4xQ")
_ENTRY_BYTES: Final = _FIELDS.size + _CRC.size
_MAX_BYTES: Final = 32 * 1024 * 1024


class KnownCommit(NamedTuple):
    """One entry of the file.

    It names the last term of the node's log in memory, because the files may still have batches
    that a new leader has replaced. Two logs that end in the same term agree as far as both reach
    (Raft §5.3).
    """

    group: RaftGroupId
    commit_index: Index
    term: Term
    is_alone: bool


def encode_commit(group: RaftGroupId, commit_index: Index, term: Term, is_alone: bool) -> bytes:
    """The entry with these fields of a :class:`KnownCommit`."""
    fields = _FIELDS.pack(_MAGIC, _ALONE if is_alone else _WITH_PEERS, group, commit_index, term)
    return fields + _CRC.pack(crc32c(fields))


def commit_path_of(groups_directory: str) -> str:
    return f"{groups_directory}.committed"


def load_commits(disk: Disk, groups_directory: str) -> list[KnownCommit]:
    """The valid entries of the file. It may be missing."""
    raw = _read(disk, commit_path_of(groups_directory), 0, _MAX_BYTES)
    entries = (_decode(raw[at : at + _ENTRY_BYTES]) for at in range(0, len(raw), _ENTRY_BYTES))
    return [entry for entry in entries if entry is not None]


class CommitEntry:
    """The entry of one Raft group, for a reader that may load it many times."""

    def __init__(self, disk: Disk, groups_directory: str, group: RaftGroupId) -> None:
        self._disk = disk
        self._path = commit_path_of(groups_directory)
        self._group = group
        self._byte_position = 0
        """Where the entry was last found. It moves only when other entries are removed."""

    def load(self) -> KnownCommit | None:
        """The present entry, or None if there is no valid one."""
        entry = _decode(_read(self._disk, self._path, self._byte_position, _ENTRY_BYTES))
        if entry is not None and entry.group == self._group:
            return entry
        raw = _read(self._disk, self._path, 0, _MAX_BYTES)
        for at in range(0, len(raw) - _ENTRY_BYTES + 1, _ENTRY_BYTES):
            if _GROUP.unpack_from(raw, at) == (self._group,):
                entry = _decode(raw[at : at + _ENTRY_BYTES])
                if entry is not None:
                    self._byte_position = at
                    return entry
        return None


def _read(disk: Disk, path: str, byte_position: int, max_bytes: int) -> bytes:
    with IgnoredOSErrors(), closing(disk.open_readonly(path)) as file:
        return file.read_at(byte_position, min(file.size_bytes(), max_bytes))
    return b""


def _decode(raw: bytes) -> KnownCommit | None:
    fields = raw[: _FIELDS.size]
    if len(raw) != _ENTRY_BYTES or raw[_FIELDS.size :] != _CRC.pack(crc32c(fields)):
        return None
    magic, kind, group, index, term = _FIELDS.unpack(fields)
    if magic != _MAGIC or kind not in (_WITH_PEERS, _ALONE):
        return None
    return KnownCommit(RaftGroupId(group), Index(index), Term(term), kind == _ALONE)
