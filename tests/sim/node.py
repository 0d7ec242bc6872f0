"""A simulated node: the product's ``NodeCore`` and services, on a simulated machine."""

import asyncio
import errno
import random
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from quorumlog._shared.net.peer_calls import Introduction, PeerCalls
from quorumlog.api.peers.reports import ReportService
from quorumlog.api.peers.service import PEER, PeerService
from quorumlog.api.services import Services
from quorumlog.errors import NotLeader, OutcomeUnknown, QuorumlogError, StorageError, Unavailable
from quorumlog.log.config import LogConfig
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.releases import Level
from quorumlog.replication import saved_state
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.ready import Event
from quorumlog.replication.group_list import GroupList
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.broker import Broker
from quorumlog.server.broker.limits import Limits
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.controller import Controller
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.metadata.levels import NEWEST
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.core import CoreConfig, Executors, NodeCore, Resources
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import Index, NodeId, RaftGroupId
from sim.clock import SimClock
from sim.disk import SimDisk, SimulatedCrash
from sim.executor import ExecutorSpeed, SimExecutor
from sim.holes import Holes
from sim.key_stores import SimKeyStores
from sim.loop import SimLoop, SimulationError
from sim.membership import CLUSTER_ID, Roster
from sim.network import SimNetwork
from sim.page_cache import PageCache
from sim.process import Process, State
from sim.rpc import REFUSED, RpcFabric, RpcServer
from sim.scrubbing import scrub_forever
from sim.slow_loading import SlowLoading
from sim.trace import Trace

_LATE_READS = ExecutorSpeed(longest_s=0.01, slow_chance=0.1, slow_s=0.3)
"""Reads overtake each other, and last through elections, deletions and uploads."""
DATA_DIRECTORY = "data/groups"

_STOP_LIMIT_S = 10.0
_SLOW_STOP_LIMIT_S = 300.0
_STOP_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class NodeSettings:
    replication: ReplicationConfig
    log: LogConfig
    limits: Limits
    retention: RetentionConfig
    balance: BalanceConfig
    executor: ExecutorSpeed
    scrubs: bool
    """Run the scrubber."""
    max_drift: float
    max_skew_ms: int
    disk_bytes: int | None = None
    """The size of the disk, or None for no limit."""
    cache_misses: float = 0.0
    loading_s: float = 0.0
    scrub_pause_s: float = 0.3


@dataclass(frozen=True, slots=True)
class World:
    """What all nodes of a simulation have in common."""

    loop: SimLoop
    trace: Trace
    network: SimNetwork
    fabric: RpcFabric
    settings: NodeSettings
    roster: Roster
    voters: Members
    """The initial voters of the metadata."""
    cluster_id: str = CLUSTER_ID
    tiering: TieringConfig | None = None


class _PeerPort:
    """The part of the Peer service that a cluster needs after it was formed."""

    def __init__(self, controller: Controller, host: GroupHost, introduction: Introduction) -> None:
        self._controller = controller
        self._introduction = introduction
        self.reports = ReportService(controller, host)

    async def propose(self, command: bytes) -> bytes:
        return (await self._controller.propose_here(command)).SerializeToString()

    def introduce(self, caller: str = "") -> Introduction:
        found = self._controller.reachability.answer(caller)
        return replace(self._introduction, unreachable=found)


class SimPeerCalls(PeerCalls):
    """Requests between nodes over simulated connections."""

    def __init__(self, fabric: RpcFabric, process: Process, roster: Roster) -> None:
        self._connector = fabric.client(process)
        self._roster = roster

    async def propose(self, peer: NodeId, command: bytes) -> bytes:
        request = peer_pb2.ProposeRequest(command=command)
        address = self.address_of(peer)
        if address is None:
            raise NotLeader("the leader's address is not known yet")
        connection = self._connector.connect(address)
        try:
            reply = await connection.unary(
                "/quorumlog.peer.v1.Peer/Propose", request, peer_pb2.ProposeReply, 12.0
            )
        except Unavailable as error:
            if error.is_answer or str(error) == REFUSED:
                raise
            raise OutcomeUnknown(str(error)) from error  # as `GrpcPeerCalls.propose`
        return bytes(reply.result)

    async def unary(self, address: str, method: Any, request: Any, timeout_s: float) -> Any:
        connection = self._connector.connect(address)
        return await connection.unary(method.path, request, method.response_type, timeout_s)

    def address_of(self, node: NodeId) -> str | None:
        known = (member.tags for member in self._roster.members)
        return next((tags["rpc"] for tags in known if tags["id"] == node), None)


def directory_of(group: int) -> str:
    return f"{DATA_DIRECTORY}/{group}"


def _watch_removals(host: GroupHost, on_left: Callable[[RaftGroupId], None]) -> None:
    """Call ``on_left`` whenever ``host`` has deleted a replica."""
    remove = host.remove_replica

    async def remove_replica(
        group: RaftGroupId, settled_without: Callable[[Replica], Index | None]
    ) -> bool:
        is_gone = await remove(group, settled_without)
        if is_gone:
            on_left(group)
        return is_gone

    host.remove_replica = remove_replica  # type: ignore[method-assign]
    # The host has given its method to this part already.
    host.clean_points._remove = remove_replica


async def _require_level(level: Level) -> None:
    """Do nothing but yield. A simulated node has no file with its identity that could be marked."""
    await asyncio.sleep(0)


class SimNode:
    """A machine with a disk, on which processes of the node run one after the other."""

    def __init__(
        self,
        world: World,
        node_id: NodeId,
        address: str,
        rng: random.Random,
    ) -> None:
        self.world = world
        self.node_id = node_id
        self.address = address
        self.rng = rng
        self.disk = SimDisk(random.Random(rng.random()), world.settings.disk_bytes)
        # A real node does this before it opens a group (quorumlog.server.node.storage).
        self.disk.make_directory(DATA_DIRECTORY)
        GroupList(self.disk, DATA_DIRECTORY).rebuild(is_complete=True)
        self.clock = SimClock.drawn(
            world.loop, rng, world.settings.max_drift, world.settings.max_skew_ms
        )
        self._key_stores = SimKeyStores(random.Random(f"{node_id}/key stores"))
        self._key_stores.cached_share = 0.5
        # The seed has chosen the wall clock, so this takes no number from its other generators.
        self._read_rng = random.Random(f"{node_id}/reads/{self.clock.wall_ms()}")
        self.loading = SlowLoading(
            world.settings.loading_s, world.settings.replication.small_backlog
        )
        self.incarnation = 0
        self.may_fail = False
        """A disk error was injected, so this process may fence replicas or end."""
        self.holes = Holes(self.disk)
        self.was_corrupted = False
        """A fault may have cost a whole log, so replicas may resync."""
        self.flush_s: Callable[[], float] | None = None
        """Returns the duration of each flush. None: that of all disk operations of the seed."""
        self._flushes = 0
        self.destroyed = False
        """The machine is lost, so the node never starts again."""
        self.removed = False
        """The committed metadata has removed the node. It may not know this yet."""
        self.on_left: Callable[[NodeId, RaftGroupId], None] = lambda node, group: None
        """Called when a replica was deleted after a reassignment."""
        self.on_crash: Callable[[SimNode], None] = lambda node: None
        """Called before the process is killed, while its files can still be read."""
        self.on_save: Callable[[SimNode], None] = lambda node: None
        """Called before the snapshot of a group is saved."""
        self.on_serve: Callable[[SimNode], None] = lambda node: None
        """Called when a process begins to serve clients."""
        self.process = Process(node_id)
        self.process.kill()
        self.host: GroupHost | None = None
        self.broker: Broker | None = None
        self._serving: Process | None = None
        self._leaving: Process | None = None
        self._executor: SimExecutor | None = None
        self._controller: Controller | None = None
        self._parts = AsyncExitStack()
        """Closes the parts of the newest process."""
        self._closing = asyncio.Lock()
        self._earlier_metadata = MetadataState()
        self._earlier_journal_writes = 0

    @property
    def up(self) -> bool:
        return self.process.alive

    @property
    def is_lost(self) -> bool:
        """Whether the node is no longer in the cluster, or never returns."""
        return self.removed or self.destroyed

    @property
    def paused(self) -> bool:
        return self.process.state is State.PAUSED

    @property
    def ready(self) -> bool:
        """Whether the node is up and serves clients."""
        return self.up and self._serving is self.process

    @property
    def controller(self) -> Controller | None:
        """The controller of the newest process."""
        return self._controller

    @property
    def metadata(self) -> MetadataState:
        """The metadata that the newest process has applied."""
        return self._controller.metadata if self._controller is not None else MetadataState()

    @property
    def newest_metadata(self) -> MetadataState:
        """The newest metadata that any process of this node has applied. A new process begins with
        an older state, or with none."""
        return max(self.metadata, self._earlier_metadata, key=lambda each: each.applied_index)

    @property
    def journal_writes(self) -> int:
        """The journal writes in all processes of this node."""
        writes = 0 if self.host is None else self.host.journal.counts.writes
        return self._earlier_journal_writes + writes

    @property
    def bugs(self) -> Sequence[Exception]:
        """The unexpected errors that prevented the opening of partitions."""
        return self._controller.partition_bugs if self._controller is not None else ()

    @property
    def synced(self) -> bool:
        """Whether all data of the node is synced.

        All its logs must be open, because this syncs the data of earlier processes.
        """
        if self.host is None:
            return False
        replicas = self.host.replicas
        return all(
            partition.group in replicas for _, partition in self.metadata.groups_of(self.node_id)
        ) and not any(
            replica.log.dirty or replica.log.sync_due_s is not None for replica in replicas.values()
        )

    def leads(self) -> bool:
        return self.host is not None and any(
            replica.serving for replica in self.host.replicas.values()
        )

    def start(self) -> None:
        """Start a process with the data on the disk, unless the machine is destroyed."""
        if self.destroyed:
            return
        self.incarnation += 1
        self.world.trace.add(f"{self.node_id} starts, incarnation {self.incarnation}")
        self.may_fail = False
        self.process = Process(self.node_id)
        self.world.roster.started(self.node_id)
        self.world.loop.spawn(self.process, self._run(self.process), "node")

    def fail_disk(self, code: int) -> None:
        """Let one of the next changes to the disk fail."""
        self.world.trace.add(f"{self.node_id} will get {errno.errorcode[code]}")
        self.may_fail = True
        self.disk.fail_at(self.rng.randint(1, 12), code)

    @property
    def failed(self) -> bool:
        """Whether a replica is fenced, so that the node needs a restart."""
        return self.up and (
            self.host is not None
            and any(each.failure is not None for each in self.host.replicas.values())
        )

    async def _run(self, process: Process) -> None:
        try:
            await self._start(process)
        except (StorageError, OSError) as error:
            self._fail(process, error)

    def _fail(self, process: Process, error: BaseException) -> None:
        """End the process after an injected disk error. Any other error fails the simulation."""
        if not (self.may_fail and isinstance(error, StorageError | OSError)):
            raise error
        self.world.trace.add(f"{self.node_id} ends: {error}")
        self.world.loop.call_outside(0.0, self.crash_process, process)

    def crash_process(self, process: Process) -> None:
        """Kill ``process`` if it is still running."""
        if self.process is process and self.up:
            self.crash(power=False)

    async def _start(self, process: Process) -> None:
        world = self.world
        cache = PageCache(world.loop, self.node_id, self._read_rng, world.settings.cache_misses)
        self.disk.before_read = cache.before_read
        self._executor = executor = SimExecutor(
            process, self.rng, world.settings.executor, self._work_begins, self._flush_lag_s
        )
        transport = world.network.attach(self.node_id, process)
        membership = world.roster.seen_by(process)
        calls = SimPeerCalls(world.fabric, process, world.roster)
        self._parts, self._closing = AsyncExitStack(), asyncio.Lock()
        core = NodeCore(
            self._parts,
            self._core_config(),
            self._resources(executor),
            node_id=self.node_id,
            directory=DATA_DIRECTORY,
            transport=transport,
            membership=membership,
            calls=calls,
            on_failure=partial(self._fail, process),
            require_level=_require_level,
            on_event=self._replica_event,
        )
        host, controller, broker = core.host, core.controller, core.broker
        self.loading.attach(core)
        _watch_removals(host, lambda group: self.on_left(self.node_id, group))
        self._earlier_metadata = self.newest_metadata
        self._earlier_journal_writes = self.journal_writes
        self.host, self._controller, self.broker = host, controller, broker
        metadata = controller.metadata
        metadata.on_change(lambda change: self._metadata_changed(process, metadata))
        transport.refuses = metadata.is_removed
        transport.on_refused = partial(self._was_removed, process)
        await controller.start(world.cluster_id, world.voters, NEWEST)
        if world.settings.scrubs:
            pause_s = world.settings.scrub_pause_s
            scrubbing = scrub_forever(host, self.disk, self.clock, executor, pause_s)
            world.loop.spawn(process, scrubbing, "scrub")
        self._serve(process, broker, controller, calls)

    def _core_config(self) -> CoreConfig:
        settings = self.world.settings
        return CoreConfig(
            replication=settings.replication,
            log=settings.log,
            retention=settings.retention,
            balance=settings.balance,
            tiering=self.world.tiering or TieringConfig(),
        )

    def _resources(self, executor: SimExecutor) -> Resources:
        settings = self.world.settings
        read_speed = _LATE_READS if settings.cache_misses else settings.executor
        return Resources(
            self.disk,
            self.clock,
            Executors(
                disk=executor,
                hard_state=executor,
                key_index=executor,
                compaction=executor,
                reads=SimExecutor(self.process, self._read_rng, read_speed),
            ),
            self._key_stores,
            self.rng,
            # A run must not depend on the descriptors of the process that simulates it.
            can_accept=lambda: True,
        )

    def _serve(
        self, process: Process, broker: Broker, controller: Controller, calls: SimPeerCalls
    ) -> None:
        limits = self.world.settings.limits
        self.services = services = Services(
            broker, Gate(), limits, calls, self.node_id, release="0"
        )
        self.world.loop.spawn(process, services.run(), "tables")
        introduction = Introduction(self.node_id, self.world.cluster_id, self.address)
        port: Any = _PeerPort(controller, self.host, introduction)
        services.add(PEER, PeerService(port))
        self.world.fabric.listen(self.address, RpcServer(process, services))
        self._serving = process
        self.on_serve(self)

    def _replica_event(self, replica: Replica, event: Event) -> None:
        self.world.trace.add(f"{self.node_id} group {replica.group} {event}")

    def _metadata_changed(self, process: Process, metadata: MetadataState) -> None:
        if metadata.is_removed(self.node_id):
            self._was_removed(process)

    def _was_removed(self, process: Process) -> None:
        """Stop once, as a node does when it learns that it was removed."""
        if process is self._leaving or not process.alive:
            return
        self._leaving = process
        self.world.loop.call_outside(0.0, self._stop_as_removed, process)

    def _stop_as_removed(self, process: Process) -> None:
        if self.process is process and self.up:
            supervisor = Process(f"supervisor of {self.node_id}")
            self.world.loop.spawn(supervisor, self.stop(), "removed")

    def destroy(self) -> None:
        """Kill the process, and never start another one."""
        self.destroyed = True
        self.crash(power=False)

    def crash(self, *, power: bool) -> None:
        """Kill the process. With ``power``, the disk may also lose unsynced data."""
        self.on_crash(self)
        self.world.trace.add(f"{self.node_id} {'loses power' if power else 'is killed'}")
        self.process.kill()
        self.world.roster.died(self.node_id)
        if self._executor is not None:
            self._executor.cut_short(self._run_partly)
        if power:
            self.disk.crash()
            self._key_stores.crash()
        else:
            self.disk.kill()

    def _work_begins(self, function: Callable[[], object]) -> None:
        if isinstance(function, partial) and function.func is saved_state.save_snapshot:
            self.on_save(self)

    def _flush_lag_s(self) -> float:
        """Return the duration of one flush if anything was synced since the last call.

        The segments are small here, so counting each sync would take much longer than on a real
        disk.
        """
        calls = self.disk.calls
        before, self._flushes = self._flushes, calls["sync"] + calls["sync_directory"]
        return 0.0 if self.flush_s is None or self._flushes == before else self.flush_s()

    def _run_partly(self, function: Callable[[], object]) -> None:
        """Run a part of ``function``, as a thread does that is killed."""
        if self.rng.random() < 0.5:
            return
        self.disk.crash_before(self.rng.randint(1, 8))
        with suppress(SimulatedCrash, QuorumlogError, OSError):
            function()

    async def stop(self) -> None:
        """Stop the node as SIGTERM does."""
        process = self.process
        self.world.trace.add(f"{self.node_id} stops")
        closing = self.world.loop.spawn(process, self._close(), "stop")
        limit_s, began_s = _STOP_LIMIT_S, self.world.loop.time()
        # A process that is killed meanwhile never completes its task.
        while process.alive and not closing.done() and self.world.loop.time() < began_s + limit_s:
            # These faults may also begin during the stop.
            if self.flush_s is not None:
                limit_s = _SLOW_STOP_LIMIT_S
            if self.paused:
                began_s += _STOP_POLL_S
            await asyncio.wait([closing], timeout=_STOP_POLL_S)
        if not process.alive:
            return
        if not closing.done():
            raise SimulationError(f"{self.node_id} did not stop within {limit_s} s")
        process.kill()
        self.world.roster.died(self.node_id)
        self.disk.kill()

    async def _close(self) -> None:
        try:
            # A fault and a removal may both stop the node. The second waits for the first.
            async with self._closing:
                await self._parts.aclose()
        except (StorageError, OSError) as error:
            if not self.may_fail:
                raise
            self.world.trace.add(f"{self.node_id} cannot close: {error}")

    def pause(self) -> None:
        self.world.trace.add(f"{self.node_id} pauses")
        self.process.pause()

    def resume(self) -> None:
        self.world.trace.add(f"{self.node_id} resumes")
        self.world.loop.resume(self.process)
