"""Compares the nodes in gossip with those in the metadata."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorumlog.client.admin.models import ClusterInfo, GossipMemberInfo, NodeInfo

_ABSENT = ("failed", "left")
_RUNNING = ("alive", "suspect")


def workers_of(info: "ClusterInfo") -> "list[NodeInfo]":
    """Return all processes of the cluster: the workers, and the nodes that have only one."""
    return [each for node in info.nodes for each in node.workers or (node,)]


def difference(node: "NodeInfo", info: "ClusterInfo") -> str | None:
    """Describe the differences between gossip and metadata for ``node``. None: there are none."""
    found = [
        _liveness_difference(node),
        f"gossip reports the address {node.gossip_address}" if node.gossip_address else None,
        f"gossip reports the name {node.gossip_name}" if node.gossip_name else None,
        _name_conflict(node, info),
    ]
    return "; ".join(each for each in found if each) or None


def kind(member: "GossipMemberInfo", info: "ClusterInfo") -> str:
    """Return the kind of a gossip member that is not a node of this cluster: agent, unformed,
    foreign or former."""
    if not member.id:
        return "agent"
    if not member.cluster_id:
        return "unformed"
    return "former" if member.cluster_id == info.cluster_id else "foreign"


def explanation(member: "GossipMemberInfo", info: "ClusterInfo") -> str:
    """Return the reason why a gossip member is not a node of this cluster."""
    node = next((each.name for each in info.nodes if each.id == member.id), member.id)
    return {
        "agent": "not a node: a Serf agent or another program",
        "unformed": "a node that is in no cluster yet",
        "foreign": f"a node of another cluster, {member.cluster_id}",
        "former": f"an earlier name of {node}",
    }[kind(member, info)]


def _liveness_difference(node: "NodeInfo") -> str | None:
    """Compare the state of ``node`` in gossip with that in the metadata."""
    if node.standing == "removed":
        return "removed, but still running" if node.state in _RUNNING else None
    if not node.standing:
        return "not registered yet"
    if node.claimed_by:
        return f"{' and '.join(node.claimed_by)} use the id of this node: stop all but one"
    if node.presence not in _ABSENT:
        if node.state == "suspect":
            return "gossip suspects that it failed"
        return None if node.state == "alive" else "registered, but not found by gossip"
    if node.state in ("unknown", node.presence):
        # Gossip forgets nodes that have been gone for long, so this is no difference.
        return None
    if node.state == "alive":
        return f"recorded as {node.presence}"
    return f"recorded as {node.presence}, but gossip reports {node.state}"


def _name_conflict(node: "NodeInfo", info: "ClusterInfo") -> str | None:
    """Report other members that have the name of ``node`` in gossip. Usually this is the same
    machine with an emptied data directory."""
    if node.state in _RUNNING or not node.standing or node.standing == "removed":
        return None
    members = [(each.id, each.gossip_name or each.name, each.state) for each in info.nodes]
    members += [(each.id, each.name, each.state) for each in info.others]
    ids = [
        other or "no node"
        for other, name, state in members
        if state in _RUNNING and name == node.name and other != node.id
    ]
    return f"gossip reports {' and '.join(ids)} under its name" if ids else None
