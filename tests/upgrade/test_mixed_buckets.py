"""Nodes of this release and of earlier ones use the same bucket."""

from contextlib import ExitStack, suppress

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client, OutcomeUnknown
from quorumlog.eventstore import NewEvent
from quorumlog.server.tiering.erasure_checkpoint import Checkpoint, Origin, checkpoint_name
from support.command_line import run
from support.waiting import wait_for
from upgrade.release import RELEASE_0_3, RELEASE_0_7, environment_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

_BUCKET = "QUORUMLOG_OBJECT_STORAGE"


def test_a_node_that_is_upgraded_with_another_bucket_is_a_problem(tmp_path):
    right, wrong = tmp_path / "right", tmp_path / "wrong"
    right.mkdir()
    wrong.mkdir()
    settings = {_BUCKET: str(right), "QUORUMLOG_RETENTION_INTERVAL_MS": "100"}
    cluster = LocalCluster(tmp_path, 3, settings)
    with ExitStack() as stack:
        for node in cluster.nodes:
            node.start(environment_of(RELEASE_0_3))
            stack.callback(node.kill)
        for node in cluster.nodes:
            node.wait_serving(90)
        client, upgraded = stack.enter_context(Client(*cluster.servers)), cluster.nodes[0]
        client.create_topic("t", 1, config={"local_retention_ms": 200})

        def upload(value):
            with client.producer("t") as producer:
                name = f"*-*-{producer.send(value).offset + 1}-????????"
            wait_for("the upload", lambda: any(right.rglob(name)), 60)

        def upgrade(bucket):
            assert upgraded.terminate(60) == 0
            upgraded.start({_BUCKET: str(bucket)})
            upgraded.wait_serving(90)

        def is_wrong():
            return "WrongBucket" in {each.name for each in client.cluster_status().problems}

        upload(b"old")
        upgrade(wrong)
        wait_for("the problem", is_wrong, 60)
        upgrade(right)
        client.transfer_leadership("t", 0, node_id_of(client, upgraded))
        upload(b"new")
        assert not is_wrong()
        assert not any(wrong.rglob("*-*-*-*"))
        assert run([upgraded.listen], "cluster", "check-objects").returncode == 0


def node_id_of(client, process):
    return next(node.id for node in client.cluster_status().nodes if node.address == process.listen)


def test_a_rolling_upgrade_during_uploads_leaves_no_problem_with_the_bucket(tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    settings = {_BUCKET: str(bucket), "QUORUMLOG_RETENTION_INTERVAL_MS": "100"}
    cluster = LocalCluster(tmp_path, 3, settings)
    with ExitStack() as stack:
        for node in cluster.nodes:
            node.start(environment_of(RELEASE_0_3))
            stack.callback(node.kill)
        for node in cluster.nodes:
            node.wait_serving(90)
        client = stack.enter_context(Client(*cluster.servers))
        client.create_topic("t", 3, config={"local_retention_ms": 200})

        def write_until(what, condition):
            def has_happened():
                # A producer may be forgotten when its batches have left the disks.
                with suppress(OutcomeUnknown), client.producer("t") as producer:
                    for partition in range(3):
                        producer.send(b"value", partition=partition)
                return condition()

            wait_for(what, has_happened, 90)

        def count_objects():
            return sum(1 for _ in bucket.rglob("*-*-*-????????"))

        for node in cluster.nodes:
            write_until("the replicas", lambda name=node.name: client.can_stop(name).can_stop)
            assert node.terminate(60) == 0
            node.start()
            write_until(
                "the start", lambda: not client.cluster_status().partitions_under_replicated
            )
            node.wait_serving(90)
            before = count_objects()
            write_until("uploads", lambda before=before: count_objects() >= before + 3)
        lasting = {"ObjectStorageFails", "CleaningFails", "MetricsIncomplete", "Corruption"}
        assert [each for each in client.cluster_status().problems if each.name in lasting] == []


def test_release_0_7_erases_beside_a_checkpoint_and_removes_it_with_the_topic(tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    settings = {_BUCKET: str(bucket), "QUORUMLOG_RETENTION_INTERVAL_MS": "100"}
    (node,) = LocalCluster(tmp_path, 1, settings).nodes
    with ExitStack() as stack:
        node.start(environment_of(RELEASE_0_7))
        stack.callback(node.kill)
        node.wait_serving(90)
        client = stack.enter_context(Client(node.listen))
        config = {"key_index": True, "cleanup": "scavenge", "local_retention_ms": 200}
        config |= {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
        client.create_topic("t", 1, config=config)
        store = client.event_store("t")

        def objects_with(text):
            with suppress(FileNotFoundError):  # removed meanwhile
                return [
                    it for it in bucket.rglob("*-*-*") if it.is_file() and text in it.read_bytes()
                ]

        def append_until(what, condition):
            wait_for(what, lambda: store.append("kept", NewEvent("x", "added")) and condition(), 90)

        store.append("gone", NewEvent("secret", "added"))
        append_until("the upload", lambda: objects_with(b"secret"))
        folder = next(bucket.rglob("*-*-*-????????")).parent.parent  # above the object's page
        checkpoint = bucket / checkpoint_name(str(folder.relative_to(bucket)))
        checkpoint.write_bytes(Checkpoint(Origin(0, 0, 0, 0), 1, 1, range(0), b"").encode(None))

        store.delete("gone")
        append_until("the erasure", lambda: objects_with(b"secret") == [])
        assert run([node.listen], "cluster", "check-objects").returncode == 0
        lasting = {"ObjectStorageFails", "CleaningFails", "Corruption"}
        assert [each for each in client.cluster_status().problems if each.name in lasting] == []

        assert checkpoint.exists()
        client.delete_topic("t")
        client.purge_topic("t")
        wait_for("the removal", lambda: not checkpoint.exists(), 90)
