"""The list of the Raft groups that a node has had: a file beside the directory that holds them.

If the directory of a group is missing or empty, the group looks new. A replica that starts as if it
had never voted may vote twice, or for a candidate that lacks batches that the replica acknowledged.
So a group enters the list before its replica saves its first term. A group that is in the list but
not in the directory is lost, and copies its log again
(:mod:`quorumlog.replication.catch_up.resync`).

Term and vote are lost with the directory. The list limits the terms in which the replica may have
voted: they are below ``term_bound``, which is raised in steps of ``TERMS_AHEAD``. A replica that
continues in that term repeats no vote, and follows no leader that it may have rejected before.

``<groups>.list``, little-endian, replaced atomically:

======  ====  ==========  ======================================================================
offset  size  field       meaning
======  ====  ==========  ======================================================================
0       4     magic       ``QLG``, 1
4       4     crc         CRC-32C of everything from byte 8 on
8       8     known_from  of the groups below this number the list may lack some: an older list
                          was lost; 0: it lacks none
16      4     count       of the entries that follow, in the order of ``group``
0       8     group       of each entry: its number
8       8     term_bound  the replica neither voted nor acknowledged in this term, or a later one
======  ====  ==========  ======================================================================
"""

import re
import struct
from threading import Lock
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import DiskFull, ProtocolError, StorageError
from quorumlog.log.hard_state import read_hard_state
from quorumlog.log.segments.disk_errors import is_full, shortage_of
from quorumlog.replication.catch_up.resync import HARD_STATE_NAME
from quorumlog.types import RaftGroupId, Term

TERMS_AHEAD: Final = 64
"""Terms between two writes of the list for a group, so that not every election needs one."""

MAX_GROUPS: Final = 1 << 20

UNKNOWN: Final = RaftGroupId((1 << 64) - 1)
"""``known_from`` of a list that may lack any group."""

_GROUP_NAME: Final = re.compile(r"0|[1-9][0-9]{0,19}", re.ASCII)

_MAGIC = b"QLG\x01"
_START = struct.Struct("<4sI")
_HEAD = struct.Struct("<QI")
_ENTRY = struct.Struct("<QQ")

_log = get_logger(__name__)


class GroupList:
    """The list for one directory of Raft groups. Any thread may call. Every call blocks.

    If the list is damaged, or missing although there are groups, it is created again from the
    existing directories. It then lacks the groups that were lost with it, which ``known_from``
    records.
    """

    def __init__(self, disk: Disk, groups_directory: str) -> None:
        """Nothing is read or written before the first call."""
        self._disk = disk
        self._groups_directory = groups_directory
        self._path = list_path_of(groups_directory)
        self._writing = Lock()
        """Held during a write of the file. It is taken before ``_lock``."""
        self._lock = Lock()
        """Held only for short times, also while ``_writing`` is held, so that readers do not wait
        for writes."""
        self._waiting: dict[RaftGroupId, Term] = {}
        """Bounds for the next write, by any thread."""
        self._loaded = False
        self._known_from = RaftGroupId(0)
        self._bounds: dict[RaftGroupId, Term] = {}
        """The ``term_bound`` of each group in the list."""
        self._is_saved = True
        """False while ``_bounds`` comes from the directories, and is not in the file yet."""

    def term_bound(self, group: RaftGroupId) -> Term | None:
        """The first term in which this node's replica of ``group`` cannot have voted; None:
        ``group`` is not in the list."""
        with self._lock:
            self._load()
            return self._bounds.get(group)

    def may_have_lost(self, group: RaftGroupId) -> bool:
        """Whether ``group`` may have been on this node although the list does not contain it."""
        with self._lock:
            self._load()
            return group < self._known_from

    @property
    def is_complete(self) -> bool:
        """Whether the list contains all groups that were ever on this node."""
        with self._lock:
            self._load()
            return self._known_from == 0

    def groups(self) -> list[RaftGroupId]:
        """The groups in the list, sorted."""
        with self._lock:
            self._load()
            return sorted(self._bounds)

    def expect(self, group: RaftGroupId) -> None:
        """Add ``group``, whose first segment is durable, with the next write for any group.

        Then groups that are created together need few writes for their first terms.
        """
        with self._lock:
            self._waiting[group] = Term(TERMS_AHEAD)

    def cover(self, group: RaftGroupId, term: Term) -> None:
        """Add ``group`` with a bound above ``term``. To be called before a vote or an
        acknowledgement in that term. Durable when it returns.

        Threads that wait for each other share a write, because a thousand groups may start
        together.

        Raises:
            DiskFull, OSError: the durable list is unchanged. The caller has to repeat the call.
        """
        bound = Term(term + TERMS_AHEAD)
        with self._lock:
            self._load()
            if self._covers(group, term):
                return
            self._waiting[group] = bound
        with self._writing:
            with self._lock:
                if self._covers(group, term):
                    return
                # This write also carries the bounds of the threads that wait for `_writing`.
                # They then find their terms covered, and write nothing.
                waiting, self._waiting = self._waiting, {}
                bounds = {**self._bounds, **waiting, group: bound}
            self._change(bounds, self._known_from)

    def _covers(self, group: RaftGroupId, term: Term) -> bool:
        """Whether ``term`` is below the durable bound. Requires ``_lock``."""
        return self._is_saved and self._bounds.get(group, 0) > term

    def forget(self, group: RaftGroupId) -> None:
        """Remove ``group``, which was deleted by a command with its directory. Raises as
        :meth:`cover`."""
        with self._writing:
            with self._lock:
                self._load()
                self._waiting.pop(group, None)
                if group not in self._bounds:
                    return
                left = {other: bound for other, bound in self._bounds.items() if other != group}
            self._change(left, self._known_from)

    def set_known_from(self, group: RaftGroupId) -> None:
        """No group from this number on was on this node before the list was lost.

        Does nothing if the list is complete, or has a lower number already. Raises as
        :meth:`cover`.
        """
        with self._writing:
            with self._lock:
                self._load()
                if group >= self._known_from:
                    return
            self._change(self._bounds, group)

    def rebuild(self, *, is_complete: bool) -> None:
        """Replace the list by one of the existing directories. Raises as :meth:`cover`.

        Args:
            is_complete: no other group was ever on this node.
        """
        with self._writing:
            self._change(self._found(), RaftGroupId(0) if is_complete else UNKNOWN)

    def _load(self) -> None:
        """Read the list, once. Requires ``_lock``."""
        if self._loaded:
            return
        try:
            self._known_from, self._bounds = self._read()
        except (ProtocolError, StorageError, OSError) as error:
            self._bounds = self._found()
            # Without a list and without any group, this node is new.
            is_new = isinstance(error, FileNotFoundError) and not self._bounds
            self._known_from = RaftGroupId(0) if is_new else UNKNOWN
            if not is_new:
                _log.error("group_list_lost", path=self._path, error=str(error))
            self._is_saved = is_new
        self._loaded = True

    def _read(self) -> tuple[RaftGroupId, dict[RaftGroupId, Term]]:
        file = self._disk.open_readonly(self._path)
        try:
            size_bytes = min(file.size_bytes(), _START.size + _HEAD.size + MAX_GROUPS * _ENTRY.size)
            raw = file.read_at(0, size_bytes)
        finally:
            file.close()
        return decode_list(raw)

    def _found(self) -> dict[RaftGroupId, Term]:
        """The groups that have a directory, with bounds above their present terms.

        A group with a damaged term and vote is not listed, because its bound is not known.
        """
        bounds = {}
        for group in groups_in(self._disk, self._groups_directory):
            path = f"{self._groups_directory}/{group}/{HARD_STATE_NAME}"
            try:
                state, _ = read_hard_state(self._disk, path)
            except (StorageError, OSError):
                continue
            bounds[group] = Term(state.term + TERMS_AHEAD)
        return bounds

    def _change(self, bounds: dict[RaftGroupId, Term], known_from: RaftGroupId) -> None:
        """Write the list. It is used once it is durable. Requires ``_writing``."""
        try:
            replace_file(self._disk, self._path, encode_list(known_from, bounds))
        except OSError as error:
            if is_full(error):
                raise DiskFull(f"{self._path}: {shortage_of(error)}") from error
            raise
        with self._lock:
            self._bounds, self._known_from = bounds, known_from
            self._is_saved = self._loaded = True


def list_path_of(groups_directory: str) -> str:
    return f"{groups_directory}.list"


def groups_in(disk: Disk, groups_directory: str) -> list[RaftGroupId]:
    """The groups that have a directory in ``groups_directory``, sorted.

    Only names that a node creates count, so neither ``007`` nor numbers that no group can have.
    """
    if not disk.exists(groups_directory):
        return []
    names = disk.list_directory(groups_directory)
    numbers = (int(name) for name in names if _GROUP_NAME.fullmatch(name))
    return sorted(RaftGroupId(number) for number in numbers if number < UNKNOWN)


def encode_list(known_from: RaftGroupId, bounds: dict[RaftGroupId, Term]) -> bytes:
    """Return the contents of the file, in the format that the module's description shows."""
    entries = (_ENTRY.pack(group, bounds[group]) for group in sorted(bounds))
    checked = b"".join((_HEAD.pack(known_from, len(bounds)), *entries))
    return _START.pack(_MAGIC, crc32c(checked)) + checked


def decode_list(raw: bytes) -> tuple[RaftGroupId, dict[RaftGroupId, Term]]:
    """Decode ``known_from`` and the bounds of the terms.

    Raises:
        ProtocolError: :func:`encode_list` does not produce this.
    """
    if len(raw) < _START.size + _HEAD.size:
        raise ProtocolError(f"{len(raw)} bytes")
    magic, crc = _START.unpack_from(raw)
    checked = memoryview(raw)[_START.size :]
    if magic != _MAGIC or crc != crc32c(bytes(checked)):
        raise ProtocolError(f"{magic!r}, checksum {crc:08x}")
    known_from, count = _HEAD.unpack_from(checked)
    entries = checked[_HEAD.size :]
    if len(entries) != count * _ENTRY.size:
        raise ProtocolError(f"{count} groups in {len(entries)} bytes")
    return RaftGroupId(known_from), {
        RaftGroupId(group): Term(bound) for group, bound in _ENTRY.iter_unpack(entries)
    }
