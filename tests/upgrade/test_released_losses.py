"""This release keeps the loss guards and the lost offsets that release 0.6 added.

``make_losses.py`` has written them with the code of that release, and of each later one.
"""

import json

import pytest

import quorumlog
from quorumlog import Client
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.cli.main import run
from quorumlog.log.state_snapshot import read_snapshot
from upgrade.make_losses import TOPICS, lost_ranges
from upgrade.opening import running_node, values
from upgrade.release import extract_data

pytestmark = pytest.mark.long

LOSS_MARK = b"\0lost 1"


@pytest.fixture(
    params=[*(pytest.param(each, marks=pytest.mark.slow) for each in ("0.6", "0.7")), "0.8"]
)
def data(request, tmp_path):
    extract_data(request.param, tmp_path)
    return tmp_path / "losses"


def test_the_archive_has_each_format_that_the_release_added(data):
    def state_of(group):
        newest = max(data.glob(f"stopped/groups/{group}/*.state"))
        return bytes(read_snapshot(SystemDisk(), str(newest)).state)

    def log_of(group):
        return b"".join(path.read_bytes() for path in data.glob(f"stopped/groups/{group}/*.log"))

    metadata = json.loads(state_of(0))
    assert metadata["level"] == "0.6"
    assert json.loads((data / "stopped/node.json").read_text())["level"] == [0, 6]
    configs = {topic["name"]: topic["config"] for topic in metadata["topics"]}
    assert configs["guarded"]["loss_guard"]
    assert configs["limited"]["retention_records"] == 1000
    guarded, trimmed = 1, 3
    assert LOSS_MARK in state_of(guarded)
    assert LOSS_MARK in log_of(guarded)
    _, _, start_command = log_of(trimmed).partition(b"QLS")
    assert LOSS_MARK in start_command


@pytest.mark.parametrize("directory", ["stopped", "killed", "restored"])
def test_a_node_has_the_records_the_lost_offsets_and_the_guards(data, directory):
    if directory == "restored":
        assert run(["cluster", "restore", str(data / "backups"), str(data / directory)]) == 0
    lost = json.loads((data / "lost.json").read_text())
    assert all(lost[topic] for topic in TOPICS)
    with running_node(data / directory) as address, Client(address) as client:
        assert client.cluster_status().feature_level == "0.6"
        assert lost_ranges(client) == lost
        assert client.describe_topic("limited").config.retention_records == 1000
        with client.producer("limited", fencing_token=1) as producer:
            producer.send(b"more")
        with (
            pytest.raises(quorumlog.UnreviewedLoss),
            client.producer("guarded", fencing_token=1) as producer,
        ):
            producer.send(b"refused")
        assert values(client, "guarded") == [b"before", b"after"]
        assert values(client, "limited") == [b"before", b"after", b"more"]
        assert values(client, "trimmed") == [b"after"]


def test_a_repaired_event_store_stops_a_reader_of_its_lost_events(data):
    with quorumlog.connect(data / "repaired", exclusive=True) as client:
        assert client.lost_offsets("shop", 0) == [range(2_000_000_000)]
        store = client.event_store("shop")
        assert [(event.version, event.data) for event in store.read_all()] == [(0, 1)]
        with pytest.raises(quorumlog.HistoryLost):
            list(store.read_all(1))
