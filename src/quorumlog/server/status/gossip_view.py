"""The nodes of this cluster as gossip sees them: claims that can be wrong, never facts.

The tags of a member claim that it is a certain node. Members of other clusters, and members that
are no nodes (Serf agents), are ignored.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from quorumlog._base.ports import Member, Membership, MemberState
from quorumlog.server.metadata.capacity import CAPACITY_TAG, DESCRIPTORS_PER_PARTITION
from quorumlog.types import NodeId

INELIGIBLE_TAG: Final = "lacks"
"""The tag of a node that cannot get a replica of an existing partition.

The node lost the list of the groups that it had, and opens no group that may have been on it
(:mod:`quorumlog.replication.group_list`)."""

KAFKA_TAG: Final = "kafka"
"""The tag with the HOST:PORT at which Kafka's clients reach a node."""

HTTP_TAG: Final = "http"
"""The gossip tag with the address of a node's HTTP port. ``:PORT`` has the host of ``rpc``."""

EXPOSED_TAG: Final = "exposed"
"""The gossip tag of a node that accepts clear text beyond loopback."""
PUBLIC_TAG: Final = "public"
"""The gossip tag of a node that needs no certificates beyond loopback."""

WORKERS_TAG: Final = "workers"
"""The tag with the number of workers that a node is starting. It is removed when they are ready."""

RUNNING = (MemberState.ALIVE, MemberState.SUSPECT)
"""A suspect member counts as running, because it may refute the suspicion."""


def claims_of(members: Iterable[Member], cluster_id: str) -> dict[NodeId, list[Member]]:
    """For each node, the running members that claim to be it, in the order of ``members``. If none
    is running, one member that was."""
    claims: dict[NodeId, list[Member]] = {}
    for member in members:
        node = member.tags.get("id")
        if node and member.tags.get("cluster") == cluster_id:
            claims.setdefault(NodeId(node), []).append(member)
    return {node: _running(claimed) or _latest(claimed) for node, claimed in claims.items()}


def without_removed(
    members: Iterable[Member], is_removed: Callable[[NodeId], bool]
) -> list[Member]:
    """Leave out removed nodes that have stopped. Gossip keeps them as failed for a long time."""
    return [
        member
        for member in members
        if member.state in RUNNING or not is_removed(NodeId(member.tags.get("id", "")))
    ]


def _running(members: list[Member]) -> list[Member]:
    return [member for member in members if member.state in RUNNING]


def _latest(members: list[Member]) -> list[Member]:
    """If the node had several names, the one under which it failed: it left under the others."""
    failed = [member for member in members if member.state is MemberState.FAILED]
    return (failed or members)[:1]


class GossipView:
    """The present members of gossip, looked up by node id. Each call reads them again."""

    def __init__(self, membership: Membership, cluster_id: Callable[[], str]) -> None:
        self._membership = membership
        self._cluster_id = cluster_id

    def on_change(self, handler: Callable[[], None]) -> None:
        """Call ``handler`` in the event loop after a member has changed."""
        self._membership.on_change(lambda _: handler())

    def members(self) -> Sequence[Member]:
        return self._membership.members()

    def claims(self) -> dict[NodeId, list[Member]]:
        """The members that claim to be each node, as in :func:`claims_of`."""
        return claims_of(self._membership.members(), self._cluster_id())

    def states(self) -> dict[NodeId, MemberState]:
        """The state of each node. If several members claim to be a node, an alive one counts."""
        states: dict[NodeId, MemberState] = {}
        for node, members in self.claims().items():
            found = {member.state for member in members}
            states[node] = next(state for state in MemberState if state in found)
        return states

    def is_alive(self, node: NodeId) -> bool:
        return self.states().get(node) is MemberState.ALIVE

    def is_down(self, node: NodeId) -> bool:
        """Whether gossip knows the node, and does not see it alive."""
        return self.states().get(node) not in (None, MemberState.ALIVE)

    def is_absent(self, node: NodeId) -> bool:
        """Whether the node has left, or is not known. A failed one may only be cut off."""
        return self.states().get(node) in (None, MemberState.LEFT)

    def ineligible(self) -> set[NodeId]:
        """The nodes with the tag ``INELIGIBLE_TAG``. They lost the list of the replicas that they
        had (:mod:`quorumlog.replication.group_list`), so they get replicas only of new partitions.
        """
        claims = self.claims().items()
        return {
            node for node, members in claims if any(INELIGIBLE_TAG in each.tags for each in members)
        }

    def racks(self) -> dict[NodeId, str]:
        """The rack of each node that has the tag ``rack``."""
        return {
            node: members[0].tags["rack"]
            for node, members in self.claims().items()
            if members[0].tags.get("rack")
        }

    def descriptor_limits(self) -> dict[NodeId, int]:
        """The file descriptors for partitions of each node that has the tag ``CAPACITY_TAG``."""
        limits: dict[NodeId, int] = {}
        for node, members in self.claims().items():
            limit = members[0].tags.get(CAPACITY_TAG, "")
            if limit.isascii() and limit.isdigit() and len(limit) < 10:
                limits[node] = int(limit) * DESCRIPTORS_PER_PARTITION
        return limits

    def starting_workers(self) -> dict[NodeId, int]:
        """The number of workers of each node that has the tag ``WORKERS_TAG``."""
        counts: dict[NodeId, int] = {}
        for node, members in self.claims().items():
            count = members[0].tags.get(WORKERS_TAG, "")
            if count.isascii() and count.isdigit():
                counts[node] = int(count)
        return counts

    def address_of(self, node: NodeId) -> str | None:
        """The address of the node's gRPC endpoint. None if the node is not running, or if two
        members claim to be it."""
        members = self.claims().get(node, [])
        if len(members) != 1 or members[0].state not in RUNNING:
            return None
        return members[0].tags.get("rpc")


def http_address_of(tags: Mapping[str, str]) -> str:
    """``HOST:PORT`` of the HTTP port of a node, or empty."""
    address = tags.get(HTTP_TAG, "")
    return tags.get("rpc", "").rpartition(":")[0] + address if address.startswith(":") else address
