"""Requests wait while the node is overloaded, and none is refused."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from quorumlog._base.runtime import admission
from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.full_nodes import without_room
from support.kafka_groups import NewMember
from support.kafka_wire import (
    batch_of,
    fetch_request,
    frame_of,
    produce_request,
    records_in,
    schema,
    session_of,
)
from support.steps import let_steps_take
from support.virtual_time import simulated

ONE_CALL = admission.Ticket(0).weight
FETCH = fetch_request("t", 0)
METADATA = schema("metadata", 1).MetadataRequest(topics=())


@asynccontextmanager
async def connections(count):
    """Yields the node's admission control, and the connections."""
    let_steps_take(0)
    async with Brokers("a") as brokers, AsyncExitStack() as stack:
        await brokers.create("t", leader="a")
        wires = [await stack.enter_async_context(session_of(brokers)) for _ in range(count)]
        await wires[0].fetch("t", 0)
        yield wires[0].node.broker.admission, wires


def produce(value, **options):
    return produce_request("t", batch_of(value), **options)


async def stored(wire):
    return [value for _, value in records_in((await wire.fetch("t", 0))[0])]


@simulated
async def test_a_producer_is_slowed_down_and_keeps_its_order():
    values = [bytes([number]) * 8000 for number in range(100)]
    async with connections(1) as (control, [wire]):
        async with without_room(control):
            for value in values:
                wire.write(frame_of(produce(value)))
            await asyncio.sleep(2 * admission.MAX_WAIT_S)
            assert (control.waiting, wire.transport.is_paused) == (1, True)
        for offset in range(len(values)):
            result = (await wire.receive(produce(b""))).responses[0].partition_responses[0]
            assert (result.error_code, result.base_offset) == (Code.NONE, offset)
        assert await stored(wire) == values


@pytest.mark.parametrize("sent", [FETCH, METADATA], ids=["fetch", "metadata"])
@simulated
async def test_an_iteration_begins_few_requests_however_many_connections_send(sent):
    async with connections(100) as (_, wires):
        responses = []
        for wire in wires:
            wire.transport.write = responses.append
            wire.write(frame_of(sent) * 3)
        for _ in range(1000):
            before = len(responses)
            await asyncio.sleep(0)
            assert len(responses) - before <= admission.ROUND_WEIGHT // ONE_CALL
        assert len(responses) == 300


@simulated
async def test_a_producer_with_a_backlog_takes_turns_with_another():
    async with connections(2) as (control, [busy, calm]):
        async with without_room(control):
            busy.write(frame_of(produce(b"busy")) * 100)
            calm.write(frame_of(produce(b"calm")))
            await asyncio.sleep(1)
        await calm.receive(produce(b""))
        assert (await stored(calm)).index(b"calm") <= admission.ROUND_WEIGHT // ONE_CALL


@simulated
async def test_heartbeats_and_handshakes_do_not_wait():
    heartbeat = schema("heartbeat", 0).HeartbeatRequest(group_id="", generation_id=1, member_id="m")
    async with connections(1) as (control, [wire]), without_room(control), asyncio.timeout(10):
        assert (await wire.call(schema("api_versions", 0).ApiVersionsRequest())).api_keys
        assert (await wire.call(heartbeat)).error_code == Code.INVALID_GROUP_ID
        assert await NewMember(wire, "m", group_id="").beat() == Code.INVALID_REQUEST


@simulated
async def test_a_client_that_has_left_gets_only_its_batches_without_acks_stored():
    async with connections(2) as (control, [gone, reader]):
        async with without_room(control):
            for sent in (produce(b"retried"), METADATA, produce(b"sent once", acks=0), FETCH):
                gone.write(frame_of(sent))
            await asyncio.sleep(1)
            gone.transport.stream.eof_received()
        assert await gone.reader.read() == b""
        assert await stored(reader) == [b"sent once"]


@simulated
async def test_a_calm_node_answers_a_client_that_has_closed_its_side():
    async with connections(1) as (_, [wire]):
        wire.write(frame_of(FETCH))
        wire.transport.stream.eof_received()
        assert (await wire.receive(FETCH)).responses


@simulated
async def test_long_polls_and_finished_requests_have_no_place(monkeypatch):
    async with connections(4) as (_, [wire, *polling]):
        monkeypatch.setattr(admission, "RUNNING_WEIGHT", ONE_CALL)
        for each in polling:
            each.write(frame_of(fetch_request("t", 0, wait_s=20)))
        async with asyncio.timeout(admission.PLACE_S / 2):
            for _ in range(3):
                await wire.call(METADATA)
