"""All services that a node offers to clients, without a transport.

Two owners create them: the server of a node with a network (``node/ports/server.py``), and the node
that a program runs for a ``file:`` address (``local/node/lone_node.py``). For the latter, importing
this module loads neither gRPC, TLS nor gossip.
"""

from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.api.admin_service import AdminService, AskProblems, ScrubNow
from quorumlog.api.log_service import LogService
from quorumlog.api.serving.methods import MethodTable
from quorumlog.api.table_service import TABLES, TableService
from quorumlog.api.writing.produce_request import parse_request
from quorumlog.protocol._pb.quorumlog_pb2 import DESCRIPTOR
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.admin.metadata_commands import confirm_absence
from quorumlog.server.admin.topic_guard import TopicGuard
from quorumlog.server.admin.topics import TopicAdmin
from quorumlog.server.broker.broker import Broker
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits

if TYPE_CHECKING:
    from quorumlog.server.transactions.node import NodeTransactions
    from quorumlog.server.transactions.sweep import Sweeper

SWEEP_S: Final = 15.0
"""The time between two searches for transactions of Kafka that no coordinator will end."""


class Services(MethodTable):
    """The table of the methods that one node serves to clients, with their handlers.

    A connection looks up ``methods[path]``, and calls its ``unary`` or ``stream`` with a
    ``Caller``, such as ``LOCAL_CALLER``. The node runs :meth:`run` in a task.
    """

    def __init__(
        self,
        broker: Broker,
        gate: Gate,
        limits: Limits,
        calls: PeerCalls,
        name: str,
        problems: AskProblems | None = None,
        *,
        release: str,
        requests: RequestMetrics | None = None,
        is_complete: bool = True,
        scrub: ScrubNow | None = None,
    ) -> None:
        """``name`` and ``release`` are those of this node. With ``is_complete`` false, the owner
        calls :meth:`add_rare_services` when a client needs them. That lets the node of a directory
        start sooner. ``gate`` checks the permissions of callers, ``calls`` reaches other nodes, and
        ``problems`` asks nodes for the conditions that need an operator."""
        tenants = Tenants(gate, broker.known_metadata)
        node = f"node {name} (release {release})"
        super().__init__(
            gate,
            requests,
            node,
            tenants,
            broker.admission,
            broker.response_memory,
            partial(confirm_absence, broker),
        )
        self._broker = broker
        self.limits = limits
        relay = LeaderRelay(broker, calls)
        requests = self.requests
        self.tables = TableService(
            broker,
            broker.tables,
            broker.storage,
            relay,
            calls.call,
            limits,
            gate,
            lambda: self.transactions,
            requests,
        )
        guard = TopicGuard(
            broker,
            relay,
            self.tables.prepare_deletion,
            self.tables.has_shared_group,
            partial(relay.group_readers, broker.tables),
        )
        topics = TopicAdmin(broker, guard)
        self.add(TABLES, self.tables)
        self.add(
            DESCRIPTOR.services_by_name["Log"],
            LogService(broker, limits, requests, gate, tenants.rates),
            {"ProduceRequest": parse_request},
        )
        self.add(
            DESCRIPTOR.services_by_name["Admin"],
            AdminService(broker, limits, topics, lambda: self.transactions, problems, gate, scrub),
        )
        self._relay = relay
        self._calls = calls
        self._name = name
        self._release = release
        if is_complete:
            self.add_rare_services()

    def add_rare_services(self) -> None:
        """Add the services that few programs use. They are imported only here."""
        from quorumlog.api.backup_service import BACKUPS, BackupService
        from quorumlog.api.permissions_service import PermissionsService
        from quorumlog.api.proglog_service import ProglogService
        from quorumlog.api.quotas_service import QUOTAS, QuotasService
        from quorumlog.api.records_service import RecordsService, parse_append
        from quorumlog.protocol._pb import permissions_pb2, plain_pb2, proglog_pb2

        broker, relay, calls, limits = self._broker, self._relay, self._calls, self.limits
        backups = BackupService(
            broker,
            broker.response_memory,
            broker.log_reading,
            broker.object_reading,
            broker.staging,
        )
        self.add(BACKUPS, backups)
        self.records = RecordsService(broker, relay, limits)
        self.add(
            plain_pb2.DESCRIPTOR.services_by_name["Records"],
            self.records,
            {"AppendRequest": parse_append},
        )
        self.add(
            permissions_pb2.DESCRIPTOR.services_by_name["Permissions"],
            PermissionsService(broker, self.gate, calls, self._release),
        )
        self.add(
            proglog_pb2.DESCRIPTOR.services_by_name["Log"],
            ProglogService(broker, relay, limits, self.requests),
        )
        self.add(QUOTAS, QuotasService(broker, broker.storage, self.tenants, calls, self._name))

    # Most programs with a directory never need the next two, and do not import them.

    @cached_property
    def transactions(self) -> "NodeTransactions":
        from quorumlog.server.transactions.node import NodeTransactions

        return NodeTransactions(self._broker, self._broker.tables, self._calls, self._relay)

    @cached_property
    def _sweeper(self) -> "Sweeper":
        from quorumlog.server.transactions.sweep import Sweeper

        return Sweeper(self._broker, self._broker.tables, self.transactions)

    async def _sweep_transactions(self) -> None:
        broker = self._broker
        while True:
            await broker.idleness.routine_sleep(SWEEP_S)
            if broker.open_transactions() or broker.tables.names():
                await self._sweeper.sweep()

    async def run(self) -> None:
        """Run the tables, measure stored bytes for quotas, and sweep lost transactions, until this
        is cancelled."""
        tasks = Tasks()
        tasks.start(self._broker.storage.run(self._broker.usage), "stored-bytes")
        tasks.start(self._sweep_transactions(), "transaction-sweep")
        try:
            await self.tables.run()
        finally:
            await tasks.close()
