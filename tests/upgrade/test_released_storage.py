"""This release opens the buckets, backups, workers and all else that release 0.3 has added.

``make_storage.py`` has written them with the code of that release, and of each later one.
"""

import gzip
import json
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import kafka
import pytest

import quorumlog
from quorumlog import Client, UnsafeChange
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.cli.main import run
from quorumlog.log.state_snapshot import read_snapshot
from quorumlog.protocol.releases import release_of
from support.waiting import wait_for
from upgrade.make_layers import TYPES
from upgrade.make_storage import CLICKS, EVENT_TIME_MS, ORDERS, PAYMENTS, Account, running, send
from upgrade.opening import client_of, running_node, values
from upgrade.release import RELEASES, environment_of, extract_data


@pytest.fixture(
    params=[
        pytest.param("0.3", marks=pytest.mark.slow),
        pytest.param("0.4", marks=pytest.mark.slow),
        pytest.param("0.5", marks=pytest.mark.slow),
        pytest.param("0.6", marks=pytest.mark.slow),
        pytest.param("0.7", marks=pytest.mark.slow),
        "0.8",
    ]
)
def release(request):
    return request.param


@pytest.fixture
def data(release, tmp_path):
    extract_data(release, tmp_path)
    return tmp_path / "storage"


def magics_of(paths):
    return {path.read_bytes()[:4] for path in paths}


def query(path, statement):
    with closing(sqlite3.connect(path)) as database:
        return database.execute(statement).fetchall()


def test_the_archive_has_each_format_version_that_the_release_wrote(data, release):
    root, node = data.parent, data / "node"
    plain = [path for path in root.rglob("*.state") if not path.is_relative_to(data / "workers")]
    states = [bytes(read_snapshot(SystemDisk(), str(path)).state) for path in plain]
    metadata = [json.loads(state) for state in states if state.startswith(b"{")]
    assert {each["format"] for each in metadata} == {7}
    assert {"permissions", "quotas", "deleted", "last_backup"} <= set().union(*metadata)
    assert {b"QLN\x01", b"QLN\x02", b"QLN\x03", b"QLN\x04"} <= {state[:4] for state in states}
    assert magics_of(root.rglob("*.state")) == {b"QLP\x01", b"QLP\x02"}
    assert {json.loads(path.read_text())["format"] for path in data.rglob("node.json")} == {2}
    assert all(b"QLT\x01" in path.read_bytes() for path in node.rglob("*.times"))
    assert list(node.rglob("*.times"))
    assert magics_of(data.glob("bucket/*/*/*/*-*")) == {b"QLO\x01"}
    assert magics_of(data.glob("bucket/*/*/*/catalog")) == {b"QLO\x01"}
    manifests = [gzip.decompress(path.read_bytes()) for path in data.glob("backups/backups/*")]
    assert [json.loads(each)["format"] for each in manifests] == (
        [1, 1] if release == "0.3" else [2, 2]
    )
    assert query(root / "layers/store.keys", "SELECT * FROM subject_keys_format")[0][0] == 2
    assert ("quorumlog_projection_locks",) in query(
        root / "layers/views.db", "SELECT name FROM sqlite_master"
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "directory",
    [
        "node",
        pytest.param("killed", marks=pytest.mark.slow),
        pytest.param("restored", marks=pytest.mark.slow),
    ],
)
def test_a_node(data, release, directory, capsys):
    is_restored = directory == "restored"
    restore = ["cluster", "restore", str(data / "backups"), str(data / directory)]
    if is_restored and release == "0.3":
        # These backups lack the records in the bucket, so the restore has to take them from there.
        assert run(["cluster", "backups", str(data / "backups"), "--verify"]) == 1
        listed = capsys.readouterr().out
        assert "clicks/0: lacks the offsets [0, " in listed
        assert not {"verified", "damaged"} & set(listed.split())
    if is_restored:
        assert run([*restore, "--object-storage", str(data / "bucket")]) == 0
    with client_of(data / directory, data) as (client, kafka_address):
        assert client.cluster_status().feature_level == "0.6"
        check_metadata(client)
        check_uploaded(client)
        server = client.cluster_status().nodes[0].address
        assert run(["cluster", "check-objects", "--server", server]) == 0
        check_removed_records(client, release)
        check_kafka_group(kafka_address)
        with client.event_store("accounts", types=TYPES) as store:
            check_account(store, data, "node")

        for topic, end in (("clicks", len(CLICKS)), ("expired", 3), ("changelog", 4)):
            with client.producer(topic) as producer:
                assert producer.send(b"more", key=b"c").offset == end


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_a_restore_that_is_not_told_the_bucket_depends_on_it(data, release, kind, capsys):
    (folder,) = (each.name for each in (data / "bucket").iterdir())
    if kind == "node":
        old = environment_of(RELEASES[release_of(release)])
        program = "import sys, quorumlog; quorumlog.back_up_node(*sys.argv[1:])"
        arguments = [sys.executable, "-c", program, data / "node", data / "copy"]
        subprocess.run(arguments, env=os.environ | old, check=True, cwd=data)
        restored = quorumlog.restore_node([data / "copy"], data / "new")
        assert (restored.is_consistent, restored.needed_folders) == (True, (folder,))
    else:
        assert run(["cluster", "restore", str(data / "backups"), str(data / "new")]) == 0
        assert f"depends on the folder {folder}" in capsys.readouterr().out

    (data / "empty").mkdir()
    for settings in ({}, {"object_storage": str(data / "empty")}):
        with running_node(data / "new", **settings) as address:

            def is_reported(address=address):
                run(["cluster", "status", "--json", "--server", address])
                return "WrongBucket" in capsys.readouterr().out

            wait_for("the problem", is_reported, 60)
    shutil.rmtree(data / "backups")
    with client_of(data / "new", data) as (client, _):
        check_uploaded(client)
        check_removed_records(client, release)
        server = client.cluster_status().nodes[0].address
        assert run(["cluster", "check-objects", "--server", server]) == 0


def check_metadata(client):
    assert [(each.subject, each.limits) for each in client.list_quotas()] == [
        ("principal:shop", {"partitions": 5})
    ]
    with pytest.raises(UnsafeChange, match="protected"):
        client.delete_topic("orders")
    assert values(client, "orders") == ORDERS


def check_uploaded(client):
    assert values(client, "clicks") == CLICKS
    # The first range is in the bucket, and the second one on the disk.
    for first in (10, 75):
        times = {"since": EVENT_TIME_MS + first, "before": EVENT_TIME_MS + first + 2}
        with client.consumer("clicks", follow=False, **times) as consumer:
            assert [record.offset for record in consumer] == [first, first + 1]


def check_removed_records(client, release):
    expired = client.offsets("expired")[0]
    assert (expired.start, expired.end) == (3, 3)
    assert values(client, "changelog") == ([b"2"] if release == "0.3" else [b"2", None])
    assert client.offsets("changelog")[0].end == 4


def check_kafka_group(address):
    options = {"group_id": "billing", "enable_auto_commit": False}
    with closing(kafka.KafkaConsumer(bootstrap_servers=address, **options)) as consumer:
        partition = kafka.TopicPartition("orders", 0)
        committed = consumer.committed(partition, metadata=True)
        assert (committed.offset, committed.metadata) == (1, "note")
        consumer.assign([partition])
        assert next(consumer).value == ORDERS[1]


def check_account(store, data, name):
    """Up to release 0.8, a snapshot may be of an outdated fold, so the events are folded again."""
    accounts = store.aggregates(Account, Account.apply, version=1, snapshot_every=16)
    account = accounts.load("account-1").state
    assert account.payments == PAYMENTS
    assert account.folded_by != json.loads((data / "facts.json").read_text())[name]


@pytest.mark.long
def test_the_snapshots_of_an_embedded_store(data):
    (file,) = data.glob("store/aggregates/*/*")
    released = file.read_bytes()
    with quorumlog.open_event_store(data / "store", types=TYPES) as store:
        check_account(store, data, "store")
    assert list(data.glob("store/aggregates/*/*")) == [file]
    assert file.read_bytes() != released


@pytest.mark.long
def test_a_program_without_snapshots_deletes_those_of_the_release(data):
    assert list(data.glob("store/aggregates/*/*"))
    with quorumlog.open_event_store(data / "store", types=TYPES) as store:
        store.delete("account-1")
    assert not list(data.glob("store/aggregates/*/*"))


@pytest.mark.long
def test_the_contexts_of_the_command_line(data, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(data / "config"))
    assert run(["context", "list", "--json"]) == 0
    (context,) = json.loads(capsys.readouterr().out)
    assert (context["name"], context["servers"]) == ("local", ["127.0.0.1:7400"])


@pytest.mark.slow
def test_a_shared_directory(data):
    with quorumlog.connect(f"file:{data}/shared") as client:
        send(client, "orders", b"more")
        assert values(client, "orders") == [*ORDERS, b"more"]
        assert client.cluster_status().feature_level == "0.6"


@pytest.mark.slow
@pytest.mark.cluster
def test_an_encrypted_node_with_two_workers(data):
    (data / "keys.toml").chmod(0o600)
    (data / "workers").rename(data / "data")
    with (
        running(data, data / "encrypted-bucket", "--keys", data / "keys.toml") as node,
        Client(node.listen) as client,
    ):
        assert sorted(values(client, "spread")) == [b"0", b"1"]
        assert len({each.replicas for each in client.describe_topic("spread").partitions}) == 2
        send(client, "moved", b"more")
        assert values(client, "moved") == [b"kept", b"more"]
    marks = [json.loads(path.read_text())["level"] for path in node.data.rglob("node.json")]
    assert marks == [[0, 6], [0, 6]]
