"""The workers of a machine are one failure domain, and one node for operators."""

import asyncio
from collections import Counter

import pytest

from quorumlog.errors import InvalidArgument, NodeRemoved, UnsafeChange
from quorumlog.protocol.workers import machine_of, machines_of
from quorumlog.server.admin.cluster import ClusterAdmin
from quorumlog.server.admin.topics import creation
from quorumlog.server.control.placement.balance_plan import BalancePlanner
from quorumlog.server.control.placement.new_replicas import NewReplicas
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.commands import raise_for
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.reports.usage import Usage
from support.moving_cluster import TOPIC, MovingCluster

A, A1, B, B1, C, C1 = WORKERS = "a", "a+1-x", "b", "b+1-x", "c", "c+1-x"


def apply(state, **command):
    return raise_for(
        state.apply(pb.Command(**command).SerializeToString(), state.applied_index + 1)
    )


def register(state, *nodes):
    for node in nodes:
        apply(state, register_node={"node": {"id": node, "address": "h:1", "version": "0.3.0"}})


def create(state, replicas, candidates=WORKERS, partitions=12, **more):
    topic = {"name": "t", "partitions": partitions, "replicas": replicas, "candidates": candidates}
    apply(state, create_topic=topic, **more)


def targets(state):
    return [each.target for each in state.topic("t").partitions]


def statuses(state):
    return {node.id: node.status for node in state.nodes() if node.status != "active"}


@pytest.fixture
def state():
    register(state := MetadataState(), *WORKERS)
    return state


@pytest.mark.parametrize(
    "racks", [[], [{"node": it, "rack": it[0] * (it < "c")} for it in WORKERS]]
)
def test_new_partitions_use_all_workers_equally_and_no_machine_twice(state, racks):
    create(state, 3, racks=racks)
    assert {len(machines_of(each)) for each in targets(state)} == {3}
    assert Counter(node for each in targets(state) for node in each) == dict.fromkeys(WORKERS, 6)
    assert Counter(each[0] for each in targets(state)) == dict.fromkeys(WORKERS, 2)


def test_workers_do_not_count_for_the_number_of_replicas(state):
    with pytest.raises(InvalidArgument, match="only 3 nodes are available"):
        create(state, 4)
    create(state, 2)
    with pytest.raises(InvalidArgument, match="only 3 can take one"):
        apply(state, alter_topic={"name": "t", "replicas": 4, "candidates": WORKERS})
    apply(state, alter_topic={"name": "t", "replicas": 3, "candidates": WORKERS})
    assert {len(machines_of(each)) for each in targets(state)} == {3}


def test_the_metadata_refuses_two_replicas_on_a_machine_and_a_further_worker_as_voter(state):
    create(state, 2)
    with pytest.raises(InvalidArgument, match="different nodes"):
        apply(state, assign_replicas={"group": 1, "wanted": [A, A1]})
    with pytest.raises(InvalidArgument, match="only worker 0"):
        apply(state, set_voters={"voters": [A1, B, C]})


def test_the_replicas_of_one_worker_stay_on_its_machine(state):
    create(state, 1)
    before = targets(state)
    apply(state, drain_node={"node": A1, "replicas": True, "candidates": WORKERS})
    assert targets(state) == [(A,) if each == (A1,) else each for each in before]
    assert statuses(state) == {A1: "draining"}


def test_a_machine_drains_with_all_its_workers_including_later_ones(state):
    create(state, 2)
    apply(state, drain_node={"node": A, "replicas": True, "candidates": WORKERS})
    assert all(machines_of(each) == {B, C} for each in targets(state))
    register(state, "a+2-x")
    assert statuses(state) == dict.fromkeys([A, A1, "a+2-x"], "draining")
    with pytest.raises(InvalidArgument, match="is draining"):
        apply(state, drain_node={"node": A1, "undo": True})
    apply(state, drain_node={"node": A, "undo": True})
    assert not statuses(state)


def test_a_machine_is_removed_only_to_another_machine_and_with_all_its_workers(state):
    create(state, 3)
    with pytest.raises(UnsafeChange):
        apply(state, remove_node={"node": A, "candidates": WORKERS})
    register(state, "d", "d+1-x")
    candidates = [*WORKERS, "d", "d+1-x"]
    apply(state, remove_node={"node": A, "replacement": "d", "candidates": candidates})
    on_d = Counter(node for each in targets(state) for node in each if machine_of(node) == "d")
    assert on_d == {"d": 6, "d+1-x": 6}
    for each in sorted(state.topic("t").partitions, key=lambda it: A1 in it.replicas):
        with pytest.raises(InvalidArgument, match="still has replicas"):
            apply(state, forget_node={"node": A})
        moved = {"group": each.group, "move": each.reassignment_index, "replicas": each.target}
        apply(state, replicas_moved={"moved": [moved]})
    apply(state, forget_node={"node": A})
    assert state.removed_nodes == {A, A1}
    with pytest.raises(NodeRemoved):
        register(state, "a+2-x")


def test_growth_adds_one_replica_for_each_machine(state):
    create(state, 1, [A], partitions=1)
    topic = state.topic("t")
    new = NewReplicas([topic], WORKERS, {}, {})
    assert machines_of(new.choose(topic, topic.partitions[0], [A], 2)) == {B, C}


def test_balancing_fills_new_workers_without_using_a_machine_twice(state):
    create(state, 3, [A, B, C])
    steps = BalancePlanner(state.topics(), dict.fromkeys(WORKERS, Usage()), {}, {}).plan()
    with pytest.raises(StopIteration) as end:  # noqa: PT012
        while True:
            next(steps)
    after = {each.group: each.replicas for each in state.topic("t").partitions}
    after |= {move.partition.group: move.target for move in end.value.value}
    assert {len(machines_of(each)) for each in after.values()} == {3}
    assert Counter(node for each in after.values() for node in each) == dict.fromkeys(WORKERS, 6)


async def with_workers(cluster):
    """The topic has a partition on each worker of n1."""
    await cluster.start("n1", "n2", "n3", partitions=2)
    worker = cluster.nodes[cluster.machines.join("n1+1-")]
    cluster.names.append(worker.node_id)
    await cluster.until(lambda: cluster.metadata.node(worker.node_id) is not None)
    await cluster.move(worker.node_id, "n2", "n3")
    await cluster.until_whole()
    return worker


async def called_at(node, call):
    return await node.process.context().run(asyncio.ensure_future, call)


@pytest.mark.long
def test_the_replicas_of_all_workers_of_a_failed_machine_are_replaced():
    async def scenario(cluster):
        worker = await with_workers(cluster)
        await cluster.order(pb.Command(set_cluster={"replace_failed_after_s": 5}))
        for node in (cluster.nodes["n1"], worker):
            cluster.crash(node)
        await cluster.until(
            lambda: all(
                set(each.holders) == {"n2", "n3", "n4"}
                for each in cluster.metadata.topic(TOPIC).partitions
            )
        )

    MovingCluster(4).run(scenario)


@pytest.mark.long
def test_operators_name_machines():
    async def scenario(cluster):
        worker, asked = await with_workers(cluster), cluster.nodes["n2"]
        admin = ClusterAdmin(asked.broker)
        assert creation(asked.broker, "u", 1, 0, {}).create_topic.replicas == 3
        for refused in (admin.drain_node, admin.add_voter):
            with pytest.raises(InvalidArgument, match="one worker of a node"):
                await called_at(asked, refused(worker.node_id))
        assert (await called_at(asked, admin.can_stop("n1"))).can_stop

        await called_at(asked, admin.remove_node("n1"))
        await cluster.until(lambda: cluster.metadata.removed_nodes == {"n1", worker.node_id})
        assert set(cluster.partition.replicas) == {"n2", "n3", "n4"}

    MovingCluster(4).run(scenario)


@pytest.mark.long
def test_a_machine_cannot_stop_if_one_of_its_workers_is_needed():
    async def scenario(cluster):
        worker, asked = await with_workers(cluster), cluster.nodes["n2"]
        await cluster.move(worker.node_id, "n2")
        await cluster.until_whole()
        check = await called_at(asked, ClusterAdmin(asked.broker).can_stop("n1"))
        assert [(each.name, each.reason) for each in check.obstacles] == [
            (f"{TOPIC}/0", "its only other replica is on n2")
        ]

    MovingCluster(3).run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("lost", ["n1", "n2"])
def test_a_machine_that_fails_during_a_move_between_workers_costs_no_majority(lost):
    async def scenario(cluster):
        await with_workers(cluster)
        is_lost = False

        def fail_in_joint_configuration():
            nonlocal is_lost
            leader = cluster.leader(cluster.group)
            if (
                not is_lost
                and leader
                and cluster.replica(leader, cluster.group).core.members.outgoing
            ):
                is_lost = True
                for name, node in cluster.nodes.items():
                    if machine_of(name) == lost:
                        cluster.crash(node)

        cluster.after_turn = fail_in_joint_configuration
        await cluster.move("n1", "n2", "n3")
        await cluster.until(lambda: is_lost and not cluster.nodes[lost].up)
        await cluster.led()

    MovingCluster(3).run(scenario)
