"""Restores one node of a new cluster from the backups in a bucket.

Every node downloads all logs, and computes the same cut and the same further batches from them and
from the plan. So the nodes start with equal replicas, and copy nothing from each other.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from quorumlog.broker.metadata.deleted import is_staged
from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.backup.log_building import extend_log
from quorumlog.log.config import LogConfig
from quorumlog.log.state_snapshot import save_snapshot
from quorumlog.node.backup.cluster.calls import name_of
from quorumlog.node.backup.cluster.plan import Plan
from quorumlog.node.backup.cluster.point import LogAtPoint, Point
from quorumlog.node.backup.restore import RestoredNode, restore_copies
from quorumlog.node.backup.selection import Backups
from quorumlog.node.new_cluster import GROUPS, NewCluster
from quorumlog.ports import Clock, Disk
from quorumlog.protocol.topic_config import UNSET
from quorumlog.runtime.tasks import for_each
from quorumlog.types import METADATA_GROUP, GroupId

_DOWNLOAD: Final = "download"


async def restore_cluster(
    point: Point, plan: Plan, disk: Disk, destination: Destination, keys: KeyFiles | None
) -> RestoredNode:
    """Write the data directory of a node to ``destination``, and finish that. Disk work blocks.

    Raises:
        NotFound: the backups do not reach back to the point.
        Corrupt, Unavailable, StorageError, OSError
    """
    clock, download = _StoppedClock(plan.restore_ms), f"{destination.path}/{_DOWNLOAD}"
    metadata, metadata_log = await point.metadata()
    logs, notes = {METADATA_GROUP: metadata_log}, []
    kept = []
    for deleted in (each for each in metadata.deleted_topics() if not is_staged(each.topic)):
        if all(point.has(each.group) for each in deleted.topic.partitions):
            kept.append(deleted)
            notes += point.notes_on_deleted(deleted.topic)
        else:
            notes.append(f"{deleted.topic.name}: this deleted topic is not in the backup")

    async def copy(item: tuple[Topic, PartitionInfo]) -> None:
        segment_bytes, group = item[0].config.segment_bytes, item[1].group
        log = logs[group] = LogAtPoint(point, group, name_of(metadata, group))
        config = LogConfig(keys=keys)
        if segment_bytes != UNSET:
            config = replace(config, segment_bytes=segment_bytes)
        await _download(log, disk, f"{download}/{GROUPS}/{group}", config, clock)

    disk.make_directory(f"{download}/{GROUPS}")
    topics = [*metadata.topics(), *(each.topic for each in kept)]
    # A partition that is newer than the only backup has no copy, and the restore says so.
    wanted = [(topic, each) for topic in topics for each in topic.partitions]
    await for_each((each for each in wanted if point.later or point.has(each[1].group)), copy)

    nodes = [each.node_id for each in plan.of_all_nodes]
    cluster = NewCluster(disk, clock, LogConfig(keys=keys), destination.path, nodes, plan.node_id)
    backups, end = _Downloaded(disk, download, point, logs), metadata_log.end.origin
    restored = restore_copies(disk, backups, cluster, clock, keys, (metadata, end), kept)
    disk.remove_directory(download)
    disk.sync_directory(destination.path)
    destination.finish()
    notes += (note for log in logs.values() for note in log.notes)
    return replace(restored, notes=(*sorted(notes), *restored.notes))


async def _download(
    log: LogAtPoint, disk: Disk, directory: str, config: LogConfig, clock: Clock
) -> None:
    async for batches in log.parts():
        extend_log(disk, directory, config, clock, log.start.origin, batches)
    if not disk.exists(directory):
        extend_log(disk, directory, config, clock, log.start.origin, [])
    if (state := await log.state()) is not None:
        save_snapshot(disk, directory, state)


class _Downloaded(Backups):
    """The logs as the backup of one node that has all partitions."""

    def __init__(
        self, disk: Disk, path: str, point: Point, logs: Mapping[GroupId, LogAtPoint]
    ) -> None:
        entries = point.last.logs
        manifest: dict[str, Any] = {
            "cluster_id": point.last.cluster_id,
            "node_id": "",
            "started_ms": point.earlier.started_ms if point.earlier else point.time_ms,
            # The logs of a time between backups have been cut by that time already.
            "point_ms": 0 if point.later else point.time_ms,
            "created_ms": point.time_ms,
            "logs": {
                str(group): {
                    "last_term": log.end.term,
                    "last_index": log.end.next_index - 1,
                    "point_index": entries[group].point_index if group in entries else 0,
                }
                for group, log in logs.items()
            },
        }
        super().__init__(disk, [path], lambda *_: manifest)
        for group, log in logs.items():
            self.newest[group] = self.newest[group]._replace(created_ms=log.reached_ms)

    def is_new(self, partition: PartitionInfo) -> bool:
        return True  # a backup is complete only with all partitions that existed before its point


@dataclass(frozen=True, slots=True)
class _StoppedClock:
    """The batches that a restore appends must have the same time on all nodes."""

    time_ms: int

    def monotonic_s(self) -> float:
        return 0.0

    def wall_ms(self) -> int:
        return self.time_ms
