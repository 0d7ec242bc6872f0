"""A directory that only short programs use, in virtual time."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

import quorumlog
from quorumlog import AsyncClient
from quorumlog.client.local_transport import LocalConnector
from quorumlog.eventstore import NewEvent
from quorumlog.local.in_process.hosting import serve_link
from quorumlog.local.in_process.memory import SETTINGS, InlineExecutor, MemoryKeyStores
from quorumlog.local.node import last_run
from quorumlog.local.node.first_use import OPEN_ALL_AFTER_S
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import Executors, Resources
from sim.clock import SimClock
from sim.disk import SimDisk
from sim.loop import SimLoop

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Directory:
    def __init__(self):
        self.rng = random.Random(0)
        self.disk = SimDisk(self.rng)
        self.clock = SimClock(asyncio.get_running_loop())
        self.key_stores = MemoryKeyStores()

    @asynccontextmanager
    async def program(self):
        """Start a node with one client, and stop it as a directory does after its last client."""
        executors = Executors(*[InlineExecutor()] * 5)
        resources = Resources(self.disk, self.clock, executors, self.key_stores, self.rng)
        node = self.node = LocalNode(NodeConfig(**SETTINGS, compaction_bytes_s=2**30), resources)
        await node.start()
        methods = node.services.methods
        connector = LocalConnector("file:simulated", lambda it: serve_link(Session(methods), it))
        async with AsyncClient(connector=connector, rng=self.rng, clock=self.clock) as client:
            yield client
        await node.finish_due_work()
        await node.close()
        assert not node.failure.done()

    async def run_unrelated_program(self):
        async with self.program() as client:
            await client.event_store("events").append("s", NewEvent({}, "A"))

    async def values(self, topic):
        async with self.program() as client, client.consumer(topic, follow=False) as consumer:
            return [record.value async for record in consumer]

    async def fill(self, topic, values, **config):
        async with self.program() as client:
            await client.create_topic(topic, config=config)
            async with client.producer(topic) as producer:
                for value in values:
                    await producer.send(value, key=b"k")

    def wait(self, time_ms):
        """Move both clocks forward, while no program runs."""
        self.clock.skew_ms += time_ms
        self.clock.boot(self.clock.monotonic_s() + time_ms / 1000)

    def reboot(self, off_ms):
        self.clock.skew_ms += off_ms
        self.clock.boot(0.0)

    def open_partitions(self):
        return len(self.node.core.host.replicas) - 1


def in_virtual_time(test):
    def run():
        loop = SimLoop()

        async def main():
            await test(Directory())

        try:
            loop.run_until_complete(main())
        finally:
            loop.dispose()

    run.__name__ = test.__name__
    return run


@in_virtual_time
async def test_a_limit_of_records_is_applied_by_the_program_that_passes_it(directory):
    await directory.fill("t", [b"%d" % number for number in range(10)], retention_records=2)
    for _ in range(3):
        async with directory.program() as client, client.producer("t") as producer:
            await producer.send(b"new")
    assert set(await directory.values("t")) == {b"new"}


@in_virtual_time
async def test_records_expire_in_a_topic_that_no_program_uses(directory):
    await directory.fill("t", [b"old"], retention_ms=7 * DAY_MS)
    directory.wait(6 * DAY_MS)
    await directory.run_unrelated_program()
    assert await directory.values("t") == [b"old"]
    directory.wait(2 * DAY_MS)
    await directory.run_unrelated_program()
    assert await directory.values("t") == []


@in_virtual_time
async def test_compaction_reaches_a_topic_that_no_program_uses(directory):
    await directory.fill("t", [b"1", b"2", b"3"], cleanup="compact")
    directory.wait(DAY_MS + HOUR_MS)
    await directory.run_unrelated_program()
    assert await directory.values("t") == [b"3"]


@in_virtual_time
async def test_a_wall_clock_that_is_wrong_for_some_hours_deletes_nothing(directory):
    await directory.fill("t", [b"old"], retention_ms=7 * DAY_MS)
    directory.reboot(off_ms=365 * DAY_MS)
    for _ in range(3):
        async with directory.program() as client, client.producer("t") as producer:
            await producer.send(b"new")
        directory.wait(6 * HOUR_MS)
    directory.clock.skew_ms -= 365 * DAY_MS
    directory.wait(2 * DAY_MS)
    await directory.run_unrelated_program()
    assert await directory.values("t") == [b"old", b"new", b"new", b"new"]


@in_virtual_time
async def test_further_steps_of_a_wrong_clock_do_not_confirm_the_first(directory):
    await directory.fill("t", [b"old"], retention_ms=7 * DAY_MS)
    for _ in range(4):
        directory.clock.skew_ms += 365 * DAY_MS
        await directory.run_unrelated_program()
    assert await directory.values("t") == [b"old"]


@pytest.mark.long
@in_virtual_time
async def test_records_expire_on_a_machine_that_is_off_most_of_the_time(directory):
    await directory.fill("t", [b"old"], retention_ms=3 * DAY_MS)
    found = []
    for _ in range(8):
        directory.reboot(off_ms=DAY_MS + 1000)
        await directory.run_unrelated_program()
        found.append(len(await directory.values("t")))
    assert found == [1, 1, 1, 1, 1, 1, 0, 0]


@in_virtual_time
async def test_keys_expire_after_a_reboot(directory):
    async with directory.program() as client:
        await client.table("t").put("k", b"v", ttl_s=600)
    directory.reboot(off_ms=1000)
    directory.wait(100_000)
    for expected in (True, False):
        async with directory.program() as client:
            assert (await client.table("t").get("k") is not None) is expected
        directory.wait(700_000)


@in_virtual_time
async def test_a_deleted_topic_is_purged_when_its_time_is_certainly_over(directory):
    await directory.fill("t", [b"old"])
    async with directory.program() as client:
        await client.alter_cluster(keep_deleted_s=86_400)
        await client.delete_topic("t")
    files = f"{SETTINGS['data_dir']}/groups/1"
    directory.reboot(off_ms=2 * DAY_MS)
    await directory.run_unrelated_program()
    assert directory.disk.exists(files)
    directory.wait(DAY_MS)
    await directory.run_unrelated_program()
    assert not directory.disk.exists(files)


@pytest.mark.long
@in_virtual_time
async def test_the_work_of_a_script_does_not_grow_with_the_stores(directory):
    changes = []
    for stores in (1, 12):
        async with directory.program() as client:
            for number in range(stores):
                await client.event_store(f"store-{number}").append("s", NewEvent({}, "A"))
                await client.table(f"table-{number}").put("k", b"v")
        for _ in range(2):  # from then on, each run replaces a saved state
            await directory.run_unrelated_program()
        before, started_s = directory.disk.changes, asyncio.get_running_loop().time()
        await directory.run_unrelated_program()
        changes.append(directory.disk.changes - before)
        assert asyncio.get_running_loop().time() - started_s < 0.005  # it has waited for no timer
    assert changes[0] == changes[1]


@in_virtual_time
async def test_partitions_are_opened_by_their_first_use(directory):
    for topic in "abc":
        await directory.fill(topic, [b"1"])
    async with directory.program() as client:
        assert directory.open_partitions() == 0
        await client.append_at("a", 0, 1, [b"2"])
        assert directory.open_partitions() == 1
        assert [it.partitions[0].high_watermark for it in await client.list_topics()] == [2, 1, 1]
    async with directory.program() as client:
        assert not (await client.cluster_status()).problems
    async with directory.program() as client:
        await asyncio.sleep(OPEN_ALL_AFTER_S + 1)
        assert directory.open_partitions() == 3


@in_virtual_time
async def test_the_node_reaches_closed_partitions_for_transactions_groups_and_queues(directory):
    await directory.fill("t", [b"1"])

    async def transact(client):
        transaction = (
            client.table("a").transaction().put("k", b"v").put_in(client.table("b"), "k", b"v")
        )
        await transaction.append("t", b"2").commit()

    async def read_in_group(client):
        async with client.consumer("t", group="g", auto_commit_s=None) as consumer:
            await consumer.commit(await anext(consumer))

    async def take_job(client):
        async with client.queue("t", "q") as queue:
            await (await anext(queue)).accept()

    loop = asyncio.get_running_loop()
    for use in (transact, transact, read_in_group, read_in_group, take_job, take_job):
        async with directory.program() as client:
            started_s = loop.time()
            await use(client)
            assert loop.time() - started_s < OPEN_ALL_AFTER_S / 5, use.__name__


@in_virtual_time
async def test_all_partitions_are_opened_unless_the_hint_is_that_of_the_last_run(directory):
    await directory.fill("t", [b"1"])
    path = f"{SETTINGS['data_dir']}/{last_run.NAME}"
    outdated = directory.disk.content(path)
    assert await directory.values("t") == [b"1"]
    for content in (outdated, b"damaged"):
        directory.disk.open(path).write_at(0, [content])
        async with directory.program():
            assert directory.open_partitions() == 1


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("options", ["", "?exclusive=1"])
def test_scripts_apply_retention_to_a_real_directory(tmp_path, options):
    for script in range(2):
        with quorumlog.connect(f"file:{tmp_path}{options}") as client:
            client.create_topic("t", retention_records=2, exist_ok=True)
            for number in range(10 * script, 10 * script + 10):
                client.append_at("t", 0, number, [b"v"])
    with quorumlog.connect(f"file:{tmp_path}{options}") as client:
        assert client.describe_topic("t").partitions[0].log_start_offset == 10


@pytest.mark.slow
@pytest.mark.cluster
def test_scripts_move_records_to_object_storage(tmp_path):
    bucket, data = tmp_path / "bucket", tmp_path / "data"
    bucket.mkdir()
    data.mkdir()
    (data / "quorumlog.toml").write_text(f'object_storage = "{bucket}"')
    with quorumlog.connect(data, exclusive=True) as client:
        client.create_topic("t", config={"local_retention_ms": 1})
        client.append_at("t", 0, 0, [b"uploaded"])

    def is_uploaded_by_a_script():
        with quorumlog.connect(data, exclusive=True) as client:
            client.table("other").get("k")
        return any(b"uploaded" in it.read_bytes() for it in bucket.rglob("*") if it.is_file())

    assert any(is_uploaded_by_a_script() for _ in range(10))
