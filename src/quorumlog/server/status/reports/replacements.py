"""The progress of replacing failed nodes."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from quorumlog.errors import ProtocolError
from quorumlog.protocol._pb import peer_pb2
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


def replacements_reply(replacements: Iterable[Replacement]) -> peer_pb2.ReplacementsReply:
    """Encode for another node."""
    return peer_pb2.ReplacementsReply(
        replacements=[
            peer_pb2.ReplacementsReply.Replacement(
                node=entry.node,
                stage=entry.stage,
                silent_s=entry.silent_s,
                remaining_s=entry.remaining_s,
                partitions=entry.partitions,
                reason=entry.reason,
            )
            for entry in replacements
        ]
    )


def replacements_of(reply: peer_pb2.ReplacementsReply) -> tuple[Replacement, ...]:
    """Decode from another node. Raises ProtocolError if a stage is unknown to this release."""
    try:
        return tuple(
            Replacement(
                NodeId(entry.node),
                Stage(entry.stage),
                entry.silent_s,
                entry.remaining_s,
                entry.partitions,
                entry.reason,
            )
            for entry in reply.replacements
        )
    except ValueError as error:
        raise ProtocolError(f"a replacement that this release does not know: {error}") from error
