"""Real brokers and services in one event loop, with disks in memory and no network."""

import asyncio
import random
from collections import defaultdict, deque
from contextlib import AsyncExitStack
from dataclasses import replace
from types import SimpleNamespace

from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS
from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog._shared.net.peer_calls import Introduction, PeerCalls
from quorumlog.api.peers.reports import ReportService
from quorumlog.api.peers.service import PEER, PeerService
from quorumlog.api.services import Services
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.log.config import LogConfig
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import GroupList
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.access.gate import Gate
from quorumlog.server.broker.limits import Limits
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.node.core import CoreConfig, Executors, NodeCore, Resources
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import METADATA_GROUP
from sim.key_stores import SimKeyStores
from support.handler_calls import as_received, settle

CLUSTER_ID = "cluster-1"
_DIRECTORY = "/data"


class Brokers:
    """A cluster whose nodes have the letters of ``names`` as ids. ``b`` leads the metadata.

    Attributes:
        broker, services: those of ``a``.
        now_ms: the wall clock, which only tests move.
        states, tags, strangers: what gossip says about nodes, and its other members.
        down: the nodes that calls of other nodes do not reach.
        forwarded: the address and method of each request that a service has forwarded.
        submitted, fetches: the drafts, and the (max_bytes, max_wait_s), that ``broker`` has got.
        holds_acks: ``broker`` reports the outcome of a batch only after :meth:`acknowledge`.
    """

    cluster_id, name_prefix = CLUSTER_ID, "node-"
    replication = ReplicationConfig(reserve_bytes=0)
    balance = BalanceConfig(settle_s=3600.0)
    log, retention = LogConfig(), RetentionConfig()
    budgets = DEFAULT_BUDGETS

    def __init__(self, names="abc"):
        self.names = names
        self.now_ms = 1001
        self.states, self.tags, self.strangers = {}, defaultdict(dict), []
        self.down, self.forwarded = set(), []
        self.submitted, self.fetches = [], []
        self.holds_acks, self.held_acks = False, defaultdict(deque)
        self._held = {}
        self._stack = AsyncExitStack()

    def tiering(self, node):
        return TieringConfig()

    async def start(self):
        self._failures = []
        self.nodes = {name: _Node(self, name, self._failures.append) for name in self.names}
        for node in self.nodes.values():
            self._stack.push_async_callback(node.close)
            await node.controller.start(self.cluster_id, Members(tuple(self.names)))

    async def __aenter__(self):
        await self.start()
        self.broker, self.services = self.nodes["a"].broker, self.nodes["a"].services
        self.metadata = self.broker.known_metadata
        await _until(lambda: len(self.metadata.nodes()) == len(self.nodes))
        self.leader = self.nodes.get("b", self.nodes["a"]).broker
        await self._lead(METADATA_GROUP, self.leader.node_id)
        self._observe(self.broker)
        return self

    async def __aexit__(self, *error):
        await self._stack.aclose()
        assert self._failures == []

    async def restart(self, names, meanwhile=lambda: None):
        """Stop these nodes together, call ``meanwhile``, and start them on the same disks."""
        self.down.update(names)
        for name in names:
            await self.nodes[name].close()
        meanwhile()
        for name in names:
            node = _Node(self, name, self._failures.append, self.nodes[name].host.disk)
            self.nodes[name] = node
            self._stack.push_async_callback(node.close)
            await node.controller.start(self.cluster_id, Members(tuple(self.names)))
            self.down.discard(name)
        self.broker, self.services = self.nodes["a"].broker, self.nodes["a"].services
        self.metadata = self.broker.known_metadata
        self.leader = self.nodes.get("b", self.nodes["a"]).broker

    def admin(self, node="a"):
        """Return the Admin service of a node."""
        return self.nodes[node].services.methods["/quorumlog.v1.Admin/Status"].handler.__self__

    # -- topics --------------------------------------------------------------------------------

    async def create(self, topic, partitions=1, replicas=1, *, leader=None, **config):
        message = metadata_pb2.CreateTopic(
            name=topic,
            partitions=partitions,
            replicas=replicas,
            candidates=[*self.nodes],
            config=config,
        )
        await self.propose(create_topic=message)
        if not self._held:
            await self.elect(topic, leader)

    async def elect(self, topic, leader=None):
        """Let ``leader`` lead all partitions. None: their first replicas."""
        for each in self.leader.metadata.topic(topic).partitions:
            await self._lead(each.group, leader or each.replicas[0])

    async def delete(self, topic):
        await self.propose(delete_topic={"name": topic})

    async def propose(self, **command):
        """Return when all nodes have applied the command, except those that are held."""
        index = (await self.leader.propose_metadata(metadata_pb2.Command(**command))).index
        nodes = [
            node for name, node in self.nodes.items() if (name, METADATA_GROUP) not in self._held
        ]
        await _until(lambda: all(each.controller.metadata.applied_index >= index for each in nodes))

    async def lead(self, topic, node, partition=0):
        await self._lead(self.group(topic, partition), node)

    async def _lead(self, group, name):
        def leads():
            for node in self.nodes.values():
                replica = node.host.replicas.get(group)
                if replica is not None and replica.serving:
                    if node.name == name:
                        return True
                    replica.transfer_leadership(name)
            return False

        await _until(leads)

    def group(self, topic, partition=0):
        return self.leader.metadata.partition(topic, partition).group

    def end(self, topic):
        return self.broker.partition_status(self.group(topic)).high_watermark

    # -- hooks ---------------------------------------------------------------------------------

    def intercept(self, node, path, hook):
        """Let ``await hook(serve)`` answer one request of a unary method. ``serve()`` is the real
        handler. Several hooks get one request each, the newest first."""
        method = self.nodes[node].services.methods[path]
        before = method.handler
        real = getattr(before, "real", before)

        async def handler(request, caller):
            method.handler = before
            return await hook(lambda: real(request, caller))

        handler.real, method.handler = real, handler

    def lose_response(self, node, error):
        """Let the next Produce at ``node`` succeed, and its caller get ``error``."""

        async def lose(serve):
            await serve()
            raise _Lost(error)

        self.intercept(node, "/quorumlog.v1.Log/Produce", lose)

    def refuse_next_batch(self, error):
        produce = self.broker.produce

        def refuse(*arguments):
            self.broker.produce = produce
            raise error

        self.broker.produce = refuse

    def hold(self, node, group=METADATA_GROUP):
        """Keep the messages of a Raft group from and to ``node`` until :meth:`release`.

        The heartbeats of the nodes continue, so a quiesced group would not notice. It unquiesces,
        as when a replica fails, and only later responses let it quiesce again.
        """
        self._held[node, group] = []
        for each in self.nodes.values():
            replica = each.host.replicas.get(group)
            if replica is not None:
                replica.unquiesce(None)
                replica.core._unquiesced_at = replica._clock.monotonic_s()

    def release(self):
        held, self._held = self._held, {}
        for messages in held.values():
            for message in messages:
                self.deliver(*message)

    def deliver(self, sender, peer, group, payload):
        held = self._held.get((peer, group), self._held.get((sender, group)))
        if held is not None:
            held.append((sender, peer, group, payload))
        elif peer in self.nodes:
            asyncio.get_running_loop().call_soon(self.nodes[peer].receive, sender, group, payload)

    def acknowledge(self, partition=0, batches=1 << 30):
        """Report the outcomes of this number of batches, the oldest first."""
        held = self.held_acks[partition]
        for _ in range(min(batches, len(held))):
            outcome, reported = held.popleft()
            reported.set_result(outcome.result())

    def _observe(self, broker):
        produce, fetch = broker.produce, broker.fetch

        def observed_produce(topic, partition, draft, *more):
            outcome = produce(topic, partition, draft, *more)
            self.submitted.append(draft)
            if not self.holds_acks:
                return outcome
            self.held_acks[partition].append((outcome, reported := asyncio.Future()))
            return reported

        def observed_fetch(*arguments, **options):
            self.fetches.append(arguments[3:5])
            return fetch(*arguments, **options)

        broker.produce, broker.fetch = observed_produce, observed_fetch


class _Lost(Exception):
    """Has the error of a connection."""


class _Node(PeerCalls):
    """A broker. It is also the clock, executor, transport, membership and calls of that broker."""

    def __init__(self, cluster, name, on_failure, disk=None):
        self._cluster, self.name = cluster, name
        self.monotonic_s = asyncio.get_running_loop().time
        # After a restart, other nodes have to see another incarnation.
        rng = random.Random(name if disk is None else f"{name} {self.monotonic_s()}")
        if disk is None:
            disk = MemoryDisk()
            disk.make_directory(_DIRECTORY)
            GroupList(disk, _DIRECTORY).rebuild(is_complete=True)
        config = CoreConfig(
            replication=replace(cluster.replication, is_alone=len(cluster.names) == 1),
            log=cluster.log,
            retention=cluster.retention,
            balance=cluster.balance,
            tiering=cluster.tiering(name),
            budgets=cluster.budgets,
        )
        executors = Executors(
            disk=self, hard_state=self, key_index=self, compaction=self, reads=self
        )
        self._parts = AsyncExitStack()
        core = NodeCore(
            self._parts,
            config,
            Resources(disk, self, executors, SimKeyStores(rng), rng),
            node_id=name,
            directory=_DIRECTORY,
            transport=self,
            membership=self,
            calls=self,
            on_failure=on_failure,
            # These nodes have no file with their identity that could be marked.
            require_level=lambda level: asyncio.sleep(0),
        )
        self.host, self.controller, self.broker = core.host, core.controller, core.broker
        self.services = Services(self.broker, Gate(), Limits(), self, name, release="1.0")
        reports = ReportService(self.controller, self.host)
        self.services.add(PEER, PeerService(SimpleNamespace(reports=reports)))

    async def close(self):
        self.receive = lambda *message: None
        await self._parts.aclose()

    def wall_ms(self):
        return self._cluster.now_ms

    def run(self, function):
        outcome = asyncio.Future()
        try:
            outcome.set_result(function())
        except Exception as error:
            outcome.set_exception(error)
        return outcome

    def send(self, peer, group, payload):
        self._cluster.deliver(self.name, peer, group, memoryview(bytes(payload)))

    def on_message(self, handler):
        self.receive = handler

    def members(self):
        return [node.member() for node in self._cluster.nodes.values()] + self._cluster.strangers

    def member(self):
        name, cluster = self.name, self._cluster
        tags = {"id": name, "rpc": f"{name}:7400", "cluster": cluster.cluster_id, "ver": "1.0"}
        state = cluster.states.get(name, MemberState.ALIVE)
        return Member(cluster.name_prefix + name, name, 7946, state, tags | cluster.tags[name])

    def on_change(self, handler):
        """The reconcilers find changes of gossip within a second."""

    def _peer(self, address):
        name = address.partition(":")[0]
        if name in self._cluster.down or name not in self._cluster.nodes:
            raise Unavailable(f"{address} cannot be reached")
        return self._cluster.nodes[name]

    async def propose(self, peer, command):
        return (await self._peer(peer).controller.propose_here(command)).SerializeToString()

    def address_of(self, node):
        return f"{node}:7400"

    async def identify(self, address, caller=None):
        return Introduction(self._peer(address).name, self._cluster.cluster_id, address)

    async def unary(self, address, method, request, timeout_s):
        service, _, name = method.path.rpartition("/")
        if service == "/quorumlog.v1.Log":
            self._cluster.forwarded.append((address, name))
        served = self._peer(address).services.methods[method.path]
        try:
            encoded = await served.unary(request.SerializeToString(), LOCAL_CALLER)
        except QuorumlogError as error:
            raise as_received(error) from error
        except _Lost as lost:
            raise lost.args[0] from None
        return method.response_type.FromString(encoded)


async def _until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.002)
    await settle()
