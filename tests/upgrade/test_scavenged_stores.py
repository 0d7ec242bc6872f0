"""Release 0.8 reads a log in which scavenging has kept tombstones, and follows a request."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

import quorumlog
from examples.local_cluster import LocalCluster
from quorumlog.eventstore import STREAM_DELETED, NewEvent
from support.waiting import wait_for
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

STORE = {"key_index": True, "cleanup": "scavenge"}

_OLD_READER = """
import sys, quorumlog
from quorumlog.eventstore import NewEvent
assert quorumlog.__version__.startswith("0.8")
path, kind = sys.argv[1:]
owner = quorumlog.open_event_store(path) if kind == "bare" else quorumlog.connect(path)
with owner:
    store = owner if kind == "bare" else owner.event_store("s")
    print([event.version for event in store.load("cart")])
    print([event.version for event in store.read_all(prefix="cart")])
    print(list(store.list_streams()))
    print(store.append("cart", NewEvent("next", "added"), expected=5).version)
"""


def fill(store):
    for _ in range(2):
        store.append("cart", NewEvent("secret", "added"))
        store.delete("cart")
    store.append("cart", NewEvent("secret", "added"), NewEvent("kept", "added"))
    store.truncate("cart", 5)
    store.append("page", NewEvent("other", "viewed"))


@pytest.mark.parametrize("rebuilds", [False, True])
@pytest.mark.parametrize("kind", ["bare", "directory"])
def test_after_a_downgrade_streams_are_the_same(tmp_path, kind, rebuilds):
    path = str(tmp_path) if kind == "bare" else f"file:{tmp_path}?exclusive=1"
    with quorumlog.open_event_store(path) if kind == "bare" else quorumlog.connect(path) as owner:
        store = owner
        if kind != "bare":
            owner.create_topic("s", config=STORE)
            store = owner.event_store("s")
        fill(store)
        store.scavenge()
    if rebuilds:
        runs = list(tmp_path.rglob("keys-*.run"))
        assert runs
        for run in runs:
            run.unlink()
    command = [sys.executable, "-c", _OLD_READER, path, kind]
    environment = os.environ | environment_of(RELEASE_0_8)
    printed = subprocess.check_output(command, env=environment, text=True)
    assert printed.splitlines() == ["[5]", "[1, 3, 5]", "['cart', 'page']", "6"]


@pytest.mark.cluster
def test_older_followers_carry_a_request_out_and_so_does_an_older_leader(tmp_path):
    cluster = LocalCluster(tmp_path, 3, environment={"QUORUMLOG_RETENTION_INTERVAL_MS": "200"})
    with ExitStack() as stack:
        for node in cluster.nodes:
            node.start(None if node.name == "node-1" else environment_of(RELEASE_0_8))
            stack.callback(node.kill)
        for node in cluster.nodes:
            node.wait_serving(90)
        client = stack.enter_context(quorumlog.Client(cluster.nodes[0].listen))
        wait_for("all nodes", lambda: len(client.cluster_status().nodes) == 3)
        client.create_topic("s", 1, replicas=3, config=STORE)
        store = client.event_store("s")
        fill(store)
        ids = {node.name: node.id for node in client.cluster_status().nodes}
        client.transfer_leadership("s", 0, ids["node-1"])
        assert [event.version for event in store.load("cart")] == [5]  # also finds the new leader
        client.scavenge_topic("s")
        types = [event.type for event in store.read_all(prefix="cart")]
        assert types == [STREAM_DELETED, STREAM_DELETED, "added"]
        segments = [path for path in tmp_path.rglob("*.log") if path.parent.name.isdecimal()]
        contents = b"".join(path.read_bytes() for path in segments)
        assert (contents.count(b"secret"), contents.count(b"kept")) == (0, 3)
        client.transfer_leadership("s", 0, ids["node-2"])
        assert [event.version for event in store.load("cart")] == [5]
        client.scavenge_topic("s")
