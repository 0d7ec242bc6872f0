"""The owner of a log: a program that uses ``quorumlog.open``, or a node that has it as a replica.

An embedded log locks the file ``lock`` in its directory. A node may have thousands of logs, and
each lock needs a file descriptor. So a node locks only its data directory (``node.lock``). In the
directory of each replica, ``lock`` is a *directory*. No release of ``quorumlog.open`` can lock
that, whether the node is running or not. It contains an empty directory ``group-<group>-of-<node
id>`` that names the replica. This identifies a replica that was copied from another node, cluster
or group.

If ``lock`` in the directory of a replica is a *file*, release 0.1 created it: either
``quorumlog.open``, which writes its process id, or ``quorumlog log repair``, which leaves the file
empty.
"""

import os
from typing import Final

from quorumlog._base.ports import Disk, Lock
from quorumlog.errors import ForeignLog, LogLocked, OwnedByNode
from quorumlog.log.format.batch import Kind
from quorumlog.log.log import Log
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.paths import LOCK_NAME, first_indexes_of, parent_of
from quorumlog.log.state_snapshot import snapshot_index_of
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME
from quorumlog.types import NodeId, RaftGroupId

HARD_STATE_NAME: Final = "hard-state"
RECOVERING_NAME: Final = "recovering"
"""Exists while a replica that lost its log may not vote."""

_MAX_SIGNATURE_BYTES: Final = 20


def check_not_owned(disk: Disk, directory: str) -> None:
    """Raise OwnedByNode if ``directory`` belongs to a node, or to a node of a replicated state
    machine.

    These are its data directory, everything in ``groups``, and each replica anywhere. A copy of a
    replica cannot be distinguished from a replica. A log that release 0.1 created next to the files
    of a node can be opened.

    Args:
        directory: a path without symbolic links. It need not exist.
    """
    names = _names_in(disk, directory)
    if _is_replica(disk, directory, names):
        raise OwnedByNode(
            f"{directory} is a replica of a quorumlog node, and only that node may write to it: "
            "read it with quorumlog.follow, or open another directory"
        )
    owner = directory if IDENTITY_NAME in names and not first_indexes_of(names) else None
    path = directory
    while owner is None and path not in ("/", "."):
        parent = parent_of(path)
        is_groups = path.rpartition("/")[2] == GROUPS_NAME
        if is_groups and disk.exists(f"{parent}/{IDENTITY_NAME}"):
            owner = parent
        path = parent
    if owner is not None:
        raise OwnedByNode(
            f"{directory} belongs to the quorumlog node with the data directory {owner}, and only "
            f"that node may write to it: read the logs in {owner}/{GROUPS_NAME} with "
            "quorumlog.follow, or open another directory"
        )


def node_of(directory: str) -> str | None:
    """The directory of the node, or of its backup, that has a replica at this place. None: it is
    the place of an embedded log. ``directory`` has no symbolic links."""
    parent, _, group = directory.rpartition("/")
    node, _, groups = parent.rpartition("/")
    return node if groups == GROUPS_NAME and group.isdigit() else None


def node_through_links(directory: str) -> str | None:
    """As :func:`node_of`, for a path that may have symbolic links. The directory ``groups`` of a
    node may itself be a link to another disk."""
    return node_of(os.path.realpath(directory)) or node_of(os.path.abspath(directory))


def is_replica(disk: Disk, directory: str) -> bool:
    """Whether ``directory`` is a replica of a node, or a copy with all its files."""
    return _is_replica(disk, directory, _names_in(disk, directory))


def is_member(disk: Disk, directory: str) -> bool:
    """As :func:`is_replica`, but not for a backup. A new leader may replace the last batches."""
    return _is_member(disk, directory, _names_in(disk, directory))


def was_embedded(disk: Disk, directory: str) -> bool:
    """Whether ``quorumlog.open`` or a repair has had the log, so that no node continues it."""
    names = _names_in(disk, directory)
    return LOCK_NAME in names and not _is_replica(disk, directory, names)


def _names_in(disk: Disk, directory: str) -> list[str]:
    try:
        return disk.list_directory(directory)
    except OSError as error:
        if is_interruption(error):
            raise
        return []


def _is_replica(disk: Disk, directory: str, names: list[str]) -> bool:
    has_snapshot = any(snapshot_index_of(name) is not None for name in names)
    return has_snapshot or _is_member(disk, directory, names)


def _is_member(disk: Disk, directory: str, names: list[str]) -> bool:
    if HARD_STATE_NAME in names or RECOVERING_NAME in names:
        return True
    return LOCK_NAME in names and _owners_in(disk, directory) is not None


def _owners_in(disk: Disk, directory: str) -> list[str] | None:
    """The replicas that are named in ``directory``, or None if ``lock`` is a file."""
    try:
        return disk.list_directory(f"{directory}/{LOCK_NAME}")
    except FileNotFoundError:
        return []
    except NotADirectoryError:
        return None


class ReplicaOwner:
    """Claims the directory of the replica of ``group`` on node ``node_id`` before its log is
    opened.

    All calls block.
    """

    def __init__(self, disk: Disk, directory: str, group: RaftGroupId, node_id: NodeId) -> None:
        self._disk = disk
        self._directory = directory
        self._path = f"{directory}/{LOCK_NAME}"
        self._name = f"group-{group}-of-{node_id}"

    def is_copy(self) -> bool:
        """Whether the directory names another replica, so that it must be a copy."""
        return bool(self._others())

    def take(self, *, marks_later: bool = False) -> Lock | None:
        """Prevent ``quorumlog.open`` from using the directory, which exists.

        With ``marks_later``, call :meth:`mark` once the log is open. Until then, a log of release
        0.1 must still look like one (:func:`~quorumlog.log.opening.completeness.check_start`).

        Returns:
            None. Or a lock, if ``quorumlog.open`` of release 0.1 has used the directory: then open
                the log and call :meth:`take_over`.

        Raises:
            ForeignLog: the directory is a copy of another replica.
            LogLocked: a program has the log open.
            OSError
        """
        others = self._others()
        if others is None:
            return self._take_file()
        if others:
            raise self._foreign(f"a copy of {', '.join(others)}")
        if not marks_later:
            self.mark()
        return None

    def take_over(self, lock: Lock, log: Log) -> None:
        """Take over a log that ``quorumlog.open`` of release 0.1 has opened, if it has only read.

        Batches that it appended would have the same index and term as different batches of the
        other replicas. They have no producer, while most batches of the clients of a cluster have
        one.

        Raises:
            ForeignLog: it has, or may have, appended records.
        """
        for header in log.headers(log.start_index):
            if header.kind is Kind.RECORDS and not header.producer_id:
                found = (
                    f"records, from offset {header.base_offset} on, that quorumlog.open may have "
                    "appended"
                )
                raise self._foreign(found)
        self._replace_file(lock)

    def _others(self) -> list[str] | None:
        owners = _owners_in(self._disk, self._directory)
        return None if owners is None else [each for each in owners if each != self._name]

    def _take_file(self) -> Lock | None:
        try:
            lock = self._disk.lock(self._path)
        except BlockingIOError as error:
            raise LogLocked(
                f"{self._directory} is open in another process, which used quorumlog.open: close "
                "it there, then try again"
            ) from error
        try:
            file = self._disk.open_readonly(self._path)
            try:
                is_signed = bool(file.read_at(0, _MAX_SIGNATURE_BYTES).strip())
            finally:
                file.close()
            if is_signed:
                return lock
            self._replace_file(lock)
        except BaseException:
            lock.release()
            raise
        return None

    def _replace_file(self, lock: Lock) -> None:
        self._disk.remove(self._path)
        self.mark()
        lock.release()

    def mark(self) -> None:
        """Name the replica in its directory.

        On a full disk, the replica is opened without it, because it may have to delete records to
        free space. The next open tries again.
        """
        try:
            self._disk.make_directory(f"{self._path}/{self._name}")
        except OSError as error:
            # Not at the top of the file, because embedded logs import this module too, and start
            # faster without `logging`.
            from quorumlog._base.runtime.logger import get_logger

            get_logger(__name__).warning("replica_not_marked", path=self._path, error=str(error))

    def _foreign(self, found: str) -> ForeignLog:
        return ForeignLog(self._directory, 0, f"only what {self._name} wrote", found)
