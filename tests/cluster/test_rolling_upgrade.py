"""A rolling upgrade from earlier releases under load."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from examples.local_cluster import NodeProcess, free_address
from examples.local_cluster.node_process import wait_all_serving
from quorumlog import Client, __version__, follow
from support.waiting import wait_for
from upgrade.release import RELEASE_0_1, RELEASE_0_2, source_of

_NODES = 3


@pytest.fixture
def places() -> list[tuple[str, str]]:
    return [(free_address(), free_address()) for _ in range(_NODES)]


def make_node(
    number: int, directory: Path, places: list[tuple[str, str]], release: Path | None
) -> NodeProcess:
    """``release`` is the directory of the source code that the node runs. None: the present
    code."""
    joins = [argument for _, gossip in places for argument in ("--join", gossip)]
    listen, gossip = places[number]
    return NodeProcess(
        f"node-{number}",
        directory / f"node-{number}",
        listen=listen,
        gossip=gossip,
        arguments=["--bootstrap-expect", str(_NODES), *joins],
        environment={"PYTHONPATH": str(release)} if release else {},
    )


@pytest.mark.slow
@pytest.mark.parametrize("commit", [RELEASE_0_1, RELEASE_0_2])
def test_a_rolling_upgrade_loses_no_record(
    commit: str, tmp_path: Path, places: list[tuple[str, str]]
) -> None:
    release = source_of(commit)
    nodes = [make_node(number, tmp_path, places, release) for number in range(_NODES)]
    try:
        for node in nodes:
            node.start()
        wait_all_serving(nodes)
        with Client(*(listen for listen, _ in places)) as client:
            client.create_topic("orders", partitions=3, replicas=3)
            sent: list[bytes] = []
            with client.producer("orders") as producer:

                def send(count: int) -> None:
                    values = [b"%d" % number for number in range(len(sent), len(sent) + count)]
                    for value in values:
                        producer.send(value, key=value[-1:])
                    sent.extend(values)

                send(100)
                for number in range(_NODES):
                    assert nodes[number].terminate() == 0
                    send(100)
                    nodes[number] = make_node(number, tmp_path, places, None)
                    nodes[number].start()
                    nodes[number].wait_serving()
                    send(100)
                    # Nodes of both releases agree on the metadata.
                    client.create_topic(f"made-with-{number + 1}-upgraded", replicas=3)
            with client.consumer("orders", start="earliest", follow=False) as consumer:
                found = [record.value for record in consumer]
            assert sorted(found, key=int) == sent
            wait_for(
                "all nodes on record with the new release",
                lambda: {node.version for node in client.cluster_status().nodes} == {__version__},
            )
    finally:
        for node in nodes:
            if node.running:
                node.kill()


@pytest.mark.slow
def test_an_upgraded_node_replaces_a_replica_that_a_program_has_changed(
    tmp_path: Path, places: list[tuple[str, str]]
) -> None:
    release = source_of(RELEASE_0_1)
    nodes = [make_node(number, tmp_path, places, release) for number in range(_NODES)]
    replica = nodes[0].data / "groups" / "1"
    try:
        for node in nodes:
            node.start()
        wait_all_serving(nodes)
        with Client(*(listen for listen, _ in places)) as client:
            client.create_topic("t", partitions=1, replicas=3)
            with client.producer("t") as producer:
                producer.send(b"before")
                assert nodes[0].terminate() == 0
                append = "import quorumlog, sys; quorumlog.open(sys.argv[1]).append(b'foreign')"
                subprocess.run(
                    [sys.executable, "-c", append, str(replica)],
                    env={**os.environ, "PYTHONPATH": str(release)},
                    check=True,
                )
                producer.send(b"after")
                nodes[0] = make_node(0, tmp_path, places, None)
                nodes[0].start()
                nodes[0].wait_serving()
                wait_for(
                    "the replica to be replaced",
                    lambda: (
                        replica.with_name("1.damaged-1").exists()
                        and not (replica / "recovering").exists()
                    ),
                )
                # Now a majority needs the upgraded node.
                nodes[1].kill()
                producer.send(b"with its vote")
                with follow(replica) as follower:
                    wait_for("the replica to learn of the commit", lambda: follower.end_offset >= 3)
    finally:
        for node in nodes:
            if node.running:
                node.kill()
    with follow(replica) as follower:
        assert [record.value for record in follower.read()] == [
            b"before",
            b"after",
            b"with its vote",
        ]
