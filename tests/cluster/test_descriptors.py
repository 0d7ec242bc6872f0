"""Nodes with a low limit of open files."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, Place, free_address
from quorumlog import Client, RecordData, partition_of_key
from support.command_line import run, succeed
from support.waiting import wait_for

DESCRIPTORS = 400
PARTITIONS = DESCRIPTORS * 3 // 8
LAUNCHER = ("sh", "-c", f'ulimit -n {DESCRIPTORS} && exec "$@"', "sh")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    node = NodeProcess(
        "small", tmp_path, listen=free_address(), gossip=free_address(), launcher=LAUNCHER
    )
    node.start()
    try:
        node.wait_serving()
        yield node
    finally:
        node.kill()


@pytest.mark.slow
def test_a_node_refuses_partitions_that_exceed_its_limit_of_open_files(node: NodeProcess) -> None:
    servers = [node.listen]
    with Client(node.listen) as client:
        client.create_topic("fits", partitions=PARTITIONS - 1, segment_bytes=1 << 16)
    for arguments in (
        ("create", "more", "--partitions", "2"),
        ("alter", "fits", "--partitions", str(PARTITIONS + 1)),
    ):
        refused = run(servers, "topic", *arguments)
        assert refused.returncode == 1
        assert "LimitNOFILE" in refused.stderr
    succeed(servers, "topic", "create", "last", "--partitions", "1")
    # Two files for each partition, which are read again after a restart.
    with Client(node.listen) as client:
        for _ in range(2):
            with client.producer("fits") as producer:
                for partition in range(PARTITIONS - 1):
                    producer.send(bytes(60_000), partition=partition)
    node.terminate()
    node.start()
    node.wait_serving()
    with contextlib.ExitStack() as clients:
        for _ in range(DESCRIPTORS // 10):
            clients.enter_context(connection_to(node.listen))
        client = clients.enter_context(Client(node.listen))
        consumer = clients.enter_context(client.consumer("fits", start="earliest", follow=False))
        assert sum(1 for _ in consumer) == 2 * (PARTITIONS - 1)


@pytest.mark.slow
def test_clients_connect_to_a_node_with_more_key_indexes_than_it_can_open(
    node: NodeProcess,
) -> None:
    def restart(launcher: tuple[str, ...]) -> None:
        node.terminate()
        node._launcher = launcher
        node.start()
        node.wait_serving()

    servers, fitting = [node.listen], (DESCRIPTORS - 64) // 7
    keys = {partition_of_key(b"%d" % number, 60): b"%d" % number for number in range(2000)}
    keyed = ("topic", "create", "keyed", "--partitions", "60", "--key-index", "on")
    assert "LimitNOFILE" in run(servers, *keyed).stderr
    restart(())
    succeed(servers, *keyed)
    with Client(node.listen) as client:
        for key in keys.values():
            client.append_keyed("keyed", [RecordData(b"value", key=key)])
    restart(LAUNCHER)
    with contextlib.ExitStack() as clients:
        client = clients.enter_context(Client(node.listen))
        for partition in range(fitting):
            assert client.newest("keyed", keys[partition]) is not None
        wait_for("closed ones", lambda: client.cluster_status().replicas_closed == 60 - fitting)
        for _ in range(15):
            clients.enter_context(connection_to(node.listen))
        assert "LimitNOFILE" in run(servers, "topic", "create", "more").stderr
        succeed(servers, "topic", "alter", "keyed", "--key-index", "off", "--force")
        wait_for("all open", lambda: not client.cluster_status().replicas_closed, timeout_s=90)


@pytest.mark.slow
def test_a_node_transfers_its_leaderships_if_it_cannot_accept_connections(tmp_path: Path) -> None:
    places = [Place(free_address(), free_address(), launcher=LAUNCHER) for _ in range(3)]
    with (
        LocalCluster(tmp_path, places=places) as cluster,
        Client(*cluster.servers[1:]) as client,
        contextlib.ExitStack() as clients,
    ):
        succeed(cluster.servers, "topic", "create", "t", "--partitions", "6", "--replicas", "3")
        full, *others = cluster.servers

        def leads() -> int:
            nodes = client.cluster_status().nodes
            return next(node.leads for node in nodes if node.address == full)

        wait_for("a leadership there", leads)
        for _ in range(DESCRIPTORS + 10):
            clients.enter_context(connection_to(full))
        wait_for("no leadership there", lambda: not leads(), timeout_s=60)
        succeed(others, "produce", "t", stdin="a\n" * 100)
        clients.close()
        wait_for("a leadership there again", leads, timeout_s=60)


def connection_to(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=5)
