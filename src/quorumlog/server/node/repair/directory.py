"""Finds the logs that ``quorumlog log repair`` is given, and chooses the repair of each."""

import os
from collections.abc import Iterator
from contextlib import suppress

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import StorageError, UnusableDirectory
from quorumlog.log.inspection.find_logs import find_logs
from quorumlog.log.inspection.repair import RepairReport, plan, repair
from quorumlog.log.journal.beside_node import place_of
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.replication.group_list import groups_in
from quorumlog.replication.journal.repair import JournalRepair
from quorumlog.server.node.repair.replica import ReplicaRepair
from quorumlog.server.node.repair.stopped_node import StoppedNode, nodes_of
from quorumlog.types import RaftGroupId


class DirectoryRepair:
    """The repair of all logs in or below one directory. All calls block.

    Attributes:
        paths: the logs, including the replicas that a node has lost entirely. Repair them in this
            order, in which the metadata of a node comes before its partitions.
        missing: those among them that have no files.
    """

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        keys: KeyRing | None,
        directory: str,
        *,
        is_last_resort: bool = False,
    ) -> None:
        """Raises UnusableDirectory: ``directory`` cannot be read, or there is no log."""
        self._disk = disk
        self._clock = clock
        self._keys = keys
        self._is_last_resort = is_last_resort
        self._replicas: dict[str, tuple[StoppedNode, RaftGroupId]] = {}
        """By the real path."""
        no_log = None
        try:
            found = find_logs(disk, directory)
        except UnusableDirectory as error:
            found, no_log = [], error
        missing: list[str] = []
        for node in nodes_of(disk, directory, found, keys):
            missing += self._add_replicas(node, directory)
        known = set(map(os.path.realpath, found))
        self.missing = [path for path in missing if os.path.realpath(path) not in known]
        self.paths = sorted([*found, *self.missing], key=os.path.normpath)
        if no_log is not None and not self.paths:
            raise no_log

    def repair_log(self, path: str, *, is_done: bool) -> RepairReport:
        """Repair one of ``paths``, or only plan that. Raises as :class:`ReplicaRepair`."""
        disk, clock, keys = self._disk, self._clock, self._keys
        replica = self._replicas.get(os.path.realpath(path))
        if replica is not None:
            work = ReplicaRepair(disk, clock, keys, *replica, is_last_resort=self._is_last_resort)
            return work.run() if is_done else work.plan()
        if is_done:
            return repair(disk, path, clock, keys)
        made = plan(disk, path, clock, keys)
        return RepairReport(path, made.actions, made.refusals, made.is_partial)

    def repair_journals(self, *, is_done: bool) -> Iterator[RepairReport]:
        """Yield a report for each lost journal of the replicas in ``paths``."""
        places = [place_of(self._disk, path) for path in self.paths]
        for groups in sorted({place.groups for place in places if place is not None}):
            work = JournalRepair(self._disk, groups, self._clock, self._keys)
            try:
                report = work.run() if is_done else work.plan()
            except StorageError as error:
                report = RepairReport(groups, error=str(error))
            if report.actions or report.refusals or report.error:
                yield report

    def _add_replicas(self, node: StoppedNode, directory: str) -> list[str]:
        """Return the paths of those in ``directory`` that have no files any more."""
        missing: list[RaftGroupId] = []
        # Without its identity, the logs of a node are repaired as replicas that may have peers.
        with suppress(StorageError, OSError):
            if node.identity.cluster_id:
                self._add(node, groups_in(self._disk, node.groups))
                missing = node.missing_groups()
        self._add(node, missing)
        inside = f"{os.path.abspath(directory)}/"
        paths = map(node.path_of, missing)
        return [path for path in paths if f"{os.path.abspath(path)}/".startswith(inside)]

    def _add(self, node: StoppedNode, groups: list[RaftGroupId]) -> None:
        for group in groups:
            self._replicas[os.path.realpath(node.path_of(group))] = node, group
