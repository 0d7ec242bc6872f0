"""Real brokers behind the client's transport port, with hooks that intercept calls.

The nodes have an event loop of their own, whose time follows that of a waiting client. They serve
clients in virtual time, in real time and in threads, and all methods here are synchronous. Leaders
change only when a test says so. Faults lie between clients and nodes: replication always works.
"""

import asyncio
import atexit
import gc
import random
from collections import defaultdict, deque
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

from quorumlog._base.ports import MemberState
from quorumlog.client.client import AsyncClient
from quorumlog.errors import OutcomeUnknown, Unavailable
from quorumlog.log.format.batch import Draft, iterate_batches, join_batches
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.replication.core.config import RaftConfig
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, RecordData
from support.brokers import CLUSTER_ID, Brokers
from support.compacted_batches import compacted
from support.hooked_calls import HookedConnection
from support.stepped_loop import SteppedLoop

_NEVER_S = 1e6
_FIRST_ELECTIONS_S = 0.11
_ALLOCATIONS_PER_COLLECTION = 100_000
"""Most clusters end before a collection, which would only age their objects."""

_cleanup = ExitStack()
close_clusters = atexit.register(_cleanup.close)
"""Called after each test."""


@dataclass(eq=False)
class Hook:
    before: object
    after: object
    times: float
    """The number of requests that it still intercepts, or of responses if it has ``after``."""


@dataclass
class Endpoint:
    node_id: str
    address: str
    up: bool = True
    hung: bool = False

    def __post_init__(self):
        self.restarted = asyncio.Event()


class HookedCluster:
    """A connector to ``node1:7400`` and so on. ``node1`` leads the metadata.

    Attributes:
        delay_s, held_s: the time that a message takes, and that a unary call takes in addition.
        calls: the address and method of each unary call.
        lose_request, lose_reply: probabilities for each request of a produce stream.
        produce_script: errors for the next batches at a leader. OutcomeUnknown follows the append.
        produced, packed: the address and request of each batch, and their number in each message.
        takes_packed: whether nodes say that they accept several requests in a message.
    """

    def __init__(self, nodes=3, seed=0):
        self.rng = random.Random(seed)
        ids = [f"node{number + 1}" for number in range(nodes)]
        self.nodes = {f"{each}:7400": Endpoint(each, f"{each}:7400") for each in ids}
        self.addresses = list(self.nodes)
        self.delay_s, self.held_s = 0.001, 0.0
        self.lose_request = self.lose_reply = 0.0
        self.takes_packed = True
        self.produce_script = deque()
        self.calls, self.produced, self.packed = [], [], []
        self.most_unanswered = 0
        self.streams = {}
        self._hooks = defaultdict(list)
        self.loop = SteppedLoop()
        _cleanup.callback(gc.set_threshold, *gc.get_threshold())
        _cleanup.callback(self.loop.dispose)
        gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)
        self.form(CLUSTER_ID)
        for method in ("CreateTopic", "AlterTopic"):
            self.intercept(method, after=self._elect_first_leaders)

    def form(self, cluster_id):
        """Put the nodes of a new cluster at the addresses."""
        self._partitions = {}
        self.brokers = brokers = _SteadyBrokers([node.node_id for node in self.nodes.values()])
        brokers.cluster_id, brokers.now_ms = cluster_id, 0
        self.loop.complete(brokers.start())
        for broker in (node.broker for node in brokers.nodes.values()):
            broker.produce = partial(self._produce, broker, broker.produce)
            broker.fetcher._read_near_end = partial(self._read, broker.fetcher._read_near_end)
            broker.fetcher._replay = partial(self._replay, broker.fetcher._replay)
        self.metadata = self.node(self.addresses[0]).controller.metadata
        self.elect_in(METADATA_GROUP, self.addresses[0])
        self._until(lambda: len(self.metadata.nodes()) == len(self.nodes))
        self._without_topics = self.metadata.snapshot()

    def connect(self, address):
        return HookedConnection(self, address)

    def node(self, address):
        return self.brokers.nodes[self.nodes[address].node_id]

    # -- hooks ---------------------------------------------------------------------------------

    def intercept(self, method, *, before=None, after=None, times=float("inf")):
        """Call ``before(address, request)`` and ``after(address, response)`` for the messages of a
        method, such as "Fetch", or of "*". They run in the client's event loop, and may change the
        message or the cluster. The call fails with what they raise. ``before`` of a unary method
        may be a coroutine function, and may return a response in place of the node."""
        self._hooks[method].append(hook := Hook(before, after, times))
        return hook

    def fail(self, method, error, *, is_done=False, times=1):
        """Let calls fail. With ``is_done``, the node serves them, and the response is lost."""

        def fail(address, message):
            raise error

        return self.intercept(method, **{"after" if is_done else "before": fail}, times=times)

    def respond(self, method, response):
        """Answer the next call in place of the node."""
        self.intercept(method, before=lambda address, request: response, times=1)

    def record(self, method):
        """Return a list that gets the requests."""
        requests = []
        self.intercept(method, before=lambda address, request: requests.append(request))
        return requests

    def run_hooks(self, side, method, address, message):
        for hook in self._hooks[method] + self._hooks["*"]:
            if hook.times and (function := getattr(hook, side)):
                hook.times -= side == "after" or not hook.after
                if (result := function(address, message)) is not None and side == "before":
                    return result
        return None

    def _produce(self, broker, produce, topic, partition, draft, token, topic_id):
        if not self.produce_script:
            return produce(topic, partition, draft, token, topic_id)
        broker.led(topic, partition, topic_id)  # raises NotLeader
        if isinstance(error := self.produce_script.popleft(), OutcomeUnknown):
            produce(topic, partition, draft, token, topic_id)
        raise error

    def _read(self, read_near_end, read, *options):
        return self._rewritten(read_near_end(read, *options), read)

    async def _replay(self, replay, read):
        return self._rewritten(await replay(read), read)

    def _rewritten(self, fetch, read):
        partition = self._partitions.get(read.replica.group)
        return partition.rewritten(fetch, read.offset) if fetch and partition else fetch

    # -- topics --------------------------------------------------------------------------------

    @property
    def topics(self):
        """The partitions, by the name of their topic."""
        return {
            topic.name: [
                self._partitions.setdefault(each.group, Partition(self, number, each.group))
                for number, each in enumerate(topic.partitions)
            ]
            for topic in self.metadata.topics()
        }

    def partitions(self):
        return [partition for topic in self.topics.values() for partition in topic]

    def add_topic(self, name, partitions=1, *, on=None, **config):
        """The nodes ``on``, by default all, have the replicas, and lead the partitions in turn."""
        on = on or self.addresses
        ids = [self.nodes[address].node_id for address in on]
        message = metadata_pb2.CreateTopic(
            name=name, partitions=partitions, replicas=len(ids), candidates=ids, config=config
        )
        self._propose(create_topic=message)
        self.pass_time(_FIRST_ELECTIONS_S)
        for partition in self.topics[name]:
            self.elect(partition, on[partition.number % len(on)])
        return self.topics[name]

    def add_partitions(self, name, partitions):
        """Increase the number of partitions to ``partitions``."""
        request = pb.AlterTopicRequest(name=name, partitions=partitions, force=True)
        self.loop.complete(self.brokers.admin("node1").AlterTopic(request, None))
        self.pass_time(_FIRST_ELECTIONS_S)

    def delete_topic(self, name):
        self._propose(delete_topic={"name": name})

    def recreate(self, name, partitions=1):
        self.delete_topic(name)
        return self.add_topic(name, partitions)

    def _elect_first_leaders(self, address, topic):
        self.pass_time(_FIRST_ELECTIONS_S)
        for each, partition in zip(topic.partitions, self.topics.get(topic.name, ()), strict=False):
            if partition.leader is None:  # a change of fsync reopens the replicas
                self.elect(partition, f"{each.replicas[0]}:7400")

    def pass_time(self, duration_s):
        """Let the nodes do their background work. No time passes for clients."""
        self.loop.complete(asyncio.sleep(duration_s))

    def _propose(self, **command):
        broker = self.node(self.addresses[0]).broker
        self.loop.complete(broker.propose_metadata(metadata_pb2.Command(**command)))

    def _until(self, condition):
        async def wait():
            while not condition():
                await asyncio.sleep(0.002)

        self.loop.complete(wait())

    # -- nodes ---------------------------------------------------------------------------------

    def replicas(self, group):
        hosted = {address: self.node(address).host.replicas for address in self.addresses}
        return {address: each[group] for address, each in hosted.items() if group in each}

    def elect(self, partition, leader):
        """With None, the partition has no leader until the next call."""
        self.elect_in(partition.group, leader)

    def elect_in(self, group, leader):
        def begin(replica):
            core, now = replica.core, self.loop.time()
            if leader is None:
                core._become_follower(core.term, None, now)
            elif not replica.serving:
                core._start_election(now, force=True)
            replica.driver.schedule_drain()

        for address, replica in self.replicas(group).items():
            if leader in (None, address):
                self.loop.step(begin, replica)
        assert leader is None or self.replicas(group)[leader].serving

    def kill(self, address):
        """The node's streams break, it accepts no connections, and it leads no partition."""
        self.nodes[address].up = False
        self.brokers.states[self.nodes[address].node_id] = MemberState.FAILED
        self.break_streams(address)
        for partition in self.partitions():
            if partition.leader == address:
                self.elect(partition, None)

    def start(self, address):
        self.nodes[address].up, self.nodes[address].hung = True, False
        self.nodes[address].restarted.set()
        self.nodes[address].restarted.clear()
        self.brokers.states.pop(self.nodes[address].node_id, None)

    def fall_behind(self, address, snapshot=None):
        """Let a node serve from a snapshot of the metadata, by default from one without topics."""
        state = self.node(address).broker._metadata = MetadataState()
        state.cluster_id = self.metadata.cluster_id
        state.restore(snapshot or self._without_topics)

    def catch_up(self, address):
        self.node(address).broker._metadata = self.node(address).controller.metadata

    def limit_records(self, size_bytes):
        for name in self.brokers.names:  # all services of a node share the object
            object.__setattr__(self.brokers.admin(name)._limits, "max_record_bytes", size_bytes)

    def break_streams(self, address=None):
        for stream in list(self.streams):
            if address in (None, stream.address):
                stream.break_off(Unavailable("the connection broke"))

    def open_streams(self):
        return len(self.streams)


class _SteadyBrokers(Brokers):
    name_prefix = ""
    balance = BalanceConfig(rest_s=_NEVER_S, settle_s=_NEVER_S)
    replication = replace(
        Brokers.replication,
        raft=RaftConfig(election_timeout_s=2 * _NEVER_S, heartbeat_s=_NEVER_S, commit_notice_s=0),
        quiesce_after_s=_NEVER_S,
    )


class Partition:
    """What the replicas of a partition have."""

    def __init__(self, cluster, number, group):
        self.cluster, self.number, self.group = cluster, number, group
        self._served, self._served_end = [], 0

    @property
    def leader(self):
        replicas = self.cluster.replicas(self.group)
        return next((address for address, each in replicas.items() if each.serving), None)

    @property
    def _node(self):
        return self.cluster.node(self.leader or next(iter(self.cluster.replicas(self.group))))

    @property
    def replica(self):
        return self._node.host.replicas[self.group]

    @property
    def machine(self):
        return self._node.controller.partitions[self.group]

    @property
    def end_offset(self):
        return self.replica.log.end_offset

    @property
    def batches(self):
        return self.cluster.loop.step(self._batches_from, self.replica.log.start_offset)

    def _batches_from(self, offset):
        batches = []
        while offset < self.end_offset:
            fetched = self.replica.log.fetch(offset, 1 << 30, self.end_offset)
            batches += iterate_batches(bytes(fetched.data))
            offset = fetched.next_offset
        return batches

    def records(self):
        return [each for batch in self.batches for each in decode_records(batch.header, batch.body)]

    def values(self):
        return [record.value for record in self.records()]

    @property
    def served(self):
        """The batches that consumers get in place of those in the log, for a test to change."""
        self._served += self.cluster.loop.step(self._batches_from, self._served_end)
        self._served_end = self.end_offset
        return self._served

    def compact(self, removed):
        """Serve the batches as if compaction had removed the records at these offsets."""
        self._served = compacted(self.served, removed)

    def rewritten(self, fetch, offset):
        rest = [each for each in self._served if each.header.next_offset > offset]
        if not rest:
            return fetch
        chosen = [each for each in rest if each.header.base_offset < fetch.next_offset] or rest[:1]
        return replace(fetch, data=join_batches(chosen), next_offset=chosen[-1].header.next_offset)


def fill(partition, values, timestamp_ms=1):
    """Append ``values`` as one batch."""
    partition.cluster.loop.step(_propose, partition, values, timestamp_ms)


def filled(partition, batches=10, size=10):
    def propose_all():
        for number in range(batches):
            _propose(partition, [b"%d" % (number * size + at) for at in range(size)], number)

    partition.cluster.loop.step(propose_all)


def _propose(partition, values, timestamp_ms):
    records = [each if isinstance(each, RecordData) else RecordData(each) for each in values]
    brokers = partition.cluster.brokers
    before_ms, brokers.now_ms = brokers.now_ms, timestamp_ms
    partition.replica.propose(Draft.of(encode_body(records), len(records)))
    brokers.now_ms = before_ms


def drop_batch(base_offset):
    """Return a hook that removes a batch from the responses of Fetch or Consume."""

    def drop(address, response):
        batches = iterate_batches(response.batches)
        response.batches = join_batches(
            [each for each in batches if each.header.base_offset != base_offset]
        )

    return drop


def client_of(cluster, **options):
    return AsyncClient(*cluster.addresses, connector=cluster, rng=cluster.rng, **options)
