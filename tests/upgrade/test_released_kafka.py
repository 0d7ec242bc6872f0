"""This release opens the journal, Kafka batches, transactions and all else that release 0.4 added.

``make_kafka.py`` has written them with the code of that release, and of each later one.
"""

import gzip
import json

import pytest
from confluent_kafka import TopicPartition, admin

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.cli.main import run
from quorumlog.log.format.batch import CODEC_BOUNDED, CODEC_KAFKA, CODEC_PACKED, TRANSACTIONAL, Kind
from quorumlog.log.inspection.dump import dump
from quorumlog.log.state_snapshot import read_snapshot
from support.waiting import wait_for
from upgrade.make_kafka import (
    JOURNALED,
    METHODS,
    RULE,
    SHARED_GROUP,
    TIMES_MS,
    VALUES,
    WAIT_S,
    kafka_consumer,
    kafka_producer,
)
from upgrade.make_layers import TEN_YEARS_S
from upgrade.make_storage import send
from upgrade.opening import client_of, values
from upgrade.release import extract_data

pytestmark = pytest.mark.long


@pytest.fixture(
    params=[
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
    return tmp_path / "kafka"


def batches_in(*logs):
    """The batches in the segments, without those that only the journal has."""
    return [each.stored for log in logs for each in dump(SystemDisk(), str(log))]


def bodies_of(batches, kind):
    return [bytes(each.body) for each in batches if each.header.kind == kind]


def test_the_archive_has_each_format_version_that_the_release_added(data, release):
    node = data / "node"
    states = [bytes(read_snapshot(SystemDisk(), str(path)).state) for path in node.rglob("*.state")]
    assert b"QLN\x05" in {state[:4] for state in states}
    metadata = b"".join(state for state in states if state.startswith(b"{"))
    for text in (
        f"{release}.0",
        "kafka_settings",
        "expire_groups_after_s",
        "verifiers",
        "decoy_key",
    ):
        assert f'"{text}"'.encode() in metadata

    batches = batches_in(*node.glob("groups/[0-9]*"))
    commands = bodies_of(batches, Kind.COMMAND)
    assert {b"QLS\x05", b"QLS\x06", b"QLE\x01"} <= {body[:4] for body in commands}
    catalog_2 = b"QLG\x01\xff\xff\xff\xff"
    assert any(catalog_2 in body for body in commands)
    assert any(catalog_2 in state for state in states)

    codecs = {each.header.codec for each in batches}
    for method in range(len(METHODS)):
        assert {CODEC_KAFKA | method, CODEC_KAFKA | CODEC_BOUNDED | method} <= codecs
        assert method == 0 or CODEC_PACKED | method in codecs
    assert any(each.header.flags & TRANSACTIONAL for each in batches)
    records = b"".join(bodies_of(batches, Kind.RECORDS))
    # Only in the shared table does a prefix with a slash come before the key of a group.
    for key in (b"idle/finished", b"open/unfinished", b"ending/", b"/kafka/pending/"):
        assert key in records

    (manifest,) = data.glob("backups/backups/*")
    assert json.loads(gzip.decompress(manifest.read_bytes()))["format"] == 2
    assert list(data.glob("backups/logs/*/pack-*"))


def test_the_killed_node_has_records_only_in_its_journal(data):
    node = data / "killed"
    assert (node / "groups/journal.anchor").read_bytes()[:4] == b"QLJ\x01"
    rounds = bodies_of(batches_in(node / "groups.journal"), Kind.COMMAND)
    assert {body[0] for body in rounds} == {1}
    segments = b"".join(path.read_bytes() for path in node.glob("groups/*/*.log"))
    for value in JOURNALED[1:]:
        assert value in b"".join(rounds)
        assert value not in segments


def test_follow_reads_the_journal_of_the_killed_node_without_a_commit_file(data):
    (data / "killed/groups.committed").unlink(missing_ok=True)
    found = []
    for replica in (data / "killed/groups").glob("[1-9]*"):
        with quorumlog.follow(replica) as log:
            found += [record.value for record in log.read() if record.value in JOURNALED]
    assert sorted(found) == sorted(JOURNALED * 2)


@pytest.mark.slow
@pytest.mark.parametrize("directory", ["node", "killed", "restored"])
def test_a_node(data, directory):
    if directory == "restored":
        (data / "bucket").rename(data / "lost-bucket")
        (data / "bucket").mkdir()
        assert run(["cluster", "backups", str(data / "backups"), "--verify"]) == 0
        restore = ["cluster", "restore", str(data / "backups"), str(data / directory)]
        assert run([*restore, "--object-storage", str(data / "bucket")]) == 0
    with client_of(data / directory, data) as (client, address):
        assert sorted(values(client, "journaled")) == sorted(JOURNALED * 2)
        check_metadata(client, address)
        check_codecs(client, address)
        check_transactions(client, address)
        with client.event_store("events") as store:
            assert [each.data["text"] for each in store.read("shop")] == ["first", "last"]
            assert not store.load("person").events
        send(client, "trimmed", b"more")
        assert values(client, "trimmed") == [b"more"]
        assert client.offsets("trimmed")[0].start == 1


def check_metadata(client, address):
    assert client.cluster_status().settings.expire_groups_after_s == TEN_YEARS_S
    assert RULE in client.permissions.describe().rules
    operator = admin.AdminClient({"bootstrap.servers": address})
    topic = admin.ConfigResource("topic", "journaled")
    assert operator.describe_configs([topic])[topic].result(WAIT_S)["segment.ms"].value == "3600000"
    user = operator.describe_user_scram_credentials(["shop"])["shop"].result(WAIT_S)
    assert [each.iterations for each in user.scram_credential_infos] == [4096]


def check_codecs(client, address):
    topics = [f"kafka-{method}" for method in METHODS]
    written = list(zip(VALUES * 2, TIMES_MS, strict=True))
    with kafka_consumer(address) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0) for topic in topics])
        messages = consumer.consume(len(topics) * len(written), WAIT_S)
    for topic in topics:
        found = [(each.value(), each.timestamp()[1]) for each in messages if each.topic() == topic]
        assert found == written
        with client.consumer(topic, start="earliest", follow=False) as consumer:
            records = [(each.key, each.value, each.headers) for each in consumer]
        assert records == [(b"k", value, {"trace": b"1"}) for value in VALUES * 2]
    for method in METHODS[1:]:
        assert values(client, f"packed-{method}") == VALUES


def check_transactions(client, address):
    assert values(client, "transfers") == [b"committed"]
    assert SHARED_GROUP in client.list_groups()
    # A new producer with the id of the open transaction aborts it.
    producer = kafka_producer(address, transactional_id="unfinished")
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce("transfers", b"more")
    producer.commit_transaction(WAIT_S)
    wait_for("the commit", lambda: b"more" in values(client, "transfers"), WAIT_S)
    assert values(client, "transfers") == [b"committed", b"more"]
    with kafka_consumer(address) as consumer:
        (committed,) = consumer.committed([TopicPartition("kafka-none", 0)], WAIT_S)
    assert committed.offset == 2
