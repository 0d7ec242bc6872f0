"""This release opens the events, tables, groups and all else that release 0.2 has added.

``make_layers.py`` has written them with the code of that release, and of each later one.
"""

import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import create_engine

import quorumlog
from quorumlog import JSON, Client, PermissionDenied, RecordData
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.state_snapshot import read_snapshot
from quorumlog.outbox import Relay
from quorumlog.projections import ProjectionRunner
from upgrade.make_layers import OUTBOX, PAID, TYPES, Registered, Shipped, payments
from upgrade.opening import running_node, set_clock_to_day_after, values
from upgrade.release import extract_data


@pytest.fixture(
    params=[
        pytest.param("0.2", marks=pytest.mark.slow),
        pytest.param("0.3", marks=pytest.mark.slow),
        pytest.param("0.4", marks=pytest.mark.slow),
        pytest.param("0.5", marks=pytest.mark.slow),
        pytest.param("0.6", marks=pytest.mark.slow),
        pytest.param("0.7", marks=pytest.mark.slow),
        "0.8",
    ]
)
def data(request, tmp_path):
    extract_data(request.param, tmp_path)
    return tmp_path / "layers"


@pytest.fixture
def day_after_writing(data, monkeypatch):
    """Set the clock of the node, because the tokens in the archive expire after 90 days."""
    set_clock_to_day_after(data, monkeypatch)


def check_events(store):
    paid, shipped = store.load("order-1")
    assert (paid.data, paid.metadata, shipped.data) == (PAID, {"by": "web"}, Shipped(weightG=500))
    assert store.load("bob").events[0].is_erased
    assert store.load("ann").events[0].data == Registered("ann")
    assert [(each.version, each.data) for each in store.load("truncated")] == [(2, {"number": 2})]
    assert not store.load("deleted").events
    store.append("bob", Registered("bob"), expected=0)
    assert [each.data for each in store.load("bob")] == [None, Registered("bob")]


def check_table(table):
    assert [table.get(key).value for key in ("limit", "expiring")] == [150, True]
    assert table.get("expiring").expires_in_s > 0
    assert table.get("deleted") is None
    assert [change.value for change in table.history("limit")] == [150, 100]
    table.put("limit", 200, if_revision=table.get("limit").revision)


def test_the_archive_has_partition_state_3(data):
    states = [read_snapshot(SystemDisk(), str(path)) for path in data.rglob("*.state")]
    assert b"QLN\x03" in {bytes(snapshot.state[:4]) for snapshot in states}


@pytest.mark.parametrize("is_restored", [False, True])
def test_an_event_store_and_its_read_model(data, is_restored):
    directory, keys = data / "store", data / "store.keys"
    if is_restored:
        directory = data / "restored"
        quorumlog.restore(data / "store-backup", directory)
    with quorumlog.open_event_store(directory, types=TYPES, subject_keys=keys) as store:
        check_events(store)
        ProjectionRunner(payments(), store, data / "views.db").catch_up()
    with closing(sqlite3.connect(data / "views.db")) as views:
        assert views.execute("SELECT position FROM payments").fetchall() == [(0,), (9,)]


def test_embedded_tables(data):
    with quorumlog.open_tables(data / "tables") as tables:
        check_table(tables.table("config", codec=JSON))


@pytest.mark.long
def test_embedded_data_is_imported(data):
    logs = {"accounts": data / "store", "plain": data.parent / "embedded"}
    quorumlog.import_logs(logs, data / "new", tables=data / "tables")
    with quorumlog.open(logs["plain"]) as log:
        plain = [record.value for record in log.read()]
    with running_node(data / "new") as address, Client(address) as client:
        assert values(client, "plain") == plain
        check_table(client.table("config", codec=JSON))
        with client.event_store("accounts", types=TYPES, subject_keys=data / "store.keys") as store:
            check_events(store)
            ProjectionRunner(payments(), store, data / "views.db").catch_up()
    with closing(sqlite3.connect(data / "views.db")) as views:
        assert views.execute("SELECT position FROM payments").fetchall() == [(0,), (9,)]


@pytest.mark.long
@pytest.mark.parametrize("directory", ["node", "killed", "restored"])
@pytest.mark.usefixtures("day_after_writing")
def test_a_node(data, directory):
    if directory == "restored":
        quorumlog.restore_node([data / "node-backup"], data / directory)
    gossip_keys = data / "gossip.json"
    gossip_keys.chmod(0o600)
    with running_node(data / directory, auth_mode="tokens", gossip_keys=gossip_keys) as address:
        with Client(address, token=(data / "shop.token").read_text()) as shop:
            assert shop.can_i("write", "topic:orders").allowed
            with pytest.raises(PermissionDenied):
                shop.delete_topic("orders")
        with Client(address, token=(data / "ops.token").read_text()) as client:
            check_keys_and_tables(client, data)
            check_groups(client)
            engine = create_engine(f"sqlite:///{data}/shop.db")
            assert Relay(OUTBOX, engine, client).drain() == 1
            engine.dispose()
            assert values(client, "placed") == [b"relayed", b"pending"]


def check_keys_and_tables(client, data):
    assert [(each.version, each.value) for each in client.read_key("keyed", b"k")] == [
        (0, b"1"),
        (1, b"2"),
    ]
    kept = [int(value.rstrip(b".")) for value in values(client, "compacted")]
    assert (kept[-3:], len(kept) < 150) == ([297, 298, 299], True)
    repeated = RecordData(b"1", b"k", {"quorumlog-id": b"first"})
    assert client.append_keyed("keyed", [repeated]).is_duplicate
    with client.event_store("accounts", types=TYPES, subject_keys=data / "node.keys") as store:
        check_events(store)
    config = client.table("config", codec=JSON)
    check_table(config)
    assert (config.get("moved").value, values(client, "transfers")) == (30, [b"30"])
    with client.lock("billing") as held:
        assert held.token > config.get("token").value
    again = client.append_once("payments", {"pay-1": b"10 EUR"}, window_s=60)
    assert list(again.duplicates) == ["pay-1"]


def check_groups(client):
    with client.consumer("orders", group="billing", auto_commit_s=5) as consumer:
        assert next(consumer).value == b"rice"
    assert [each.record.value for each in client.group("workers").dead_letters("jobs")] == [b"dead"]
    with client.producer("jobs") as producer:
        producer.send(b"new")
    with client.queue("jobs", group="workers") as queue:
        jobs = [queue.get(timeout_s=30) for _ in range(3)]
        attempts = {job.value: job.attempt for job in jobs}
        assert attempts == {
            b"released": 2,
            b"waiting": 1,
            b"new": 1,
        }
        for job in jobs:
            job.accept()
