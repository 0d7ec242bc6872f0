"""What the calls of operators do to replicas, beyond a change of the metadata."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from quorumlog.errors import InvalidArgument, OffsetOutOfRange, OutcomeUnknown, Unavailable
from quorumlog.protocol.advice import SLOW_COMMIT
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.broker.roles.replicas import (
    COMMIT_TIMEOUT_S,
    ReplicaBroker,
    held_back,
    is_a_table,
)
from quorumlog.server.cleaning.retention import log_deletion
from quorumlog.server.metadata.state import names_of
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.protocol._pb.peer_pb2 import AcceptLossRequest
    from quorumlog.replication.catch_up.clean_points import CleanPoints
    from quorumlog.server.control.placement.balance import Plan
    from quorumlog.server.partition.bucket.reader import BucketReader
    from quorumlog.server.status.reports.copies import Copy
    from quorumlog.server.tiering.object_check import ObjectCheck

_TRANSFER_TIMEOUT_S = 5.0


class AdminBroker(ReplicaBroker, StatusBroker):
    """Trims, erases, checks and recovers partitions, and moves their leaders."""

    @property
    def object_check(self) -> "ObjectCheck":
        return self._controller.object_check

    @property
    def clean_points(self) -> "CleanPoints":
        return self._host.clean_points

    @property
    def bucket_reader(self) -> "BucketReader":
        return self._controller.bucket_reader

    def hurry_erasure(self, group: RaftGroupId, offset: int) -> bool:
        """See ``UploadReconciler.hurry_erasure``."""
        return self._controller.hurry_erasure(group, offset)

    async def copies_on(self, node: NodeId, groups: Sequence[RaftGroupId]) -> "Sequence[Copy]":
        """What ``node`` has of ``groups``. Raises the error of the call."""
        return await self._controller.survey.copies_on(node, groups)

    async def accept_loss_on(self, node: NodeId, request: "AcceptLossRequest") -> None:
        """Let ``node`` give up lost batches of its replica. Raises the error of the call."""
        await self._controller.accept_loss_on(node, request)

    async def plan_balance(self) -> "Plan":
        self._controller.check_is_member()
        return await self._controller.balance.plan()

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
            Unavailable: a transaction that begins before ``offset`` is still open.
            OutcomeUnknown: the records may still be deleted. The call can be repeated.
        """
        led = self.led(topic, partition, topic_id)
        known = self._metadata.topic_of(led.group)
        if known.config.table:
            raise is_a_table(known, "trimmed")
        if offset > led.readable[1]:
            # A deposed leader that does not know of its successor may know an old end of the log.
            await led.read_barrier()
        start, end = led.readable
        if offset > led.replica.high_watermark.value:
            raise OffsetOutOfRange(offset, start, end)
        if offset > end:
            raise held_back(topic, partition, end)
        if offset > start:
            draft = led.machine.start_draft(offset, free_index=0)
            try:
                async with asyncio.timeout(COMMIT_TIMEOUT_S):
                    await led.append(draft, uses_reserve=True)
            except TimeoutError:
                raise OutcomeUnknown(
                    f"the deletion was not committed within {COMMIT_TIMEOUT_S:g} s: {SLOW_COMMIT}"
                ) from None
            losses = led.machine.client_state.lost_offsets
            log_deletion(f"{topic}/{partition}", led.group, range(start, offset), losses, "trim")
            self._controller.retention_loop.trigger()
        return led.readable[0]

    async def transfer_leadership(
        self,
        topic: str,
        partition: int,
        target: NodeId | None,
        topic_id: TopicId = ANY_TOPIC,
    ) -> NodeId:
        """Transfer the leadership to ``target``, or to the first suitable replica, and return the
        new leader.

        Raises:
            NotLeader: this node is not the leader.
            InvalidArgument: the target has no replica.
            Unavailable: the target is loading, or did not take over within 5 s. This node remains
                the leader.
        """
        info = self.metadata.partition(topic, partition, topic_id)
        replica = self._leading(info)
        voters = replica.core.members.voters
        order = [*(node for node in info.target if node in voters), *voters]
        others = [node for node in dict.fromkeys(order) if node != self.node_id]
        chosen = target or next(iter(self._suitable_first(replica, others)), None)
        if chosen is None or chosen not in (*voters, *info.target):
            raise InvalidArgument(
                f"{self._name_of(chosen)} has no replica of {topic}/{partition}; its replicas are "
                f"on {names_of(self._metadata, voters)}"
            )
        if chosen == self.node_id:
            return self.node_id
        if chosen not in voters or not replica.may_succeed(chosen):  # a new one votes when loaded
            # At once, so that the client waits by its retries, and has this reason at its timeout.
            raise Unavailable(
                f"{self._name_of(chosen)} cannot take over the leadership of {topic}/{partition} "
                "while its replica is loading: `quorumlog cluster status` shows how far it is"
            )
        try:
            async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                await replica.transfer_when_ready(chosen)
        except TimeoutError:
            raise Unavailable(
                f"{self._name_of(chosen)} did not take over the leadership in time: check "
                "that the node is up and its replica has caught up"
            ) from None
        return chosen

    def _name_of(self, node: NodeId | None) -> str:
        return "no other node" if node is None else names_of(self._metadata, [node])

    def _suitable_first(self, replica: Replica, nodes: list[NodeId]) -> list[NodeId]:
        """The voters ``nodes``, sorted: first those that are up and answer, then those that may
        lead, then those that are ready.
        """
        alive = set(self.alive_nodes())

        def drawbacks(node: NodeId) -> tuple[bool, bool, bool]:
            is_up = node in alive and replica.answers(node)
            return not is_up, not self._metadata.may_lead(node), replica.is_loading_on(node)

        return sorted(nodes, key=drawbacks)
