"""Restores one node of a new cluster from the backups of a cluster (``quorumlog cluster restore``).

1. It reads the metadata at the chosen point, and surveys each partition. Nothing is
   written yet, so it can refuse here if records are lacking.
2. It downloads all logs into a temporary folder.
3. It treats that folder as the backup of one node, and restores it
   (:mod:`quorumlog.backups.restore`). That makes the logs agree, and gives them the new members.
4. It writes the records that were in object storage to the bucket of the new cluster, and not to
   the disk. Each of their logs gets a command that lists the new objects.
   If no bucket is named, the logs keep their lists of the old cluster's objects instead.
5. It builds the key indexes, and the directory gets its name. Until then, no node can start on it.

Every node does all this by itself, and computes the same batches from the backups and the plan,
which the operator passes to each. So the nodes start with equal replicas, and copy nothing from
each other.

This runs in the process of the command, not in a node. ``to_directory.py`` uses it too. A
:class:`Point` has the last backup that had ended by its time (``earlier``), and the backups that it
needs for the rest (``later``). Without ``later``, the result is exactly one backup.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.calls import name_of
from quorumlog.backups.cluster.catalogs import last_command
from quorumlog.backups.cluster.restoring.new_objects import fingerprint_of, write_objects
from quorumlog.backups.cluster.restoring.partition import (
    PartitionAtPoint,
    check_complete,
    find_expiry,
)
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.backups.cluster.restoring.point import LogAtPoint, Point
from quorumlog.backups.expiry import Expiry, without_limits
from quorumlog.backups.manifest import NodeManifest
from quorumlog.backups.new_cluster import NewCluster
from quorumlog.backups.restore import RestoredNode, restore_copies
from quorumlog.backups.selection import Backups
from quorumlog.backups.uploads import Uploads, find_uploads
from quorumlog.errors import ConfigError
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.backup.left_out import LeftOut
from quorumlog.log.backup.log_building import extend_log
from quorumlog.log.backup.manifest import CopyEntry
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import save_snapshot
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.protocol.topic_config import UNSET, TopicConfig
from quorumlog.server.cleaning.producer_memory import remembered_batches
from quorumlog.server.metadata.deleted import DeletedTopic, is_staged
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producers import ProducerMemory
from quorumlog.types import METADATA_GROUP, RaftGroupId

_DOWNLOAD: Final = "download"


async def restore_cluster(
    point: Point,
    plan: Plan,
    disk: Disk,
    destination: Destination,
    keys: KeyFiles | None,
    on_start: Callable[[Sequence[str], bool], None] = lambda shortfalls, has_objects: None,
    on_end: Callable[[RestoredNode], None] = lambda restored: None,
    *,
    is_backup: bool = False,
    keep_expired: bool = False,
    on_expiry: Callable[[Sequence[str]], None] = lambda lines: None,
) -> RestoredNode:
    """Write the data directory of a node to ``destination``, and finish that. Disk work blocks.

    Args:
        on_start: is called when nothing can refuse the restore any more, before the first write.
            It gets a line for everything that will be left out, and whether objects will be copied.
        on_end: is called with the result before the directory gets its name, and may refuse it.
        is_backup: the result is the copy of ``client.backup``. It can only be read.
        keep_expired: turn off the age limits that restored records have passed.
        on_expiry: gets ``RestoredNode.expired`` before the first write.

    Raises:
        NotFound: the backups do not reach back to the point, or lack records.
        ConfigError: they have records from object storage, and ``point`` allows missing ones but
            has no bucket.
        Corrupt, Unavailable, StorageError, OSError
    """
    # Step 1: find out what there is.
    clock = _StoppedClock(plan.restore_ms)
    download = f"{destination.path}/{_DOWNLOAD}"
    metadata, metadata_log = await point.metadata()
    kept, notes = _deleted_topics(point, metadata)
    notes += point.notes
    settings = _settings_of_partitions(point, metadata, kept)
    partitions = await _survey(point, metadata, sorted(settings))
    if metadata_log.notes:
        notes += [*metadata_log.notes, *await _notes_on_later_topics(point, metadata)]
    shortfalls = [
        line for each in partitions.values() for line in (*each.lacking, *each.shortfalls)
    ]
    on_start([*notes, *shortfalls], any(each.pieces for each in partitions.values()))
    expiries = await _find_expiries(point, metadata, partitions, plan.restore_ms)
    expired = tuple(each.text(each.topic.name, is_kept=keep_expired) for each in expiries)
    on_expiry(expired)
    if keep_expired:
        metadata = without_limits(metadata, expiries)

    # Step 2: download.
    async def copy(group: RaftGroupId) -> None:
        config = _log_config(settings[group], keys)
        await _download(partitions[group], disk, f"{download}/{GROUPS_NAME}/{group}", config, clock)

    disk.make_directory(f"{download}/{GROUPS_NAME}")
    await for_each(partitions, copy)
    inherited = {
        each.name: find_uploads(disk, f"{download}/{GROUPS_NAME}/{group}", keys)
        for group, each in partitions.items()
        if each.keeps_catalog
    }

    # Step 3: make the logs agree, and write the node.
    nodes = [each.node_id for each in plan.of_all_nodes]
    cluster = NewCluster(disk, clock, LogConfig(keys=keys), destination.path, nodes, plan.node_id)
    cluster.is_backup = is_backup
    with_uploads = {group: each for group, each in partitions.items() if each.has_uploads}
    # Nodes that would write different objects must get different cluster ids.
    for group, partition in with_uploads.items():
        history = group, partition.first_offset, partition.log.start, partition.pieces
        cluster.agree_on(repr(history).encode() + fingerprint_of(keys))
    logs = {METADATA_GROUP: metadata_log} | {group: each.log for group, each in partitions.items()}
    backups = _Downloaded(download, point, logs)
    metadata_end = metadata_log.end.origin
    restored = restore_copies(disk, backups, cluster, clock, keys, (metadata, metadata_end), kept)
    disk.remove_directory(download)

    # Step 4. The objects come last, because their folder has the id of the new cluster.
    for group, partition in with_uploads.items():
        if disk.exists(cluster.path_of(group)):  # this node has a replica of the partition
            catalog = None
            if partition.pieces and point.storage is not None:
                catalog = await write_objects(point.storage, cluster.cluster_id, group, partition)
            _add_catalog(disk, cluster.path_of(group), settings[group], keys, clock, catalog)
    restored = _with_findings(
        replace(restored, expired=expired), notes, list(partitions.values()), inherited
    )
    on_end(restored)
    cluster.build_key_indexes()
    disk.sync_directory(destination.path)
    destination.finish()
    return restored


def _settings_of_partitions(
    point: Point, metadata: MetadataState, kept: Sequence[DeletedTopic]
) -> dict[RaftGroupId, TopicConfig]:
    """Return the Raft groups to download, each with the settings of its topic."""
    topics = [*metadata.topics(), *(deleted.topic for deleted in kept)]
    # A partition that is newer than the only backup has no copy, and the restore says so.
    return {
        partition.group: topic.config
        for topic in topics
        for partition in topic.partitions
        if point.later or point.has(partition.group)
    }


async def _survey(
    point: Point, metadata: MetadataState, groups: Sequence[RaftGroupId]
) -> dict[RaftGroupId, PartitionAtPoint]:
    """Find out what the backups have of each partition, and raise if the restore must refuse."""
    # With `allow_missing`, the operator asks for a cluster that needs no bucket.
    may_keep = point.storage is None and not point.allow_missing
    partitions = {
        group: PartitionAtPoint(point, group, name_of(metadata, group), may_keep_catalog=may_keep)
        for group in groups
    }
    await for_each(partitions.values(), PartitionAtPoint.survey)
    check_complete(point, partitions.values())
    await _check_bucket(point, partitions.values())
    return partitions


async def _find_expiries(
    point: Point,
    metadata: MetadataState,
    partitions: Mapping[RaftGroupId, PartitionAtPoint],
    now_ms: int,
) -> list[Expiry]:
    expiries = []
    for topic in metadata.topics():
        copies = [partitions[each.group] for each in topic.partitions if each.group in partitions]
        expiries.append(await find_expiry(point, topic, copies, now_ms))
    return [each for each in expiries if each is not None]


def _with_findings(
    restored: RestoredNode,
    notes: Sequence[str],
    partitions: Sequence[PartitionAtPoint],
    inherited: Mapping[str, Uploads],
) -> RestoredNode:
    """Add ``notes`` to the result, all that the ``partitions`` lack, and the records that they have
    ``inherited`` in the old cluster's bucket."""
    all_notes = [*notes, *(note for partition in partitions for note in partition.notes)]
    is_whole = not any(partition.lacking for partition in partitions)
    reason = "were in object storage, and not in the backup"
    holes = [
        LeftOut(partition.name, hole.start, hole.end, reason)
        for partition in partitions
        for hole in partition.holes
    ]
    unchecked = [each for name, uploads in inherited.items() for each in uploads.listed(name)]
    folders = {folder for uploads in inherited.values() for folder in uploads.folders()}
    return replace(
        restored,
        notes=(*sorted(all_notes), *restored.notes),
        is_consistent=restored.is_consistent and is_whole,
        left_out=(*holes, *unchecked),
        needed_folders=tuple(sorted(folders)),
    )


def _deleted_topics(point: Point, metadata: MetadataState) -> tuple[list[DeletedTopic], list[str]]:
    """Return the deleted topics that can be brought back after the restore, and notes on what is
    lacking of them. An unfinished restore of a topic counts as deleted too, and is dropped.
    """
    kept, notes = [], []
    for deleted in (each for each in metadata.deleted_topics() if not is_staged(each.topic)):
        if all(point.has(each.group) for each in deleted.topic.partitions):
            kept.append(deleted)
            notes += point.notes_on_deleted(deleted.topic)
        else:
            notes.append(f"{deleted.topic.name}: this deleted topic is not in the backup")
    return kept, notes


async def _notes_on_later_topics(point: Point, metadata: MetadataState) -> list[str]:
    """Name the topics that the last backup has and ``metadata`` lacks. If the log of the metadata
    has fallen short of the point, they may have existed at the point.
    """
    later, _ = await replace(point, earlier=point.last, later=()).metadata()
    return [
        f"{topic.name}: the result lacks this topic or some of its partitions, which may have "
        f"existed at that time. `quorumlog topic restore` brings it from backup {point.last.id}"
        for topic in later.topics()
        if any(metadata.group(each.group) is None for each in topic.partitions)
    ]


async def _check_bucket(point: Point, partitions: Iterable[PartitionAtPoint]) -> None:
    """Raise if there are objects to write, and the new bucket is not named or cannot be listed."""
    names = [each.name for each in partitions if each.pieces]
    if not names:
        return
    if point.storage is None:
        raise ConfigError(
            f"nothing was restored, because {names[0]}{' and others' if names[1:] else ''} had "
            "records in object storage: add --object-storage with the bucket of the new cluster. "
            "It can be a folder that all its nodes share"
        )
    # Wrong credentials should not show only after the download of all logs.
    await point.storage.names_in(f"{point.last.cluster_id}/nodes")


def _log_config(settings: TopicConfig, keys: KeyFiles | None) -> LogConfig:
    if settings.segment_bytes == UNSET:
        return LogConfig(keys=keys)
    return LogConfig(keys=keys, segment_bytes=settings.segment_bytes)


async def _download(
    partition: PartitionAtPoint, disk: Disk, directory: str, config: LogConfig, clock: Clock
) -> None:
    """Write the log and the snapshot of one partition to ``directory``."""
    origin = partition.log.start.origin
    async for batches in partition.parts():
        purged = await partition.purged(batches)
        extend_log(disk, directory, config, clock, origin, purged)
    # A log without batches still has to begin at the right offset.
    if not disk.exists(directory):
        extend_log(disk, directory, config, clock, origin, [])
    if (state := await partition.state()) is not None:
        save_snapshot(disk, directory, state)


def _add_catalog(
    disk: Disk,
    directory: str,
    settings: TopicConfig,
    keys: KeyFiles | None,
    clock: Clock,
    catalog: Catalog | None,
) -> None:
    """Append the command that tells what became of the records before the log.

    ``catalog`` lists their objects in the new bucket. None: no objects were written.
    """
    config = _log_config(settings, keys)
    # The command repeats the state of the partition, so the log is replayed for it first.
    max_batches = remembered_batches(settings, config.segment_bytes, is_disk_full=False)
    machine = PartitionMachine(producer_memory=lambda: ProducerMemory(0, max_batches))
    with closing(Log.open(disk, directory, config, clock, is_complete=True)) as log:
        for batch in log.batches(log.start_index):
            machine.apply(batch)
        draft = last_command(machine, catalog, log.origin)
        time_ms = log.last_timestamp_ms
        log.append([draft.stamp(log.next_index, log.last_term, log.end_offset, time_ms)])
        log.advance_commit_floor(log.last_index)


class _Downloaded(Backups):
    """The downloaded logs, presented as the backup of one node that has all partitions.

    It makes up the manifest that such a backup would have, so the restore of nodes can do the rest.
    """

    are_of_leaders = True

    def __init__(self, path: str, point: Point, logs: Mapping[RaftGroupId, LogAtPoint]) -> None:
        entries = point.last.logs
        manifest = NodeManifest(
            cluster_id=point.last.cluster_id,
            node_id="",
            started_ms=point.started_ms,
            # The logs of a time between backups have been cut by that time already.
            point_ms=0 if point.later else point.time_ms,
            created_ms=point.time_ms,
            logs={
                group: CopyEntry(
                    last_term=log.end.term,
                    last_index=log.end.next_index - 1,
                    point_index=entries[group].point_index if group in entries else 0,
                )
                for group, log in logs.items()
            },
        )
        super().__init__({path: manifest})
        self.behind = frozenset(group for group in logs if point.notes_on_unavailable(group, ""))
        for group, log in logs.items():
            self.newest[group] = self.newest[group]._replace(created_ms=log.reached_ms)

    def is_new(self, partition: PartitionInfo) -> bool:
        """Whether a partition without a copy is newer than the backup, and so begins empty."""
        return True  # a backup is complete only with all partitions that existed before its point


@dataclass(frozen=True, slots=True)
class _StoppedClock:
    """A clock that always shows the time of the plan, because the batches that a restore appends
    must have the same time on all nodes.
    """

    time_ms: int

    def monotonic_s(self) -> float:
        return 0.0

    def wall_ms(self) -> int:
        return self.time_ms
