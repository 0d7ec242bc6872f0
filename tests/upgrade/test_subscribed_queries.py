"""Subscriptions with queries get every event from nodes of both releases."""

import asyncio
from contextlib import ExitStack

import pytest

import quorumlog
from examples.local_cluster import LocalCluster
from quorumlog.client.consuming.selection_feed import Feed
from quorumlog.eventstore import NewEvent, Query
from support.waiting import until
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]


async def test_subscriptions_follow_the_leadership_to_an_older_node_and_back(tmp_path, monkeypatch):
    async def receive(feed, stream, address):
        has_response = await original(feed, stream, address)
        answered[address] = feed.answered == feed.asked
        return has_response

    async def is_streaming(address):
        return answered.get(address)

    async def has_all_nodes():
        return len((await client.cluster_status()).nodes) == 2

    async def subscribe(tag):
        subscription = store.subscribe("latest", query=Query(["t"], ["all", tag]))
        await anext(subscription)
        return subscription

    async def append(tag):
        others = (NewEvent(0, "t", tags=["all"]) for _ in range(100))
        return (await store.append(None, NewEvent(0, "t", tags=["all", tag]), *others)).position

    answered, original = {}, Feed._receive
    monkeypatch.setattr(Feed, "_receive", receive)
    new, old = LocalCluster(tmp_path, 2).nodes
    with ExitStack() as stack:
        for node in new, old:
            node.start(environment_of(RELEASE_0_8) if node is old else None)
            stack.callback(node.kill)
        for node in new, old:
            node.wait_serving(90)
        async with quorumlog.AsyncClient(new.listen) as client:
            await until(has_all_nodes, timeout_s=60)
            await client.create_topic("s", 1, replicas=2, config={"key_index": True})
            ids = {node.name: node.id for node in (await client.cluster_status()).nodes}
            store, expected = client.event_store("s"), []
            staying = await subscribe("a")
            for node in new, old, new:
                waiting = asyncio.ensure_future(anext(staying))
                await client.transfer_leadership("s", 0, ids[node.name])
                # The end of one subscription must not take the events of the other away.
                async with await subscribe("b") as leaving:
                    left = asyncio.ensure_future(anext(leaving))
                    answered.clear()
                    await until(lambda node=node: is_streaming(node.listen), timeout_s=60)
                    assert await append("b") == (await left).position
                async with store.subscribe("latest", stream="none") as later:
                    await anext(later)
                    with pytest.raises(TimeoutError):
                        await later.next_batch(0)  # the node has got the removal by then
                expected.append(await append("a"))
                assert (await waiting).position == expected[-1]
                for query in Query(tags=["a", "all"]), Query(["t"], ["a"]) | Query(["u"]):
                    assert [each.position async for each in store.read_all(query=query)] == expected
