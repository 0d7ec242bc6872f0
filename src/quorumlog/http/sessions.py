"""Keeps the clients and producers that act for callers.

A producer for each request would be slow, and its id would push those of other producers out of the
partition's table.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

from quorumlog.client.client import AsyncClient
from quorumlog.client.paged_calls import PagedCalls
from quorumlog.client.producing.producer import Producer
from quorumlog.http.limits import CALL_TIMEOUT_S
from quorumlog.protocol.topic_id import TopicId, text_of

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")

_IDLE_PRODUCERS: Final = 256


class Pool(Generic[K, T]):
    """Objects by key. It keeps those in use, and the ``max_idle`` that were used last."""

    def __init__(self, create: Callable[[K], T], close: Callable[[T], None], max_idle: int) -> None:
        self.items: dict[K, T] = {}
        self._create = create
        self._close = close
        self._max_idle = max_idle
        self._users: Counter[K] = Counter()

    @contextmanager
    def use(self, key: K) -> Iterator[T]:
        # Inserting it again keeps the items in the order of their last use.
        item = self.items.pop(key) if key in self.items else self._create(key)
        self.items[key] = item
        self._users[key] += 1
        try:
            yield item
        finally:
            self._users[key] -= 1
            if not self._users[key]:
                del self._users[key]
            if len(self.items) - len(self._users) > self._max_idle:
                oldest = next(candidate for candidate in self.items if candidate not in self._users)
                self._close(self.items.pop(oldest))


class Session:
    """What the requests of one caller share."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.pages = PagedCalls(client, CALL_TIMEOUT_S)
        self.producers: Pool[tuple[str, TopicId], Producer[bytes | None]] = Pool(
            self._new_producer, Producer.abort, _IDLE_PRODUCERS
        )

    def _new_producer(self, topic: tuple[str, TopicId]) -> Producer[bytes | None]:
        """Return a producer for a topic's name and id. Without the id, it would use the partitions
        of a deleted topic for keys."""
        name, id = topic
        return self.client.producer(name, delivery_timeout_s=CALL_TIMEOUT_S, topic_id=text_of(id))

    async def close(self) -> None:
        # First, because the client would wait for their records. The callers have got errors.
        for producer in self.producers.items.values():
            producer.abort()
        await self.client.close()
