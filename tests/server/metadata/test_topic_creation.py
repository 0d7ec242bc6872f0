"""The nodes of new partitions while others are down or drained, and those that a caller assigns."""

import pytest

from quorumlog.errors import InvalidArgument, Unavailable, UnsafeChange
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.admin.restored_topics import stage_topic
from quorumlog.server.admin.topics import creation
from quorumlog.server.metadata._pb import metadata_pb2
from support.brokers import Brokers
from support.virtual_time import simulated


async def created(brokers, alive, replicas=0, **options):
    """Create a topic with two partitions, and return their nodes."""
    brokers.broker.alive_nodes = lambda: [*alive]
    await apply_command(brokers.broker, creation(brokers.broker, "t", 2, replicas, {}, **options))
    return {"".join(sorted(each.replicas)) for each in brokers.metadata.topic("t").partitions}


async def register(brokers, *nodes):
    for node in nodes:
        await brokers.propose(
            register_node={"node": {"id": node, "address": "h:1", "version": "1.0"}}
        )


@simulated
async def test_the_node_that_was_heard_last_gets_the_missing_replica():
    async with Brokers() as brokers:
        await register(brokers, "d", "e")
        for node, since_ms in {"c": 1, "d": 9, "e": 5}.items():
            absence = {"node": node, "presence": "failed", "absent_since_ms": since_ms}
            await brokers.propose(note_presence=absence)
        assert await created(brokers, "ab") == {"abd"}


@simulated
async def test_workers_of_one_machine_are_no_majority_and_do_not_stand_in_for_each_other():
    async with Brokers() as brokers:
        await register(brokers, "a+1-x", "c+1-x")
        with pytest.raises(Unavailable, match="1 of 3 are up"):
            await created(brokers, ["a", "a+1-x"])
        assert await created(brokers, "ab") == {"abc", "abc+1-x"}


@simulated
async def test_a_partition_never_begins_without_a_majority():
    async with Brokers() as brokers:
        await register(brokers, "d", "e")
        for alive, replicas in ("a", 2), ("a", 3), ("ab", 4), ("ab", 5):
            with pytest.raises(Unavailable):
                await created(brokers, alive, replicas)
        assert await created(brokers, "abc", 5) == {"abcde"}


@pytest.mark.parametrize("alive", ["ab", "abc"])
@simulated
async def test_a_node_in_maintenance_gets_a_replica_that_no_other_can_take(alive):
    async with Brokers() as brokers:
        await brokers.create("old", replicas=3)
        await brokers.propose(drain_node={"node": "c"})
        assert await created(brokers, alive, 2) == {"ab"}
        await brokers.delete("t")
        assert await created(brokers, alive) == {"abc"}


@simulated
async def test_a_node_that_was_emptied_gets_no_replica():
    async with Brokers() as brokers:
        await brokers.propose(drain_node={"node": "c"})
        with pytest.raises(Unavailable, match="2 of 3 are up"):
            await created(brokers, "ab")
        late = {"name": "t", "partitions": 1, "replicas": 3, "candidates": [*"abc"]}
        with pytest.raises(InvalidArgument, match="only 2 nodes"):
            await brokers.propose(create_topic=late | {"uses_drained": True})


@simulated
async def test_a_restore_waits_for_the_nodes_to_which_it_writes():
    async with Brokers() as brokers:
        brokers.broker.alive_nodes = lambda: [*"ab"]
        with pytest.raises(Unavailable, match="2 of 3 are up"):
            await stage_topic(brokers.broker, "t", 1, 3, {}, "")


@simulated
async def test_assignments_are_checked_by_the_node_and_again_by_the_metadata():
    async with Brokers() as brokers:
        await register(brokers, "a+1-x", "d")
        await brokers.propose(drain_node={"node": "d"})
        for assignments, reason in [
            (["a"], "2 new partitions need 2 assignments"),
            (["a", "ab"], "must have 1 replicas, not 2"),
            (["a", ""], "must have 1 replicas, not 0"),
            (["ab", ["a", "a+1-x"]], "on different nodes"),
            (["a", "x"], "'x' is not a node id"),
            (["a", "d"], "is draining"),
        ]:
            with pytest.raises(InvalidArgument, match=reason):
                await created(brokers, "abcd", assignments=assignments)
            unchecked = metadata_pb2.CreateTopic(
                name="t",
                partitions=2,
                replicas=len(assignments[0]),
                assignments=[{"nodes": [*nodes]} for nodes in assignments],
            )
            with pytest.raises(InvalidArgument, match=reason):
                await brokers.propose(create_topic=unchecked)
        with pytest.raises(UnsafeChange, match=r"no quorum \(node-c down\)"):
            await created(brokers, "ab", assignments=["ab", "ac"])
        assert brokers.metadata.next_group == 1
