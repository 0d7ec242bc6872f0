"""The broker of one node in memory, without replication. It uses the real metadata state and
producer table."""

import asyncio
from collections import Counter, deque
from collections.abc import Container, Sequence
from dataclasses import dataclass, field

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.commands import raise_for
from quorumlog.broker.metadata.levels import LEVEL_0_2, NEWEST, raise_command
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.partition.client_state import ClientState
from quorumlog.broker.partition.client_state_commands import SetCheckpoint
from quorumlog.broker.partition.producers import (
    Duplicate,
    InFlight,
    PendingProducers,
    ProducerTable,
)
from quorumlog.broker.partition.selections import SelectingReader, Selections
from quorumlog.broker.peer_calls import Unreachable
from quorumlog.broker.reports.led_groups import LedGroup, LedGroups
from quorumlog.broker.reports.replacements import Replacement
from quorumlog.broker.reports.replica_states import (
    GroupView,
    Led,
    NodeReport,
    ReplicaState,
    ReplicaStates,
    ReplicaView,
)
from quorumlog.broker.values import (
    At,
    CheckpointAck,
    ClusterView,
    Earliest,
    Fetch,
    KeyedAck,
    KeyPage,
    Latest,
    OffsetInfo,
    PartitionStatus,
    ProduceAck,
    RecordPage,
    Start,
)
from quorumlog.errors import (
    NotLeader,
    OffsetOutOfRange,
    StaleFencingToken,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.batch import Batch, Draft, Kind, join_batches
from quorumlog.log.records import decode_records
from quorumlog.ports import Member, MemberState
from quorumlog.protocol.leader_epochs import Admission, LeaderEpochs
from quorumlog.protocol.releases import Level
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.runtime.tasks import shielded
from quorumlog.types import (
    METADATA_GROUP,
    CheckpointMove,
    ExpectedVersions,
    GroupId,
    NodeId,
    Offset,
    VersionedRecord,
)
from support.fake_log import compacted

TERM = 3


@dataclass
class FakePartition:
    leader: NodeId
    committed: list[Batch] = field(default_factory=list)
    pending: deque[tuple[Batch, "asyncio.Future[ProduceAck]"]] = field(default_factory=deque)
    end_offset: int = 0
    high_watermark: int = 0
    log_start_offset: int = 0
    last_index: int = 0
    client_state: ClientState = field(default_factory=ClientState)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.producers = ProducerTable()
        self.overlay = PendingProducers(self.producers)


class FakeBroker:
    """Node ``a`` of a cluster of ``nodes``.

    It commits immediately, or with ``held`` when a test calls ``commit``. With
    ``metadata_delayed``, it applies no metadata commands until ``catch_up``. With ``starting``, it
    has not caught up with the metadata yet. The next ``elections`` calls of ``partition_status``
    return a partition without leader. ``states`` and ``moved`` have the state and address of nodes
    in gossip, and ``strangers`` other members. ``fetches`` has the (max_bytes, max_wait_s) of each
    fetch.
    """

    def __init__(self, *nodes: str, level: Level = NEWEST) -> None:
        self.node_id = NodeId("a")
        self.starting = False
        self.ineligible: set[NodeId] = set()
        """What :meth:`ineligible_nodes` gives."""
        self.limits: dict[NodeId, int] = {}
        self.silent: set[NodeId] = set()
        """Running nodes whose replicas do not respond."""
        self.led: dict[GroupId, LedGroup | None] = {}
        self.behind: set[tuple[NodeId, GroupId]] = set()
        self.mute: set[NodeId] = set()
        self.closed: dict[NodeId, dict[GroupId, str]] = {}
        self.has_leader = True
        self.elections = 0
        self._metadata = MetadataState()
        self.leader_metadata = MetadataState()
        self.held = False
        self.fetches: list[tuple[int, float]] = []
        self.submitted: list[tuple[str, int, Draft]] = []
        self.refuse: list[Exception] = []
        self.states: dict[str, MemberState] = {}
        self.moved: dict[str, str] = {}
        self.unreachable: dict[NodeId, Unreachable] = {}
        self.strangers: list[Member] = []
        self.not_heard: list[Replacement] = []
        self.metadata_delayed = False
        self._commands: deque[bytes] = deque()
        self._partitions: dict[GroupId, FakePartition] = {}
        for node in nodes or ("a", "b", "c"):
            message = metadata_pb2.Node(
                id=node, name=f"node-{node}", address=f"{node}:7400", version="1.0"
            )
            self._decide(metadata_pb2.Command(register_node={"node": message}))
        if level > LEVEL_0_2:
            self._decide(raise_command(level))

    # ---------------------------------------------------------------------------------- metadata

    @property
    def metadata(self) -> MetadataState:
        if self.starting:
            raise Unavailable("this node has not loaded the cluster's metadata yet")
        return self._metadata

    def _decide(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        encoded = command.SerializeToString(deterministic=True)
        index = self.leader_metadata.applied_index + 1
        result = self.leader_metadata.apply(encoded, index)
        self._commands.append(encoded)
        if not self.metadata_delayed:
            self.catch_up()
        return result

    def catch_up(self) -> None:
        while self._commands:
            self.metadata.apply(self._commands.popleft(), self.metadata.applied_index + 1)

    async def propose_metadata(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        await asyncio.sleep(0)
        return raise_for(self._decide(command))

    async def allocate_producer(self) -> tuple[int, int]:
        command = metadata_pb2.Command(allocate_producer=metadata_pb2.AllocateProducer())
        return (await self.propose_metadata(command)).producer_id, 0

    def create(self, topic: str, partitions: int = 1, replicas: int = 1) -> None:
        message = metadata_pb2.CreateTopic(
            name=topic, partitions=partitions, replicas=replicas, candidates=self.alive_nodes()
        )
        raise_for(self._decide(metadata_pb2.Command(create_topic=message)))

    def delete(self, topic: str) -> None:
        message = metadata_pb2.DeleteTopic(name=topic)
        raise_for(self._decide(metadata_pb2.Command(delete_topic=message)))

    @property
    def known_metadata(self) -> MetadataState:
        return self._metadata

    async def replica_states(
        self, groups: Sequence[GroupId] = (), *, may_be_recent: bool = False
    ) -> ReplicaStates:
        """The first replica that responds leads its group. The replicas in :attr:`behind` lack 7
        records. The nodes in :attr:`mute` report nothing."""
        metadata = self._metadata
        everybody = tuple(node.id for node in metadata.nodes())
        led: dict[NodeId, list[Led]] = {}
        known = [each.group for topic in metadata.topics() for each in topic.partitions]
        for group in groups or [METADATA_GROUP, *known]:
            info = metadata.group(group)
            members = info.replicas if info is not None else everybody
            replicas = tuple(self._state_of(node, group) for node in members)
            up = [each.node for each in replicas if each.state is not ReplicaState.SILENT]
            if 2 * len(up) > len(members) and up[0] not in self.mute:
                view = GroupView(up[0], members, (), replicas)
                led.setdefault(up[0], []).append(Led([group], [TERM], view))
        alive = set(self.alive_nodes())
        reports = {
            node: NodeReport(led.get(node, ()), self.closed.get(node, {}))
            for node in alive - self.mute
        }
        return ReplicaStates(reports, silent=alive & self.mute)

    def _state_of(self, node: NodeId, group: GroupId) -> ReplicaView:
        if node not in self.alive_nodes() or node in self.silent:
            return ReplicaView(node, ReplicaState.SILENT)
        if (node, group) in self.behind:
            return ReplicaView(node, ReplicaState.BEHIND, 7, 700)
        return ReplicaView(node, ReplicaState.IN_SYNC)

    def ineligible_nodes(self) -> set[NodeId]:
        return self.ineligible

    def descriptor_limits(self) -> dict[NodeId, int]:
        return self.limits

    async def led_groups(self, groups: Sequence[GroupId]) -> LedGroups:
        """Replicas respond if their nodes are running and not :attr:`silent`. If ``led`` is set, it
        is the result of asking all nodes for the leaders."""
        found: dict[GroupId, LedGroup | None] = {}
        for group in groups:
            info = self.metadata.group(group)
            voters = (
                info.replicas if info is not None else tuple(n.id for n in self.metadata.nodes())
            )
            alive = self.alive_nodes()
            silent = {node for node in voters if node not in alive or node in self.silent}
            has_leader = len(voters) - len(silent) > len(voters) // 2
            found[group] = LedGroup(TERM, voters, (), frozenset(silent)) if has_leader else None
        return {**found, **{group: self.led[group] for group in groups if group in self.led}}

    async def replacements(self) -> list[Replacement]:
        return list(self.not_heard)

    def alive_nodes(self) -> list[NodeId]:
        return [
            node.id
            for node in self._metadata.nodes()
            if self.states.get(node.id, MemberState.ALIVE) is MemberState.ALIVE
        ]

    # ----------------------------------------------------------------------------------- records

    def log(self, topic: str, partition: int = 0, topic_id: TopicId = ANY_TOPIC) -> FakePartition:
        info = self.metadata.partition(topic, partition, topic_id)
        return self._partitions.setdefault(info.group, FakePartition(self.node_id))

    def lead_elsewhere(self, topic: str, leader: str) -> None:
        self.log(topic).leader = NodeId(leader)

    def produce(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> "asyncio.Future[ProduceAck]":
        log = self._led(topic, partition, topic_id)
        if self.refuse:
            raise self.refuse.pop(0)
        self.submitted.append((topic, partition, draft))
        found = log.overlay.check(
            draft.producer_id, draft.producer_epoch, draft.sequence, draft.record_count
        )
        future: asyncio.Future[ProduceAck] = asyncio.get_running_loop().create_future()
        if isinstance(found, Duplicate):
            future.set_result(ProduceAck(found.base_offset, found.timestamp_ms))
            return future
        if isinstance(found, InFlight):
            index = found.index
            return next(each for batch, each in log.pending if batch.header.index == index)
        if fencing_token:
            self._fence(log, fencing_token)
        log.last_index += 1
        batch = draft.stamp(log.last_index, TERM, log.end_offset, 1000 + log.last_index)
        log.end_offset = batch.header.next_offset
        log.overlay.appended(batch.header)
        log.pending.append((batch, future))
        if not self.held:
            self.commit(topic, partition)
        return future

    async def append_at(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        expected_end: int,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> ProduceAck:
        log = self._led(topic, partition, topic_id)
        if log.end_offset != expected_end:
            raise WrongExpectedOffset(expected_end, log.end_offset)
        return await shielded(self.produce(topic, partition, draft, fencing_token, topic_id))

    def leader_epochs(
        self, topic: str, partition: int, topic_id: TopicId
    ) -> tuple[LeaderEpochs, int, int]:
        """There is one epoch, which cannot be ended."""
        return LeaderEpochs(), 1, self._led(topic, partition, topic_id).end_offset

    async def append_keyed(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        conditions: ExpectedVersions,
        expected_end: int | None = None,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
        checkpoint: CheckpointMove | None = None,
        admission: Admission | None = None,
    ) -> KeyedAck:
        """Append without checking the conditions and the ids of the records."""
        log = self._led(topic, partition, topic_id)
        end = log.end_offset if expected_end is None else expected_end
        ack = await self.append_at(topic, partition, draft, end, fencing_token, topic_id)
        appended = [each for each in self._versioned(log) if each.offset >= ack.base_offset]
        versions = tuple(each.version for each in appended if each.key is not None)
        return KeyedAck(ack.base_offset, ack.timestamp_ms, versions)

    async def read_key(
        self,
        topic: str,
        partition: int,
        key: bytes,
        version: int,
        *,
        reverse: bool = False,
        max_records: int = 0,
        min_offset: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> RecordPage:
        found = [
            each
            for each in self._versioned(self._led(topic, partition, topic_id))
            if each.key == key and each.offset >= min_offset
        ]
        if reverse:
            chosen = [each for each in reversed(found) if each.version <= version]
        else:
            chosen = [each for each in found if each.version >= version]
        limit = max_records or len(chosen)
        return RecordPage(chosen[:limit], has_more=len(chosen) > limit)

    async def list_keys(
        self,
        topic: str,
        partition: int,
        prefix: bytes = b"",
        after: bytes | None = None,
        *,
        max_keys: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> KeyPage:
        records = self._versioned(self._led(topic, partition, topic_id))
        keys = sorted({each.key for each in records if each.key is not None})
        chosen = [key for key in keys if key.startswith(prefix) and (after is None or key > after)]
        limit = max_keys or len(chosen)
        return KeyPage(chosen[:limit], chosen[limit - 1] if len(chosen) > limit else None)

    async def truncate_key(
        self,
        topic: str,
        partition: int,
        key: bytes,
        before_version: int,
        topic_id: TopicId = ANY_TOPIC,
        fencing_token: int = 0,
    ) -> None:
        """Check the request only. No record is deleted."""
        log = self._led(topic, partition, topic_id)
        if fencing_token:
            self._fence(log, fencing_token)

    @staticmethod
    def _versioned(log: FakePartition) -> list[VersionedRecord]:
        """The committed records, with version -1 if they have no key."""
        next_versions: Counter[bytes | None] = Counter({None: -1})
        records = []
        for batch in log.committed:
            if batch.header.kind is Kind.GAP:
                continue
            for record in decode_records(batch.header, batch.body):
                records.append(VersionedRecord(*record, next_versions[record.key]))
                next_versions[record.key] += record.key is not None
        return records

    def commit(self, topic: str, partition: int = 0, batches: int = 1 << 30) -> None:
        """Commit this number of pending batches, the oldest first."""
        log = self.log(topic, partition)
        for _ in range(min(batches, len(log.pending))):
            batch, future = log.pending.popleft()
            header = batch.header
            log.producers.applied(header)
            log.overlay.applied(header)
            log.committed.append(batch)
            log.high_watermark = header.next_offset
            if not future.done():
                future.set_result(ProduceAck(header.base_offset, header.timestamp_ms))
        changed, log.changed = log.changed, asyncio.Event()
        changed.set()

    async def delete_before(
        self, topic: str, partition: int, offset: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        log = self._led(topic, partition, topic_id)
        if offset > log.high_watermark:
            raise OffsetOutOfRange(offset, log.log_start_offset, log.high_watermark)
        self.trim(topic, max(offset, log.log_start_offset), partition)
        return log.log_start_offset

    def _fence(self, log: FakePartition, token: int) -> None:
        if token < log.client_state.fencing_token:
            raise StaleFencingToken(token, log.client_state.fencing_token)
        log.client_state = log.client_state.fenced(token)

    async def fence(
        self, topic: str, partition: int, token: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        log = self._led(topic, partition, topic_id)
        self._fence(log, token)
        return log.client_state.fencing_token

    async def set_checkpoint(
        self,
        topic: str,
        partition: int,
        name: str,
        offset: int,
        rewind: bool = False,
        topic_id: TopicId = ANY_TOPIC,
        fencing_token: int = 0,
        consumer_id: int = 0,
    ) -> CheckpointAck:
        log = self._led(topic, partition, topic_id)
        if fencing_token:
            self._fence(log, fencing_token)
        log.client_state = SetCheckpoint(name, Offset(offset), rewind).applied_to(log.client_state)
        return CheckpointAck(log.client_state.checkpoints[name])

    async def forget_checkpoint(
        self, topic: str, partition: int, name: str, topic_id: TopicId = ANY_TOPIC
    ) -> None:
        log = self._led(topic, partition, topic_id)
        log.client_state = log.client_state.without_checkpoint(name)

    async def client_state(
        self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC
    ) -> ClientState:
        return self._led(topic, partition, topic_id).client_state

    def trim(self, topic: str, start: int, partition: int = 0) -> None:
        log = self.log(topic, partition)
        log.log_start_offset = start
        log.committed = [batch for batch in log.committed if batch.header.next_offset > start]

    def compact(self, topic: str, removed: Container[int], partition: int = 0) -> None:
        log = self.log(topic, partition)
        log.committed = compacted(log.committed, removed)

    def _led(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> FakePartition:
        log = self.log(topic, partition, topic_id)
        if log.leader != self.node_id:
            raise NotLeader(leader=f"{log.leader}:7400")
        return log

    async def fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        allow_follower: bool = False,
        topic_id: TopicId = ANY_TOPIC,
    ) -> Fetch:
        self.fetches.append((max_bytes, max_wait_s))
        find = self.log if allow_follower else self._led
        log = find(topic, partition, topic_id)
        if offset == log.high_watermark and max_wait_s > 0:
            try:
                async with asyncio.timeout(max_wait_s):
                    await log.changed.wait()
            except TimeoutError:
                pass
        if not log.log_start_offset <= offset <= log.high_watermark:
            raise OffsetOutOfRange(offset, log.log_start_offset, log.high_watermark)
        chosen: list[Batch] = []
        for batch in log.committed if max_bytes else ():
            if batch.header.next_offset > offset and (
                not chosen or sum(each.size_bytes for each in chosen) < max_bytes
            ):
                chosen.append(batch)
        next_offset = chosen[-1].header.next_offset if chosen else offset
        data = memoryview(
            join_batches([each for each in chosen if each.header.kind is Kind.RECORDS])
        )
        return Fetch(data, next_offset, log.log_start_offset, log.high_watermark)

    def select(
        self, reader: SelectingReader, topic: str, partition: int, topic_id: TopicId
    ) -> Selections:
        """Only checks the request: the reader is told of no batch."""
        selections = Selections()
        selections.join(reader, self._led(topic, partition, topic_id).high_watermark)
        return selections

    async def find_offset(
        self, topic: str, partition: int, start: Start, topic_id: TopicId = ANY_TOPIC
    ) -> OffsetInfo:
        log = self._led(topic, partition, topic_id)
        first, end = log.log_start_offset, log.high_watermark
        match start:
            case Earliest():
                offset = first
            case Latest():
                offset = end
            case At(offset):
                if not first <= offset <= end:
                    raise OffsetOutOfRange(offset, first, end)
            case _:
                later = (
                    int(batch.header.base_offset)
                    for batch in log.committed
                    if batch.header.timestamp_ms >= start.timestamp_ms
                )
                offset = next(later, end)
        return OffsetInfo(offset, first, end)

    # ----------------------------------------------------------------------------------- cluster

    def partition_status(self, group: GroupId) -> PartitionStatus:
        if self.elections:
            self.elections -= 1
            return PartitionStatus(None, 0, 0, 0, exact=False)
        log = self._partitions.get(group)
        if log is None:
            info = self.metadata.group(group)
            if info is None:
                return PartitionStatus(None, 0, 0, 0, exact=False)
            leader = info.replicas[0]
            term = TERM if self.node_id in info.replicas else 0
            return PartitionStatus(leader, term, 0, 0, exact=leader == self.node_id)
        exact = log.leader == self.node_id
        return PartitionStatus(log.leader, TERM, log.log_start_offset, log.high_watermark, exact)

    def cluster_status(self) -> ClusterView:
        members = [
            Member(
                node.name,
                node.id,
                7946,
                self.states.get(node.id, MemberState.ALIVE),
                {
                    "id": node.id,
                    "rpc": self.moved.get(node.id, node.address),
                    "cluster": "cluster-1",
                },
            )
            for node in self.leader_metadata.nodes()
        ]
        members.append(Member("stranger", "x", 7946, MemberState.ALIVE, {"id": "x", "cluster": ""}))
        members += self.strangers
        roles = {node.id: "voter" for node in self.leader_metadata.nodes()}
        leader = NodeId("b") if self.has_leader else None
        return ClusterView(
            "cluster-1", leader, TERM, 17, roles, members, unreachable=self.unreachable
        )

    async def transfer_leadership(
        self,
        topic: str,
        partition: int,
        target: NodeId | None,
        topic_id: TopicId = ANY_TOPIC,
    ) -> NodeId:
        log = self._led(topic, partition, topic_id)
        replicas = self.metadata.partition(topic, partition).replicas
        log.leader = target or next(node for node in replicas if node != self.node_id)
        return log.leader
