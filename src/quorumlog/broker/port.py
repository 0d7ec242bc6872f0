"""The interface between the gRPC services and the broker of a node.

``Broker`` implements it. Tests can use the services with another implementation.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.partition.client_state import ClientState
from quorumlog.broker.partition.selections import SelectingReader, Selections
from quorumlog.broker.peer_calls import Unreachable
from quorumlog.broker.reconcilers.replacement_plan import Replacement
from quorumlog.broker.status.led_groups import LedGroups
from quorumlog.broker.status.replica_states import ReplicaStates
from quorumlog.log.batch import Draft
from quorumlog.log.fast_dataclass import fast_dataclass
from quorumlog.ports import Member
from quorumlog.protocol.leader_epochs import Admission, LeaderEpochs
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.types import (
    Buffer,
    CheckpointMove,
    ExpectedVersions,
    GroupId,
    NodeId,
    VersionedRecord,
)


@dataclass(frozen=True, slots=True)
class Earliest:
    """The first record that was not deleted."""


@dataclass(frozen=True, slots=True)
class Latest:
    """The high watermark: the offset after the last committed record."""


@dataclass(frozen=True, slots=True)
class At:
    offset: int


@dataclass(frozen=True, slots=True)
class Since:
    """The first record appended at or after this time (milliseconds since the Unix epoch)."""

    timestamp_ms: int


Start = Earliest | Latest | At | Since


@fast_dataclass(frozen=True, slots=True)
class ProduceAck:
    """The offset of the first record of a committed batch, and when the leader appended it."""

    base_offset: int
    timestamp_ms: int


@dataclass(frozen=True, slots=True)
class CheckpointAck:
    """The stored offset of a checkpoint, and the consumer that committed it before. 0: the leader
    knows of none."""

    offset: int
    previous_consumer_id: int = 0


@dataclass(frozen=True, slots=True)
class KeyedAck:
    """As :class:`ProduceAck`, with the version of each record that has a key. ``is_duplicate``: the
    records were appended by an earlier request."""

    base_offset: int
    timestamp_ms: int
    versions: tuple[int, ...]
    is_duplicate: bool = False


@dataclass(frozen=True, slots=True)
class RecordPage:
    """Some records of a key. ``has_more``: there may be more after them."""

    records: Sequence[VersionedRecord]
    has_more: bool


@dataclass(frozen=True, slots=True)
class KeyPage:
    """Some keys, sorted. The next page begins after the key ``next_after``; None: there is none."""

    keys: Sequence[bytes]
    next_after: bytes | None


@dataclass(frozen=True, slots=True)
class Fetch:
    """``data`` contains complete RECORDS batches as they are on disk; empty at the end of the log.

    The first batch may begin before the requested offset. The next request must begin at
    ``next_offset``, which also skips batches without records.
    """

    data: Buffer
    next_offset: int
    log_start_offset: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class OffsetInfo:
    offset: int
    log_start_offset: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """A partition as one node knows it. ``exact`` is true if this node is its leader.

    A node without a replica returns the preferred leader as a hint, and zeros.
    """

    leader: NodeId | None
    term: int
    log_start_offset: int
    high_watermark: int
    exact: bool


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The metadata group and the members of gossip, as this node knows them.

    ``roles`` maps node ids to ``voter`` or ``learner``. ``leader`` is None if there is none or this
    node does not know it.
    """

    cluster_id: str
    leader: NodeId | None
    term: int
    commit_index: int
    roles: dict[NodeId, str]
    members: list[Member]
    clock_offsets_s: Mapping[NodeId, float] = field(default_factory=dict)
    """The seconds by which the wall clocks of other nodes are ahead of this node's, if known."""
    unreachable: Mapping[NodeId, Unreachable] = field(default_factory=dict)
    """The running nodes that others cannot reach at the address that they advertise."""


class BrokerPort(Protocol):
    """The broker of one node. Its methods must be called in the event loop of the node.

    A call with a ``topic_id`` raises TopicRecreated and changes nothing if another topic has the
    name now.
    """

    @property
    def node_id(self) -> NodeId: ...

    @property
    def metadata(self) -> MetadataState:
        """The metadata, as far as this node has applied it. It is always the same object.

        Raises:
            Unavailable: the node has not caught up since its start, and may not know all topics.
        """
        ...

    @property
    def known_metadata(self) -> MetadataState:
        """The same object, even if the node has not caught up yet. Use it only to show it."""
        ...

    def produce(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> "asyncio.Future[ProduceAck]":
        """Append a batch. The future is done when the batch is committed and applied.

        Batches enter the log in the order of the calls. The call raises an error at once if the
        batch cannot be appended (UnknownTopic, PartitionOutOfRange, NotLeader, Overloaded,
        SequenceError and others). The future fails with OutcomeUnknown if the leadership is lost
        first, and with OutOfOrderSequence once the leadership is confirmed. A duplicate is
        acknowledged with its first offset, perhaps by the same future, so callers must not cancel
        it.

        With a ``fencing_token`` (1 to 2^63 - 1; 0: none), the batch is appended only if the
        partition has no newer token (otherwise StaleFencingToken). Later appends with older tokens
        are refused.
        """
        ...

    async def append_at(
        self,
        topic: str,
        partition: int,
        draft: Draft,
        expected_end: int,
        fencing_token: int = 0,
        topic_id: TopicId = ANY_TOPIC,
    ) -> ProduceAck:
        """Append a batch only if the partition ends at ``expected_end``.

        The call waits for uncommitted batches, because they may move the end. A batch that the
        producer has sent before is acknowledged again, wherever the partition ends now.

        Raises:
            WrongExpectedOffset: the committed records end at another offset.
            All errors of :meth:`produce` and of its future.
        """
        ...

    def leader_epochs(
        self, topic: str, partition: int, topic_id: TopicId
    ) -> tuple[LeaderEpochs, int, int]:
        """The epochs, the term and the high watermark of a partition. Raises NotLeader."""
        ...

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
        """Append a batch to a topic with a key index if all conditions are met.

        If the partition has a record with the id of a new one, nothing is appended, and the result
        is that of the first request, whatever the conditions are. ``checkpoint`` moves together
        with the records.

        Raises:
            ConditionFailed: keys or the checkpoint are not as expected.
            RecordIdReused: the partition has another record with one of the ids.
            MayBeForgotten: records of an earlier attempt may have been removed.
            InvalidArgument: the topic has no key index.
            All errors of :meth:`append_at`.
        """
        ...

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
        """The records of ``key`` from ``version`` on, or back from it with ``reverse``. Without
        those before ``min_offset``.

        Raises:
            InvalidArgument: the topic has no key index.
            UnknownTopic, PartitionOutOfRange, NotLeader, Unavailable.
        """
        ...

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
        """The keys that begin with ``prefix``, after the key ``after``. Raises as
        :meth:`read_key`."""
        ...

    async def truncate_key(
        self,
        topic: str,
        partition: int,
        key: bytes,
        before_version: int,
        topic_id: TopicId = ANY_TOPIC,
        fencing_token: int = 0,
    ) -> None:
        """Delete the records of ``key`` before ``before_version``, except its newest record.

        ``fencing_token`` is checked and stored as in :meth:`produce`, even if no record is deleted.

        Raises as :meth:`read_key`, and:
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the records may still be deleted. The call can be repeated.
        """
        ...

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
        """Committed batches from ``offset`` on: about ``max_bytes``, at least one batch.

        At the high watermark, the call waits up to ``max_wait_s`` for new records, then returns no
        data. With ``allow_follower``, every replica returns what it knows to be committed.
        Otherwise only the leader answers. With ``max_bytes`` 0, the call never returns data.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, OffsetOutOfRange.
        """
        ...

    def select(
        self, reader: SelectingReader, topic: str, partition: int, topic_id: TopicId
    ) -> Selections:
        """Add ``reader`` to the selections of this node's replica, which it has to leave again.

        Raises:
            UnknownTopic, TopicRecreated, PartitionOutOfRange, NotLeader.
        """
        ...

    async def find_offset(
        self, topic: str, partition: int, start: Start, topic_id: TopicId = ANY_TOPIC
    ) -> OffsetInfo:
        """The offset of ``start``. Raises OffsetOutOfRange if ``At`` is not in the log."""
        ...

    async def delete_before(
        self, topic: str, partition: int, offset: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """Delete all records before ``offset`` on all replicas, and return the new start of the
        log.

        If the log already starts at or after ``offset``, nothing happens. When the call returns,
        readers do not see the records any more. The files are removed in the background.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader.
            OffsetOutOfRange: ``offset`` is beyond the high watermark.
            OutcomeUnknown: the records may still be deleted. The call can be repeated.
        """
        ...

    async def fence(
        self, topic: str, partition: int, token: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """Refuse appends with an older token from now on; return the newest token.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, InvalidArgument.
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the token may still be stored. The call can be repeated.
        """
        ...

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
        """Store ``offset`` as the next record that ``name`` reads.

        The checkpoint moves back only with ``rewind``, so a delayed request cannot undo a later
        one. ``fencing_token`` is checked and stored as in :meth:`produce`. The leader remembers
        ``consumer_id``, unless it is 0, and returns it to the next consumer that commits.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader.
            InvalidArgument: the name is invalid, or the partition has too many checkpoints.
            OffsetOutOfRange: ``offset`` is beyond the high watermark.
            StaleFencingToken: the partition has a newer token.
            OutcomeUnknown: the checkpoint may still be stored. The call can be repeated.
        """
        ...

    async def forget_checkpoint(
        self, topic: str, partition: int, name: str, topic_id: TopicId = ANY_TOPIC
    ) -> None:
        """Delete a checkpoint, if it exists. Raises what :meth:`set_checkpoint` raises."""
        ...

    async def client_state(
        self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC
    ) -> ClientState:
        """Fencing token and checkpoints, at least as new as what was committed before the call.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, Overloaded.
        """
        ...

    async def allocate_producer(self) -> tuple[int, int]:
        """A new producer id and its epoch. No other producer has had the id."""
        ...

    async def propose_metadata(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        """Apply ``command`` to the metadata, through the leader of the metadata group.

        Returns when the leader has applied the command; the ``metadata`` of this node may be
        behind. Raises NotLeader, Unavailable or OutcomeUnknown if there is no result.
        """
        ...

    def partition_status(self, group: GroupId) -> PartitionStatus: ...

    def cluster_status(self) -> ClusterView: ...

    async def replacements(self) -> Sequence[Replacement]:
        """The failed nodes and the state of their replacement, from the metadata's leader. Empty if
        the cluster does not replace failed nodes, or the leader does not answer."""
        ...

    async def transfer_leadership(
        self,
        topic: str,
        partition: int,
        target: NodeId | None,
        topic_id: TopicId = ANY_TOPIC,
    ) -> NodeId:
        """Transfer a partition's leadership to ``target``, and return the new leader. None: to the
        first suitable replica."""
        ...

    def alive_nodes(self) -> list[NodeId]:
        """The registered nodes that gossip sees alive, and this node, sorted."""
        ...

    def ineligible_nodes(self) -> set[NodeId]:
        """The nodes that cannot get a replica of an existing partition, only of new partitions.

        They lost the list of the replicas that they had
        (:mod:`quorumlog.replication.group_list`)."""
        ...

    def descriptor_limits(self) -> Mapping[NodeId, int]:
        """The file descriptors for partitions of each node that has a limit."""
        ...

    async def led_groups(self, groups: Sequence[GroupId]) -> LedGroups:
        """The ``groups`` as their leaders see them. 0 is the metadata group.

        All nodes that are up are asked. If a group has no leader, the call waits some seconds for
        an election."""
        ...

    async def replica_states(
        self, groups: Sequence[GroupId] = (), *, may_be_recent: bool = False
    ) -> ReplicaStates:
        """The state of the replicas of ``groups``; without ``groups``, of all groups.

        All nodes that are up are asked, for two seconds at most. With ``may_be_recent``, the result
        may be up to one second old."""
        ...
