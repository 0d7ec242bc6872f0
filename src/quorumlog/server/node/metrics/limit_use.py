"""Measures the use of each limit in ``limits.py``.

One node reports each: the leader of the metadata, the leader of the table or partition, or the node
that has the limit.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.metrics import Samples
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables.commands import TOKENS_PER_TABLE
from quorumlog._shared.tables.state import TableState
from quorumlog.log import state_snapshot
from quorumlog.protocol import table_limits
from quorumlog.protocol.names import KAFKA_TRANSACTIONS, QUEUE_TABLE, SHARED_GROUPS
from quorumlog.protocol.transaction_keys import ENDING, OPEN
from quorumlog.replication.host import GroupHost
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.control.controller import Controller
from quorumlog.server.groups.stores import shared
from quorumlog.server.metadata import model, permissions, quotas
from quorumlog.server.metadata.capacity import descriptors_of
from quorumlog.server.metadata.machine import MetadataMachine
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.conditions import MAX_PER_CONDITION
from quorumlog.server.node.metrics.limits import NEAR_SHARE
from quorumlog.server.partition import client_state, transaction_values
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.transactions import limits as transaction_limits
from quorumlog.types import METADATA_GROUP

if TYPE_CHECKING:
    from quorumlog.discovery.gossip import Gossip
    from quorumlog.server.kafka.groups.coordinator import Coordinator

MAX_CREATED_PARTITIONS: Final = table_limits.MAX_TOKEN // TOKENS_PER_TABLE
"""The fencing tokens of a table begin with the number of its Raft group, which is never reused."""


class _Use(NamedTuple):
    """``name`` is the table, topic or node that has the limit, unless the cluster has it."""

    limit: str
    used: int
    maximum: int
    name: str = ""


class LimitMetrics:
    """The part of the metrics that measures the limits.

    Attributes:
        kafka_groups: the node sets this if it has a Kafka port.
    """

    def __init__(
        self,
        name: str,
        host: GroupHost,
        controller: Controller,
        tables: NodeTables,
        gossip: "Gossip | None",
    ) -> None:
        self.kafka_groups: Coordinator | None = None
        self._name = name
        self._host = host
        self._controller = controller
        self._tables = tables
        self._gossip = gossip

    async def collect(self, samples: Samples) -> None:
        uses = [*await self._of_replicas(), *self._of_cluster(), *self._of_kafka_groups()]
        by_limit: defaultdict[str, list[_Use]] = defaultdict(list)
        for use in uses:
            by_limit[use.limit].append(use)
        for of_limit in by_limit.values():
            for use in _reported(of_limit):
                samples.raise_to(f.LIMIT_USED, use.used, use.limit, use.name)
                samples.set(f.LIMIT_MAXIMUM, use.maximum, use.limit, use.name)

    async def _of_replicas(self) -> list[_Use]:
        metadata = self._controller.metadata
        uses: list[_Use] = []
        descriptors = 0
        # A copy, because replicas are opened and closed during the pauses.
        for group, replica in self._host.replicas.copy().items():
            await defer_if_long(Work.REQUEST)
            machine = replica.state_machine
            if metadata.group(group) is None or not isinstance(machine, PartitionMachine):
                continue
            topic = metadata.topic_of(group)
            descriptors += descriptors_of(topic.config)
            if replica.serving:
                uses += _of_partition(topic.name, machine)
                if (server := self._tables.server_of(group)) is not None:
                    uses += _of_table(topic.name, server.replica.state)
        maximum = self._controller.gossip.descriptor_limits().get(self._host.node_id)
        if maximum is not None:
            uses.append(_Use("partition_files", descriptors, maximum, self._name))
        return uses

    def _of_cluster(self) -> Iterator[_Use]:
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is None or not replica.serving:
            return
        metadata, machine = self._controller.metadata, replica.state_machine
        partitions = sum(len(topic.partitions) for topic in metadata.topics())
        yield _Use("partitions", partitions, model.MAX_PARTITIONS)
        yield _Use("created_partitions", metadata.next_group - 1, MAX_CREATED_PARTITIONS)
        yield _Use("rules", len(metadata.policy.rules), permissions.MAX_RULES)
        yield _Use("tokens", len(metadata.policy.tokens), permissions.MAX_TOKENS)
        yield _Use("quotas", len(metadata.quotas.by_subject), quotas.MAX_QUOTAS)
        if isinstance(machine, MetadataMachine):
            yield _Use("metadata_bytes", machine.snapshot_bytes, state_snapshot.MAX_STATE_BYTES)
        if self._gossip is not None:
            yield _Use("members", len(self._gossip.members()), self._gossip.max_members)

    def _of_kafka_groups(self) -> Iterator[_Use]:
        groups = self.kafka_groups
        if groups is not None:
            # Here, because a node without the port does not load that package.
            from quorumlog.server.kafka.groups import limits

            yield _Use("active_groups", groups.count, limits.MAX_GROUPS, self._name)
            yield _Use("active_group_bytes", groups.size_bytes, limits.MAX_NODE_BYTES, self._name)


def _of_partition(topic: str, machine: PartitionMachine) -> Iterator[_Use]:
    if machine.client_state.checkpoints:
        count = len(machine.client_state.checkpoints_of_clients)
        yield _Use("checkpoints", count, client_state.MAX_CHECKPOINTS, topic)
    if machine.transactions.is_used:
        count = len(machine.transactions.latest.open)
        yield _Use("open_transactions", count, transaction_values.MAX_OPEN, topic)


def _of_table(name: str, state: TableState) -> Iterator[_Use]:
    size_bytes = state.size_bytes
    if name == KAFKA_TRANSACTIONS:
        yield _Use("transactional_id_bytes", size_bytes, transaction_limits.ROOM_FOR_NEW_IDS_BYTES)
        count = sum(state.keys.count_with(prefix.encode()) for prefix in (OPEN, ENDING))
        yield _Use("unfinished_transactions", count, transaction_limits.MAX_UNFINISHED)
    elif name == SHARED_GROUPS:
        yield _Use("shared_group_bytes", size_bytes, shared.room_for_new_groups_bytes())
    elif not name.startswith(QUEUE_TABLE):  # a queue reads no further instead: QueueBlocked
        yield _Use("table_bytes", size_bytes, table_limits.MAX_TABLE_BYTES, name)


def _reported(uses: list[_Use]) -> list[_Use]:
    """The uses of one limit that get a series: the highest ones that are near it. Without any, the
    highest has no name, so that its series stays the same."""
    highest = sorted(uses, key=lambda use: -use.used)
    near = [use for use in highest if use.used >= NEAR_SHARE * use.maximum]
    return near[: MAX_PER_CONDITION + 1] or [highest[0]._replace(name="")]
