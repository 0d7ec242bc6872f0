"""Whatever remembers an offset, a version or a revision, after a recovery that has lost it.

These are the rows of the table in docs/design/failures.md. ``test_partition_recovery.py`` has those
of producers, lags and the bucket, and ``tests/server/node/repair/test_lost_events.py`` those with
threads.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest

from quorumlog import (
    ABSENT,
    AsyncClient,
    ComparisonFailed,
    HistoryLost,
    LockLost,
    QueryConflict,
    RevisionCompacted,
    StaleFencingToken,
    TopicConfig,
    UnreviewedLoss,
)
from quorumlog.client.consuming import pull_reader
from quorumlog.eventstore import Event, NewEvent, Query
from quorumlog.protocol.names import GROUP_TABLE
from sim.restore.over_the_network import SimBucket
from support.cluster_backups import Site
from support.kafka_groups import wire_to
from support.loaded_queries import as_loaded_by
from support.lost_majority import FIRST, LostMajority
from support.moving_cluster import RECORDS, TOPIC

pytestmark = pytest.mark.long

DOOMED = ["n4", "n5", "n1"]
SAFE = ["n2"]
NEW = [b"new %d" % number for number in range(5)]


def run(scenario) -> None:
    async def with_client(cluster: LostMajority) -> None:
        await cluster.start(*DOOMED)
        await cluster.hand_metadata_to(cluster["n2"])
        async with cluster.client("n2") as client:
            await scenario(cluster, client)

    LostMajority().run(with_client)


@asynccontextmanager
async def losing(cluster: LostMajority) -> AsyncIterator[None]:
    """The partitions on ``DOOMED`` lose what the block writes, and are recovered."""
    await asyncio.sleep(0.5)
    cluster.cut(["n1"], ["n4", "n5"])
    await asyncio.sleep(2.0)
    yield
    await cluster.lose("n4", "n5")
    cluster.network.heal()
    await cluster.recover()


async def place(cluster: LostMajority, client: AsyncClient, topic: str, nodes: list[str]) -> None:
    await client.assign_replicas(topic, 0, nodes)
    await cluster.until(lambda: set(cluster.metadata.partition(topic, 0).replicas) == set(nodes))


def guarded(topic: str):
    return pytest.raises(UnreviewedLoss, match=f"topic alter {topic} --loss-guard off")


async def lift_guard(client: AsyncClient, topic: str) -> None:
    await client.alter_topic(topic, config={"loss_guard": False})
    await asyncio.sleep(0.5)


async def doomed_store(client: AsyncClient):
    await client.create_topic("shop", config={"key_index": True}, assignments=[DOOMED])
    store = client.event_store("shop")
    await store.append("a", NewEvent(1, "paid"))
    return store


async def next_data(subscription):
    while not isinstance(item := await anext(subscription), Event):
        pass
    return item.data


async def consume(client: AsyncClient, **options) -> list[bytes]:
    async with client.consumer(TOPIC, follow=False, auto_commit_s=None, **options) as consumer:
        values = [record.value async for record in consumer]
        await consumer.commit()
    return values


def test_groups_checkpoints_and_queues_miss_no_new_record():
    async def scenario(cluster, client):
        async def work(count):
            values = []
            async with client.queue(TOPIC, group="q") as queue:
                for _ in range(count):
                    job = await queue.get(10)
                    values.append(job.value)
                    await job.accept()
            return values

        async def check_all_get(values):
            assert await consume(client, group="g") == values
            assert await consume(client, checkpoint="c") == values
            assert await work(len(values)) == values

        await client.alter_topic(TOPIC, retention_records=1000, force=True)
        await check_all_get(FIRST)
        for topic in cluster.metadata.topics():
            if topic.name != TOPIC:
                await place(cluster, client, topic.name, SAFE)
        async with losing(cluster):
            await cluster.produce(b"lost")
            await check_all_get([b"lost"])
        await cluster.produce(*NEW)
        assert (await client.group("g").describe()).lag == len(NEW)
        await check_all_get(NEW)

    run(scenario)


def test_the_loss_is_known_after_a_restore_a_trim_and_a_move():
    async def scenario(cluster, client):
        assert await client.lost_offsets(TOPIC, 0) == []
        async with losing(cluster):
            await cluster.produce(b"lost")
        await cluster.produce(b"new")
        end = await client.offset(TOPIC, 0, "latest")
        lost = [range(RECORDS, end - 1)]
        assert await client.lost_offsets(TOPIC, 0) == lost
        assert await client.checkpoints(TOPIC) == {}
        await cluster.until_regrown()
        site = Site(cluster, client, SimBucket(Random(0)))
        await site.back_up()
        await site.restore_topic(TOPIC, "copy")
        assert await client.lost_offsets("copy", 0) == lost
        await place(cluster, client, TOPIC, ["n1"])
        await client.delete_before(TOPIC, 0, end)
        await place(cluster, client, TOPIC, SAFE)
        assert await client.lost_offsets(TOPIC, 0) == lost

    run(scenario)


@pytest.mark.parametrize("options", [{}, {"stream": "a"}, {"types": ["paid"]}], ids=str)
def test_only_a_subscription_that_has_read_lost_events_stops(options):
    async def scenario(cluster, client):
        store = await doomed_store(client)
        ahead, behind = store.subscribe(**options), store.subscribe(**options)
        for subscription in ahead, behind:
            assert await next_data(subscription) == 1
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(next_data(subscription), 0.2)
        async with losing(cluster):
            await store.append("a", NewEvent(100, "paid"))
            assert await next_data(ahead) == 100
        await store.append("a", NewEvent(2, "paid"))
        await asyncio.sleep(2.0)
        restarted = store.subscribe(ahead.position, **options)
        for stale in ahead, ahead, restarted, store.read_all(ahead.position):
            with pytest.raises(HistoryLost) as raised:
                await next_data(stale)
            assert (raised.value.position, raised.value.start) == (2, 1)
        assert await next_data(behind) == 2
        assert await next_data(store.subscribe(raised.value.end, **options)) == 2

    run(scenario)


def test_an_event_that_arrives_while_a_subscription_asks_about_the_gap_is_returned(monkeypatch):
    async def scenario(cluster, client):
        async def append_and_ask(*arguments):
            await store.append("a", NewEvent(2, "paid"))
            await asyncio.sleep(0.5)
            return await ask(*arguments)

        store, ask = await doomed_store(client), client._fetch_calls.lost_offsets
        monkeypatch.setattr(client._fetch_calls, "lost_offsets", append_and_ask)
        subscription = store.subscribe("latest", stream="a")
        async with losing(cluster):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(next_data(subscription), 1.0)
        await asyncio.sleep(2.0)
        assert await asyncio.wait_for(next_data(subscription), 5.0) == 2

    run(scenario)


def test_a_reader_whose_fetches_end_within_the_gap_passes_it(monkeypatch):
    monkeypatch.setattr(pull_reader, "_FIRST_FETCH_BYTES", 1)
    monkeypatch.setattr(pull_reader, "DEFAULT_FETCH_BYTES", 700)

    async def scenario(cluster, client):
        store = await doomed_store(client)
        await store.append("a", NewEvent(2, "paid"))
        async with losing(cluster):
            await store.append("a", NewEvent(100, "paid"))
        await store.append("a", NewEvent(3, "paid"))
        assert [event.data async for event in store.read_all()] == [1, 2, 3]
        assert [event.data async for event in store.read_all(reverse=True)] == [3, 2, 1]

    run(scenario)


def add(total, event):
    return total + event.data


@pytest.mark.parametrize("way", ["append", "load", "aggregate", "read_all", "subscribe"])
def test_a_store_that_has_seen_a_lost_version_stops_until_it_is_opened_again(way):
    async def scenario(cluster, client):
        def pay(store, **options):
            return store.append("a", NewEvent(2, "paid"), **options)

        innocent, stale = await doomed_store(client), client.event_store("shop")
        totals = stale.aggregates(int, add)
        async with losing(cluster):
            writer = stale if way == "append" else client.event_store("shop")
            lost = await writer.append("a", NewEvent(100, "paid"))
            if way == "load":
                await stale.load("a")
            elif way == "aggregate":
                await totals.load("a")
            elif way != "append":
                assert await next_data(getattr(stale, way)(1)) == 100
        assert (await pay(stale)).version == lost.version
        *refusals, accepted = await asyncio.gather(
            pay(stale, expected=lost.version),
            stale.delete("a", expected=lost.version),
            anext(stale.read("a", lost.version + 1)),
            totals.execute("a", lambda total: NewEvent(total, "paid"), expected=lost.version),
            innocent.append("b", NewEvent(2, "paid"), expected=ABSENT),
            return_exceptions=True,
        )
        assert {type(each) for each in refusals} == {HistoryLost}
        assert "open the store" in str(refusals[0])
        assert accepted.version == 0
        reopened = client.event_store("shop")
        assert (await reopened.aggregates(int, add).load("a")).state == 3
        await pay(reopened, expected=(await reopened.load("a")).version)

    run(scenario)


def test_a_condition_in_lost_history_fails_and_decisions_continue():
    async def scenario(cluster, client):
        store, paid = await doomed_store(client), Query(["paid"])
        earlier = await store.load(paid)
        async with losing(cluster):
            await store.append(None, NewEvent(2, "paid"))
            lost = await store.load(paid)
        other = client.event_store("shop")
        assert len(await other.load(paid)) == 1
        for condition in (
            {"unless": as_loaded_by(other, lost)},
            {"unless": paid, "after": lost.position},
        ):
            with pytest.raises(HistoryLost):
                await other.append(None, NewEvent(0, "refused"), **condition)
        reads = [anext(other.read(paid, lost.position + 1)) for _ in range(4)]  # share a call
        for result in await asyncio.gather(*reads, return_exceptions=True):
            assert isinstance(result, HistoryLost)
        with pytest.raises(HistoryLost):
            await store.load(paid)
        totals = paid.fold(int, add)
        await other.decide(totals, lambda total: NewEvent(total + 10, "paid"), max_attempts=1)
        assert [each.data for each in await other.load(paid)] == [1, 11]
        with pytest.raises(QueryConflict):
            await other.append(None, NewEvent(0, "refused"), unless=as_loaded_by(other, earlier))

    run(scenario)


def test_a_query_that_scans_crosses_a_loss():
    async def scenario(cluster, client):
        store = await doomed_store(client)
        async with losing(cluster):
            await store.append("a", NewEvent(2, "paid"))
        store = client.event_store("shop")
        await store.append(None, NewEvent(3, "paid"), unless=Query(), after=0)
        assert [each.data for each in await store.load(Query())] == [1, 3]
        assert [each.data async for each in store.read(Query())] == [1, 3]
        assert [each.data async for each in store.read(Query(), reverse=True)] == [3, 1]

    run(scenario)


def test_a_silent_replica_does_not_delay_the_opening_of_a_store():
    async def scenario(cluster, client):
        await doomed_store(client)
        leader = cluster.leader(cluster.metadata.partition("shop", 0).group).node_id
        silent = next(name for name in DOOMED if name != leader)
        cluster.cut([silent], [name for name in cluster.names if name != silent])
        async with asyncio.timeout(0.5):
            assert len(await client.event_store("shop").load("a")) == 1

    run(scenario)


def test_a_writer_whose_fence_is_lost_cannot_write_again():
    async def scenario(cluster, client):
        async def send(token):
            async with client.producer(TOPIC, fencing_token=token) as producer:
                await producer.send(b"token %d" % token)

        async with losing(cluster):
            await client.fence(TOPIC, 0, 2)
        await client.alter_topic(TOPIC, config=TopicConfig())
        with guarded(TOPIC):
            await send(1)
        with guarded(TOPIC):
            await client.commit_checkpoint(TOPIC, "c", {0: 1}, fencing_token=1)
        await client.fence(TOPIC, 0, 2)
        await lift_guard(client, TOPIC)
        with pytest.raises(StaleFencingToken):
            await send(1)
        await send(2)
        assert await cluster.values() == [*FIRST, b"token 2"]

    run(scenario)


def test_a_lost_revision_stops_a_watch_and_fails_a_comparison():
    async def scenario(cluster, client):
        await client.create_topic("settings", config={"table": True}, assignments=[DOOMED])
        table = client.table("settings")
        await table.put("key", b"kept")
        async with table.watch() as watch:
            async with losing(cluster):
                revision = await table.put("key", b"lost")
                assert (await anext(watch)).value == b"lost"
            await table.put("key", b"new")
            with pytest.raises(RevisionCompacted, match=r"a recovery.*list the keys again"):
                await anext(watch)
        with pytest.raises(ComparisonFailed):
            await table.put("key", b"stale", if_revision=revision)

    run(scenario)


@pytest.mark.parametrize("doomed", [f"{GROUP_TABLE}g", "out"])
def test_a_group_whose_commits_or_outputs_are_lost_stops_until_it_is_reset(doomed):
    async def scenario(cluster, client):
        async def copy():
            async with client.consumer("in", group="g", auto_commit_s=None) as consumer:
                while records := await consumer.getmany(timeout_s=2.0):
                    async with consumer.transaction(records) as transaction:
                        for record in records:
                            transaction.append("out", record.value)

        for topic in "in", "out":
            await client.create_topic(topic, assignments=[SAFE])
        await copy()
        await place(cluster, client, f"{GROUP_TABLE}g", SAFE)
        await place(cluster, client, doomed, DOOMED)
        async with losing(cluster):
            await cluster.produce(b"first", topic="in")
            await copy()
        await cluster.produce(b"second", topic="in")
        with guarded(doomed):
            await copy()
        await client.group("g").reset("in", len(await cluster.values("out")))
        await lift_guard(client, doomed)
        await copy()
        assert await cluster.values("out") == [b"first", b"second"]

    run(scenario)


def test_a_loss_guard_stops_a_worker_and_makes_no_dead_letter():
    async def scenario(cluster, client):
        async def handle(job):
            await client.table("settings").lock("a").acquire()

        await client.create_topic("settings", config={"table": True, "loss_guard": True})
        with guarded("settings"):
            async with asyncio.timeout(30), client.queue(TOPIC, group="q", max_attempts=1) as queue:
                await queue.work(handle)
        async with client.queue(TOPIC, group="q", max_attempts=1) as queue:
            assert (await queue.get(10)).value == FIRST[0]

    run(scenario)


def test_a_kafka_consumer_that_validates_its_position_sees_the_truncation():
    async def scenario(cluster, client):
        async with losing(cluster):
            await cluster.produce(b"lost")
            epoch = cluster.open_replica("n4").log.last_term
        await cluster.produce(b"new")
        await cluster.until_regrown()
        async with wire_to(cluster, cluster.leader(cluster.group)) as wire:
            assert (await wire.end_of_epoch(TOPIC, epoch)).end_offset == RECORDS

    run(scenario)


def test_the_loss_is_known_after_a_compaction():
    async def scenario(cluster, client):
        async def put(value):
            async with client.producer("latest") as producer:
                await producer.send(value, key=b"key")

        config = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
        await client.create_topic("latest", config=config, assignments=[DOOMED])
        await put(b"old")
        async with losing(cluster):
            await put(b"lost")
        await put(b"new")
        lost = [range(1, await client.offset("latest", 0, "latest") - 1)]
        await place(cluster, client, "latest", ["n1"])
        await asyncio.sleep(65.0)
        await place(cluster, client, "latest", SAFE)
        assert await cluster.values("latest") == [b"new"]
        assert await client.lost_offsets("latest", 0) == lost

    run(scenario)


def test_a_lost_lock_is_not_granted_before_a_review_and_its_holder_cannot_write():
    async def scenario(cluster, client):
        await client.create_topic("settings", config={"table": True}, assignments=[DOOMED])
        table = client.table("settings")
        await table.put("key", b"kept")
        async with losing(cluster):
            lost = await table.lock("a", ttl_s=60).acquire()
        assert lost.is_valid
        with guarded("settings"):
            await table.lock("a").acquire()
        with guarded("settings"):
            await table.put("key", b"stale", fencing_token=lost.token)
        await lift_guard(client, "settings")
        async with table.lock("a", timeout_s=0) as held:
            assert held.token > lost.token
            with pytest.raises(LockLost):
                await lost.transaction().put("key", b"stale").commit()
        await asyncio.wait_for(lost.lost.wait(), 30)

    run(scenario)
