"""Tells from the manifests of backups which copy of each partition to use, and how far to trust it.

A restore gets the backups of several nodes. Each has copies of only that node's replicas, and a
follower may have been behind. So :class:`Backups` takes the newest copy of each Raft group. It
reads no log.

A *move* is a reassignment of a partition to other nodes.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from quorumlog.backups.manifest import NodeManifest
from quorumlog.errors import UnusableDirectory
from quorumlog.log.backup.left_out import LeftOut, lost_from_backup
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_NO_LIMIT: Final = 1 << 64
"""Above all offsets and numbers of Raft groups. It is used where a manifest does not tell."""


class Copy(NamedTuple):
    """The copy of one log in the backup of a node.

    Copies compare as Raft compares logs, by the last term and then the last index, because these
    are the first fields. So the greatest copy is the newest.

    Attributes:
        point_ms: the backup has all batches that its node had at this time. 0: it is not known.
            The earliest one among the copies is the time at which a restore tries to end all logs.
        point_index: the node had at least the batches through this one at that time.
        created_ms: the end of the backup.
        had_bucket: whether its node may have used object storage.
    """

    last_term: int
    last_index: int
    point_ms: int
    created_ms: int
    point_index: int
    path: str
    start_offset: int
    had_bucket: bool
    end_offset: int

    def lost_in(self, name: str, copied: CopiedLog) -> list[LeftOut]:
        """The records that the manifest names, and that a restore has not found in the files."""
        found = range(copied.start_offset, copied.end_offset)
        return lost_from_backup(name, range(self.start_offset, self.end_offset), found)


class Backups:
    """The backups of nodes of one cluster that a restore was given.

    Attributes:
        newest: the newest copy of each Raft group.
        started_ms: the start of the first backup.
        gap: names the first and the last backup, if they are a minute or more apart. A restore
            that has gone back in time adds this text to its advice.
    """

    are_of_leaders = False
    """Whether each copy has all batches that were committed at its time."""
    behind: frozenset[RaftGroupId] = frozenset()
    """The Raft groups whose copies may be much older than their backup. A restore does not shorten
    other logs to agree with them."""

    def __init__(self, manifests: Mapping[str, NodeManifest]) -> None:
        """``manifests`` are by the directories of the backups. Raises UnusableDirectory."""
        self.paths = list(manifests)
        self._manifests = manifests
        clusters = {manifest.cluster_id: path for path, manifest in manifests.items()}
        if len(clusters) > 1:
            raise UnusableDirectory(
                f"{', '.join(clusters.values())} are backups of different clusters: restore the "
                "backups of one cluster"
            )
        by_time = sorted(manifests, key=lambda path: manifests[path].created_ms)
        self._by_node = {manifests[path].node_id: manifests[path] for path in by_time}
        """The newest manifest of each node."""
        first, last = by_time[0], by_time[-1]
        self.cluster_id = manifests[first].cluster_id
        minutes = (manifests[last].created_ms - manifests[first].created_ms) // 60_000
        self.gap = f"{first} is {minutes:,} min older than {last}" if minutes else ""
        self.started_ms = min(each.started_ms for each in self._by_node.values())
        self._next_groups = {
            node: max([*each.logs, *each.skipped], default=0) + 1
            for node, each in self._by_node.items()
            if each.skipped is not None
        }
        """For each node, the number above all Raft groups that it had at its backup, if that is
        known. A node creates them in the order of their numbers, so any higher one is newer than
        the backup."""
        self.newest: dict[RaftGroupId, Copy] = {}
        for path, manifest in manifests.items():
            for group, log in manifest.logs.items():
                copy = Copy(
                    last_term=log.last_term,
                    last_index=log.last_index,
                    point_ms=manifest.point_ms,
                    created_ms=manifest.created_ms,
                    point_index=log.last_index if log.point_index is None else log.point_index,
                    path=f"{path}/{GROUPS_NAME}/{group}",
                    start_offset=log.offsets.start,
                    had_bucket=manifest.had_bucket,
                    end_offset=log.offsets.stop,
                )
                self.newest[group] = max(self.newest.get(group, copy), copy)

    def created_ms(self, groups: Iterable[RaftGroupId]) -> int:
        """The end of the oldest backup that supplies the metadata or one of ``groups``."""
        used = self.newest.keys() & {METADATA_GROUP, *groups}
        return min(self.newest[group].created_ms for group in used)

    def is_new(self, partition: PartitionInfo) -> bool:
        """Whether a partition without a copy was created after the backups of its nodes.

        If so, a restore creates it as an empty partition. Otherwise its records are missing.
        """
        # A partition that has moved may be old, although its present nodes did not have it.
        if partition.reassignment_index or partition.config_index:
            return False
        return all(
            self._next_groups.get(node, _NO_LIMIT) <= partition.group for node in partition.holders
        )

    def has_only_partial_copies(
        self, partition: PartitionInfo, metadata_in: Callable[[str], MetadataState]
    ) -> bool:
        """Whether all nodes with a copy of ``partition`` were still receiving it from a move.

        Such a *partial* copy may be far behind, so a restore refuses it without
        ``--allow-missing``.

        Args:
            partition: as the newest metadata has it. It must have a copy.
            metadata_in: reads the copy of the metadata's log in a directory.
        """
        # `config_index` is the index in the partition's log by which the last move was complete.
        # `pending_replicas` is empty unless a move is in progress.
        is_older_than_move = self.newest[partition.group].last_index < partition.config_index
        if not partition.pending_replicas and not is_older_than_move:
            return False
        for path, manifest in self._manifests.items():
            if partition.group not in manifest.logs:
                continue
            # The move may have ended between this backup and the newest one.
            then: PartitionInfo | None = partition
            if METADATA_GROUP in manifest.logs:
                then = metadata_in(f"{path}/{GROUPS_NAME}/{METADATA_GROUP}").group(partition.group)
            if then is None or manifest.node_id in then.replicas:
                return False
        return True

    def majority_end(self, partition: PartitionInfo) -> int:
        """Return the offset up to which a majority of the replicas had the records when they were
        copied. A later leader may have replaced the records after it. A replica without a backup
        counts as having all.

        A restore trusts a copy up to this offset, or further if the log shows that more was
        committed. Later records are not removed for that reason. But a batch that refers to them,
        such as a checkpoint, counts as referring to missing records (``Outline.trusted_end``).
        """
        if partition.pending_replicas:
            return _NO_LIMIT
        ends = []
        for node in partition.replicas:
            manifest = self._by_node.get(node)
            log = None if manifest is None else manifest.logs.get(partition.group)
            ends.append(_NO_LIMIT if log is None or log.end_offset is None else log.end_offset)
        # This end and the greater ones are a majority: 2 of 3, or 3 of 4.
        return sorted(ends)[(len(ends) - 1) // 2]

    def complete_ms(self, partition: PartitionInfo) -> int:
        """Return a time before which the newest copy of ``partition`` has all that was committed,
        by the clock of one of its nodes. 0: none is known.

        Each committed batch is on a majority of the replicas. So it is in one of the copies of any
        other majority, if these were all taken later. An only replica is such a majority.
        """
        if partition.pending_replicas:
            return 0
        times_ms = sorted(self._complete_ms_on(node, partition) for node in partition.replicas)
        return times_ms[(len(times_ms) - 1) // 2]

    def _complete_ms_on(self, node: NodeId, partition: PartitionInfo) -> int:
        """A time before which the copy from ``node`` has all that its replica had, or 0."""
        manifest = self._by_node.get(node)
        if manifest is None or partition.group in (manifest.skipped or ()):
            return 0
        log = manifest.logs.get(partition.group)
        # A copy from before the last move may be that of a replica which was still empty.
        if log is None or log.last_index < partition.config_index:
            return 0
        return _NO_LIMIT if manifest.is_final else manifest.point_ms
