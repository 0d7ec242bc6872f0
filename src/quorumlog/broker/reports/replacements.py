"""The progress of replacing failed nodes."""

from enum import StrEnum

from quorumlog._dataclasses import dataclass
from quorumlog.types import NodeId


class Stage(StrEnum):
    """The state of the replacement of a silent node."""

    COUNTING = "counting"
    """The node has not been silent for long enough."""
    MOVING = "moving"
    """Replicas or the vote of the node are being moved."""
    REFUSED = "refused"
    """No further step is safe now. The leader checks that repeatedly."""
    REPLACED = "replaced"
    """The node has no replica and no vote any more."""


@dataclass(frozen=True, slots=True)
class Replacement:
    """A silent node and the state of its replacement.

    Attributes:
        silent_s: the silence that counts: observed by the leader, and in part recorded before.
        remaining_s: the time until the replacement begins.
        partitions: the number of partitions that still have a replica on the node.
        reason: why the replacement does not continue.
    """

    node: NodeId
    stage: Stage
    silent_s: float
    remaining_s: float = 0.0
    partitions: int = 0
    reason: str = ""
