"""Which concurrent requests share a call."""

import asyncio

from quorumlog.runtime.call_groups import CallGroups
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
