"""Rates slow callers down, on simulated nodes in virtual time."""

import asyncio
from contextlib import contextmanager

import pytest

from quorumlog import Overloaded
from quorumlog._shared.permissions.rules import CLUSTER
from quorumlog.protocol._pb import plain_pb2, proglog_pb2
from quorumlog.server.access.call_rules import RULES, Callers
from quorumlog.server.access.callers import LOCAL_CALLER
from support.coordinators import on_nodes
from support.group_members import fail_leader, records_of, send

KIB = bytes(1024)


@contextmanager
def takes(shortest_s, longest_s):
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    yield
    assert shortest_s <= now_s() - began_s <= longest_s


def method_of(cluster, path):
    return cluster.nodes["n1"].services.methods[path]


def test_each_call_of_clients_has_a_cost_unless_it_is_about_the_cluster():
    for path, rule in RULES.items():
        is_free = any(kind == CLUSTER for _, kind, _ in rule.always)
        assert (rule.cost is not None) == (rule.callers is Callers.KNOWN and not is_free), path


@on_nodes(1)
async def test_a_producer_far_beyond_its_time_limit_loses_nothing(cluster, client):
    for topic in ("a.t", "other"):
        await client.create_topic(topic, partitions=2)
    await client.set_quota("prefix:a.", write_bytes_s=1024)
    values = [b"%02d" % number + KIB for number in range(30)]
    with takes(0, 1):
        await send(client, "other", values)
    with takes(20, 31):
        async with client.producer("a.t", delivery_timeout_s=1, batch_bytes=1100) as producer:
            await asyncio.gather(*[await producer.submit(it, partition=1) for it in values])
    assert [each.value for each in await records_of(client, "a.t")] == values


@on_nodes(1)
async def test_a_producer_makes_small_batches_while_it_is_throttled(cluster, client):
    await client.create_topic("a.t")
    await client.set_quota("prefix:a.", write_bytes_s=100_000)
    async with client.producer("a.t") as producer:

        async def batches():
            runs = await producer.submit_many([KIB] * 200)
            await producer.flush()
            return len(runs)

        assert [await batches() for _ in range(3)][::2] == [1, 4]
        await asyncio.sleep(11)
        assert await batches() == 1


@pytest.mark.long
@on_nodes(3)
async def test_a_throttled_producer_keeps_its_order_when_its_leader_fails(cluster, client):
    await client.create_topic("a.t")
    await client.set_quota("prefix:a.", write_bytes_s=4096)
    values = [b"%02d" % number + KIB for number in range(30)]
    async with client.producer("a.t", batch_bytes=1100) as producer:
        sent = [await producer.submit(each) for each in values]
        await asyncio.sleep(1.5)
        assert (sent[0].done(), sent[-1].done()) == (True, False)
        await fail_leader(cluster, "a.t")
    assert [each.value for each in await records_of(client, "a.t")] == values


@on_nodes(1)
async def test_a_change_of_the_quota_ends_the_wait(cluster, client):
    await client.create_topic("a.t")
    await send(client, "a.t", [b""])
    await client.set_quota("prefix:a.", write_bytes_s=1024)
    await send(client, "a.t", [KIB * 500])
    waiting = asyncio.create_task(send(client, "a.t", [KIB]))
    await asyncio.sleep(3)
    assert not waiting.done()
    await client.delete_quota("prefix:a.")
    with takes(0, 0.6):
        await waiting


@on_nodes(1)
async def test_a_consumer_outlasts_a_pause_that_is_longer_than_its_time_limits(cluster, client):
    await client.create_topic("a.t")
    for _ in range(2):
        await send(client, "a.t", [KIB * 41])
    await client.set_quota("prefix:a.", read_bytes_s=1024)
    calls = cluster.fabric.opened
    with takes(39, 42):
        assert len(await records_of(client, "a.t")) == 2
    assert cluster.fabric.opened - calls < 10


@on_nodes(1)
async def test_a_quota_reaches_a_consumer_that_waits_at_the_end(cluster, client):
    await client.create_topic("a.t")
    async with client.consumer("a.t") as consumer:
        await send(client, "a.t", [b""])
        await anext(consumer)
        await client.set_quota("prefix:a.", read_bytes_s=1024)
        with takes(3, 5):
            for _ in range(6):
                await send(client, "a.t", [KIB])
                await anext(consumer)


@on_nodes(1)
async def test_single_calls_wait_and_are_repeated(cluster, client):
    await client.create_topic("a.t", config={"key_index": True})
    await client.append_keyed("a.t", [(b"k", b"")])  # attempts without a leader would count
    await client.set_quota("prefix:a.", write_bytes_s=1024, read_bytes_s=1024)
    with takes(8, 10):
        for _ in range(3):
            await client.append_keyed("a.t", [(b"k", KIB * 5)])
    with takes(8, 10):
        for offset in range(1, 4):
            assert await client.fetch("a.t", 0, offset, max_bytes=1)


@on_nodes(1)
async def test_reads_by_key_on_their_stream_count_as_read_bytes(cluster, client):
    await client.create_topic("a.t", config={"key_index": True})
    await client.append_keyed("a.t", [(b"k", KIB * 5)])
    assert await client.newest("a.t", b"k")
    await client.set_quota("prefix:a.", read_bytes_s=1024)
    with takes(8, 10):
        for _ in range(3):
            assert await client.newest("a.t", b"k")


@on_nodes(1)
async def test_requests_have_a_rate(cluster, client):
    table = client.table("a.settings")
    await table.put("k", b"v")
    await client.set_quota("prefix:a.", requests_s=10)
    with takes(3.8, 4.2):
        for _ in range(25):
            await table.put("k", b"v")
            await table.get("k")


@on_nodes(1)
async def test_the_plain_services_hold_a_call_for_30_s_and_refuse_beyond(cluster, client):
    await client.create_topic("default")
    await client.set_quota("prefix:", write_bytes_s=1024, read_bytes_s=1024)
    append = method_of(cluster, "/quorumlog.v1.Records/Append")
    request = plain_pb2.AppendRequest(topic="default", records=[{"value": KIB * 21}])
    with takes(19, 21):
        outcomes = await asyncio.gather(
            *(append.unary(request.SerializeToString(), LOCAL_CALLER) for _ in range(3)),
            return_exceptions=True,
        )
    assert [type(each) for each in outcomes] == [bytes, bytes, Overloaded]
    assert "prefix: is 41.0 s ahead of its quota of 1024 write_bytes_s" in str(outcomes[2])
    small = proglog_pb2.ProduceRequest(record={"value": b"v"}).SerializeToString()
    with takes(20, 22):  # the refused one does not count
        await method_of(cluster, "/log.v1.Log/Produce").unary(small, LOCAL_CALLER)


@on_nodes(1)
async def test_a_plain_reader_is_slowed_down(cluster, client):
    await client.create_topic("a.t", partitions=2)
    for partition in range(2):
        await send(client, "a.t", [KIB * 6], partition)
    await client.set_quota("prefix:a.", read_bytes_s=1024)
    responses = []

    async def request():
        return plain_pb2.ReadRequest(topic="a.t").SerializeToString()

    async def respond(encoded):
        responses.append(encoded)

    with takes(4.9, 5.5):
        await method_of(cluster, "/quorumlog.v1.Records/Read").stream(
            request, respond, LOCAL_CALLER
        )
    assert len(responses) == 2


@on_nodes(1)
async def test_leases_groups_and_operators_do_not_wait_behind_a_flood(cluster, client):
    await client.create_topic("a.t")
    await send(client, "a.t", [b"1", b"2"])
    table = client.table("a.settings")
    async with (
        await table.lease(0.5) as lease,
        client.consumer("a.t", group="a.g", auto_commit_s=5) as member,
    ):
        await anext(member)
        await client.set_quota("prefix:a.", write_bytes_s=1024, requests_s=1)
        await table.put("k", KIB * 100)
        flood = [asyncio.create_task(table.put(f"k{number}", KIB)) for number in range(5)]
        await asyncio.sleep(3)
        with takes(0, 0.3):
            await member.commit()
            await client.alter_topic("a.t", config={"retention_ms": 60_000})
            await client.list_quotas()
        assert lease.is_valid
        assert not any(each.done() for each in flood)
        await client.delete_quota("prefix:a.")
        await asyncio.gather(*flood)


@on_nodes(1)
async def test_a_queue_delivers_at_the_rate_of_its_topic(cluster, client):
    await client.create_topic("a.t")
    await send(client, "a.t", [KIB * 3] * 3)
    await client.set_quota("prefix:a.", read_bytes_s=1024)
    async with client.queue("a.t", "g") as queue:
        jobs = aiter(queue)
        with takes(2, 9):
            for _ in range(3):
                await (await anext(jobs)).accept()


@on_nodes(1)
async def test_the_backlog_of_streams_does_not_starve_single_calls(cluster, client):
    await client.create_topic("a.t", partitions=4)
    table = client.table("a.s")
    await table.put("k", b"v")
    for partition in range(4):
        for _ in range(10):
            await send(client, "a.t", [8 * KIB], partition)
    await client.set_quota("prefix:a.", read_bytes_s=8192, write_bytes_s=8192)

    async def consume():
        async with client.consumer("a.t", follow=False) as consumer:
            return [record async for record in consumer]

    streams = asyncio.gather(consume(), *(send(client, "a.t", [64 * KIB], n) for n in range(4)))
    await asyncio.sleep(5)
    with takes(0, 1):
        await table.put("k", b"w")
        assert (await table.get("k")).value == b"w"
    assert not streams.done()
    await client.delete_quota("prefix:a.")
    await streams
