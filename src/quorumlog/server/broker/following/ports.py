"""What following a partition needs of other nodes."""

from typing import Protocol

from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.partition.values import Fetch, Start


class Leaders(Protocol):
    """The leader of any partition. ``LeaderRelay`` implements and documents the members."""

    async def fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        topic_id: TopicId,
        wanted: ReadFilter | None,
        hold: Hold,
    ) -> Fetch: ...

    async def find_offset(
        self, topic: str, partition: int, start: Start, topic_id: TopicId
    ) -> int: ...
