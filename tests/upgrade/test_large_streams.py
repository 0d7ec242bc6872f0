"""Long streams and idle subscriptions, between this release and a client or a node of 0.2."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client
from quorumlog.eventstore import CaughtUp, NewEvent
from upgrade.release import RELEASE_0_2, source_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

READ = """
import sys, quorumlog
with quorumlog.Client(sys.argv[1]) as client:
    store = client.event_store("t")
    subscription = store.subscribe(stream="a")
    print(quorumlog.__version__, len(store.load("a")), len([*store.read("a", reverse=True)]))
    print([next(subscription).version for _ in range(40)][-1], len([*client.list_keys("keys")]))
"""


def fill(client):
    """The first events are small, so they say nothing about the size of the next page."""
    store = client.event_store("t")
    store.append("a", *(NewEvent("", "saved") for _ in range(20)))
    for _ in range(20):
        store.append("a", NewEvent("x" * 1_000_000, "saved"))
    client.create_topic("keys", config={"key_index": True})
    for number in range(20):
        client.append_keyed("keys", [(bytes([number]) * 1_000_000, b"")])
    return store


def test_a_client_of_release_0_2_reads_all_short_pages(quorumlog_server):
    with Client(quorumlog_server) as client:
        fill(client)
    environment = {**os.environ, "PYTHONPATH": str(source_of(RELEASE_0_2))}
    printed = subprocess.check_output(
        [sys.executable, "-c", READ, quorumlog_server], env=environment, text=True
    )
    assert printed.split() == ["0.2.0", "40", "40", "39", "20"]


def test_a_node_of_release_0_2_serves_long_streams_and_subscriptions(tmp_path):
    environment = {"PYTHONPATH": str(source_of(RELEASE_0_2))}
    node = NodeProcess(
        "old", tmp_path, listen=free_address(), gossip=free_address(), environment=environment
    )
    node.start()
    try:
        node.wait_serving()
        with ThreadPoolExecutor() as threads, Client(node.listen) as client:
            assert client.cluster_status().nodes[0].version == "0.2.0"
            store = fill(client)
            assert [each.version for each in store.load("a")] == [*range(40)]
            assert [each.version for each in store.read("a", reverse=True)] == [*range(40)][::-1]
            assert len([*client.list_keys("keys")]) == 20
            assert [each.name for each in client.list_topics()] == ["keys", "t"]

            first, second = store.subscribe(stream="a"), store.subscribe(stream="b")
            assert [next(first).version for _ in range(40)] == [*range(40)]
            assert next(first) == next(second) == CaughtUp(40)
            waiting = threads.submit(next, second)
            for version in range(40, 45):
                with pytest.raises(TimeoutError):
                    first.next_batch(0.1)
                store.append("a", NewEvent("", "saved"))
                assert next(first).version == version
            store.append("b", NewEvent("", "saved"))
            assert waiting.result().position == 45
    finally:
        node.kill()
