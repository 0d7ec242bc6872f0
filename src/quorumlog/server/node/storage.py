"""The data directory of a node. Only one process can use it at a time.

- ``node.lock``: the lock. It is a directory, so that release 0.1 cannot take it
- ``node.json``: the identity
- ``claim.json``: only if the node has given way to another cluster (``joining/claims.py``)
- ``groups/<group>/``: the log of each Raft group
- ``groups.list``: all Raft groups that the node has ever had
- ``groups.committed``: how far each Raft group is committed, for programs that read the files
- ``groups.journal/``: the newest batches of all groups, until their segments have them
- ``has-used-object-storage``: an empty file, since the first start with a bucket
- ``workers/<number>/``: the same for each further worker

Worker 0 uses the directory itself, and each *further worker* opens its own folder as a data
directory. So does a member of a ``Replicated`` state machine with the directory that the program
gives it. These two pass a ``prefix`` for their ids. For all other nodes it is empty.
"""

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import replace
from typing import Self

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import SystemClock, ThreadExecutor
from quorumlog.errors import Corrupt, DiskFull, LogLocked, OwnedByNode, UnusableDirectory
from quorumlog.log.hard_state import read_hard_state
from quorumlog.log.ownership import HARD_STATE_NAME, check_not_owned
from quorumlog.log.segments.disk_errors import is_full
from quorumlog.log.segments.paths import MANIFEST_NAME, first_indexes_of, parent_of
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME, NODE_LOCK_NAME
from quorumlog.protocol.workers import is_further_worker
from quorumlog.replication.group_list import GroupList, list_path_of
from quorumlog.server.node.identity import Identity, IdentityFile, random_id
from quorumlog.types import METADATA_GROUP

_log = get_logger(__name__)

_INNER_LOCK = "lock"
"""The file in the directory ``node.lock``. It is locked too, because a network file system does not
show the lock of a directory to other machines."""
_USE_ANOTHER = "use another directory (the `--data-dir` of a server)"
_NO_DIRECTORY = (FileExistsError, NotADirectoryError)
_BUCKET_MARKER = "has-used-object-storage"


def has_used_bucket(disk: Disk, path: str) -> bool:
    """Whether the node in ``path`` has ever run with object storage, in release 0.4 or later.
    Without keys, nothing else tells whether old records were uploaded or deleted."""
    return disk.exists(f"{path}/{_BUCKET_MARKER}")


def mark_bucket_used(disk: Disk, path: str) -> None:
    """Record that the node in ``path`` runs with object storage. If the disk is full, the next
    start tries again."""
    if not has_used_bucket(disk, path):
        with suppress(OSError):
            disk.open(f"{path}/{_BUCKET_MARKER}", create=True).close()
            disk.sync_directory(path)


class DataDirectory:
    """A data directory whose lock this process holds. :meth:`open` returns one.

    Attributes:
        groups: the path of the folder that has the logs of all Raft groups.
        identity: the present content of ``node.json``.
    """

    def __init__(
        self, disk: Disk, path: str, locks: ExitStack, prefix: str, new_id: Callable[[], str]
    ) -> None:
        self.groups = f"{path}/{GROUPS_NAME}"
        self._disk = disk
        self._locks = locks
        self._file = IdentityFile(disk, path, prefix, new_id)
        self.identity: Identity = self._file.load_or_create()
        # Only the members of a `Replicated` have a dot in their ids, after their name.
        group_node, _, _ = self.identity.node_id.rpartition(".")
        if group_node and not prefix:
            raise UnusableDirectory(
                f"{path} belongs to member {group_node!r} of a quorumlog.Replicated state "
                f"machine: {_USE_ANOTHER}"
            )
        is_own = bool(prefix) and self.identity.node_id.startswith(prefix)
        if is_further_worker(prefix or self.identity.node_id) and not is_own:
            raise UnusableDirectory(
                f"{path} belongs to {self.identity.node_id}, and a worker runs only in its place "
                "in the data directory of its node: move the directory back"
            )
        if self.identity.cluster_id and not disk.exists(self.groups):
            # The node has voted, and could vote twice in the same term.
            raise UnusableDirectory(
                f"{path} has an identity ({self.identity.node_id}) and no logs: its folder groups "
                "is missing. In a cluster, a node that lost its data must not rejoin with its old "
                "id: start it with an empty directory as a new node, and remove the old node. If "
                "this was the only copy, restore it from a backup"
            )
        disk.make_directory(self.groups)
        self._ensure_group_list(disk)

    @classmethod
    def open(
        cls, disk: Disk, path: str, prefix: str = "", new_id: Callable[[], str] = random_id
    ) -> Self:
        """Lock the directory, and create it if it is missing. This blocks.

        Args:
            prefix: the beginning of the id of a new node. ``new_id`` returns the rest.

        Raises:
            LogLocked: another process uses the directory.
            UnusableDirectory, DiskFull, Corrupt.
        """
        _check_is_for_a_node(disk, path)
        lock_path = f"{path}/{NODE_LOCK_NAME}"
        with ExitStack() as undo:
            locks = undo.enter_context(ExitStack())
            try:
                disk.make_directory(path)
                _lock(disk, lock_path, locks)
                if not prefix and not disk.exists(f"{lock_path}/{_INNER_LOCK}"):
                    _shut_out_release_0_1(disk, lock_path, locks)
                data = cls(disk, path, locks, prefix, new_id)
            except BlockingIOError as error:
                raise LogLocked(
                    f"{path} is in use by another quorumlog process: stop that one, or the "
                    f"programs that have connected to it with file:, or {_USE_ANOTHER}"
                ) from error
            except OSError as error:
                raise unusable(path, error) from error
            undo.pop_all()
        return data

    def save(self, identity: Identity) -> None:
        """Store ``identity`` durably. This blocks."""
        self._file.save(identity)
        self.identity = identity

    def note_start(self, now_ms: int) -> None:
        """Call this before the node opens its logs (``restored.py``). This blocks."""
        path = parent_of(self.groups)
        if not _lacks_vote(self._disk, path):
            return
        from quorumlog.server.node.restored import note_first_start

        try:
            note_first_start(self._disk, path, now_ms)
        except OSError as error:
            raise unusable(path, error) from error

    def _ensure_group_list(self, disk: Disk) -> None:
        """Create the list of Raft groups if it is missing.

        Older releases had no such list. Their nodes begin one with the present Raft groups,
        because earlier losses are unknown. If a node had a list and lost it, the new list is marked
        as incomplete.

        The list tells a Raft group whose folder was lost from a new one. A replica that took itself
        for new could vote twice in one term.
        """
        if not self.identity.lists_groups:
            GroupList(disk, self.groups).rebuild(is_complete=True)
            self.identity = replace(self.identity, lists_groups=True)
            self._file.save(self.identity)
        elif not disk.exists(list_path_of(self.groups)):
            _log.error("group_list_lost", path=list_path_of(self.groups), error="no file")
            GroupList(disk, self.groups).rebuild(is_complete=False)

    def release(self) -> None:
        self._locks.close()


def _lock(disk: Disk, path: str, locks: ExitStack) -> None:
    locks.callback(disk.lock(path).release)
    if disk.exists(inner := f"{path}/{_INNER_LOCK}"):
        locks.callback(disk.lock(inner).release)


def _shut_out_release_0_1(disk: Disk, path: str, locks: ExitStack) -> None:
    """Turn the lock at ``path`` into a directory, and take it again.

    Release 0.1 would drop the settings of topics that it does not know, and releases 0.1 and 0.2
    read the same ``node.json``. The file is moved, not removed: another process may have opened it.
    """
    draft = f"{path}.new"
    try:
        disk.make_directory(draft)
        disk.rename(path, f"{draft}/{_INNER_LOCK}")
        disk.sync_directory(draft)
        with suppress(NotADirectoryError):  # another process has just created its lock
            disk.rename(draft, path)
        disk.sync_directory(parent_of(path))
    except OSError as error:
        if not is_full(error):
            raise
        # The node has to run to free space. The next start tries again.
        _log.warning("directory_not_marked", path=path, error=str(error))
    locks.close()
    _lock(disk, path, locks)


async def hold_directory(
    stack: AsyncExitStack,
    disk: Disk,
    executors: Sequence[ThreadExecutor],
    path: str,
    prefix: str = "",
    new_id: Callable[[], str] = random_id,
) -> DataDirectory:
    """Open the data directory with the first of ``executors``, and keep it until ``stack`` is
    closed.

    The stack closes all executors before it releases the lock. So everything that a thread has
    begun to write is written before another process can have the lock. Arguments and errors are
    those of :meth:`DataDirectory.open`.
    """
    from quorumlog._base.runtime.pinned_disk import PinnedDisk  # only nodes with a network get here

    def open_directory() -> DataDirectory:
        # The real path, because a symbolic link that is changed later must not split the data.
        real = os.path.realpath(path)
        check_is_no_backup(disk, real)
        return DataDirectory.open(disk, real, prefix, new_id)

    data = await finish(executors[0].run(open_directory), lambda data: stack.callback(data.release))
    for each in executors:
        stack.callback(each.close)
    now_ms = SystemClock().wall_ms()
    await executors[0].run(lambda: data.note_start(now_ms))
    if isinstance(disk, PinnedDisk):
        await executors[0].run(lambda: disk.pin(os.path.dirname(data.groups)))
    return data


def check_is_no_backup(disk: Disk, path: str) -> None:
    """Raise UnusableDirectory if a node that starts in ``path`` would change a backup."""
    if disk.exists(f"{path}/{MANIFEST_NAME}") or _lacks_vote(disk, path):
        from quorumlog.server.node.restored import refuse_backup

        refuse_backup(disk, path)


def _lacks_vote(disk: Disk, path: str) -> bool:
    """Whether the directory has metadata, and may never have been started. Other starts are faster
    without the imports of ``restored.py``."""
    with suppress(OSError, Corrupt):
        state, _ = read_hard_state(disk, f"{path}/{GROUPS_NAME}/{METADATA_GROUP}/{HARD_STATE_NAME}")
        return state.vote is None
    return False


def _check_is_for_a_node(disk: Disk, path: str) -> None:
    """Raise UnusableDirectory if a new node would mix its files with those of a log or of another
    node."""
    names: list[str] = []
    with suppress(OSError):
        names = disk.list_directory(path)
    if IDENTITY_NAME in names:
        return
    if first_indexes_of(names):
        raise UnusableDirectory(
            f"{path} is the directory of a log: {_USE_ANOTHER}. "
            "`quorumlog import` brings the log into such a directory"
        )
    try:
        check_not_owned(disk, path)
    except OwnedByNode as error:
        raise UnusableDirectory(
            f"{path} belongs to another data directory: {_USE_ANOTHER}"
        ) from error


def disk_full(path: str) -> DiskFull:
    return DiskFull(f"the disk of {path} is full: free some space, then try again")


def unusable(path: str, error: OSError) -> UnusableDirectory | DiskFull:
    """Convert an ``OSError`` of the data directory."""
    if error.errno == errno.ENOSPC:
        return disk_full(path)
    reason = "it is not a directory" if isinstance(error, _NO_DIRECTORY) else error.strerror
    return UnusableDirectory(
        f"{path} cannot be used ({reason}): {_USE_ANOTHER}, or give this user write permission"
    )
