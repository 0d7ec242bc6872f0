"""Lists the problems of a cluster, for ``cluster_status``.

A *problem* has a name, a severity, a message, and the action that an operator should take. Nodes
report those that only they can see, such as a full disk. Others follow from the status itself, such
as a node that is down. The client finds these with ``CONDITIONS``.

``status.reporting_nodes`` has the ids of the nodes whose own problems are in the status.
``info.node_id`` is the node that has answered the client. A *worker* is one process of a node that
runs several. The ``state`` of a node or a worker is what gossip says about it.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from quorumlog._base.quoting import command_line
from quorumlog.client.admin.member_views import workers_of
from quorumlog.client.admin.models import ClusterInfo, NodeInfo, ProblemInfo, cluster_info
from quorumlog.protocol._pb import quorumlog_pb2 as pb

MAX_CLOSED: Final = 5
"""This number of closed replicas get a problem each. The others are only counted."""

_RUNNING: Final = ("alive", "suspect")


class _Finding(NamedTuple):
    """One case of a condition: the fields of a ``ProblemInfo`` after its name and severity."""

    message: str
    action: str
    node: str = ""
    topic: str = ""


def status_of(message: pb.ClusterStatus) -> ClusterInfo:
    """Return the status with its problems, the critical ones first."""
    info = cluster_info(message)
    found = [
        ProblemInfo(name, severity, *finding)
        for name, (severity, condition) in CONDITIONS.items()
        for finding in condition(info, message)
    ]
    # Nodes report each pair of clocks that differ. If a majority of the clocks agree, the wrong one
    # is known, and these reports add nothing.
    already_explained = {each.name for each in found} & {"ClocksDisagree"}
    found += (
        ProblemInfo(
            each.name, each.severity, each.message, each.action, each.node, each.topic, each.group
        )
        for each in message.problems
        if each.name not in already_explained
    )
    problems = sorted(dict.fromkeys(found), key=lambda each: each.severity != "critical")
    return replace(info, problems=tuple(problems))


def _no_metadata_leader(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    if not info.has_majority:
        yield _Finding(
            "the metadata has no leader, so this status may be outdated",
            "Start the nodes that are down, and check that the nodes can connect to one another. "
            "Only if a majority is permanently lost, stop a surviving node and run `quorumlog "
            "cluster recover` on its machine: that can lose acknowledged records, and cannot be "
            "undone.",
        )


def _without_leader(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    if count := status.partitions_awaiting_repair:
        yield _Finding(
            f"{_partitions_have(count)} no leader, because of batches that are not repaired",
            "Follow the advice of the problem BatchesDamaged, which keeps all other records.",
        )
    if count := info.partitions_without_leader - status.partitions_awaiting_repair:
        message = f"{_partitions_have(count)} no leader"
        if status.leaderless:
            # The status names only the first partitions. The dots remain if there are more.
            names = [*status.leaderless, "..."][:count]
            message += f": {', '.join(names)}"
        action = "Start a majority of the replicas. If they run, their logs show any lost data."
        if status.leaderless:
            topic = status.leaderless[0].rpartition("/")[0]
            describe = command_line("quorumlog topic describe {}", topic)
            action += f" `{describe}` shows their nodes."
        if info.has_majority:
            action += " If they are permanently lost, run `quorumlog cluster recover-partitions`."
        yield _Finding(message, action)


def _under_replicated(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    if count := info.partitions_under_replicated:
        behind = [
            _name(node)
            for node in info.nodes
            if node.replicas_in_sync is not None and node.replicas_in_sync < node.replicas
        ]
        if not behind and not info.partitions_without_leader:
            # No replica is known to be behind, so replicas are missing altogether.
            yield _Finding(
                f"{_partitions_have(count)} too few replicas",
                "The cluster adds them by itself if three nodes are up and have capacity. The "
                "metadata's leader logs what prevents that as `replicas_not_added`.",
            )
            return
        message = f"{_partitions_have(count)} too few replicas in sync"
        if behind:
            message += f"; replicas on {', '.join(sorted(behind))} are not in sync"
        action = (
            "Start the nodes that are down, and stop no further one until the replicas have "
            "caught up."
        )
        if not any(_without_report(info, status)):
            action = (
                "Stop no node until the replicas have caught up. If they do not, solve the other "
                "problems of their nodes, and see the logs there."
            )
        yield _Finding(message, action)


def _node_down(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    """Find the nodes that are down or silent. Of a node with some running workers, only its silent
    workers are named."""
    for node in info.nodes:
        if any(worker.state in _RUNNING for worker in node.workers):
            yield from _workers_down(node, status)
        if node.unreachable:
            yield _Finding(
                f"other nodes cannot connect to {_name(node)} at {node.unreachable}",
                "Open that address to them, or correct the node's setting advertise.",
                node.id,
            )
    for node in _without_report(info, status):
        if any(worker.state in _RUNNING for worker in node.workers):
            continue
        if node.state not in _RUNNING:
            yield _not_running(node, info)
        elif status.reporting_nodes and not node.unreachable:
            yield _Finding(
                f"{_name(node)} does not respond to {_name_of(info, info.node_id)}, so its "
                "problems are unknown",
                f"Check that it runs, and that other nodes can connect to {node.address}.",
                node.id,
            )


def _not_running(node: NodeInfo, info: ClusterInfo) -> _Finding:
    """Return the finding for a node that gossip does not show as running."""
    voters = [each.state in _RUNNING for each in info.nodes if each.role == "voter"]
    misses_majority = len(voters) > 1 and sum(voters) <= len(voters) // 2
    if info.has_majority and misses_majority and node.state not in ("failed", "left"):
        # A majority runs, so gossip misses running nodes, as after a start without seeds.
        return _Finding(
            f"{_name_of(info, info.node_id)} has not found {_name(node)} in gossip",
            "Wait half a minute, or ask another node. A node that has the setting join finds the "
            "others at once.",
            node.id,
        )
    reason = "it is not in gossip"
    if node.state in ("failed", "left"):
        reason = f"it has {node.state}"
    action = "Start it"
    # A removal changes the metadata, which needs a majority.
    if info.has_majority:
        is_unique = sum(other.name == node.name for other in info.nodes) == 1
        remove = command_line("quorumlog cluster remove {}", _name(node) if is_unique else node.id)
        action += f", or run `{remove}` if it will not return"
    return _Finding(f"{_name(node)} is down: {reason}", f"{action}.", node.id)


def _workers_down(node: NodeInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    for worker in node.workers:
        if worker.id not in status.reporting_nodes:
            action = "Its node starts it again: see the log of the node for the reason."
            # Worker 0 has the id of the node, so that command would remove the whole node.
            if worker.id != node.id:
                remove = command_line("quorumlog cluster remove {}", worker.id)
                action += f" If its directory is lost, run `{remove}`."
            yield _Finding(f"worker {worker.name} does not respond", action, node.id)


def _unknown(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    """Find what the status cannot show, so that an empty list is not taken for a
    healthy cluster."""
    if not status.reporting_nodes:
        yield _Finding(
            f"{_name_of(info, info.node_id)} does not report the problems of any node, such as a "
            "full disk",
            "Ask another node, or see the logs and metrics.",
            info.node_id,
        )
    for node in info.nodes:
        if node.claimed_by:
            yield _Finding(
                f"{' and '.join(node.claimed_by)} use the id of {_name(node)}, so its state is "
                "unknown",
                "Stop all but one. A copy of a data directory must not run as a further node.",
                node.id,
            )
    if count := info.partitions_unknown:
        yield _Finding(
            f"{_partitions_have(count)} replicas in an unknown state",
            "Check that the leaders respond, and stop no node until then.",
        )


def _replicas_closed(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    action = "Correct the cause, and restart the node if the replica stays closed."
    named = info.closed[:MAX_CLOSED]
    for replica in named:
        what = "the cluster's metadata"
        if replica.topic:
            what = f"{replica.topic}/{replica.partition}"
        message = (
            f"{_name_of(info, replica.node)} has closed its replica of {what}: {replica.reason}"
        )
        yield _Finding(message, action, replica.node, replica.topic)
    if more := info.replicas_closed - len(named):
        noun = "replica" if more == 1 else "replicas"
        message = f"{more:,} more {noun} closed"
        yield _Finding(message, "See replicas_closed in the logs of the nodes.")


def _clocks_disagree(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[_Finding]:
    for node in info.nodes:
        if node.clock == "disputed":
            message = f"the clock of {_name(node)} differs from most nodes' clocks"
            if node.clock_ahead_ms is not None:
                message += f": {_lead_or_lag(node.clock_ahead_ms)} {_name_of(info, info.node_id)}"
            yield _Finding(message, "Synchronize the clocks of all nodes.", node.id)


def _lead_or_lag(ahead_ms: float) -> str:
    """Return how a clock differs from another one, such as ``2.5 s behind``."""
    difference = f"{abs(ahead_ms) / 1000:,.1f} s"
    if ahead_ms >= 0:
        return f"{difference} ahead of"
    return f"{difference} behind"


def _without_report(info: ClusterInfo, status: pb.ClusterStatus) -> Iterator[NodeInfo]:
    """Yield the nodes whose own problems are not in the status, except for removed nodes."""
    reporting = set(status.reporting_nodes)
    return (node for node in info.nodes if node.id not in reporting and node.standing != "removed")


def _partitions_have(count: int) -> str:
    return "1 partition has" if count == 1 else f"{count:,} partitions have"


def _name(node: NodeInfo) -> str:
    return node.name or node.id


def _name_of(info: ClusterInfo, node_id: str) -> str:
    return next(
        (_name(node) for node in (*info.nodes, *workers_of(info)) if node.id == node_id), node_id
    )


CONDITIONS: Final[
    Mapping[str, tuple[str, Callable[[ClusterInfo, pb.ClusterStatus], Iterator[_Finding]]]]
] = {
    "NoMetadataLeader": ("critical", _no_metadata_leader),
    "PartitionsWithoutLeader": ("critical", _without_leader),
    "NodeDown": ("warning", _node_down),
    "UnderReplicated": ("warning", _under_replicated),
    "ReplicasClosed": ("warning", _replicas_closed),
    "ClocksDisagree": ("warning", _clocks_disagree),
    "ProblemsUnknown": ("warning", _unknown),
}
"""The severity of each problem, and the function that finds its cases. That gets the status as a
``ClusterInfo`` and as the message. ``node/metrics/conditions.py`` has those that nodes report."""
