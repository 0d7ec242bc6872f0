"""The order in which readers get the memory for their responses."""

import asyncio

from quorumlog.broker.response_memory import (
    OWNER_BYTES,
    POOL_BYTES,
    SMALL_BYTES,
    CallHold,
    Hold,
    ResponseMemory,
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
    others.keep(memory.limit_bytes * 5 // 8 - 1)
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
