"""``Node``: creates and connects all parts of a node that has a network.

``quorumlog serve`` runs a node as a process. A program can embed one::

    async with quorumlog.Node(NodeConfig(data_dir="data")) as node:
        ...

The life of a node has four phases. :class:`~quorumlog.server.node.lifecycle.Lifecycle` calls them:

1. ``_acquire`` takes the data directory and the ports, and creates the parts. It waits for no other
   node. Each part is put on a stack, which closes the parts in the reverse order.
2. ``_begin`` starts the background tasks. One of them, ``_enter_cluster``, forms or joins a
   cluster, opens the logs, and makes the node ready for clients.
3. ``_leave_cluster`` hands the leaderships to other nodes when the node is closed.
4. The stack closes the parts, and releases the directory.

The tags of a node are the names and values that gossip spreads about it, such as its id and its
address.

The main parts are the host, which runs the replicas of Raft groups; the controller, which keeps
the metadata and acts on it; and the broker, which serves the requests of clients.

Three kinds of subclasses override private methods:

- A worker is one of several processes of a node (``node/workers/worker.py``). The workers change
  how the directory is held, and the first one reports the health and the metrics of all. For
  the others, their removal from the cluster is no failure.
- ``SupervisedNode`` (``node/systemd.py``) adds a task that reports to systemd.
- The node of ``quorumlog.testing`` keeps its disk in memory, and skips ``_leave_cluster``.
"""

import asyncio
import contextlib
import os
import random
import socket
import ssl
import uuid
from functools import partial
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple, Self

import quorumlog
from quorumlog._base.ports import Disk, Executor, Member, MemberState
from quorumlog._base.runtime.budgets import Budgets
from quorumlog._base.runtime.intake import Intake
from quorumlog._base.runtime.logger import get_logger, set_level
from quorumlog._base.runtime.pinned_disk import PinnedDisk
from quorumlog._base.runtime.system import (
    SystemClock,
    ThreadExecutor,
    descriptor_limit,
)
from quorumlog._base.runtime.tasks import as_future, gather, start_task
from quorumlog._base.scalars import argument
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.http_server.messages import HttpLimits
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tls.certificates import NodeCertificates, outgoing
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.api.serving.grpc_relay import GrpcRelay
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.errors import (
    ConfigError,
    NodeRemoved,
    NodeTooOld,
    QuorumlogError,
    StorageError,
    TimedOut,
)
from quorumlog.log.segments.paths import parent_of
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.releases import is_older_peer, level_text, older_peer_text, release_of
from quorumlog.protocol.workers import machines_of
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.ready import Event
from quorumlog.replication.replica import Replica
from quorumlog.server.access.audit import AuditLog
from quorumlog.server.access.callers import Credentials
from quorumlog.server.access.gate import Gate
from quorumlog.server.control.key_indexes import FileKeyStores, KeyStores
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.metadata.events import Applied, Change
from quorumlog.server.metadata.levels import NEWEST, OLDEST, parse_level
from quorumlog.server.metadata.model import FIRST_KEEP_DELETED_S, LOCAL_ADDRESS
from quorumlog.server.node import all_parts  # noqa: F401 - loads what is otherwise imported late
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import (
    Executors,
    NodeCore,
    Resources,
    core_config,
    failure_of,
    load_keys,
    new_threads,
    open_node_bucket,
)
from quorumlog.server.node.identity import Seat
from quorumlog.server.node.joining.announcement import (
    announce,
    check_own_address,
    loss_tags,
    may_be_stray,
)
from quorumlog.server.node.joining.bootstrap import LEVEL_TAG, Bootstrap
from quorumlog.server.node.joining.claims import Standing, check_not_claimed, refusal, save_claim
from quorumlog.server.node.joining.gossip_settings import (
    gossip_advertise,
    gossip_config,
    load_gossip_keys,
)
from quorumlog.server.node.joining.long_tags import LongTags, split_tags
from quorumlog.server.node.joining.other_clusters import OtherClusters
from quorumlog.server.node.joining.peer_port import NodePeerPort
from quorumlog.server.node.lifecycle import Lifecycle
from quorumlog.server.node.loop_watch import LoopWatch
from quorumlog.server.node.memory_total import find_budgets
from quorumlog.server.node.metrics.node_metrics import NodeMetrics
from quorumlog.server.node.ports.access import Access
from quorumlog.server.node.ports.clear_text import warn_if_exposed
from quorumlog.server.node.ports.http_access import HttpAccess
from quorumlog.server.node.ports.http_memory import HttpMemory
from quorumlog.server.node.ports.http_port import (
    HttpPaths,
    address_of,
    bind_http,
    console_url,
    http_tag,
)
from quorumlog.server.node.ports.kafka_port import bind_kafka, kafka_advertise
from quorumlog.server.node.ports.server import Health, bind_server, load_certificates
from quorumlog.server.node.storage import DataDirectory, hold_directory, unusable
from quorumlog.server.node.workers.directories import has_workers
from quorumlog.server.status.gossip_view import HTTP_TAG, KAFKA_TAG, RUNNING, claims_of
from quorumlog.server.tiering.registry import TOKEN_TAG
from quorumlog.types import METADATA_GROUP, NodeId

if TYPE_CHECKING:
    from quorumlog.client.transport import Connector
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.server.http.gateway import Gateway
    from quorumlog.server.node.ports.own_clients import OwnClients

_log = get_logger(__name__)

_SUCCESSOR_WAIT_S = 5.0
"""How long a stopping node keeps serving the partitions whose other replicas are all loading.
Docker kills a container after 10 s, so a longer wait is for `cluster can-stop`."""
_SUCCESSOR_POLL_S = 0.1
_TRANSFER_S = 2.0
"""How long a node that stops tries to transfer its leaderships, in each of two rounds."""
_TRANSFER_POLL_S = 0.02
_STOP_GRACE_S = 0.5
"""How long the calls that are running may take when the gRPC server stops."""
_HEALTH_S = 0.5
"""The interval at which the status in the health service is renewed."""
_LEVEL_RETRY_S = 10.0
_LEADERLESS_S = 10.0
"""A node that has not heard from a leader of the metadata for this time is not ready any more."""
_CUT_OFF_S = 5.0
"""After this time without such a leader, it disconnects the clients that it cannot serve. That is
longer than an election, and shorter than the search of a call for its leader."""
_MAX_UNREGISTERED = 256
"""Maximum number of peers that this node connects to although only gossip knows them. Gossip may be
wrong."""
_FIRST_SETTINGS = metadata_pb2.SetCluster(balance=True, keep_deleted_s=FIRST_KEEP_DELETED_S)
"""The settings of a new cluster. A cluster that was upgraded keeps those that it had."""


class _Sockets(NamedTuple):
    """What a node listens on besides its gRPC port. None: that port is turned off."""

    streams: StreamListener
    http: socket.socket | None
    kafka: socket.socket | None


class Node:
    """A node of a cluster that runs in this process and event loop.

    Choose it to run ``quorumlog serve`` inside your program. If no other machine has to connect,
    ``connect("file:DIRECTORY")`` is simpler.

    ``async with`` starts the node and closes it at the end. If it forms a cluster by itself, it is
    then ready for clients. Otherwise :meth:`wait_ready` waits for the cluster.

    ``failed`` is set if the node cannot continue, for example because its data directory belongs to
    another cluster. ``failure`` then has the error, and the program should close the node. A new
    node at the address of another cluster's member also closes itself.

    ``start`` and ``close`` can be repeated, cancelled and called in any order. After ``close``,
    create a new object to start the node again.
    """

    _has_own_process = False

    # The private members with these names also work without their underscore.

    def __init__(self, config: NodeConfig) -> None:
        self.config = config
        self.node_id = NodeId("")
        """Set by ``start``, and so is ``name`` if the settings have none."""
        self.name = config.name
        self.address = ""
        """The advertised HOST:PORT of the gRPC endpoint. Set by ``start``."""
        self.gossip_address = ""
        self.http_address = ""
        """The HOST:PORT at which the HTTP endpoint listens. Empty: the node has none."""
        self.kafka_address = ""
        """The advertised HOST:PORT for Kafka's clients. Empty: the node has none."""
        self.failure: QuorumlogError | None = None
        self.failed = asyncio.Event()
        self._ready = asyncio.Event()
        self._loss_tags: dict[str, str] = {}
        self._rng = random.Random()
        self._process_id = uuid.uuid4().hex
        self._lifecycle = Lifecycle(
            "this node",
            acquire=self._acquire,
            begin=self._begin,
            linger=self._linger,
            hand_over=self._leave_cluster,
            closed=lambda: _log.info("node_stopped", node=self.node_id),
        )
        self._certificates: NodeCertificates | None = None
        self._capacity = PartitionCapacity(descriptor_limit())
        self._initial_level = config.initial_feature_level or level_text(NEWEST)
        self._bucket_token = ""
        """Tells what this process writes to object storage from what earlier ones have written."""
        self._console_url = ""
        self._in_cluster = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None

    # -- life ----------------------------------------------------------------------------------

    async def start(self) -> None:
        """Lock the data directory, bind the ports, and begin to look for other nodes. Does nothing
        if the node is running.

        If this fails or is cancelled, everything is released.

        Raises:
            LogLocked, UnusableDirectory, Corrupt, DiskFull: the data directory cannot be used.
            AddressInUse: a port cannot be used.
            ConfigError: a key file or a certificate is invalid, or a gossip address is unknown.
            WrongCluster: an earlier start has found that another cluster has this address.
            Closed: the node was closed.
        """
        if self.config.log_level:
            set_level(self.config.log_level)
        await self._lifecycle.start()

    async def _acquire(self, stack: contextlib.AsyncExitStack) -> None:
        """Create all parts, and put each on ``stack``. The last one is closed first."""
        config = self.config
        threads = new_threads()
        for pool in threads:
            stack.callback(pool.close)
        executors = Executors(*threads)
        executor = executors.disk
        self._budgets = await executor.run(self._find_budgets)
        self._intake = Intake(self._budgets.intake_bytes)

        # The files that the settings name come first. So a wrong one leaves no data directory.
        keys = await executor.run(lambda: load_keys(config))
        gossip_keys = await executor.run(lambda: load_gossip_keys(config))
        self._certificates = await executor.run(lambda: load_certificates(config))
        self._access = Access(config, self._certificates, gossip_keys)
        audit = AuditLog((config.audit_log, executor) if config.audit_log else None)
        await audit.open()
        stack.push_async_callback(audit.close)

        disk = self._new_disk()
        self._data = await self._hold_directory(stack, disk, threads)
        self.node_id = self._data.identity.node_id
        self.name = config.name or f"node-{self.node_id[:8]}"
        self._disk, self._directory = disk, parent_of(self._data.groups)
        self._is_new = not self._data.identity.cluster_id

        # The ports are bound before gossip starts, because the tags have their addresses.
        sockets = await self._bind_ports(stack, executor)
        await executor.run(
            lambda: check_not_claimed(disk, self._directory, self.node_id, self.address)
        )
        self._create_peer_connections(stack, sockets.streams)
        await self._start_gossip(stack, gossip_keys)

        resources = self._resources = Resources(
            disk, SystemClock(), executors, self._new_key_stores(), self._rng, self._capacity
        )
        core = self._create_core(stack, resources, keys)
        self._create_gate(stack, audit)
        self._create_bootstrap(executor)
        self._create_other_clusters()
        self._create_metrics(stack, core, resources)

        # Only now do the ports answer, because a request may use any of the parts.
        await self._serve_grpc(sockets.streams)
        stack.push_async_callback(self._server.gateway.close)
        if sockets.kafka is not None:
            self._serve_kafka(stack, sockets.kafka)
        if sockets.http is not None:
            self._serve_http(stack, sockets.http, executor)

    def _find_budgets(self) -> Budgets:
        return find_budgets(self.config.memory_bytes, has_own_process=self._has_own_process)

    async def _bind_ports(self, stack: contextlib.AsyncExitStack, executor: Executor) -> _Sockets:
        """Bind all ports but that of gossip, and set the attributes with their addresses."""
        config = self.config
        streams = StreamListener(
            self._capacity.stream_connections, self._certificates, self._intake
        )
        stack.push_async_callback(streams.close)
        self._server, self.address = bind_server(
            config,
            self._certificates,
            self._capacity.grpc_connections,
            self._budgets.grpc_window_bytes,
        )
        stack.push_async_callback(self._server.stop, _STOP_GRACE_S)
        await streams.start(config.listen, self.address, config.stream_port)
        http_socket = bind_http(config)
        if http_socket is not None:
            stack.enter_context(http_socket)
            self.http_address = address_of(http_socket)
        kafka_socket = bind_kafka(config)
        if kafka_socket is not None:
            stack.enter_context(kafka_socket)
            self.kafka_address = kafka_advertise(config, kafka_socket, self.address)
            # In a thread, so that the import does not hold up the event loop.
            await executor.run(lambda: import_module("quorumlog.server.kafka.listener"))
        return _Sockets(streams, http_socket, kafka_socket)

    def _create_peer_connections(
        self, stack: contextlib.AsyncExitStack, streams: StreamListener
    ) -> None:
        """Create the two ways to other nodes: ``_calls`` for requests that have a response, and
        ``_peers`` for the messages of Raft groups."""
        tokens = self._access.tokens
        self._calls = GrpcPeerCalls(self._resolve, outgoing(self._certificates), tokens.metadata)
        stack.push_async_callback(self._calls.close)
        self._peers = GrpcPeers(
            node_id=self.node_id,
            process_id=self._process_id,
            address=self.address,
            resolve=self._resolve,
            rng=self._rng,
            listener=streams,
            certificates=outgoing(self._certificates),
            metadata=tokens.metadata,
            identify=self._calls.identify,
            queue_bytes=self._budgets.peer_bytes,
            release=quorumlog.__version__,
            release_of_peer=self._release_of,
        )
        stack.push_async_callback(self._peers.close)

    async def _start_gossip(
        self, stack: contextlib.AsyncExitStack, keys: GossipKeys | None
    ) -> None:
        """Start gossip. The other parts see it through ``_members``, which adds the tags that are
        too long for gossip."""
        config = self.config
        cluster_id = self._data.identity.cluster_id
        if config.object_storage:
            self._bucket_token = os.urandom(4).hex()
        self._gossip = await Gossip.start(
            name=self.name,
            bind=config.gossip_address,
            advertise=await gossip_advertise(config),
            seeds=config.join,
            tags=split_tags(self._tags(cluster_id)).published,
            config=gossip_config(config),
            keys=keys,
            rng=self._rng,
        )
        stack.push_async_callback(self._gossip.close)
        self._gossip.on_failure(self._fail)
        self._members = LongTags(self._gossip, self._tags(cluster_id), self._calls.identify)
        stack.push_async_callback(self._members.close)
        self.gossip_address = "{}:{}".format(*self._gossip.address)
        host, port = self._gossip.advertised
        self._seed = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def _create_core(
        self, stack: contextlib.AsyncExitStack, resources: Resources, keys: "KeyRing | None"
    ) -> NodeCore:
        """Create the host, the controller and the broker. ``_enter_cluster`` opens their logs."""
        config = self.config
        bucket = open_node_bucket(stack, config, resources.disk)
        core = NodeCore(
            stack,
            core_config(config, keys, bucket, self._bucket_token, self._budgets),
            resources,
            node_id=self.node_id,
            directory=self._data.groups,
            transport=self._peers,
            membership=self._members,
            calls=self._calls,
            on_event=self._replica_event,
            on_failure=self._fail,
            # A lambda, because the bootstrap does not exist yet.
            require_level=lambda level: self._bootstrap.require_level(level),
        )
        core.scrub(stack, config.scrub_bytes_s)
        core.host.file_watch.start()
        core.host.commits.start()
        self._host = core.host
        self._controller = core.controller
        self._broker = core.broker
        self._scrub_now = partial(core.scrub_now, config.scrub_bytes_s)
        self._peers.timeout_slack_s = self._host.timeout_slack_for
        return core

    def _create_gate(self, stack: contextlib.AsyncExitStack, audit: AuditLog) -> None:
        """Create the part that identifies the caller of each request, and checks permissions."""
        access = self._access
        self._gate = Gate(
            self._controller.metadata,
            # Reading this property raises an error until the metadata has caught up.
            check_caught_up=(lambda: self._broker.metadata) if access.knows_nodes else None,
            node_tokens=access.tokens if self.config.uses_tokens else None,
            audit=audit,
        )
        stack.callback(self._gate.close)

    def _create_bootstrap(self, executor: Executor) -> None:
        """Create the part that forms or joins a cluster, and keeps ``node.json`` up to date."""
        self._bootstrap = Bootstrap(
            identity=self._data.identity,
            seat=Seat(self.node_id, self.name, self.address),
            expect=self.config.expect,
            save=lambda changed: executor.run(lambda: self._data.save(changed)),
            membership=self._members,
            calls=self._calls,
            seeds=self._gossip.seeds,
            level=parse_level(self._initial_level),
            wall_ms=self._resources.clock.wall_ms,
        )

    def _create_other_clusters(self) -> None:
        """Create the part that finds other clusters at the addresses of this one."""
        self._other_clusters = others = OtherClusters(
            name=self.name,
            address=self.address,
            gossip_address=self._seed,
            metadata=self._controller.metadata,
            calls=self._calls,
            standing=self._standing,
        )
        self._peers.on_refused_caller = others.called_by
        self._peers.on_other_cluster = others.found_at
        self._gossip.on_change(others.member_changed)
        for member in self._gossip.members():
            others.member_changed(member)

    def _create_metrics(
        self, stack: contextlib.AsyncExitStack, core: NodeCore, resources: Resources
    ) -> None:
        loop_watch = LoopWatch()
        stack.callback(loop_watch.close)
        if self._has_own_process:
            loop_watch.log_blocking_steps()
        self._metrics = NodeMetrics(
            name=self.name,
            config=self.config,
            core=core,
            resources=resources,
            requests=self._server.requests,
            is_ready=lambda: self._server.is_serving("readiness"),
            calls=self._calls,
            network=(self._gossip, self._peers),
            certificates=self._certificates,
            other_clusters=self._other_clusters.conflicts,
            loop_delays=loop_watch.delays,
        )
        stack.push_async_callback(self._metrics.close)

    async def _serve_grpc(self, streams: StreamListener) -> None:
        """Begin to answer clients and other nodes."""
        config = self.config
        problems = self._metrics.problems
        peer_port = NodePeerPort(
            self._peers,
            self._bootstrap,
            self._controller,
            self._calls,
            self._host,
            problems.here,
            self._metrics.scraper.scrape,
            self._members,
            self._seed,
        )
        replication = self._peers.rpc_handler()
        relay = GrpcRelay(
            self.node_id,
            self._gate.metadata,
            self._access.tokens,
            outgoing(self._certificates),
            self._broker.response_memory,
        )
        await self._server.start(
            self._broker,
            peer_port,
            self._calls,
            replication,
            streams,
            relay,
            self._gate,
            config,
            self.name,
            problems.of_nodes,
            lambda caller, timeout_s: self._own_clients()(caller, timeout_s),
            self._is_cut_off,
            self._scrub_now,
        )
        self._metrics.tenants = self._server.services.tenants

    async def _hold_directory(
        self, stack: contextlib.AsyncExitStack, disk: Disk, threads: list[ThreadExecutor]
    ) -> DataDirectory:
        """Lock and open the data directory until ``stack`` closes. The workers of a node, which are
        subclasses, have their own rules for it."""
        if await threads[0].run(lambda: has_workers(disk, self.config)):
            raise ConfigError(
                f"the node of {self.config.data_dir} has several workers, which need processes of "
                "their own: run it with `quorumlog serve`"
            )
        return await hold_directory(stack, disk, threads, self.config.data_dir)

    async def _scrape(self) -> bytes:
        return await self._metrics.scraper.scrape()

    def _serve_kafka(self, stack: contextlib.AsyncExitStack, listening: socket.socket) -> None:
        """Begin to answer Kafka's clients on the socket ``listening``."""
        from quorumlog.server.kafka.call import KafkaNode
        from quorumlog.server.kafka.cluster import Cluster
        from quorumlog.server.kafka.listener import Listener

        config, certificates = self.config, self._certificates
        context = certificates.server_context(ssl.CERT_OPTIONAL) if certificates else None
        is_open = certificates is None or certificates.accepts_clear_text
        if is_open:
            warn_if_exposed(config.kafka, None, config.uses_tokens)
        node = KafkaNode(
            self._broker,
            self._gate,
            self._server.services.limits,
            Cluster(self._broker, self._controller.gossip),
            self._own_clients(),
            self._server.requests,
            config.kafka_auto_partitions,
            config.segment_bytes,
            self._server.services.tenants,
            directory=str(config.data_dir),
            transactions=self._server.services.transactions,
            intake=self._intake,
        )
        self._metrics.limits.kafka_groups = node.groups
        connections = self._capacity.kafka_connections
        listener = Listener(node, listening, connections, context, config.uses_tokens, is_open)
        stack.push_async_callback(listener.close)

    def _server_context(self) -> ssl.SSLContext | None:
        """Return the TLS context of the HTTP port, where a token can replace a certificate. None:
        the port uses clear text."""
        if self._certificates is None or self._certificates.accepts_clear_text:
            return None
        return self._certificates.server_context(ssl.CERT_OPTIONAL)

    def _own_clients(self) -> "OwnClients":
        from quorumlog.server.node.ports.own_clients import OwnClients

        return OwnClients(self.address, self._server.services.methods, self._connector_for)

    def _serve_http(
        self, stack: contextlib.AsyncExitStack, listening: socket.socket, executor: Executor
    ) -> None:
        """Begin to answer HTTP on the socket ``listening``.

        This is the last step of the start. So the port closes first, and never reports a stopped
        node as ready.
        """
        # Here, because a node without the port starts faster without this module.
        from quorumlog._shared.net.http_server.server import HttpServer

        metrics, context = self._metrics, self._server_context()
        access = HttpAccess(self.config, self.http_address, self._gate, has_tls=context is not None)
        if access.is_exposed:
            _log.warning(
                "http_api_in_clear_text",
                http=self.http_address,
                error="other machines can use the JSON API without TLS",
                hint="turn on TLS, or protect this port like the gRPC port",
            )
        limits = HttpLimits(min(HttpLimits().connections, self._capacity.http_connections))

        async def new_gateway() -> "Gateway":
            # At the first request, because most nodes never get one. In a thread, because the
            # import takes as long as several heartbeats.
            await executor.run(lambda: import_module("quorumlog.server.http.gateway"))
            from quorumlog.server.http.gateway import Gateway

            config, clients = self.config, self._own_clients()
            return Gateway(
                access.admit_to_api,
                clients,
                limits.connections,
                config.max_record_bytes,
                self._server.services.tenants,
                self._broker.admission,
                self._broker,
                self._server.services.records.reading.leaders,
            )

        paths = HttpPaths(
            self._scrape, self._server.is_serving, access, new_gateway, self._is_cut_off
        )
        stack.push_async_callback(paths.close)
        new_memory = partial(HttpMemory, self._broker.response_memory)
        metrics.http = HttpServer(listening, paths.respond, limits, new_memory, context)
        stack.push_async_callback(metrics.http.close)
        if access.has_api:
            self._console_url = console_url(self.http_address, self.address, context is not None)

    def _connector_for(self, credentials: Credentials) -> "Connector":
        """Return the transport of a client that has the permissions of a caller of this node."""
        from quorumlog.client.grpc_transport import GrpcConnector

        return GrpcConnector(outgoing(self._certificates), self._access.on_behalf_of(credentials))

    def _begin(self) -> list[asyncio.Task[None]]:
        """Start the background tasks of the node, and return them. ``close`` cancels them."""
        self._gossip.on_change(self._member_changed)
        _log.info(
            "node_started",
            node=self.node_id,
            name=self.name,
            listen=self.address,
            gossip=self.gossip_address,
            http=self.http_address,
            console=self._console_url,
            **({"kafka": self.kafka_address} if self.kafka_address else {}),
            data_dir=self.config.data_dir,
            version=quorumlog.__version__,
        )
        warn_if_exposed(self.config.listen, self._certificates, self.config.uses_tokens)
        tasks: list[asyncio.Task[None]] = []
        if self._certificates is not None:
            tasks.append(start_task(self._certificates.watch()))
        return [
            *tasks,
            start_task(self._enter_cluster()),
            start_task(self._watch_other_clusters()),
            start_task(self._controller.watch.run()),
            start_task(self._metrics.problems.run()),
            start_task(self._report_health()),
            start_task(self._run_tables()),
            start_task(self._follow_level()),
            start_task(check_own_address(self.node_id, self.address, self._calls.identify)),
        ]

    async def wait_ready(self, timeout_s: float | None = None) -> None:
        """Wait until the node has joined its cluster and is ready for clients.

        Raises:
            TimedOut: not ready within ``timeout_s``. The message has the reason.
            Closed: the node was not started, or was closed meanwhile.
            QuorumlogError: the node has failed, see ``failure``.
        """
        # A task that starts the node may exist, but not have run yet.
        await asyncio.sleep(0)
        if self._closing is None:  # otherwise the failure says why it is closed
            self._lifecycle.check()
        events = (self._ready, self.failed, self._lifecycle.stopped)
        waits = [as_future(event.wait()) for event in events]
        try:
            done, _ = await asyncio.wait(
                waits, timeout=argument(timeout_s), return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            for wait in waits:
                wait.cancel()
        if not done:
            missing = "the cluster has not formed yet: check that enough of its nodes are up"
            if self._lifecycle.is_running and self._bootstrap.identity.cluster_id:
                missing = (
                    "the cluster's metadata has no leader: check that a majority of the voters "
                    "is up"
                )
            if self._lifecycle.is_running:
                missing = self._older_peer() or missing
            raise TimedOut(f"not ready within {timeout_s} s: {missing}")
        if self.failure is not None:
            raise self.failure
        self._lifecycle.check()

    async def close(self) -> None:
        """Transfer leaderships to other nodes, flush and stop, within seconds. Members of
        ``JoinGroup`` first get up to 15 s for their unacknowledged records.

        Does nothing if the node is not running. If this call is cancelled, the node still stops,
        and the next call waits for it.
        """
        await self._lifecycle.close()

    async def _linger(self) -> None:
        if self.failure is None:
            await gather(self._await_successors(), self._server.gateway.drain())

    async def _await_successors(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _SUCCESSOR_WAIT_S
        while loop.time() < deadline:
            if self.failure is not None or not self._controller.awaits_successors():
                return
            await asyncio.sleep(_SUCCESSOR_POLL_S)

    async def _leave_cluster(self) -> None:
        """Tell the other nodes that this one leaves, and hand its leaderships to them."""
        if self.failure is None:
            leaving = start_task(self._gossip.leave())
            await self._transfer_leaderships()
            await leaving
            # Other nodes may have returned leaderships before they knew that this node leaves.
            await self._transfer_leaderships()

    async def __aenter__(self) -> Self:
        await self.start()
        try:
            if self.config.expect == 1:
                await self.wait_ready()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    # -- into the cluster ----------------------------------------------------------------------

    async def _enter_cluster(self) -> None:
        """Make the node ready for clients. An error makes it fail.

        1. Form or join a cluster, unless the data directory belongs to one already.
        2. Announce this process to the other nodes, which may refuse its identity. Then mark the
           directory of an old cluster.
        3. Accept the messages of Raft groups, publish the cluster in gossip, and open the metadata.
        4. Wait until the metadata has caught up, and lists this node.
        """
        try:
            identity = await self._bootstrap.run()
            self._in_cluster.set()
            await announce(
                self._hello(identity.cluster_id),
                identity.voters,
                membership=self._members,
                calls=self._calls,
                has_seeds=bool(self.config.join),
                is_stray=lambda: may_be_stray(
                    self._data.identity,
                    self._gossip.seeds,
                    is_claimed=bool(self._other_clusters.conflicts()),
                ),
            )
            await self._mark_old_directory()
            self._peers.is_removed = self._controller.metadata.is_removed
            self._peers.is_absent = self._controller.gossip.is_absent
            self._peers.on_removed = self._was_removed
            self._peers.cluster_id = identity.cluster_id
            self._loss_tags = await loss_tags(self._host)
            self._publish_tags()
            voters = Members(tuple(seat.node_id for seat in identity.voters))
            await self._controller.start(
                identity.cluster_id, voters, identity.first_level, _FIRST_SETTINGS
            )
            self._access.check_can_enforce(self._gate.is_on)
            self._controller.metadata.on_change(self._metadata_changed)
            self._nodes_changed()
            await self._controller.wait_applied(self._is_registered)
            self._access.check_permissions(self._gate.is_on)
        except OSError as error:
            self._fail(unusable(self.config.data_dir, error))
            return
        except Exception as error:  # no caller waits for this task
            self._fail(error)
            return
        self._ready.set()
        await self._server.set_health(self._health())
        _log.info("node_ready", node=self.node_id, cluster=identity.cluster_id)

    async def _mark_old_directory(self) -> None:
        """Make the releases that cannot read what this one writes refuse the directory.

        Raises:
            NodeTooOld: such a release may run in the cluster. The logs are still unchanged.
            StorageError.
        """
        if self._bootstrap.identity.level < OLDEST:
            if problem := self._older_peer():
                raise NodeTooOld(problem)
            await self._bootstrap.require_level(OLDEST)

    def _older_peer(self) -> str:
        """Describe a running node that is too old for this one. Empty: gossip shows none."""
        cluster_id = self._bootstrap.identity.cluster_id
        for member in self._members.members():
            release = member.tags.get("ver", "")
            is_peer = not cluster_id or member.tags.get("cluster") == cluster_id
            is_other = member.tags.get("id") != self.node_id
            if (
                is_peer
                and is_other
                and member.state is MemberState.ALIVE
                and is_older_peer(release)
            ):
                return older_peer_text(member.name, release)
        return ""

    async def _watch_other_clusters(self) -> None:
        """Close this node if it has formed a second cluster at the address of another's member."""
        await self._in_cluster.wait()
        try:
            claim = await self._other_clusters.watch(self._bootstrap.identity.cluster_id)
        except Exception as error:  # no caller waits for this task
            self._fail(error)
            return
        disk, executor = self._resources.disk, self._resources.executors.disk
        try:
            await executor.run(lambda: save_claim(disk, self._directory, self.node_id, claim))
        except OSError as error:
            _log.error("claim_not_saved", error=str(error))
        self._fail(refusal(claim, self._directory))
        # A program that embeds the node may not watch `failed`.
        self._closing = start_task(self.close())

    def _standing(self) -> Standing:
        controller, formed_ms = self._controller, self._bootstrap.identity.formed_ms
        age_s = None
        # A port that the system has chosen is another cluster's only by chance.
        if formed_ms and parse_address("listen", self.config.listen)[1]:
            age_s = (self._resources.clock.wall_ms() - formed_ms) / 1000
        knows_topics = self._is_new or controller.caught_up
        return Standing(
            age_s,
            is_unused=knows_topics and controller.metadata.next_group == 1,
            is_alone=len(machines_of(node.id for node in controller.metadata.nodes())) <= 1,
        )

    async def _run_tables(self) -> None:
        try:
            await self._server.services.run()
        except Exception as error:  # no caller waits for this task
            self._fail(error)

    async def _follow_level(self) -> None:
        """Mark the directory of a node that has joined while the feature level was raised."""
        controller, bootstrap = self._controller, self._bootstrap
        while True:
            await controller.wait_applied(
                lambda: controller.metadata.level > max(bootstrap.identity.level, OLDEST)
            )
            try:
                await bootstrap.require_level(controller.metadata.level)
            except StorageError as error:
                _log.warning("level_not_saved", error=str(error))
                await asyncio.sleep(_LEVEL_RETRY_S)

    async def _report_health(self) -> None:
        while True:
            await self._server.set_health(self._health())
            await asyncio.sleep(_HEALTH_S)

    def _is_cut_off(self) -> bool:
        return self._controller.watch.leaderless_s >= _CUT_OFF_S

    def _health(self) -> Health:
        has_cluster = bool(self._bootstrap.identity.cluster_id)
        hears_leader = self._controller.watch.leaderless_s < _LEADERLESS_S
        return Health(
            liveness=self.failure is None,
            # A node that is not in a cluster yet has no partitions to open.
            startup=not has_cluster or self._controller.has_opened_partitions,
            readiness=self._ready.is_set() and self.failure is None and hears_leader,
        )

    def _fail(self, error: BaseException) -> None:
        """Report that the node cannot continue. This stops nothing: the owner closes the node."""
        self.failure = failure_of(error)
        self.failed.set()

    def _is_registered(self) -> bool:
        """Return whether the metadata has caught up, and lists this node with a network address."""
        controller = self._controller
        known = controller.metadata.node(self.node_id)
        # A directory of `file:` first gets the settings of a cluster, and then its new address.
        has_address = known is not None and known.address != LOCAL_ADDRESS
        return controller.caught_up and has_address and not controller.is_migrating

    def _hello(self, cluster_id: str) -> peer_pb2.Hello:
        return peer_pb2.Hello(
            format=self._peers.hello().format,
            cluster_id=cluster_id,
            node_id=self.node_id,
            process_id=self._process_id,
            address=self.address,
            release=quorumlog.__version__,
        )

    def _publish_tags(self) -> None:
        """Give gossip the present tags of this node, which is in a cluster."""
        self._members.set_tags(self._tags(self._peers.cluster_id) | self._loss_tags)

    def _tags(self, cluster_id: str) -> dict[str, str]:
        """Return the gossip tags of this node. ``cluster_id`` is empty until it has a cluster."""
        optional = {"rack": self.config.rack} if self.config.rack else {}
        optional |= self._capacity.tags()
        if self._certificates is not None:
            optional["tls"] = self._certificates.mode
        if not cluster_id:
            optional[LEVEL_TAG] = self._initial_level
        if self.kafka_address:
            optional[KAFKA_TAG] = self.kafka_address
        if self._bucket_token:
            optional[TOKEN_TAG] = self._bucket_token
        if self.http_address:
            optional[HTTP_TAG] = http_tag(self.http_address)
        optional |= self._access.tags()
        return optional | {
            "id": self.node_id,
            "cluster": cluster_id,
            "rpc": self.address,
            "expect": str(self.config.expect),
            "ver": quorumlog.__version__,
        }

    # -- peers ---------------------------------------------------------------------------------

    def _resolve(self, node: NodeId) -> str | None:
        """Return the gRPC address of another node, or None if it is not known.

        Until gossip or the metadata has the address, the one in ``node.json`` is used.
        """
        address = self._broker.address_of(node)
        if address is None:
            seats = self._bootstrap.identity.voters
            address = next((seat.address for seat in seats if seat.node_id == node), None)
        return address

    def _release_of(self, node: NodeId) -> str:
        """Return the release of another node, or empty if it is not known. Gossip comes first,
        because the metadata has only the release with which the node last took part."""
        claims = self._controller.gossip.claims().get(node, ())
        releases = [member.tags.get("ver", "") for member in claims if member.state in RUNNING]
        if releases:
            # A node that was upgraded under another name is in gossip twice for a moment.
            return max(releases, key=release_of)
        registered = self._controller.metadata.node(node)
        return registered.version if registered else ""

    def _member_changed(self, member: Member) -> None:
        self._host.wake()
        self._update_peers()

    def _metadata_changed(self, change: Change) -> None:
        # One command may change thousands of partitions.
        if isinstance(change, Applied):
            self._nodes_changed()
            if self._ready.is_set() and self.failure is None:
                try:
                    self._access.check_can_enforce(self._gate.is_on)
                except ConfigError as error:
                    self._fail(error)

    def _nodes_changed(self) -> None:
        if self._controller.metadata.is_removed(self.node_id):
            self._was_removed(
                f"this node was removed from its cluster, and the data in {self.config.data_dir} "
                "is no longer used: delete or keep it, and start with an empty directory to join "
                "as a new node"
            )
        self._update_peers()

    def _was_removed(self, message: str) -> None:
        if self.failure is None:
            self._fail(NodeRemoved(message))

    def _replica_event(self, replica: Replica, event: Event) -> None:
        if replica.group == METADATA_GROUP:
            self._update_peers()

    def _update_peers(self) -> None:
        """Tell the transport with which nodes it should keep connections."""
        cluster_id = self._peers.cluster_id
        if not cluster_id:
            return
        peers = {seat.node_id for seat in self._bootstrap.identity.voters}
        peers.update(NodeId(node.id) for node in self._controller.metadata.nodes())
        # A node that has just joined knows the others only by gossip.
        claims = claims_of(self._gossip.members(), cluster_id)
        running = (node for node, members in claims.items() if members[0].state in RUNNING)
        peers.update(sorted(set(running) - peers)[:_MAX_UNREGISTERED])
        self._peers.set_peers(peers)

    async def _transfer_leaderships(self) -> None:
        """Transfer the leaderships of this node, so that clients do not wait for elections.

        Each goes to the voter that has most of the log, because one that is behind would have to
        catch up first. Failed transfers are repeated until the time limit.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _TRANSFER_S
        while loop.time() < deadline:
            led = [replica for replica in self._host.replicas.values() if replica.serving]
            for replica in led:
                if replica.transferring:
                    continue
                successor = self._controller.successor_of(replica)
                if successor is not None:
                    with contextlib.suppress(QuorumlogError):
                        replica.transfer_leadership(successor)
            if not any(replica.transferring for replica in led):
                break
            await asyncio.sleep(_TRANSFER_POLL_S)

    # -- parts that the node of `quorumlog.testing` keeps in memory ------------------------------

    def _new_disk(self) -> Disk:
        return PinnedDisk()

    def _new_key_stores(self) -> KeyStores:
        return FileKeyStores(self._disk, self._directory)
