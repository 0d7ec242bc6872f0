"""Nodes of this release and of the last one use the same bucket."""

from contextlib import ExitStack, suppress

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client, OutcomeUnknown
from support.command_line import run
from support.waiting import wait_for
from upgrade.release import RELEASE_0_8, environment_of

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
            node.start(environment_of(RELEASE_0_8))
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
            node.start(environment_of(RELEASE_0_8))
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
