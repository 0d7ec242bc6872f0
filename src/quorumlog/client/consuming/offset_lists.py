"""Finds offsets in many partitions of a topic, with one call for those of each leader."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from quorumlog.client.arguments import start_message
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import OffsetOutOfRange
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import Start, count_without_losses


class Unread(NamedTuple):
    """The number of records from some offset on, and the offset of the first of them.
    ``deleted`` were between that offset and the start of the partition."""

    records: int
    first_offset: int
    deleted: int


class OffsetLists:
    """The calls of ``ListOffsets`` for one topic. ``timeout_s`` limits each of them."""

    def __init__(
        self, leader_calls: LeaderCalls, topic: str, topic_id: TopicId, timeout_s: float
    ) -> None:
        self._leader_calls = leader_calls
        self._topic = topic
        self._topic_id = topic_id
        self._timeout_s = timeout_s

    async def find_all(
        self, starts: Mapping[int, Start], records_before: int = 0
    ) -> dict[int, pb.ListOffsetsResponse]:
        """Return the response for each partition, in the order of ``starts``. Raises as
        :meth:`find`."""
        return await self._leader_calls.ask_leaders(
            self._topic,
            {at: start_message(start).SerializeToString() for at, start in starts.items()},
            lambda partition, others: self.find(
                partition, starts[partition], others, records_before
            ),
        )

    async def find(
        self,
        partition: int,
        start: Start,
        more_partitions: Sequence[int] = (),
        records_before: int = 0,
    ) -> pb.ListOffsetsResponse:
        """Return the offset of ``start``, and the first offset and the end of the partition. With
        ``records_before``, the offset is that number of records earlier.

        Raises OffsetOutOfRange with the topic and the partition, and as ``LeaderCalls.call``.
        """
        request = pb.ListOffsetsRequest(
            topic=self._topic,
            partition=partition,
            start=start_message(start),
            more_partitions=more_partitions,
            records_before=records_before,
        )
        return await self._call(partition, request)

    async def unread(
        self, partition: int, listed: pb.ListOffsetsResponse, positions: Collection[int]
    ) -> dict[int, Unread]:
        """Return what follows each of ``positions``. ``listed`` is a response for the partition.
        Its leader is asked again only if it may have fewer records than offsets."""
        found, losses = {}, [range(loss.start, loss.end) for loss in listed.losses]
        for position in positions:
            offsets = range(max(position, listed.log_start_offset), listed.high_watermark)
            deleted = count_without_losses(range(position, listed.log_start_offset), losses)
            found[position] = Unread(count_without_losses(offsets, losses), offsets.start, deleted)
        behind = [position for position, each in found.items() if each.records]
        if behind and listed.may_have_holes:
            request = pb.ListOffsetsRequest(
                topic=self._topic,
                partition=partition,
                start=start_message("latest"),
                count_from=behind,
            )
            for position, each in (await self._call(partition, request)).unread.items():
                # Records may have been appended since `listed`.
                records = min(each.records, found[position].records)
                found[position] = Unread(records, each.first_offset, found[position].deleted)
        return found

    async def _call(self, partition: int, request: pb.ListOffsetsRequest) -> pb.ListOffsetsResponse:
        try:
            return await self._leader_calls.call(
                self._topic,
                partition,
                LOG_SERVICE + "ListOffsets",
                request,
                pb.ListOffsetsResponse,
                self._timeout_s,
                topic_id=self._topic_id,
            )
        except OffsetOutOfRange as error:
            error.topic, error.partition = self._topic, partition
            raise
