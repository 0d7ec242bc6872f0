"""A browser, and a cluster with something of each kind. Every test also checks that the console
raises no error, stays within its content security policy, and calls only its own node."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

from browser.console import Console
from quorumlog import JSON, Client
from quorumlog.eventstore import NewEvent
from quorumlog.testing import Cluster
from support.chromium import chromium

expect.set_options(timeout=30_000)


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with chromium() as started:
        yield started


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    with Cluster(http="auto") as started:
        yield started


@pytest.fixture(scope="session")
def client(cluster: Cluster) -> Iterator[Client]:
    """Tests only read what is made here. Those that change something make their own."""
    client = cluster.client()
    client.create_topic("orders", partitions=3)
    for partition in range(3):
        with client.producer("orders", codec=JSON) as producer:
            for number in range(120):
                order = {"order": f"{partition}-{number}", "total": 3 * number, "paid": True}
                key, headers = b"customer-%d" % (number % 7), {"shop": b"shop-%d" % number}
                producer.submit(order, key=key, headers=headers, partition=partition)
    with client.queue("orders", group="shipping") as queue:
        queue.get().reject("no such street")
    store = client.event_store("accounts")
    store.append("account/7", *(NewEvent({"amount": each}, "paid") for each in range(60)))
    store.append("branch-1", NewEvent({}, "opened"))
    for colour in (b"red", b"blue"):
        client.table("settings").put("colour", colour)
    with (
        client.lock("backup", value="host-a:41", ttl_s=60),
        client.consumer("orders", group="billing", auto_commit_s=5) as consumer,
    ):
        next(iter(consumer))
        yield client


@pytest.fixture
def console(browser: Browser, cluster: Cluster) -> Iterator[Console]:
    """A module with another ``cluster`` gets the console of that one."""
    # The browser does not know the authority of a cluster with TLS.
    options = {"locale": "en-US", "timezone_id": "Asia/Kolkata", "ignore_https_errors": True}
    with browser.new_context(**options) as context:
        opened = Console(context.new_page(), cluster.nodes[0])
        yield opened
        assert opened.problems == []
