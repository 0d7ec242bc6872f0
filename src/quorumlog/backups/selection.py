"""Tells from the manifests of backups which copy of each partition to use, and how far to trust it.

A restore gets the backups of several nodes. Each has copies of only that node's replicas, and a
follower may have been behind. So :class:`Backups` takes the newest copy of each Raft group. It
reads no log.

docs/reference/format.md describes the manifest. Those of release 0.2 lack some fields.

A *manifest* is the JSON file in which the backup of a node describes its copies. A *move* is a
reassignment of a partition to other nodes. ``recovery.py`` uses this module too, with manifests
that it makes from the directories of the surviving node.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog.backups.contents import had_bucket, manifest_of
from quorumlog.errors import UnusableDirectory
from quorumlog.log.backup.left_out import LeftOut, lost_from_backup
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, RaftGroupId

_UNKNOWN_DURATION_MS: Final = 3_600_000
"""How long a backup is assumed to have taken if its manifest has only its end."""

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

    def __init__(
        self,
        disk: Disk,
        paths: Sequence[str],
        read_manifest: Callable[[Disk, str], Mapping[str, Any]] = manifest_of,
    ) -> None:
        """Raises UnusableDirectory."""
        self.paths = paths
        manifests = self._manifests = {path: read_manifest(disk, path) for path in paths}
        clusters = {manifest["cluster_id"]: path for path, manifest in manifests.items()}
        if len(clusters) > 1:
            raise UnusableDirectory(
                f"{', '.join(clusters.values())} are backups of different clusters: restore the "
                "backups of one cluster"
            )
        by_time = sorted(manifests, key=lambda path: manifests[path]["created_ms"])
        self._by_node: dict[str, Mapping[str, Any]] = {
            manifests[path]["node_id"]: manifests[path] for path in by_time
        }
        """The newest manifest of each node."""
        first, last = by_time[0], by_time[-1]
        self.cluster_id: str = manifests[first]["cluster_id"]
        minutes = (manifests[last]["created_ms"] - manifests[first]["created_ms"]) // 60_000
        self.gap = f"{first} is {minutes:,} min older than {last}" if minutes else ""
        self.started_ms: int = min(
            each.get("started_ms", each["created_ms"] - _UNKNOWN_DURATION_MS)
            for each in self._by_node.values()
        )
        # `skipped` has the Raft groups that the node had and the backup has not copied.
        self._next_groups = {
            node: max(*map(int, each["logs"]), *each["skipped"], 0) + 1
            for node, each in self._by_node.items()
            if "skipped" in each
        }
        """For each node, the number above all Raft groups that it had at its backup. A node creates
        them in the order of their numbers, so any higher one is newer than the backup.

        Manifests without ``skipped`` are of earlier releases, which copy the metadata first. A
        partition that such a backup lacks may have been deleted, so their nodes are not here."""
        self.newest: dict[RaftGroupId, Copy] = {}
        for path, manifest in manifests.items():
            for name, log in manifest["logs"].items():
                copy = Copy(
                    last_term=log["last_term"],
                    last_index=log["last_index"],
                    point_ms=manifest.get("point_ms", 0),
                    created_ms=manifest["created_ms"],
                    point_index=log.get("point_index", log["last_index"]),
                    path=f"{path}/{GROUPS_NAME}/{name}",
                    start_offset=log.get("start_offset", 0),
                    had_bucket=had_bucket(manifest),
                    end_offset=log.get("end_offset", 0),
                )
                group = RaftGroupId(int(name))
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
            if str(partition.group) not in manifest["logs"]:
                continue
            # The move may have ended between this backup and the newest one.
            then: PartitionInfo | None = partition
            if str(METADATA_GROUP) in manifest["logs"]:
                then = metadata_in(f"{path}/{GROUPS_NAME}/{METADATA_GROUP}").group(partition.group)
            if then is None or manifest["node_id"] in then.replicas:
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
        logs = (self._by_node.get(node, {}).get("logs", {}) for node in partition.replicas)
        ends: list[int] = sorted(
            each.get(str(partition.group), {}).get("end_offset", _NO_LIMIT) for each in logs
        )
        # This end and the greater ones are a majority: 2 of 3, or 3 of 4.
        return ends[(len(ends) - 1) // 2]

    def complete_ms(self, partition: PartitionInfo) -> int:
        """Return a time before which the newest copy of ``partition`` has all that was committed,
        by the clock of one of its nodes. 0: none is known.

        Each committed batch is on a majority of the replicas. So it is in one of the copies of any
        other majority, if these were all taken later. An only replica is such a majority.
        """
        if partition.pending_replicas:
            return 0
        times_ms = []
        for node in partition.replicas:
            manifest = self._by_node.get(node, {})
            log = manifest.get("logs", {}).get(str(partition.group))
            # A copy from before the last move may be that of a replica which was still empty.
            is_member = log is not None and log["last_index"] >= partition.config_index
            if not is_member or partition.group in manifest.get("skipped", ()):
                times_ms.append(0)
            elif manifest.get("is_final"):
                times_ms.append(_NO_LIMIT)
            else:
                times_ms.append(manifest.get("point_ms", 0))
        return sorted(times_ms)[(len(times_ms) - 1) // 2]
