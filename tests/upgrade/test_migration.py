"""A cluster below feature level 0.6 is raised without an operator, and older nodes are refused."""

import asyncio
import json
import shutil
from contextlib import ExitStack

import pytest

import quorumlog
from examples.local_cluster import LocalCluster, NodeProcess, free_address
from examples.local_cluster.node_process import wait_all_serving
from quorumlog import Client
from quorumlog.cli.main import run
from quorumlog.protocol.releases import level_text
from quorumlog.server.metadata.proposer import MetadataProposer
from support.scrapes import node_in
from support.waiting import wait_for
from upgrade.opening import values
from upgrade.release import (
    REFUSALS,
    RELEASE_0_5,
    RELEASE_0_7,
    RELEASE_0_8,
    RELEASES,
    accepting_older_nodes,
    environment_of,
    extract_data,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PATIENCE_S = 120
WAY_OUT = "upgrade all nodes to 0.8 first, or stop all nodes"


def mark_of(directory):
    return json.loads((directory / "node.json").read_text()).get("level")


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("directory", ["node", "killed"])
@pytest.mark.parametrize("release", [level_text(each) for each in RELEASES])
async def test_a_node_is_ready_only_at_the_new_level(tmp_path, release, directory):
    extract_data(release, tmp_path)
    async with node_in(tmp_path / directory) as node:
        assert node._broker.metadata.level == (0, 6)
        assert mark_of(tmp_path / directory) == [0, 6]


async def test_a_migration_that_ends_after_the_mark_is_completed_by_the_next_start(
    tmp_path, monkeypatch
):
    async def hang(proposer, level):
        has_begun.set()
        await asyncio.Event().wait()

    extract_data("0.2", tmp_path)
    has_begun, node = asyncio.Event(), node_in(tmp_path / "killed")
    with monkeypatch.context() as patch:
        patch.setattr(MetadataProposer, "set_first_level", hang)
        await node.start()
        try:
            await has_begun.wait()
            with pytest.raises(quorumlog.TimedOut):
                await node.wait_ready(0.2)
            assert mark_of(tmp_path / "killed") == [0, 6]
        finally:
            await node.close()
    async with node_in(tmp_path / "killed") as node:
        assert node._broker.metadata.level == (0, 6)


def test_a_repair_marks_the_directory_that_it_changes(tmp_path):
    extract_data("0.3", tmp_path)
    node = tmp_path / "node"
    assert run(["log", "repair", str(node), "--yes"]) == 0
    assert mark_of(node) == [0, 3]
    shutil.rmtree(node / "groups" / "1")
    run(["log", "repair", str(node), "--yes"])
    assert mark_of(node) == [0, 6]


def test_only_a_program_that_may_write_migrates_a_shared_directory(tmp_path):
    extract_data("0.3", tmp_path)
    (shared,) = tmp_path.rglob("shared")
    before = files_in(shared)
    with quorumlog.connect(f"file:{shared}?mode=ro") as client:
        orders = values(client, "orders")
    assert files_in(shared) == before
    with quorumlog.connect(shared, exclusive=True) as client:
        assert (client.cluster_status().feature_level, mark_of(shared)) == ("0.6", [0, 6])
        assert values(client, "orders") == orders != []


@pytest.fixture
def nodes(tmp_path):
    """Three nodes that form a cluster, and a fourth that joins it. None is started."""
    founders = LocalCluster(tmp_path, 3).nodes
    joining = ["--bootstrap-expect=0", *(f"--join={each.gossip}" for each in founders)]
    addresses = {"listen": free_address(), "gossip": free_address()}
    made = [*founders, NodeProcess("node-4", tmp_path / "node-4", arguments=joining, **addresses)]
    with ExitStack() as stack:
        for node in made:
            stack.callback(lambda node=node: node.running and node.kill())
        yield made


def start(nodes, commit=None, **settings):
    for node in nodes:
        if node.running:
            node.kill()
    for node in nodes:
        node.start(environment_of(commit) | settings)
    wait_all_serving(nodes, PATIENCE_S)


def start_0_8_at_level_0_2(nodes):
    start(nodes, RELEASE_0_8, QUORUMLOG_INITIAL_FEATURE_LEVEL="0.2")
    assert level_at(nodes[0]) == "0.2"
    with Client(nodes[0].listen) as client:
        client.create_topic("t", replicas=3)
    send(nodes[0], b"old")


def send(node, value):
    with Client(node.listen) as client, client.producer("t") as producer:
        producer.send(value)


def stored(node):
    with Client(node.listen) as client:
        return values(client, "t")


def level_at(node):
    with Client(node.listen) as client:
        return client.cluster_status().feature_level


def wait_until_migrated(nodes):
    def is_migrated():
        return all((level_at(node), mark_of(node.data)) == ("0.6", [0, 6]) for node in nodes)

    wait_for("the migration", is_migrated, PATIENCE_S)


def wait_for_output(node, text):
    wait_for(f"{text!r} of {node.name}", lambda: text in node.output.read_text(), PATIENCE_S)


@pytest.mark.cluster
@pytest.mark.parametrize("earlier", [(0, 1), (0, 3), (0, 7)], ids=level_text)
def test_after_a_full_stop_a_majority_migrates_the_cluster(nodes, earlier):
    a, b, c, _ = nodes
    start([a, b, c], RELEASES[earlier])
    with accepting_older_nodes():
        with Client(a.listen) as client:
            client.create_topic("t", replicas=3)
        for node in (a, b, c):
            with Client(node.listen) as client:
                wait_for("the topic", client.list_topics, PATIENCE_S)
        send(a, b"old")
    c.kill()
    start([a, b])
    wait_until_migrated([a, b])
    send(a, b"new")
    start([c])
    wait_until_migrated([c])
    a.kill()
    send(c, b"last")
    assert stored(c) == [b"old", b"new", b"last"]
    if earlier in REFUSALS:
        a.start(environment_of(RELEASES[earlier]))
        assert a.wait(PATIENCE_S) > 0
        assert REFUSALS[earlier] in a.last_output()


@pytest.mark.cluster
def test_the_first_upgraded_node_migrates_a_cluster_of_the_last_release(nodes):
    cluster = nodes[:3]
    start_0_8_at_level_0_2(cluster)
    for node in cluster:
        start([node])
        wait_until_migrated(cluster)
        send(node, node.name.encode())
    start(cluster[:1], RELEASE_0_8)
    assert stored(cluster[0]) == [b"old", b"node-1", b"node-2", b"node-3"]


@pytest.mark.cluster
def test_a_node_serves_while_an_old_leader_waits_for_one_that_is_down(nodes):
    a, b, c, learner = nodes
    start_0_8_at_level_0_2([a, b, c])
    start([learner], RELEASE_0_8)
    c.kill()
    start([learner])
    wait_for_output(learner, "migration_postponed")
    assert [mark_of(node.data) for node in (a, b, learner)] == [[0, 6]] * 3
    assert level_at(learner) == "0.2"
    send(learner, b"before the raise")
    with Client(learner.listen, a.listen) as client:
        client.create_topic("other", replicas=1)

    # All crash between the marks and the command. A new leader does not wait for the absent node.
    learner.kill()
    start([a, b])
    wait_until_migrated([a, b])
    start([c], RELEASE_0_8)
    start([learner])
    wait_until_migrated(nodes)
    assert stored(c) == [b"old", b"before the raise"]


@pytest.mark.cluster
def test_a_node_does_not_migrate_its_directory_beside_an_older_node(nodes):
    a, b, c, _ = nodes
    start([a, b, c], RELEASE_0_5)
    assert c.terminate(PATIENCE_S) == 0
    before = files_in(c.data / "groups")
    c.start()
    assert c.wait(PATIENCE_S) > 0
    assert "runs release 0.5" in c.last_output()
    assert WAY_OUT in c.last_output()
    assert (mark_of(c.data), files_in(c.data / "groups")) == ([0, 4], before)
    start([c], RELEASE_0_5)


@pytest.mark.cluster
def test_an_older_node_can_neither_return_nor_join(nodes):
    a, b, c, late = nodes
    start([a, b, c])
    with Client(a.listen) as client:
        client.create_topic("t", replicas=3)
    late.start(environment_of(RELEASE_0_7))
    wait_for_output(late, WAY_OUT)
    c.kill()
    c.start(environment_of(RELEASE_0_7))
    for node in (a, c):
        wait_for_output(node, WAY_OUT)
    send(a, b"not for the older node")
    assert not any(b"not for the older" in each for each in files_in(c.data).values())
    with Client(a.listen) as client:

        def is_reported():
            return WAY_OUT in str(client.cluster_status())

        wait_for("the problem", is_reported, PATIENCE_S)
    start([c, late], RELEASE_0_8)
    wait_for(
        "the record",
        lambda: any(b"not for the older" in it.read_bytes() for it in c.data.rglob("*.log")),
        PATIENCE_S,
    )


@pytest.mark.cluster
def test_a_new_node_neither_forms_nor_joins_a_cluster_with_older_ones(nodes):
    a, b, c, late = nodes
    for node in (a, b):
        node.start(environment_of(RELEASE_0_7))
    c.start()
    wait_for_output(c, WAY_OUT)
    start([c], RELEASE_0_7)
    late.start()
    wait_for_output(late, WAY_OUT)
    assert json.loads((late.data / "node.json").read_text())["cluster_id"] == ""
