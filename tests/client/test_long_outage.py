"""What runs in the background outlasts an outage of ten minutes, or the program is told.

These are the rows of the table in docs/guides/processes.md.
"""

import asyncio

import pytest
import sqlalchemy as sql

from projections.read_models import counting_orders, orders_in
from quorumlog import OutcomeUnknown, Unavailable
from quorumlog.eventstore import CaughtUp, NewEvent
from quorumlog.outbox import AsyncRelay, Outbox, database
from quorumlog.projections import AsyncProjectionRunner
from support.coordinators import _Executor, on_nodes
from support.long_outage import in_long_run, outage, until

pytestmark = pytest.mark.slow

ORDER = {"customer": "Ada"}, "order-placed"


@pytest.fixture(autouse=True)
def _without_threads(monkeypatch):
    class Inline(database._Link):
        def start(self, function):
            future = asyncio.get_running_loop().create_future()
            future.set_result(function())
            return future

        def close(self):
            return self.start(self._dispose)

    monkeypatch.setattr(database, "_InThread", Inline)
    monkeypatch.setattr("quorumlog.projections.aio.ThreadExecutor", _Executor)
    monkeypatch.setattr("quorumlog.projections.projection_loop.Wakeup.sleep", lambda *_: None)


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "starting"])
def test_a_projection_continues(tmp_path, is_idle):
    async def test(cluster, client):
        store, path = client.event_store("shop"), tmp_path / "views.db"
        first = await store.append("a", NewEvent(*ORDER))
        async with AsyncProjectionRunner(counting_orders(), store, path) as runner:
            if is_idle:
                await runner.wait_for(first)
                await asyncio.sleep(2)
            async with outage(cluster):
                with pytest.raises(Unavailable):
                    await AsyncProjectionRunner(counting_orders(2), store, path).catch_up()
                await until(lambda: isinstance(runner.progress.error, Unavailable))
            await until(lambda: runner.progress.error is None)
            await runner.wait_for(await store.append("a", NewEvent(*ORDER)))
        assert orders_in(path) == {"Ada": 2}

    in_long_run(test)


def test_an_outbox_relay_continues(tmp_path):
    async def test(cluster, client):
        outbox = Outbox(metadata := sql.MetaData())
        metadata.create_all(engine)
        async with AsyncRelay(outbox, engine, client, poll_s=1):
            await asyncio.sleep(3)
            async with outage(cluster):
                with engine.begin() as connection:
                    outbox.add(connection, "t", b"row")
            await asyncio.sleep(30)
        assert [each.value async for each in client.consumer("t", follow=False)] == [b"row"]

    engine = sql.create_engine(f"sqlite:///{tmp_path}/shop.db")
    in_long_run(test)
    engine.dispose()


def test_a_lease_is_lost_while_an_election_and_a_worker_continue():
    async def test(cluster, client):
        terms, jobs = [], []

        async def lead(leadership):
            terms.append(leadership)
            if len(terms) == 1:
                await asyncio.Event().wait()

        async def handle(job):
            jobs.append(job.value)

        lease = await client.table("config").lease(10)
        leading = asyncio.create_task(client.election("e").run(lead))
        working = asyncio.create_task(
            client.queue("t", "q").work(handle, stop=(stop := asyncio.Event()))
        )
        await asyncio.sleep(3)
        async with outage(cluster):
            await asyncio.sleep(10)
            assert lease.lost.is_set()
            assert terms[0].lost.is_set()
        await leading
        await client.producer("t").send(b"job")
        await until(lambda: jobs == [b"job"])
        stop.set()
        await working

    in_long_run(test)


CONSUMERS = {
    "consumer": lambda client: client.consumer("t"),
    "prefix": lambda client: client.consumer(["t*"]),
    "group": lambda client: client.consumer("t", group="g", auto_commit_s=5),
    "queue": lambda client: client.queue("t", "q"),
}
READERS = CONSUMERS | {
    "subscription": lambda client: client.event_store("shop").subscribe("latest"),
    "stream": lambda client: client.event_store("shop").subscribe("latest", stream="a"),
    "watch": lambda client: client.table("config").watch(),
}


@pytest.mark.parametrize("kind", READERS)
def test_a_reader_raises_and_continues_when_it_is_read_again(kind):
    async def test(cluster, client):
        async def read():
            while isinstance(await anext(reader), CaughtUp):
                pass

        async with READERS[kind](client) as reader:
            reading = asyncio.create_task(read())
            await asyncio.sleep(3)
            async with outage(cluster):
                with pytest.raises((Unavailable, OutcomeUnknown)):
                    await asyncio.wait_for(reading, 140 if kind in CONSUMERS else 50)
            await client.producer("t").send(b"v")
            await client.event_store("shop").append("a", NewEvent(*ORDER))
            await client.table("config").put("key", b"v")
            await asyncio.wait_for(read(), 60)

    in_long_run(test)


@on_nodes(3)
async def test_a_member_continues_after_an_outage_of_only_its_partition(cluster, client):
    await client.create_topic("single", assignments=[["n3"]])
    seen, stop = [], asyncio.Event()

    async def handle(record):
        seen.append(record.value)
        stop.set()

    async with client.consumer("single", group="g", retry_timeout_s=3) as member:
        cluster.crash(cluster.nodes["n3"])
        with pytest.raises(Unavailable):
            await member.work(handle)
        cluster.restart(cluster.nodes["n3"])
        await client.producer("single").send(b"v")
        await member.work(handle, stop=stop)
    assert seen == [b"v"]


def test_a_producer_reports_its_records_and_continues():
    async def test(cluster, client):
        async with client.producer("t") as producer:
            await producer.send(b"before")
            async with outage(cluster):
                await producer.submit(b"lost")
            with pytest.raises((Unavailable, OutcomeUnknown)):
                await producer.flush()
            assert (await producer.send(b"after")).offset == 1

    in_long_run(test)


def test_a_prefix_finds_topics_afterwards():
    async def test(cluster, client):
        async with client.consumer(["new*"]) as consumer:
            async with outage(cluster):
                pass
            await client.create_topic("new")
            await client.producer("new").send(b"v")
            assert (await anext(consumer)).topic == "new"

    in_long_run(test)
