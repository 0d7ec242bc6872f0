"""A gRPC caller as a member of a consumer group."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby
from typing import Final

from quorumlog._shared.handlers.defaults import DEFAULT_GRACE_S
from quorumlog.api.reading.topic_reader import ReadServices, TopicReader
from quorumlog.client.client import AsyncClient
from quorumlog.client.groups.relayed import RelayedMember
from quorumlog.errors import AssignmentLost, InvalidArgument
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.topic_id import first_group_of
from quorumlog.server.broker.leader_relay import RETRY_BUDGET_S
from quorumlog.server.gateway.member_stream import MemberStream, postponement_s
from quorumlog.server.gateway.partition_feed import Partition, PartitionFeed, Receipt
from quorumlog.server.metadata.proposer import wait_for_metadata

_COMMIT_S: Final = 1.0


class GroupMember:
    """The ``Membership`` that commits the acknowledged records of its partitions."""

    _feed: PartitionFeed
    """It exists once the member has joined."""

    def __init__(self, client: AsyncClient, stream: MemberStream, services: ReadServices) -> None:
        join = stream.join
        self._member = RelayedMember(
            client, join.topic, join.group, "latest" if join.latest else "earliest"
        )
        self._topic = join.topic
        self._stream = stream
        self._services = services
        self._has_joined = False
        self._has_progress = asyncio.Event()
        self._committing = asyncio.Lock()

    async def serve(self) -> None:
        await self._member.open()
        reader = TopicReader(self._services, self._topic, self._member.topic_id, follow=True)
        self._feed = PartitionFeed(self._stream, reader, self._has_progress.set)
        self._has_joined = True
        self._stream.begin(self._feed.run())
        self._stream.start(self._commit_progress())
        self._stream.start(self._watch_topic())
        while True:
            rebalance = await self._member.next_rebalance()
            numbers = {place.partition for place in rebalance.partitions}
            if rebalance.kind == "assigned":
                await self._take_over(numbers)
            else:
                await self._hand_over(numbers)
            await self._member.finish(rebalance)

    def accept(self, receipts: Sequence[Receipt]) -> None:
        """A commit looks only at the receipts that remain."""
        self._feed.accept(receipts)
        self._has_progress.set()

    def fail(self, receipt: Receipt, failure: pb.JoinGroupRequest.Failure) -> None:
        if not failure.retry_later:
            raise InvalidArgument(
                "a consumer group counts no attempts: set `retry_later`, or handle the record again"
            )
        self._feed.postpone(receipt.partition, receipt.span(failure.id), postponement_s(failure))

    async def leave(self) -> None:
        try:
            if self._has_joined:
                await self._feed.close()
                if self._feed.partitions:
                    await self._commit()
        finally:
            await self._member.close()

    async def _watch_topic(self) -> None:
        """Raise when the topic is deleted. A member without partitions reads nothing that fails."""
        metadata, topic_id = self._services.partitions.metadata, self._member.topic_id

        def is_deleted() -> bool:
            if first_group_of(topic_id) >= metadata.next_group:
                return False  # this node has not applied its creation yet
            return not metadata.has_topic(self._topic) or metadata.topic_id(self._topic) != topic_id

        await wait_for_metadata(metadata, is_deleted, None)
        metadata.partition(self._topic, 0, topic_id)

    async def _take_over(self, numbers: set[int]) -> None:
        topic, metadata = self._topic, self._services.partitions.metadata
        committed = self._member.committed

        def knows_partitions() -> bool:
            return metadata.has_topic(topic) and metadata.partition_count(topic) > max(numbers)

        await wait_for_metadata(metadata, knows_partitions, RETRY_BUDGET_S)
        inherited = self._feed.within_limit({each: committed[each] for each in sorted(numbers)})
        # Ranges that this member will not skip have to end before it sends their records.
        await self._member.store({at: it for at, it in inherited.items() if it != committed[at]})
        self._feed.add(inherited)
        self._stream.send(assignment={"partitions": sorted(self._feed.partitions)})

    async def _hand_over(self, numbers: set[int]) -> None:
        partitions = self._feed.partitions
        revoked = {partitions[number] for number in numbers}
        for partition in revoked:
            self._feed.revoke(partition)
        self._stream.send(assignment={"partitions": sorted(partitions.keys() - numbers)})
        await self._stream.until(lambda: not any(each.pending for each in revoked), DEFAULT_GRACE_S)
        async with self._committing:
            await self._commit()
            for number in numbers:
                del partitions[number]
            self._stream.forget(lambda receipt: receipt.partition in revoked)

    async def _commit_progress(self) -> None:
        while True:
            await self._has_progress.wait()
            await asyncio.sleep(_COMMIT_S)
            self._has_progress.clear()
            async with self._committing:
                await self._commit()

    async def _commit(self) -> None:
        if self._member.is_lost:
            raise AssignmentLost(self._member.group)
        pending: dict[Partition, list[range]] = defaultdict(list)
        receipts = self._stream.unacknowledged
        for receipt, ids in groupby(receipts, receipts.__getitem__):
            pending[receipt.partition] += receipt.spans(list(ids))
        partitions = self._feed.partitions.values()
        await self._member.store({each.number: each.progress(pending[each]) for each in partitions})
