"""Nodes with a full disk."""

import asyncio
import contextlib
import errno
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import Client
from quorumlog.errors import QuorumlogError
from support.faults.traffic import Traffic
from support.small_disks import mounted
from support.waiting import until, wait_for

_DISK_MIB = 24
_RECORDS_MEANWHILE = 20_000
_RECORD = bytes(256 * 1024)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """The directory of a cluster's first node, on a small file system."""
    disk = tmp_path / "node-1"
    with mounted(disk, _DISK_MIB):
        yield disk


@pytest.mark.slow
def test_a_node_with_a_full_disk_refuses_records_until_there_is_space(
    small_disk: Path,
) -> None:
    ballast = small_disk / "ballast"
    node = NodeProcess("full", small_disk, listen=free_address(), gossip=free_address())
    try:
        node.start()
        node.wait_serving()
        with Client(node.listen) as client:
            client.create_topic("full", partitions=1)
            with ballast.open("wb") as file:
                file.write(bytes(8 << 20))
            acknowledged = 0
            refusal = None
            with client.producer("full", delivery_timeout_s=2.0) as producer:
                while refusal is None:
                    try:
                        producer.send(_RECORD)
                        acknowledged += 1
                    except QuorumlogError as error:
                        refusal = error
                    assert acknowledged * len(_RECORD) < _DISK_MIB << 20
            assert acknowledged > 0
            assert node.running, node.last_output()

            ballast.unlink()

            def send() -> bool:
                with client.producer("full", delivery_timeout_s=5.0) as producer:
                    try:
                        producer.send(b"again")
                    except QuorumlogError:
                        return False
                return True

            wait_for("a record after there was space", send)
            with client.consumer("full", start="earliest", follow=False) as consumer:
                values = [record.value for record in consumer]
            assert values.count(b"again") == 1
            assert values.count(_RECORD) in (acknowledged, acknowledged + 1)
    finally:
        if node.running:
            node.kill()


def fill_up(path: Path) -> None:
    """Fill the file system with the file ``path``."""
    with path.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(4096))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise


@pytest.mark.slow
async def test_a_cluster_continues_if_the_disk_of_one_node_is_full(
    small_disk: Path,
) -> None:
    ballast = small_disk / "ballast"
    with LocalCluster(small_disk.parent) as cluster:
        traffic = Traffic(cluster.servers, random.Random(1))

        async def fill() -> None:
            await asyncio.sleep(0.5)
            fill_up(ballast)
            before = sum(traffic.acknowledged)
            await until(lambda: sum(traffic.acknowledged) >= before + _RECORDS_MEANWHILE, 20)
            ballast.unlink()

        await traffic.run(fill)
        assert all(node.running for node in cluster.nodes)
        assert '"disk_has_space_again"' in cluster.nodes[0].output.read_text()


@pytest.mark.slow
def test_retention_and_trimming_free_full_disks_after_a_restart(tmp_path: Path) -> None:
    with contextlib.ExitStack() as disks:
        data = [tmp_path / f"node-{number}" / "data" for number in (1, 2, 3)]
        for directory in data:
            disks.enter_context(mounted(directory, _DISK_MIB))
        with LocalCluster(tmp_path) as cluster, Client(*cluster.servers) as client:
            client.create_topic("other", partitions=1, replicas=3)
            client.create_topic(
                "t",
                partitions=1,
                replicas=3,
                retention_bytes=_DISK_MIB << 18,
                segment_bytes=1 << 20,
            )
            # The records need three times the space of the disks, and arrive faster than retention
            # checks them.
            count = 3 * (_DISK_MIB << 20) // len(_RECORD)
            with client.producer("t", delivery_timeout_s=60) as producer:
                for _ in range(count):
                    producer.send(_RECORD)
            assert client.offset("t", 0, "latest") == count

            for directory in data:
                fill_up(directory / "ballast")
            for node in cluster.nodes:
                node.kill()
            cluster.start()

            # The disks stay full. Partitions and the metadata still elect leaders, which free
            # space.
            assert client.delete_before("t", 0, count) == count
            client.delete_topic("other")
            with client.producer("t", delivery_timeout_s=60) as producer:
                producer.send(b"after")
            with client.consumer("t", start=count, follow=False) as consumer:
                assert [record.value for record in consumer] == [b"after"]


@pytest.mark.slow
def test_a_full_disk_costs_only_the_largest_deleted_topic(small_disk: Path) -> None:
    node = NodeProcess("full", small_disk, listen=free_address(), gossip=free_address())
    try:
        node.start()
        node.wait_serving()
        with Client(node.listen) as client:
            for name, records in (("older", 1), ("large", 48), ("newer", 1), ("live", 48)):
                client.create_topic(name)
                with client.producer(name, delivery_timeout_s=30.0) as producer:
                    for _ in range(records):
                        producer.send(_RECORD)
                if name != "live":
                    client.delete_topic(name)
            assert [each.name for each in client.list_topics(deleted=True)] == ["newer", "older"]
    finally:
        node.kill()
