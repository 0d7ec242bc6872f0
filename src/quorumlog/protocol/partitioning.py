"""The rule that assigns keys to partitions. It is public, and the same for clients and nodes."""

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.scalars import argument, as_bytes
from quorumlog.errors import InvalidArgument


def partition_of_key(key: bytes | str, partition_count: int) -> int:
    """Return the partition for ``key``: its CRC-32C, modulo the number of partitions. Producers do
    this by default, so you need it only to find where a key is.

    This rule does not change, so clients in other languages can implement it, and programs can use
    it to distribute work in the same way as records. A str is encoded as UTF-8.
    """
    if type(partition_count) is not int:
        partition_count = argument(partition_count)
    if partition_count < 1:
        raise InvalidArgument(f"a topic cannot have {partition_count} partitions")
    return crc32c(key if type(key) is bytes else as_bytes("a key", key)) % partition_count
