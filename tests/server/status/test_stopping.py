"""A stop, a drain or a change of replicas counts only on replicas that can accept records."""

import asyncio

import pytest

from quorumlog._base.ports import MemberState, Space
from quorumlog.errors import LogFenced, UnsafeChange
from quorumlog.server.admin.cluster import ClusterAdmin
from support.brokers import Brokers
from support.virtual_time import simulated


def fill(cluster, node="c"):
    cluster.nodes[node].host.space.reserve.is_low = True


def fill_unnoticed(cluster):
    cluster.nodes["c"].host.disk_space = lambda: Space(1 << 30, 8192)


def hang(cluster):
    cluster.nodes["c"].host.disk_monitor.delay_s = lambda: 30.0
    for node in "ab":
        cluster.nodes[node].host.disk_monitor.delay_of = lambda peer: 30.0 * (peer == "c")


def fail_disk(cluster):
    def fail():
        raise OSError("Input/output error")

    cluster.nodes["c"].host.disk_space = fail


def fence(cluster):
    cluster.nodes["c"].host.replicas[cluster.group("t")].fail(LogFenced("EIO"))


def recover(cluster):
    cluster.nodes["c"].host.replicas[cluster.group("t")].core.recovering = True


def lose_in_gossip(cluster):
    cluster.down.add("c")
    cluster.states["c"] = MemberState.FAILED


async def can_stop(cluster, node, at="a", **options):
    return await ClusterAdmin(cluster.nodes[at].broker).can_stop(node, **options)


@pytest.mark.parametrize(
    ("fault", "reason", "action"),
    [
        (fill, "the disk of node-c is full", "Free space on the disk of node-c"),
        (fill_unnoticed, "the disk of node-c is full", "Free space on the disk of node-c"),
        (hang, "the disk of node-c hangs", "Check the disk of node-c"),
        (fail_disk, "the disk of node-c does not report", "Check the disk of node-c"),
        (fence, "node-c has closed its replica", "restart it"),
        (recover, "node-c is catching up (it has lost its data", None),
        (lose_in_gossip, "node-c did not report", "Start node-c"),
    ],
)
@simulated
async def test_a_replica_that_is_in_sync_for_its_leader_may_not_count(fault, reason, action):
    async with Brokers() as cluster:
        await cluster.create("t", replicas=3, leader="a")
        await asyncio.sleep(1)
        assert (await can_stop(cluster, "a")).can_stop
        fault(cluster)
        for asked in "ab" if fault is lose_in_gossip else "abc":
            check = await can_stop(cluster, "a", asked, allow_unavailable=True)
            assert check.obstacles[-1].name == "t/0"
            assert check.obstacles[-1].reason.startswith(reason)
            assert [action in each for each in check.actions] == ([True] if action else [])
        assert (await can_stop(cluster, "c")).can_stop


@simulated
async def test_nodes_with_full_disks_can_be_stopped_one_after_the_other():
    async with Brokers() as cluster:
        await cluster.create("t", replicas=3)
        fill(cluster, "b")
        fill(cluster, "c")
        stoppable = [node for node in "abc" if (await can_stop(cluster, node)).can_stop]
        assert stoppable == ["b", "c"]


@simulated
async def test_the_remaining_nodes_must_hear_each_other():
    async with Brokers() as cluster:
        deliver = cluster.deliver
        cluster.deliver = lambda *sent: {*sent[:2]} == {"a", "c"} or deliver(*sent)
        await asyncio.sleep(3)
        cluster.nodes["a"].controller.watch.poll()
        (obstacle,) = (await can_stop(cluster, "b", "b")).obstacles
        assert obstacle.reason == "node-a and node-c do not hear each other"
        assert (await can_stop(cluster, "a", "b")).can_stop
        cluster.deliver = deliver
        await asyncio.sleep(3)
        assert (await can_stop(cluster, "b", "b")).can_stop


@simulated
async def test_a_stop_hook_does_not_wait_for_an_only_copy_that_is_closed():
    async with Brokers() as cluster:
        await cluster.propose(
            create_topic={"name": "t", "partitions": 1, "replicas": 1, "candidates": "c"}
        )
        await cluster.elect("t")
        fence(cluster)
        assert "cluster status" in (await can_stop(cluster, "c")).actions[0]
        check = await can_stop(cluster, "c", allow_unavailable=True)
        assert (check.can_stop, check.unavailable) == (True, ["t/0"])


@pytest.mark.parametrize("fault", [fill, hang, recover])
@simulated
async def test_no_change_makes_a_partition_depend_on_an_impaired_replica(fault):
    async with Brokers() as cluster:
        await cluster.create("t", replicas=3, leader="a")
        fault(cluster)
        admin = ClusterAdmin(cluster.broker)
        with pytest.raises(UnsafeChange, match=r"t/0 would depend on a replica .*\(node-c: "):
            await admin.assign_replicas("t", 0, ["a", "c"])
        await admin.assign_replicas("t", 0, ["a", "b"])


@simulated
async def test_a_removal_does_not_leave_the_metadata_to_a_full_disk():
    async with Brokers() as cluster:
        fill(cluster)
        with pytest.raises(UnsafeChange, match="metadata would depend on a replica"):
            await ClusterAdmin(cluster.broker).remove_node("b")
        await ClusterAdmin(cluster.broker).remove_node("c")


@simulated
async def test_a_partition_can_leave_full_disks_one_at_a_time():
    async with Brokers("abcd") as cluster:
        await cluster.propose(
            create_topic={"name": "t", "partitions": 1, "replicas": 3, "candidates": "abc"}
        )
        await cluster.elect("t")
        for node in "abc":
            fill(cluster, node)
        await ClusterAdmin(cluster.broker).assign_replicas("t", 0, ["a", "b", "d"])


@pytest.mark.parametrize("full", "bc")
@simulated
async def test_a_drain_passes_over_a_node_with_a_full_disk(full):
    async with Brokers() as cluster:
        await cluster.create("t", replicas=3, leader="a")
        fill(cluster, full)
        await ClusterAdmin(cluster.broker).drain_node("a")
        await asyncio.sleep(10)
        leader = cluster.broker.partition_status(cluster.group("t")).leader
        assert leader not in ("a", full, None)
