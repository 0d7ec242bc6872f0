"""Deletes quarantined files as far as their group confirms them, and reports the rest.

A segment goes as soon as :mod:`.verdict` confirms all its batches, so a resync frees space as it
takes it. If the disk is too full to hold a segment twice, the segment is first split into small
ones. Of a segment with batches that the group lacks, only these are kept.

Nothing but the files is stored, so a restart continues where a crash has stopped.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ConfigError, InvariantViolation, QuorumlogError, StorageError
from quorumlog.log.segments.paths import first_indexes_of, parent_of
from quorumlog.replication.host import GroupHost
from quorumlog.replication.quarantine.folders import Folder, Source, find_folders
from quorumlog.replication.quarantine.groups import Groups
from quorumlog.types import RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.replication.quarantine.clearing import Clearing
    from quorumlog.replication.quarantine.splice import Splice
    from quorumlog.replication.replica import Replica

INTERVAL_S: Final = 5.0
"""The time between two calls. Without quarantined files, a call lists one directory."""

RESYNC_INTERVAL_S: Final = 0.05
"""The same while a resync takes space."""

MAX_WAIT_S: Final = 3600.0
"""Files that have waited this long without any progress count as staying."""

_log = get_logger(__name__)


class Remains(NamedTuple):
    """The quarantined files in a folder. ``reason`` says why they stay; empty: they are deleted
    once the replica has caught up."""

    folder: Folder
    files: int
    size_bytes: int
    reason: str
    has_segments: bool


class QuarantineReconciler:
    """Manages the quarantined files of one host. Call :meth:`reconcile` every few seconds, and
    when a replica begins to recover or the disk is short of space."""

    def __init__(self, host: GroupHost, groups: Groups, keys: "KeyRing | None") -> None:
        self.remains: Sequence[Remains] = ()
        """What the last call has left."""
        self._host = host
        self._groups = groups
        self._keys = keys
        self._directory = parent_of(host.path_of(RaftGroupId(0)))
        self._clearings: dict[Folder, Clearing] = {}
        self._has_looked = False

    async def run(self) -> None:
        """Call :meth:`reconcile` until this task is cancelled."""
        while True:
            wait_s = None
            with suppress(OSError):
                wait_s = await self.reconcile()
            await asyncio.sleep(wait_s or INTERVAL_S)

    async def reconcile(self) -> float | None:
        """Returns the time until the next call, if that is less than usual. Raises OSError."""
        await self._look()
        remains, is_resyncing = [], False
        for folder, clearing in tuple(self._clearings.items()):
            left = await self._clear(clearing)
            if left is None:
                self._clearings.pop(folder, None)
                continue
            remains.append(left)
            replica = None if folder.group is None else self._host.replicas.get(folder.group)
            if folder.source is Source.REPLICA and replica is not None and replica.core.recovering:
                is_resyncing |= replica.core.leader_id is not None
                if replica.core.leader_id is None and clearing.waited_s > INTERVAL_S:
                    # A recovery will ask what they have.
                    with suppress(StorageError, ConfigError, OSError):
                        await clearing.usable_segments()
        self.remains = remains
        return RESYNC_INTERVAL_S if is_resyncing else None

    async def groups_with_directories(self) -> set[RaftGroupId | None]:
        """The groups that have a quarantined directory now. Raises OSError."""
        await self._look()
        return {folder.group for folder in self._clearings if folder.source is Source.REPLICA}

    async def splice_for(self, replica: "Replica") -> "Splice | None":
        """How a recovery would continue the log of ``replica``. It reads the segments that no
        earlier call has read, so it may take long, and continues after a cancellation.

        Raises:
            QuorumlogError, OSError: the files cannot be read.
        """
        from quorumlog.replication.quarantine.splice import end_of, plan_splice

        segments = []
        for folder, clearing in tuple(self._clearings.items()):
            if folder.group == replica.group and folder.source is Source.REPLICA:
                segments += await clearing.usable_segments()
        if not segments:
            return None
        plan = partial(plan_splice, self._host.disk, segments, end_of(replica.log))
        return await self._host.executor.run(partial(plan, replica.core.term))

    async def _look(self) -> None:
        host = self._host
        find = partial(find_folders, host.disk, self._directory, in_replicas=not self._has_looked)
        folders = await host.executor.run(find)
        self._has_looked = True
        for folder in folders:
            if folder not in self._clearings:
                # Most nodes never need this code.
                from quorumlog.replication.quarantine.clearing import Clearing

                self._clearings[folder] = Clearing(host, self._groups, folder, self._keys)

    async def _clear(self, clearing: "Clearing") -> Remains | None:
        """None: nothing is left."""
        error = ""
        try:
            if not self._host.is_read_only:
                await clearing.run()
        except InvariantViolation:
            raise
        except (QuorumlogError, OSError) as failure:
            error = str(failure)
            _log.debug("quarantine_not_cleared", path=clearing.folder.path, error=error)
        listing = await clearing.list_files()
        if not listing.has_records and not (listing.sizes and clearing.is_whole_directory):
            return None
        reason = clearing.reason
        if not reason and clearing.waited_s > MAX_WAIT_S:
            reason = "no replica has confirmed them for an hour" + (f" ({error})" if error else "")
        sizes = listing.sizes.values()
        has_segments = bool(first_indexes_of(list(listing.segments)))
        left = Remains(clearing.folder, len(sizes), sum(sizes), reason, has_segments)
        if reason and not any(it.folder == left.folder and it.reason for it in self.remains):
            _log.warning(
                "quarantined_files_kept",
                path=left.folder.path,
                size_bytes=left.size_bytes,
                reason=reason,
            )
        return left
