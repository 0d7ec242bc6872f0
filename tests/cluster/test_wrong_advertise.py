"""A node that advertises a wrong address."""

import json
from pathlib import Path
from typing import Final

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, Place, free_address
from quorumlog import Client
from quorumlog.client.admin.models import NodeInfo
from support.waiting import wait_for

pytestmark = pytest.mark.timeout(300)

LIMIT_S: Final = 60.0
"""On a busy machine, a process takes seconds to start."""


def has_logged(node: NodeProcess, event: str, address: str) -> bool:
    """Return whether the node has logged ``event`` with ``address`` and the setting to check."""
    lines = [json.loads(line) for line in node.output.read_text().splitlines() if line[:1] == "{"]
    found = [line for line in lines if line["event"] == event and address in line["error"]]
    return bool(found) and "`advertise`" in found[0]["hint"]


@pytest.mark.slow
def test_a_cluster_continues_if_any_node_advertises_a_wrong_port(tmp_path: Path) -> None:
    """Of two nodes, the one with the smaller id connects first. So each of the three nodes has a
    different combination of incoming and outgoing connections."""
    with LocalCluster(tmp_path) as cluster, Client(*cluster.servers) as client:
        for info in sorted(client.cluster_status().nodes, key=lambda node: node.id):
            wrong = cluster.node_at(info.address)
            others = [node for node in cluster.nodes if node is not wrong]
            wrong_address = free_address()
            wrong.terminate()
            wrong.start({"QUORUMLOG_ADVERTISE": wrong_address})
            check_cluster_continues(others, wrong, wrong_address, info.id)
            wrong.terminate()
            wrong.start()
            wrong.wait_serving()


def check_cluster_continues(
    others: list[NodeProcess], wrong: NodeProcess, wrong_address: str, node_id: str
) -> None:
    with Client(*(node.listen for node in others)) as client:

        def seen() -> NodeInfo:
            wrong.check_running()
            return next(node for node in client.cluster_status().nodes if node.id == node_id)

        wait_for(f"gossip to see {wrong.name}", lambda: seen().state == "alive", LIMIT_S)
        for number in range(3):
            topic = f"{wrong.name}-{number}"
            client.create_topic(topic, partitions=2, replicas=3)
            with client.producer(topic) as producer:
                producer.send(b"value", key=b"k")
        for node in others:
            wait_for(
                f"{node.name} to log that {wrong_address} is wrong",
                lambda node=node: has_logged(node, "node_unreachable", wrong_address),
                LIMIT_S,
            )
        wait_for(
            f"{wrong.name} to log its wrong address",
            lambda: has_logged(wrong, "not_reachable", wrong_address),
            LIMIT_S,
        )

        def leads_nothing() -> bool:
            return client.cluster_status().leader not in (None, node_id) and seen().leads == 0

        wait_for(f"{wrong.name} to lead nothing", leads_nothing, LIMIT_S)


@pytest.mark.slow
def test_a_new_cluster_forms_and_reports_a_wrong_port(tmp_path: Path) -> None:
    wrong_address = free_address()
    places = [Place(free_address(), free_address()) for _ in range(2)]
    places.append(Place(free_address(), free_address(), {"QUORUMLOG_ADVERTISE": wrong_address}))
    cluster = LocalCluster(tmp_path, places=places)
    *others, wrong = cluster.nodes
    try:
        for node in cluster.nodes:
            node.start()
        for node in others:
            node.wait_serving()
        with Client(*(node.listen for node in others)) as client:
            client.create_topic("t", partitions=1, replicas=2)
            with client.producer("t") as producer:
                producer.send(b"value")
        for node in others:
            wait_for(
                f"{node.name} to log that {wrong_address} is wrong",
                lambda node=node: has_logged(node, "node_unreachable", wrong_address),
                LIMIT_S,
            )
        wait_for(
            f"{wrong.name} to log its wrong address",
            lambda: has_logged(wrong, "not_reachable", wrong_address),
            LIMIT_S,
        )
    finally:
        cluster.stop()
