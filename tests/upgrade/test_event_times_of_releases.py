"""The relay of release 0.2 keeps the event times of rows, although it does not know them."""

import os
import subprocess
import sys

import pytest
from sqlalchemy import create_engine

from quorumlog import Client
from quorumlog.outbox import Outbox, Relay
from quorumlog.testing import MemoryNode
from quorumlog.types import given_time_ms
from upgrade.release import RELEASE_0_2, environment_of

pytestmark = pytest.mark.slow


RELAY = """
import sys, quorumlog, sqlalchemy
from quorumlog.outbox import Outbox, Relay
engine, metadata = sqlalchemy.create_engine(sys.argv[1]), sqlalchemy.MetaData()
outbox = Outbox(metadata)
metadata.create_all(engine)
with quorumlog.Client(sys.argv[2]) as client:
    Relay(outbox, engine, client).drain()
"""


def run_with(commit, *program):
    subprocess.run(
        [sys.executable, "-c", *program], env=os.environ | environment_of(commit), check=True
    )


def stored(client):
    return [given_time_ms(record) for batch in client.fetch("t", 0) for record in batch]


def test_the_outbox_and_the_relay_of_release_0_2_take_rows_with_event_times(tmp_path):
    url, outbox = f"sqlite:///{tmp_path}/shop.db", Outbox()
    engine = create_engine(url)

    def add(time_ms):
        with engine.begin() as connection:
            outbox.add(connection, "t", b"", headers={"h": b""}, timestamp=time_ms)

    with MemoryNode() as node, Client(node.address) as client:
        client.create_topic("t")
        run_with(RELEASE_0_2, RELAY, url, node.address)
        add(1)
        assert Relay(outbox, engine, client).drain() == 1
        add(2)
        run_with(RELEASE_0_2, RELAY, url, node.address)
        assert stored(client) == [1, None]
        headers = [record.headers for batch in client.fetch("t", 0) for record in batch]
        assert headers == [{"h": b""}, {"h": b"", "quorumlog-event-time-ms": b"2"}]
    engine.dispose()
