"""Restores a new cluster from the backups of nodes.

A restore creates the data directory of one node of a *new* cluster, with new ids
(:mod:`quorumlog.node.new_cluster`). If a copy returned with its old id, it could vote twice in the
same term, and other nodes would be ahead of it. In the log of each partition, a configuration with
only the new node follows the copied batches, in a new term.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from quorumlog.broker.metadata import snapshot as metadata_snapshot
from quorumlog.broker.metadata.model import RestoreInfo
from quorumlog.embedded.opening import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import (
    ConfigError,
    NotFound,
    UnusableDirectory,
)
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles, check_keys
from quorumlog.log.backup.log_copy import CopiedLog, LogCopy
from quorumlog.log.batch import Draft, Kind
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log
from quorumlog.node.backup.contents import (
    SCRATCH,
    copy_states,
    manifest_of,
    names_in,
    read_metadata,
)
from quorumlog.node.new_cluster import GROUPS, NewCluster
from quorumlog.ports import Clock, Disk
from quorumlog.replication.core.members import Members
from quorumlog.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog.tables.restoring import SKIPPED_GROUPS, LostTime, skip_lost_revisions
from quorumlog.types import METADATA_GROUP, GroupId, NodeId, Term

if TYPE_CHECKING:
    from quorumlog.log.key_ring import KeyRing


@dataclass(frozen=True, slots=True)
class RestoredNode:
    """The result of a restore. The partitions in ``missing`` are empty."""

    node_id: NodeId
    cluster_id: str
    topics: int
    partitions: int
    missing: tuple[str, ...]


def restore_node(
    backups: Sequence[PathArgument],
    data_dir: PathArgument,
    *,
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
    allow_missing: bool = False,
) -> RestoredNode:
    """Create the new directory ``data_dir`` for the first node of a new cluster.

    It has all topics, records, offsets and checkpoints in ``backups``, which must be of nodes of
    the same cluster. Start the node with :class:`quorumlog.Node` or ``quorumlog serve``. As other
    nodes join, the topics return to the number of replicas that they had.

    Args:
        keys: encryption keys, or the path of their file. Required if the logs are encrypted. If
            the nodes had different ones, pass a list. The new node needs only the last of them.
        allow_missing: create partitions that are missing in all backups as empty ones, and keep
            older segments whose key is missing.

    Raises:
        UnusableDirectory: a directory is not the backup of a node, the backups are of different
            clusters, a partition is missing, or ``data_dir`` is not empty.
        Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    if not backups or isinstance(backups, str | bytes | os.PathLike):
        raise ConfigError(f"backups must be a list of at least one directory, not {backups!r}")
    paths, target = [real_path("backup", each) for each in backups], real_path("data_dir", data_dir)
    ring = key_files(keys)
    with typed_errors(target):
        return restore(
            SystemDisk(), paths, target, SystemClock(), keys=ring, allow_missing=allow_missing
        )


def restore_partition(
    backup: PathArgument,
    partition: str,
    target: PathArgument,
    *,
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
) -> CopiedLog:
    """Create the new directory ``target`` as a log with the records of one partition.

    :func:`quorumlog.open` opens the log, with the keys of the node if it is encrypted. The offsets
    are those of the partition.

    Args:
        backup: the backup of a node that had the partition.
        partition: ``TOPIC/NUMBER``, or the number of its group.
        keys: as in :func:`restore_node`. Without them, the partitions of an encrypted node have
            only numbers.

    Raises:
        NotFound: the backup does not contain the partition.
        UnusableDirectory, Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    disk, path = SystemDisk(), real_path("backup", backup)
    manifest = manifest_of(disk, path)
    directory, ring = real_path("target", target), key_files(keys)
    with typed_errors(directory), Destination(disk, directory, replaces=False) as destination:
        names = manifest.get("partitions", {})
        if ring is not None:
            check_keys(disk, f"{path}/{GROUPS}/{METADATA_GROUP}", ring)
            scratch = f"{destination.path}/{SCRATCH}"
            names = names_in(disk, path, scratch, LogConfig(keys=ring), SystemClock())
        group = str(names.get(partition, partition))
        if group not in manifest["logs"] or group == "0":
            known = ", ".join(names) or "none by name: if the node is encrypted, add --keys"
            raise NotFound(f"{path} has no partition {partition!r}; it has {known}")
        source = f"{path}/{GROUPS}/{group}"
        copied = LogCopy(disk, source, destination.path).run()
        if ring is not None:
            check_keys(disk, source, ring)
            ring.adopt(disk, destination.path)
        destination.finish()
        return copied


def restore(
    disk: Disk,
    backups: Sequence[str],
    data_dir: str,
    clock: Clock,
    *,
    keys: KeyFiles | None = None,
    allow_missing: bool = False,
) -> RestoredNode:
    """Implement :func:`restore_node` with the given disk and clock."""
    return _Restore(disk, clock, backups, keys, allow_missing=allow_missing).run(data_dir)


class _Restore:
    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        backups: Sequence[str],
        keys: KeyFiles | None,
        *,
        allow_missing: bool,
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._config = LogConfig(keys=keys)
        self._keys = keys
        self._allow_missing = allow_missing
        self._newest = self._find_newest(backups)
        manifests = [manifest_of(disk, each) for each in backups]
        self._lost = LostTime(min(each["created_ms"] for each in manifests), clock.wall_ms())
        self._info = RestoreInfo(manifests[0]["cluster_id"], *self._lost)

    def run(self, data_dir: str) -> RestoredNode:
        disk = self._disk
        for source in self._newest.values():
            check_keys(disk, source, self._keys, only_last=self._allow_missing)
        with Destination(disk, data_dir, replaces=False) as destination:
            path = destination.path
            cluster = NewCluster(disk, self._clock, self._config, path)
            source = self._newest[METADATA_GROUP]
            metadata, end = read_metadata(
                disk, source, f"{path}/{SCRATCH}", self._config, self._clock
            )
            topics = metadata.topics()
            missing = tuple(
                f"{topic.name}/{partition.partition}"
                for topic in topics
                for partition in topic.partitions
                if partition.group not in self._newest
            )
            if missing and not self._allow_missing:
                raise UnusableDirectory(
                    "no backup contains partitions "
                    f"{', '.join(missing[:10])}{' and others' if len(missing) > 10 else ''}: "
                    "add the backups of more nodes, or create these partitions as empty ones "
                    "with --allow-missing"
                )
            for topic in topics:
                for partition in topic.partitions:
                    if partition.group in self._newest:
                        self._copy_partition(partition.group, cluster)
            for topic in topics:
                for partition in topic.partitions:
                    if partition.group in self._newest or topic.config.table:
                        self._take_over(partition.group, cluster, is_table=topic.config.table)
            cluster.finish(self._continued(metadata_snapshot.decode(metadata.snapshot())), end)
            destination.finish()
        partitions = sum(len(topic.partitions) for topic in topics)
        return RestoredNode(cluster.node_id, cluster.cluster_id, len(topics), partitions, missing)

    def _find_newest(self, backups: Sequence[str]) -> dict[GroupId, str]:
        """Return the path of the newest copy of each group: that with the latest term, then with
        the highest index."""
        clusters: dict[str, str] = {}
        found: dict[GroupId, tuple[int, int, str]] = {}
        for backup in backups:
            manifest = manifest_of(self._disk, backup)
            clusters[manifest["cluster_id"]] = backup
            for name, described in manifest["logs"].items():
                group = GroupId(int(name))
                reached = described["last_term"], described["last_index"]
                candidate = (*reached, f"{backup}/{GROUPS}/{name}")
                found[group] = max(found.get(group, candidate), candidate)
        if len(clusters) > 1:
            raise UnusableDirectory(
                f"{', '.join(clusters.values())} are backups of different clusters: restore the "
                "backups of one cluster"
            )
        return {group: path for group, (_, _, path) in found.items()}

    def _continued(self, metadata: metadata_snapshot.Contents) -> metadata_snapshot.Contents:
        """``metadata`` without the numbers that the old cluster may have given out since."""
        return replace(
            metadata,
            next_group=metadata.next_group + SKIPPED_GROUPS,
            next_producer_id=self._lost.number_after(metadata.next_producer_id),
            restored=self._info,
        )

    def _copy_partition(self, group: GroupId, cluster: NewCluster) -> None:
        disk, source, directory = self._disk, self._newest[group], cluster.path_of(group)
        disk.make_directory(directory)
        copy_states(disk, source, directory)
        LogCopy(disk, source, directory).run()
        if self._keys is not None:
            self._keys.adopt(disk, directory)

    def _take_over(self, group: GroupId, cluster: NewCluster, *, is_table: bool) -> None:
        """Make the new node the only member of a group. A table that has no log gets one."""
        directory = cluster.path_of(group)
        self._disk.make_directory(directory)
        log = Log.open(self._disk, directory, self._config, self._clock, is_complete=True)
        try:
            term = Term(log.last_term + 1)
            draft = Draft.of(Members((cluster.node_id,)).encode(), kind=Kind.CONFIG)
            now_ms = max(self._clock.wall_ms(), log.last_timestamp_ms)
            log.append([draft.stamp(log.next_index, term, log.end_offset, now_ms)])
            if is_table:
                skip_lost_revisions(log, term, self._lost)
            log.advance_commit_floor(log.last_index)
        finally:
            log.close()
        cluster.save_term(group, term)
