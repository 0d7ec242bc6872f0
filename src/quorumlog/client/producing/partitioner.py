"""Chooses the partition of each record.

A record with a key goes to ``crc32c(key) modulo partitions``. So the same key goes to the same
partition, for every client in every language, as long as the number of partitions does not change.
Records without a key go to one partition for a batch, then to the next one. This keeps batches
large and partitions even.
"""

import random

from quorumlog.protocol.partitioning import partition_of_key as partition_of_key


class StickyPartitioner:
    """Round robin by batch. The first partition is random, so that many producers do not all begin
    with partition 0."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._current: int | None = None

    def current(self, partition_count: int) -> int:
        """Return the present partition for records without a key."""
        if self._current is None or self._current >= partition_count:
            self._current = self._rng.randrange(partition_count)
        return self._current

    def batch_complete(self, partition: int, partition_count: int) -> None:
        """Switch to the next partition if a batch of the current one was closed."""
        if partition == self._current:
            self._current = (partition + 1) % partition_count
