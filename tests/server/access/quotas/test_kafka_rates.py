"""Kafka's clients under quotas, in virtual time."""

import asyncio

import pytest

from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.kafka_sessions import ClientSession, partitions_in
from support.kafka_wire import batch_of, fetch_request, produce_request, records_in, session_of
from support.virtual_time import simulated

BATCH = batch_of(bytes(4096))


async def limit(brokers, **limits):
    await brokers.create("a.t", replicas=3, leader="a")
    values = [{"name": name, "value": value} for name, value in limits.items()]
    await brokers.propose(set_quota={"subject": "prefix:a.", "limits": values})


async def timed(wire, request):
    """Return the whole seconds that the response took, and those that it names."""
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    response = await wire.call(request)
    return round(now_s() - began_s), round(response.throttle_time.total_seconds())


@simulated
async def test_a_producer_learns_its_pause_and_cannot_escape_it():
    async with Brokers() as brokers, session_of(brokers) as wire, session_of(brokers) as other:
        await limit(brokers, write_bytes_s=1024)
        request = produce_request("a.t", BATCH)
        assert await timed(wire, request) == (0, 3)
        assert await timed(wire, request) == (3, 4)
        assert (await other.metadata(["a.t"])).throttle_time.total_seconds() == 0
        assert await timed(other, request) == (4, 4)
        assert brokers.end("a.t") == 3


@pytest.mark.long
@simulated
async def test_a_consumer_gets_small_responses_and_learns_its_pause():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await limit(brokers, read_bytes_s=1024)
        for _ in range(3):
            await wire.produce("a.t", BATCH)
        assert await timed(wire, fetch_request("a.t", 0)) == (0, 3)
        assert await timed(wire, fetch_request("a.t", 1)) == (3, 4)
        assert len(records_in((await wire.fetch("a.t", 0))[0])) == 1


@simulated
async def test_the_rate_of_a_topic_limits_a_fetch_by_its_id():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await limit(brokers, read_bytes_s=1024)
        for _ in range(3):
            await wire.produce("a.t", BATCH)
        response = await wire.call(fetch_request(await wire.topic_id("a.t"), 0, version=13))
        assert len(records_in(*partitions_in(response))) == 1
        assert round(response.throttle_time.total_seconds()) == 3


@simulated
async def test_the_rate_of_a_topic_limits_a_fetch_of_a_session_that_does_not_name_it():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await limit(brokers, read_bytes_s=1024)
        session, request = ClientSession(), fetch_request("a.t", 0)
        await session.call(wire, request)
        for _ in range(3):
            await wire.produce("a.t", BATCH)
        response = await session.call(wire, request)
        assert len(records_in(*partitions_in(response))) == 1
        assert round(response.throttle_time.total_seconds()) == 3


@simulated
async def test_a_full_topic_refuses_a_new_batch_and_acknowledges_a_repeated_one():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await limit(brokers, stored_bytes=1000)
        first, second = (batch_of(bytes(4096), producer=(7, 0, each)) for each in (0, 1))
        results = [await wire.produce("a.t", each) for each in (first, second, first)]
        assert [each.error_code for each in results] == [0, Code.POLICY_VIOLATION, 0]
        assert "prefix:a. stores" in results[1].error_message
