"""A machine that starts a node until it would serve clients.

This runs the real bootstrap, announcement, data directory and Peer service.
"""

import asyncio
import errno
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import grpc

from quorumlog import __version__
from quorumlog._base.ports import Member, Membership, MemberState
from quorumlog.api.peers.service import PEER, PeerService
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.api.serving.methods import MethodTable
from quorumlog.errors import IdentityError, LogLocked, QuorumlogError, Unavailable, WrongCluster
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.node.identity import Identity, Seat
from quorumlog.server.node.joining import announcement, claims
from quorumlog.server.node.joining.bootstrap import Bootstrap
from quorumlog.server.node.storage import DataDirectory
from quorumlog.types import NodeId
from sim.disk import SimDisk, SimulatedCrash
from sim.executor import SimExecutor
from sim.forming.calls import SimCalls
from sim.forming.checker import FormationChecker
from sim.forming.scenario import Scenario
from sim.forming.views import Views
from sim.loop import SimLoop, SimulationError
from sim.network import SimNetwork
from sim.process import Process, State
from sim.rpc import RpcFabric, RpcServer
from sim.trace import Trace
from support.handler_calls import Aborted

RPC_PORT: Final = 7400
GOSSIP_PORT: Final = 7946
DATA_DIRECTORY: Final = "data"

_COMMIT_S: Final = (0.001, 0.05)
_SECOND_CRASH_S: Final = 2.0
_CRASH_CHANCE: Final = 0.3
_LAST_CHANGES: Final = (1, 2, 3, 4, 5, 6, 6, 6, 7)
"""The change to the disk at which a killed thread stops. The sixth makes the name of a new identity
file durable."""


@dataclass(slots=True)
class World:
    """What all machines of a simulation have in common."""

    loop: SimLoop
    trace: Trace
    network: SimNetwork
    fabric: RpcFabric
    scenario: Scenario
    views: Views
    checker: FormationChecker
    machines: "dict[str, Machine]"
    rng: random.Random
    """The generator of ids."""

    def new_id(self) -> str:
        return f"{self.rng.getrandbits(128):032x}"

    def has_majority(self, machine: "Machine") -> bool:
        """Whether ``machine`` reaches a majority of the voters of its cluster that serve."""
        identity = machine.identity
        if identity is None:
            return False
        reached = [
            voter
            for voter in identity.voters
            if any(
                other.node_id == voter.node_id
                and other.serves == identity.cluster_id
                and other.process.state is State.RUNNING
                and not self.network.is_cut(machine.name, other.name)
                and not self.network.is_cut(other.name, machine.name)
                for other in self.machines.values()
            )
        ]
        return 2 * len(reached) > len(identity.voters)


class Machine:
    def __init__(
        self,
        world: World,
        name: str,
        host: str,
        expect: int,
        seeds: Sequence[str],
        rng: random.Random,
        *,
        founder: bool = True,
    ) -> None:
        self.world = world
        self.name = name
        self.expect = expect
        self.host = host
        self.founder = founder
        """Whether the node may be one of those that form the cluster."""
        others = [seed for seed in seeds if seed != f"{host}:{GOSSIP_PORT}"]
        self.seeds = others or list(seeds)
        self.rng = rng
        self.disk = SimDisk(random.Random(rng.random()))
        self.address = f"{host}:{RPC_PORT}"
        self.gossip = f"{host}:{GOSSIP_PORT}"
        self.destroyed = False
        """The machine is lost, and never starts again."""
        self.may_crash = False
        """Whether it may crash when it writes to the disk or accepts a proposal."""
        self.disk_fails = False
        """A disk error was injected, so the process may end."""
        self.process = Process(name)
        self.process.kill()
        self.identity: Identity | None = None
        """The identity in the newest process. None: no process has read it, or it was deleted."""
        self.serves = ""
        """The cluster in which the present process serves."""
        self.server: RpcServer | None = None
        self.membership: Membership | None = None
        self._executor: SimExecutor | None = None

    @property
    def node_id(self) -> NodeId:
        return NodeId("") if self.identity is None else self.identity.node_id

    @property
    def up(self) -> bool:
        return self.process.alive

    # -- start and crash -----------------------------------------------------------------------

    def start(self) -> None:
        """Start a process with the data on the disk, unless one is running."""
        if self.up or self.destroyed:
            return
        self.world.trace.add(f"{self.name} starts")
        self.process = Process(self.name)
        self.world.loop.spawn(self.process, self._run(self.process), "node")

    def start_twice(self) -> None:
        """Start a second process, which must find the data directory locked."""
        if self.up and self.disk.is_locked(f"{DATA_DIRECTORY}/node.lock"):
            second = Process(self.name)
            self.world.loop.spawn(second, self._run_second(), "second")

    async def _run_second(self) -> None:
        try:
            DataDirectory.open(self.disk, DATA_DIRECTORY, new_id=self.world.new_id)
        except LogLocked:
            self.world.trace.add(f"{self.name} was started twice: the second process ends")
        else:
            raise SimulationError(f"two processes run in the directory of {self.name}")

    def crash(self, *, power: bool) -> None:
        """Kill the process. With ``power``, the disk may also lose unsynced data."""
        if not self.up:
            if power:
                self.disk.crash()
            return
        self.world.trace.add(f"{self.name} {'loses power' if power else 'is killed'}")
        self.process.kill()
        self.serves = ""
        self.membership = None
        if self._executor is not None:
            self._executor.cut_short(self._run_partly)
        if power:
            self.disk.crash()
        else:
            self.disk.kill()

    def _run_partly(self, function: Callable[[], object]) -> None:
        """Run a part of ``function``, as a thread does that is killed."""
        self.disk.crash_before(self.rng.choice(_LAST_CHANGES))
        with suppress(SimulatedCrash, QuorumlogError, OSError):
            function()

    def wipe(self) -> None:
        """Delete all data, so that the next process is a new node."""
        self.crash(power=False)
        self.world.trace.add(f"{self.name} is wiped")
        self.disk = SimDisk(random.Random(self.rng.random()))
        self.identity = None

    def fail_disk(self, code: int) -> None:
        """Let one of the next changes to the disk fail."""
        self.world.trace.add(f"{self.name} will get {errno.errorcode[code]}")
        self.disk_fails = True
        self.disk.fail_at(self.rng.randint(1, 12), code)

    def lose_power(self) -> None:
        """Cut the power if the machine is running, and restart it soon."""
        if self.up:
            self.crash(power=True)
            self._restart_later()

    def destroy(self) -> None:
        self.destroyed = True
        self.crash(power=False)

    def _restart_later(self) -> None:
        self.world.loop.call_outside(self.rng.uniform(0.05, 3.0), self.start)

    # -- the process ---------------------------------------------------------------------------

    async def _run(self, process: Process) -> None:
        world = self.world
        executor = self._executor = SimExecutor(
            process, self.rng, world.scenario.executor, lambda function: self._maybe_crash()
        )
        try:
            await self._run_node(process, executor)
        except (OSError, QuorumlogError) as error:
            if not (self.disk_fails or isinstance(error, IdentityError)):
                raise
            world.trace.add(f"{self.name} ends: {error}")
            world.loop.call_outside(0.0, self._end, process)

    async def _run_node(self, process: Process, executor: SimExecutor) -> None:
        """Start the node. Raises the errors that end its process."""
        world = self.world
        data = await executor.run(
            lambda: DataDirectory.open(self.disk, DATA_DIRECTORY, new_id=world.new_id)
        )
        identity = self.identity = data.identity
        world.checker.read(self.name, identity)
        claims.check_not_claimed(self.disk, DATA_DIRECTORY, identity.node_id, self.address)
        peers = GrpcPeers(
            node_id=identity.node_id,
            process_id=world.new_id(),
            address=self.address,
            resolve=lambda node: None,
            rng=self.rng,
        )
        name = self.name if world.scenario.named else f"node-{identity.node_id[:8]}"
        membership = self.membership = world.views.membership(
            process,
            Member(name, self.host, GOSSIP_PORT, MemberState.ALIVE, self._tags(identity)),
            self.seeds,
            random.Random(self.rng.random()),
        )
        calls = SimCalls(world.fabric, process, world.scenario)

        def write(changed: Identity) -> None:
            data.save(changed)
            world.checker.wrote(self.name, changed)

        bootstrap = Bootstrap(
            identity=identity,
            seat=Seat(identity.node_id, name, self.address),
            expect=self.expect,
            save=lambda changed: executor.run(lambda: write(changed)),
            membership=membership,
            calls=calls,
            seeds=membership.seeds,
            new_id=world.new_id,
        )
        self._serve(process, Port(self, peers, bootstrap))
        identity = await bootstrap.run()
        hello = peers.hello()
        hello.cluster_id = identity.cluster_id
        await announcement.announce(
            hello,
            identity.voters,
            membership=membership,
            calls=calls,
            has_seeds=bool(self.seeds),
            is_stray=lambda: announcement.may_be_stray(identity, membership.seeds),
        )
        world.checker.serves(self.name, identity)
        self.identity, self.serves = identity, identity.cluster_id
        peers.cluster_id = identity.cluster_id
        membership.set_tags(self._tags(identity))

    def _end(self, process: Process) -> None:
        """End ``process``, and restart it as a supervisor does."""
        if self.process is process:
            self.crash(power=False)
            self._restart_later()

    def _serve(self, process: Process, port: Any) -> None:
        table = MethodTable()
        table.add(PEER, PeerService(port))
        self.server = RpcServer(process, table)
        self.world.fabric.listen(self.address, self.server)

    def _tags(self, identity: Identity) -> dict[str, str]:
        return {
            "id": identity.node_id,
            "cluster": identity.cluster_id,
            "rpc": self.address,
            "expect": str(self.expect),
            "ver": __version__,
        }

    def accepted_proposal(self, proposal: peer_pb2.BootstrapProposal) -> None:
        """Called before the node responds that it has accepted ``proposal``."""
        self.world.checker.accepted_proposal(self.name, self.node_id, proposal.cluster_id)
        self._maybe_crash()

    def _maybe_crash(self) -> None:
        """If ``may_crash`` is set, it may crash shortly before, during or after the present
        operation."""
        if self.may_crash and self.rng.random() < _CRASH_CHANCE:
            within_s = self.world.scenario.executor.longest_s
            delay_s = self.rng.uniform(0, 2 * within_s)
            self.world.loop.call_outside(
                delay_s, self._crash_process, self.process, self.rng.random() < 0.5
            )

    def _crash_process(self, process: Process, power: bool) -> None:
        if self.process is not process or not (self.up and self.may_crash):
            return
        self.crash(power=power)
        if power or self.rng.random() < 0.5:
            self._restart_later()
        else:
            # The next process may read data that is not synced yet.
            self.start()
            delay_s = self.rng.uniform(0, _SECOND_CRASH_S)
            self.world.loop.call_outside(delay_s, self._crash_process, self.process, True)


class Port:
    """A ``PeerPort`` with the real responses, except those that need the metadata."""

    reports = None

    def __init__(self, machine: Machine, peers: GrpcPeers, bootstrap: Bootstrap) -> None:
        self._machine = machine
        self._bootstrap = bootstrap
        self.announce = peers.answer

    def bootstrap_status(self, cluster_id: str, caller: str = "") -> peer_pb2.BootstrapReply:
        """The question of ``caller`` also reports its acceptance, whose response may be lost."""
        checker = self._machine.world.checker
        saved = checker.saved_identity(NodeId(caller))
        if saved and saved.accepted and saved.accepted.cluster_id == cluster_id:
            checker.accepted_proposal(caller[:6], saved.node_id, cluster_id)
        return self._bootstrap.status(cluster_id, caller)

    async def bootstrap_prepare(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply:
        reply = await self._answer(self._bootstrap.prepare(proposal))
        if reply.state == peer_pb2.BOOTSTRAP_STATE_ACCEPTED:
            self._machine.accepted_proposal(proposal)
        return reply

    async def bootstrap_decide(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply:
        return await self._answer(self._bootstrap.decide(proposal))

    async def bootstrap_abort(
        self, proposal: peer_pb2.BootstrapProposal
    ) -> peer_pb2.BootstrapReply:
        return await self._answer(self._bootstrap.abort(proposal))

    async def _answer(
        self, answering: Awaitable[peer_pb2.BootstrapReply]
    ) -> peer_pb2.BootstrapReply:
        """Convert a disk error to the status that gRPC returns."""
        try:
            return await answering
        except OSError as error:
            if not self._machine.disk_fails:
                raise
            raise Aborted(grpc.StatusCode.UNKNOWN, str(error), ()) from error

    async def require_level(self, request: peer_pb2.RequireLevelRequest) -> None:
        raise SimulationError("no node raises the feature level")

    async def join(self, request: peer_pb2.JoinRequest) -> peer_pb2.JoinReply:
        """Register a node as the metadata group does, if a majority of the voters is reachable."""
        world, machine = self._machine.world, self._machine
        identity = self._bootstrap.identity
        if not identity.cluster_id:
            raise Unavailable("this node is not in a cluster yet")
        if request.cluster_id != identity.cluster_id:
            raise WrongCluster(f"this node is of cluster {identity.cluster_id}")
        await asyncio.sleep(machine.rng.uniform(*_COMMIT_S))
        if not world.has_majority(machine):
            raise Unavailable("there is no leader")
        world.checker.registered(NodeId(request.node.node_id))
        members = [
            peer_pb2.BootstrapMember(node_id=seat.node_id, name=seat.name, address=seat.address)
            for seat in identity.voters
        ]
        return peer_pb2.JoinReply(cluster_id=identity.cluster_id, members=members)

    async def propose(self, command: bytes) -> bytes:
        raise Unavailable("this simulation has no metadata")
