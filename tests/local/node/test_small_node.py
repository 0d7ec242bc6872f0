"""What a node without a network costs while it is idle or small, in virtual time."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

from quorumlog import AsyncClient
from quorumlog.client.local_transport import LocalConnector
from quorumlog.errors import DiskFull
from quorumlog.eventstore import NewEvent
from quorumlog.local.in_process.hosting import serve_link
from quorumlog.local.in_process.memory import InlineExecutor, MemoryKeyStores
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.replication.quiescence.quiescer import Quiescer
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import Executors, Resources
from sim.clock import SimClock
from sim.disk import SimDisk
from support.steps import let_steps_take
from support.virtual_time import simulated

MIB = 1024 * 1024
RESERVE = "/data/groups.reserve"
RETRIES_S = 2
"""A client repeats a batch that a full disk has refused for this time."""


@asynccontextmanager
async def node_and_client(disk=None, timeout_s=30, **settings):
    rng, clock, executor = random.Random(1), SimClock(asyncio.get_running_loop()), InlineExecutor()
    executors = Executors(*[executor] * 5)
    resources = Resources(disk or SimDisk(rng), clock, executors, MemoryKeyStores(), rng)
    # Scrubbing needs a thread, and compaction would sleep to keep its rate.
    config = NodeConfig(data_dir="/data", scrub_bytes_s=0, compaction_bytes_s=1 << 30, **settings)
    node = LocalNode(config, resources)

    async def attach(link):
        await serve_link(Session(node.services.methods), link)

    try:
        await node.start()
        connector = LocalConnector("file:/data", attach)
        async with AsyncClient(
            connector=connector, request_timeout_s=timeout_s, rng=rng, clock=clock
        ) as client:
            yield node, client
        assert not node.failure.done()
    finally:
        await node.close()


async def callbacks_within(duration_s):
    """Sleep, and return the callbacks that others have scheduled meanwhile."""
    loop, callbacks = asyncio.get_running_loop(), []
    sleep = asyncio.ensure_future(asyncio.sleep(duration_s))
    await asyncio.sleep(0)

    def noting(schedule, position):
        def note(*arguments, **named):
            if not sleep.done() and loop.time() < end_s:
                callbacks.append(arguments[position])
            return schedule(*arguments, **named)

        return note

    end_s = loop.time() + duration_s - 0.001
    loop.call_soon, loop.call_at = noting(loop.call_soon, 0), noting(loop.call_at, 1)
    await sleep
    del loop.call_soon, loop.call_at
    return callbacks


async def values_of(client, topic):
    async with client.consumer(topic, follow=False) as consumer:
        return [record.value async for record in consumer]


@simulated
async def test_an_idle_node_runs_nothing_and_works_again():
    async with node_and_client() as (_, client):
        await client.create_topic("week", retention_ms=7 * 24 * 3600 * 1000)
        for version in range(2):
            await client.event_store("e").append("s", NewEvent({}, "Added"))
            await client.append_at("week", 0, version, [b"a"])
            async with client.table("t").lock("l"), client.queue("week", "q") as queue:
                await (await queue.get()).accept()
            await asyncio.sleep(120)
            assert await callbacks_within(1000) == []


@simulated
async def test_a_waiting_consumer_lets_the_node_sleep_and_gets_the_next_record():
    async with node_and_client() as (node, client):
        await client.create_topic("t")
        async with client.consumer("t") as consumer:
            waiting = asyncio.create_task(consumer.next_batch())
            await asyncio.sleep(30)
            for _ in range(60):
                await asyncio.sleep(1)
                assert node.core.host.idleness.is_idle
            await client.append_at("t", 0, 0, [b"a"])
            assert [record.value for record in await waiting] == [b"a"]
            assert not node.core.host.idleness.is_idle


@simulated
async def test_the_timer_of_heartbeats_fires_only_once_after_a_write(monkeypatch):
    async with node_and_client() as (_, client):
        await client.create_topic("t")
        await asyncio.sleep(3)
        fired, fire = [], Quiescer._on_interval
        monkeypatch.setattr(Quiescer, "_on_interval", lambda self: fired.append(fire(self)))
        await client.append_at("t", 0, 0, [b"a"])
        await asyncio.sleep(1)
        assert len(fired) == 1


@simulated
async def test_the_partitions_of_an_idle_queue_cost_nothing():
    let_steps_take(0)
    counts = []
    for partitions in (1, 10):
        async with node_and_client() as (_, client):
            await client.create_topic("t", partitions=partitions)
            async with client.queue("t", "q") as queue:
                waiting = asyncio.create_task(queue.get())
                await asyncio.sleep(20)
                counts.append(len(await callbacks_within(20)))
                await client.append_at("t", partitions - 1, 0, [b"a"])
                await asyncio.wait_for(waiting, 0.1)
    assert counts[1] <= counts[0] + 10


@simulated
async def test_an_idle_node_deletes_records_when_they_are_due():
    async with node_and_client() as (node, client):
        await client.create_topic("t", retention_ms=1_000_000)
        await client.append_at("t", 0, 0, [b"a"])
        await asyncio.sleep(990)
        assert node.core.host.idleness.is_idle
        assert await values_of(client, "t") == [b"a"]
        await asyncio.sleep(20)
        assert await values_of(client, "t") == []


@simulated
async def test_an_idle_node_compacts_when_that_is_due():
    async with node_and_client() as (_, client):
        config = {"max_compaction_lag_ms": 1_000_000}
        await client.create_topic("t", cleanup="compact", config=config)
        async with client.producer("t") as producer:
            for value in (b"old", b"new"):
                await producer.send(value, key=b"key")
        await asyncio.sleep(990)
        assert await values_of(client, "t") == [b"old", b"new"]
        await asyncio.sleep(40)
        assert await values_of(client, "t") == [b"new"]


@pytest.mark.long
@simulated
async def test_an_idle_node_expires_a_key_when_it_is_due():
    async with node_and_client() as (node, client):
        await client.table("t").put("key", b"a", ttl_s=1000)
        await asyncio.sleep(990)
        keys = node.core.broker.tables.server_of(1).replica.state.keys
        assert keys.count() == 1
        await asyncio.sleep(20)
        assert keys.count() == 0


@simulated
async def test_an_idle_node_purges_a_deleted_topic_when_it_is_due():
    async with node_and_client() as (node, client):
        await client.alter_cluster(keep_deleted_s=1000)
        await client.create_topic("t")
        await client.append_at("t", 0, 0, [b"a"])
        await client.delete_topic("t")
        await asyncio.sleep(990)
        assert len(node.core.controller.metadata.deleted_topics()) == 1
        await asyncio.sleep(20)
        assert not node.core.controller.metadata.deleted_topics()


def reserve_bytes(disk):
    return len(disk.content(RESERVE))


def fill(disk, except_bytes=0):
    """Let other programs take all free space."""
    others = disk.open("/others", create=True)
    others.allocate(others.size_bytes() + disk.free_bytes() - except_bytes)


@simulated
async def test_the_reserve_grows_with_the_data_up_to_its_setting():
    disk = SimDisk(random.Random(1), 256 * MIB)
    async with node_and_client(disk, disk_reserve_bytes=2 * MIB) as (_, client):
        await client.create_topic("t")
        assert reserve_bytes(disk) < MIB // 2
        for offset in range(12):
            await client.append_at("t", 0, offset, [bytes(100_000)])
            assert reserve_bytes(disk) >= min(200_000 * (offset + 1), 2 * MIB)
        assert reserve_bytes(disk) == 2 * MIB


@pytest.mark.parametrize("size_bytes", [10_000, 900_000])
@simulated
async def test_on_a_full_disk_a_small_directory_refuses_records_and_still_deletes(size_bytes):
    disk = SimDisk(random.Random(1), 32 * MIB)
    async with node_and_client(disk, RETRIES_S) as (_, client):
        await client.create_topic("t")
        await client.append_at("t", 0, 0, [b"first"])
        fill(disk)
        end = 1
        with pytest.raises(DiskFull):  # noqa: PT012
            while True:
                await client.append_at("t", 0, end, [bytes(size_bytes)])
                end += 1
        assert len(await values_of(client, "t")) == end
        await client.delete_before("t", 0, end)
    async with node_and_client(disk, RETRIES_S) as (_, client):
        assert await values_of(client, "t") == []
        disk.remove("/others")
        await client.append_at("t", 0, end, [bytes(size_bytes)])


@pytest.mark.long
@simulated
async def test_a_batch_that_is_too_large_for_the_disk_leaves_the_space_to_smaller_ones():
    disk = SimDisk(random.Random(1), 256 * MIB)
    async with node_and_client(disk, RETRIES_S) as (_, client):
        await client.create_topic("t")
        await client.append_at("t", 0, 0, [b"first"])
        size_bytes = reserve_bytes(disk)
        fill(disk, except_bytes=2 * MIB + MIB // 2)
        with pytest.raises(DiskFull):
            await client.append_at("t", 0, 1, [bytes(1_000_000)])
        assert reserve_bytes(disk) == size_bytes
        await client.append_at("t", 0, 1, [b"small"])


@pytest.mark.long
@simulated
async def test_a_start_on_a_nearly_full_disk_keeps_the_reserve_for_all_partitions():
    disk = SimDisk(random.Random(1), 256 * MIB)
    async with node_and_client(disk, RETRIES_S) as (_, client):
        await client.create_topic("t")
        await client.create_topic("large")
        await client.append_at("large", 0, 0, [bytes(1_000_000)] * 2)
    size_bytes = reserve_bytes(disk)
    fill(disk, except_bytes=MIB)
    async with node_and_client(disk, RETRIES_S) as (_, client):
        with pytest.raises(DiskFull):  # noqa: PT012
            for offset in range(100):
                await client.append_at("t", 0, offset, [bytes(20_000)])
                fill(disk)
        assert reserve_bytes(disk) >= size_bytes // 2


@pytest.mark.long
@simulated
async def test_a_short_program_does_not_leave_the_reserve_to_other_programs():
    disk = SimDisk(random.Random(1), 32 * MIB)
    async with node_and_client(disk, RETRIES_S) as (_, client):
        await client.create_topic("t")
        await client.append_at("t", 0, 0, [b"a", b"b", b"c"])
    for offset in (1, 2, 3):
        fill(disk)
        async with node_and_client(disk, RETRIES_S) as (_, client):
            await client.delete_before("t", 0, offset)
        assert reserve_bytes(disk) > 0


async def append_event(client):
    await client.event_store("e").append("s", NewEvent({}, "placed"))


async def produce_record(client):
    await client.create_topic("t", exist_ok=True)
    async with client.producer("t", delivery_timeout_s=5) as producer:
        await producer.send(b"value")


async def put_key(client):
    await client.table("k").put("key", b"value")


@pytest.mark.parametrize(
    ("free_kib", "write"),
    [
        *((free_kib, append_event) for free_kib in (0, 16, 24, 40, 64, 200)),
        (40, produce_record),
        (40, put_key),
    ],
)
@simulated
async def test_a_new_directory_names_a_full_disk_and_works_when_there_is_space(free_kib, write):
    disk = SimDisk(random.Random(1), 16 * MIB)
    fill(disk, except_bytes=free_kib * 1024)
    with pytest.raises(DiskFull):
        # The time suffices for a replica to give up its first batch, and to be opened again.
        async with node_and_client(disk, timeout_s=5) as (_, client):
            await write(client)
    disk.remove("/others")
    async with node_and_client(disk) as (_, client):
        await write(client)


@simulated
async def test_a_key_index_without_space_is_named_and_hides_no_records(monkeypatch, caplog):
    def refuse(self, group):
        raise DiskFull("the key index cannot be written")

    async with node_and_client(timeout_s=RETRIES_S) as (_, client):
        await client.create_topic("t")
        await client.append_at("t", 0, 0, [b"old"])
        with monkeypatch.context() as patch:
            patch.setattr(MemoryKeyStores, "open", refuse)
            with pytest.raises(DiskFull, match="free some space"):
                await append_event(client)
            assert caplog.text.count("key_index_not_opened") == 1
            await client.alter_topic("t", config={"key_index": True})
            await asyncio.sleep(1)
            await client.delete_topic("t")
        await append_event(client)
