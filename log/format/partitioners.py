"""The hashes with which native producers and Kafka's clients choose the partition of a key."""

import zlib
from collections.abc import Callable, Mapping
from typing import Final

from quorumlog._base.scalars import as_bytes
from quorumlog.log.format import loops
from quorumlog.protocol.partitioning import partition_of_key

NATIVE: Final = "crc32c"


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
