"""Keeps the clients and producers that act for callers.

A producer for each request would be slow, and its id would push those of other producers out of the
partition's table.
"""

from typing import Final

from quorumlog._base.runtime.pool import Pool
from quorumlog.client.client import AsyncClient
from quorumlog.client.paged_calls import PagedCalls
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.protocol.topic_id import TopicId, text_of
from quorumlog.server.http.limits import CALL_TIMEOUT_S

_IDLE_PRODUCERS: Final = 256


class Session:
    """What the requests of one caller share."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.pages = PagedCalls(client, CALL_TIMEOUT_S)
        self.producers: Pool[tuple[str, TopicId], AsyncProducer[bytes | None]] = Pool(
            self._new_producer, AsyncProducer.abort, _IDLE_PRODUCERS
        )

    def _new_producer(self, topic: tuple[str, TopicId]) -> AsyncProducer[bytes | None]:
        """Return a producer for a topic's name and id. Without the id, it would use the partitions
        of a deleted topic for keys."""
        name, id = topic
        return self.client.producer(name, delivery_timeout_s=CALL_TIMEOUT_S, topic_id=text_of(id))

    async def close(self) -> None:
        # First, because the client would wait for their records. The callers have got errors.
        for producer in self.producers.items.values():
            producer.abort()
        await self.client.close()
