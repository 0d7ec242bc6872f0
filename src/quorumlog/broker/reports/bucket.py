"""What a node knows about its object storage (decision 0072)."""

from collections.abc import Collection, Mapping
from dataclasses import field
from enum import StrEnum

from quorumlog._dataclasses import dataclass
from quorumlog.types import NodeId, RaftGroupId


class BucketFault(StrEnum):
    """Why a node cannot read the cluster's objects. A bucket that does not answer is no fault."""

    NO_BUCKET = "no_bucket"
    OTHER_BUCKET = "other_bucket"
    MISSING_KEY = "missing_key"


@dataclass(frozen=True, slots=True)
class BucketReport:
    """
    Attributes:
        token: ``TieringConfig.token`` of the node's process.
        reason: describes the fault. It continues a sentence that begins with the node's name.
        is_announced: the node has written its token to its bucket.
        is_confirmed: its bucket is that of the cluster.
        found_processes: if it is confirmed, whether its bucket has the announcement of each other
            node, by :func:`process_of`.
        keys: the keys of the objects that the node has checked, with their fingerprints. A
            fingerprint is empty if the node does not have that key either.
        kept: for each partition of a deleted topic, a number that is larger for newer files.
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
