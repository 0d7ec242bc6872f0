"""A node whose copy of the metadata is out of date moves or creates no replicas, and deletes no
records."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from quorumlog.errors import DiskFull
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.replication.replica import Replica
from quorumlog.server.control.freshness import MetadataFreshness
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId, RaftGroupId, RecordData
from sim.process import Process
from support.moving_cluster import SETTINGS, TOPIC, MovingCluster

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))

ENOUGH_S = 8.0
"""Time for a move or a deletion, if nothing holds it back."""


def in_a_cluster(scenario: Callable[[MovingCluster], Coroutine[Any, Any, None]]) -> Any:
    def test() -> None:
        MovingCluster(5).run(scenario)

    return test


def stop_updates(cluster: MovingCluster, node: NodeId) -> None:
    """Disconnect ``node`` only from n1, which leads the metadata."""
    cluster.network.cut(N1, node)
    cluster.network.cut(node, N1)


def replica_on(cluster: MovingCluster, node: NodeId) -> Replica:
    return cluster.replica(cluster.nodes[node], cluster.group)


async def move(cluster: MovingCluster, *nodes: NodeId) -> None:
    await cluster.move(*nodes)
    await cluster.until(lambda: cluster.partition.replicas == nodes)


async def start_led_by_n4(cluster: MovingCluster) -> None:
    await cluster.start(N2, N3, N4)
    await cluster.hand_metadata_to(cluster.nodes[N1])
    await move(cluster, N4, N2, N3)
    await cluster.until(lambda: cluster.leader(cluster.group) is cluster.nodes[N4])


async def configure(cluster: MovingCluster, **config: Any) -> None:
    message = pb.AlterTopic(name=TOPIC, config=pb.TopicConfig(**config))
    await cluster.order(pb.Command(alter_topic=message))


@pytest.mark.long
@in_a_cluster
async def test_a_new_leader_does_not_move_replicas_back(cluster: MovingCluster) -> None:
    await cluster.start(N2, N3, N4)
    await cluster.hand_metadata_to(cluster.nodes[N1])
    stop_updates(cluster, N4)
    await move(cluster, N4, N2, N5)
    await cluster.until(lambda: cluster.leader(cluster.group) is cluster.nodes[N4])
    core = replica_on(cluster, N4).core
    moved_at = core.members_index
    await asyncio.sleep(ENOUGH_S)
    assert cluster.nodes[N4].metadata.partition(TOPIC, 0).replicas == (N2, N3, N4)
    assert (core.members.all_nodes, core.members_index) == ((N2, N4, N5), moved_at)
    cluster.network.heal()
    await move(cluster, N4, N3, N5)
    await cluster.until_whole()


@pytest.mark.long
@in_a_cluster
async def test_a_node_keeps_a_replica_that_was_assigned_to_it_again(cluster: MovingCluster) -> None:
    await cluster.start(N2, N3, N4)
    await cluster.hand_metadata_to(cluster.nodes[N1])
    node, group, replica = cluster.nodes[N4], cluster.group, replica_on(cluster, N4)

    def stop_updates_after_the_move() -> None:
        if N4 not in node.metadata.partition(TOPIC, 0).holders:
            cluster.after_turn = lambda: None
            for other in (N1, N2, N3, N5):
                cluster.network.cut(other, N4)

    cluster.after_turn = stop_updates_after_the_move
    await move(cluster, N2, N3, N5)
    await cluster.until(lambda: N4 not in node.metadata.partition(TOPIC, 0).holders)
    await cluster.move(N2, N3, N4)
    await asyncio.sleep(ENOUGH_S)
    assert node.host is not None
    assert node.host.replicas.get(group) is replica
    cluster.network.heal()
    await cluster.until_whole()


@in_a_cluster
async def test_a_restarted_node_does_not_vote_in_a_group_that_it_has_deleted(
    cluster: MovingCluster,
) -> None:
    await cluster.start(N3, N4, N5)
    await cluster.hand_metadata_to(cluster.nodes[N1])
    node, group, outdated = cluster.nodes[N4], cluster.group, replica_on(cluster, N5)
    await node.stop()  # saves the metadata with the topic
    node.start()
    await cluster.until_whole()
    for other in (N1, N2, N3, N4):
        cluster.network.cut(other, N5)
    leader = replica_on(cluster, N3)
    draft = Draft.of(encode_body([RecordData(b"acknowledged")]), 1, Kind.RECORDS)
    await cluster.nodes[N3].process.context().run(leader.propose, draft)
    await cluster.order(pb.Command(delete_topic=pb.DeleteTopic(name=TOPIC)))
    await asyncio.sleep(2)
    node.crash(power=False)
    cluster.network.heal()
    stop_updates(cluster, N4)
    stop_updates(cluster, N5)
    node.start()
    await asyncio.sleep(3)
    assert node.metadata.group(group) is not None
    assert outdated.core.leader_id is None
    assert group not in node.host.replicas


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "after", "deleted"),
    [
        ({"retention_ms": 8000}, {"retention_ms": -1}, lambda machine: machine.log_start.offset),
        (
            {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 8000},
            {"cleanup": "delete"},
            lambda machine: machine.compaction.compacted_to,
        ),
    ],
    ids=["retention", "compaction"],
)
def test_a_leader_deletes_no_records_by_a_setting_that_was_changed(
    before: dict[str, Any], after: dict[str, Any], deleted: Callable[[Any], int]
) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await start_led_by_n4(cluster)
        await configure(cluster, **before)
        await asyncio.sleep(0.2)
        stop_updates(cluster, N4)
        await configure(cluster, **after)
        replica = replica_on(cluster, N4)
        draft = Draft.of(encode_body([RecordData(b"value", key=b"key")]), 1, Kind.RECORDS)
        await cluster.nodes[N4].process.context().run(replica.propose, draft)
        await asyncio.sleep(ENOUGH_S + 4)
        assert replica.serving
        cluster.network.heal()
        await asyncio.sleep(ENOUGH_S)
        assert not deleted(replica.state_machine)
        await configure(cluster, **before)
        await cluster.until(lambda: deleted(replica.state_machine) > 0)

    MovingCluster(5).run(scenario)


def test_retention_frees_a_full_disk_while_the_metadata_has_no_leader() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(N4)
        await configure(cluster, retention_bytes=100_000)
        node, replica = cluster.nodes[N4], replica_on(cluster, N4)
        await cluster.until(lambda: node.metadata.topic(TOPIC).config.retention.is_limited)
        for voter in (N1, N2, N3):
            cluster.crash(cluster.nodes[voter])
        while not replica.is_low_on_space:
            body = encode_body([RecordData(b"%20000d" % replica.log.last_index)])
            with suppress(DiskFull):
                await node.process.context().run(replica.propose, Draft.of(body, 1, Kind.RECORDS))
        await cluster.until(lambda: not replica.is_low_on_space)

    MovingCluster(4, replace(SETTINGS, disk_bytes=4_000_000)).run(scenario)


def test_a_confirmation_triggers_only_reconcilers_that_wait_for_it() -> None:
    """They check all partitions of the node, and busy retention confirms every second."""

    async def scenario() -> None:
        triggers: list[None] = []
        freshness = MetadataFreshness(
            metadata=MetadataState(),
            propose=lambda command: asyncio.sleep(0, pb.Result()),
            requeue=lambda: None,
            on_confirmed=lambda: triggers.append(None),
        )
        assert not freshness.is_confirmed("members", RaftGroupId(1), 1)
        for _ in range(3):
            assert (await asyncio.gather(freshness.confirm(), freshness.reconcile()))[0]
            assert len(triggers) == 1

    asyncio.run(scenario())


@pytest.mark.long
@in_a_cluster
async def test_a_transfer_of_leadership_does_not_move_replicas_back(cluster: MovingCluster) -> None:
    await start_led_by_n4(cluster)
    stop_updates(cluster, N4)
    await cluster.move(N4, N2, N5)
    servers, process = [cluster.machines.addresses[N4]], Process("client")
    async with cluster.fabric.new_client(servers, process, random.Random(0), 10.0) as client:
        await client.describe_topic(TOPIC)
        cluster.loop.call_outside(0.5, cluster.network.heal)
        await client.transfer_leadership(TOPIC, 0, N2)
    await cluster.until_whole()
    assert set(cluster.partition.replicas) == {N2, N4, N5}
