"""Which concurrent requests share a call."""

import asyncio

from quorumlog._base.runtime.call_groups import CallGroups, Resuming
from support.virtual_time import simulated


@simulated
async def test_the_tasks_of_one_call_also_share_their_next_call():
    sizes = []

    async def send(target, requests):
        sizes.append(len(requests))
        await asyncio.sleep(0.001)
        return requests

    async def repeat(number):
        return [await groups.send("target", number, 1) for _ in range(5)]

    groups = CallGroups(send, 100)
    assert await asyncio.gather(*map(repeat, range(8))) == [[number] * 5 for number in range(8)]
    assert sizes == [1, 8, 8, 8, 8, 7]


@simulated
async def test_tasks_that_alternate_between_two_calls_form_two_overlapping_groups():
    sizes = []

    async def send(target, requests):
        sizes.append(len(requests))
        await asyncio.sleep(0.001)
        return requests

    async def repeat(number):
        for _ in range(20):
            assert await reads.send("target", number, 1) == number
            assert await writes.send("target", number, 1) == number

    resuming = Resuming()
    reads = CallGroups(send, 100, resuming, first_requests=4)
    writes = CallGroups(send, 100, resuming)
    await asyncio.gather(*map(repeat, range(8)))
    assert set(sizes[10:-10]) == {4}
