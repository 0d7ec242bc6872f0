"""Conditions that all nodes must reach after the faults have ended."""

from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId
from sim.history import GroupHistory, Violation
from sim.node import SimNode
from sim.reassignment import is_settled


class ConvergenceChecks:
    """The conditions for all nodes. ``histories`` contains the groups that the checker has seen."""

    def __init__(self, nodes: dict[NodeId, SimNode]) -> None:
        self.histories: dict[int, GroupHistory] = {}
        self._nodes = nodes

    @property
    def _members(self) -> list[SimNode]:
        """The nodes that the cluster has not removed."""
        return [node for node in self._nodes.values() if not node.removed]

    def _groups(self) -> list[int]:
        """The groups of the metadata and of all topics that are not deleted."""
        metadata = self._members[0].metadata
        return [
            group
            for group in self.histories
            if group == METADATA_GROUP or metadata.group(RaftGroupId(group)) is not None
        ]

    def converged(self) -> bool:
        """Whether all nodes are up and have applied all committed batches of every group, and all
        removed nodes have stopped."""
        if any(node.up for node in self._nodes.values() if node.removed):
            return False
        for group, history in self.histories.items():
            for node in self._members:
                replica = node.host.replicas.get(RaftGroupId(group)) if node.host else None
                if not node.ready:
                    return False
                if replica is None and group == METADATA_GROUP:
                    return False
                if replica is not None and replica.applied_index != len(history.committed):
                    return False
                if replica is not None and (replica.core.recovering or replica.failure is not None):
                    return False
        return True

    def check_starts(self) -> None:
        """Check that all replicas of a group have the committed start offset."""
        for group, history in self.histories.items():
            for node in self._members:
                replica = node.host.replicas.get(RaftGroupId(group)) if node.host else None
                committed = history.starts[-1].offset
                if replica is not None and replica.log.start_offset != committed:
                    raise Violation(
                        f"{node.node_id} group {group} begins at {replica.log.start_offset}, "
                        f"but the committed start is {committed}"
                    )

    def led(self) -> bool:
        """Whether every group has one leader, and all its replicas follow it."""
        up = [node.host for node in self._members if node.ready and node.host is not None]
        for group in self._groups():
            replicas = [host.replicas[RaftGroupId(group)] for host in up if group in host.replicas]
            leaders = {(each.core.leader_id, each.core.term) for each in replicas}
            if len(leaders) != 1 or sum(replica.serving for replica in replicas) != 1:
                return False
        return True

    def moved(self) -> bool:
        """Whether the metadata contains all nodes, every group has the assigned members, and no
        other node has a replica."""
        nodes = [node for node in self._members if node.host is not None]
        if {node.id for node in nodes[0].metadata.nodes()} != {node.node_id for node in nodes}:
            return False
        for group in self._groups():
            held = {
                node.node_id: node.host.replicas[RaftGroupId(group)]
                for node in nodes
                if node.host is not None and group in node.host.replicas
            }
            leader = next((each for each in held.values() if each.serving), None)
            if leader is None or not is_settled(group, nodes[0].metadata, leader.core.members):
                return False
            if set(held) != set(leader.core.members.all_nodes):
                return False
        return True

    def can_lose_a_voter(self) -> bool:
        """Whether the metadata has three voters, or as many as there are nodes.

        If an operator removed a voter while other nodes were down, the cluster adds another one
        within seconds.
        """
        for node in self._members:
            replica = node.host.replicas.get(METADATA_GROUP) if node.host else None
            if replica is not None and replica.serving:
                members = replica.core.members
                return not members.outgoing and len(members.voters) >= min(3, len(self._members))
        return False

    def preferred_lead(self) -> bool:
        """Whether the preferred replica leads each partition without a pending reassignment."""
        for node in self._members:
            for _, partition in node.metadata.groups_of(node.node_id):
                if partition.pending_replicas or partition.replicas[0] != node.node_id:
                    continue
                replica = node.host.replicas.get(partition.group) if node.host else None
                if replica is None or not replica.serving:
                    return False
        return True

    def all_quiesced(self) -> bool:
        """Whether all replicas are quiesced."""
        return all(
            replica.core.quiesced
            for node in self._members
            if node.ready and node.host is not None
            for replica in node.host.replicas.values()
        )

    def check_metadata(self) -> None:
        """Check that all nodes have the same metadata."""
        found = {repr((node.metadata.topics(), node.metadata.nodes())) for node in self._members}
        if len(found) != 1:
            raise Violation(f"the metadata of the nodes differs: {sorted(found)}")
