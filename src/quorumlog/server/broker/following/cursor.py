"""Reads a partition from an offset, at the right replica and within the node's memory."""

from dataclasses import KW_ONLY, dataclass, replace
from typing import TYPE_CHECKING

from quorumlog.errors import NotLeader
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.broker.translation import NO_METHODS
from quorumlog.server.partition.values import Fetch

if TYPE_CHECKING:
    from quorumlog.log.key_index.search import Search
    from quorumlog.server.broker.following.ports import Leaders
    from quorumlog.server.broker.roles.reads import ReadBroker


@dataclass(slots=True)
class PartitionCursor:
    """What a reader reads, as ``ReadBroker.fetch`` takes it. The reader advances ``offset``.

    Attributes:
        leaders: reads what this node cannot serve. None: the client gets NotLeader instead.
    """

    partitions: "ReadBroker"
    topic: str
    partition: int
    topic_id: TopicId
    offset: int
    _: KW_ONLY
    leaders: "Leaders | None" = None
    allow_follower: bool = False
    methods: int = NO_METHODS
    wanted: ReadFilter | None = None
    search: "Search | None" = None
    check_bodies: bool = True

    async def read(
        self, hold: Hold, max_bytes: int, wait_s: float, timeout_s: float | None = None
    ) -> Fetch:
        """Return the next batches, whose memory ``hold`` keeps until its release.

        It waits up to ``wait_s`` for new records, and holds no memory meanwhile. After
        ``timeout_s`` without memory, the result has no records. Raises as ``ReadBroker.fetch``.
        """
        hold.is_refused = False
        if hold.granted_bytes:
            max_bytes, wait_s = hold.take(max_bytes), 0.0
        fetched = await self._fetch(hold, max_bytes, wait_s)
        hold.check_grant(len(fetched.data))
        # Records from another node, or translated ones, may be large without a grant.
        if not hold.may_keep(len(fetched.data)):
            fetched = replace(fetched, data=b"", next_offset=self.offset)
        if hold.is_refused and await hold.reserve(max_bytes, timeout_s):
            fetched = await self._fetch(hold, hold.granted_bytes, 0.0)
        if hold.granted_bytes:
            hold.keep(len(fetched.data))
        return fetched

    async def _fetch(self, hold: Hold, max_bytes: int, wait_s: float) -> Fetch:
        read = (self.topic, self.partition, self.offset, max_bytes, wait_s)
        if self.leaders is None or self.allow_follower:
            try:
                return await self.partitions.fetch(
                    *read,
                    allow_follower=self.allow_follower,
                    topic_id=self.topic_id,
                    wanted=self.wanted,
                    methods=self.methods,
                    hold=hold,
                    search=self.search,
                    check_bodies=self.check_bodies,
                )
            except NotLeader:
                if self.leaders is None:
                    raise
        return await self.leaders.fetch(*read, self.topic_id, self.wanted, hold)
