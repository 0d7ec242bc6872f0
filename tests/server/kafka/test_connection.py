"""The turns, writes and timers that the requests of one connection take, and its limits."""

import asyncio
import tracemalloc
from contextlib import asynccontextmanager
from random import Random

import pytest

from quorumlog.server.broker.broker import Broker
from quorumlog.server.kafka import unanswered
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.server.kafka.session import ADMISSION_S
from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.kafka_wire import (
    MemoryTransport,
    batch_of,
    frame_of,
    produce_request,
    schema,
    session_of,
)
from support.steps import let_steps_take
from support.virtual_time import simulated


@asynccontextmanager
async def undecided(monkeypatch):
    """Yields a connection, and the futures of its batches, which only the test completes."""
    commits = []

    def produce(*_):
        commits.append(asyncio.Future())
        return commits[-1]

    let_steps_take(0)
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await brokers.create("t", leader="a")
        ack = await wire.produce("t", batch_of(b"x"))
        monkeypatch.setattr(Broker, "produce_for_kafka", produce)
        yield wire, commits, ack


REQUEST = produce_request("t", batch_of(b"x"))


async def code_of(wire):
    return (await wire.receive(REQUEST)).responses[0].partition_responses[0].error_code


@simulated
async def test_requests_that_arrive_together_take_one_turn_one_write_and_no_task(monkeypatch):
    async with undecided(monkeypatch) as (wire, commits, ack):
        writes, write = [], wire.transport.write
        wire.transport.write = lambda data: writes.append(data) or write(data)
        tasks = asyncio.all_tasks()
        wire.write(frame_of(REQUEST) * 100)
        while not commits:
            await asyncio.sleep(0)
        assert (len(commits), asyncio.all_tasks()) == (100, tasks)
        for commit in reversed(commits):
            assert writes == []
            commit.set_result(ack)
            await asyncio.sleep(0)
        assert [await code_of(wire) for _ in commits] == [Code.NONE] * 100
        assert len(writes) == 1


@pytest.mark.parametrize(
    ("limit", "value"), [("MAX_BATCHES", 3), ("MAX_BYTES", 3 * (len(frame_of(REQUEST)) - 4))]
)
@simulated
async def test_a_connection_is_not_read_while_too_much_is_unanswered(limit, value, monkeypatch):
    monkeypatch.setattr(unanswered, limit, value)
    async with undecided(monkeypatch) as (wire, commits, ack):
        wire.write(frame_of(REQUEST) * 10)
        await asyncio.sleep(0.1)
        assert len(commits) == 3
        commits[0].set_result(ack)
        await asyncio.sleep(0.1)
        assert len(commits) == 4


@simulated
async def test_each_request_has_its_own_time_limit(monkeypatch):
    async with undecided(monkeypatch) as (wire, _, _):
        now = asyncio.get_running_loop().time
        began_s = now()
        for timeout_s in (2, 1, 3):
            wire.write(frame_of(produce_request("t", batch_of(b"x"), timeout_s=timeout_s)))
        ends = [(await code_of(wire), round(now() - began_s)) for _ in range(3)]
        assert ends == [(Code.REQUEST_TIMED_OUT, it) for it in (2, 2, 3)]


@pytest.mark.parametrize("limit", ["idle", "request", "response"])
@simulated
async def test_a_connection_ends_at_its_time_limit(limit, monkeypatch):
    monkeypatch.setattr("quorumlog.server.kafka.session.IDLE_S", 3)
    for module in ("session", "stream"):
        monkeypatch.setattr(f"quorumlog.server.kafka.{module}.TRANSFER_S", 1)
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        for _ in range(2):
            await wire.metadata()
            await asyncio.sleep(2)
        await wire.metadata()
        began_s = asyncio.get_running_loop().time()
        if limit == "request":
            wire.write(frame_of(REQUEST)[:-1])
        elif limit == "response":
            wire.transport.stream.pause_writing()
        assert await wire.reader.read() == b""
        waited_s = round(asyncio.get_running_loop().time() - began_s)
        assert (type(wire.failure), waited_s) == (TimeoutError, 3 if limit == "idle" else 1)


@simulated
async def test_a_client_that_takes_no_responses_is_not_served_further(monkeypatch):
    async with undecided(monkeypatch) as (wire, commits, _):
        wire.transport.stream.pause_writing()
        wire.write(frame_of(REQUEST) * 10_000)
        await asyncio.sleep(0.1)
        assert (len(commits), wire.transport.is_paused) == (1, True)


@simulated
async def test_a_stream_returns_the_same_bytes_however_they_arrive_and_are_taken(monkeypatch):
    monkeypatch.setattr("quorumlog.server.kafka.stream._LARGE_PART_BYTES", 8)
    rng = Random(0)
    for _ in range(200):
        data, stream = rng.randbytes(60), MemoryTransport(None).stream
        arrived, taken = 0, b""
        while len(taken) < len(data):
            chunk = data[arrived : arrived + rng.randint(1, 9)]
            arrived += len(chunk)
            if chunk:
                stream.data_received(chunk)
            taken += stream.take(rng.randint(0, stream.unread_bytes))
        assert taken == data


@simulated
async def test_an_alarm_rings_only_at_the_last_time_and_keeps_its_timer(monkeypatch):
    loop = asyncio.get_running_loop()
    began_s, rings, timers, call_at = loop.time(), [], [], loop.call_at
    alarm = Alarm(lambda: rings.append(round(loop.time() - began_s)))
    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_at", lambda *it: timers.append(it) or call_at(*it))
        for due_s in (9, 1, 2, 3, 4):
            alarm.set(began_s + due_s)
    await asyncio.sleep(10)
    alarm.set(began_s + 11)
    alarm.clear()
    await asyncio.sleep(10)
    assert (rings, len(timers)) == ([4], 2)


@simulated
async def test_a_stranger_whose_requests_keep_arriving_has_no_more_time_to_authenticate():
    request = schema("api_versions", 0).ApiVersionsRequest()
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await wire.call(request)
        wire.node.gate.is_open = False
        wire.transport.stream.pause_writing()
        wire.write(frame_of(request) * 2)
        await wire.receive(request)
        await asyncio.sleep(ADMISSION_S)
        wire.transport.stream.resume_writing()
        assert await wire.reader.read() == b""
        assert type(wire.failure) is TimeoutError


@simulated
async def test_a_request_that_arrives_in_tiny_pieces_takes_about_its_size_in_memory():
    stream, pieces = MemoryTransport(None).stream, 10_000
    tracemalloc.start()
    try:
        for number in range(pieces):
            stream.data_received(number.to_bytes(2))
        request = stream.take(stream.unread_bytes)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * len(request)


@simulated
async def test_a_connection_that_has_ended_keeps_no_part_of_a_request():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        wire.write(frame_of(REQUEST)[:-1])
        wire.transport.stream.connection_lost(None)
        assert await wire.reader.read() == b""
        assert (type(wire.failure), wire.transport.stream.unread_bytes) == (EOFError, 0)


@simulated
async def test_a_large_response_blocks_the_connection_even_if_writelines_never_pauses():
    transport = MemoryTransport(lambda data: None)
    # As in Python 3.12.0, where only this call looks at what writelines has buffered.
    transport.set_write_buffer_limits = transport.stream.pause_writing
    transport.stream.write([bytes(1 << 20)])
    with pytest.raises(TimeoutError):
        await transport.stream.drain()
