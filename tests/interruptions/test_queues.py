"""Queues and jobs, when a signal handler raises or stops them, or a task is cancelled."""

import asyncio
import threading
from contextlib import suppress

import pytest

import quorumlog
from quorumlog import JSON, TimedOut, UndecodableValue
from support.coordinators import in_cluster
from support.group_members import drain, fill, letters, send
from support.interruptions import Alarm, await_points, signal_points
from support.waiting import wait_for

pytestmark = pytest.mark.long

JOBS = 4
SAMPLE = 15
NEVER_S = 3600
"""With this time to live, a job that an open or forgotten lease holds is stuck."""
OUTCOMES = {"accept": (), "release": (), "reject": ("no",)}


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        client.create_topic("in")
        yield client


def new_queue(client, **options):
    return client.queue("in", "g", ttl_s=NEVER_S, **options)


def add_jobs(client, values=(b"1",) * JOBS):
    """Return the offset and attempt of each new job."""
    with client.producer("in") as producer:
        return [(producer.send(value).offset, 1) for value in values]


async def add_jobs_async(client, count=JOBS):
    async with client.producer("in") as producer:
        return [((await producer.send(b"1")).offset, 1) for _ in range(count)]


def finish(queue, expected, seen):
    """Check that exactly the jobs that the program has not seen arrive, with their attempts."""
    while len(seen) < len(expected):
        job = queue.get(10)
        job.accept()
        seen.append((job.offset, job.attempt))
    assert sorted(seen) == expected


def check_group_is_idle(client):
    def is_idle():
        group = client.group("g").describe()
        return not group.lag and not group.members

    wait_for("no jobs and no members", is_idle, 10)


async def finish_async(client, expected, seen):
    async with new_queue(client) as queue:
        assert sorted(seen + await drain(queue)) == expected
    group = await client.group("g").describe()
    assert not group.lag
    assert not group.members


def in_simulation(scenario):
    async def run(cluster, client):
        await fill(client, "in", 1)
        await scenario(client)

    in_cluster(run, 1)


# -- the synchronous client ----------------------------------------------------------------------


@pytest.mark.parametrize("get", [next, quorumlog.Queue.get], ids=["next", "get"])
def test_an_interrupted_get_costs_no_job_and_no_attempt(client, get):
    with new_queue(client) as queue:
        for point in signal_points(sample=SAMPLE):
            expected, seen, job = add_jobs(client, [b"1"]), [], None
            with point:
                job = get(queue)
            if job is not None:
                job.accept()
                seen.append((job.offset, job.attempt))
            finish(queue, expected, seen)
    check_group_is_idle(client)


def test_an_interrupted_open_or_close_can_be_repeated(client):
    for point in signal_points(Alarm, sample=SAMPLE):
        queue = new_queue(client)
        with point:
            queue.open()
        finish(queue, add_jobs(client, [b"1"]), [])
        queue.close()
    for point in signal_points(KeyboardInterrupt, sample=SAMPLE):
        expected, seen, queue = add_jobs(client), [], new_queue(client)
        finish(queue, expected[:3], seen)
        with point:
            queue.close()
        queue.close()
        with new_queue(client) as queue:
            finish(queue, expected, seen)
    check_group_is_idle(client)


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_an_interrupted_outcome_can_be_repeated(client, outcome):
    with new_queue(client) as queue:
        for point in signal_points(KeyboardInterrupt, Alarm, sample=SAMPLE):
            add_jobs(client, [b"1"])
            job, has_returned = queue.get(10), False
            with point:
                getattr(job, outcome)(*OUTCOMES[outcome])
                has_returned = True
            if not has_returned:
                getattr(job, outcome)(*OUTCOMES[outcome])
            if outcome == "release":
                finish(queue, [(job.offset, 2)], [])
    check_group_is_idle(client)


def test_an_interruption_is_not_taken_for_an_undecodable_value(client):
    add_jobs(client, [b"[1]", b"{"])
    with new_queue(client, codec=JSON) as queue:
        good, bad = queue.get(10), queue.get(10)
        for point in signal_points(sample=SAMPLE):
            with point:
                assert good.value == [1]
        with pytest.raises(UndecodableValue):
            pytest.fail(f"decoded {bad.value}")


@pytest.mark.parametrize("action", ["raise", "set the event"])
def test_work_ends_at_any_point_and_each_job_runs_once(client, action):
    def handle(job):
        seen.append((job.offset, job.attempt))
        event.set()

    with new_queue(client) as queue:
        for point in signal_points(Alarm, sample=SAMPLE):
            expected, seen, event = add_jobs(client, [b"1", b"2"]), [], threading.Event()
            with point if action == "raise" else point.calling(event.set):
                queue.work(handle, stop=event)
            finish(queue, expected, seen)
    check_group_is_idle(client)


@pytest.mark.parametrize("way", ["iterate", "work"])
def test_a_stop_at_any_point_ends_the_loop_and_each_job_runs_once(client, way):
    def handle(job):
        job.accept()
        seen.append((job.offset, job.attempt))
        queue.stop()

    # With one attempt, it prefetches no job of the next run.
    with new_queue(client, max_attempts=1) as other:
        for point in signal_points(KeyboardInterrupt, sample=SAMPLE):
            expected, seen, queue = add_jobs(client, [b"1"]), [], new_queue(client)
            with point.calling(queue.stop), queue:
                if way == "work":
                    queue.work(handle)
                else:
                    for job in queue:
                        handle(job)
            finish(other, expected, seen)
    check_group_is_idle(client)


# -- asyncio -------------------------------------------------------------------------------------


async def iterate(queue, seen):
    async for job in queue:
        seen.append((job.offset, job.attempt))
        await job.accept()
        if len(seen) == JOBS:
            queue.stop()


async def get_each(queue, seen):
    while len(seen) < JOBS and not queue.is_stopped:
        with suppress(TimedOut):
            job = await queue.get(NEVER_S)
            seen.append((job.offset, job.attempt))
            await job.accept()


async def work(queue, seen):
    async def handle(job):
        await asyncio.sleep(0.01)
        seen.append((job.offset, job.attempt))
        if len(seen) == JOBS - 1:
            queue.stop()

    await queue.work(handle, concurrency=2)


@pytest.mark.parametrize("read", [iterate, get_each, work])
@pytest.mark.parametrize("action", ["cancel", "stop"])
def test_a_task_ends_at_any_await_and_each_job_runs_once(read, action):
    async def program(queue, seen):
        async with queue:
            await read(queue, seen)

    async def scenario(client):
        for point in await_points(sample=SAMPLE):
            expected, seen, queue = await add_jobs_async(client), [], new_queue(client)
            if read is not iterate:  # `open` has most of the points, and one sweep of it is enough
                await queue.open()
            if action == "stop":
                point.calling(queue.stop)
            await point.run(program(queue, seen))
            await finish_async(client, expected, seen)

    in_simulation(scenario)


@pytest.mark.parametrize("read", [iterate, get_each])
def test_a_queue_continues_after_a_cancellation(read):
    async def scenario(client):
        for point in await_points(sample=SAMPLE):
            expected, seen, queue = await add_jobs_async(client), [], new_queue(client)
            await queue.open()
            await point.run(read(queue, seen))
            assert sorted(seen + await drain(queue)) == expected
            await queue.close()

    in_simulation(scenario)


@pytest.mark.parametrize("outcome", OUTCOMES)
def test_a_cancelled_outcome_applies_whatever_follows(outcome):
    async def scenario(client):
        async with new_queue(client) as queue:
            for point in await_points(sample=SAMPLE):
                await send(client, "in", [b"1"])
                job = await queue.get()
                await point.run(getattr(job, outcome)(*OUTCOMES[outcome]))
                if point.was_reached:
                    await job.release()
                assert await drain(queue) == ([(job.offset, 2)] if outcome == "release" else [])
                assert ((job.offset, 1, "no") in await letters(client)) == (outcome == "reject")

    in_simulation(scenario)
