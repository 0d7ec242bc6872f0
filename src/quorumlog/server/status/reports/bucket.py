"""What a node tells the others about its object storage (docs/design/backups.md).

All nodes must use the same bucket, and have the keys of its objects. Their settings cannot prove
that, because one location can mean different buckets on different machines. So each process writes
its own *token* to its bucket, its *announcement*, and the nodes compare what they can read. The
report travels as a part of ``Usage``, and ``tiering/identity.py`` draws the
conclusions.

A token is new for each start of a node. ``Usage`` is the call with which a node asks another one
for the disk space of its replicas.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from quorumlog.protocol._pb import peer_pb2
from quorumlog.types import NodeId, RaftGroupId


class BucketFault(StrEnum):
    """Why a node cannot read the cluster's objects. A bucket that does not answer is no fault."""

    NO_BUCKET = "no_bucket"
    OTHER_BUCKET = "other_bucket"
    MISSING_KEY = "missing_key"


@dataclass(frozen=True, slots=True)
class BucketReport:
    """One node's findings about its bucket.

    Attributes:
        token: ``TieringConfig.token`` of the node's process.
        reason: describes the fault. It continues a sentence that begins with the node's name.
        is_announced: the node has written its token to its bucket.
        is_confirmed: its bucket is that of the cluster.
        found_processes: if it is confirmed, whether its bucket has the announcement of each other
            node, by :func:`process_of`.
        keys: the encryption keys of the objects that the node has checked, by name, with their
            fingerprints. A fingerprint is empty if the node itself lacks that key.
        kept: for each of the node's replicas of a deleted topic that can be brought back, a number
            that is larger for a newer log. The node with the largest one checks the objects.
        known_groups: the partitions whose catalogs the node knows for sure, or which have none.
        newest_objects: the names of some objects in these catalogs, and the time of the last record
            in each. A node that is confirmed leaves out this field and the one before.
    """

    token: str = ""
    fault: BucketFault | None = None
    reason: str = ""
    is_announced: bool = False
    is_confirmed: bool = False
    found_processes: Mapping[str, bool] = field(default_factory=dict)
    keys: Mapping[str, str] = field(default_factory=dict)
    kept: Mapping[RaftGroupId, int] = field(default_factory=dict)
    known_groups: Collection[RaftGroupId] = ()
    newest_objects: Mapping[str, int] = field(default_factory=dict)


def process_of(node: NodeId, token: str) -> str:
    """Names one run of a node."""
    return f"{node} {token}"


MAX_REASON_CHARACTERS: Final = 500
"""The limit for the text of an error in any report, so that the size of reports has a limit."""

_FAULTS: Final = {fault.value: fault for fault in BucketFault}


def bucket_message(report: BucketReport) -> peer_pb2.BucketReport:
    """Encode for another node."""
    return peer_pb2.BucketReport(
        token=report.token,
        fault=report.fault or "",
        reason=report.reason,
        is_announced=report.is_announced,
        is_confirmed=report.is_confirmed,
        keys=report.keys,
        kept={int(group): version for group, version in report.kept.items()},
        known_groups=report.known_groups,
        newest_objects=report.newest_objects,
        found_processes=report.found_processes,
    )


def bucket_report_of(message: peer_pb2.BucketReport) -> BucketReport:
    """Decode from another node."""
    fault = None
    if message.fault:
        # A fault that a later release has added is a fault too.
        fault = _FAULTS.get(message.fault, BucketFault.OTHER_BUCKET)
    return BucketReport(
        token=message.token,
        fault=fault,
        reason=message.reason[:MAX_REASON_CHARACTERS],
        is_announced=message.is_announced,
        is_confirmed=message.is_confirmed,
        keys=dict(message.keys),
        kept={RaftGroupId(group): version for group, version in message.kept.items()},
        known_groups=[RaftGroupId(group) for group in message.known_groups],
        newest_objects=dict(message.newest_objects),
        found_processes=dict(message.found_processes),
    )
