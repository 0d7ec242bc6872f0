"""The node behind ``memory:`` and ``file:``: a cluster of one node without a network.

It has the same core, the same services and the same data directory as any node, so ``quorumlog
serve`` can take the directory over. It has no gossip and no gRPC. Its owner connects clients to
``services``: ``directory.py`` in a process of its own, or ``in_process/`` in that of the program.

Such a node often lives for only a moment, or is idle for days. The modules beside this one adapt it
to that:

- ``first_use.py`` opens a partition only when a client needs it.
- ``idle.py`` stops the timers while nothing happens.
- ``due_work.py`` does retention and compaction before the node stops.
- ``last_run.py`` keeps what the next start needs to know for these.

A transaction of a table can also write to other partitions. These writes are its *parts*, which are
delivered after the commit. A node stops *settled* if it has delivered all of them. Only then may
the next node *defer* the partitions, which means to leave them closed until their first use.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import quorumlog
from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.system import ThreadExecutor
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.api.services import Services
from quorumlog.errors import OwnedByNode, QuorumlogError, Unavailable
from quorumlog.local.node.due_work import do_due_work, partitions_to_visit
from quorumlog.local.node.executor_share import ExecutorShare
from quorumlog.local.node.first_use import FirstUse
from quorumlog.local.node.idle import Sleeper
from quorumlog.local.node.last_run import LastRun, load_last_run, save_last_run
from quorumlog.protocol.releases import Level
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import GroupList
from quorumlog.server.access.audit import AuditLog
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.limits import Limits
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.levels import NEWEST, OLDEST, parse_level
from quorumlog.server.metadata.model import LOCAL_ADDRESS
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import (
    CoreConfig,
    NodeCore,
    Resources,
    core_config,
    failure_of,
    load_keys,
    open_node_bucket,
)
from quorumlog.server.node.identity import Seat
from quorumlog.server.node.memory_total import find_budgets
from quorumlog.server.node.storage import DataDirectory, disk_full, unusable
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.server.node.metrics.node_metrics import NodeMetrics
    from quorumlog.server.node.metrics.problems import Reports

_OWN_LOOP_FLUSH_S: Final = 0.004
"""Without peers, a flush in the event loop delays no heartbeat. And while the programs keep all
cores busy, even a flush to a fast disk takes more than the usual limit."""
_SCRUB_AFTER_S: Final = 60.0
"""A node begins to check its files for corruption after this time, so that the node of a short
script never does."""
_PARTITIONS_S: Final = 0.5
"""How long a start waits for its partitions to open. After that, the calls of clients wait."""
_SPACE_CHECK_S: Final = 0.1
_GET_METADATA: Final = "/quorumlog.v1.Admin/GetMetadata"
_FIRST_SETTINGS: Final = metadata_pb2.SetCluster(balance=True)
"""The directory may become the first node of a cluster. Only then does it keep deleted topics."""


class LocalNode:
    """A node that is the only one of its cluster, and has no network. Create it in its event loop.

    Args:
        is_read_only: append nothing to the logs but the empty batches of elections.
        owns_loop: no other node runs in this event loop. :meth:`set_owns_loop` changes that.
        on_sleep: called when the node has been idle for some seconds.

    Attributes:
        failure: completes with the error after which the node must be closed.
        core, services: exist after :meth:`start`. Clients call the methods of ``services``.
    """

    def __init__(
        self,
        config: NodeConfig,
        resources: Resources,
        *,
        is_read_only: bool = False,
        owns_loop: bool = False,
        on_sleep: Callable[[], None] = lambda: None,
    ) -> None:
        self.failure: asyncio.Future[QuorumlogError] = asyncio.get_running_loop().create_future()
        self._config = config
        self._resources = resources
        self._is_read_only = is_read_only
        self._owns_loop = owns_loop
        self._on_sleep = on_sleep
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[Any]] = []
        self._metrics: NodeMetrics | None = None
        self._last_run: LastRun | None = None
        self._is_ready = False

    async def start(self) -> None:
        """Return when ``services`` can be called. Call :meth:`close` also if this fails.

        Raises:
            OwnedByNode: the cluster of the directory has other nodes.
            DiskFull: there is no space even for an election.
            QuorumlogError: as ``Node.start``.
        """
        try:
            await self._open()
        except OSError as error:
            raise unusable(self._config.data_dir, error) from error
        self._run(self.services.run())
        interval_s = self._config.retention_interval_ms / 1000
        sleeper = Sleeper(self.core, interval_s, self._on_sleep, is_read_only=self._is_read_only)
        self._run(sleeper.run())
        if self._config.scrub_bytes_s:
            self._run(self._scrub_later())
        self.core.host.file_watch.start()
        ready = self._run(self._wait_ready())
        await asyncio.wait([ready, self.failure], return_when=asyncio.FIRST_COMPLETED)
        if self.failure.done():
            raise self.failure.result()
        self._is_ready = True

    def set_owns_loop(self, owns_loop: bool) -> None:
        """Tell a started node whether it is the only one in its event loop. Only then do slower
        flushes stay in that loop, because the flushes of several nodes must overlap."""
        limit_s = _OWN_LOOP_FLUSH_S if owns_loop else self._shared_flush_s
        self.core.host.flush_place.limit_s = limit_s

    async def finish_due_work(self) -> None:
        """Delete, compact and expire what is due, because the last client has left. This takes
        about a millisecond if nothing is due. It can be cancelled, and raises nothing."""
        if self._is_read_only or self.failure.done():
            return
        visited = partitions_to_visit(
            self.core.controller.metadata,
            since_ms=self._last_run.clock.wall_ms if self._last_run else 0,
            now_ms=self._resources.clock.wall_ms(),
            interval_ms=self._config.retention_interval_ms,
        )
        work = self._run(do_due_work(self.core, visited))
        try:
            await asyncio.wait([work, self.failure], return_when=asyncio.FIRST_COMPLETED)
        finally:
            work.cancel()
            self._tasks.remove(work)

    async def close(self) -> None:
        if self._is_ready:
            self._is_ready = False
            self._save_run(is_settled=self._is_settled())
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._stack.aclose()

    async def _open(self) -> None:
        """Lock the directory, create the parts, and open the metadata's log."""
        config, resources, stack = self._config, self._resources, self._stack
        keys = load_keys(config)
        data = self._data = DataDirectory.open(resources.disk, config.data_dir, "", self._new_id)
        stack.callback(data.release)
        for executor in resources.executors:
            if isinstance(executor, ThreadExecutor | ExecutorShare):
                stack.callback(executor.close)  # its writes end before the lock does
        if not self._is_read_only:
            data.note_start(resources.clock.wall_ms())
        self._form_cluster()
        identity = data.identity
        self._name = config.name or f"node-{identity.node_id[:8]}"
        self._peers = peers = _NoPeers(self._own_member())
        bucket = open_node_bucket(stack, config, resources.disk, is_read_only=self._is_read_only)
        budgets = find_budgets(config.memory_bytes, has_own_process=False)
        self.core = NodeCore(
            stack,
            self._without_peers(core_config(config, keys, bucket, budgets=budgets)),
            resources,
            node_id=identity.node_id,
            directory=data.groups,
            transport=peers,
            membership=peers,
            calls=peers,
            on_failure=self._fail,
            require_level=self._require_level,
        )
        self._shared_flush_s = self.core.host.flush_place.limit_s
        self.set_owns_loop(self._owns_loop)
        if not self._is_read_only:
            self.core.host.commits.start()
        controller = self.core.controller
        audit = AuditLog((config.audit_log, resources.executors.disk) if config.audit_log else None)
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
            is_complete=False,
            scrub=partial(self.core.scrub_now, config.scrub_bytes_s),
        )
        lookup = self.services.methods[_GET_METADATA]
        lookup.handler = partial(self._look_up, lookup.handler)
        if not self._is_read_only:
            await self._require_level(OLDEST)
        voters = Members((identity.node_id,))
        last_run = self._last_run = load_last_run(resources.disk, config.data_dir)
        last_clock = last_run.clock if last_run else None
        await controller.start(
            identity.cluster_id, voters, identity.first_level, _FIRST_SETTINGS, last_clock
        )
        # Nodes that have joined later are in the metadata's log, and not in the identity.
        self._check_alone(controller.replica.core.members.all_nodes)
        self._defer_partitions()
        self._save_run(is_settled=False)  # this is what the next node finds after a crash

    def _own_member(self) -> Member:
        """Return what gossip would say about this node. The controller registers it by that."""
        identity = self._data.identity
        tags = {
            "id": identity.node_id,
            "cluster": identity.cluster_id,
            "rpc": LOCAL_ADDRESS,
            "ver": quorumlog.__version__,
        }
        if self._resources.capacity:
            tags |= self._resources.capacity.tags()
        return Member(self._name, "", 0, MemberState.ALIVE, tags)

    def _defer_partitions(self) -> None:
        """Leave the partitions closed until they are used. Call this before the reconcilers run.

        All are opened at once in two cases. Unless the last node has stopped settled, tables may
        have to complete transactions in any partition. And a node with object storage recognises
        its bucket by the objects of all partitions.
        """
        controller = self.core.controller
        last_run = self._last_run
        found_index = controller.first_last_index - 1  # this start has elected the node already
        # A settled stop has saved the last index of the metadata's log. Every start appends to that
        # log, so the index matches only if no other node has run since.
        is_settled = last_run is not None and 0 < last_run.settled_index == found_index
        if is_settled and not controller.has_bucket:
            held = controller.metadata.groups_of(controller.node_id)
            controller.deferred.update(partition.group for _, partition in held)
        self._run(FirstUse(controller, self.services).open_all_later())

    def _is_settled(self) -> bool:
        """Return whether all parts of transactions are delivered, so that the next node may open
        the partitions late. That is unknown if a partition should be open and is not."""
        controller = self.core.controller
        held = controller.metadata.groups_of(controller.node_id)
        wanted = {partition.group for _, partition in held} - controller.deferred
        if self.failure.done() or not wanted <= self.core.host.replicas.keys():
            return False
        return self.core.broker.tables.has_delivered_all()

    def _save_run(self, *, is_settled: bool) -> None:
        if not self._is_read_only:
            controller = self.core.controller
            index = controller.replica.log.last_index if is_settled else 0
            run = LastRun(controller.lone_clock.state(), index)
            save_last_run(self._resources.disk, self._config.data_dir, run)

    def _without_peers(self, config: CoreConfig) -> CoreConfig:
        """Return ``config`` with the settings of replication for a node that has no network."""
        replication = replace(config.replication, is_alone=True, is_read_only=self._is_read_only)
        return replace(config, replication=replication)

    def _form_cluster(self) -> None:
        """Give a new directory the identity of a cluster whose only voter is this node.

        Raises:
            OwnedByNode: the identity names other nodes.
        """
        identity = self._data.identity
        seats = identity.accepted.seats if identity.accepted else identity.voters
        self._check_alone([seat.node_id for seat in seats])
        if not identity.cluster_id:
            # The node has no address yet. `quorumlog serve` fills it in, with the name.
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
        return f"{self._resources.rng.getrandbits(128):032x}"

    async def _wait_ready(self) -> None:
        """Wait until the metadata lists this node, and a moment for the partitions that are not
        deferred. A client would wait for these too, but with longer pauses between its attempts."""
        controller = self.core.controller
        while not await controller.wait_applied(self._is_registered, _SPACE_CHECK_S):
            if controller.waits_for_space(METADATA_GROUP):
                raise disk_full(self._config.data_dir)
        held = controller.metadata.groups_of(controller.node_id)
        wanted = [
            partition.group for _, partition in held if partition.group not in controller.deferred
        ]
        with suppress(TimeoutError):
            async with asyncio.timeout(_PARTITIONS_S):
                await controller.open_partitions(wanted)

    async def _look_up(
        self, get_metadata: Callable[[Any, Caller], Awaitable[Any]], request: Any, caller: Caller
    ) -> Any:
        """Answer a client that looks for the leaders of a topic, unless the disk is too full to
        create any partition of it. The client could not tell why it finds no leader."""
        controller = self.core.controller
        for name in filter(controller.metadata.has_topic, request.topics):
            partitions = controller.metadata.topic(name).partitions
            if all(self._cannot_create(partition.group) for partition in partitions):
                raise disk_full(self._config.data_dir)
        return await get_metadata(request, caller)

    def _cannot_create(self, group: RaftGroupId) -> bool:
        """Whether ``group`` waits for space, and has no records. A topic with records has to be
        found, so that a client can delete them."""
        if not self.core.controller.waits_for_space(group):
            return False
        replica = self.core.host.replicas.get(group)
        if replica is not None:
            return not replica.log.end_offset
        # A replica enters this list before it saves its first term.
        return GroupList(self._resources.disk, self._data.groups).term_bound(group) is None

    def _is_registered(self) -> bool:
        controller = self.core.controller
        is_known = self._is_read_only or controller.metadata.node(controller.node_id) is not None
        is_serving = controller.caught_up and controller.replica.serving
        return is_serving and is_known and not controller.is_migrating

    async def _require_level(self, level: Level) -> None:
        """Mark the directory, so that releases before the feature level ``level`` refuse it."""
        if level > self._data.identity.level:
            try:
                self._data.save(replace(self._data.identity, level=level))
            except OSError as error:
                raise unusable(self._config.data_dir, error) from error

    async def _scrub_later(self) -> None:
        await self.core.host.idleness.routine_sleep(_SCRUB_AFTER_S)
        self.core.scrub(self._stack, self._config.scrub_bytes_s)

    async def _problems(self, nodes: Sequence[NodeId]) -> "Reports":
        """Return the problems that the status of the cluster shows. They are found in the
        metrics."""
        if self._metrics is None:
            # Here, because few programs ask for the status.
            from quorumlog.server.node.metrics.node_metrics import NodeMetrics

            self._metrics = NodeMetrics(
                name=self._name,
                config=self._config,
                core=self.core,
                resources=self._resources,
                requests=self.services.requests,
                is_ready=lambda: True,
                calls=self._peers,
            )
            self._stack.push_async_callback(self._metrics.close)
        return await self._metrics.problems.of_nodes(nodes)

    def _run(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Start a task that :meth:`close` cancels, and whose error makes the node fail."""

        def ended(task: "asyncio.Task[Any]") -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self._fail(error)

        task = start_task(work)
        self._tasks.append(task)
        task.add_done_callback(ended)
        return task

    def _fail(self, error: BaseException) -> None:
        if not self.failure.done():
            self.failure.set_result(failure_of(error))


class _NoPeers(PeerCalls):
    """The transport, the membership and the calls of a node that has no peers."""

    def __init__(self, own: Member) -> None:
        self._own = own

    def members(self) -> list[Member]:
        return [self._own]

    def address_of(self, node: NodeId) -> None:
        return None

    def _ignore(self, *arguments: Any, **named: Any) -> None:
        pass

    async def _refuse(self, *arguments: Any, **named: Any) -> NoReturn:
        raise Unavailable("this node has no network")

    send = on_message = on_change = set_tags = _ignore
    unary = propose = _refuse
