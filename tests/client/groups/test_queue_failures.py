"""A queue whose cluster is down, or whose client loses records."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context

import pytest

import quorumlog
from quorumlog import AssignmentLost, Unavailable
from support.coordinators import on_nodes
from support.group_members import fill, send


def test_a_job_fails_with_the_record_of_a_thread_that_has_its_context():
    def handle(job):
        pool.submit(copy_context().run, producer.produce, b"output").result()
        queue.stop()

    with quorumlog.connect("memory:") as client, ThreadPoolExecutor() as pool:
        client.create_topic("in")
        client.append_at("in", 0, 0, [b"job"])
        client.fence("in", 0, 2)
        producer = client.producer("in", fencing_token=1)
        with client.queue("in", "q") as queue:
            queue.work(handle)
        producer.abort()
        assert client.group("q").describe().lag == 1


@on_nodes(1)
async def test_a_job_waits_for_records_that_were_produced_without_its_context(cluster, client):
    async def produce():
        return [await producer.submit(bytes(100_000)) for _ in range(40)]

    async def handle(job):
        outputs = await asyncio.create_task(produce(), context=Context())
        await job.accept()
        stored.extend(output.done() for output in outputs)
        queue.stop()

    stored = []
    await fill(client, "in", 1, 1)
    await fill(client, "out", 1)
    async with client.queue("in", "q") as queue, client.producer("out") as producer:
        await queue.work(handle)
    assert stored == [True] * 40


@on_nodes(1)
async def test_a_stuck_producer_without_new_records_delays_no_job(cluster, client, monkeypatch):
    async def handle(job):
        await job.accept()
        if job.offset == 9:
            queue.stop()

    await fill(client, "in", 1, 10)
    producer, never = client.producer("in"), cluster.loop.create_future()
    monkeypatch.setattr(producer._engine, "send_now", lambda: [never])
    async with client.queue("in", "q") as queue:
        start_s = cluster.loop.time()
        await queue.work(handle)
        assert cluster.loop.time() - start_s < 1
    producer.abort()
    assert (await client.group("q").describe()).lag == 0


@on_nodes(1)
async def test_a_job_whose_output_is_always_refused_uses_up_its_attempts(cluster, client):
    await fill(client, "in", 1, 1)
    await client.fence("in", 0, 2)
    producer = client.producer("in", fencing_token=1)
    async with client.queue("in", "q", max_attempts=3) as queue:
        for _ in range(3):
            job = await queue.get(10)
            await producer.produce(b"output")
            with pytest.raises(AssignmentLost):
                await job.accept()
        with pytest.raises(TimeoutError):
            await queue.get(10)
    producer.abort()


@on_nodes(1)
async def test_a_read_reports_a_dead_cluster_and_work_outlasts_it(cluster, client, monkeypatch):
    monkeypatch.setattr("quorumlog.client.groups.queue.DEFAULT_RETRY_TIMEOUT_S", 3)

    async def handle(job):
        worker.stop()

    await client.create_topic("in")
    async with client.queue("in", "a") as reader, client.queue("in", "b") as worker:
        working, node = asyncio.create_task(worker.work(handle)), cluster.leader()
        cluster.crash(node)
        for read in (reader.get, reader.__anext__):
            with pytest.raises(Unavailable, match="could not rejoin group 'a'"):
                await asyncio.wait_for(read(), 20)
        cluster.restart(node)
        await send(client, "in", [b"job"])
        assert (await reader.get(30)).value == b"job"
        await working
