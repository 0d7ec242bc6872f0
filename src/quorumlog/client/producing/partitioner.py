"""Chooses the partition of each record.

A record with a key goes to ``crc32c(key) modulo partitions``. So the same key goes to the same
partition, for every client in every language, as long as the number of partitions does not change.
Records without a key go to one partition for a batch, then to the next one. This keeps batches
large and partitions even.

Kafka's clients have other hashes. In a compacted topic, a record replaces only those of its own
partition, so all writers need the same one. The topic's oldest keys show which it is
(``sample_keys``). Producers follow it, and the Kafka port refuses a client that does not.
"""

import asyncio
import random
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.tasks import gather
from quorumlog._base.scalars import as_bytes
from quorumlog.errors import QuorumlogError
from quorumlog.log.format import loops
from quorumlog.log.format.batch import CODEC_KAFKA, SPARSE
from quorumlog.protocol.partitioning import partition_of_key as partition_of_key

if TYPE_CHECKING:
    from quorumlog.client.consuming.fetch_calls import FetchCalls

NATIVE: Final = "crc32c"

_SAMPLE_S: Final = 10.0
"""Partitions that cannot be read within this time are left out of a sample."""
_SAMPLE_BYTES: Final = 16 * 1024
_SAMPLE_RECORDS: Final = 128
_CONCURRENT_READS: Final = 8
_CERTAIN_ODDS: Final = 2**24


def murmur2_partition(key: bytes | str, partition_count: int) -> int:
    """Return the partition that Kafka's Java client chooses for ``key``. It drops the sign bit."""
    data = key if type(key) is bytes else as_bytes("a key", key)
    return (loops.encoding.murmur2(data) & 0x7FFFFFFF) % partition_count


def crc32_partition(key: bytes | str, partition_count: int) -> int:
    """Return the partition that librdkafka chooses by default."""
    return zlib.crc32(key if type(key) is bytes else as_bytes("a key", key)) % partition_count


PARTITIONERS: Final[Mapping[str, Callable[[bytes | str, int], int]]] = {
    NATIVE: partition_of_key,
    "murmur2": murmur2_partition,
    "crc32": crc32_partition,
}


class KeySample:
    """Some of the oldest keys of a topic.

    Attributes:
        fitting: the partitioners that put each of the keys where it is. There are none after
            explicit or added partitions.
        has_native_batch, has_kafka_batch: the formats that were seen. A batch that compaction has
            rewritten counts as neither.
    """

    def __init__(self, partition_count: int) -> None:
        self._partition_count = partition_count
        self.keys: set[bytes] = set()
        self.fitting = list(PARTITIONERS)
        self.has_native_batch = self.has_kafka_batch = False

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
        is_of_kafka = self.has_kafka_batch and not self.has_native_batch
        if self.keys and (is_of_kafka or (self.is_certain and NATIVE not in self.fitting)):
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
                sample.has_kafka_batch |= is_of_kafka
                sample.has_native_batch |= not (is_of_kafka or header.flags & SPARSE)
            for record in islice(chain.from_iterable(batches), _SAMPLE_RECORDS):
                if record.key:  # librdkafka sends an empty key to any partition
                    sample.add(record.key, partition)

    with suppress(TimeoutError):
        async with asyncio.timeout(_SAMPLE_S):
            for first in range(0, partition_count, _CONCURRENT_READS):
                end = min(first + _CONCURRENT_READS, partition_count)
                await gather(*map(read, range(first, end)))
                if sample.is_certain or not sample.fitting:
                    break
    return sample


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
