"""Finds this node's replica of a partition, by the name of its topic."""

from quorumlog.errors import InvalidArgument, NotLeader, Unavailable
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.replication.catch_up.generations import is_left_behind
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.partition.leader import LedPartition

COMMIT_TIMEOUT_S = 10.0


class ReplicaBroker(MetadataBroker):
    """Finds replicas. It forwards no call: if another node leads, it raises ``NotLeader`` with that
    node's address."""

    def __init__(self, host: GroupHost, controller: Controller) -> None:
        super().__init__(host, controller)
        self.is_crowded = host.is_crowded
        self._key_indexes = controller.key_indexes
        self._led: dict[tuple[str, int, TopicId], LedPartition] = {}
        """The results of :meth:`led` since the last change of the metadata."""
        self._metadata.on_change(lambda _: self._led.clear())

    def led(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> LedPartition:
        """The partition, which this node must lead. Raises NotLeader, and the errors for unknown
        topics."""
        asked = (topic, partition, topic_id)
        led = self._led.get(asked)
        if led is None or not led.replica.serving:
            info = self.metadata.partition(topic, partition, topic_id)
            led = self._led[asked] = self._partition(info, self._leading(info))
        return led

    def hosted(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> LedPartition:
        """Like :meth:`led`, but this node may be a follower."""
        info = self.metadata.partition(topic, partition, topic_id)
        return self._partition(info, self._hosted(info))

    def is_elected(self, topic: str, partition: int) -> bool:
        """Whether this node is the leader, even if it accepts no batches at present: before its
        first commit, or during a transfer."""
        replica = self._host.replicas.get(self.metadata.partition(topic, partition).group)
        return replica is not None and replica.takes_part and replica.core.leadership is not None

    def _hosted(self, info: PartitionInfo) -> Replica:
        replica = self._host.replicas.get(info.group)
        if replica is None:
            raise NotLeader("this node has no replica of the partition", self._leader_address(info))
        if replica.pending_state is not None:
            raise NotLeader(
                "this node's replica of the partition is catching up", self._leader_address(info)
            )
        term, last_index = replica.core.term, replica.log.last_index
        if replica.serving and is_left_behind(term, last_index, info.config_index):
            raise NotLeader("the partition has continued without this node's replica")
        return replica

    def _leading(self, info: PartitionInfo) -> Replica:
        replica = self._hosted(info)
        if not replica.serving:
            raise NotLeader(leader=self._leader_address(info))
        return replica

    def _partition(self, info: PartitionInfo, replica: Replica) -> LedPartition:
        machine = self._controller.partitions[info.group]
        return LedPartition(info.group, replica, machine, lambda: self._leader_address(info))

    def _leader_address(self, info: PartitionInfo) -> str | None:
        replica = self._host.replicas.get(info.group)
        if replica is None:
            # Only a guess: the first replica is the preferred leader.
            others = (node for node in info.replicas if node != self.node_id)
            return self.address_of(next(others, None))
        leader = replica.core.leader_id
        return None if leader == self.node_id else self.address_of(leader)


def is_a_table(topic: Topic, action: str) -> InvalidArgument:
    return InvalidArgument(
        f"topic {topic.name!r} is a table, and cannot be {action}: change its keys with "
        "`client.table` or `quorumlog kv`"
    )


def held_back(topic: str, partition: int, stable_offset: int) -> Unavailable:
    return Unavailable(
        f"a Kafka transaction is open in {topic}/{partition} from offset {stable_offset} on: try "
        "again when it has ended"
    )
