"""Appends that come faster than the leader's key index follows them."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest

import quorumlog
from quorumlog.errors import NotLeader, StorageError
from quorumlog.eventstore import NewEvent
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index import index as log_index
from quorumlog.log.key_index.runs import layers, merging
from quorumlog.server.partition import key_index
from quorumlog.types import ABSENT, RecordData
from support.brokers import Brokers
from support.virtual_time import simulated

PER_BATCH = 20
MAX_HELD = 200
STEP_S = 0.1


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(key_index, "_HELD_RECORDS", 40)
    monkeypatch.setattr(key_index, "_MAX_HELD_RECORDS", MAX_HELD, raising=False)
    monkeypatch.setattr(log_index, "_STEP_BYTES", 1)


class SlowIndex(Brokers):
    """Each step of the key index of ``a`` takes ``STEP_S``, and waits for ``disk_answers``."""

    def __init__(self):
        super().__init__()
        self.disk_answers = asyncio.Event()
        self.disk_answers.set()
        self.error = None
        self.most_held = 0
        self._keys = (b"%d" % number for number in count())

    async def run(self, step):
        await asyncio.sleep(STEP_S)
        await self.disk_answers.wait()
        if self.error is not None:
            raise self.error
        return step()

    def batch(self):
        keys = [next(self._keys) for _ in range(PER_BATCH)]
        draft = Draft.of(encode_body([RecordData(b"value", key) for key in keys]), PER_BATCH)
        return draft, dict.fromkeys(keys, ABSENT)

    async def append(self):
        ack = await self.broker.keyed.find("t", 0).append(*self.batch())
        self.most_held = max(self.most_held, self.index.recent.held_records)
        return ack

    async def produce(self):
        ack = await self.broker.produce("t", 0, self.batch()[0])
        self.most_held = max(self.most_held, self.index.recent.held_records)
        return ack

    async def waiting_append(self):
        """Stop the index, and append until a call waits for it."""
        self.disk_answers.clear()
        for _ in range(2 * MAX_HELD // PER_BATCH):
            _, waiting = await asyncio.wait([asyncio.ensure_future(self.append())], timeout=1)
            if waiting:
                return waiting.pop()
        pytest.fail("no append has waited")


@asynccontextmanager
async def slow_index():
    async with SlowIndex() as cluster:
        await cluster.create("t", replicas=3, leader="a", key_index=True)
        await asyncio.sleep(1)
        cluster.index = cluster.nodes["a"].controller.key_indexes[cluster.group("t")]
        cluster.index._executor = cluster
        try:
            yield cluster
        finally:
            cluster.error = None
            cluster.disk_answers.set()


@pytest.mark.parametrize("call", [SlowIndex.append, SlowIndex.produce])
@simulated
async def test_the_leader_holds_a_bounded_number_of_records(call):
    async with slow_index() as cluster:
        offsets = [(await call(cluster)).base_offset for _ in range(60)]
        assert offsets == [*range(0, 60 * PER_BATCH, PER_BATCH)]
        assert cluster.most_held <= MAX_HELD + PER_BATCH


@simulated
async def test_produced_batches_keep_their_order_while_they_wait():
    async with slow_index() as cluster:
        waiting = await cluster.waiting_append()
        outcomes = [cluster.broker.produce("t", 0, cluster.batch()[0]) for _ in range(30)]
        cluster.disk_answers.set()
        await waiting
        offsets = [(await outcome).base_offset for outcome in outcomes]
        assert offsets == sorted(offsets)


@simulated
async def test_no_append_waits_for_a_whole_merge(monkeypatch):
    monkeypatch.setattr(layers, "FLUSH_BYTES", 1)
    monkeypatch.setattr(layers, "SMALL_RUN_BYTES", 0)
    monkeypatch.setattr(merging, "_WINDOW_BLOCKS", 1)
    async with slow_index() as cluster:
        store, now_s = cluster.index._index._store, asyncio.get_running_loop().time
        for _ in range(150):
            began_s = now_s()
            await cluster.append()
            assert now_s() - began_s < 20 * STEP_S
            assert not store.is_crowded()


@simulated
async def test_appends_go_on_if_the_index_cannot_be_written():
    async with slow_index() as cluster:
        waiting = await cluster.waiting_append()
        cluster.error = StorageError("the disk fails")
        cluster.disk_answers.set()
        async with asyncio.timeout(1):
            first = await waiting
            assert (await cluster.append()).base_offset == first.base_offset + PER_BATCH


@simulated
async def test_a_waiting_append_is_refused_after_a_change_of_leader():
    async with slow_index() as cluster:
        waiting = await cluster.waiting_append()
        await cluster.lead("t", "b")
        with pytest.raises(NotLeader):
            await asyncio.wait_for(waiting, 1)


@simulated
async def test_the_records_of_an_earlier_term_hold_up_no_append(monkeypatch):
    monkeypatch.setattr(key_index, "_MAX_GAP", 10)
    async with slow_index() as cluster:
        cluster.disk_answers.clear()
        for _ in range(2):
            await cluster.produce()
        await cluster.lead("t", "b")
        for _ in range(2 * MAX_HELD // PER_BATCH):
            await cluster.nodes["b"].broker.produce("t", 0, cluster.batch()[0])
        await cluster.lead("t", "a")
        for _ in range(2):
            await asyncio.wait_for(cluster.produce(), 1)


@pytest.mark.parametrize("per_append", [PER_BATCH, 1000])
def test_the_index_follows_in_a_loop_with_eager_tasks(per_append):
    async def main():
        # Python 3.11 has no eager tasks.
        asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
        async with quorumlog.connect_async("memory:", request_timeout_s=5) as client:
            store = client.event_store("orders")
            for _ in range(30):
                await store.append("order", *(NewEvent({}, "Paid") for _ in range(per_append)))
            assert len(await store.load("order")) == 30 * per_append

    asyncio.run(main())
