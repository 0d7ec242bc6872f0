"""Runs the tables on this node, and commits the parts of transactions that arrive at its
partitions.

A table is a topic with one partition. Beside each replica of a table, this node runs a
``TableServer``, which keeps the keys in memory. Consumer groups and queues are tables too, and get
further tasks (``groups/``, ``groups/stores/``). Here, a ``RaftGroupId`` is the Raft
group of a partition.

A transaction can write to other topics and tables. Each such write is a *part*, and its partition
is the *target*. A part takes these steps:

1. ``_check_parts`` and ``resolve`` check the target before the transaction commits, and the second
   fixes its topic id.
2. After the commit, the table's leader calls ``deliver`` until that succeeds.
3. The leader of the target calls ``receive``. It stores the revision of the last part together with
   the records, so a repeated delivery appends nothing twice.

The *revision* is the number of the transaction in its table. A topic stores it as a *checkpoint*, a
named number in the partition's replicated state. A target that is a table keeps it in a key.

A table is deleted in two steps. Its leader *seals* it with a command after which no rows are
appended. Each replica that sees the seal then asks the metadata to delete the topic.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence, Set
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from quorumlog._base.ports import Clock, ClockReading
from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.budgets import Account
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import TaskGroup, for_each, shielded
from quorumlog.errors import (
    InvalidArgument,
    InvariantViolation,
    NotFound,
    NotLeader,
    OffsetOutOfRange,
    QuorumlogError,
    Unavailable,
)
from quorumlog.log.format.batch import Draft
from quorumlog.log.key_index.appends import DeletesStreams, plain_tombstones
from quorumlog.log.key_index.reading import is_of_a_store
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.advice import LOST_COMMITS, LOST_FENCE, LOST_LOCKS, LOST_OUTPUTS
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import (
    GROUP_TABLE,
    KAFKA_TRANSACTIONS,
    QUEUE_TABLE,
    SHARED_GROUPS,
    can_have_table,
    check_clients_may_write,
    group_of_table,
    has_consumer_groups,
    is_internal_table,
)
from quorumlog.protocol.topic_config import COMPACT, DELETE
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, first_group_of, topic_id_of
from quorumlog.replication.host import GroupHost
from quorumlog.replication.readiness import TABLE, Backlog
from quorumlog.server.control.loop import ReconcileLoop
from quorumlog.server.metadata.events import Change, PartitionAdded, TopicChanged, TopicRemoved
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.client_state import delivery_checkpoint
from quorumlog.server.partition.key_lookups import after_lookups
from quorumlog.server.partition.leader import Lead, LedPartition
from quorumlog.server.partition.values import (
    At,
    Earliest,
    Fetch,
    Latest,
    OffsetInfo,
    ProduceAck,
    Since,
    Start,
)
from quorumlog.types import Buffer, CheckpointMove, NodeId, RaftGroupId, VersionedRecord

if TYPE_CHECKING:
    from quorumlog._shared.tables.replica import TableReplica
    from quorumlog._shared.tables.server import TableServer
    from quorumlog.server.broker import table_deletion
    from quorumlog.server.groups.ports import Layout
    from quorumlog.server.groups.queue_server import QueueServer
    from quorumlog.server.groups.read_ahead import ReadAhead
    from quorumlog.server.groups.stores.moving import Arrival, AskSharedTable
    from quorumlog.server.groups.stores.shared import SharedGroups
    from quorumlog.server.groups.stores.store import GroupStore
    from quorumlog.server.partition.table_log import PartitionTableLog

_log = get_logger(__name__)

_STREAMS_S: Final = 2.0
"""A partition that does not answer within this time must not keep a transaction from committing."""
_OPEN_RETRY_S: Final = 0.2
_CHECK_S: Final = 1.0
"""How soon a table is loaded again after its replica was reopened, if no call needs it."""

Send = Callable[[pb.DeliverRequest], Awaitable[None]]
FetchFromLeader = Callable[[str, int, int, int, float, TopicId], Awaitable[Fetch]]
"""Takes topic, partition, offset, max_bytes, max_wait_s and topic_id."""
FindAtLeader = Callable[[str, int, Start, TopicId], Awaitable[OffsetInfo]]
FirstOfKey = Callable[[str, int, bytes, int, TopicId], Awaitable[VersionedRecord | None]]
Coordinate = Callable[["TableReplica"], Coroutine[Any, Any, None]]
"""Returns the duty for a replica of the table of Kafka's transactional ids."""


class _Open(NamedTuple):
    """A table that runs on this node, and the tasks that end when it is closed."""

    log: "PartitionTableLog"
    server: "TableServer"
    tasks: "list[asyncio.Task[None]]"


class NodeTables:
    """The servers of all tables of which this node has a replica.

    Followers run a server too, so that they can take over at once. For those servers, this class is
    also the way to other topics (:class:`~quorumlog.server.groups.ports.Topics`).
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        clock: Clock,
        known_metadata: MetadataState,
        metadata: Callable[[], MetadataState],
        hosted: Lead,
        lead: Lead,
        append_moving: Callable[
            [LedPartition, Draft, CheckpointMove], "asyncio.Future[ProduceAck]"
        ],
        propose: "table_deletion.Propose",
    ) -> None:
        """
        Args:
            lead: returns a partition that this node leads, or raises NotLeader.
            metadata: returns ``known_metadata``, or raises Unavailable if that may be old.
            hosted: like ``lead``, but also finds a partition that this node does not lead.
            append_moving: appends records, and moves a checkpoint together with them.
            propose: applies a command of the metadata.
        """
        self._node_id = node_id
        self._host = host
        self._clock = clock
        self._known_metadata = known_metadata
        self._metadata = metadata
        self._hosted = hosted
        self._lead = lead
        self._append_moving = append_moving
        self._propose = propose
        self._deleting: set[RaftGroupId] = set()
        self._send: Send | None = None
        self._fetch: FetchFromLeader | None = None
        self._find: FindAtLeader | None = None
        self._first_of_key: FirstOfKey | None = None
        self._loop = ReconcileLoop(idleness=host.idleness)
        self._tasks: TaskGroup | None = None
        self._open: dict[RaftGroupId, _Open] = {}
        self._queues: dict[TableServer, QueueServer] = {}
        self._queue_caches = Account(host.budgets.queue_cache_bytes)
        self._read_ahead: ReadAhead | None = None
        self._arrivals: dict[TableServer, Arrival] = {}
        self._shared: SharedGroups | None = None
        self._ask_shared: AskSharedTable | None = None
        self._audit_expiry: Callable[[str], None] | None = None
        self._coordinate: Coordinate | None = None
        self._expiry: asyncio.Task[None] | None = None
        self._expiry_after_s = 0
        self._have_topics_changed = False
        known_metadata.on_change(self._metadata_changed)
        host.readiness.add_derived_state(self._backlog_of)

    def _backlog_of(self, group: RaftGroupId) -> Backlog | None:
        metadata, replica = self._known_metadata, self._host.replicas[group]
        known, end = self._open.get(group), replica.high_watermark.value
        if known is not None and known.log.replica is replica:
            table = known.server.replica
            return Backlog(TABLE, table.state.end, end, table.failure)
        partition = metadata.group(group)
        if partition is None or self._node_id not in partition.holders:
            return None
        return Backlog(TABLE, 0, end) if metadata.topic_of(group).config.table else None

    def _metadata_changed(self, change: Change) -> None:
        self._have_topics_changed |= isinstance(
            change, TopicChanged | TopicRemoved | PartitionAdded
        )
        self._loop.trigger()

    async def run(
        self,
        send: Send,
        fetch: FetchFromLeader,
        find: FindAtLeader,
        first_of_key: FirstOfKey,
        ask_shared: "AskSharedTable",
        audit_expiry: Callable[[str], None],
        coordinate: Coordinate,
    ) -> None:
        """Run the tables until this is cancelled. ``send`` calls :meth:`receive` at the leader of
        the parts' target. The next three read from the leader of a partition, for consumer
        groups and queues. ``ask_shared`` calls the leader of the shared table of groups, and
        ``audit_expiry`` gets the table of each group that has expired. The Table service passes
        them all, and runs this for the node's life."""
        self._ask_shared = ask_shared
        self._audit_expiry = audit_expiry
        self._coordinate = coordinate
        self._send, self._fetch, self._find = send, fetch, find
        self._first_of_key = first_of_key
        async with TaskGroup() as self._tasks:
            try:
                self._loop.trigger()
                await self._loop.run(self)
            finally:
                self._tasks = None

    async def do_due_work(self) -> None:
        """Let each table with an open replica expire its keys and leases now. The node of a
        ``file:`` directory calls this before it stops."""
        for group, name in self.names().items():
            if group in self._host.replicas:
                with suppress(QuorumlogError):  # its server logs a lasting failure
                    await self.table(name, ANY_TOPIC).do_due_work()

    def has_delivered_all(self) -> bool:
        """Whether it is known that no table with an open replica has parts of transactions that
        their targets lack. If so, the next node of a ``file:`` directory may open its partitions
        late."""
        if self._known_metadata.has_topic(KAFKA_TRANSACTIONS):
            return False  # it may have transactions to end in any partition
        for group in self.names().keys() & self._host.replicas.keys():
            server = self.server_of(group)
            if server is None or not server.replica.term:
                return False
            if server.replica.state.parts.keys() - server.replica.courier.delivered:
                return False
        return True

    def names(self) -> dict[RaftGroupId, str]:
        """The tables of which this node holds a replica."""
        return {
            topic.partitions[0].group: topic.name
            for topic in self._known_metadata.topics()
            if topic.config.table and self._node_id in topic.partitions[0].holders
        }

    async def reconcile(self) -> float | None:
        """Start and stop servers to match the open replicas, and delete sealed tables. Returns the
        seconds until the next call, or None if only a change of the metadata needs one."""
        self._announce_topics()
        names = self.names()
        for group, known in list(self._open.items()):
            if self._host.replicas.get(group) is not known.log.replica:
                self._close(group)
            elif known.log.is_sealed and group in names and group not in self._deleting:
                self._delete_sealed(names[group], group)
            elif known.server.replica.state.end < known.log.end:
                known.log.replica.readiness.check()
        self._follow_expiry_setting()
        next_s = _CHECK_S if names or self._open else None
        for group, name in names.items():
            if group not in self._open:
                try:
                    self.table(name, ANY_TOPIC)
                except Unavailable:
                    next_s = _OPEN_RETRY_S
        return next_s

    def _announce_topics(self) -> None:
        """Wake the groups and queues with members, which may read a topic that has changed."""
        if self._have_topics_changed:
            self._have_topics_changed = False
            for known in self._open.values():
                replica = known.server.replica
                if replica.term and replica.state.leases:
                    replica.wake_duties()

    def _follow_expiry_setting(self) -> None:
        after_s = self._known_metadata.settings.expire_groups_after_s
        if after_s == self._expiry_after_s or self._tasks is None or self._audit_expiry is None:
            return
        from quorumlog.server.groups.stores.expiry import GroupExpiry

        self._expiry_after_s = after_s
        if self._expiry is not None:
            self._expiry.cancel()
        if after_s:
            expiry = GroupExpiry(after_s, self, self._known_metadata, self._audit_expiry)
            self._expiry = self._tasks.create_task(expiry.run())

    def _delete_sealed(self, name: str, group: RaftGroupId) -> None:
        from quorumlog.server.broker import table_deletion

        if self._tasks is not None:
            self._deleting.add(group)
            deleting = table_deletion.delete_sealed(name, group, self._propose)
            self._open[group].tasks.append(self._tasks.create_task(deleting))

    async def seal(self, name: str, topic_id: TopicId) -> None:
        """Begin the deletion of a table that this node leads. Raises what :meth:`table` and
        :func:`table_deletion.seal` raise."""
        from quorumlog.server.broker import table_deletion

        replica = self.table(name, topic_id).replica
        log = self._open[self._metadata().partition(name, 0).group].log
        await table_deletion.seal(name, replica, log)

    def table(self, name: str, topic_id: TopicId) -> "TableServer":
        """The server of this node's replica.

        Raises:
            UnknownTopic, TopicRecreated, NotLeader, Unavailable
            InvalidArgument: the topic is not a table.
        """
        if not self._metadata().topic(name).config.table:
            raise _no_table(name, "use another name")
        partition = self._hosted(name, 0, topic_id)
        known = self._open.get(partition.group)
        if known is not None and known.log.replica is partition.replica:
            return known.server
        if self._tasks is None or not partition.replica.takes_part:
            raise NotLeader("this node's replica of the table is not open")
        if known is not None:
            self._close(partition.group)
        return self._start_server(name, partition, self._tasks)

    async def served(self, name: str, topic_id: TopicId) -> "TableServer":
        """As :meth:`table`, for a call. A group first has to get its keys from the shared table."""
        server = self.table(name, topic_id)
        arrival = self._arrivals.get(server)
        if arrival is not None:
            await arrival.complete()
        return server

    def shared(self, server: "TableServer") -> "SharedGroups":
        """The groups in ``server``, which must be that of the shared table."""
        if self._shared is None or self._shared.server is not server:
            from quorumlog.server.groups.stores.shared import SharedGroups

            self._shared = SharedGroups(server, self._known_metadata)
        return self._shared

    def group_store(self, name: str, server: "TableServer", group: str) -> "GroupStore":
        """The store of ``group`` in the table ``name``, which ``server`` serves."""
        from quorumlog.server.groups.stores.store import GroupStore

        if name == SHARED_GROUPS:
            return self.shared(server).group(group)
        return GroupStore(server, group, name)

    def group_stores(self, name: str, server: "TableServer") -> "Iterable[GroupStore]":
        """The stores of all consumer groups and queues in the table ``name``. The table may change
        between two of them."""
        if name == SHARED_GROUPS:
            return self.shared(server).groups()
        group = group_of_table(name)
        return [] if group is None else [self.group_store(name, server, group)]

    def _start_server(self, name: str, partition: LedPartition, tasks: TaskGroup) -> "TableServer":
        # Imported here, because many programs with a directory use no table, and fewer a group.
        from quorumlog._shared.tables.clock import Writers
        from quorumlog._shared.tables.server import TableServer
        from quorumlog.server.partition.table_log import PartitionTableLog

        log = PartitionTableLog(partition, self._known_metadata.cluster_id)
        writers = Writers(_writer_of(self._node_id), self._reading_of)
        guard = partial(self._check_loss_guards, name)
        server = TableServer(name, partition.group, log, self, self._clock, writers, guard)
        server.check_parts = self._check_parts
        duties = [server.run()]
        if has_consumer_groups(name):
            from quorumlog.server.groups.position_check import PositionCheck

            stores = partial(self.group_stores, name, server)
            duties.append(PositionCheck(name, server.replica, stores, self).run())
        if name.startswith(GROUP_TABLE):
            from quorumlog.server.groups.assignor import Assignor

            [store] = self.group_stores(name, server)
            duties.append(Assignor(store, self).run())
            if (arrival := self._arrival_of(store, partition.group)) is not None:
                self._arrivals[server] = arrival
                duties.append(arrival.run())
        elif name == KAFKA_TRANSACTIONS and self._coordinate is not None:
            duties.append(self._coordinate(server.replica))
        elif name.startswith(QUEUE_TABLE):
            from quorumlog.server.groups.queue_server import QueueServer
            from quorumlog.server.groups.read_ahead import ReadAhead

            if self._read_ahead is None:
                self._read_ahead = ReadAhead(self._host.budgets.queue_read_ahead_bytes)
            [store] = self.group_stores(name, server)
            queue = QueueServer(store, self, self._clock, self._queue_caches, self._read_ahead)
            self._queues[server] = queue
            duties.append(queue.run())
        if len(duties) > 1:
            log.watch(server.replica.log_changed)
        self._open[partition.group] = _Open(log, server, [*map(tasks.create_task, duties)])
        return server

    def _check_loss_guards(self, table: str, command: pb.Command) -> None:
        """Raise UnreviewedLoss if ``command`` relies on state that a recovery may have lost."""
        check, transaction = self._known_metadata.check_loss_guard, command.transaction
        if command.grant.lock:
            check(table, LOST_LOCKS)
        if transaction.fencing_token:
            check(table, LOST_FENCE)
        if transaction.parts:
            check(table, LOST_COMMITS)
            for part in transaction.parts[:]:
                check(part.topic, LOST_OUTPUTS)

    def _arrival_of(self, store: "GroupStore", raft_group: RaftGroupId) -> "Arrival | None":
        """The move of a consumer group into its table, or None if it has never been shared."""
        metadata = self._known_metadata
        if self._ask_shared is None or not (
            metadata.has_topic(SHARED_GROUPS) and can_have_table(store.group)
        ):
            return None
        from quorumlog.server.groups.stores.moving import Arrival

        return Arrival(store, raft_group, metadata, self._ask_shared)

    def _reading_of(self, writer: int) -> ClockReading | None:
        """The last reading of the clock of the node that tables know as ``writer``, if there is
        one."""
        readings = self._host.clock_readings.items()
        return next((reading for node, reading in readings if _writer_of(node) == writer), None)

    def _close(self, group: RaftGroupId) -> None:
        known = self._open.pop(group)
        known.log.unwatch()
        self._deleting.discard(group)
        self._queues.pop(known.server, None)
        self._arrivals.pop(known.server, None)
        if self._shared is not None and self._shared.server is known.server:
            self._shared = None
        for task in known.tasks:
            task.cancel()

    def server_of(self, group: RaftGroupId) -> "TableServer | None":
        """The server of the replica of ``group``, if that is an open table."""
        known = self._open.get(group)
        return None if known is None else known.server

    def queue_of(self, table: "TableServer") -> "QueueServer":
        """The server of the queue that ``table`` stores. Raises InvalidArgument if it stores
        none."""
        if table not in self._queues:
            raise InvalidArgument(f"the name of a queue's table must begin with {QUEUE_TABLE!r}")
        return self._queues[table]

    # -- the topics of groups ------------------------------------------------------------------

    def layout(self, topic: str) -> "Layout | None":
        """The first Raft group and the number of partitions of ``topic``, or None if it does not
        exist."""
        metadata = self._metadata()
        if not metadata.has_topic(topic):
            return None
        # Not at the top, because only a node with groups or queues needs it.
        from quorumlog.server.groups.ports import Layout

        is_cleaned = metadata.topic(topic).config.cleanup != DELETE
        number = metadata.partition(topic, 0).group
        return Layout(number, metadata.partition_count(topic), is_cleaned)

    def is_deleted(self, number: int) -> bool:
        """Whether the Raft group ``number`` existed and is gone. A higher number than this node
        knows may belong to a new topic."""
        metadata = self._metadata()
        return number < metadata.next_group and metadata.group(RaftGroupId(number)) is None

    def present_name(self, source: Source) -> str | None:
        """The name that the topic of ``source`` has now, which an undeletion can change. None if
        the topic is purged."""
        metadata, group = self._metadata(), RaftGroupId(source.number)
        if metadata.is_kept(group):
            raise NotFound(
                f"topic {source.topic!r} is deleted, but kept: its dead letters wait for "
                "`quorumlog topic undelete` or `quorumlog topic purge`"
            )
        if group >= metadata.next_group:
            raise Unavailable(f"this node does not know topic {source.topic!r} yet")
        return None if self.is_deleted(group) else metadata.topic_of(group).name

    async def fetch(self, source: Source, offset: int, max_bytes: int, wait_s: float) -> Buffer:
        if self._fetch is None:
            raise Unavailable("the server has not started yet")
        topic_id = topic_id_of(self._metadata().cluster_id, source.number)
        found = await self._fetch(
            source.topic, source.partition, offset, max_bytes, wait_s, topic_id
        )
        return found.without_holes(offset)

    async def find_offset(self, source: Source, timestamp_ms: int | None) -> int:
        start = Latest() if timestamp_ms is None else Since(timestamp_ms)
        return (await self._find_in(source, start)).offset

    async def find_start(self, source: Source) -> tuple[int, Sequence[range]]:
        found = await self._find_in(source, Earliest())
        return found.offset, found.lost

    async def has_offset(self, source: Source, offset: int) -> bool:
        try:
            await self._find_in(source, At(offset))
        except OffsetOutOfRange:
            return False
        return True

    async def is_deleted_event(self, topic: str, partition: int, key: bytes, offset: int) -> bool:
        # Not at the top, because only a redrive needs it.
        from quorumlog.protocol.deleted_events import can_delete_events, is_deleted_event

        if self._first_of_key is None:
            raise Unavailable("the server has not started yet")
        metadata = self._metadata()
        known = metadata.topic(topic)
        if not can_delete_events(known.config) or partition >= len(known.partitions):
            return False
        topic_id = metadata.topic_id(topic)
        following = await self._first_of_key(topic, partition, key, offset, topic_id)
        source = Source(topic, known.partitions[0].group, partition)

        async def find_start() -> int:
            return (await self._find_in(source, Earliest())).offset

        return await is_deleted_event(offset, following, find_start)

    async def _find_in(self, source: Source, start: Start) -> OffsetInfo:
        if self._find is None:
            raise Unavailable("the server has not started yet")
        topic_id = topic_id_of(self._metadata().cluster_id, source.number)
        return await self._find(source.topic, source.partition, start, topic_id)

    # -- parts of transactions -----------------------------------------------------------------

    def resolve(self, part: pb.Part) -> None:
        """Check that the target of ``part`` exists and is of the right kind, and set its
        topic id."""
        check_clients_may_write(part.topic)
        metadata = self._metadata()
        if part.topic_id and first_group_of(TopicId(part.topic_id)) >= metadata.next_group:
            raise Unavailable(f"this node does not know topic {part.topic!r} yet")
        metadata.partition(part.topic, part.partition, TopicId(part.topic_id))
        self._check_kind(part)
        part.topic_id = metadata.topic_id(part.topic)

    async def _check_parts(self, parts: Sequence[pb.Part]) -> DeletesStreams | None:
        """The refusal of a tombstone for the stream of an event store, if its leader tells."""
        streams: list[bytes] = []

        async def check(topic: str, key: bytes) -> None:
            if not streams and await self._is_stream(topic, key):
                streams.append(key)

        try:
            for part in filter(self._may_delete_streams, parts):
                keys = dict.fromkeys(each.key for each in plain_tombstones(_draft_of([part])))
                async with asyncio.timeout(_STREAMS_S):
                    await for_each(keys, partial(check, part.topic))
        except InvariantViolation:
            raise
        except (QuorumlogError, TimeoutError):
            pass  # `receive` protects the streams
        return DeletesStreams.of(streams) if streams else None

    def _may_delete_streams(self, part: pb.Part) -> bool:
        """An event store is in partition 0 of a topic with a key index."""
        if part.partition or not self._known_metadata.has_topic(part.topic):
            return False
        config = self._known_metadata.topic(part.topic).config
        may_be_store = config.key_index and config.cleanup != COMPACT
        return may_be_store and not all(record.HasField("value") for record in part.records)

    async def _is_stream(self, topic: str, key: bytes) -> bool:
        """Whether the oldest record of ``key`` that has a value is an event."""
        if self._first_of_key is None:
            raise Unavailable("the server has not started yet")
        topic_id = self._metadata().topic_id(topic)
        first = await self._first_of_key(topic, 0, key, 0, topic_id)
        if first is not None and first.value is None:
            first = await self._first_of_key(topic, 0, key, first.offset + 1, topic_id)
        return first is not None and first.value is not None and is_of_a_store(first)

    def _check_kind(self, part: pb.Part) -> None:
        if self._metadata().topic(part.topic).config.table != bool(part.changes):
            if part.changes:
                raise _no_table(part.topic, "append records to it")
            raise InvalidArgument(f"topic {part.topic!r} is a table: put keys into it")

    async def deliver(self, request: pb.DeliverRequest) -> bool:
        """Send committed parts to the leader of their target. Returns False if the target is
        deleted."""
        metadata = self._metadata()
        first = request.parts[0]
        # By the group, because a cluster that is restored from a backup has other topic ids.
        group = first_group_of(TopicId(first.topic_id))
        if group >= metadata.next_group or self._send is None:
            raise Unavailable(f"this node does not know topic {first.topic!r} yet")
        if self.is_deleted(group):
            return False
        # A restored table may give out revisions again that the target has seen. So the source
        # also names the cluster that has committed the parts: the upper half of their topic id.
        request.source += first.topic_id - group
        first.topic = metadata.topic_of(group).name  # it may be back under another name
        first.topic_id = metadata.topic_id(first.topic)
        await self._send(request)
        return True

    async def receive(self, request: pb.DeliverRequest) -> None:
        """Commit the parts that their target does not have yet. The first one names the target.

        Raises what :meth:`table` and :meth:`WriteBroker.produce` raise.
        """
        first = request.parts[0]
        self._lead(first.topic, first.partition, TopicId(first.topic_id))
        self._check_kind(first)
        if first.changes:
            server = await self.served(first.topic, TopicId(first.topic_id))
            await server.deliver(request)
            return
        # A key can have become a stream since the commit. The transaction can no longer be refused,
        # and its tombstone must neither delete the events nor hold up the later records.
        streams: set[bytes] = set()
        while True:
            try:
                outcome = await after_lookups(partial(self._append_parts, request, streams))
                break
            except DeletesStreams as error:
                streams |= error.streams
        if outcome is not None:
            if streams:
                _log.error("transaction_tombstones_dropped", topic=first.topic, keys=len(streams))
            await shielded(outcome)

    def _append_parts(
        self, request: pb.DeliverRequest, streams: Set[bytes]
    ) -> "asyncio.Future[Any] | None":
        """Append the records that their topic does not have yet, except for the plain tombstones of
        ``streams``. None: all are committed."""
        first = request.parts[0]
        led = self._lead(first.topic, first.partition, TopicId(first.topic_id))
        name = delivery_checkpoint(request.source)
        last = request.revisions[-1]
        # The latest state includes appends that are not committed yet.
        delivered = led.machine.latest_client_state.checkpoints.get(name, 0)
        numbered = zip(request.revisions, request.parts, strict=True)
        if new := [part for revision, part in numbered if revision > delivered and part.records]:
            draft = _draft_of(new)
            if streams:
                dropped = {each.delta for each in plain_tombstones(draft) if each.key in streams}
                if len(dropped) == draft.record_count:
                    return led.move_checkpoint(name, last)
                draft = _draft_of(new, dropped)
            return self._append_moving(led, draft, CheckpointMove(name, delivered, last))
        if led.machine.client_state.checkpoints.get(name, 0) < last:
            raise Unavailable("the records of the transaction are appended, but not committed yet")
        return None


def _draft_of(parts: Iterable[pb.Part], omitted: Iterable[int] = ()) -> Draft:
    """One batch of the records of ``parts``, without those at the positions ``omitted``."""
    from quorumlog._shared.tables._pb import stored_pb2 as stored  # only with tables

    body = stored.Records()
    for part in parts:
        body.records.MergeFrom(part.records)
    for position in sorted(omitted, reverse=True):
        del body.records[position]
    body.DiscardUnknownFields()
    return Draft.of(body.SerializeToString(deterministic=True), len(body.records))


def _no_table(name: str, advice: str) -> InvalidArgument:
    """Nodes of release 0.1 created an ordinary topic if a client of 0.2 asked for a table."""
    if is_internal_table(name):
        advice = "quorumlog needs a table of this name"
    delete = command_line("quorumlog topic delete {}", name)
    alter = command_line("quorumlog topic alter {} --table on", name)
    return InvalidArgument(
        f"topic {name!r} is not a table: {advice}. If the topic has no records that you need, "
        f"delete it with `{delete}`, and the next write creates the table. "
        f"If it was a table before release 0.1 ran, use `{alter}`"
    )


def _writer_of(node: NodeId) -> int:
    """The short number by which the records of a table name the node that wrote them."""
    return zlib.crc32(node.encode())
