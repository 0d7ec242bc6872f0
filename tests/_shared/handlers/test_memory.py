"""Records that wait use bounded memory, and hold up no other partition. In virtual time."""

import asyncio
import gc
import random
import tracemalloc
from collections import Counter

import pytest

from quorumlog import RetryLater
from quorumlog._shared.handlers import read_ahead
from quorumlog.client.consuming import budget
from support.coordinators import on_nodes

both_kinds = pytest.mark.parametrize("kind", ["group", "checkpoint"])


class Deliveries:
    """Postpones the records with the key ``stuck``."""

    def __init__(self, client, kind, **options):
        self.client, self.done = client, Counter()
        self.consumer = client.consumer("in", **{kind: "g"}, **options)

    async def handle(self, record):
        if record.key == b"stuck":
            raise RetryLater(delay_s=5)
        self.done[record.partition] += 1

    async def send(self, partition, key, count, size_bytes):
        """``key``: None gives each record its own."""
        records = [(key or b"%d" % n, random.Random(n).randbytes(size_bytes)) for n in range(count)]
        async with self.client.producer("in") as producer:
            await producer.send_many(records, partition=partition)

    @property
    def window(self):
        return self.consumer._mode.wakeup.work.window

    async def __aenter__(self):
        self._work = asyncio.create_task(self.consumer.work(self.handle, concurrency=4))
        return self

    async def __aexit__(self, *error):
        self.consumer.stop()
        await self._work
        await self.consumer.close()


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(read_ahead, "SHARED_BYTES", 200_000)
    monkeypatch.setattr(read_ahead, "MAX_BYTES", 400_000)
    monkeypatch.setattr(read_ahead, "SHARED_RECORDS", 300)
    monkeypatch.setattr(read_ahead, "MAX_RECORDS", 1000)
    monkeypatch.setattr(read_ahead, "READ_RECORDS", 20)


@both_kinds
@on_nodes(1)
async def test_finished_records_behind_a_waiting_one_use_no_room(
    cluster, client, kind, small_limits
):
    await client.create_topic("in", partitions=4)
    async with Deliveries(client, kind) as deliveries:
        for partition in range(3):
            await deliveries.send(partition, b"stuck", 1, 10)
            await deliveries.send(partition, None, 100, 5000)
            await asyncio.sleep(3)
        await deliveries.send(3, None, 10, 10)
        await asyncio.sleep(3)
        assert deliveries.done == {0: 100, 1: 100, 2: 100, 3: 10}
        assert deliveries.window.size_bytes == 3 * len(b"stuck0123456789")


@both_kinds
@on_nodes(1)
async def test_a_waiting_record_does_not_keep_its_batch_in_memory(cluster, client, kind):
    await client.create_topic("in")
    async with client.producer("in") as producer:
        for number in range(100):
            await producer.send_many([(b"stuck", b""), (b"%d" % number, bytes(200_000))])
    tracemalloc.start()
    try:
        async with Deliveries(client, kind) as deliveries:
            await asyncio.sleep(8)
            assert (deliveries.done[0], deliveries.window.unfinished_count) == (100, 100)
            gc.collect()
            while_waiting_bytes, _ = tracemalloc.get_traced_memory()
        gc.collect()
        afterwards_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert while_waiting_bytes - afterwards_bytes < 5_000_000  # of 20 MB


@both_kinds
@pytest.mark.parametrize(("count", "size_bytes"), [(8, 40_000), (60, 4000), (400, 1)])
@on_nodes(1)
async def test_a_healthy_partition_continues_beside_many_stuck_ones(
    cluster, client, kind, count, size_bytes, small_limits, monkeypatch
):
    monkeypatch.setattr(budget, "LIMIT_BYTES", 2_000_000)
    await client.create_topic("in", partitions=21)
    async with Deliveries(client, kind, max_bytes=100_000, prefetch_bytes=500_000) as deliveries:
        for partition in range(20):
            await deliveries.send(partition, b"stuck", 1, 10)
            await deliveries.send(partition, b"stuck", count, size_bytes)
            await asyncio.sleep(1)
        await deliveries.send(20, None, count, size_bytes)
        await asyncio.sleep(10)
        assert deliveries.done == {20: count}
        assert deliveries.window.size_bytes < read_ahead.MAX_BYTES
        assert deliveries.window.unfinished_count < read_ahead.MAX_RECORDS
