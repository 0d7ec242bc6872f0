"""A cluster of one node without a network. Its data directory is that of any node."""

import asyncio
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NoReturn

import quorumlog
from quorumlog.api.services import Services
from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.access.audit import AuditLog
from quorumlog.broker.access.gate import Gate
from quorumlog.broker.limits import Limits
from quorumlog.broker.metadata.levels import NEWEST, parse_level
from quorumlog.errors import OwnedByNode, QuorumlogError, Unavailable
from quorumlog.local.node_thread import WorkerShare
from quorumlog.node.config import NodeConfig
from quorumlog.node.core import Machine, NodeCore, failure_of, load_keys, replication_config
from quorumlog.node.identity import Seat
from quorumlog.node.storage import DataDirectory, unusable
from quorumlog.ports import Member, MemberState
from quorumlog.protocol.releases import Level
from quorumlog.replication.core.members import Members
from quorumlog.runtime.system import ThreadWorker
from quorumlog.types import NodeId

if TYPE_CHECKING:
    from quorumlog.node.metrics.node_metrics import NodeMetrics
    from quorumlog.node.metrics.problems import Reports

ADDRESS: Final = "local:0"
"""What the node advertises. Nothing can be reached at port 0."""

_SCRUB_AFTER_S: Final = 60.0
_PARTITIONS_S: Final = 0.5
_POLL_S: Final = 0.002
_FIRST_SETTINGS: Final = metadata_pb2.SetCluster(balance=True)
"""The directory may become the first node of a cluster."""


class LocalNode:
    """
    Args:
        is_read_only: append nothing to the logs but the empty batches of elections.

    Attributes:
        failure: completes with the error after which the node must be closed.
    """

    def __init__(self, config: NodeConfig, machine: Machine, *, is_read_only: bool = False) -> None:
        self.failure: asyncio.Future[QuorumlogError] = asyncio.get_running_loop().create_future()
        self._config = config
        self._machine = machine
        self._is_read_only = is_read_only
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[Any]] = []
        self._metrics: NodeMetrics | None = None

    async def start(self) -> None:
        """Return when ``services`` can be called. Call :meth:`close` also if this fails.

        Raises:
            OwnedByNode: the cluster of the directory has other nodes.
            QuorumlogError: as ``Node.start``.
        """
        try:
            await self._open()
        except OSError as error:
            raise unusable(self._config.data_dir, error) from error
        self._run(self.services.run())
        if self._config.scrub_bytes_s:
            self._run(self._scrub_later())
        ready = self._run(self._wait_ready())
        await asyncio.wait([ready, self.failure], return_when=asyncio.FIRST_COMPLETED)
        if self.failure.done():
            raise self.failure.result()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._stack.aclose()

    async def _open(self) -> None:
        config, machine, stack = self._config, self._machine, self._stack
        keys = load_keys(config)
        data = self._data = DataDirectory.open(machine.disk, config.data_dir, "", self._new_id)
        stack.callback(data.release)
        for worker in machine.workers:
            if isinstance(worker, ThreadWorker | WorkerShare):
                stack.callback(worker.close)  # its writes end before the lock does
        self._form_cluster()
        identity = data.identity
        self._name = config.name or f"node-{identity.node_id[:8]}"
        tags = {
            "id": identity.node_id,
            "cluster": identity.cluster_id,
            "rpc": ADDRESS,
            "ver": quorumlog.__version__,
        } | (machine.capacity.tags() if machine.capacity else {})
        self._peers = peers = _NoPeers(Member(self._name, "", 0, MemberState.ALIVE, tags))
        self.core: NodeCore = NodeCore(
            stack,
            config,
            machine,
            data,
            keys=keys,
            replication=replace(
                replication_config(config), is_alone=True, is_read_only=self._is_read_only
            ),
            transport=peers,
            membership=peers,
            calls=peers,
            on_event=lambda replica, event: self.core.controller.replica_event(replica, event),
            on_failure=self._fail,
            require_level=self._require_level,
        )
        controller = self.core.controller
        audit = AuditLog((config.audit_log, machine.workers.disk) if config.audit_log else None)
        await audit.open()
        stack.push_async_callback(audit.close)
        gate = Gate(controller.metadata, audit=audit)
        stack.callback(gate.close)
        self.services = Services(
            self.core.broker,
            gate,
            Limits(max_record_bytes=config.max_record_bytes),
            peers,
            self._name,
            self._problems,
            release=quorumlog.__version__,
        )
        voters = Members((identity.node_id,))
        await controller.start(identity.cluster_id, voters, identity.first_level, _FIRST_SETTINGS)
        self._check_alone(controller.replica.core.members.all_nodes)

    def _form_cluster(self) -> None:
        identity = self._data.identity
        seats = identity.accepted.seats if identity.accepted else identity.voters
        self._check_alone([seat.node_id for seat in seats])
        if not identity.cluster_id:
            # `quorumlog serve` completes the seat.
            seats = (Seat(identity.node_id, "", ""),)
            formed = replace(identity, cluster_id=self._new_id(), voters=seats, accepted=None)
            initial = self._config.initial_feature_level
            level = parse_level(initial) if initial else NEWEST
            self._data.save(replace(formed, level=level, first_level=level))

    def _check_alone(self, nodes: Iterable[NodeId]) -> None:
        if any(node != self._data.identity.node_id for node in nodes):
            raise OwnedByNode(
                f"{self._config.data_dir} belongs to a cluster of several nodes: run "
                "`quorumlog serve` on it, and connect to quorumlog://HOST:PORT"
            )

    def _new_id(self) -> str:
        return f"{self._machine.rng.getrandbits(128):032x}"

    async def _wait_ready(self) -> None:
        """A client would wait for partitions too, but in longer steps."""
        controller, replicas = self.core.controller, self.core.host.replicas
        await controller.wait_applied(self._is_registered)
        for _ in range(round(_PARTITIONS_S / _POLL_S)):
            if controller.has_opened_partitions and all(each.serving for each in replicas.values()):
                return
            await asyncio.sleep(_POLL_S)

    def _is_registered(self) -> bool:
        controller = self.core.controller
        is_known = self._is_read_only or controller.metadata.node(controller.node_id) is not None
        return controller.caught_up and controller.replica.serving and is_known

    async def _require_level(self, level: Level) -> None:
        if level > self._data.identity.level:
            try:
                self._data.save(replace(self._data.identity, level=level))
            except OSError as error:
                raise unusable(self._config.data_dir, error) from error

    async def _scrub_later(self) -> None:
        await asyncio.sleep(_SCRUB_AFTER_S)
        self.core.scrub(self._stack)

    async def _problems(self, nodes: Sequence[NodeId]) -> "Reports":
        if self._metrics is None:
            # Here, because few programs ask for the status.
            from quorumlog.node.metrics.node_metrics import NodeMetrics

            self._metrics = NodeMetrics(
                name=self._name,
                config=self._config,
                core=self.core,
                machine=self._machine,
                requests=self.services.requests,
                is_ready=lambda: True,
                calls=self._peers,
            )
            self._stack.push_async_callback(self._metrics.close)
        return await self._metrics.problems.of_nodes(nodes)

    def _run(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Future[Any]":
        def ended(task: "asyncio.Task[Any]") -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._fail(error)

        self._tasks.append(task := asyncio.create_task(work))
        task.add_done_callback(ended)
        return task

    def _fail(self, error: BaseException) -> None:
        if not self.failure.done():
            self.failure.set_result(failure_of(error))


class _NoPeers:
    """The transport, the membership and the calls of a node that has no peers."""

    def __init__(self, own: Member) -> None:
        self._own = own

    def members(self) -> list[Member]:
        return [self._own]

    def _ignore(self, *arguments: Any, **named: Any) -> None:
        pass

    async def _refuse(self, *arguments: Any, **named: Any) -> NoReturn:
        raise Unavailable("this node has no network")

    send = on_message = on_change = set_tags = _ignore
    propose = require_level = replacements = led_groups = replica_states = identify = _refuse
    call_log = call_tables = call_quotas = await_change = backlogs = problems = usage = _refuse
