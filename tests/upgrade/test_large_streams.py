"""A client of release 0.2 does not take a short page for the end of a long stream."""

import os
import subprocess
import sys

import pytest

from quorumlog import Client
from quorumlog.eventstore import NewEvent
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
