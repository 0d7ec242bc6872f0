"""A single node of release 0.2 is upgraded, and becomes a cluster."""

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client
from quorumlog.protocol.names import LOCKS_TABLE
from support.waiting import wait_for
from upgrade.release import RELEASE_0_2, accepting_older_nodes, source_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def start(tmp_path):
    """Returns a function that starts a node, or restarts it. Later nodes join the first one."""

    def start(name, release=None):
        if name in nodes:
            assert nodes[name].terminate(60) == 0
        else:
            joining = ("--join", nodes["a"].gossip, "--bootstrap-expect", "0") if nodes else ()
            addresses = {"listen": free_address(), "gossip": free_address()}
            nodes[name] = NodeProcess(name, tmp_path / name, arguments=joining, **addresses)
        nodes[name].start({"PYTHONPATH": str(source_of(release))} if release else {})
        nodes[name].wait_serving(90)
        return nodes[name]

    nodes = {}
    yield start
    for node in nodes.values():
        if node.running:
            node.kill()


def create_with_0_2_and_upgrade(start):
    with accepting_older_nodes(), Client(start("a", RELEASE_0_2).listen) as client:
        client.create_topic("orders")
        with client.lock("nightly"):
            pass
    return start("a")


def replicas(client, topic):
    return len(client.describe_topic(topic).partitions[0].replicas)


def test_all_topics_grow_when_nodes_join(start):
    with Client(create_with_0_2_and_upgrade(start).listen) as client:
        start("b"), start("c")
        for topic in (LOCKS_TABLE, "orders"):
            wait_for("three replicas", lambda topic=topic: replicas(client, topic) == 3, 90)
