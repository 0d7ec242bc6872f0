"""Stores Raft's term and vote (Raft §5.1, figure 2: persistent state on all servers).

The file has two slots and a copy of each (:mod:`quorumlog.log.segments.slots`, magic ``QLH`` and
version 1), with this payload, little-endian:

======  ====  ========  ========================================================================
offset  size  field     meaning
======  ====  ========  ========================================================================
0       8     term
8       1     length    bytes of the vote; 255: this node has not voted in the term
9       64    vote      the node id, UTF-8, filled with zeros
======  ====  ========  ========================================================================
"""

import struct
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt, DiskFull, InvalidArgument, LogFenced
from quorumlog.log.segments.disk_errors import is_full, shortage_of
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.segments.slots import SlotPair
from quorumlog.types import NodeId, Term

MAX_NODE_ID_BYTES: Final = 64

VOTE_LOST: Final = (
    "In a cluster, replace this node with a new one. If this is the only copy, create a new data "
    "directory from it with `quorumlog backup` and `quorumlog restore`"
)
"""The way out if term and vote are lost. A repair of the log does not help."""

_PAYLOAD = struct.Struct(f"<QB{MAX_NODE_ID_BYTES}s")
_MAGIC = b"QLH\x01"
_COPIES = 2
_NO_VOTE = 255
_NO_TERM = Term(0)


@dataclass(frozen=True, slots=True)
class HardState:
    """The newest term that this node has seen, and its vote in that term."""

    term: Term = _NO_TERM
    vote: NodeId | None = None


def read_hard_state(disk: Disk, path: str) -> tuple[HardState, list[int]]:
    """The state in the file at ``path``, and the byte positions of damaged slots. Changes nothing.

    Raises:
        Corrupt: the file has no valid state.
        OSError: the file cannot be read.
    """
    slots = SlotPair(_MAGIC, 0, _PAYLOAD.size, _COPIES)
    file = disk.open_readonly(path)
    try:
        payload = slots.load(file)
        damaged = slots.damaged(file)
    finally:
        file.close()
    if payload is None:
        raise Corrupt(path, 0, "a valid term and vote", "damaged slots only", VOTE_LOST)
    return _decode(payload, path), damaged


def _decode(payload: bytes, path: str) -> HardState:
    term, length, vote = _PAYLOAD.unpack(payload)
    if length == _NO_VOTE:
        return HardState(Term(term))
    try:
        return HardState(Term(term), NodeId(vote[:length].decode()))
    except UnicodeDecodeError as error:
        raise Corrupt(path, 0, "a vote in UTF-8", repr(vote[:length]), VOTE_LOST) from error


class HardStateFile:
    """Stores one :class:`HardState` at ``path``. One thread at a time."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._slots = SlotPair(_MAGIC, 0, _PAYLOAD.size, _COPIES)
        self._file: File | None = None
        self._identity: object = None
        """What the disk has said of the path when the file was opened or created."""
        self._is_fenced = False

    def load(self) -> HardState:
        """The saved state. If none was ever saved: term 0 and no vote.

        Raises:
            Corrupt: the file exists and has no valid state. With term 0 instead, the node could
                vote twice in one term.
        """
        if not self._disk.exists(self._path):
            return HardState()
        file = self._open()
        payload = self._slots.load(file)
        if payload is None:
            raise Corrupt(self._path, 0, "a valid term and vote", "damaged slots only", VOTE_LOST)
        # A process that died may have left its last save only in the page cache, and other nodes
        # will rely on the loaded state. It is written again, because after a failed fdatasync the
        # kernel may treat the page as clean.
        self._slots.store_again(file, payload)
        self._sync(file)
        self._sync_directory()
        return _decode(payload, self._path)

    def save(self, state: HardState) -> None:
        """Returns after fdatasync. A crash in between leaves this state or the last one.

        Raises:
            InvalidArgument: the vote is longer than ``MAX_NODE_ID_BYTES``.
            LogFenced: an fdatasync failed, now or earlier.
            DiskFull: the last saved state is still valid. Save again when there is space.
            OSError: another error of the disk. The last saved state is still valid.
        """
        if self._is_fenced:
            raise LogFenced(f"{self._path}: an fdatasync failed, so term and vote cannot be stored")
        vote = b"" if state.vote is None else state.vote.encode()
        if len(vote) > MAX_NODE_ID_BYTES:
            raise InvalidArgument(
                f"a node id must have at most {MAX_NODE_ID_BYTES} bytes: {state.vote}"
            )
        length = _NO_VOTE if state.vote is None else len(vote)
        payload = _PAYLOAD.pack(state.term, length, vote)
        try:
            self._write(payload)
        except OSError as error:
            if not is_full(error):
                raise
            raise DiskFull(f"{self._path}: {shortage_of(error)}") from error

    def is_in_place(self) -> bool:
        """False if the open file was deleted, replaced or emptied. The next save creates it again.
        Any thread may call this. Raises OSError."""
        identity = self._identity
        if identity is None:
            return True
        try:
            is_same = self._disk.identity_of(self._path) == identity
            return is_same and self._disk.file_stamps([self._path])[0] > 0
        except FileNotFoundError:
            return False

    def close(self) -> None:
        self._identity = None
        if self._file is not None:
            self._file.close()
            self._file = None

    def _write(self, payload: bytes) -> None:
        is_new = self._file is None and not self._disk.exists(self._path)
        if is_new or not self.is_in_place():
            self._create(payload)
            return
        file = self._open()
        self._slots.store(file, payload)
        self._sync(file)

    def _create(self, payload: bytes) -> None:
        """Write the file under another name first, so that an existing file always has a valid
        slot."""
        draft = self._path + ".new"
        file = self._disk.open(draft, create=True)
        try:
            file.truncate(0)
            self._slots.store(file, payload)
            self._sync(file)
            identity = self._disk.identity_of(draft)
            self._disk.rename(draft, self._path)
            self._sync_directory()
        except BaseException:
            file.close()
            raise
        self.close()
        self._file, self._identity = file, identity

    def _open(self) -> File:
        """The open file. The number of its newest slot is known."""
        if self._file is None:
            file = self._disk.open(self._path)
            self._slots.load(file)
            self._file, self._identity = file, self._disk.identity_of(self._path)
        return self._file

    def _sync(self, file: File) -> None:
        try:
            file.sync()
        except OSError as error:
            self._is_fenced = True
            raise LogFenced(f"{self._path}: fdatasync failed: {error}") from error

    def _sync_directory(self) -> None:
        try:
            self._disk.sync_directory(parent_of(self._path))
        except OSError as error:
            self._is_fenced = True
            raise LogFenced(f"{self._path}: fsync of its directory failed: {error}") from error
