"""The keys that the indexes of all partitions lack stay within the memory of their node."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest

from quorumlog._base.runtime.budgets import Budgets
from quorumlog.errors import ConditionFailed, StorageError, Unavailable
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.types import ABSENT, RecordData
from support.brokers import Brokers
from support.virtual_time import simulated

PARTITIONS, PER_BATCH = 8, 100
RECORD_BYTES = 800
BATCH_BYTES = PER_BATCH * RECORD_BYTES
BUDGET = 4 * BATCH_BYTES


class Small(Budgets):
    recent_key_bytes = BUDGET


class Indexes(Brokers):
    """``a`` leads all partitions. Each step of their indexes takes 0.1 s."""

    budgets = Small()

    def __init__(self):
        super().__init__()
        self.error, self.most_bytes = None, 0
        self._keys = (b"%d" % number for number in count())

    async def run(self, step):
        await asyncio.sleep(0.1)
        if self.error is not None:
            raise self.error
        return step()

    @property
    def held_bytes(self):
        recent = [each.recent for each in self.indexes]
        return sum(RECORD_BYTES + len(key) for each in recent for key in each._entries)

    def batch(self, padding=b""):
        keys = [next(self._keys) + padding for _ in range(PER_BATCH)]
        draft = Draft.of(encode_body([RecordData(b"value", key) for key in keys]), PER_BATCH)
        return draft, dict.fromkeys(keys, ABSENT)

    async def append(self, partition, batch=None):
        return await self.broker.keyed.find("t", partition).append(*(batch or self.batch()))

    async def produce(self, partition, batches, padding=b""):
        for _ in range(batches):
            await self.broker.produce("t", partition, self.batch(padding)[0])
            self.most_bytes = max(self.most_bytes, self.held_bytes)


@asynccontextmanager
async def indexes():
    async with Indexes() as cluster:
        await cluster.create("t", PARTITIONS, replicas=3, leader="a", key_index=True)
        await asyncio.sleep(1)
        cluster.indexes = list(cluster.nodes["a"].controller.key_indexes.values())
        for each in cluster.indexes:
            each._executor = cluster
        try:
            yield cluster
        finally:
            cluster.error = None


@simulated
async def test_all_partitions_together_keep_a_bounded_number_of_keys():
    async with indexes() as cluster:
        await asyncio.gather(*(cluster.produce(each, 5) for each in range(PARTITIONS)))
        assert cluster.most_bytes <= BUDGET + BATCH_BYTES


@simulated
async def test_long_keys_count_with_their_length():
    async with indexes() as cluster:
        await cluster.produce(0, 10, padding=bytes(RECORD_BYTES))
        assert cluster.most_bytes <= BUDGET + 2 * BATCH_BYTES


@pytest.mark.parametrize("leader", ["a", "b"])
@simulated
async def test_a_partition_without_calls_frees_its_keys(leader):
    async with indexes() as cluster:
        await cluster.produce(0, 2)
        assert cluster.held_bytes
        await cluster.lead("t", leader)
        await asyncio.sleep(3)
        assert cluster.held_bytes == 0


@simulated
async def test_an_index_that_cannot_be_written_stops_only_conditions_when_memory_is_short():
    async with indexes() as cluster:
        cluster.error, first = StorageError("the disk fails"), cluster.batch()
        await cluster.append(0, first)
        await cluster.produce(0, 15)
        assert cluster.most_bytes <= BUDGET + BATCH_BYTES
        await asyncio.sleep(2)
        with pytest.raises(Unavailable, match="the disk fails"):
            await cluster.append(0, first)
        assert (await cluster.append(1)).base_offset == 0
        cluster.error = None
        with pytest.raises(ConditionFailed):
            await cluster.append(0, first)


@simulated
async def test_keys_that_stay_in_memory_do_not_stop_other_partitions():
    async def hang(step):
        await resumed.wait()
        return step()

    async with indexes() as cluster:
        resumed = asyncio.Event()
        for each in cluster.indexes[1:]:
            each._executor = type("Hanging", (), {"run": staticmethod(hang)})
        try:
            for partition in range(1, 5):
                await cluster.produce(partition, 1)
            await asyncio.wait_for(cluster.produce(0, 10), 10)
        finally:
            resumed.set()
