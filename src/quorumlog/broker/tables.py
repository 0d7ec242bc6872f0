"""The tables on this node, and the parts of transactions that arrive at its partitions."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.partition.client_state import delivery_checkpoint
from quorumlog.broker.partition.leader import Lead, LedPartition
from quorumlog.broker.partition.table_log import PartitionTableLog
from quorumlog.broker.port import ProduceAck
from quorumlog.broker.reconcilers.loop import ReconcileLoop
from quorumlog.broker.topic_id import ANY_TOPIC, TopicId, first_group_of
from quorumlog.errors import InvalidArgument, NotLeader, Unavailable
from quorumlog.log.batch import Draft
from quorumlog.log.records import encode_body
from quorumlog.ports import Clock
from quorumlog.replication.host import GroupHost
from quorumlog.tables._pb import table_pb2 as pb
from quorumlog.tables.server import TableServer
from quorumlog.types import MAX_BATCH_BYTES, CheckpointMove, GroupId, NodeId, RecordData

_OPEN_RETRY_S: Final = 0.2
_CHECK_S: Final = 1.0
"""How soon a table is loaded again after its replica was reopened, if no call needs it."""

Send = Callable[[pb.DeliverRequest], Awaitable[None]]


class NodeTables:
    """Runs a :class:`TableServer` for each replica of a table, so that a follower can take over at
    once. Implements :class:`~quorumlog.tables.ports.Targets` for them."""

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
    ) -> None:
        """
        Args:
            metadata: returns ``known_metadata``, or raises Unavailable if that may be old.
            hosted: like ``lead``, but also finds a partition that this node does not lead.
            append_moving: appends records, and moves a checkpoint together with them.
        """
        self._node_id = node_id
        self._host = host
        self._clock = clock
        self._known_metadata = known_metadata
        self._metadata = metadata
        self._hosted = hosted
        self._lead = lead
        self._append_moving = append_moving
        self._send: Send | None = None
        self._loop = ReconcileLoop()
        self._tasks: asyncio.TaskGroup | None = None
        self._open: dict[GroupId, tuple[PartitionTableLog, TableServer, asyncio.Task[None]]] = {}
        known_metadata.on_change(lambda change: self._loop.trigger())

    async def run(self, send: Send) -> None:
        """Run the tables until this is cancelled. ``send`` calls :meth:`receive` at the leader of
        the parts' target."""
        self._send = send
        async with asyncio.TaskGroup() as self._tasks:
            try:
                self._loop.trigger()
                await self._loop.run(self)
            finally:
                self._tasks = None

    async def reconcile(self) -> float | None:
        names = {
            partition.group: topic.name
            for topic in self._known_metadata.topics()
            if topic.config.table and self._node_id in (partition := topic.partitions[0]).holders
        }
        for group, (log, _, task) in list(self._open.items()):
            if self._host.replicas.get(group) is not log.replica:
                del self._open[group]
                task.cancel()
        next_s = _CHECK_S if names or self._open else None
        for group, name in names.items():
            if group not in self._open:
                try:
                    self.table(name, ANY_TOPIC)
                except Unavailable:
                    next_s = _OPEN_RETRY_S
        return next_s

    def table(self, name: str, topic_id: TopicId) -> TableServer:
        """The server of this node's replica.

        Raises:
            UnknownTopic, TopicRecreated, NotLeader, Unavailable
            InvalidArgument: the topic is not a table.
        """
        if not self._metadata().topic(name).config.table:
            raise InvalidArgument(
                f"topic {name!r} is not a table: use another name, or create the table with "
                "`quorumlog topic create NAME --table on`"
            )
        partition = self._hosted(name, 0, topic_id)
        known = self._open.get(partition.group)
        if known is not None and known[0].replica is partition.replica:
            return known[1]
        if self._tasks is None or not partition.replica.takes_part:
            raise NotLeader("this node's replica of the table is not open")
        if known is not None:
            known[2].cancel()
        log = PartitionTableLog(partition, self._host.report_damage)
        server = TableServer(name, partition.group, log, self, self._clock)
        self._open[partition.group] = log, server, self._tasks.create_task(server.run())
        return server

    # -- parts of transactions -----------------------------------------------------------------

    def resolve(self, part: pb.Part) -> None:
        metadata = self._metadata()
        if part.topic_id and first_group_of(TopicId(part.topic_id)) >= metadata.next_group:
            raise Unavailable(f"this node does not know topic {part.topic!r} yet")
        metadata.partition(part.topic, part.partition, TopicId(part.topic_id))
        self._check_kind(part)
        part.topic_id = metadata.topic_id(part.topic)

    def _check_kind(self, part: pb.Part) -> None:
        if self._metadata().topic(part.topic).config.table != bool(part.changes):
            raise InvalidArgument(
                f"topic {part.topic!r} is not a table: append records to it"
                if part.changes
                else f"topic {part.topic!r} is a table: put keys into it"
            )

    async def deliver(self, request: pb.DeliverRequest) -> bool:
        metadata, first = self._metadata(), request.parts[0]
        # By the group, because a cluster that is restored from a backup has other topic ids.
        group = first_group_of(TopicId(first.topic_id))
        if group >= metadata.next_group or self._send is None:
            raise Unavailable(f"this node does not know topic {first.topic!r} yet")
        if metadata.group(group) is None:
            return False
        # A restored table may give out revisions again that the target has seen. So the source
        # also names the cluster that has committed the parts: the upper half of their topic id.
        request.source += first.topic_id - group
        first.topic_id = metadata.topic_id(first.topic)
        await self._send(request)
        return True

    async def receive(self, request: pb.DeliverRequest) -> None:
        """Commit the parts that their target does not have yet. The first one names the target.

        Raises what :meth:`table` and :meth:`BrokerPort.produce` raise.
        """
        first = request.parts[0]
        led = self._lead(first.topic, first.partition, TopicId(first.topic_id))
        self._check_kind(first)
        if first.changes:
            await self.table(first.topic, TopicId(first.topic_id)).deliver(request)
            return
        name, last = delivery_checkpoint(request.source), request.revisions[-1]
        has = led.machine.latest_client_state.checkpoints.get(name, 0)
        records = [
            _record_data(record)
            for revision, part in zip(request.revisions, request.parts, strict=True)
            for record in part.records
            if revision > has
        ]
        if records:
            draft = Draft.of(encode_body(records, MAX_BATCH_BYTES), len(records))
            await asyncio.shield(self._append_moving(led, draft, CheckpointMove(name, has, last)))
        elif led.machine.client_state.checkpoints.get(name, 0) < last:
            raise Unavailable("the records of the transaction are appended, but not committed yet")


def _record_data(record: pb.Record) -> RecordData:
    return RecordData(
        record.value if record.HasField("value") else None,
        record.key if record.HasField("key") else None,
        dict(sorted(record.headers.items())),
    )
