"""A node that is cut off from the others sends the clients of groups away. In virtual time."""

import asyncio

import pytest

from quorumlog.server.kafka.lookups import READ_LIMIT_S
from quorumlog.server.kafka.wire.codes import Code
from support.coordinators import on_nodes
from support.kafka_groups import (
    TABLE,
    become_member,
    commit,
    committed,
    delete_offset,
    describe,
    fetch,
    heartbeat,
    join,
    leave,
    wire_to,
)

CUT_S = 100.0
ELECTION_S = 3.0


async def check_refuses(cluster, node, member):
    """Each request gets NOT_COORDINATOR before a session of 6 s would end."""
    requests = {
        "heartbeat": lambda wire: heartbeat(wire, member),
        "join": join,
        "leave": lambda wire: leave(wire, member),
        "commit of a member": lambda wire: commit(wire, 0, 9, member),
        "commit of a tool": lambda wire: commit(wire, 0, 9),
        "position": lambda wire: fetch(wire, 0),
        "all positions": fetch,
        "describe": describe,
        "delete a position": lambda wire: delete_offset(wire, 0),
    }

    async def code_of(request):
        async with wire_to(cluster, node) as wire, asyncio.timeout(READ_LIMIT_S + 0.5):
            result = await request(wire)
        return getattr(result, "error_code", result)

    codes = await asyncio.gather(*map(code_of, requests.values()))
    assert dict(zip(requests, codes, strict=True)) == dict.fromkeys(requests, Code.NOT_COORDINATOR)


def coordinator_of(cluster):
    return cluster.leader(cluster.metadata.partition(TABLE, 0).group)


@pytest.mark.long
@on_nodes(3)
async def test_a_member_continues_at_the_coordinator_of_the_majority(cluster, client):
    await client.create_topic("orders")
    await client.table(TABLE).put("generation", b"")
    await asyncio.sleep(ELECTION_S)
    former = coordinator_of(cluster)
    async with wire_to(cluster, former) as wire:
        member = await become_member(wire)
        assert await commit(wire, 0, 0, member, metadata="old") == Code.NONE
        await asyncio.sleep(ELECTION_S)  # the idle table is quiesced
        cluster.isolate(former, CUT_S)
        await asyncio.sleep(0.01)
        # It still takes itself for the leader, but cannot confirm that.
        assert (await fetch(wire, 0)).error_code == Code.NOT_COORDINATOR
    await check_refuses(cluster, former, member)
    async with wire_to(cluster, coordinator_of(cluster)) as wire:
        assert await heartbeat(wire, member) == Code.NONE
        assert await committed(wire) == {0: (0, -1, "old")}


@on_nodes(3)
async def test_a_node_does_not_deny_a_group_that_the_majority_may_have_created(cluster, client):
    await client.create_topic("orders")
    await asyncio.sleep(ELECTION_S)
    cut_off = cluster.nodes["n1"]
    cluster.isolate(cut_off, CUT_S)
    await asyncio.sleep(ELECTION_S)
    await check_refuses(cluster, cut_off, (1, "member"))
