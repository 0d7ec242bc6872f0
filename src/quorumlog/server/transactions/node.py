"""One node's part in Kafka's transactions, and its way to the coordinator, wherever that is."""

from collections.abc import Collection, Coroutine, Sequence
from typing import Any

from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.errors import NotLeader
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.protocol.transaction_keys import Producer, Target
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.transactions.coordinator import Confirmed, Coordinator, Held
from quorumlog.server.transactions.ends import Ends
from quorumlog.server.transactions.rules import Cause, TransactionRefused
from quorumlog.server.transactions.wake_ups import WakeUps


class NodeTransactions:
    """The services of a node have one, and pass it to the tables and to the Kafka port.

    The calls raise UnknownTopic while this node knows no table of transactional ids.
    """

    def __init__(
        self, broker: WriteBroker, tables: NodeTables, calls: PeerCalls, relay: LeaderRelay
    ) -> None:
        self.ends = Ends(broker, tables, calls, relay)
        self.wake_ups = WakeUps()
        self._broker = broker
        self._tables = tables
        self._calls = calls
        self._relay = relay
        self._coordinator: Coordinator | None = None

    def coordinate(self, replica: TableReplica) -> Coroutine[Any, Any, None]:
        """Return the duty that runs beside this node's replica of the table."""
        broker = self._broker
        self._coordinator = Coordinator(
            replica, self.ends.send, broker.allocate_producer, broker.cluster_time_ms, self.wake_ups
        )
        return self._coordinator.run()

    def coordinator(self, topic_id: TopicId = ANY_TOPIC) -> Coordinator:
        """The coordinator at this node's replica. Raises NotLeader, as its calls do."""
        replica = self._tables.table(KAFKA_TRANSACTIONS, topic_id).replica
        if self._coordinator is None or self._coordinator.replica is not replica:
            raise NotLeader("this node's replica of the table is not open")
        return self._coordinator

    # -- asking --------------------------------------------------------------------------------

    async def confirm(
        self,
        transactional_id: str,
        sender: Producer,
        partitions: Collection[int],
        groups: Collection[str],
        *,
        adds: bool,
    ) -> Confirmed:
        """As :meth:`Coordinator.confirm`, at any node."""

        async def locally() -> Confirmed:
            coordinator = self.coordinator()
            return await coordinator.confirm(
                transactional_id, sender, partitions, groups, adds=adds
            )

        async def remotely(address: str, limit_s: float) -> Confirmed:
            request = pb.ConfirmTransactionRequest(
                transactional_id=transactional_id,
                producer_id=sender.id,
                epoch=sender.epoch,
                partitions=partitions,
                groups=groups,
                adds=adds,
            )
            response = await self._calls.call(address, "ConfirmTransaction", request, limit_s)
            if response.refusal:
                raise TransactionRefused(Cause(response.refusal), response.message)
            missing = {*response.missing_partitions, *response.missing_groups}
            return Confirmed(response.after_revision, missing, set(response.delayed_partitions))

        return await self._relay.at_leader(KAFKA_TRANSACTIONS, 0, locally, remotely, ANY_TOPIC)

    async def find(self, transactions: Sequence[Held], topic_id: TopicId = ANY_TOPIC) -> list[str]:
        """As :meth:`Coordinator.find`, at any node."""

        async def locally() -> list[str]:
            return await self.coordinator(topic_id).find(transactions)

        async def remotely(address: str, limit_s: float) -> list[str]:
            request = pb.FindTransactionsRequest(topic_id=topic_id)
            for held in transactions:
                message = request.transactions.add(
                    producer_id=held.producer_id, after_revision=held.after_revision
                )
                if isinstance(held.target, str):
                    message.group = held.target
                else:
                    message.partition = held.target
            response = await self._calls.call(address, "FindTransactions", request, limit_s)
            return list(response.transactional_ids)

        return await self._relay.at_leader(KAFKA_TRANSACTIONS, 0, locally, remotely, topic_id)

    # -- answering other nodes -----------------------------------------------------------------

    async def serve_confirm(
        self, request: pb.ConfirmTransactionRequest
    ) -> pb.ConfirmTransactionResponse:
        sender = Producer(request.producer_id, request.epoch)
        partitions, groups = request.partitions[:], request.groups[:]
        try:
            confirmed = await self.coordinator().confirm(
                request.transactional_id, sender, partitions, groups, adds=request.adds
            )
        except TransactionRefused as refusal:
            return pb.ConfirmTransactionResponse(refusal=refusal.cause.value, message=str(refusal))
        return pb.ConfirmTransactionResponse(
            after_revision=confirmed.after_revision,
            missing_partitions=[each for each in partitions if each in confirmed.missing],
            missing_groups=[each for each in groups if each in confirmed.missing],
            delayed_partitions=[each for each in partitions if each in confirmed.delayed],
        )

    async def serve_find(self, request: pb.FindTransactionsRequest) -> pb.FindTransactionsResponse:
        transactions = []
        for message in request.transactions:
            target: Target = message.group if message.HasField("group") else message.partition
            transactions.append(Held(target, message.producer_id, message.after_revision))
        found = await self.coordinator(TopicId(request.topic_id)).find(transactions)
        return pb.FindTransactionsResponse(transactional_ids=found)
