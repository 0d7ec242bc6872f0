"""Replicas are placed on nodes that have enough file descriptors, or the command is refused."""

import asyncio
import random

import pytest

from quorumlog.errors import InvalidArgument, TopicExists
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.capacity import (
    CAPACITY_TAG,
    PartitionCapacity,
    free_descriptors,
    within_capacity,
)
from quorumlog.types import NodeId
from sim.process import Process
from support.metadata_leader import MetadataLeader
from support.moving_cluster import MovingCluster

A, B, C, D = ALL = [NodeId(name) for name in "abcd"]
KEYED = pb.TopicConfig(key_index=True)


def create(name: str, partitions: int, replicas: int, config: object = None) -> pb.Command:
    message = {"name": name, "partitions": partitions, "replicas": replicas, "config": config}
    return pb.Command(create_topic=message | {"candidates": ALL})


def alter(name: str, **changes: object) -> pb.Command:
    return pb.Command(alter_topic={"name": name, "candidates": ALL, **changes})


@pytest.fixture
def cluster() -> MetadataLeader:
    """``a`` and ``b`` have the partitions plain/0 and keyed/0, which take 9 descriptors."""
    cluster = MetadataLeader()
    cluster.register(ALL)
    for command in (create("plain", 1, 2), create("keyed", 1, 2, KEYED)):
        command.create_topic.candidates[:] = [A, B]
        cluster.do(command)
    return cluster


@pytest.mark.parametrize("descriptors", [128, 256, 1024, 65536, 1 << 40])
def test_partitions_leave_file_descriptors_for_connections(descriptors: int) -> None:
    capacity = PartitionCapacity(descriptors)
    assert 0 < capacity.new <= descriptors * 3 / 4
    assert capacity.new < capacity.stored <= min(descriptors * 7 / 8, descriptors - 64)


def test_a_node_publishes_its_limit_unless_every_partition_with_a_key_index_fits() -> None:
    assert PartitionCapacity(1024).tags() == {CAPACITY_TAG: "384"}
    assert PartitionCapacity(200_000).tags() == {CAPACITY_TAG: "75000"}
    assert PartitionCapacity(524_288).tags() == {}


def test_a_replica_that_moves_counts_on_both_nodes(cluster: MetadataLeader) -> None:
    cluster.do(pb.Command(assign_replicas={"group": 2, "wanted": [A, C]}))
    free = free_descriptors(cluster.metadata.topics(), dict.fromkeys(ALL, 10))
    assert free == {A: 1, B: 1, C: 3, D: 10}


@pytest.mark.parametrize(
    ("command", "needed"),
    [
        (create("new", 3, 4), 6),
        (create("new", 3, 4, KEYED), 21),
        (alter("plain", config=KEYED), 5),
        (alter("keyed", replicas=4), 7),
        (alter("keyed", partitions=2), 7),
        (alter("plain", partitions=2, replicas=4, config=KEYED), 14),
        (pb.Command(assign_replicas={"group": 2, "wanted": [A, C]}), 7),
        (pb.Command(remove_node={"node": A, "replacement": C}), 9),
        (pb.Command(remove_node={"node": A, "candidates": [B, C]}), 9),
        (pb.Command(drain_node={"node": A, "replicas": True, "candidates": [B, C]}), 9),
    ],
)
def test_a_command_is_refused_unless_its_replicas_fit(
    cluster: MetadataLeader, command: pb.Command, needed: int
) -> None:
    def limits(free: int) -> dict[NodeId, int]:
        return {A: 9 + free, B: 9 + free, C: free, D: free}

    metadata, before = cluster.metadata, cluster.metadata.snapshot()
    with pytest.raises(InvalidArgument, match=rf"node-. .* only {needed - 1} .* LimitNOFILE"):
        within_capacity(metadata, command, limits(needed - 1))
    fitted = within_capacity(metadata, command, limits(needed))
    assert metadata.snapshot() == before
    cluster.do(fitted)
    assert min(free_descriptors(metadata.topics(), limits(needed)).values()) == 0


def test_new_replicas_avoid_nodes_without_capacity(cluster: MetadataLeader) -> None:
    for command in (create("new", 10, 3, KEYED), alter("keyed", replicas=3)):
        cluster.do(within_capacity(cluster.metadata, command, {C: 6}))
    assert not cluster.metadata.groups_of(C)


def test_a_node_beyond_its_limit_prevents_only_what_takes_more_there(
    cluster: MetadataLeader,
) -> None:
    for command in (
        alter("keyed", config=pb.TopicConfig(retention_ms=1000)),
        alter("keyed", config=pb.TopicConfig(key_index=False)),
        create("new", 4, 3),
        pb.Command(remove_node={"node": A, "candidates": ALL}),
    ):
        cluster.do(within_capacity(cluster.metadata, command, {A: 2}))


def test_another_reason_for_a_refusal_comes_first(cluster: MetadataLeader) -> None:
    with pytest.raises(TopicExists):
        cluster.do(within_capacity(cluster.metadata, create("keyed", 9, 4), {A: 0}))


def test_concurrent_requests_to_different_nodes_do_not_exceed_a_limit_together() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        cluster.roster.tags = {name: {CAPACITY_TAG: "8"} for name in cluster.names}
        await cluster.start("n1", "n2", "n3")

        async def is_created(number: int) -> bool:
            server = cluster.machines.addresses[cluster.names[number % 3]]
            process, rng = Process(f"client {number}"), random.Random(number)
            async with cluster.fabric.new_client([server], process, rng, 10.0) as client:
                try:
                    await client.create_topic(f"keyed-{number}", config={"key_index": True})
                except InvalidArgument:
                    return False
                return True

        assert sum(await asyncio.gather(*map(is_created, range(6)))) == 2
        assert len(cluster.metadata.topics()) == 3

    MovingCluster(3).run(scenario)
