"""Corrupted or missing files on one of three nodes, which the node must repair."""

import shutil
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from support.command_line import run, succeed
from support.waiting import wait_for

VALUE = "v" * 16_000
RECORDS = 400


@pytest.mark.slow
def test_a_node_resyncs_a_damaged_replica_while_the_partition_stays_available(
    cluster: LocalCluster, client: Client
) -> None:
    topic = "damaged"
    client.create_topic(topic, partitions=1, replicas=3, segment_bytes=1 << 20)
    with client.producer(topic) as producer:
        for number in range(RECORDS):
            producer.send(f"{number} {VALUE}".encode())
    victim = cluster.nodes[1]
    assert victim.terminate() == 0
    group = largest_group(victim.data)
    segments = sorted(group.glob("*.log"))
    assert len(segments) > 3
    for segment in segments[:-1]:
        flip_bits(segment)
    assert run(cluster.servers, "log", "verify", str(group)).returncode == 1

    victim.start()
    victim.wait_serving()
    expected = [f"{number} {VALUE}".encode() for number in range(RECORDS)]
    assert values_in(client, topic) == expected
    # The scrubber finds the damage, or the first read of the damaged data.
    quarantined = group.with_name(f"{group.name}.damaged-1")
    wait_for("the damaged log to be quarantined", quarantined.exists)
    wait_for("the replica to be complete", lambda: not (group / "recovering").exists())
    with client.producer(topic) as producer:
        producer.send(b"last")
    assert values_in(client, topic) == [*expected, b"last"]
    assert victim.terminate() == 0
    succeed(cluster.servers, "log", "verify", str(group))
    # Without its path, verify does not check the quarantined copy.
    succeed(cluster.servers, "log", "verify", str(victim.data))


@pytest.mark.slow
def test_a_node_repairs_a_damaged_segment_without_copying_others(
    cluster: LocalCluster, client: Client
) -> None:
    topic = "repaired"
    client.create_topic(topic, partitions=1, replicas=3, segment_bytes=1 << 20)
    with client.producer(topic) as producer:
        for number in range(RECORDS):
            producer.send(f"{number} {VALUE}".encode())
    victim = cluster.nodes[2]
    assert victim.terminate() == 0
    group = largest_group(victim.data)
    segments = sorted(group.glob("*.log"))
    flip_bits(segments[1])
    victim.start()
    victim.wait_serving()
    kept = group / f"{segments[1].name}.damaged-1"
    wait_for("the damaged segment to be repaired", kept.exists)
    assert values_in(client, topic) == [f"{number} {VALUE}".encode() for number in range(RECORDS)]
    assert victim.terminate() == 0
    succeed(cluster.servers, "log", "verify", str(group))
    assert not group.with_name(f"{group.name}.damaged-1").exists()
    assert not (group / "recovering").exists()


@pytest.mark.slow
def test_a_node_restores_a_replica_whose_directory_is_missing(
    cluster: LocalCluster, client: Client
) -> None:
    topic = "gone"
    client.create_topic(topic, partitions=1, replicas=3)
    expected = [f"{number} {VALUE}".encode() for number in range(50)]
    with client.producer(topic) as producer:
        for value in expected:
            producer.send(value)
    victim = cluster.nodes[1]
    assert victim.terminate() == 0
    group = largest_group(victim.data)
    shutil.rmtree(group)
    victim.start()
    victim.wait_serving()
    wait_for(
        "the loss to be noticed", lambda: '"missing_log_replaced"' in victim.output.read_text()
    )
    wait_for("the replica to be complete", lambda: not (group / "recovering").exists())
    assert values_in(client, topic) == expected
    assert victim.terminate() == 0
    succeed(cluster.servers, "log", "verify", str(group))
    assert sum(path.stat().st_size for path in group.glob("*.log")) > 50 * len(VALUE)


def values_in(client: Client, topic: str) -> list[bytes | None]:
    (offsets,) = client.offsets(topic).values()
    with client.consumer(topic, start="earliest") as consumer:
        return [record.value for _, record in zip(range(offsets.end), consumer, strict=False)]


def largest_group(data_dir: Path) -> Path:
    groups = [each for each in (data_dir / "groups").iterdir() if each.name != "0"]
    return max(groups, key=lambda each: sum(path.stat().st_size for path in each.glob("*.log")))


def flip_bits(segment: Path) -> None:
    middle = segment.stat().st_size // 2
    with segment.open("r+b") as file:
        file.seek(middle)
        (byte,) = file.read(1)
        file.seek(middle)
        file.write(bytes((byte ^ 0x10,)))
