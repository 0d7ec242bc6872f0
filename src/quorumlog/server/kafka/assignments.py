"""What the requests that choose the brokers of partitions have in common (docs/design/kafka.md).

An *assignment* lists the broker ids of a partition's replicas, with the preferred leader first.
Each worker of a node is a broker of its own. CreateTopics and CreatePartitions can have one for
each new partition. AlterPartitionReassignments and ElectLeaders change existing partitions.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorumlog._shared.permissions.rules import CLUSTER, GRANT, MANAGE
from quorumlog.errors import InvalidArgument, PermissionDenied, UnknownTopic, UnsafeChange
from quorumlog.server.access.denials import UNDENIED
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.admin.new_partitions import check_assignments
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.create_partitions import CreatePartitionsTopic
from quorumlog.server.kafka.wire.messages.create_topics import CreatableTopic
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.types import NodeId


class NamedPartition(NamedTuple):
    """A partition as a request names it. It may not exist."""

    topic: str
    number: int


def invalid(message: str) -> Refusal:
    return Refusal(Code.INVALID_REPLICA_ASSIGNMENT, message)


def nodes_of(call: Call, assignments: Iterable[Sequence[int]]) -> list[list[NodeId]]:
    """Translate the broker ids of each assignment. Nodes that are down have theirs too."""
    by_broker_id = {broker_id(node.id): node.id for node in call.node.broker.metadata.nodes()}
    translated = []
    for broker_ids in assignments:
        if not broker_ids:
            raise invalid("a partition must have at least 1 replica, not 0")
        unknown = [each for each in broker_ids if each not in by_broker_id]
        if unknown:
            known = ", ".join(map(str, sorted(by_broker_id)))
            raise invalid(f"there is no broker {unknown[0]}: the brokers are {known}")
        translated.append([by_broker_id[each] for each in broker_ids])
    return translated


# -- new partitions ----------------------------------------------------------------------------


def of_new_topic(call: Call, topic: CreatableTopic) -> list[list[NodeId]]:
    """Return the checked nodes of each partition, or nothing if the cluster chooses them."""
    if not topic.assignments:
        return []
    if topic.num_partitions != -1 or topic.replication_factor != -1:
        raise Refusal(
            Code.INVALID_REQUEST,
            "with an assignment, the number of partitions and the replication factor must be -1",
        )
    ordered = sorted(topic.assignments, key=lambda each: each.partition_index)
    if [each.partition_index for each in ordered] != list(range(len(ordered))):
        raise invalid(f"the assignment must name each partition from 0 to {len(ordered) - 1} once")
    assignments = [each.broker_ids for each in ordered]
    return _checked(call, assignments, replicas=len(assignments[0]))


def of_added_partitions(
    call: Call, topic: Topic, wanted: CreatePartitionsTopic
) -> list[list[NodeId]]:
    """Return the checked nodes of each added partition, or nothing if the cluster chooses them."""
    if not wanted.assignments:
        return []
    added = wanted.count - len(topic.partitions)
    if len(wanted.assignments) != added:
        raise invalid(
            f"{added} new partitions need {added} assignments, not {len(wanted.assignments)}"
        )
    return _checked(call, [each.broker_ids for each in wanted.assignments], topic.replicas)


def _checked(call: Call, assignments: Sequence[Sequence[int]], replicas: int) -> list[list[NodeId]]:
    """The native call makes the same checks, but not for ``validate_only``, and its errors do not
    tell that they are about the assignment."""
    nodes = nodes_of(call, assignments)
    try:
        check_assignments(call.node.broker, nodes, replicas)
    except (InvalidArgument, UnsafeChange) as error:
        raise invalid(str(error)) from error
    return nodes


# -- existing partitions -----------------------------------------------------------------------


async def begin_cluster_change(call: Call) -> None:
    """Check that the caller may manage the cluster, and bring this node's metadata up to date."""
    try:
        # Kafka requires Alter, which is `grant`.
        call.check((MANAGE, CLUSTER, ""), (GRANT, UNDENIED, CLUSTER))
    except PermissionDenied as error:
        raise Refusal(Code.CLUSTER_AUTHORIZATION_FAILED, str(error)) from error
    await apply_command(call.node.broker, BARRIER)


def find_partition(call: Call, named: NamedPartition) -> PartitionInfo:
    """Raises UnknownTopic, also for a table, or PartitionOutOfRange."""
    metadata = call.node.broker.metadata
    if metadata.topic(named.topic).config.table:
        raise UnknownTopic(named.topic)
    return metadata.partition(named.topic, named.number)


def is_moving(partition: PartitionInfo) -> bool:
    """Whether it gains or loses replicas. A cancelled move has ended at once for Kafka's clients,
    although its copies are still being removed."""
    return set(partition.target) != set(partition.replicas)
