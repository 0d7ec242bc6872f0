"""Chooses the partition of each record.

A record with a key goes to ``crc32c(key) modulo partitions``. So the same key goes to the same
partition, for every client in every language, as long as the number of partitions does not change.
Records without a key go to one partition for a batch, then to the next one. This keeps batches
large and partitions even.

A producer that shares a topic with Kafka's Java client can use the hash of that client instead.
"""

import random
from collections.abc import Callable, Mapping
from typing import Final

from quorumlog._base.scalars import as_bytes
from quorumlog.log.format import loops
from quorumlog.protocol.partitioning import partition_of_key as partition_of_key


def murmur2_partition(key: bytes | str, partition_count: int) -> int:
    """Return the partition that Kafka's Java client chooses for ``key``. It drops the sign bit."""
    data = key if type(key) is bytes else as_bytes("a key", key)
    return (loops.encoding.murmur2(data) & 0x7FFFFFFF) % partition_count


PARTITIONERS: Final[Mapping[str, Callable[[bytes | str, int], int]]] = {
    "crc32c": partition_of_key,
    "murmur2": murmur2_partition,
}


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
