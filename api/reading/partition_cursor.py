"""How Fetch, Consume, Tail and ConsumeSelected read within the memory budget."""

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from quorumlog.broker.broker import Broker
from quorumlog.broker.response_memory import Hold
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.partition.values import Fetch
from quorumlog.protocol.topic_id import TopicId

if TYPE_CHECKING:
    from quorumlog.log.key_index.search import Search


@dataclass(slots=True)
class PartitionCursor:
    """What a call reads, as ``Broker.fetch`` takes it. The call advances ``offset``."""

    broker: Broker
    topic: str
    partition: int
    topic_id: TopicId
    offset: int
    methods: int
    wanted: ReadFilter | None = None
    allow_follower: bool = False
    search: "Search | None" = None

    async def read(
        self, hold: Hold, max_bytes: int, wait_s: float, timeout_s: float | None = None
    ) -> Fetch:
        """Wait up to ``wait_s`` for records, and up to ``timeout_s`` for their memory."""
        fetch = partial(
            self.broker.fetch,
            self.topic,
            self.partition,
            self.offset,
            allow_follower=self.allow_follower,
            topic_id=self.topic_id,
            wanted=self.wanted,
            methods=self.methods,
            hold=hold,
            search=self.search,
        )
        return await hold.read(fetch, self.offset, max_bytes, wait_s, timeout_s)
