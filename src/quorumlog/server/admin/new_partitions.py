"""New partitions on nodes that are down, or that a caller assigns (docs/design/kafka.md).

``topics.py`` calls this for the command that creates a topic or adds partitions. It imports the
module only then, because the node of a ``file:`` address needs neither.

A new partition always has its full number of replicas. If too few nodes are up, a minority of them
is on *stand-ins*: nodes that are down, or drained for maintenance. A stand-in is a voter from the
start, so a write needs the same majority as later. When it returns, it finds the partition in the
metadata and catches up, like any replica that was away.

A node with several workers counts as one *machine*.
"""

from collections.abc import Sequence

from quorumlog.errors import UnsafeChange
from quorumlog.protocol.workers import machine_of, machines_of
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata.model import Liveness, MembershipStatus, NodeInfo, Topic
from quorumlog.server.metadata.state import names_of
from quorumlog.types import NodeId


def stand_ins_for(
    broker: StatusBroker, topic: Topic, usable: Sequence[NodeId], count: int
) -> list[NodeId]:
    """The workers of up to ``count`` further machines, chosen by how soon they may be back."""
    metadata, bucket = broker.metadata, broker.bucket.access()
    drained = metadata.nodes_in_maintenance()
    alive, taken = broker.alive_nodes(), machines_of(usable)

    def absence(node: NodeInfo) -> tuple[bool, bool, int]:
        """A node that has been away for the longest time may be gone for ever, and comes last."""
        return node.id not in alive, node.liveness is not Liveness.PRESENT, -node.absent_since_ms

    able = [
        node.id
        for node in sorted(metadata.nodes(), key=absence)
        if (node.status is MembershipStatus.ACTIVE or node.id in drained)
        and machine_of(node.id) not in taken
        and not bucket.is_unfit_for(topic, node.id)
    ]
    machines = list(dict.fromkeys(map(machine_of, able)))[:count]
    return [node for node in able if machine_of(node) in machines]


def check_assignments(
    broker: StatusBroker, assignments: Sequence[Sequence[NodeId]], replicas: int
) -> None:
    """Check that new partitions with this number of ``replicas`` would work on these nodes.

    Raises:
        InvalidArgument: an assignment is invalid.
        UnsafeChange: a partition would begin without a majority.
    """
    metadata, alive = broker.metadata, set(broker.alive_nodes())
    for nodes in assignments:
        metadata.check_assignment(nodes, replicas)
        down = [node for node in nodes if node not in alive]
        if 2 * len(down) >= replicas:
            raise UnsafeChange(
                f"a new partition would have no quorum ({names_of(metadata, down)} down): start "
                "one of them again, or choose other nodes"
            )
