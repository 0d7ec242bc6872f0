"""A simulated machine that runs the real supervisor and the real nodes of its workers.

Unlike :mod:`sim.node`, these nodes have a data directory, form their cluster by gossip, and find
their problems. So the operator's tools work on them. Only sockets and processes are replaced.
"""

import asyncio
import json
import random
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.peer_calls import introduction_of
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.discovery.config import GossipConfig
from quorumlog.errors import NodeRemoved, NotLeader, OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.kafka import listener
from quorumlog.server.node import node as node_module
from quorumlog.server.node.config import NodeConfig, load_config
from quorumlog.server.node.main import exit_code_of
from quorumlog.server.node.ports import kafka_port, server
from quorumlog.server.node.workers.messages import Assignment, Others
from quorumlog.server.node.workers.supervisor import Supervisor
from quorumlog.server.node.workers.worker import FirstWorker, FurtherWorker
from sim.disk import SimDisk
from sim.forming.simulated_gossip import SimGossip, SimGossipMembership
from sim.kafka.ports import METHOD, Sessions
from sim.key_stores import SimKeyStores
from sim.process import PROCESS, Process
from sim.rpc import REFUSED, RpcFabric, RpcServer
from year.world import EXITED

_FILLER_BYTES = 4 << 20
_CALL_S = 2.0
_PROPOSE_S = 12.0
_LEAVE_S = 0.5


class HostProcess(Process):
    """A process that belongs to a machine, and has its disk."""

    def __init__(self, name: str, host: "SimHost") -> None:
        super().__init__(name)
        self.host = host


def present_process() -> HostProcess:
    process = PROCESS.get()
    assert isinstance(process, HostProcess)
    return process


class SimHost:
    """Implements :class:`year.world.Host`.

    Attributes:
        may_fail: if false, a node that exits with an error ends the run, unless it was removed.
    """

    def __init__(
        self,
        name: str,
        number: int,
        directory: Path,
        fabric: RpcFabric,
        gossip: SimGossip,
        rng: random.Random,
    ) -> None:
        self.name = name
        address = f"127.0.1.{number}"
        self.listen, self.gossip, self.kafka = (f"{address}:{it}" for it in (7400, 7946, 9092))
        self.data_dir = f"/machines/{name}/data"
        self.config_file = directory / f"{name}.toml"
        self.may_fail = False
        self.fabric = fabric
        self.gossip_network = gossip
        self.rng = rng
        self.disk = SimDisk(rng)
        self.disk.make_directory(f"/machines/{name}")
        # The command that writes a key file syncs its directory.
        self.disk.make_directory(str(directory))
        self.key_stores: dict[str, SimKeyStores] = {}
        """By the id of their worker."""
        self._processes: list[Process] = []
        self._stop = asyncio.Event()
        self._serving: asyncio.Task[int] | None = None

    def new_process(self, name: str) -> HostProcess:
        self._processes.append(process := HostProcess(name, self))
        return process

    @property
    def is_running(self) -> bool:
        return self._serving is not None and not self._serving.done()

    def start(self) -> None:
        async def serve() -> int:
            config = load_config({}, {}, str(self.config_file))
            return await _Supervisor(config, {}, self._stop).run()

        if self._serving is not None:  # the node has exited
            self._end_processes()
            self.disk.kill()
        self._stop = asyncio.Event()
        self._serving = self.fabric.network.loop.spawn(
            self.new_process(self.name), self.exit_code_of(serve()), "serve"
        )

    async def exit_code_of(self, main: Coroutine[Any, Any, int]) -> int:
        """Run the ``main`` of a process of the node, and log the error that it would print."""
        try:
            return await main
        except QuorumlogError as error:
            if not self.may_fail and not isinstance(error, NodeRemoved):
                raise
            get_logger(__name__).error(EXITED, error=str(error))
            return exit_code_of(error)

    async def stop(self) -> None:
        self._stop.set()
        await self._serving
        self._end_processes()
        self.disk.kill()

    async def kill(self) -> None:
        """Cut the power, so that the disk also loses what was not synced."""
        self._end_processes()
        self.disk.crash()
        for each in self.key_stores.values():
            each.crash()

    async def lose(self) -> None:
        self._end_processes()
        self.disk = SimDisk(self.rng)

    @contextmanager
    def full_disk(self) -> Iterator[None]:
        """Otherwise the disk has no size, because each write would add up all files."""
        disk, filler = self.disk, f"/machines/{self.name}/filler"
        # The disk has to be large enough for the whole reserve of the node.
        with closing(disk.open(filler, create=True)) as file:
            file.allocate(_FILLER_BYTES)
        disk.capacity_bytes = sys.maxsize
        disk.capacity_bytes -= disk.free_bytes()
        yield
        disk.remove(filler)
        disk.capacity_bytes = None

    def _end_processes(self) -> None:
        self._serving = None
        while self._processes:
            self._processes.pop().kill()


class _Supervisor(Supervisor):
    async def _run_process(self, worker: Any, assignment: Assignment) -> int:
        """Run the worker in a simulated process."""
        host, loop = present_process().host, asyncio.get_running_loop()
        process = host.new_process(f"{host.name}+{assignment.number}")
        kind = _FurtherWorker if assignment.number else _FirstWorker
        reports, stop = asyncio.StreamReader(), asyncio.Event()
        channel = _Channel(reports)

        async def serve() -> int:
            node = kind(NodeConfig(**assignment.settings), assignment, channel)
            await node.start()
            waits = [asyncio.create_task(each.wait()) for each in (stop, node.failed)]
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            await node.close()
            if node.failure is not None:
                raise node.failure
            return 0

        serving = loop.spawn(process, host.exit_code_of(serve()), "worker")
        serving.add_done_callback(lambda _: reports.feed_eof())
        worker.writer = SimpleNamespace(write=channel.tell)
        if worker is self._first:
            self._told = None
        try:
            await self._listen(worker, reports)
            return await serving
        finally:
            worker.report, worker.writer, worker.has_ended = None, None, True
            self._tell_first()
            stop.set()
            await asyncio.wait([serving])
            process.kill()


class _Channel:
    """Replaces the pair of sockets between the supervisor and a worker."""

    def __init__(self, reports: asyncio.StreamReader) -> None:
        self.write = reports.feed_data
        self.node: Any = None

    async def drain(self) -> None:
        """Return at once, because the supervisor takes any number of reports."""

    def tell(self, line: bytes) -> None:
        if self.node is not None:
            self.node._others = Others(**json.loads(line))


class _OnSimulatedHost:
    """What a worker does differently."""

    async def _talk(self) -> None:
        self._channel.node = self
        await self._report(self._channel)

    def _new_key_stores(self) -> SimKeyStores:
        host = present_process().host
        return host.key_stores.setdefault(self.node_id, SimKeyStores(host.rng))

    def _own_clients(self) -> Callable[..., Any]:
        process = present_process()
        host = process.host
        return lambda _, timeout_s: host.fabric.new_client(
            [self.address], process, host.rng, timeout_s
        )

    def _serve_kafka(self, stack: AsyncExitStack, listening: Any) -> None:
        super()._serve_kafka(stack, self.kafka_address)


class _FirstWorker(_OnSimulatedHost, FirstWorker):
    pass


class _FurtherWorker(_OnSimulatedHost, FurtherWorker):
    pass


# -- the sockets of a node ---------------------------------------------------------------------


class _Server(server.NodeServer):
    """Serves on the simulated network. Its endpoint of gRPC does nothing."""

    def __init__(self, address: str) -> None:
        async def nothing(*_: object) -> None:
            pass

        def serve(*_: object, **options: object) -> None:
            pass

        grpc_server = SimpleNamespace(
            add_generic_rpc_handlers=lambda *_: None, add_registered_method_handlers=lambda *_: None
        )
        super().__init__(
            SimpleNamespace(
                port=0, inner_ports=(), server=grpc_server, serve=serve, start=nothing, stop=nothing
            )
        )
        self._address = address

    async def start(self, *arguments: Any, **options: Any) -> None:
        await super().start(*arguments, **options)
        process = present_process()
        process.host.fabric.listen(self._address, RpcServer(process, self.services))


class _KafkaListener:
    def __init__(self, node: Any, address: str, *unused: object) -> None:
        process = present_process()
        fabric = process.host.fabric
        methods = SimpleNamespace(methods={METHOD: Sessions(fabric.network.loop, process, node)})
        fabric.listen(address, RpcServer(process, methods))
        self.close = node.groups.close


class _Peers(GrpcPeers):
    """Sends the messages of Raft on the simulated network, which needs no connections."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        process = present_process()
        self._transport = process.host.fabric.network.attach(self._node_id, process)
        self._transport.refuses = lambda node: self.is_removed(node)
        self._transport.on_refused = lambda: self.on_removed("this node was removed")
        self._transport.on_frame(self._receive)

    def send(self, peer: Any, group: Any, payload: Any) -> None:
        self._transport.send(peer, group, payload)

    def send_frame(self, peer: Any, messages: Any) -> bool:
        return self._transport.send_frame(peer, messages)

    def set_peers(self, peers: object) -> None:
        pass

    def _receive(self, sender: Any, frame: Any) -> None:
        if self.cluster_id and not self._closed:
            self._handler(sender, frame)


class _PeerCalls(GrpcPeerCalls):
    """The real requests between nodes, on simulated connections."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        process = present_process()
        self._connector = process.host.fabric.client(process)

    async def propose(self, peer: Any, command: bytes) -> bytes:
        if (address := self._resolve(peer)) is None:
            raise NotLeader("the leader's address is not known yet")
        request = peer_pb2.ProposeRequest(command=command)
        try:
            return bytes((await self.call(address, "Propose", request, _PROPOSE_S)).result)
        except Unavailable as error:
            if error.is_answer or str(error) == REFUSED:
                raise
            raise OutcomeUnknown(str(error)) from error

    async def identify(self, address: str, caller: Any = None) -> Any:
        request = peer_pb2.IdentifyRequest(node_id=caller or "")
        return introduction_of(await self.call(address, "Identify", request, _CALL_S))

    async def unary(self, address: str, method: Any, request: Any, timeout_s: float) -> Any:
        connection = self._connector.connect(address)
        return await connection.unary(method.path, request, method.response_type, timeout_s)


class _Gossip(SimGossipMembership):
    """The real gossip core, with the further members of ``Gossip`` that a node uses."""

    unsent_packets = 0
    max_members = GossipConfig().max_members

    @classmethod
    async def start(
        cls,
        *,
        name: str,
        bind: tuple[str, int],
        seeds: Sequence[str],
        tags: dict[str, str],
        rng: random.Random,
        **unused: object,
    ) -> "_Gossip":
        process = present_process()
        me = Member(name, *bind, MemberState.ALIVE, tags)
        gossip = cls(process.host.gossip_network, process, me, list(seeds), rng)
        gossip.address, gossip.advertised, gossip.rejected = bind, bind, {}
        return gossip

    def on_failure(self, handler: object) -> None:
        pass

    async def leave(self) -> None:
        self._core.leave(self._loop.time())
        self._drain()
        await asyncio.sleep(_LEAVE_S)

    async def close(self) -> None:
        self._handlers.clear()


def _bind_kafka(config: NodeConfig) -> Any:
    socket = nullcontext()
    socket.getsockname = lambda: parse_address("kafka", config.kafka)
    return socket


def new_gossip_network(fabric: RpcFabric) -> SimGossip:
    return SimGossip(fabric.network, GossipConfig())


SOCKETS = (
    (server.bind_server, lambda config, *_: (_Server(config.listen), config.listen)),
    (kafka_port.bind_kafka, _bind_kafka),
    (listener.Listener, _KafkaListener),
    (GrpcPeers, _Peers),
    (GrpcPeerCalls, _PeerCalls),
    (node_module.Gossip, _Gossip),
)
"""Each part of a node that needs a socket, and what replaces it."""
