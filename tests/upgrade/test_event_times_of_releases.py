"""Earlier releases read and keep records with event times."""

import os
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest
from sqlalchemy import create_engine
from structlog.testing import capture_logs

import quorumlog
from quorumlog import Client, InvalidArgument, NodeTooOld, RecordData
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.outbox import Outbox, Relay
from quorumlog.testing import MemoryNode
from quorumlog.types import given_time_ms
from upgrade.release import RELEASE_0_1, RELEASE_0_2, environment_of
from upgrade.test_older_nodes import running

pytestmark = pytest.mark.slow

TIMES = [1_372_636_800_000, None, 0, -1] * 5
RECORDS = [RecordData(b"%d" % at, b"%d" % at, timestamp=time) for at, time in enumerate(TIMES)]

READ = """
import sys, quorumlog
with quorumlog.Client(sys.argv[1]) as client, quorumlog.open(sys.argv[2]) as log:
    for records in client.fetch("t", 0)[0].records(), log.read():
        assert [(r.key, r.value) for r in records] == [(b"%d" % n,) * 2 for n in range(20)]
"""
COMPACT = """
import sys, quorumlog
compaction = quorumlog.Compaction(min_dirty_ratio=0, max_lag_s=0)
with quorumlog.open(sys.argv[1], compaction=compaction, segment_bytes=2048) as log:
    log.append(b"x" * 2048, key=b"last")
    log.housekeep()
"""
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


@pytest.mark.parametrize("commit", [RELEASE_0_1, RELEASE_0_2])
def test_nodes_readers_and_compaction_of_a_release(tmp_path, commit):
    with quorumlog.open(tmp_path / "log") as log:
        log.append_batch(RECORDS)
    with running(tmp_path, commit) as node, Client(node.listen) as client:
        client.create_topic("t")
        with capture_logs() as logged, client.producer("t") as producer:
            producer.send_many(RECORDS)
            producer.send(b"", timestamp=5)
        assert [each["event"] for each in logged].count("event_times_sent_below_level") == 1
        assert stored(client) == [*TIMES, 5]
        run_with(commit, READ, node.listen, tmp_path / "log")
    with quorumlog.open(tmp_path / "log") as log:
        log.append_batch(RECORDS * 2)
    run_with(commit, COMPACT, tmp_path / "log")
    with quorumlog.open(tmp_path / "log") as log:
        assert list(map(given_time_ms, log.read())) == [*TIMES, None]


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


def test_calls_whose_times_release_0_2_would_drop_need_the_feature_level(tmp_path):
    def output(client):
        with client.group_consumer("t", "g", auto_commit_s=None) as consumer:
            next(consumer)
            with consumer.transaction() as outputs:
                outputs.append("t", b"", timestamp=4)

    writes = [
        lambda client: client.table("a").transaction().append("t", b"", timestamp=1).commit(),
        lambda client: client.append_once("t", {"id": RecordData(b"", timestamp=2)}, window_s=60),
        lambda client: client.append_keyed("t", [RecordData(b"", b"k", timestamp=3)]),
        output,
    ]

    def check_refusals(client):
        for write in writes:
            with pytest.raises(NodeTooOld, match=r"`timestamp` needs feature level 0\.3"):
                write(client)

    with running(tmp_path, RELEASE_0_2) as node, Client(node.listen) as client:
        client.create_topic("t", config={"key_index": True})
        client.append_at("t", 0, 0, RECORDS[:1])
        with client.queue("t", "q") as queue:
            assert queue.get(30).event_time_ms == TIMES[0]
        check_refusals(client)
    with running(tmp_path, listen=node.listen), Client(node.listen) as client:
        check_refusals(client)
        with pytest.MonkeyPatch.context() as patch:  # a client in another language does not check
            patch.setattr(LeaderCalls, "require_event_times", AsyncMock())
            with pytest.raises(InvalidArgument, match=r"needs feature level 0\.3"):
                writes[0](client)
        client.raise_feature_level()
        for write in writes:
            write(client)
        assert stored(client) == [TIMES[0], 1, 2, 3, 4]
