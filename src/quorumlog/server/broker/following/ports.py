"""What following a partition needs of a node."""

from typing import TYPE_CHECKING, Protocol

from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.fetcher import Fetcher
from quorumlog.server.broker.response_memory import Hold, ResponseMemory
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.values import Fetch, Start

if TYPE_CHECKING:
    from quorumlog.log.key_index.search import Search


class Partitions(Protocol):
    """This node's replicas. ``Broker`` implements and documents the members."""

    response_memory: ResponseMemory

    @property
    def metadata(self) -> MetadataState: ...

    @property
    def fetcher(self) -> Fetcher: ...

    def led(self, topic: str, partition: int, topic_id: TopicId) -> LedPartition: ...

    def hosted(self, topic: str, partition: int, topic_id: TopicId) -> LedPartition: ...

    async def fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        *,
        allow_follower: bool,
        topic_id: TopicId,
        wanted: ReadFilter | None,
        methods: int,
        hold: Hold,
        search: "Search | None",
        check_bodies: bool,
    ) -> Fetch: ...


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
