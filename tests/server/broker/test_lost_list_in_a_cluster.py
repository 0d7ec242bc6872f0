"""A node that lost the list of its groups, in a whole cluster in virtual time: it opens all new
groups, and none that it may have had."""

import asyncio
from collections.abc import Sequence

import pytest

from quorumlog.replication.group_list import list_path_of
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.types import NodeId, RaftGroupId
from sim.node import DATA_DIRECTORY, SimNode
from support.moving_cluster import MovingCluster

NODE = NodeId("n3")
ALL = ("n1", "n2", "n3")


async def given_out(cluster: MovingCluster, name: str, nodes: Sequence[str] = ALL) -> RaftGroupId:
    """Create a topic with one partition on ``nodes``."""
    create = pb.CreateTopic(name=name, partitions=1, replicas=len(nodes), candidates=nodes)
    await cluster.order(pb.Command(create_topic=create))
    await cluster.until(lambda: cluster.metadata.has_topic(name))
    return cluster.metadata.partition(name, 0).group


async def without_list(cluster: MovingCluster) -> SimNode:
    """Stop the node, and remove its list of groups."""
    node = cluster.nodes[NODE]
    cluster.crash(node)
    await cluster.until(lambda: not node.up)
    node.disk.remove(list_path_of(DATA_DIRECTORY))
    return node


def has_open(node: SimNode, group: RaftGroupId) -> bool:
    return node.up and node.host is not None and group in node.host.replicas


def test_a_group_created_while_the_node_was_down_is_opened() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(*ALL)
        node = await without_list(cluster)
        group = await given_out(cluster, "u")
        cluster.restart(node)
        await cluster.until(lambda: has_open(node, group))
        await cluster.until_whole()

    MovingCluster(3).run(scenario)


def test_a_group_created_between_the_start_and_catching_up_is_opened() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(*ALL)
        node = await without_list(cluster)
        await asyncio.sleep(1.0)
        cluster.isolate(node, for_s=4.0)
        cluster.restart(node)
        await cluster.until(lambda: node.ready)
        group = await given_out(cluster, "u")
        assert not has_open(node, group)
        await cluster.until(lambda: has_open(node, group))
        # Again with the new list.
        cluster.crash(node)
        cluster.restart(node, 1.0)
        await cluster.until(lambda: not node.up)
        await cluster.until(lambda: has_open(node, group))
        await cluster.until_whole()

    MovingCluster(3).run(scenario)


@pytest.mark.long
def test_every_group_that_the_node_may_have_had_stays_closed() -> None:
    """The node's own log contains the creation of each group, whether it is known to be committed
    or not."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(*ALL)
        node = cluster.nodes[NODE]
        group = await given_out(cluster, "u")
        await cluster.until(lambda: has_open(node, group))
        await without_list(cluster)
        node.disk.remove_directory(f"{DATA_DIRECTORY}/{group}")
        node.disk.sync_directory(DATA_DIRECTORY)
        node.was_corrupted = True
        new = await given_out(cluster, "v")
        cluster.restart(node)
        await cluster.until(lambda: has_open(node, new))
        await asyncio.sleep(5.0)
        assert not has_open(node, group)
        assert not node.disk.exists(f"{DATA_DIRECTORY}/{group}")
        # The new list, which names the groups that may be lost, changes nothing.
        cluster.crash(node)
        cluster.restart(node, 1.0)
        await cluster.until(lambda: not node.up)
        await cluster.until(lambda: has_open(node, new))
        await asyncio.sleep(5.0)
        assert not has_open(node, group)

    MovingCluster(3).run(scenario)


def test_without_the_metadata_log_only_groups_created_after_catching_up_are_opened() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start(*ALL)
        node = await without_list(cluster)
        log = max(n for n in node.disk.list_directory(f"{DATA_DIRECTORY}/0") if ".log" in n)
        node.disk.remove(f"{DATA_DIRECTORY}/0/{log}")
        node.was_corrupted = True
        early = await given_out(cluster, "u")
        cluster.restart(node)
        await cluster.until(lambda: has_open(node, cluster.group))
        await asyncio.sleep(5.0)
        # The node may have had the group: nothing proves the contrary.
        assert not has_open(node, early)
        late = await given_out(cluster, "v")
        await cluster.until(lambda: has_open(node, late))

    MovingCluster(3).run(scenario)
