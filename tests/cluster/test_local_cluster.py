"""The process manager of the demo, the benchmarks and these tests."""

import subprocess
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeFailed, NodeProcess, free_address, serves


@pytest.fixture(autouse=True)
def new_interpreters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start nodes as the demo and the benchmarks do."""
    monkeypatch.setattr(NodeProcess, "popen", subprocess.Popen)


@pytest.mark.slow
def test_a_local_cluster_stops_all_nodes_if_the_block_fails(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=1)
    with pytest.raises(ZeroDivisionError), cluster:
        1 / int(not serves(cluster.nodes[0].listen))
    assert not cluster.nodes[0].running
    assert not serves(cluster.nodes[0].listen)


@pytest.mark.long
def test_a_local_cluster_stops_all_nodes_if_one_cannot_start(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=2)
    cluster.nodes[1].data.parent.mkdir()
    cluster.nodes[1].data.write_text("in the way")
    with pytest.raises(NodeFailed, match=r"node-2 ended.*--data-dir"), cluster:
        pass
    assert not any(node.running for node in cluster.nodes)


def test_an_error_has_the_last_output_of_a_node_that_ended_early(tmp_path: Path) -> None:
    node = NodeProcess(
        "misled",
        tmp_path,
        listen=free_address(),
        gossip=free_address(),
        environment={"QUORUMLOG_SEGMENT_BYTES": "12"},
    )
    node.start()
    with pytest.raises(NodeFailed, match=r"exit code 2: .*segment_bytes"):
        node.wait_serving()
