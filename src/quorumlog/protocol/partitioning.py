"""The rule that assigns keys to partitions. It is public, and the same for clients and nodes."""

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidArgument
from quorumlog.scalars import argument


def partition_of_key(key: bytes, partition_count: int) -> int:
    """Return the partition for ``key``: its CRC-32C, modulo the number of partitions.

    This rule does not change, so clients in other languages can implement it, and programs can use
    it to distribute work in the same way as records.
    """
    if type(partition_count) is not int:
        partition_count = argument(partition_count)
    if partition_count < 1:
        raise InvalidArgument(f"a topic cannot have {partition_count} partitions")
    try:
        return crc32c(key) % partition_count
    except TypeError as error:
        raise InvalidArgument(f"a key must be bytes, not {type(key).__name__}") from error
