"""The order in which readers get the memory for their responses."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog.server.broker.response_memory import (
    OWNER_BYTES,
    POOL_BYTES,
    SMALL_BYTES,
    STALL_S,
    CallHold,
    Hold,
    ResponseMemory,
    Transfer,
)
from support.handler_calls import settle
from support.virtual_time import simulated


@simulated
async def test_no_owner_gets_the_whole_pool_and_each_gets_one_response_beyond_it():
    memory = ResponseMemory()
    sizes = [Hold(memory, owner).take(POOL_BYTES) for owner in "aabbcc"]
    assert sizes == [OWNER_BYTES, 0, POOL_BYTES - OWNER_BYTES, 0, SMALL_BYTES, 0]


@simulated
async def test_waiting_owners_are_served_in_rotation_and_a_cancelled_one_keeps_nothing():
    memory, served = ResponseMemory(), []
    others = Hold(memory)
    others.keep(memory.limit_bytes)

    async def read(owner):
        with Hold(memory, owner) as hold:
            await hold.reserve(1)
            served.append(owner)

    tasks = [asyncio.create_task(read(owner)) for owner in "xaaabb"]
    await settle()
    tasks[0].cancel()
    others.keep(memory.limit_bytes * 7 // 8 - 1)
    await asyncio.wait(tasks)
    assert "".join(served) == "ababa"
    assert (memory.used_bytes, memory.waiting) == (others.size_bytes, 0)


@simulated
async def test_reads_that_are_set_apart_do_not_stop_the_others_of_their_owner():
    memory = ResponseMemory()
    hanging = Hold(memory, "a")
    hanging.set_apart("bucket")
    hanging.keep(POOL_BYTES)
    assert Hold(memory, "a").take(POOL_BYTES) == SMALL_BYTES


@simulated
async def test_the_copy_that_grpc_keeps_counts_against_the_pool():
    memory = ResponseMemory()
    holds = [CallHold(memory, owner) for owner in "aabc"]
    sizes = [hold.take(POOL_BYTES) for hold in holds]
    assert sizes == [OWNER_BYTES // 2, 0, (POOL_BYTES - OWNER_BYTES) // 2, SMALL_BYTES]
    for hold in holds:
        hold.release()
    assert memory.room_for("a") == OWNER_BYTES


MIB = 1 << 20


async def respond(memory, client, send_s, kind="requested"):
    """Read a batch, and send it. A close of the connection cancels this."""
    CLIENT.set(client)
    with CallHold(memory, kind=kind) as hold:
        await hold.reserve(MIB)
        assert memory.used_bytes <= memory.limit_bytes
        with Transfer(memory, 2 * MIB, asyncio.current_task().cancel):
            await asyncio.sleep(send_s)


@asynccontextmanager
async def stalled(memory, clients, kind="requested"):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(respond(memory, each, 1e6, kind)) for each in clients]
        await settle()
        yield
        for task in tasks:
            task.cancel()
    assert (memory.used_bytes, memory.waiting) == (0, 0)


@pytest.mark.parametrize("clients", [range(30), ["one"] * 100])
@simulated
async def test_stalled_clients_keep_their_connections_while_no_other_needs_memory(clients):
    memory = ResponseMemory(96 * MIB)
    async with stalled(memory, clients):
        await asyncio.sleep(10 * STALL_S)
        assert memory.used_bytes >= 60 * MIB
        assert memory.closed_connections == 0


@pytest.mark.parametrize(("kind", "first_wait_s"), [("requested", STALL_S + 1), ("other", 0.02)])
@simulated
async def test_a_new_reader_passes_a_stalled_crowd_and_then_does_not_wait(kind, first_wait_s):
    memory = ResponseMemory(96 * MIB)
    async with stalled(memory, range(1000), kind):
        for wait_s in [first_wait_s, *[0.02] * 600]:
            async with asyncio.timeout(wait_s):
                await respond(memory, "healthy", 0.01)
        assert memory.closed_connections
        assert memory.waiting > 800


@simulated
async def test_readers_that_keep_up_do_not_starve_a_new_one():
    async def replay(client):
        for _ in range(20):
            await respond(memory, client, 0.2)

    memory = ResponseMemory(96 * MIB)
    replays = asyncio.gather(*map(replay, range(100)))
    await asyncio.sleep(2)
    async with asyncio.timeout(1):
        await respond(memory, "new", 0)
    await replays
    assert memory.closed_connections == 0


@pytest.mark.parametrize("purpose", ["nested", "request"])
@simulated
async def test_readers_cannot_take_the_part_of_nested_reads_or_of_writes(purpose):
    memory = ResponseMemory(96 * MIB)
    Hold(memory).keep(memory.limit_bytes)
    assert sum(Hold(memory, purpose=purpose).take(MIB) > 0 for _ in range(99)) == 6
