"""Deliveries of a work queue, and their outcomes."""

import asyncio
from datetime import UTC, datetime

import pytest

from quorumlog import (
    AssignmentLost,
    Closed,
    InvalidArgument,
    LeaseEnded,
    OutcomeUnknown,
    UnknownTopic,
    deliver_after,
    deliver_at,
)
from quorumlog.log.format.batch import Draft
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.server.groups import queue_state
from quorumlog.types import RecordData
from sim.clock import SimClock
from sim.rpc import SimConnection
from support.coordinators import dead_holder, new_client, on_nodes
from support.group_members import drain, fail_leader, fill, in_process, letters, send, take
from support.moving_cluster import RECORDS, TOPIC
from support.thorough import times
from support.waiting import until

TABLE = "quorumlog-queue.g"


@on_nodes(1)
async def test_more_workers_than_partitions_each_get_another_record(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as a, client.queue("in", "g") as b:
        jobs = [await a.get(), await b.get(), await a.get()]
        assert [(job.value, job.attempt) for job in jobs] == [(b"0", 1), (b"1", 1), (b"2", 1)]
        for job in reversed(jobs):
            await job.accept()
        with pytest.raises(InvalidArgument, match="settled already"):
            await job.release()
        await client.alter_topic("in", partitions=2)
        async with new_client(cluster, "producer") as other:
            await send(other, "in", [RecordData(None, b"", {"h": b"v"})], 1)
        job = await b.get(5)
        assert (job.partition, job.key, job.value, job.headers) == (1, b"", None, {"h": b"v"})


@pytest.mark.long
@on_nodes(1)
async def test_a_handler_of_an_hour_keeps_its_job(cluster, client):
    cluster.loop.end_s += 3600
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g", ttl_s=times(1, 10)) as a, client.queue("in", "g") as b:
        job = await a.get()
        with pytest.raises(TimeoutError):
            await b.get(times(10, 3600))
        assert job.is_held
        await job.accept()


@pytest.mark.long
@on_nodes(3)
async def test_outcomes_attempts_and_order_survive_a_killed_leader_and_a_power_loss(
    cluster, client
):
    await fill(client, "in", 1)
    await send(client, "in", [(key, b"") for key in (b"a", b"b", b"c", b"b", b"c", b"d")])
    async with client.queue("in", "g", ordered=True) as queue:
        a, b, c, d = await take(queue, 4)
        await a.accept()
        await b.release(0.5)
        await fail_leader(cluster, TABLE)
        await d.accept()
        again = await queue.get(5)
        assert (again.offset, again.attempt, c.is_held) == (1, 2, True)
        await again.accept()
        for node in cluster.nodes.values():
            cluster.crash(node)
            cluster.restart(node, 0.1)
        assert await drain(queue, 3) == [(3, 1)]
        await c.accept()
        assert await drain(queue) == [(4, 1)]


@on_nodes(1)
async def test_a_worker_keeps_its_jobs_during_an_outage_that_its_lease_outlasts(cluster, client):
    await fill(client, "in", 1, 1)
    async with new_client(cluster, "worker", timeout_s=1) as own:
        queue = own.queue("in", "g", ttl_s=60)
        job = await queue.get()
        cluster.crash(cluster.nodes["n1"])
        cluster.restart(cluster.nodes["n1"], 8)
        assert await asyncio.gather(job.accept(), drain(queue, 9)) == [None, []]


@on_nodes(1)
async def test_unknown_fields_of_a_record_do_not_become_those_of_its_job(cluster, client):
    record = pb.Job(value=b"v", partition=7, offset=7, is_redriven=True).SerializeToString()
    leader = await cluster.led()
    async with client.queue(TOPIC, "g", start="latest") as queue:
        draft = Draft.of(b"\x0a%c%b" % (len(record), record), 1)
        await leader.process.context().run(cluster.replica(leader, cluster.group).propose, draft)
        assert await drain(queue) == [(RECORDS, 1)]
    assert (await client.group("g").describe()).lag == 0


@on_nodes(1)
async def test_a_postponed_job_keeps_its_attempt_its_delay_and_its_place_in_its_key(
    cluster, client
):
    await fill(client, "in", 1)
    await send(client, "in", [(key, b"") for key in (b"a", b"a", b"b")])
    async with client.queue("in", "g", ordered=True, max_attempts=1) as queue:
        await (await queue.get()).retry_later(10)
    cluster.crash(cluster.nodes["n1"])
    cluster.restart(cluster.nodes["n1"], 0.1)
    async with client.queue("in", "g", ordered=True, max_attempts=1) as queue:
        assert await drain(queue, 5) == [(2, 1)]
        assert await drain(queue, 7) == [(0, 1), (1, 1)]


@on_nodes(1)
async def test_released_and_scheduled_records_wait_and_hold_up_no_other(cluster, client):
    await fill(client, "in", 1)
    at = datetime.fromtimestamp(SimClock(cluster.loop).wall_ms() / 1000 + 4, UTC)
    delays = deliver_at(at), deliver_after(2), {"quorumlog-delay-ms": b"soon"}
    await send(client, "in", [RecordData(b"", None, each) for each in delays])
    start_s = cluster.loop.time()
    async with client.queue("in", "g") as queue:
        await (await queue.get()).release(3)
        for offset, due_s in (1, 2), (2, 3), (0, 4):
            assert (await queue.get()).offset == offset
            assert -0.1 < cluster.loop.time() - start_s - due_s < 0.4


@on_nodes(1)
async def test_a_record_waits_for_the_earlier_ones_of_its_key(cluster, client):
    await fill(client, "in", 1)
    await send(client, "in", [(b"a", b""), (b"a", b""), (b"a", b""), b"", b""])
    async with client.queue("in", "g", ordered=True, max_attempts=2) as queue:
        first = await queue.get()
        assert await drain(queue) == [(3, 1), (4, 1)]
        await first.release(0.5)
        await (await queue.get()).release()
        assert await drain(queue) == [(1, 1), (2, 1)]
    assert await letters(client) == [(0, 2, "released at its last attempt")]


def test_lost_responses_lose_no_record_and_cost_no_attempt(monkeypatch):
    async def lossy(self, method, request, *args):
        response = await unary(self, method, request, *args)
        if method.endswith(("Receive", "Settle")):
            calls[method] = calls.get(method, 0) + 1
            if calls[method] % 2:
                raise OutcomeUnknown("no answer")
        return response

    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1, 3)
        async with client.queue("in", "g") as queue:
            await (await queue.get()).release()
            assert sorted(await drain(queue, 2)) == [(0, 2), (1, 1), (2, 1)]
        assert len(calls) == 2

    calls, unary = {}, SimConnection.unary
    monkeypatch.setattr(SimConnection, "unary", lossy)
    test()


@on_nodes(1)
async def test_a_graceful_close_costs_no_attempt_of_a_job_that_was_not_begun(cluster, client):
    await fill(client, "in", 1, 30)
    async with new_client(cluster, "worker") as own:
        queue = own.queue("in", "g")
        for _ in range(10):
            await (await queue.get()).accept()
        begun = await queue.get()
    with pytest.raises(AssignmentLost):
        await begun.accept()
    with pytest.raises(Closed):
        await queue.get()
    async with client.queue("in", "g") as queue:
        assert sorted(await drain(queue)) == [(10, 2)] + [(each, 1) for each in range(11, 30)]


@on_nodes(1)
async def test_jobs_do_not_wait_behind_a_handler_that_has_become_slow(cluster, client):
    await fill(client, "in", 1, 30)
    async with client.queue("in", "g") as slow, client.queue("in", "g") as other:
        for _ in range(20):
            await (await slow.get()).accept()
        await slow.get()
        assert sorted(await drain(other, 1.2)) == [(each, 1) for each in range(21, 30)]


@on_nodes(1)
async def test_a_paused_worker_cannot_settle_and_joins_again(cluster, client):
    async def work(own):
        queue = own.queue("in", "g", ttl_s=1)
        jobs.append(await queue.get())
        await asyncio.sleep(0.5)
        assert not jobs[0].is_held
        with pytest.raises(AssignmentLost):
            await jobs[0].accept()
        jobs.append(await queue.get())

    jobs = []
    await fill(client, "in", 1, 1)
    async with in_process(cluster, work) as process, client.queue("in", "g") as queue:
        await until(lambda: jobs)
        process.pause()
        job = await queue.get(1.5)
        cluster.loop.resume(process)
        await job.release()
        await until(lambda: len(jobs) == 2)
    assert [each.attempt for each in (jobs[0], job, jobs[1])] == [1, 2, 3]


@on_nodes(1)
async def test_a_record_that_kills_workers_takes_no_other_one_along(cluster, client):
    async def handle(job):
        if job.offset == 2:
            await queue.close()
        await asyncio.sleep(0.05)

    await fill(client, "in", 1, 5)
    for _ in range(3):
        async with client.queue("in", "g", max_attempts=3) as queue:
            with pytest.raises(Closed):
                await queue.work(handle, concurrency=5)
    async with client.queue("in", "g", max_attempts=3) as queue:
        await drain(queue)
    ((offset, attempts, reason),) = await letters(client)
    assert (offset, attempts) == (2, 3)
    # Programs read this text from the record, so it must stay as it was released.
    assert reason == "the worker ended, or lost its lease, without settling the record"
    assert (await client.group("g").describe()).lag == 0


@on_nodes(1)
async def test_a_worker_takes_no_record_ahead_that_has_only_one_attempt(cluster, client):
    await fill(client, "in", 1, 50)
    async with client.queue("in", "g", max_attempts=1) as queue:
        for _ in range(20):
            await (await queue.get()).accept()
        (partition,) = (await client.group("g").describe()).partitions
    assert (partition.position, partition.delivered) == (20, 0)


@on_nodes(1)
async def test_a_group_may_have_dots_unless_it_would_share_its_dead_letters(cluster, client):
    for topic in ("eu", "eu.in"):
        await fill(client, topic, 1, 1)
    for _ in range(2):
        async with client.queue("eu.in", "eu.g"):
            pass
    async with client.queue("eu.in", "eu.g") as queue:
        await (await queue.get()).reject("wrong")
        await asyncio.sleep(0.3)
        assert await client.group("eu.g").redrive("eu.in") == 1
        assert (await queue.get(5)).value == b"0"
    with pytest.raises(InvalidArgument, match=r"queue 'eu\.g' keeps the dead letters"):
        await client.queue("eu", "in.eu.g").open()


@on_nodes(1)
async def test_records_that_retention_has_deleted_are_skipped(cluster, client):
    await fill(client, "in", 1, 4)
    async with client.queue("in", "g", ordered=True) as queue:
        await queue.get()
    await send(client, "in", [b""])
    await client.delete_before("in", 0, 4)
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(4, 1)]
    assert (await client.group("g").describe()).lag == 0


@pytest.mark.long
@on_nodes(1)
async def test_a_worker_learns_that_its_topic_was_deleted(cluster, client):
    await fill(client, "in", 1, 2)
    async with client.queue("in", "g", start="latest") as queue:
        waiting = asyncio.create_task(queue.get(1))
        await client.delete_topic("in")
        with pytest.raises(UnknownTopic, match="'in'"):
            await waiting
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(0, 1)]


def test_later_records_wait_at_the_limits_of_a_partition_and_a_worker(monkeypatch):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1, 5)
        async with client.queue("in", "g") as a, client.queue("in", "g") as b:
            jobs = [*await take(a, 2)]
            assert await drain(a) == []
            jobs.append(await b.get())
            assert await drain(b) == []
            await jobs[0].release()
            assert await drain(b, 1.5) == [(0, 2), (3, 1), (4, 1)]

    monkeypatch.setattr(queue_state, "MAX_PENDING", 3)
    monkeypatch.setattr(queue_state, "MAX_HELD", 2)
    monkeypatch.setattr(queue_state, "_CACHE_BYTES", 0)
    test()


@on_nodes(1)
async def test_wrong_requests_and_arguments_are_refused(cluster, client):
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        job = await queue.get()
        for call in (job.release(-1), job.release("1"), job.reject(None), queue.get(-1)):
            with pytest.raises(InvalidArgument):
                await call
        port = client.table(TABLE)._port
        own = {"topic": "in", "lease": await dead_holder(client.table(TABLE), 60)}
        for error, method, fields in (
            (InvalidArgument, "Receive", {"sequence": 0}),
            (InvalidArgument, "Receive", {"sequence": 1, "max_records": 1001}),
            (LeaseEnded, "Receive", {"sequence": 1, "lease": 1}),
            (InvalidArgument, "Settle", {"settlements": [{"outcome": 9}]}),
            (InvalidArgument, "Settle", {"settlements": [{"offsets": range(1001)}]}),
            (InvalidArgument, "Settle", {"settlements": [{}], "abandoned_sequence": 1}),
        ):
            request = getattr(pb, f"{method}Request")(**own | fields)
            with pytest.raises(error):
                await port.call(method, request, getattr(pb, f"{method}Response"))
        foreign = pb.SettleRequest(**own, settlements=[{"sequence": 1, "offsets": [0]}])
        await port.call("Settle", foreign, pb.SettleResponse)
        await job.release()
        assert await drain(queue) == [(0, 2)]
    for wrong in ({"max_attempts": 0}, {"ordered": "yes"}, {"ttl_s": 0.1}, {"group": "ü"}):
        with pytest.raises(InvalidArgument):
            client.queue(**{"topic": "in", "group": "g"} | wrong)
    without_zone = datetime.fromisoformat("2030-01-01")
    for make, wrong in (deliver_after, float("inf")), (deliver_at, without_zone):
        with pytest.raises(InvalidArgument):
            make(wrong)
