"""Real nodes with small disks, and a real S3 server that fails."""

import random
from contextlib import ExitStack

import obstore
import pytest

from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import Client
from quorumlog.errors import QuorumlogError
from support.command_line import succeed
from support.s3_server import running_s3
from support.small_disks import mounted
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

DISK_MIB = 32
RECORD_BYTES = 32 * 1024
BATCH = 8
FILL = random.Random(0).randbytes(RECORD_BYTES - 16)


def value_of(offset):
    return b"secret%10d" % offset + FILL


def test_a_topic_of_ten_times_the_disks_is_replayed_whole(tmp_path):
    succeed([], "log", "new-key", str(keys := tmp_path / "keys.toml"))
    with ExitStack() as stack:
        s3 = stack.enter_context(running_s3())
        proxy, url = stack.enter_context(s3.proxy()), s3.new_url()
        settings = s3.environment(proxy.port) | {
            "QUORUMLOG_OBJECT_STORAGE": url,
            "QUORUMLOG_OBJECT_CACHE_BYTES": str(16 << 20),
            "QUORUMLOG_RETENTION_INTERVAL_MS": "300",
            "QUORUMLOG_KEYS": str(keys),
        }
        cluster = LocalCluster(tmp_path, 3, settings)
        for node in cluster.nodes:
            stack.enter_context(mounted(node.data, DISK_MIB))
        servers = stack.enter_context(cluster).servers
        client = stack.enter_context(Client(*servers))
        succeed(servers, "topic", "create", "t", "--local-retention-bytes", str(4 << 20))
        end = 0

        def produce(mib, timeout_s=120.0):
            nonlocal end
            with client.producer("t", delivery_timeout_s=timeout_s) as producer:
                for _ in range((mib << 20) // (BATCH * RECORD_BYTES)):
                    producer.send_many([value_of(end + at) for at in range(BATCH)])
                    end += BATCH

        proxy.fault = lambda *_: 503
        produce(12, timeout_s=10.0)
        with pytest.raises(QuorumlogError, match="disk"):
            produce(DISK_MIB, timeout_s=3.0)
        wait_for(
            "the problem",
            lambda: "object storage has failed" in str(client.cluster_status().problems),
            60,
        )

        rng = random.Random(1)
        proxy.fault = lambda *_: rng.choice((None,) * 12 + (503, "lose", "close"))
        proxy.delay_s = 0.01
        wait_for("space", lambda: "is full" not in str(client.cluster_status().problems), 90)
        end = client.offset("t", 0, "latest")
        produce(5 * DISK_MIB)
        leader = client.describe_topic("t").partitions[0].leader
        victim = cluster.node_at(
            next(each.address for each in client.cluster_status().nodes if each.id == leader)
        )
        victim.kill()
        victim.start()
        produce(5 * DISK_MIB)

        with client.consumer("t", follow=False) as consumer:
            assert sum(record.value == value_of(record.offset) for record in consumer) == end
        store = s3.store(url)
        names = [each["path"] for page in obstore.list(store) for each in page]
        assert b"secret" not in bytes(obstore.get(store, names[0]).bytes())

        succeed(servers, "topic", "delete", "t")
        succeed(servers, "topic", "purge", "t", "--yes")
        wait_for(
            "an empty bucket",
            lambda: sum(map(len, obstore.list(store))) <= len(cluster.nodes) + 1,
            90,
        )


def test_a_job_in_a_bucket_that_is_away_does_not_block_the_others(tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    settings = {"QUORUMLOG_OBJECT_STORAGE": str(bucket), "QUORUMLOG_RETENTION_INTERVAL_MS": "100"}
    with LocalCluster(tmp_path, 1, settings) as cluster, Client(*cluster.servers) as client:
        client.create_topic("t", 1)
        with client.producer("t") as producer, client.queue("t", group="g") as queue:
            producer.send(b"old")
            queue.get(timeout_s=30).release(delay_s=1)
            queue.close()
            client.alter_topic("t", config={"local_retention_ms": 200})
            output = cluster.nodes[0].output
            wait_for("the upload", lambda: "records_uploaded" in output.read_text())
            client.alter_topic("t", config={"local_retention_ms": -1})
            cluster.nodes[0].terminate()
            bucket.rename(tmp_path / "away")
            cluster.start()
            with client.queue("t", group="g") as later:
                producer.send(b"new")
                job = later.get(timeout_s=30)
                assert job.value == b"new"
                job.accept()
                wait_for("an attempt to read", lambda: "queue_not_read" in output.read_text())
                (tmp_path / "away").rename(bucket)
                job = later.get(timeout_s=30)
                assert (job.value, job.attempt) == (b"old", 2)
                job.accept()


def test_a_restored_cluster_reads_the_old_objects_and_leaves_them(tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    settings = {"QUORUMLOG_OBJECT_STORAGE": str(bucket), "QUORUMLOG_RETENTION_INTERVAL_MS": "100"}

    def objects():
        return {path for path in bucket.rglob("*-*-*") if path.is_file()}

    def append(client, values):
        with client.producer("t") as producer:
            producer.send_many([(b"key", each) for each in values])
        end = client.offset("t", 0, "latest")
        wait_for("the upload", lambda: any(f"-{end}-" in each.name for each in objects()))

    with LocalCluster(tmp_path, 1, settings) as old, Client(*old.servers) as client:
        client.create_topic("t", 1, config={"local_retention_ms": 200, "key_index": True})
        append(client, [b"0", b"1"])
        append(client, [b"2"])
        succeed(
            old.servers,
            "backup",
            str(old.nodes[0].data),
            "--allow-missing",
            backup := str(tmp_path / "backup"),
        )
        append(client, [b"lost"])
        of_old = objects()
        stored = sum(each.stat().st_size for each in of_old)
        wait_for("the size", lambda: client.list_topics(usage=True)[0].object_bytes == stored)
        assert "in bucket" in succeed(old.servers, "topic", "list")
    succeed([], "restore", backup, str(tmp_path / "new/data"), "--object-storage", str(bucket))
    node = NodeProcess(
        "new", tmp_path / "new", listen=free_address(), gossip=free_address(), environment=settings
    )
    node.start()
    try:
        node.wait_serving()
        with Client(node.listen) as client:
            append(client, [b"3", b"4"])
            found = [(each.version, each.value) for each in client.read_key("t", b"key")]
            assert found == [(number, b"%d" % number) for number in range(5)]
            client.delete_before("t", 0, 5)
            wait_for("the removal", lambda: objects() == of_old)
    finally:
        node.kill()
