"""Writes what release 0.3 added to the stored data. ``make_data.py`` calls it.

``facts.json`` has the values that the release has chosen at random.
"""

import json
import os
import shutil
import subprocess
import sys
import uuid
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import kafka

import quorumlog
from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client, RecordData
from quorumlog.protocol.shared_directory import is_served
from support.waiting import wait_for
from upgrade.make_layers import PAID, TYPES

SEGMENT_BYTES = 64 * 1024
EVENT_TIME_MS = 1_700_000_000_000
UPLOADED = 66
"""Each of the first clicks fills an object. A page of the catalog lists 64 objects."""
CLICKS = [(b"%d" % number).ljust(SEGMENT_BYTES if number < UPLOADED else 0) for number in range(80)]
ORDERS = [b"tea", b"rice", b"salt"]
PAYMENTS = 20


@dataclass
class Account:
    """Snapshots are dropped if this class changes in any way, so leave it as it is."""

    payments: int = 0
    folded_by: str = ""

    def apply(self, event):
        self.payments += 1
        # It shows whether a state comes from the snapshot.
        self.folded_by = self.folded_by or uuid.uuid4().hex


def run_command(*arguments, **environment):
    command = [sys.executable, "-m", "quorumlog", *map(str, arguments)]
    subprocess.run(command, env=os.environ | environment, check=True, capture_output=True)


@contextmanager
def running(directory, bucket, *arguments):
    """A node whose data is in ``directory/data``. It has ports for two workers."""
    addresses = {"listen": free_address(2), "gossip": free_address(2)}
    node = NodeProcess("a", directory, arguments=tuple(map(str, arguments)), **addresses)
    node.start({"QUORUMLOG_OBJECT_STORAGE": str(bucket), "QUORUMLOG_RETENTION_INTERVAL_MS": "100"})
    try:
        node.wait_serving(90)
        yield node
    finally:
        assert node.terminate(90) == 0, node.last_output(20)


def send(client, topic, *values):
    with client.producer(topic) as producer:
        for value in values:
            producer.send(value)


def wait_for_objects(bucket, count):
    wait_for(f"{count} objects", lambda: len(list(bucket.glob("*/*/*/*-*"))) >= count, 90)


def write_account(store):
    """Return the mark of the state in the snapshot."""
    store.append("account-1", *[PAID] * PAYMENTS)
    accounts = store.aggregates(Account, Account.apply, version=1, snapshot_every=16)
    return accounts.load("account-1").state.folded_by


def write_uploaded(client, bucket):
    """Most records are in the bucket. The others have a time index."""
    config = {"local_retention_bytes": SEGMENT_BYTES, "segment_bytes": SEGMENT_BYTES}
    client.create_topic("clicks", config=config)
    for number, value in enumerate(CLICKS):
        client.append_at("clicks", 0, number, [RecordData(value, timestamp=EVENT_TIME_MS + number)])
        wait_for_objects(bucket, min(number, UPLOADED - 1))
    wait_for("the catalog", lambda: list(bucket.rglob("catalog")))
    with client.consumer("clicks", follow=False, since=EVENT_TIME_MS + 70) as consumer:
        assert len(list(consumer)) == 10


def write_expired(client, kafka_address):
    """Retention removes all records of two idempotent producers."""
    client.create_topic("expired", retention_ms=2000)
    send(client, "expired", b"native")
    with closing(kafka.KafkaProducer(bootstrap_servers=kafka_address)) as producer:
        assert producer.config["enable_idempotence"]
        for _ in range(2):
            producer.send("expired", b"kafka").get(30)
    wait_for("retention", lambda: client.offsets("expired")[0].start == 3, 90)


def write_changelog(client):
    """The last record is a tombstone. Release 0.3 compacts it away, and later releases keep it."""
    config = {
        "cleanup": "compact",
        "min_compaction_lag_ms": 0,
        "max_compaction_lag_ms": 100,
        "tombstone_retention_ms": 0,
    }
    client.create_topic("changelog", config=config)
    with client.producer("changelog") as producer:
        for key, value in ((b"a", b"1"), (b"a", b"2"), (b"b", b"3"), (b"b", None)):
            producer.send(value, key=key)

    def offsets():
        with client.consumer("changelog", start="earliest", follow=False) as consumer:
            return [record.offset for record in consumer]

    kept = [1] if quorumlog.__version__.startswith("0.3.") else [1, 3]
    wait_for("compaction", lambda: offsets() == kept, 90)


def write_orders(client):
    client.create_topic("orders", config={"protected": True})
    send(client, "orders", *ORDERS)


@contextmanager
def member_of_kafka_group(kafka_address):
    """It has committed the first record of ``orders``."""
    options = {"group_id": "billing", "auto_offset_reset": "earliest", "enable_auto_commit": False}
    with closing(
        kafka.KafkaConsumer("orders", bootstrap_servers=kafka_address, **options)
    ) as member:
        next(member)
        member.commit({kafka.TopicPartition("orders", 0): kafka.OffsetAndMetadata(1, "note", -1)})
        yield


def write_metadata(client):
    client.set_quota("principal:shop", partitions=5)
    client.alter_cluster(keep_deleted_s=365 * 86_400)
    client.create_topic("deleted")
    client.delete_topic("deleted")


def write_node(root, scratch):
    """Return the facts of the node."""
    (root / "bucket").mkdir()
    kafka_address = free_address()
    with (
        running(scratch, root / "bucket", "--kafka", kafka_address) as node,
        Client(node.listen) as client,
    ):
        write_uploaded(client, root / "bucket")
        # The second backup uses objects of this one.
        run_command("cluster", "backup", root / "backups", "--server", node.listen)
        write_orders(client)
        write_expired(client, kafka_address)
        write_changelog(client)
        write_metadata(client)
        with client.event_store("accounts", types=TYPES) as store:
            folded_by = write_account(store)
        with member_of_kafka_group(kafka_address):
            run_command("cluster", "backup", root / "backups", "--server", node.listen)
            # The copy is like a disk after a crash: all acknowledged records are synced.
            shutil.copytree(node.data, root / "killed", ignore=shutil.ignore_patterns("*-shm"))
    shutil.move(node.data, root / "node")
    return {"node": folded_by}


def write_workers(root, scratch):
    """An encrypted node with two workers, between which a trimmed partition has moved."""
    keys, bucket = root / "keys.toml", root / "encrypted-bucket"
    bucket.mkdir()
    run_command("log", "new-key", keys)
    with (
        running(scratch, bucket, "--workers", 2, "--keys", keys) as node,
        Client(node.listen) as client,
    ):
        client.create_topic("spread", partitions=2, config={"local_retention_ms": 100})
        with client.producer("spread") as producer:
            for partition in range(2):
                producer.send(b"%d" % partition, partition=partition)
        wait_for_objects(bucket, 2)
        client.create_topic("moved", retention_ms=100)
        send(client, "moved", b"deleted")
        wait_for("retention", lambda: client.offsets("moved")[0].start == 1, 90)
        client.alter_topic("moved", retention_ms=-1)
        send(client, "moved", b"kept")
        move_to_other_worker(client, "moved")
    shutil.move(node.data, root / "workers")


def move_to_other_worker(client, topic):
    def replicas():
        return client.describe_topic(topic).partitions[0].replicas

    workers = {each.replicas[0] for each in client.describe_topic("spread").partitions}
    (other,) = workers - set(replicas())
    client.assign_replicas(topic, 0, [other])
    wait_for("the move", lambda: replicas() == (other,), 90)


def write_shared_directory(directory):
    with quorumlog.connect(f"file:{directory}") as client:
        write_orders(client)
    wait_for("the end of its process", lambda: not is_served(str(directory)))


def write_storage(root: Path) -> None:
    root.mkdir()
    scratch = root.parent / "scratch"
    facts = write_node(root, scratch / "node")
    write_workers(root, scratch / "workers")
    shutil.rmtree(scratch)
    write_shared_directory(root / "shared")
    with quorumlog.open_event_store(root / "store", types=TYPES) as store:
        facts["store"] = write_account(store)
    context = ("context", "add", "local", "--server", "127.0.0.1:7400")
    run_command(*context, XDG_CONFIG_HOME=str(root / "config"))
    (root / "facts.json").write_text(json.dumps(facts))
