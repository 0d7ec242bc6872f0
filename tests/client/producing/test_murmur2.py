"""A producer can choose partitions as Kafka's Java client does."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kafka.partitioner import murmur2

from quorumlog.errors import InvalidArgument
from quorumlog.log.format.partitioners import murmur2_partition
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


def expected(key: bytes, count: int) -> int:
    return (murmur2(key) & 0x7FFFFFFF) % count


@given(st.binary(), st.integers(1, 2**31))
def test_the_partition_is_that_of_kafka_python(key: bytes, count: int) -> None:
    assert murmur2_partition(key, count) == expected(key, count)


@simulated
async def test_single_and_bulk_sends_use_the_partitioner() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    cluster.add_partitions("t", 7)
    keys = ["", *(f"clé-{number}" for number in range(20))]
    async with (
        client_of(cluster) as client,
        client.producer("t", partitioner="murmur2") as producer,
    ):
        for key in keys:
            single = await producer.send(b"v", key=key)
            (run,) = await producer.submit_many([(key, b"v")])
            bulk = await run.acknowledged
            assert single.partition == bulk.partition == expected(key.encode(), 7)


@simulated
async def test_an_unknown_partitioner_is_refused() -> None:
    async with client_of(HookedCluster()) as client:
        with pytest.raises(
            InvalidArgument, match="must be crc32c, murmur2, crc32 or None, not 'fnv'"
        ):
            client.producer("t", partitioner="fnv")
