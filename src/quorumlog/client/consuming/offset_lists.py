"""Finds offsets in many partitions of a topic, with one call for those of each leader."""

from collections.abc import Mapping, Sequence

from quorumlog.client.arguments import start_message
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import OffsetOutOfRange
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import Start


class OffsetLists:
    """The calls of ``ListOffsets`` for one topic. ``timeout_s`` limits each of them."""

    def __init__(
        self, leader_calls: LeaderCalls, topic: str, topic_id: TopicId, timeout_s: float
    ) -> None:
        self._leader_calls = leader_calls
        self._topic = topic
        self._topic_id = topic_id
        self._timeout_s = timeout_s

    async def find_all(self, starts: Mapping[int, Start]) -> dict[int, pb.ListOffsetsResponse]:
        """Return the response for each partition, in the order of ``starts``. Raises as
        :meth:`find`."""
        return await self._leader_calls.ask_leaders(
            self._topic,
            {at: start_message(start).SerializeToString() for at, start in starts.items()},
            lambda partition, others: self.find(partition, starts[partition], others),
        )

    async def find(
        self, partition: int, start: Start, more_partitions: Sequence[int] = ()
    ) -> pb.ListOffsetsResponse:
        """Return the offset of ``start``, and the first offset and the end of the partition.

        Raises OffsetOutOfRange with the topic and the partition, and as ``LeaderCalls.call``.
        """
        request = pb.ListOffsetsRequest(
            topic=self._topic,
            partition=partition,
            start=start_message(start),
            more_partitions=more_partitions,
        )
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
