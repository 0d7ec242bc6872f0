"""Writes what release 0.4 added to the stored data, most of it for Kafka clients.

``make_data.py`` calls it.
"""

import shutil
from contextlib import closing, suppress
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition, admin

from examples.local_cluster import free_address
from quorumlog import Client, Rule
from quorumlog.eventstore import NewEvent
from support.waiting import wait_for
from upgrade.make_layers import TEN_YEARS_S
from upgrade.make_storage import EVENT_TIME_MS, run_command, running, send

WAIT_S = 90
METHODS = ("none", "gzip", "snappy", "lz4", "zstd")
VALUES = [b"%d" % number + b"." * 500 for number in range(3)]
"""They shrink with every compression method."""
TIMES_MS = [EVENT_TIME_MS + delta for delta in (0, 1, 2, 5, 4, 3)]
"""The event times of two batches. The second has another codec, because it is out of order."""
JOURNALED = [b"journaled %d" % number for number in range(10)]
RULE = Rule("shop", "write", "transactional-id:pay")
SHARED_GROUP = "team/app"
"""A group with such an id is always in the shared table."""


def kafka_producer(address, **settings):
    settings = {name.replace("_", "."): value for name, value in settings.items()}
    return Producer({"bootstrap.servers": address, **settings})


def kafka_consumer(address):
    settings = {"group.id": SHARED_GROUP, "enable.auto.commit": False, "check.crcs": True}
    return closing(Consumer({"bootstrap.servers": address, **settings}))


def write_codecs(client, address):
    for method in METHODS:
        topic = f"kafka-{method}"
        client.create_topic(topic)
        producer = kafka_producer(address, compression_type=method, linger_ms=10_000)
        producer.list_topics(topic, WAIT_S)
        for times_ms in (TIMES_MS[:3], TIMES_MS[3:]):
            for value, time_ms in zip(VALUES, times_ms, strict=True):
                producer.produce(topic, value, b"k", timestamp=time_ms, headers={"trace": b"1"})
            assert producer.flush(WAIT_S) == 0
    for method in METHODS[1:]:
        client.create_topic(f"packed-{method}", config={"compression": method})
        send(client, f"packed-{method}", *VALUES)


def write_remembered_producer(client):
    """The start command has the producer, whose records are deleted."""
    client.create_topic("trimmed")
    send(client, "trimmed", b"deleted")
    client.delete_before("trimmed", 0, 1)


def write_transactions(client, address):
    """Each transaction has a record and an offset of the shared group. The last one stays open."""
    client.create_topic("transfers")
    with kafka_consumer(address) as consumer:
        group = consumer.consumer_group_metadata()

    def begin(producer, value, offset):
        producer.begin_transaction()
        producer.produce("transfers", value)
        offsets = [TopicPartition("kafka-none", 0, offset)]
        producer.send_offsets_to_transaction(offsets, group, WAIT_S)
        assert producer.flush(WAIT_S) == 0

    idle = kafka_producer(address, transactional_id="finished")
    idle.init_transactions(WAIT_S)
    begin(idle, b"deleted", 1)
    idle.commit_transaction(WAIT_S)
    begin(idle, b"committed", 2)
    idle.commit_transaction(WAIT_S)
    begin(idle, b"aborted", 3)
    idle.abort_transaction(WAIT_S)
    busy = kafka_producer(address, transactional_id="unfinished", transaction_timeout_ms=900_000)
    busy.init_transactions(WAIT_S)
    begin(busy, b"open", 4)
    client.delete_before("transfers", 0, 1)


def is_in_bucket(bucket, text):
    while True:
        with suppress(FileNotFoundError):  # the node has just removed an object
            return any(text in path.read_bytes() for path in bucket.rglob("*") if path.is_file())


def write_erased(client, bucket):
    """An erasure in the bucket gives the catalog its next generation."""
    client.create_topic("events", config={"key_index": True, "local_retention_ms": 200})
    with client.event_store("events") as store:
        for stream, text in (("person", "personal"), ("shop", "first"), ("shop", "last")):
            store.append(stream, NewEvent({"text": text}, "noted"))
        wait_for("the upload", lambda: is_in_bucket(bucket, b'"last"'), WAIT_S)
        config = {"cleanup": "scavenge", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 500}
        client.alter_topic("events", config=config)
        store.delete("person")
    wait_for("the erasure", lambda: not is_in_bucket(bucket, b"personal"), WAIT_S)


def write_metadata(client, address):
    client.alter_cluster(expire_groups_after_s=TEN_YEARS_S)
    operator = admin.AdminClient({"bootstrap.servers": address})
    topic = admin.NewTopic("journaled", 2, config={"segment.ms": "3600000"})
    scram = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_256, 4096)
    password = admin.UserScramCredentialUpsertion("shop", scram, b"secret")
    operator.create_topics([topic])["journaled"].result(WAIT_S)
    operator.alter_user_scram_credentials([password])["shop"].result(WAIT_S)
    client.permissions.add(RULE)


def write_journaled(client):
    """The node uses its journal, because two partitions get small batches in turn."""
    with client.producer("journaled") as producer:
        for value in JOURNALED:
            for partition in range(2):
                producer.send(value, partition=partition)


def write_kafka(root: Path) -> None:
    scratch, bucket, address = root.parent / "scratch", root / "bucket", free_address()
    bucket.mkdir(parents=True)
    with running(scratch, bucket, "--kafka", address) as node, Client(node.listen) as client:
        write_metadata(client, address)
        write_erased(client, bucket)
        write_codecs(client, address)
        write_remembered_producer(client)
        write_transactions(client, address)
        write_journaled(client)
        # The files of a paused process are those that a kill would leave.
        node.pause()
        shutil.copytree(node.data, root / "killed", ignore=shutil.ignore_patterns("*-shm"))
        node.resume()
        run_command("cluster", "backup", root / "backups", "--server", node.listen)
    shutil.move(node.data, root / "node")
    shutil.rmtree(scratch)
