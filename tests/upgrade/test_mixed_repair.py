"""Repairs between release 0.8 and this one, and a downgrade after them."""

from contextlib import ExitStack

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.replication.catch_up.resync import start_resync
from support.command_line import run, succeed, succeed_json
from support.corrupt_nodes import (
    NO_BACKGROUND,
    fill,
    flip,
    place_of,
    problem_with,
    read_all,
    zero_page,
)
from support.waiting import wait_for
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def cluster(tmp_path):
    cluster = LocalCluster(tmp_path, 3)
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.callback(lambda node=node: node.running and node.kill())
        yield cluster


def start(new=(), old=()):
    for node in new:
        node.start(NO_BACKGROUND)
    for node in old:
        node.start(NO_BACKGROUND | environment_of(RELEASE_0_8))
    for node in (*new, *old):
        node.wait_serving(90)


def test_a_new_replica_repairs_a_batch_from_old_peers(cluster):
    new, *old = cluster.nodes
    start([new], old)
    with Client(new.listen) as client:
        values = fill(client, "t", replicas=3)
    segment, _ = place_of(new, values[-1])
    new.kill()
    flip([new], values[4])
    start([new])
    run([new.listen], "cluster", "scrub", "t", "--node", new.name)
    problem_with([new.listen], "Corruption", "repaired the record at offset 4 of t/0 from node-")
    assert values[4] in segment.read_bytes()


def test_an_old_replica_repairs_a_sealed_segment_from_new_peers(cluster):
    old, *new = cluster.nodes
    start(new, [old])
    with Client(new[0].listen) as client:
        values = fill(client, "t", 20, 20_000, replicas=3, segment_bytes=1 << 16)
    place_of(old, values[-1])
    segment, _ = place_of(old, values[4])
    assert old.terminate() == 0
    flip([old], values[4])
    start(old=[old])
    run([old.listen], "cluster", "scrub", "t", "--node", old.name)
    wait_for("the repair", lambda: "damaged_segment_mended" in old.output.read_text(), 120)
    wait_for("the new file, which the reopened log puts in place", segment.exists)
    assert values[4] in segment.read_bytes()
    assert old.terminate() == 0
    succeed([], "log", "verify", str(segment.parent))


def test_the_old_release_opens_what_repairs_have_left(cluster):
    nodes, servers = cluster.nodes, cluster.servers
    start(old=nodes)
    with Client(*servers) as client:
        values = fill(client, "t", 40, 500, replicas=3)
    for node in nodes:
        place_of(node, values[-1])
        assert node.terminate() == 0
    start(nodes)
    with Client(*servers) as client:
        wait_for("all replicas", lambda: not client.cluster_status().problems, 60)
    flip(nodes[:1], values[2])
    flip(nodes, values[4])
    zero_page(nodes, values[20])
    run(servers, "cluster", "scrub", "t")
    lost = succeed_json(servers, "cluster", "accept-loss", "t", "0", "--yes")["lost"]
    first, end = lost[1]["first_offset"], lost[-1]["next_offset"]
    assert lost[0]["first_offset"] == 4 < first <= 20 < end < first + 10
    del values[first:end], values[4]
    assert read_all(servers, "t") == values
    directory = str(place_of(nodes[2], values[-1])[0].parent)
    for node in nodes:
        assert node.terminate() == 0
    start_resync(SystemDisk(), directory, "a test", 0, former_end=(1, 41))
    start(old=nodes)
    with Client(*servers) as client:
        wait_for("the copy", lambda: not client.cluster_status().partitions_under_replicated, 60)
        for node in client.cluster_status().nodes:
            assert client.transfer_leadership("t", 0, node.id) == node.id
            assert read_all(servers, "t") == values
