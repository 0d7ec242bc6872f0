"""The file descriptors that partitions take, and how many of them a node has for partitions.

A node without free file descriptors accepts no connections, but continues to lead over those that
it has. So partitions are refused before the descriptors run out. Every node publishes its limit in
a gossip tag, and commands are checked against these limits before they are proposed. The state
machine does not know the limits.

A node computes its own limits, for partitions and for the connections of each port, with
:class:`PartitionCapacity`. The node that receives a command, and then the metadata's leader
(``proposer.py``), call :func:`within_capacity` with the limits of all nodes.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from copy import deepcopy
from typing import Final, NamedTuple

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import MAX_PARTITIONS, Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId

CAPACITY_TAG: Final = "parts"
"""The gossip tag with a node's limit, in partitions without a key index."""

DESCRIPTORS_PER_PARTITION: Final = 2
"""One for the active segment, and one for term and vote. Readers of old segments briefly need more.
"""

DESCRIPTORS_PER_KEY_INDEX: Final = 5
"""Three runs, the one that is being written, and the position file of a segment."""

REMEDY: Final = (
    "raise the limit of open files (`ulimit -n`, LimitNOFILE in a systemd unit) and restart "
    "quorumlog"
)

CHOOSING_NODES: Final = frozenset(
    {"create_topic", "alter_topic", "undelete_topic", "drain_node", "remove_node"}
)
"""The commands that list *candidates*: the nodes among which the state machine chooses those for
new replicas."""
_PLACING: Final = CHOOSING_NODES | {"assign_replicas", "add_replicas", "balance_replicas"}


def descriptors_of(config: TopicConfig) -> int:
    """The file descriptors that one replica of a topic keeps open."""
    return DESCRIPTORS_PER_PARTITION + config.key_index * DESCRIPTORS_PER_KEY_INDEX


class PartitionCapacity(NamedTuple):
    """The division of a process's limit of file ``descriptors`` among partitions and ports."""

    descriptors: int

    @property
    def new(self) -> int:
        """The node accepts new partitions until all its partitions take this many descriptors. It
        leaves a quarter for connections and for itself."""
        return max(self.descriptors - max(self.descriptors // 4, 96), 0)

    @property
    def stored(self) -> int:
        """The node opens the partitions that are on its disk until they take this many descriptors.
        It leaves an eighth for connections and for itself.

        It is larger than :attr:`new`, because the limit may have been higher when the node got
        them."""
        return max(self.descriptors - max(self.descriptors // 8, 64), 0)

    @property
    def grpc_connections(self) -> int:
        """The number of connections to the gRPC port, which holds before authentication. It leaves
        the other half of the descriptors to the logs and the other ports."""
        return min(self.descriptors // 2, 1 << 30)

    @property
    def stream_connections(self) -> int:
        """The number of connections to the stream port: a quarter of what :attr:`stored` leaves.
        Clients work without them, but not without those of gRPC."""
        return self.descriptors // 32

    @property
    def http_connections(self) -> int:
        """The number of connections to the HTTP port: an eighth of what :attr:`stored` leaves, but
        enough for probes and a scrape."""
        return max(self.descriptors // 64, 4)

    @property
    def kafka_connections(self) -> int:
        """The number of connections to the Kafka port: a quarter of what :attr:`stored` leaves."""
        return max(self.descriptors // 32, 16)

    def tags(self) -> dict[str, str]:
        """The gossip tag, unless all partitions that a cluster can have would fit."""
        if self.new >= MAX_PARTITIONS * descriptors_of(TopicConfig(key_index=True)):
            return {}
        return {CAPACITY_TAG: str(self.new // DESCRIPTORS_PER_PARTITION)}

    def refusal(self, used: int, needed: int) -> str:
        """The error of a node whose partitions take ``used`` descriptors, for another partition."""
        return (
            f"the partition needs {needed} open files, but the other partitions here take {used} "
            f"of the limit of {self.descriptors} open files, and connections need the rest: "
            f"{REMEDY}"
        )


def free_descriptors(topics: Iterable[Topic], limits: Mapping[NodeId, int]) -> dict[NodeId, int]:
    """What ``topics`` leave of each of the ``limits``; negative beyond it. A replica that moves
    counts on both nodes."""
    used: Counter[NodeId] = Counter()
    for topic in topics if limits else ():
        descriptors = descriptors_of(topic.config)
        for partition in topic.partitions:
            for node in partition.holders:
                used[node] += descriptors
    return {node: limit - used[node] for node, limit in limits.items()}


def may_take_descriptors(command: metadata_pb2.Command) -> bool:
    return command.WhichOneof("command") in _PLACING


def within_capacity(
    metadata: MetadataState, command: metadata_pb2.Command, limits: Mapping[NodeId, int]
) -> metadata_pb2.Command:
    """``command`` without the candidates whose ``limits`` it would exceed.

    ``limits`` has the descriptors that each node has for partitions. Nodes without an entry have no
    limit. A node that is beyond its limit already is refused only if the command adds to its load.

    Raises:
        InvalidArgument: the command does not fit.
    """
    if not limits or not may_take_descriptors(command):
        return command
    before = free_descriptors(metadata.topics(), limits)
    fitted = deepcopy(command)
    # The candidates are the nodes among which the state machine chooses. A command that names its
    # nodes has none.
    message = getattr(fitted, fitted.WhichOneof("command") or "")
    candidates = getattr(message, "candidates", [])
    needed: dict[NodeId, int] = {}
    # Try the command on a copy of the metadata, and take out the candidates that it overloads,
    # until it fits or the metadata refuses it.
    while (topics := metadata.topics_after(fitted)) is not None:
        after = free_descriptors(topics, limits)
        exceeded = [node for node, free in after.items() if free < min(before[node], 0)]
        if not exceeded:
            return fitted
        needed = {node: before[node] - after[node] for node in exceeded} | needed
        others = [node for node in candidates if node not in exceeded]
        if len(others) == len(candidates):
            break
        candidates[:] = others
    if not needed:
        return command  # the metadata refuses it for another reason
    node = min(needed)
    known = metadata.node(node)
    raise InvalidArgument(
        f"{known.name if known and known.name else node} would need {needed[node]} more open "
        f"files, but has only {max(before[node], 0)} left for partitions (one takes "
        f"{DESCRIPTORS_PER_PARTITION}, or {descriptors_of(TopicConfig(key_index=True))} with a "
        f"key index): {REMEDY}. In a cluster, you can also add nodes"
    )
