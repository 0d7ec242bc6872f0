"""The upgrade of a cluster in which a program of release 0.1 has written to a replica."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from examples.local_cluster import NodeProcess, free_address
from examples.local_cluster.node_process import wait_all_serving
from quorumlog import Client, follow
from support.waiting import wait_for
from upgrade.release import RELEASE_0_1, accepting_older_nodes, source_of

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
@accepting_older_nodes()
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
            for listen, _ in places:
                with Client(listen) as of_one:
                    wait_for("the topic", of_one.list_topics)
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
                for node in nodes[1:]:
                    assert node.terminate() == 0
                nodes = [make_node(number, tmp_path, places, None) for number in range(_NODES)]
                for node in nodes:
                    node.start()
                wait_all_serving(nodes)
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
