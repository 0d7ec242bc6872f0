"""Backs up the data directory of a node.

A backup contains the metadata and the partitions. The metadata is copied first, so every partition
in it either exists when it is copied, or was deleted since. A backup has no ``node.json``, so a
node cannot start on it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import quorumlog
from quorumlog.embedded.opening import typed_errors
from quorumlog.errors import (
    KeyMissing,
    StorageError,
    UnusableDirectory,
)
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.log_backup import check_unchanged, describe
from quorumlog.log.backup.log_copy import CopiedLog, LogCopy
from quorumlog.log.config import LogConfig
from quorumlog.log.state_snapshot import (
    load_newest,
)
from quorumlog.node.backup.contents import KIND, SCRATCH, copy_states, names_in
from quorumlog.node.identity import IDENTITY_NAME, Identity, IdentityFile
from quorumlog.node.new_cluster import GROUPS
from quorumlog.ports import Clock, Disk
from quorumlog.replication.catch_up.resync import is_recovering
from quorumlog.replication.group_list import groups_in
from quorumlog.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog.types import METADATA_GROUP, GroupId, NodeId

_MAX_ATTEMPTS: Final = 20


@dataclass(frozen=True, slots=True)
class NodeBackup:
    """The result of a backup of a node.

    Attributes:
        partitions: the number of partitions in the backup.
        skipped: the groups of partitions that are missing, because this node is recovering them.
        copied_bytes: size of the data that was copied.
        reused_bytes: size of the data that was taken from the previous backup.
    """

    node_id: NodeId
    cluster_id: str
    partitions: int
    skipped: tuple[GroupId, ...]
    copied_bytes: int
    reused_bytes: int


def is_node(disk: Disk, directory: str) -> bool:
    """Whether ``directory`` is the data directory of a node."""
    return disk.exists(f"{directory}/{IDENTITY_NAME}")


def back_up_node(data_dir: PathArgument, target: PathArgument) -> NodeBackup:
    """Copy the metadata and all partitions of the node in ``data_dir``. The node may be running.

    A node has only the partitions that it replicates, and followers may be slightly behind. So back
    up all nodes of a cluster: :func:`restore_node` uses the newest copy of each partition.
    Otherwise this works like :func:`quorumlog.backup`.
    """
    source, path = real_path("data_dir", data_dir), real_path("target", target)
    with typed_errors(path):
        return copy_node(SystemDisk(), source, path, SystemClock())


def copy_node(disk: Disk, source: str, target: str, clock: Clock) -> NodeBackup:
    """Implement :func:`back_up_node` with the given disk and clock."""
    identity = _identity_in(disk, source)
    with Destination(disk, target) as destination:
        before = destination.manifest
        if before:
            _check_replaceable(disk, target, before, identity)
        logs: dict[str, CopiedLog] = {}
        skipped: list[GroupId] = []
        disk.make_directory(f"{destination.path}/{GROUPS}")
        for group in groups_in(disk, f"{source}/{GROUPS}"):
            directory = f"{source}/{GROUPS}/{group}"
            if is_recovering(disk, directory):
                skipped.append(group)
                continue
            previous = f"{target}/{GROUPS}/{group}" if str(group) in before.get("logs", {}) else ""
            try:
                copied = _copy_group(
                    disk, directory, f"{destination.path}/{GROUPS}/{group}", previous, group
                )
            except UnusableDirectory:
                # The partition is being created or deleted. The metadata always exists.
                if group == METADATA_GROUP:
                    raise
                continue
            logs[str(group)] = copied
        if str(METADATA_GROUP) not in logs:
            raise UnusableDirectory(
                f"{source} has no complete copy of the cluster's metadata: wait until the node "
                "has joined its cluster and recovered"
            )
        disk.sync_directory(f"{destination.path}/{GROUPS}")
        destination.finish(
            {
                "kind": KIND,
                "source": source,
                "created_ms": clock.wall_ms(),
                "node_id": identity.node_id,
                "cluster_id": identity.cluster_id,
                "release": quorumlog.__version__,
                "partitions": _names_in(disk, destination.path, clock),
                "logs": {name: describe(copied) for name, copied in logs.items()},
            }
        )
        return NodeBackup(
            identity.node_id,
            identity.cluster_id,
            len(logs) - 1,
            tuple(skipped),
            sum(copied.copied_bytes for copied in logs.values()),
            sum(copied.reused_bytes for copied in logs.values()),
        )


def _names_in(disk: Disk, backup: str, clock: Clock) -> dict[str, int]:
    """Return the group of each partition in the backup, by name. Empty if the metadata is
    encrypted."""
    scratch = f"{backup}/{SCRATCH}"
    try:
        return names_in(disk, backup, scratch, LogConfig(), clock)
    except KeyMissing:
        disk.remove_directory(scratch)
        return {}


def _identity_in(disk: Disk, source: str) -> Identity:
    if not is_node(disk, source):
        raise UnusableDirectory(f"{source} is not the data directory of a node")
    identity = IdentityFile(disk, source).load_or_create()
    if "." in identity.node_id:
        raise UnusableDirectory(
            f"{source} belongs to a node of a quorumlog.Replicated state machine, which cannot be "
            f"restored from a backup: copy only its log, with `quorumlog backup {source}/groups/0`"
        )
    if not identity.cluster_id:
        raise UnusableDirectory(f"the node of {source} is in no cluster yet: it has no data")
    return identity


def _check_replaceable(
    disk: Disk, target: str, manifest: Mapping[str, Any], identity: Identity
) -> None:
    if manifest.get("kind") != KIND or manifest.get("node_id") != identity.node_id:
        raise UnusableDirectory(f"{target} is not a backup of this node: name another directory")
    for name, described in manifest["logs"].items():
        check_unchanged(disk, f"{target}/{GROUPS}/{name}", described)


def _copy_group(disk: Disk, source: str, target: str, previous: str, group: GroupId) -> CopiedLog:
    """Copy the log and the snapshots of one replica.

    The metadata can be read only with a snapshot for the beginning of its log. A running node
    changes both, so this is repeated until they match.
    """
    for _ in range(_MAX_ATTEMPTS):
        disk.make_directory(target)
        copy_states(disk, source, target)
        copied = LogCopy(disk, source, target, previous).run()
        state = load_newest(disk, target, copied.last_index).snapshot
        begin = copied.start_index
        if (
            group != METADATA_GROUP
            or begin == 1
            or (state is not None and state.index >= begin - 1)
        ):
            return copied
        disk.remove_directory(target)
    raise StorageError(
        f"{source}: its snapshots are replaced faster than they can be copied: try again"
    )
