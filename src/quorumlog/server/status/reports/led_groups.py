"""Groups as their leaders see them: their voters, and the replicas that do not answer.

The metadata assigns replicas to nodes, and gossip shows which nodes are up. Only a group's leader
knows its voters during a change, and whether a node is up while its replica is fenced or closed.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from quorumlog.protocol._pb import peer_pb2
from quorumlog.types import NodeId, RaftGroupId


@dataclass(frozen=True, slots=True)
class LedGroup:
    """A group as its leader in ``term`` sees it.

    ``outgoing`` are the previous voters while the voters change. ``silent`` are the members,
    including learners, whose replicas do not answer the leader. ``impaired`` are those that answer
    but cannot be relied on for writes, each with the reason. The node that asks adds them."""

    term: int
    voters: tuple[NodeId, ...]
    outgoing: tuple[NodeId, ...] = ()
    silent: frozenset[NodeId] = frozenset()
    impaired: Mapping[NodeId, str] = field(default_factory=dict)


LedGroups = Mapping[RaftGroupId, LedGroup | None]
"""None: the group has no leader, according to all nodes that are up. A group that is missing is
unknown, because a node did not answer."""


def led_groups_reply(led: Mapping[RaftGroupId, LedGroup]) -> peer_pb2.LedGroupsReply:
    """Encode for another node."""
    return peer_pb2.LedGroupsReply(
        groups=[
            peer_pb2.LedGroupsReply.Group(
                group=group,
                term=seen.term,
                voters=seen.voters,
                outgoing=seen.outgoing,
                silent=sorted(seen.silent),
            )
            for group, seen in led.items()
        ]
    )


def led_groups_of(reply: peer_pb2.LedGroupsReply) -> dict[RaftGroupId, LedGroup]:
    """Decode from another node."""
    return {
        RaftGroupId(entry.group): LedGroup(
            entry.term,
            tuple(NodeId(node) for node in entry.voters),
            tuple(NodeId(node) for node in entry.outgoing),
            frozenset(NodeId(node) for node in entry.silent),
        )
        for entry in reply.groups
    }
