"""Metadata responses list a node for a short time after it has stopped."""

import asyncio

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.server.kafka import departures
from quorumlog.server.kafka.cluster import broker_id
from support.brokers import Brokers
from support.kafka_wire import schema, session_of
from support.virtual_time import simulated

LISTED_S = 3.0


@pytest.fixture(autouse=True)
def short_listing(monkeypatch):
    monkeypatch.setattr(departures, "LISTED_S", LISTED_S)


async def listed(wire):
    return "".join(each.host for each in (await wire.metadata(())).brokers)


@pytest.mark.parametrize("state", [MemberState.LEFT, MemberState.FAILED])
@simulated
async def test_a_stopped_node_stays_listed_but_leads_nothing(state):
    describe = schema("describe_cluster", 0).DescribeClusterRequest(
        include_cluster_authorized_operations=False
    )
    async with Brokers() as brokers, session_of(brokers) as wire:
        creation = {"name": "t", "partitions": 1, "replicas": 1, "candidates": ["b"]}
        await brokers.propose(create_topic=creation)
        await brokers.elect("t", "b")
        await wire.metadata(["t"])
        brokers.down.add("b")
        brokers.states["b"] = state
        await asyncio.sleep(2)
        assert await listed(wire) == "acb"
        (partition,) = (await wire.metadata(["t"])).topics[0].partitions
        assert (partition.leader_id, partition.offline_replicas) == (-1, (broker_id("b"),))
        assert [each.host for each in (await wire.call(describe)).brokers] == ["a", "c"]
        await asyncio.sleep(LISTED_S + 1)
        assert await listed(wire) == "ac"


@simulated
async def test_the_time_counts_from_the_stop_although_no_client_asks():
    async with Brokers() as brokers:
        handlers = []
        brokers.nodes["a"].controller.gossip._membership.on_change = handlers.append
        async with session_of(brokers) as wire:
            brokers.states["b"] = MemberState.LEFT
            for handler in handlers:
                handler(brokers.nodes["b"].member())
            await asyncio.sleep(LISTED_S + 1)
            assert await listed(wire) == "ac"


@simulated
async def test_a_restarted_node_lists_the_next_one_that_stops():
    """It has met the members before it knew its cluster, and no client has asked since."""
    async with Brokers() as brokers:
        controller = brokers.nodes["a"].controller
        cluster_id, controller.cluster_id = controller.cluster_id, ""
        seen = departures.Departures(controller.gossip)
        controller.cluster_id = cluster_id
        brokers.states["b"] = MemberState.LEFT
        assert seen.recent() == {"b"}
        await asyncio.sleep(LISTED_S + 1)
        assert seen.recent() == set()


@simulated
async def test_no_address_is_listed_twice():
    async with Brokers() as brokers, session_of(brokers) as wire:
        brokers.states["b"] = MemberState.LEFT
        assert await listed(wire) == "acb"
        del brokers.states["b"]
        assert await listed(wire) == "abc"
        brokers.states["b"] = MemberState.LEFT
        brokers.tags["c"]["kafka"] = "b:9092"
        assert await listed(wire) == "ab"
