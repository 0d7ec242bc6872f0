"""``Cluster``: a cluster for tests, whose nodes and network can fail.

Each node is a process with free ports on loopback. The nodes reach each other only through proxies
in one more process (``network.py``), which can cut any direction between two of them. Clients
connect to the nodes directly.
"""

import asyncio
import os
import shutil
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.scalars import argument
from quorumlog.errors import ConfigError, TimedOut
from quorumlog.testing.messages import Requester, Routes
from quorumlog.testing.node import TIMEOUT_S, ClusterNode
from quorumlog.testing.ports import reserve_port, text_of
from quorumlog.testing.processes import Process, fork_server, remove_at_end

if TYPE_CHECKING:
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.client import AsyncClient
    from quorumlog.protocol._pb import quorumlog_pb2

_SETTINGS: Final[dict[str, Any]] = {
    "disk_reserve_bytes": 0,
    "http": "off",
    "log_format": "console",
    "log_level": "info",
}
_ALONE: Final = {"election_timeout_ms": 50, "heartbeat_ms": 10}
"""A single node waits for its election timeout before it leads, so a short one saves time."""
_MAX_NODES: Final = 9
_POLL_S: Final = 0.02
_REQUEST_TIMEOUT_S: Final = 1.0


class Cluster:
    """A cluster of real nodes on this machine, for tests::

        with Cluster(nodes=3) as cluster, cluster.client() as client:
            client.create_topic("orders")
            cluster.leader_of("orders").kill()

    Each node is a process. All are ready when the block begins, and nothing is left when it ends.
    In a coroutine, use ``async with Cluster()``, which does not block the event loop.

    Args:
        nodes: the number of nodes, 1 to 9.
        directory: a new directory for the data and log output of the nodes, which is kept.
            None: a temporary one, which is removed.
        settings: settings of all nodes, as in :class:`quorumlog.NodeConfig`.
    """

    def __init__(
        self, nodes: int = 3, *, directory: str | os.PathLike[str] | None = None, **settings: Any
    ) -> None:
        if not 1 <= nodes <= _MAX_NODES:
            raise ConfigError(f"nodes must be 1 to {_MAX_NODES}, not {nodes}")
        if settings.get("stream_port", 0) != 0:
            raise ConfigError(
                f"stream_port must be 0, not {settings['stream_port']}: omit it, and the cluster "
                "chooses a port for each node"
            )
        for name in ("http", "kafka"):
            if settings.get(name, "off") not in ("auto", "off"):
                raise ConfigError(
                    f"{name} must be auto or off, not {settings[name]!r}: with auto, the cluster "
                    "chooses a port for each node"
                )
        self.nodes: list[ClusterNode] = []
        self._size: int = argument(nodes)
        self._directory = directory
        self._settings = _SETTINGS | (_ALONE if nodes == 1 else {}) | settings
        self._stack = ExitStack()
        self._network: Requester | None = None
        self._cuts: set[tuple[int, int]] = set()
        """The directions that are cut, as the indexes of the sender and the receiver."""

    # -- life ----------------------------------------------------------------------------------

    def start(self) -> None:
        """Start all nodes, and return when they are ready. If this fails, nothing is left."""
        self.close()
        with ExitStack() as stack:
            self._launch(stack)
            # The time until the nodes are ready is enough for this, which `client` needs.
            import quorumlog.client.blocking.client
            import quorumlog.client.grpc_transport  # noqa: F401

            for node in self.nodes:
                node.wait_ready()
            self._stack = stack.pop_all()

    def _launch(self, stack: ExitStack) -> None:
        # It imports the code of the nodes while this process imports the settings.
        fork_server()
        from quorumlog.server.node.config import NodeConfig

        directory = self._make_directory(stack)
        ports = [stack.enter_context(reserve_port()) for _ in range(3 * self._size)]
        addresses = [port.getsockname() for port in ports]
        # Each node gets three ports.
        listen, gossip, streams = addresses[::3], addresses[1::3], addresses[2::3]
        configs = [
            NodeConfig(
                name=f"node-{number + 1}",
                data_dir=directory / f"node-{number + 1}",
                listen=text_of(listen[number]),
                gossip=text_of(gossip[number]),
                join=tuple(text_of(each) for each in gossip if each != gossip[number]),
                bootstrap_expect=self._size,
                **{"stream_port": streams[number][1]} | self._settings | self._ports(stack),
            )
            for number in range(self._size)
        ]
        routes = self._start_network(stack, directory / "network.log", listen, gossip, streams)
        self.nodes = [
            ClusterNode(config, directory / f"{config.name}.log", routes[number])
            for number, config in enumerate(configs)
        ]
        for node in self.nodes:
            stack.callback(node.kill)
            node.launch()

    def _ports(self, stack: ExitStack) -> dict[str, str]:
        """Return one node's settings for HTTP and Kafka, with a reserved port for each that is
        ``auto``."""
        return {"kafka": ""} | {
            name: text_of(stack.enter_context(reserve_port()).getsockname())
            for name in ("http", "kafka")
            if self._settings.get(name) == "auto"
        }

    def _make_directory(self, stack: ExitStack) -> Path:
        if self._directory is not None:
            directory = Path(self._directory).absolute()
            directory.mkdir(parents=True, exist_ok=True)
            return directory
        directory = Path(tempfile.mkdtemp(prefix="quorumlog-"))
        stack.callback(shutil.rmtree, directory)
        remove_at_end(directory)
        return directory

    def _start_network(
        self, stack: ExitStack, output: Path, *addresses: Sequence[tuple[str, int]]
    ) -> list[Routes]:
        """Start the process that connects the nodes. Returns the routes of each."""
        self._cuts.clear()
        if self._size == 1:
            return [Routes()]
        network = Process()
        stack.callback(network.end)
        network.start("network", output, *addresses)
        self._network = Requester(network.connection)
        routes: list[Routes] = self._network.request(frozenset())
        return routes

    def close(self) -> None:
        """Kill all nodes and remove their temporary directory. Can be called again."""
        self._stack.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        try:
            await finish(asyncio.to_thread(self.start))
        except BaseException:
            await finish(asyncio.to_thread(self.close))
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await finish(asyncio.to_thread(self.close))

    # -- clients -------------------------------------------------------------------------------

    @property
    def kafka_servers(self) -> str:
        """The setting ``bootstrap.servers`` of Kafka's clients. Needs ``kafka="auto"``."""
        if self._settings.get("kafka") != "auto":
            raise ConfigError('this cluster has no Kafka ports: create it with kafka="auto"')
        return ",".join(node.kafka_address for node in self.nodes)

    @property
    def servers(self) -> list[str]:
        """The HOST:PORT of each node, for any client."""
        return [node.address for node in self.nodes]

    def client(self, **options: Any) -> "Client":
        """Return a new client with these ``options`` of :class:`quorumlog.Client`. It is closed
        with the cluster, if not before."""
        from quorumlog.client.blocking.client import Client

        return self._stack.enter_context(Client(*self.servers, **self._as_node(options)))

    def async_client(self, **options: Any) -> "AsyncClient":
        """Return a new client with these ``options`` of :class:`quorumlog.AsyncClient`. Use it in
        ``async with``."""
        from quorumlog.client.client import AsyncClient

        return AsyncClient(*self.servers, **self._as_node(options))

    def _as_node(self, options: dict[str, Any]) -> dict[str, Any]:
        """By default, the clients show the certificate or the token of the nodes."""
        if not self.nodes or "connector" in options:
            return options
        return {"tls": self.nodes[0].tls, "token": self.nodes[0].token} | options

    def leader_of(
        self, topic: str, partition: int = 0, timeout_s: float = TIMEOUT_S
    ) -> ClusterNode:
        """Return the node that leads a partition.

        Waits until there is a leader that runs and reaches a majority of the replicas. So after a
        leader has failed, this returns its successor. Raises ``TimedOut``.
        """
        deadline_s = time.monotonic() + argument(timeout_s)
        while True:
            terms: dict[ClusterNode, int] = {}
            for node in self.nodes:
                found = _partition_at(node, topic, partition) if node.running else None
                if (
                    found is not None
                    and found.exact
                    and self._reaches_majority(node, found.replicas)
                ):
                    terms[node] = found.term
            if terms:
                return max(terms, key=terms.__getitem__)
            if time.monotonic() > deadline_s:
                raise TimedOut(f"{topic}/{partition} has no leader after {timeout_s:g} s")
            time.sleep(_POLL_S)

    def _reaches_majority(self, node: ClusterNode, replicas: Sequence[str]) -> bool:
        reached = [
            other
            for other in self.nodes
            if other.id in replicas and other.running and self._are_connected(node, other)
        ]
        return 2 * len(reached) > len(replicas)

    def _are_connected(self, a: ClusterNode, b: ClusterNode) -> bool:
        return self._cuts.isdisjoint(self._directions([a], [b]) | self._directions([b], [a]))

    # -- network -------------------------------------------------------------------------------

    def partition(
        self,
        a: ClusterNode | Iterable[ClusterNode],
        b: ClusterNode | Iterable[ClusterNode],
        *,
        one_way: bool = False,
    ) -> None:
        """Cut the network between the nodes ``a`` and the nodes ``b`` until :meth:`heal`.

        With ``one_way``, only messages from ``a`` to ``b`` are lost. Clients reach all nodes.
        """
        senders, receivers = (
            [each] if isinstance(each, ClusterNode) else [*each] for each in (a, b)
        )
        self._cuts |= self._directions(senders, receivers)
        if not one_way:
            self._cuts |= self._directions(receivers, senders)
        self._update_network()

    def heal(self) -> None:
        """Undo all calls of :meth:`partition`."""
        self._cuts.clear()
        self._update_network()

    def _directions(
        self, senders: Sequence[ClusterNode], receivers: Sequence[ClusterNode]
    ) -> set[tuple[int, int]]:
        number = self.nodes.index
        return {(number(a), number(b)) for a, b in product(senders, receivers)}

    def _update_network(self) -> None:
        if self._network is not None:
            self._network.request(frozenset(self._cuts))


def _partition_at(
    node: ClusterNode, topic: str, partition: int
) -> "quorumlog_pb2.Partition | None":
    """Ask ``node`` about a partition. None: it does not know it, or does not respond."""
    import grpc

    from quorumlog._shared.net.channels import open_blocking_channel
    from quorumlog.protocol._pb import quorumlog_pb2

    with open_blocking_channel(node.address, node.tls) as channel:
        get_metadata = channel.unary_unary(
            "/quorumlog.v1.Admin/GetMetadata",
            quorumlog_pb2.MetadataRequest.SerializeToString,
            quorumlog_pb2.Metadata.FromString,
        )
        try:
            metadata = get_metadata(
                quorumlog_pb2.MetadataRequest(topics=[topic]), timeout=_REQUEST_TIMEOUT_S
            )
        except grpc.RpcError:
            return None
    partitions = [known for described in metadata.topics for known in described.partitions]
    return next((known for known in partitions if known.partition == partition), None)
