"""Five real processes with LAN settings see all joins.

This test only checks that the broadcasts arrive, and not the next push/pull, which follows within
half a minute.
"""

import asyncio
from contextlib import AsyncExitStack
from typing import Final

import pytest

from quorumlog.discovery.config import GossipConfig
from support.gossip_process import MemberProcess

_PATIENCE_S: Final = 20.0
"""Most joins take less than 0.1 s."""


@pytest.mark.slow
async def test_each_of_five_processes_sees_all_joins() -> None:
    names = [f"member-{number}" for number in range(1, 6)]
    async with AsyncExitStack() as stack:
        members: list[MemberProcess] = []
        for name in names:
            # The only seed of each member is the previous one.
            seeds = [member.address for member in members[-1:]]
            members.append(await MemberProcess.start(name, seeds))
            stack.push_async_callback(members[-1].stop)
        assert GossipConfig.lan().push_pull_interval_s > _PATIENCE_S
        async with asyncio.timeout(_PATIENCE_S):
            for member in members:
                await member.sees(names)
