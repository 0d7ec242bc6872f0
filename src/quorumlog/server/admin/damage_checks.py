"""Keeps an operator's moves and removals from giving up the last intact copy of a batch.

The cluster's own moves need no such check. They drop a replica only after a new one has copied the
whole log.
"""

from collections.abc import Sequence

from quorumlog.protocol.workers import is_part_of
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata.placement import Reassignment
from quorumlog.server.status.damage import check_keeps_copy
from quorumlog.types import METADATA_GROUP, NodeId


async def check_moves_keep_copies(broker: StatusBroker, moves: Sequence[Reassignment]) -> None:
    """Raises UnsafeChange."""
    if not moves:
        return
    states = await broker.replica_states([partition.group for _, partition, _ in moves])
    for _, partition, target in moves:
        check_keeps_copy(broker.metadata, states, partition.group, partition.replicas, target)


async def check_removal_keeps_metadata(broker: StatusBroker, removed: NodeId) -> None:
    """Raises UnsafeChange. Every node has a replica of the metadata."""
    states = await broker.replica_states([METADATA_GROUP])
    present = [node.id for node in broker.metadata.nodes()]
    target = [node for node in present if not is_part_of(node, removed)]
    check_keeps_copy(broker.metadata, states, METADATA_GROUP, present, target)
