"""Chooses the partition of each record.

A record with a key goes to ``crc32c(key) modulo partitions``. So the same key goes to the same
partition, for every client in every language, as long as the number of partitions does not change.
Records without a key go to one partition for a batch, then to the next one. This keeps batches
large and partitions even.

Kafka's clients have other hashes. In a compacted topic, a record replaces only those of its own
partition, so all writers need the same one. The topic's oldest keys show which it is
(``sample_keys``). Producers and transactions follow it (``followed_partitioner``), and the Kafka
port refuses a client that does not.
"""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, islice
from math import inf
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.calling_thread import client_time_s, enter_loop
from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import CODEC_KAFKA, SPARSE
from quorumlog.log.format.partitioners import NATIVE, PARTITIONERS
from quorumlog.protocol.partitioning import partition_of_key as partition_of_key

if TYPE_CHECKING:
    from quorumlog.client.consuming.fetch_calls import FetchCalls
    from quorumlog.client.routing.leader_calls import LeaderCalls
    from quorumlog.client.routing.routes import Routes, TopicLayout

_SAMPLE_S: Final = 10.0
"""Partitions that cannot be read within this time are left out of a sample."""
_SAMPLE_BYTES: Final = 16 * 1024
_SAMPLE_RECORDS: Final = 128
_CONCURRENT_READS: Final = 8
_CERTAIN_ODDS: Final = 2**24
_UNREAD_S: Final = 60.0
"""A client samples a topic again after this time, if it could not read its keys."""


class KeySample:
    """Some of the oldest keys of a topic.

    Attributes:
        fitting: the partitioners that put each of the keys where it is. There are none after
            explicit or added partitions.
        has_native_batch, has_kafka_batch: the formats that were seen. A batch that compaction has
            rewritten counts as neither.
        is_kafka_first: the oldest of these batches has Kafka's format.
        unread: the number of partitions that were not read.
    """

    def __init__(self, partition_count: int) -> None:
        self._partition_count = partition_count
        self.keys: set[bytes] = set()
        self.fitting = list(PARTITIONERS)
        self.has_native_batch = self.has_kafka_batch = self.is_kafka_first = False
        self.unread = partition_count
        self._first_ms: float = inf

    def add_batch(self, timestamp_ms: int, *, is_of_kafka: bool) -> None:
        self.has_kafka_batch |= is_of_kafka
        self.has_native_batch |= not is_of_kafka
        if timestamp_ms < self._first_ms:
            self._first_ms, self.is_kafka_first = timestamp_ms, is_of_kafka

    def add(self, key: bytes, partition: int) -> None:
        self.keys.add(key)
        count = self._partition_count
        self.fitting = [it for it in self.fitting if PARTITIONERS[it](key, count) == partition]

    @property
    def odds(self) -> int:
        """A partitioner fits by chance once in so many topics."""
        return int(self._partition_count ** len(self.keys))

    @property
    def is_certain(self) -> bool:
        """Whether there are so many keys that no partitioner fits by chance. The two CRCs are
        linear, so both can still fit keys that differ in few bits."""
        return self.odds >= _CERTAIN_ODDS

    def partitioner(self) -> str:
        """Return the one with which a producer finds the topic's keys."""
        is_other = NATIVE not in self.fitting and (self.is_certain or self.has_kafka_batch)
        if self.keys and (self.is_kafka_first or is_other):
            return next((it for it in self.fitting if it != NATIVE), NATIVE)
        return NATIVE


async def sample_keys(calls: "FetchCalls", topic: str, partition_count: int) -> KeySample:
    """Read the first records of partitions, until more could not change the result."""
    sample = KeySample(partition_count)

    async def read(partition: int) -> None:
        with suppress(QuorumlogError):  # a producer may only be allowed to write
            batches = await calls.fetch(topic, partition, "earliest", _SAMPLE_BYTES, 0.0, None)
            for header in (each.batch.header for each in batches):
                is_of_kafka = bool(header.codec & CODEC_KAFKA)
                if is_of_kafka or not header.flags & SPARSE:
                    sample.add_batch(header.timestamp_ms, is_of_kafka=is_of_kafka)
            for record in islice(chain.from_iterable(batches), _SAMPLE_RECORDS):
                if record.key:  # librdkafka sends an empty key to any partition
                    sample.add(record.key, partition)
            sample.unread -= 1

    with suppress(TimeoutError):
        async with asyncio.timeout(_SAMPLE_S):
            for first in range(0, partition_count, _CONCURRENT_READS):
                end = min(first + _CONCURRENT_READS, partition_count)
                await gather(*map(read, range(first, end)))
                if sample.is_certain or not sample.fitting:
                    break
    return sample


async def followed_partitioner(
    routes: "Routes", leader_calls: "LeaderCalls", topic: str, layout: "TopicLayout"
) -> Callable[[bytes | str, int], int]:
    """Return the partitioner for the writes of a client whose program has chosen none."""
    if layout.partitions == 1 or not routes.may_follow_keys(topic):
        return partition_of_key
    sampled, name, until_s = routes.partitioners.get(topic, (None, NATIVE, 0.0))
    if sampled != layout or client_time_s() >= until_s:
        from quorumlog.client.consuming.fetch_calls import FetchCalls

        await enter_loop()
        calls = FetchCalls(leader_calls, _SAMPLE_S, None)
        sample = await sample_keys(calls, topic, layout.partitions)
        name = sample.partitioner()
        # An empty topic can still get any first writer.
        if sample.keys or sample.unread:
            until_s = inf if sample.keys else client_time_s() + _UNREAD_S
            routes.partitioners[topic] = layout, name, until_s
    return PARTITIONERS[name]


class StickyPartitioner:
    """Round robin by batch. The first partition is random, so that many producers do not all begin
    with partition 0."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.partition: int | None = None
        """None until a record without a key needs it."""

    def current(self, partition_count: int) -> int:
        """Return the present partition for records without a key."""
        if self.partition is None or self.partition >= partition_count:
            self.partition = self._rng.randrange(partition_count)
        return self.partition

    def move_on(self, partition_count: int) -> None:
        """Switch to the next partition, because a batch of the current one was sealed."""
        if self.partition is not None:
            self.partition = (self.partition + 1) % partition_count
