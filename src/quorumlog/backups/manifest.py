"""The manifest of a node's backup, which is the one description that every restore works from.

``copying.py`` writes it. A cluster backup, a copy of ``client.backup`` and the survivor of a lost
majority have no such file, so their restores make a :class:`NodeManifest` of their logs.

:meth:`NodeManifest.decode` is the only place that knows what earlier releases have left out.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from quorumlog._base.ports import Disk
from quorumlog.errors import UnusableDirectory
from quorumlog.log.backup.manifest import CopyEntry, damaged, read_manifest
from quorumlog.protocol.releases import release_of
from quorumlog.server.node.workers.directories import directory_of
from quorumlog.types import RaftGroupId

KIND: Final = "node"

_UNKNOWN_DURATION_MS: Final = 3_600_000
"""How long a backup of release 0.2, which has only its end, is assumed to have taken."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeManifest:
    """The description of the backup of one node, or of one of its further workers.

    Attributes:
        source, release: the directory that was copied, and the release of the command.
        started_ms, created_ms: the start and the end of the backup.
        point_ms: the start of the last pass. Each copy has all batches that the node had at this
            time. 0: it is not known.
        partitions: the Raft group of each partition, by name. Empty if the metadata is encrypted.
        skipped: the Raft groups that the node had, and that have no copy. None: it is not known,
            so a partition without a copy may have been deleted during the backup.
        missing: the Raft groups that the node should have had, and has lost or was recovering.
        workers: the numbers of the further workers, each of which has a backup of its own.
        had_bucket: whether the node may have used object storage.
        is_final: the replicas never get another batch. This is not stored.
    """

    cluster_id: str
    node_id: str
    source: str = ""
    release: str = ""
    started_ms: int
    created_ms: int
    point_ms: int = 0
    logs: Mapping[RaftGroupId, CopyEntry]
    partitions: Mapping[str, int] = field(default_factory=dict)
    skipped: Sequence[RaftGroupId] | None = None
    missing: Sequence[RaftGroupId] = ()
    workers: Sequence[int] = ()
    had_bucket: bool = False
    is_final: bool = False

    @staticmethod
    def read(disk: Disk, backup: str) -> "NodeManifest":
        """Raises UnusableDirectory if ``backup`` is not the backup of a node."""
        return NodeManifest.decode(read_manifest(disk, backup), backup)

    @staticmethod
    def decode(tree: Mapping[str, Any], backup: str) -> "NodeManifest":
        """Decode the manifest of any release. Raises UnusableDirectory."""
        if tree.get("kind") != KIND:
            raise UnusableDirectory(f"{backup} is not the backup of a node")
        try:
            release = tree.get("release", "")
            logs = tree["logs"].items()
            return NodeManifest(
                cluster_id=tree["cluster_id"],
                node_id=tree["node_id"],
                source=tree.get("source", ""),
                release=release,
                started_ms=tree.get("started_ms", tree["created_ms"] - _UNKNOWN_DURATION_MS),
                created_ms=tree["created_ms"],
                point_ms=tree.get("point_ms", 0),
                logs={RaftGroupId(int(group)): CopyEntry.decode(log) for group, log in logs},
                partitions=tree.get("partitions", {}),
                skipped=tree.get("skipped"),
                missing=tree.get("missing", ()),
                workers=tree.get("workers", ()),
                # Release 0.3 has object storage, and does not record its use.
                had_bucket=tree.get("has_used_object_storage", release_of(release) == (0, 3)),
            )
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise damaged(backup, error) from error

    def encode(self) -> dict[str, Any]:
        return {
            "kind": KIND,
            "cluster_id": self.cluster_id,
            "node_id": self.node_id,
            "source": self.source,
            "release": self.release,
            "started_ms": self.started_ms,
            "point_ms": self.point_ms,
            "created_ms": self.created_ms,
            "partitions": self.partitions,
            "skipped": self.skipped,
            "missing": self.missing,
            "workers": self.workers,
            "has_used_object_storage": self.had_bucket,
            "logs": {str(group): entry.encode() for group, entry in sorted(self.logs.items())},
        }

    def names(self) -> dict[int, str]:
        """The name of each partition, such as ``orders/0``, by its Raft group."""
        return {group: name for name, group in self.partitions.items()}


def manifests_in(disk: Disk, backup: str) -> dict[str, NodeManifest]:
    """Read the manifests of a node's backup and of its further workers, by their directories.
    Raises UnusableDirectory."""
    first = NodeManifest.read(disk, backup)
    further = (directory_of(backup, number) for number in first.workers)
    return {backup: first} | {path: NodeManifest.read(disk, path) for path in further}
