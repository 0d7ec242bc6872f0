"""The programs of a shop: producers, Kafka's clients, an event store, a group and a queue."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import QuorumlogError, TimedOut
from quorumlog.eventstore import NewEvent
from sim.history import Violation
from year.ledger import Content, Entry, Kind, Ledger, TopicLedger
from year.site import Site, until
from year.world import World

PREFIX: Final = "shop."
ORDERS: Final = f"{PREFIX}orders"
"""A consumer group reads it. It keeps all its records."""
CLICKS: Final = f"{PREFIX}clicks"
PRICES: Final = f"{PREFIX}prices"
ACCOUNTS: Final = f"{PREFIX}accounts"
JOBS: Final = f"{PREFIX}jobs"
"""A queue hands out its records."""
DEAD_LETTERS: Final = f"{JOBS}.workers.dead-letters"

_EVENT_TYPE: Final = "noted"
_KEYS: Final = 8
_STREAMS: Final = 4
_MOST_RECORDS: Final = 4
_LARGE_BYTES: Final = 200_000
_WAIT_S: Final = 1.0


class Workload:
    """Enters each acknowledged record in the ledger. No call may fail, because the operator never
    takes away a majority while the programs run."""

    def __init__(self, world: World, rng: random.Random, counts: Counter[str]) -> None:
        self._world = world
        self._rng = rng
        self._counts = counts
        self._values = 0
        self._streams: list[bytes] = []
        """The streams that get events."""
        self._processed: dict[str, set[bytes]] = {ORDERS: set(), JOBS: set()}
        """The values that the group and the queue have ever handed out."""

    # -- writing -------------------------------------------------------------------------------

    async def write(self, site: Site, ledger: Ledger) -> None:
        """Append some records to each topic."""
        writers = {Kind.KAFKA: self._write_with_kafka, Kind.EVENTS: self._write_events}
        async with site.new_client() as client, asyncio.TaskGroup() as tasks:
            for topic in ledger.existing:
                tasks.create_task(writers.get(topic.kind, self._produce)(site, client, topic))

    async def write_large_price(self, site: Site, ledger: Ledger) -> None:
        """Append more than a segment has allocated in advance. Compaction removes it later."""
        content = Content(b"key-0", self._new_values()[0].ljust(_LARGE_BYTES))
        sent_ms = self._world.now_ms()
        async with site.new_client() as client, client.producer(PRICES) as producer:
            sent = await producer.send(content.value, key=content.key)
        self._enter(ledger.topics[PRICES], 0, sent.offset, content, sent_ms)

    async def write_to_each_partition(
        self, client: AsyncClient, topic: TopicLedger, size_bytes: int = 0
    ) -> None:
        """Append a record to all partitions at once. Unlike the other calls, these may fail."""

        async def append(partition: int) -> None:
            content = Content(None, self._new_values()[0].ljust(size_bytes))
            sent_ms = self._world.now_ms()
            try:
                async with client.producer(topic.name) as producer:
                    sent = await producer.send(content.value, partition=partition)
            except QuorumlogError:
                topic.in_doubt.add(content)
            else:
                self._enter(topic, partition, sent.offset, content, sent_ms)

        await asyncio.gather(*map(append, range(len(topic.partitions))))

    def close_stream(self, stream: bytes) -> None:
        """Append no further event to a stream."""
        with suppress(ValueError):
            self._streams.remove(stream)

    async def _produce(self, site: Site, client: AsyncClient, topic: TopicLedger) -> None:
        rng = self._rng
        async with client.producer(topic.name) as producer:
            for value in self._new_values():
                content, partition = Content(None, value), rng.randrange(len(topic.partitions))
                if topic.kind is Kind.COMPACTED:
                    key = b"key-%d" % rng.randrange(_KEYS)
                    content = Content(key, None if rng.random() < 0.2 else value)
                sent_ms = self._world.now_ms()
                sent = await producer.send(content.value, key=content.key, partition=partition)
                self._enter(topic, partition, sent.offset, content, sent_ms)

    async def _write_with_kafka(self, site: Site, client: AsyncClient, topic: TopicLedger) -> None:
        partition, values = self._rng.randrange(len(topic.partitions)), self._new_values()
        sent_ms = self._world.now_ms()
        offsets = await self._world.kafka_send(site.kafka_servers, topic.name, partition, values)
        for offset, value in zip(offsets, values, strict=True):
            self._enter(topic, partition, offset, Content(None, value), sent_ms)

    async def _write_events(self, site: Site, client: AsyncClient, topic: TopicLedger) -> None:
        store = client.event_store(topic.name)
        for value in self._new_values():
            if len(self._streams) < _STREAMS:
                self._streams.append(b"account-" + value.partition(b" ")[0])
            stream, sent_ms = self._rng.choice(self._streams), self._world.now_ms()
            appended = await store.append(stream.decode(), NewEvent(value.decode(), _EVENT_TYPE))
            self._enter(topic, 0, appended.position, Content(stream, value), sent_ms)

    def _new_values(self) -> list[bytes]:
        first = self._values
        self._values += self._rng.randint(1, _MOST_RECORDS)
        return [b"%d " % it + b"x" * self._rng.randrange(400) for it in range(first, self._values)]

    def _enter(
        self, topic: TopicLedger, partition: int, offset: int, content: Content, sent_ms: int
    ) -> None:
        topic.acknowledge(partition, offset, Entry(content, sent_ms, self._world.now_ms()))
        self._counts["records acknowledged"] += 1

    # -- reading -------------------------------------------------------------------------------

    async def read(
        self, site: Site, client: AsyncClient, topic: TopicLedger, partition: int
    ) -> dict[int, Content]:
        """Read a whole partition, in the way in which it was written."""
        if topic.kind is Kind.KAFKA:
            values = await self._world.kafka_read(site.kafka_servers, topic.name, partition)
            return {offset: Content(None, value) for offset, value in values.items()}
        if topic.kind is Kind.EVENTS:
            return await read_events(client, topic.name)
        async with client.consumer(topic.name, partitions=[partition], follow=False) as consumer:
            return {each.offset: Content(each.key, each.value) async for each in consumer}

    async def check_stream(self, client: AsyncClient, topic: TopicLedger) -> None:
        """Load one stream, which the store finds by its key index."""
        entries = [entry for _, entry in sorted(topic.partitions[0].items())]
        contents = [entry.content for entry in entries]
        incomplete = {entry.content.key for entry in entries if entry.may_be_lost}
        streams = sorted({each.key for each in contents} - topic.erased - incomplete)
        if not streams:
            return
        stream = self._rng.choice(streams)
        loaded = await client.event_store(topic.name).load(stream.decode())
        expected = [each.value for each in contents if each.key == stream]
        if [event.data.encode() for event in loaded] != expected:
            raise Violation(f"{topic.name} does not load the {len(expected)} events of {stream}")

    # -- processing ----------------------------------------------------------------------------

    async def process(self, site: Site, ledger: Ledger) -> None:
        """Run the group and the queue until they have handed out every record at least once."""
        async with site.new_client() as client, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bill(client, ledger.topics[ORDERS]))
            if JOBS in ledger.topics:
                tasks.create_task(self._work(client, ledger.topics[JOBS]))

    async def _bill(self, client: AsyncClient, topic: TopicLedger) -> None:
        async def take() -> list[bytes]:
            return [each.value for each in await member.getmany(_WAIT_S)]

        async with client.consumer(topic.name, group="billing", auto_commit_s=None) as member:
            await self._drain(topic, "group", take)
            await member.commit()

    async def _work(self, client: AsyncClient, topic: TopicLedger) -> None:
        async def take() -> list[bytes]:
            try:
                job = await queue.get(_WAIT_S)
            except TimedOut:
                return []
            await job.accept()
            return [job.value]

        async with client.queue(topic.name, "workers") as queue:
            await self._drain(topic, "queue", take)

    async def _drain(
        self, topic: TopicLedger, reader: str, take: Callable[[], Awaitable[list[bytes]]]
    ) -> None:
        processed = self._processed[topic.name]
        due = set(_owed_values(topic))

        async def obstacle() -> str | None:
            while not due <= processed:
                if not (values := await take()):
                    return (
                        f"the {reader} has skipped {len(due - processed)} records of {topic.name}"
                    )
                processed.update(values)
                self._counts[f"records of the {reader}"] += len(values)
            return None

        await until(self._world, obstacle)


async def read_events(client: AsyncClient, topic: str) -> dict[int, Content]:
    events = client.event_store(topic).read_all(types=[_EVENT_TYPE])
    return {it.position: Content(it.stream.encode(), it.data.encode()) async for it in events}


def _owed_values(topic: TopicLedger) -> Iterable[bytes]:
    for partition, entries in enumerate(topic.partitions):
        start = topic.trimmed.get(partition, 0)
        for offset, entry in entries.items():
            if offset >= start and not entry.may_be_lost:
                yield entry.content.value
