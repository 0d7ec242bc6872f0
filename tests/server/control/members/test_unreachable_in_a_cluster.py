"""Nodes that advertise a wrong address, in a whole cluster in virtual time."""

import asyncio

import pytest

from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.types import NodeId
from sim.node import SimNode
from support.moving_cluster import MovingCluster


def known_everywhere(cluster: MovingCluster, *nodes: SimNode) -> bool:
    wrong = {node.node_id for node in nodes}
    return all(
        node.controller is not None and node.controller.unreachable_nodes().keys() == wrong
        for node in cluster.nodes.values()
    )


def address_seen(cluster: MovingCluster, node: SimNode) -> set[str | None]:
    """The addresses at which the other nodes and their clients try to reach ``node``."""
    found = set()
    for other in cluster.nodes.values():
        if other is not node and other.host is not None and other.controller is not None:
            broker = MetadataBroker(other.host, other.controller)
            found.add(broker.address_of(node.node_id))
    return found


@pytest.mark.long
@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_an_unreachable_leader_transfers_all_its_leaderships(name: str) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        wrong = cluster.nodes[NodeId(name)]
        await cluster.hand_metadata_to(wrong)
        cluster.roster.says[wrong.node_id] = "10.9.9.9:1"

        await cluster.until(lambda: known_everywhere(cluster, wrong))
        await cluster.until(lambda: not wrong.leads())
        # The other nodes lead the groups, and the unreachable one remains a good follower.
        create = pb.CreateTopic(name="new", partitions=1, replicas=3, candidates=cluster.names)
        await cluster.order(pb.Command(create_topic=create))
        await asyncio.sleep(15)
        assert not wrong.leads()
        assert cluster.leader(cluster.group) is not None

        del cluster.roster.says[wrong.node_id]
        await cluster.until(lambda: known_everywhere(cluster))
        # It leads the groups again of which it is the preferred leader.
        preferred = cluster.nodes[cluster.partition.replicas[0]]
        await cluster.until(lambda: cluster.leader(cluster.group) is preferred)

    MovingCluster(3).run(scenario)


@pytest.mark.long
def test_a_follower_is_found_at_its_registered_address() -> None:
    """It was restarted with a wrong address, but listens at the previous one."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        wrong = next(node for node in cluster.nodes.values() if node is not cluster.leader())
        cluster.roster.says[wrong.node_id] = "10.9.9.9:1"
        assert address_seen(cluster, wrong) == {"10.9.9.9:1"}
        await cluster.until(lambda: address_seen(cluster, wrong) == {wrong.address})

    MovingCluster(3).run(scenario)


@pytest.mark.long
def test_an_unreachable_leader_continues_if_no_node_is_reachable() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leaders = cluster.leader(), cluster.leader(cluster.group)
        for name in cluster.names:
            cluster.roster.says[name] = "10.9.9.9:1"
        await asyncio.sleep(40)
        for name, node in cluster.nodes.items():
            assert node.controller is not None
            # No node answers that could report it as unreachable.
            others = set(cluster.names) - {name}
            assert node.controller.unreachable_nodes().keys() == others
        assert (cluster.leader(), cluster.leader(cluster.group)) == leaders

    MovingCluster(3).run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 2, 3])
def test_restarts_and_short_partitions_make_no_node_unreachable(size: int) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        names = cluster.names[:3]
        await cluster.start(*names)

        def check() -> None:
            for node in cluster.nodes.values():
                if node.up and node.controller is not None:
                    assert not node.controller.unreachable_nodes(), node.node_id

        cluster.after_turn = check
        for name in cluster.names:
            node = cluster.nodes[name]
            cluster.crash(node)
            cluster.restart(node, delay_s=3.0)
            await asyncio.sleep(4)
            await cluster.until(lambda node=node: node.ready)
        for name in names:
            cluster.isolate(cluster.nodes[name], for_s=8.0)
            await asyncio.sleep(10)

    MovingCluster(size).run(scenario)
