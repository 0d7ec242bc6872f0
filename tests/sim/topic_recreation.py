"""Clients that continue while their topic is deleted, created again, and gets more partitions."""

import asyncio
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.producing.partitioner import partition_of_key
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.client.routing.routes import LAYOUT_AGE_S
from quorumlog.errors import (
    NotFound,
    OutcomeUnknown,
    ProducerForgotten,
    QuorumlogError,
    TopicExists,
    Unavailable,
)
from quorumlog.log.format.batch import Kind
from quorumlog.server.metadata.events import Change, PartitionAdded
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

RECREATED_TOPIC: Final = "renewed"
"""Another name would change the seeds, as would other names of the clients."""

_REQUEST_TIMEOUT_S: Final = 5.0
_LAST_TIMEOUT_S: Final = 60.0
"""The timeout after the faults have ended. Then requests must succeed."""

_PRODUCERS: Final = 2
"""The second one has a fencing token."""
_LONGEST_PAUSE_S: Final = 0.3
_LONGEST_SESSION_S: Final = 5.0
_MOST_PARTITIONS: Final = 4
_KEYS: Final = tuple(b"key-%d" % number for number in range(12))
_FINISH_S: Final = 60.0
"""Additional time at the end, in which partitions are added once more."""

_GIVEN_UP: Final = (NotFound, OutcomeUnknown, ProducerForgotten, Unavailable)
"""The errors that a record may get when its topic is deleted."""

Place = tuple[int, int]
"""The group of partition 0, which identifies the topic, and the number of a partition."""


class TopicRecreation:
    """Three kinds of clients, if ``swarm.recreates_topic`` is set. Each is a process.

    One deletes the topic, creates it again and adds partitions. Producers send records with keys.
    A consumer reads everything and commits a checkpoint. All values are unique, so the value of a
    record identifies its topic.
    """

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        addresses: Sequence[str],
        histories: Mapping[int, GroupHistory],
        trace: Trace,
    ) -> None:
        """``histories`` contains the histories of all groups."""
        self.names = ["renewer", "renewed-reader"] if swarm.recreates_topic else []
        self.names += [f"renewed-{number}" for number in range(_PRODUCERS) if swarm.recreates_topic]
        self.recreated = 0
        """The number of times that the topic was created again."""
        self._swarm = swarm
        self._loop = loop
        self._client = partial(fabric.new_client, addresses)
        self._trace = trace
        self._topics = TopicsOfName(RECREATED_TOPIC, histories)
        self._committed: dict[Place, int] = {}
        """The newest checkpoint that was acknowledged."""
        self._requested: dict[Place, int] = {}
        """The newest checkpoint that was requested."""
        self._is_over = False
        self._partitions = 0
        """The final number of partitions, or 0 until it is known."""
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def topics(self) -> list[str]:
        """The topics that every node must know before the clients start."""
        return [RECREATED_TOPIC] if self.names else []

    def start(self) -> None:
        for name in self.names:
            work = {"renewer": self._recreate, "renewed-reader": self._read}.get(
                name, self._produce
            )
            process = Process(name)
            self._tasks[name] = self._loop.spawn(process, work(name, process), "recreation")

    async def finish(self) -> None:
        """Add a partition, and wait until all clients use it.

        Raises:
            Violation: a producer sends a key to the wrong partition.
        """
        if not self._tasks:
            return
        self._loop.end_s += _FINISH_S
        self._is_over = True
        await asyncio.wait([self._tasks.pop("renewer")])
        await asyncio.wait(self._tasks.values())

    # -- the topic -----------------------------------------------------------------------------

    async def _recreate(self, name: str, process: Process) -> None:
        rng = rng_for(self._swarm.seed, f"{name}/latency")
        pace_s = self._swarm.fault_duration_s / 2
        async with self._client(process, rng, _REQUEST_TIMEOUT_S) as client:
            while not self._is_over:
                await asyncio.sleep(rng.uniform(0, pace_s))
                partitions = rng.randint(1, _MOST_PARTITIONS)
                try:
                    if rng.random() < 0.5:
                        await client.delete_topic(RECREATED_TOPIC)
                        await asyncio.sleep(rng.choice((0, 0, _LONGEST_PAUSE_S)))
                        await self._create(client, partitions)
                    else:
                        await client.alter_topic(RECREATED_TOPIC, partitions=partitions)
                except QuorumlogError as error:
                    self._trace.add(f"not recreated: {error}")
        async with self._client(process, rng, _LAST_TIMEOUT_S) as client:
            await self._create(client, 1)
            count = len((await client.describe_topic(RECREATED_TOPIC)).partitions) + 1
            await client.alter_topic(RECREATED_TOPIC, partitions=count)
            self._trace.add(f"{RECREATED_TOPIC} finally has {count} partitions")
            await asyncio.sleep(2 * LAYOUT_AGE_S)
            self._partitions = count

    async def _create(self, client: AsyncClient, partitions: int) -> None:
        try:
            await client.create_topic(RECREATED_TOPIC, partitions=partitions, replicas=3)
        except TopicExists:
            return
        self.recreated += 1

    # -- producers -----------------------------------------------------------------------------

    async def _produce(self, name: str, process: Process) -> None:
        rng = rng_for(self._swarm.seed, f"{name}/latency")
        token = 1 if name.endswith("1") else None
        number = 0
        async with self._client(process, rng, _LAST_TIMEOUT_S) as client:
            producer = client.producer(RECREATED_TOPIC, fencing_token=token)
            bound_to: set[int] = set()
            while not self._partitions:
                keys = rng.choices(_KEYS, k=rng.randint(1, 5))
                values = [b"%s/%d" % (name.encode(), number + at) for at in range(len(keys))]
                number += len(keys)
                places = await self._send(producer, keys, values)
                if token is not None:
                    bound_to.update(place[0] for place in places if place is not None)
                    if len(bound_to) > 1:
                        raise Violation(f"a fencing token was used in several topics: {bound_to}")
                    if None in places:
                        producer.abort()
                        producer, bound_to = (
                            client.producer(RECREATED_TOPIC, fencing_token=1),
                            set(),
                        )
                await asyncio.sleep(rng.uniform(0, _LONGEST_PAUSE_S))
            with suppress(*_GIVEN_UP):
                await producer.flush()
            for at, key in enumerate(_KEYS):
                sent = await producer.send(b"%s/%d" % (name.encode(), number + at), key=key)
                expected = partition_of_key(key, self._partitions)
                if sent.partition != expected:
                    raise Violation(f"{name} sends {key!r} to {sent.partition}, not {expected}")
            await producer.close()

    async def _send(
        self, producer: AsyncProducer, keys: Sequence[bytes], values: Sequence[bytes]
    ) -> list[Place | None]:
        """Send records. Returns the place of each, or None if it failed."""
        places: list[Place | None] = []
        pending = []
        for key, value in zip(keys, values, strict=True):
            try:
                pending.append((value, await producer.submit(value, key=key)))
            except (NotFound, Unavailable) as error:
                self._trace.add(f"not submitted {value!r}: {error}")
                places.append(None)
        for value, sent in pending:
            try:
                metadata = await sent
            except _GIVEN_UP as error:
                self._trace.add(f"failed {value!r}: {error}")
                places.append(None)
                continue
            place, offset = self._topics.find(value)
            if (place[1], offset) != (metadata.partition, metadata.offset):
                raise Violation(
                    f"{value!r} was acknowledged as {metadata}, but is at {place}/{offset}"
                )
            places.append(place)
        return places

    # -- the consumer --------------------------------------------------------------------------

    async def _read(self, name: str, process: Process) -> None:
        rng = rng_for(self._swarm.seed, f"{name}/latency")
        async with self._client(process, rng, _LAST_TIMEOUT_S) as client:
            while True:
                consumer = client.consumer(RECREATED_TOPIC, checkpoint=name, auto_commit_s=None)
                try:
                    if await self._read_one_topic(consumer, rng):
                        return
                except (NotFound, OutcomeUnknown, Unavailable) as error:
                    self._trace.add(f"{name}: {error}")
                    await asyncio.sleep(rng.uniform(0, _LONGEST_PAUSE_S))
                finally:
                    await consumer.close()

    async def _read_one_topic(self, consumer: AsyncConsumer, rng: random.Random) -> bool:
        """Read for a random time, or to the end after the faults have ended.

        Returns:
            Whether the consumer has read everything.
        """
        session = _Session(self._topics, self._committed, self._requested)
        end_s = self._loop.time() + rng.uniform(0, _LONGEST_SESSION_S)
        while self._is_over or self._loop.time() < end_s:
            try:
                async with asyncio.timeout(_LONGEST_PAUSE_S):
                    session.take(await anext(consumer))
                if rng.random() < 0.9:
                    continue
            except TimeoutError:
                if self._partitions and self._is_all_produced() and session.has_all():
                    return True
            if session.positions:
                session.requested()
                await consumer.commit()
                session.committed()
        return False

    def _is_all_produced(self) -> bool:
        return all(task.done() for name, task in self._tasks.items() if name != "renewed-reader")


class TopicsOfName:
    """All topics that have had a name, according to the committed metadata."""

    def __init__(self, name: str, histories: Mapping[int, GroupHistory]) -> None:
        self._name = name
        self._histories = histories
        self._metadata = MetadataState()
        self._metadata.on_change(self._changed)
        self._places: dict[int, Place] = {}
        """The place of each group."""

    def _changed(self, change: Change) -> None:
        if isinstance(change, PartitionAdded) and change.topic.name == self._name:
            first = change.topic.partitions[0].group
            self._places[change.partition.group] = first, change.partition.partition

    def _follow(self) -> None:
        history = self._histories[METADATA_GROUP]
        for batch in history.committed[self._metadata.applied_index :]:
            if batch.header.kind is Kind.COMMAND:
                self._metadata.apply(bytes(batch.body), batch.header.index)
            self._metadata.applied_index = batch.header.index

    def places(self) -> Mapping[int, Place]:
        """Return the place of each group, in the order of their creation."""
        self._follow()
        return self._places

    def find(self, value: bytes) -> tuple[Place, int]:
        """Return the place and the offset of a committed record.

        Raises:
            Violation: the record is missing, or is in several places.
        """
        self._follow()
        found = [
            (place, offset)
            for group, place in self._places.items()
            if group in self._histories
            and (offset := self._histories[group].offset_of(value)) is not None
        ]
        if len(found) != 1:
            raise Violation(f"{value!r} was read or acknowledged, and is at {found}")
        return found[0]

    def ends(self, topic: int) -> dict[int, int]:
        """Return the number of records in each partition of a topic."""
        self._follow()
        return {
            place[1]: len(self._histories[group].records) if group in self._histories else 0
            for group, place in self._places.items()
            if place[0] == topic
        }


class _Session:
    """Checks the records of one consumer: they must be from one topic, in order, without gaps."""

    def __init__(
        self, topics: TopicsOfName, committed: dict[Place, int], requested: dict[Place, int]
    ) -> None:
        self.positions: dict[Place, int] = {}
        self._topics = topics
        self._committed = committed
        self._requested = requested

    def take(self, record: ConsumedRecord) -> None:
        """Check the next record. Raises Violation if it is wrong."""
        place, offset = self._topics.find(record.value or b"")
        if (place[1], offset) != (record.partition, record.offset):
            raise Violation(f"a consumer returned {record}, which is at {place}/{offset}")
        topics = {known for known, _ in self.positions}
        if topics - {place[0]}:
            raise Violation(f"a consumer of topic {topics} returned {record} of topic {place[0]}")
        expected = self.positions.get(place)
        if expected is None:
            first, last = self._committed.get(place, 0), self._requested.get(place, 0)
            if not first <= offset <= last:
                raise Violation(f"a consumer began {place} at {offset}, not {first} to {last}")
        elif offset != expected:
            raise Violation(f"a consumer returned {place}/{offset} instead of {expected}")
        self.positions[place] = offset + 1

    def requested(self) -> None:
        """Record that the consumer is about to commit its positions."""
        for place, position in self.positions.items():
            self._requested[place] = max(self._requested.get(place, 0), position)

    def committed(self) -> None:
        """Record that the commit has succeeded."""
        for place, position in self.positions.items():
            self._committed[place] = max(self._committed.get(place, 0), position)

    def has_all(self) -> bool:
        """Whether this consumer and earlier ones have read the whole topic."""
        if not self.positions:
            return False
        topic = next(iter(self.positions))[0]
        return all(
            self.positions.get((topic, partition), self._committed.get((topic, partition), 0))
            == end
            for partition, end in self._topics.ends(topic).items()
        )
