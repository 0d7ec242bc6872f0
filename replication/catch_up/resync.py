"""Quarantines the directory of a replica whose log is damaged, and replaces it with an empty one.

``<group>`` is renamed to ``<group>.damaged-<n>``. Before that, the new directory is
completed under the name ``<group>.new``, with the same term and vote and a file ``recovering``: the
replica has lost batches that it acknowledged, so it is no candidate and may grant only weak votes
until it has them again (:mod:`quorumlog.replication.catch_up.recovery`). Renaming ``<group>`` is
the commit point: before it nothing has changed, and after it the next open completes the rest. If
``<group>`` is missing entirely, the new directory is created under the name ``<group>.begun``.

The file ``recovering`` is the resync marker. Its existence counts, even if its content is damaged.
Little-endian:

======  ====  ========  ========================================================================
offset  size  field     meaning
======  ====  ========  ========================================================================
0       4     magic     ``QLR``, 1
4       4     crc       CRC-32C of everything from byte 8 on
8       8     began_ms  when the damaged log was quarantined, milliseconds since the Unix epoch
16      4     number    n, of the quarantined directory; 0: none, the directory was missing
20      4     length    bytes of the reason
24      8     settled   0, or: nothing was damaged, but the replica was removed from its group
                        (:mod:`~quorumlog.replication.catch_up.replica_removal`), which has
                        committed everything through this index without it
32      l     reason    what was damaged, UTF-8
32+l    16    end       only if it is known: term and index of the last batch of the former log
======  ====  ========  ========================================================================
"""

import struct
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.hard_state import VOTE_LOST, HardState, HardStateFile
from quorumlog.log.opening.install import install_index_of
from quorumlog.log.repair_command import repair_command
from quorumlog.log.segments.paths import QUARANTINE_INFIX, first_indexes_of, parent_of, segment_name
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import decode_segment_header
from quorumlog.types import Index, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

HARD_STATE_NAME: Final = "hard-state"
MARKER_NAME: Final = "recovering"

MAX_QUARANTINED: Final = 3
"""The limit of damaged directories that are kept per group. With this many, a damaged group stays
closed until an operator has checked the disk and removed them. A directory stays only while it has
batches that the group has not confirmed (:mod:`quorumlog.replication.quarantine`)."""

ONLY_COPY: Final = "This is the only copy"
"""The beginning of each way out for the only replica of a group."""

REPAIR_BEGUN: Final = "a repair that gives up the end of the log was interrupted"
"""The reason in the marker while ``quorumlog log repair`` changes such a log."""

OUTDATED: Final = "it was an older copy, from when it was the only voter"
"""The reason in the marker after :mod:`~quorumlog.replication.catch_up.outdated`."""

_BEGUN_SUFFIX: Final = ".begun"
_MAX_REASON_BYTES: Final = 1000
_MAGIC = b"QLR\x01"
_START = struct.Struct("<4sI")
_HEAD = struct.Struct("<QIIQ")
_END = struct.Struct("<QQ")


@dataclass(frozen=True, slots=True)
class ResyncMarker:
    """Why a replica is recovering. The fields are those of the table above."""

    began_ms: int
    number: int
    reason: str
    settled_index: int = 0
    former_end: tuple[Term, Index] | None = None

    def encode(self) -> bytes:
        # Earlier releases ignore the end, but read no more than the longest reason.
        end = b"" if self.former_end is None else _END.pack(*self.former_end)
        raw = self.reason.encode()[: _MAX_REASON_BYTES - len(end)]
        checked = _HEAD.pack(self.began_ms, self.number, len(raw), self.settled_index) + raw + end
        return _START.pack(_MAGIC, crc32c(checked)) + checked


def start_resync(
    disk: Disk,
    directory: str,
    reason: str,
    now_ms: int,
    fallback: HardState | None = None,
    *,
    has_own_votes: bool = True,
    former_end: tuple[Term, Index] | None = None,
) -> str | None:
    """Replace ``directory``, which must not be open, with an empty one. Durable when it returns.
    Blocks.

    Args:
        fallback: used if term and vote are lost: a term in which the replica did not vote
            (:mod:`quorumlog.replication.group_list`). None: no such term is known.
        has_own_votes: False if ``directory`` is a copy, with the term and vote of another replica.
        former_end: term and index of a batch that is not before any that the replica has ever
            acknowledged, or None. It lets the replica grant full votes while it recovers.

    Returns:
        The path of the quarantined directory; None: there was none.

    Raises:
        Corrupt: term and vote are lost too. The replica cannot continue, because it could vote
            twice.
        StorageError: too many directories are quarantined already.
        OSError: a disk error. The next :func:`finish_replacement` completes what was decided.
    """
    hard_state = _hard_state_for(disk, directory, fallback, has_own_votes)
    if not disk.exists(directory):
        # Not `.new`: while the directory is missing, even an unfinished one would be renamed to it.
        begun = directory + _BEGUN_SUFFIX
        _create_directory(disk, begun, hard_state, ResyncMarker(now_ms, 0, reason, 0, former_end))
        _move_into_place(disk, begun, directory)
        return None
    kept = quarantined_directories(disk, directory)
    if len(kept) >= MAX_QUARANTINED:
        raise StorageError(
            f"{directory} is damaged, and so were {', '.join(kept)}: check the disk, remove those "
            "directories, and restart quorumlog"
        )
    number, target = next_quarantine(disk, directory)
    marker = ResyncMarker(now_ms, number, reason, 0, former_end)
    replace_directory(disk, directory, target, marker, hard_state)
    return target


def reinstate(disk: Disk, directory: str, quarantined: str, hard_state: HardState) -> None:
    """Exchange ``directory`` with one that was quarantined, which gets ``hard_state`` and stays
    marked as recovering. Durable when it returns. A crash may leave both quarantined."""
    path = f"{quarantined}/{HARD_STATE_NAME}"
    write_marker(disk, quarantined, ResyncMarker(0, 0, "it was quarantined"))
    with suppress(FileNotFoundError):
        disk.remove(path)
    with closing(HardStateFile(disk, path)) as file:
        file.save(hard_state)
    _, target = next_quarantine(disk, directory)
    disk.rename(directory, target)
    _move_into_place(disk, quarantined, directory)


def only_copy_advice(groups_directory: str, keys: "KeyRing | None") -> str:
    """The way out for the damaged only replica of a group in ``groups_directory``."""
    data_dir = parent_of(groups_directory)
    return (
        f"{ONLY_COPY}: stop all programs that use the directory, and run "
        f"{repair_command(data_dir, keys, '--yes')}. Without --yes, it only shows what would be "
        "lost, which you may restore from a backup"
    )


def replace_directory(
    disk: Disk,
    directory: str,
    target: str,
    marker: ResyncMarker,
    hard_state: HardState | None = None,
) -> None:
    """Rename ``directory`` to ``target``, which must not exist, and create a new one in its place.

    The new one has only ``marker``, and ``hard_state``; None: the term and vote in ``directory``.
    Raises as :func:`start_resync`.
    """
    if hard_state is None:
        hard_state = _load_hard_state(disk, directory)
    new = f"{directory}.new"
    _create_directory(disk, new, hard_state, marker)
    disk.rename(directory, target)
    disk.sync_directory(parent_of(directory))
    _move_into_place(disk, new, directory)


def _create_directory(disk: Disk, new: str, hard_state: HardState, marker: ResyncMarker) -> None:
    if disk.exists(new):
        disk.remove_directory(new)
        disk.sync_directory(parent_of(new))
    disk.make_directory(new)
    hard_state_file = HardStateFile(disk, f"{new}/{HARD_STATE_NAME}")
    try:
        hard_state_file.save(hard_state)
    finally:
        hard_state_file.close()
    write_marker(disk, new, marker)


def _move_into_place(disk: Disk, new: str, directory: str) -> None:
    disk.rename(new, directory)
    disk.sync_directory(parent_of(directory))


def finish_replacement(disk: Disk, directory: str) -> None:
    """Complete or undo a :func:`start_resync` that was interrupted. To be called before
    ``directory`` is created or opened."""
    new = f"{directory}.new"
    if not disk.exists(new):
        return
    if disk.exists(directory):
        disk.remove_directory(new)
    else:
        disk.rename(new, directory)
    disk.sync_directory(parent_of(directory))


def has_replica(disk: Disk, directory: str) -> bool:
    """Whether ``directory`` contains any file of a replica.

    The first segment exists before the group is listed (:mod:`quorumlog.replication.group_list`).
    So if a group is listed and this is False, its files or its directory were deleted.
    """
    if not disk.exists(directory):
        return False
    names = disk.list_directory(directory)
    return HARD_STATE_NAME in names or MARKER_NAME in names or bool(first_indexes_of(names))


def check_not_lost(disk: Disk, directory: str) -> None:
    """Raise Corrupt if a replica that has voted has lost its whole log.

    The log is created before the first vote is saved. So a log without a segment was deleted, and a
    crash cannot leave a single segment without a header. Also raised if a recovering replica has no
    term and vote.
    """
    names = disk.list_directory(directory)
    if MARKER_NAME in names:
        check_hard_state(disk, directory)
        return
    if HARD_STATE_NAME not in names or any(install_index_of(name) is not None for name in names):
        return
    firsts = first_indexes_of(names)
    if not firsts:
        raise Corrupt(directory, 0, "the segments of a log that was in use", "none")
    if len(firsts) == 1:
        _check_has_header(disk, f"{directory}/{segment_name(firsts[0])}")


def check_hard_state(disk: Disk, directory: str) -> None:
    """Raise Corrupt if the file of term and vote is missing. It is saved before the first batch."""
    path = f"{directory}/{HARD_STATE_NAME}"
    if not disk.exists(path):
        raise Corrupt(path, 0, "term and vote", "no file", VOTE_LOST)


def is_recovering(disk: Disk, directory: str) -> bool:
    return disk.exists(f"{directory}/{MARKER_NAME}")


def remove_marker(disk: Disk, directory: str) -> None:
    """Remove the marker: the replica has recovered. Durable when it returns. Blocks."""
    disk.remove(f"{directory}/{MARKER_NAME}")
    disk.sync_directory(directory)


def related_directories(disk: Disk, directory: str) -> list[str]:
    """The quarantined and unfinished directories of ``directory``."""
    made = (f"{directory}.new", directory + _BEGUN_SUFFIX)
    return [
        *quarantined_directories(disk, directory),
        *(path for path in made if disk.exists(path)),
    ]


def quarantined_directories(disk: Disk, directory: str) -> list[str]:
    """The quarantined directories of ``directory``, the oldest first."""
    parent = parent_of(directory)
    prefix = directory.rsplit("/", 1)[-1] + QUARANTINE_INFIX
    found = [
        f"{parent}/{name}"
        for name in disk.list_directory(parent)
        if name.startswith(prefix) and name.removeprefix(prefix).isdecimal()
    ]
    return sorted(found, key=_number_of)


def next_quarantine(disk: Disk, directory: str) -> tuple[int, str]:
    """The number and the path under which ``directory`` is quarantined next."""
    number = 1 + max(map(_number_of, quarantined_directories(disk, directory)), default=0)
    return number, f"{directory}{QUARANTINE_INFIX}{number}"


def write_marker(disk: Disk, directory: str, marker: ResyncMarker) -> None:
    """Write the marker into ``directory``. Durable when it returns."""
    file = disk.open(f"{directory}/{MARKER_NAME}", create=True)
    try:
        file.truncate(0)
        file.write_at(0, [marker.encode()])
        file.sync()
    finally:
        file.close()
    disk.sync_directory(directory)


def read_marker(disk: Disk, directory: str) -> ResyncMarker | None:
    """Read the marker; None if its content is damaged. The replica is recovering all the same.

    Raises:
        OSError: the marker does not exist, or cannot be read.
    """
    file = disk.open_readonly(f"{directory}/{MARKER_NAME}")
    try:
        raw = file.read_at(0, _START.size + _HEAD.size + _MAX_REASON_BYTES)
    finally:
        file.close()
    if len(raw) < _START.size + _HEAD.size:
        return None
    magic, crc = _START.unpack_from(raw)
    checked = raw[_START.size :]
    if magic != _MAGIC or crc != crc32c(checked):
        return None
    began_ms, number, length, settled_index = _HEAD.unpack_from(checked)
    reason = checked[_HEAD.size : _HEAD.size + length].decode(errors="replace")
    rest, former_end = checked[_HEAD.size + length :], None
    if len(rest) == _END.size:
        term, index = _END.unpack(rest)
        former_end = Term(term), Index(index)
    return ResyncMarker(began_ms, number, reason, settled_index, former_end)


def _check_has_header(disk: Disk, path: str) -> None:
    """Raise Corrupt if the segment at ``path`` has no header."""
    file = disk.open_readonly(path)
    try:
        decode_segment_header(file.read_at(0, DATA_START), path)
    finally:
        file.close()


def _hard_state_for(
    disk: Disk, directory: str, fallback: HardState | None, has_own_votes: bool
) -> HardState:
    """Term and vote in ``directory``, or ``fallback`` if they are lost. Raises Corrupt without
    either."""
    try:
        if not has_own_votes:
            path = f"{directory}/{HARD_STATE_NAME}"
            raise Corrupt(
                path, 0, "term and vote of this log", "another log's term and vote", VOTE_LOST
            )
        check_hard_state(disk, directory)
        return _load_hard_state(disk, directory)
    except Corrupt:
        if fallback is None:
            raise
        return fallback


def _load_hard_state(disk: Disk, directory: str) -> HardState:
    file = HardStateFile(disk, f"{directory}/{HARD_STATE_NAME}")
    try:
        return file.load()
    finally:
        file.close()


def _number_of(path: str) -> int:
    return int(path.rsplit("-", 1)[-1])
