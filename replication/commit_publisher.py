"""Writes the commit indexes of a node's replicas to its commit file, for other processes.

A commit only notes its replica here. A timer then writes one file for all of them, on the executor
and usually without a sync. So an idle node writes nothing, and no acknowledgement waits for this.
``log/replica/commit_file.py`` has the format, and says why the file may lag or be lost.
"""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from typing import Final

from quorumlog._base.ports import Disk, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import as_future
from quorumlog.log.replica.commit_file import commit_path_of, encode_commit, load_commits
from quorumlog.log.segments.paths import parent_of
from quorumlog.replication.replica import Replica
from quorumlog.types import RaftGroupId, Term

_DELAY_S: Final = 0.05
"""From a commit to the write."""
_DELAY_PER_GROUP_S: Final = 0.002
"""With many busy groups the delay is longer, up to ``_SLOW_DELAY_S``, so that their entries take
about a thousandth of the event loop's time."""
_SLOW_DELAY_S: Final = 1.0
"""The delay after an error, and if readers already know that the group has no other member."""

_log = get_logger(__name__)


class CommitPublisher:
    """The writer of the commit file for one directory of Raft groups. Called in the event loop."""

    def __init__(self, disk: Disk, groups_directory: str, executor: Executor) -> None:
        self._disk = disk
        self._groups_directory = groups_directory
        self._executor = executor
        self._is_started = False
        self._changed: dict[RaftGroupId, Replica] = {}
        self._entries: dict[RaftGroupId, bytes] = {}
        self._alone_terms: dict[RaftGroupId, Term] = {}
        """The groups whose entry says that they have no other member, with its term."""
        self._inherited: dict[RaftGroupId, bytes] | None = None
        """The entries of the last process. They count until their groups commit again."""
        self._delay_s = _DELAY_S
        self._timer: asyncio.TimerHandle | None = None
        self._timer_delay_s: float | None = None
        """The shortest delay that was requested since the last write began."""
        self._write: asyncio.Future[None] | None = None
        self._has_failed = False

    def start(self) -> None:
        """Publish from now on. For a node whose files other processes can read."""
        self._is_started = True

    def committed(self, replicas: Iterable[Replica]) -> None:
        """The commit indexes of ``replicas`` have advanced."""
        if not self._is_started:
            return
        delay_s, is_awaited = _SLOW_DELAY_S, False
        for replica in replicas:
            core = replica.core
            self._changed[replica.group] = replica
            if core.leadership is None or core.leadership.has_peers or not _is_alone(replica):
                is_awaited = True
            elif self._alone_terms.get(replica.group) != core.term:
                # At once, so that readers see even the first record as soon as it is acknowledged.
                delay_s = 0.0
        if is_awaited:
            delay_s = min(delay_s, self._delay_s)
        if self._timer_delay_s is None or delay_s < self._timer_delay_s:
            self._schedule(delay_s)

    def forget(self, group: RaftGroupId) -> None:
        """``group`` was deleted. The next write drops its entry."""
        self._changed.pop(group, None)
        self._entries.pop(group, None)
        self._alone_terms.pop(group, None)

    async def close(self) -> None:
        """Stop. A replica that closes stores its commit index in its mark."""
        self._is_started = False
        if self._timer is not None:
            self._timer.cancel()
        if self._write is not None:
            await asyncio.wait([self._write])

    def _schedule(self, delay_s: float) -> None:
        self._timer_delay_s = delay_s
        if self._timer is not None:
            self._timer.cancel()
        if self._write is None:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._begin_write)

    def _begin_write(self) -> None:
        self._timer = self._timer_delay_s = None
        changed, self._changed = self._changed, {}
        self._delay_s = max(_DELAY_S, len(changed) * _DELAY_PER_GROUP_S)
        needs_sync = self._has_failed
        for group, replica in changed.items():
            core, term = replica.core, replica.log.end.last_term
            is_alone = core.leadership is not None and _is_alone(replica)
            self._entries[group] = encode_commit(group, core.commit_index, term, is_alone)
            if not is_alone:
                self._alone_terms.pop(group, None)
            elif self._alone_terms.get(group) != term:
                self._alone_terms[group] = term
                # This entry covers the whole term, also after a power failure.
                needs_sync = True
        store = partial(self._store, self._entries.copy(), needs_sync)
        self._write = as_future(self._executor.run(store))
        self._write.add_done_callback(self._written)

    def _written(self, write: "asyncio.Future[None]") -> None:
        self._write = None
        if write.cancelled():
            return
        error = write.exception()
        if error is not None and not self._has_failed:
            _log.warning("commit_file_not_written", error=str(error), effect="`follow` lags")
        self._has_failed = error is not None
        delay_s, self._timer_delay_s = self._timer_delay_s, None
        if self._has_failed:
            delay_s = _SLOW_DELAY_S
        if delay_s is not None and self._is_started:
            self._schedule(delay_s)

    def _store(self, entries: dict[RaftGroupId, bytes], needs_sync: bool) -> None:
        """Blocks. Raises OSError."""
        disk, groups = self._disk, self._groups_directory
        if self._inherited is None:
            self._inherited = {
                each.group: encode_commit(*each)
                for each in load_commits(disk, groups)
                if disk.exists(f"{groups}/{each.group}")
            }
        raw = b"".join((self._inherited | entries).values())
        path = commit_path_of(groups)
        with closing(disk.open(path, create=True)) as file:
            file.write_at(0, [raw])
            if file.size_bytes() > len(raw):
                file.truncate(len(raw))
            if needs_sync:
                file.sync()
                disk.sync_directory(parent_of(path))


def _is_alone(replica: Replica) -> bool:
    """Whether this node leads the group, and its committed configuration has no other member."""
    core = replica.core
    leadership = core.leadership
    if leadership is None or leadership.has_peers:
        return False
    return core.members_index <= core.commit_index
