"""A wait for records that a node passes on to the leader."""

import asyncio

from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.broker.leader_relay import RETRY_BUDGET_S, LeaderRelay


async def test_the_next_leader_gets_only_the_rest_of_the_wait(cluster):
    relay = LeaderRelay(cluster.broker, cluster.nodes["a"])
    waiting = asyncio.create_task(relay.fetch("t", 0, 0, 1024, RETRY_BUDGET_S + 3, ANY_TOPIC))
    await asyncio.sleep(RETRY_BUDGET_S + 1)  # in virtual time
    await cluster.lead("t", "b")
    assert not (await waiting).data
