"""Kafka's requests choose the brokers and the leaders of partitions."""

import asyncio

import pytest

from quorumlog import Rule
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.testing import Cluster
from support.kafka_assignments import (
    UNCLEAN,
    create,
    elect,
    grow,
    moves,
    reassign,
    replicas_of,
    three_brokers,
)
from support.kafka_wire import connected
from support.permissions import token_settings
from support.virtual_time import simulated

A, B, C = map(broker_id, "abc")
OK, INVALID, UNKNOWN = "NONE", "INVALID_REPLICA_ASSIGNMENT", "UNKNOWN_TOPIC_OR_PARTITION"


async def until_moved(brokers):
    while any(each.pending_replicas for each in brokers.metadata.topic("t").partitions):
        await asyncio.sleep(0.1)


@simulated
async def test_new_partitions_get_the_assigned_brokers_and_stay_there():
    async with three_brokers() as (brokers, wire):
        assert await create(wire, "t", {0: [C, A]}, validate_only=True) == OK
        assert await create(wire, "t", {0: [C, C]}, validate_only=True) == INVALID
        assert await create(wire, "t", {0: [C, A]}, partitions=1) == "INVALID_REQUEST"
        assert await create(wire, "t", {1: [C, A]}) == INVALID
        assert await create(wire, "t", {1: [B, C], 0: [C, A]}) == OK
        assert await grow(wire, "t", 3, [A]) == await grow(wire, "t", 4, [A, B]) == INVALID
        assert await grow(wire, "t", 3, [A, B]) == await grow(wire, "t", 4) == OK
        assert (await replicas_of(wire, "t"))[:3] == [[C, A], [B, C], [A, B]]
        topic = brokers.metadata.topic("t")
        assert [each.is_pinned for each in topic.partitions] == [True, True, True, False]
        assert topic.target_replicas == 2


@simulated
async def test_a_move_is_listed_until_it_is_cancelled_or_complete():
    async with three_brokers() as (brokers, wire):
        await create(wire, "t", {0: [A, B]})
        brokers.hold("c", brokers.group("t"))
        assert await reassign(wire, "t", [C, A]) == OK
        listed = {("t", 0): ((C, A, B), (C,), (B,))}
        assert await moves(wire) == await moves(wire, "t", (-1, 0, 1)) == listed
        assert await moves(wire, "other") == {}
        assert await elect(wire, "t") == ["PREFERRED_LEADER_NOT_AVAILABLE"]
        assert await reassign(wire, "t", None) == OK
        assert await reassign(wire, "t", None) == "NO_REASSIGNMENT_IN_PROGRESS"
        assert (await moves(wire), await replicas_of(wire, "t")) == ({}, [[A, B]])

        brokers.release()
        assert await reassign(wire, "t", [C, A]) == OK
        await until_moved(brokers)
        assert (await moves(wire), await replicas_of(wire, "t")) == ({}, [[C, A]])


@simulated
async def test_added_partitions_get_the_number_of_replicas_that_all_were_moved_to():
    async with three_brokers() as (brokers, wire):
        await create(wire, "t", {0: [A], 1: [B]})
        refused = await reassign(wire, "t", [A, B, C], may_resize=False)
        assert refused == "INVALID_REPLICATION_FACTOR"
        for partition in (0, 1):
            assert brokers.metadata.topic("t").replicas == 1
            assert await reassign(wire, "t", [A, B, C], partition) == OK
        assert await grow(wire, "t", 3) == OK
        assert [len(each) for each in await replicas_of(wire, "t")] == [3, 3, 3]


CONCURRENT_CHANGES = {
    "more replicas": ({"replicas": 3, "candidates": [*"abc"]}, [3]),
    "fewer replicas": ({"replicas": 1, "candidates": [*"abc"]}, [1]),
    "a further partition": ({"partitions": 2, "candidates": [*"abc"]}, [2, 1]),
}


@pytest.mark.long
@pytest.mark.parametrize("name", CONCURRENT_CHANGES)
@simulated
async def test_a_new_number_of_replicas_yields_to_a_concurrent_change(name):
    change, counts = CONCURRENT_CHANGES[name]
    async with three_brokers() as (brokers, wire):
        await create(wire, "t", {0: [A]})
        propose = brokers.broker.propose_metadata

        async def propose_second(command):
            if command.alter_topic.replicas == 2:
                await brokers.propose(alter_topic={"name": "t", **change})
            return await propose(command)

        brokers.broker.propose_metadata = propose_second
        assert await reassign(wire, "t", [A, B]) == OK
        topic = brokers.metadata.topic("t")
        assert [len(each.target) for each in topic.partitions] == counts
        assert topic.replicas == change.get("replicas", 1)


@simulated
async def test_unsafe_moves_and_those_of_tables_are_refused():
    async with three_brokers() as (brokers, wire):
        await brokers.create("table", table=True)
        assert await reassign(wire, "table", [A]) == UNKNOWN
        assert await elect(wire, "table") == [UNKNOWN]
        await create(wire, "t", {0: [A]})
        brokers.broker.alive_nodes = lambda: [*"ab"]
        assert await reassign(wire, "t", [C]) == "POLICY_VIOLATION"
        assert await create(wire, "u", {0: [A, C]}) == INVALID
        assert await moves(wire) == {}


@simulated
async def test_the_preferred_leader_is_elected_if_it_may_lead():
    async with three_brokers() as (brokers, wire):
        await brokers.create("t", 2, 3)
        preferred = brokers.metadata.partition("t", 0).replicas[0]
        await brokers.lead("t", brokers.metadata.partition("t", 0).replicas[1])
        assert await elect(wire, "t", kind=UNCLEAN) == ["ELECTION_NOT_NEEDED"]
        assert await elect(wire, "t", kind=2) == ["INVALID_REQUEST"]
        await brokers.propose(drain_node={"node": preferred})
        assert await elect(wire, "t") == ["PREFERRED_LEADER_NOT_AVAILABLE"]
        await brokers.propose(drain_node={"node": preferred, "undo": True})
        assert await elect(wire) == [OK]
        await asyncio.sleep(0.1)
        assert await elect(wire, "t") == ["ELECTION_NOT_NEEDED"]
        assert not brokers.metadata.partition("t", 0).is_pinned


@pytest.mark.long
@pytest.mark.cluster
async def test_only_an_operator_moves_replicas_and_leaders(tmp_path):
    async with Cluster(1, kafka="auto", **token_settings(tmp_path)) as cluster:
        async with cluster.async_client() as client:
            tokens = {name: await client.permissions.create_token(name) for name in ("app", "ops")}
            rules = (Rule("app", operation, "topic:t") for operation in ("create", "manage"))
            await client.permissions.add(*Rule.operator("ops"), *rules)
            await client.permissions.enable()
        async with connected(cluster.kafka_servers) as wire:
            await wire.authenticate(f"\0app\0{tokens['app']}")
            [broker] = (await wire.metadata(())).brokers
            assert await create(wire, "t", {0: [broker.node_id]}) == OK
            assert await reassign(wire, "t", [broker.node_id]) == "CLUSTER_AUTHORIZATION_FAILED"
            assert await elect(wire, "t") == ["CLUSTER_AUTHORIZATION_FAILED"]
            assert await moves(wire) == {}
        async with connected(cluster.kafka_servers) as wire:
            await wire.authenticate(f"\0ops\0{tokens['ops']}")
            assert await reassign(wire, "t", [broker.node_id]) == OK
