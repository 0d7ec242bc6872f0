"""Backs up the data directory of a node.

Logs are copied one after the other, which can take hours. So further passes copy what was appended
meanwhile, until a pass is short. Every copy then has all batches from before the start of the last
pass, and a restore can go back to that moment (:mod:`.cut`).

Each pass copies the metadata after the partitions. So a partition that the metadata names and the
backup lacks was not deleted: it is new. A backup has no ``node.json``, so a node cannot start on
it.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any, Final

import quorumlog
from quorumlog.embedded.directory import typed_errors
from quorumlog.errors import (
    KeyMissing,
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
from quorumlog.node.identity import Identity, IdentityFile
from quorumlog.node.new_cluster import GROUPS
from quorumlog.ports import Clock, Disk
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.replication.catch_up.resync import is_recovering
from quorumlog.replication.group_list import groups_in
from quorumlog.runtime.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog.types import METADATA_GROUP, GroupId, NodeId

_MAX_ATTEMPTS: Final = 20

MAX_PASSES: Final = 5
SHORT_PASS_S: Final = 5.0
"""Well below the age at which compaction begins to remove records, by default."""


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
    identity = identity_in(disk, source)
    with Destination(disk, target) as destination:
        before = destination.manifest
        if before:
            _check_replaceable(disk, target, before, identity)
        started_ms = clock.wall_ms()
        copies = _Copies(disk, source, destination.path, target, before.get("logs", {}))
        copies.catch_up()
        for _ in range(MAX_PASSES - 1):
            point_ms, begin_s, earlier = clock.wall_ms(), clock.monotonic_s(), dict(copies.logs)
            copies.catch_up()
            if clock.monotonic_s() - begin_s < SHORT_PASS_S:
                break
        logs, skipped = copies.logs, sorted(copies.skipped)
        if METADATA_GROUP not in logs:
            raise UnusableDirectory(
                f"{source} has no complete copy of the cluster's metadata: wait until the node "
                "has joined its cluster and recovered"
            )
        disk.sync_directory(f"{destination.path}/{GROUPS}")
        destination.finish(
            {
                "kind": KIND,
                "source": source,
                "started_ms": started_ms,
                "point_ms": point_ms,
                "created_ms": clock.wall_ms(),
                "node_id": identity.node_id,
                "cluster_id": identity.cluster_id,
                "release": quorumlog.__version__,
                "partitions": _names_in(disk, destination.path, clock),
                "skipped": skipped,
                "logs": {
                    str(group): describe(copied)
                    | {"point_index": earlier[group].last_index if group in earlier else 0}
                    for group, copied in sorted(logs.items())
                },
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


def identity_in(disk: Disk, source: str) -> Identity:
    """Return the identity of a node that is in a cluster. Raises UnusableDirectory."""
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


class _Copies:
    """The copies of the replicas of a node.

    Attributes:
        skipped: the groups without a copy, because the node is recovering them.
    """

    def __init__(
        self, disk: Disk, source: str, target: str, previous: str, previous_logs: Container[str]
    ) -> None:
        self.logs: dict[GroupId, CopiedLog] = {}
        self.skipped: set[GroupId] = set()
        self._disk = disk
        self._source = f"{source}/{GROUPS}"
        self._target = f"{target}/{GROUPS}"
        self._previous = f"{previous}/{GROUPS}"
        self._previous_logs = previous_logs
        self._copies: dict[GroupId, LogCopy] = {}
        disk.make_directory(self._target)

    def catch_up(self) -> None:
        """Make one pass. A replica that is gone, or is being recovered, keeps its earlier copy."""
        groups = groups_in(self._disk, self._source)
        for group in sorted(groups, key=lambda each: each == METADATA_GROUP):
            self._update(group)
        for group in sorted({*groups_in(self._disk, self._source)} - {*groups}):
            self._update(group)

    def _update(self, group: GroupId) -> None:
        disk, source, target = self._disk, f"{self._source}/{group}", f"{self._target}/{group}"
        if not is_recovering(disk, source):
            try:
                self.logs[group] = self._copy(group, source, target)
            except (UnusableDirectory, FileNotFoundError):
                # The partition is being created or deleted. The metadata always exists.
                if group == METADATA_GROUP:
                    raise
            else:
                if not is_recovering(disk, source):
                    self.skipped.discard(group)
                    return
            disk.remove_directory(target)
            self.logs.pop(group, None)
            del self._copies[group]
        if group not in self.logs and is_recovering(disk, source):
            self.skipped.add(group)

    def _copy(self, group: GroupId, source: str, target: str) -> CopiedLog:
        """Copy the log and the snapshots of one replica.

        The metadata can be read only with a snapshot for the beginning of its log. A running node
        changes both, so this is repeated until they match.
        """
        disk = self._disk
        if group not in self._copies:
            previous = f"{self._previous}/{group}" if str(group) in self._previous_logs else ""
            disk.make_directory(target)
            self._copies[group] = LogCopy(disk, source, target, previous)
        for _ in range(_MAX_ATTEMPTS):
            copy_states(disk, source, target)
            copied = self._copies[group].run()
            if group != METADATA_GROUP or copied.start_index == 1:
                return copied
            state = load_newest(disk, target, copied.last_index).snapshot
            if state is not None and state.index >= copied.start_index - 1:
                return copied
        raise UnusableDirectory(
            f"{source}: no snapshot matches the log, because the node is still catching up with "
            "the metadata, or replaces its snapshots faster than they can be copied: try again"
        )
