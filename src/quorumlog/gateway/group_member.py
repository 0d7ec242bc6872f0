"""A gRPC caller as a member of a consumer group."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.api.reading.plain_records import PlainRecords
from quorumlog.api.reading.topic_reader import ReadServices, TopicReader
from quorumlog.broker.leader_relay import RETRY_BUDGET_S
from quorumlog.broker.response_memory import Hold
from quorumlog.client.client import AsyncClient
from quorumlog.client.groups.relayed import RelayedMember
from quorumlog.errors import AssignmentLost, InvalidArgument
from quorumlog.gateway.member_stream import MemberStream
from quorumlog.handlers.defaults import DEFAULT_RECORD_GRACE_S
from quorumlog.metadata.proposer import wait_for_metadata
from quorumlog.partition.values import At
from quorumlog.protocol._pb import plain_pb2 as pb

_COMMIT_S: Final = 1.0


@dataclass(slots=True, eq=False)
class _Partition:
    """One assignment of a partition. If it moves away and back, old receipts do not count.

    Attributes:
        next_offset: after the records that were sent.
    """

    next_offset: int


class _Receipt(NamedTuple):
    """It is the same for all records of a response."""

    partition: _Partition
    first_id: int
    offsets: Sequence[int]


class GroupMember:
    """The ``Membership`` that commits each partition up to its first unacknowledged record."""

    def __init__(self, client: AsyncClient, stream: MemberStream, services: ReadServices) -> None:
        join = stream.join
        self._member = RelayedMember(
            client, join.topic, join.group, "latest" if join.latest else "earliest"
        )
        self._topic = join.topic
        self._stream = stream
        self._services = services
        self._partitions: dict[int, _Partition] = {}
        self._reading: asyncio.Task[None] | None = None
        self._has_progress = asyncio.Event()
        self._committing = asyncio.Lock()

    async def serve(self) -> None:
        await self._member.open()
        self._stream.send()
        self._stream.start(self._commit_progress())
        while True:
            rebalance = await self._member.next_rebalance()
            if rebalance.kind == "assigned":
                for number, offset in self._member.committed.items():
                    self._partitions.setdefault(number, _Partition(offset))
                self._read_only(self._partitions)
            else:
                await self._hand_over({place.partition for place in rebalance.partitions})
            await self._member.finish(rebalance)

    def accept(self, receipts: Sequence[_Receipt]) -> None:
        """A commit looks only at the receipts that remain."""
        self._has_progress.set()

    def fail(self, receipt: _Receipt, failure: pb.JoinGroupRequest.Failure) -> None:
        raise InvalidArgument(
            "only a queue takes failures: handle the record again, or leave the group"
        )

    async def leave(self) -> None:
        try:
            if self._partitions:
                await self._commit()
        finally:
            await self._member.close()

    async def _hand_over(self, numbers: set[int]) -> None:
        revoked = {self._partitions[number] for number in numbers}
        receipts = self._stream.unacknowledged.values()
        self._read_only(self._partitions.keys() - numbers)
        await self._stream.until(
            lambda: revoked.isdisjoint(each.partition for each in receipts), DEFAULT_RECORD_GRACE_S
        )
        async with self._committing:
            await self._commit()
            for number in numbers:
                del self._partitions[number]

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
        unfinished: dict[_Partition, int] = {}
        for id, receipt in self._stream.unacknowledged.items():
            if receipt.partition not in unfinished:
                unfinished[receipt.partition] = receipt.offsets[id - receipt.first_id]
        await self._member.store(
            {at: unfinished.get(each, each.next_offset) for at, each in self._partitions.items()}
        )

    def _read_only(self, numbers: Collection[int]) -> None:
        """Continue with these partitions, and tell the caller."""
        if self._reading is not None:
            self._reading.cancel()
        self._stream.send(assignment={"partitions": sorted(numbers)})
        self._reading = self._stream.start(self._read(sorted(numbers)))

    async def _read(self, numbers: Sequence[int]) -> None:
        topic, metadata = self._topic, self._services.broker.metadata
        highest = max(numbers, default=0)

        def knows_partitions() -> bool:
            return metadata.has_topic(topic) and metadata.partition_count(topic) > highest

        await wait_for_metadata(metadata, knows_partitions, RETRY_BUDGET_S)
        reader = TopicReader(self._services, topic, self._member.topic_id, follow=True)
        async with aclosing(reader):
            for number in numbers:
                reader.add(number, At(self._partitions[number].next_offset))
            while (taken := await reader.take(has_heartbeats=False)) is not None:
                if taken:
                    await self._send_all(taken, reader)

    async def _send_all(self, unsent: list[PlainRecords], reader: TopicReader) -> None:
        """``unsent`` has at most one item for each partition."""
        stream = self._stream

        def count() -> None:
            hold.keep(sum(len(each.encoded) for each in unsent))

        def drop() -> None:
            """Keep a few records, or each acknowledgement would cost the read of a batch."""
            reader.drop()
            kept = unsent[-1].within(stream.kept_bytes)
            for each in unsent:
                if each.offsets:
                    reader.rewind(each.partition, each.offsets[0])
            unsent.clear()
            if kept is not None:
                reader.rewind(kept.partition, kept.next_offset)
                unsent.append(kept)
            count()

        with Hold(stream.memory) as hold, stream.memory.spare(drop):
            while unsent:
                count()
                room = await stream.room()
                if unsent:
                    self._send_some(unsent, room)

    def _send_some(self, unsent: list[PlainRecords], room: int) -> None:
        records, rest = unsent.pop().split(room)
        if rest is not None:
            unsent.append(rest)
        partition = self._partitions[records.partition]
        partition.next_offset = records.next_offset
        self._has_progress.set()  # it may have passed removed records
        if records.offsets:
            receipt = _Receipt(partition, self._stream.next_id, records.offsets)
            self._stream.send(records.encoded, [receipt] * len(records.offsets))
