"""Finds the partitions with too few replicas, and says what to do about them; pure.

Two replicas look safer than one, and in Kafka they survive a failure. Here each write needs a
majority, which is both. So the failure of either node stops the partition.
"""

from quorumlog._base.quoting import command_line
from quorumlog.server.metadata.growth import DEFAULT_REPLICAS, is_regrowing, replicas_due
from quorumlog.server.metadata.model import PartitionInfo, Topic


def stays_at_two(topic: Topic, partition: PartitionInfo) -> bool:
    """Whether ``partition`` has two replicas, and would not get a third with enough nodes."""
    return len(partition.target) == 2 and replicas_due(topic, partition, DEFAULT_REPLICAS) == 2


def needs_third_replica(topic: Topic, partition: PartitionInfo, nodes: int) -> bool:
    """Whether an operator should and can add a replica, with this number of active ``nodes``."""
    return nodes >= DEFAULT_REPLICAS and stays_at_two(topic, partition)


def two_replicas_warning(topic: Topic, nodes: int) -> tuple[str, str] | None:
    """What is wrong and what to do, with this number of active ``nodes``. None if no partition has
    two replicas, or the cluster is adding the third."""
    pairs = [partition for partition in topic.partitions if len(partition.target) == 2]
    staying = [partition for partition in pairs if stays_at_two(topic, partition)]
    affected = staying if nodes >= DEFAULT_REPLICAS else pairs
    if not affected:
        return None
    subject = f"topic {topic.name} has"
    if len(affected) < len(topic.partitions):
        subject = f"{len(affected):,} of the partitions of topic {topic.name} have"
        if len(affected) == 1:
            subject = f"partition {affected[0].partition} of topic {topic.name} has"
    message = f"{subject} two replicas, which survive no failure: each write needs both"
    command = _command_to_grow(topic, nodes)
    if nodes >= DEFAULT_REPLICAS:
        return message, f"Run {command}."
    third_node = "Add a third node, or end its drain"
    if staying:
        return message, f"{third_node}, and then run {command}."
    return message, f"{third_node}. The topic then gets a third replica by itself."


def one_replica_warning(topic: Topic, nodes: int) -> tuple[str, str] | None:
    """As :func:`two_replicas_warning`, for partitions that stay at one replica although their topic
    has more, and are not pinned. An interrupted recovery leaves that if the majority returns."""
    alone = [
        partition.partition
        for partition in (topic.partitions if topic.replicas > 1 else ())
        if len(partition.holders) == 1
        and not partition.is_pinned
        and not is_regrowing(topic, partition)
    ]
    if not alone:
        return None
    subject = f"partition {alone[0]} of topic {topic.name} has"
    if len(alone) > 1:
        subject = f"{len(alone):,} partitions of topic {topic.name} have"
    return (
        f"{subject} one replica instead of {topic.replicas}",
        f"Run {_command_to_grow(topic, nodes)}. If one is enough, pin it to its node with "
        "`quorumlog cluster move`.",
    )


def _command_to_grow(topic: Topic, nodes: int) -> str:
    replicas = max(DEFAULT_REPLICAS, min(topic.replicas, nodes))
    command = command_line("quorumlog topic alter {} --replicas {}", topic.name, replicas)
    return f"`{command}`"
