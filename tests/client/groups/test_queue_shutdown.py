"""How a queue consumer stops, and what its acknowledgements wait for."""

import asyncio
import threading
from contextlib import suppress

import pytest

import quorumlog
from quorumlog import AssignmentLost, Closed, InvalidArgument, TimedOut
from quorumlog.testing import Cluster
from quorumlog.types import METADATA_GROUP
from support.coordinators import on_nodes
from support.group_members import drain, fill, letters, records_of
from support.waiting import until


async def offsets_of(queue):
    return [job.offset async for job in queue]


@on_nodes(1)
async def test_a_stop_gives_back_prefetched_jobs_before_the_close(cluster, client):
    await fill(client, "in", 1, 30)
    async with client.queue("in", "g") as queue, client.queue("in", "g") as other:
        async for job in queue:
            if queue._session.received:
                queue.stop()
                assert sorted(await drain(other)) == [(at, 1) for at in range(job.offset + 1, 30)]
            await job.accept()
        with pytest.raises(TimedOut, match="stopped"):
            await queue.get()
    assert (await client.group("g").describe()).lag == 0


@on_nodes(1)
async def test_a_stop_ends_all_waiting_loops_while_the_cluster_is_down(cluster, client):
    await fill(client, "in", 1)
    for outage_s in (1, 9):  # before and after the lease is lost
        async with client.queue("in", "g") as queue:
            node = cluster.leader(METADATA_GROUP)
            cluster.crash(node)
            unopened = client.queue("in", "g")
            loops = asyncio.gather(*map(offsets_of, (queue, queue, unopened)))
            await asyncio.sleep(outage_s)
            queue.stop()
            unopened.stop()
            assert await asyncio.wait_for(loops, 0.01) == [[], [], []]
            await asyncio.wait_for(queue.close(), 10)
        cluster.restart(node, 0.1)


def test_a_stop_works_before_open_from_a_thread_and_after_close():
    with quorumlog.connect("memory:") as client:
        client.create_topic("in")
        early = client.queue("in", "g")
        early.stop()
        with early:
            assert list(early) == []
            early.work(pytest.fail)
        with client.queue("in", "g") as queue:
            assert not queue.is_stopped
            threading.Timer(0.01, queue.stop).start()
            assert list(queue) == []
    queue.stop()
    assert queue.is_stopped


@on_nodes(1)
async def test_a_handler_that_catches_its_cancellation_has_not_finished(cluster, client):
    async def handle(job):
        if job.offset == 1:
            queue.stop()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(100)

    await fill(client, "in", 1, 2)
    async with client.queue("in", "g", max_attempts=1) as queue:
        await queue.work(handle, timeout_s=2, grace_s=1)
    async with client.queue("in", "g") as other:
        assert await drain(other) == [(1, 1)]
        assert await letters(client) == [(0, 1, "the handler has not ended within 2 s")]


@on_nodes(1)
async def test_a_job_is_accepted_only_after_its_outputs_are_stored(cluster, client):
    await fill(client, "in", 1, 1)
    await fill(client, "out", 1)
    async with client.queue("in", "g") as queue, client.producer("out") as producer:
        job = await queue.get()
        outputs = [await producer.submit(bytes(100_000)) for _ in range(40)]
        await job.accept()
        assert all(output.done() for output in outputs)
        with pytest.raises(InvalidArgument):
            await job.accept()


@on_nodes(1)
async def test_a_job_whose_output_is_lost_runs_again(cluster, client):
    async def handle(job):
        producer = client.producer("out")
        await producer.submit(b"%d" % job.attempt)
        if job.attempt < 3:
            producer.abort()
        else:
            queue.stop()

    await fill(client, "in", 1, 1)
    await fill(client, "out", 1)
    async with client.queue("in", "g") as queue:
        job = await queue.get()
        await handle(job)
        with pytest.raises(AssignmentLost) as raised:
            await job.accept()
        assert isinstance(raised.value.__cause__, Closed | quorumlog.OutcomeUnknown)
        await asyncio.wait_for(queue.work(handle), 20)
    assert (await records_of(client, "out"))[-1].value == b"3"
    assert (await client.group("g").describe()).lag == 0


@pytest.fixture(params=["memory", "network"])
def address(request):
    if request.param == "memory":
        yield "memory:"
    else:
        with Cluster(1) as cluster:
            yield "quorumlog://" + cluster.servers[0]


@pytest.mark.long
async def test_cancelling_all_tasks_costs_no_outcome_and_no_attempt(address):
    async def handle(job):
        if len(seen) == 20:
            for task in asyncio.all_tasks() - {test}:
                task.cancel()
            await asyncio.Event().wait()
        seen.append((job.offset, job.attempt))

    async def serve():
        async with client.queue("in", "g", ttl_s=3600) as queue:
            await queue.work(handle)

    async def is_finished():
        seen.extend(await drain(survivor, 0.05))
        return len(seen) >= 40

    seen, test = [], asyncio.current_task()
    async with quorumlog.connect_async(address) as client:
        await fill(client, "in", 1, 40)
        async with client.queue("in", "g") as survivor:
            service = asyncio.create_task(serve())
            await asyncio.wait([service], timeout=20)
            assert service.cancelled()
            await until(is_finished)
    assert sorted(seen) == [(offset, 1) for offset in range(40)]
