"""Corrupted or missing files on one of three nodes, which the node must repair."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import Client
from support.command_line import run, succeed
from support.waiting import wait_for

VALUE = "v" * 16_000
RECORDS = 400


@pytest.mark.slow
def test_a_node_resyncs_a_replica_without_its_vote_while_the_partition_stays_available(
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
    (group / "hard-state").unlink()
    assert run(cluster.servers, "log", "verify", str(group)).returncode == 1

    victim.start()
    victim.wait_serving()
    expected = [f"{number} {VALUE}".encode() for number in range(RECORDS)]
    assert values_in(client, topic) == expected
    wait_for("the quarantine to end", lambda: '"quarantine_cleared"' in victim.output.read_text())
    assert not group.with_name(f"{group.name}.damaged-1").exists()
    assert "Corruption" in [each.name for each in client.cluster_status().problems]
    wait_for("the replica to be complete", lambda: not (group / "recovering").exists())
    with client.producer(topic) as producer:
        producer.send(b"last")
    assert values_in(client, topic) == [*expected, b"last"]
    assert victim.terminate() == 0
    succeed(cluster.servers, "log", "verify", str(group))
    succeed(cluster.servers, "log", "verify", str(victim.data))


@pytest.mark.slow
def test_a_node_repairs_damaged_segments_without_copying_others(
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
    intact = {segment: segment.read_bytes() for segment in segments[:-1]}
    for segment in intact:
        flip_bits(segment)
    victim.start()
    victim.wait_serving()
    wait_for("the repairs", lambda: all(it.read_bytes() == data for it, data in intact.items()))
    assert values_in(client, topic) == [f"{number} {VALUE}".encode() for number in range(RECORDS)]
    assert victim.terminate() == 0
    succeed(cluster.servers, "log", "verify", str(group))
    assert '"damaged_log_set_aside"' not in victim.output.read_text()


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


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_the_first_node_of_a_cluster_that_has_grown_copies_its_metadata_again(tmp_path) -> None:
    nodes: list[NodeProcess] = []
    with ExitStack() as stack:
        for name in "abc":
            joins = ["--join", nodes[0].gossip] if nodes else []
            arguments = ["--bootstrap-expect", "0" if nodes else "1", *joins]
            addresses = {"listen": free_address(), "gossip": free_address()}
            nodes.append(
                node := NodeProcess(name, tmp_path / name, arguments=arguments, **addresses)
            )
            node.start()
            stack.callback(lambda node=node: node.running and node.kill())
            node.wait_serving(60)
            if name == "a":
                succeed([node.listen], "topic", "create", "t")
        first, metadata = nodes[0], nodes[0].data / "groups" / "0"
        client = stack.enter_context(Client(*(node.listen for node in nodes)))
        wait_for("growth", lambda: len(client.describe_topic("t").partitions[0].replicas) == 3, 90)
        for damage in (lambda: (metadata / "hard-state").unlink(), lambda: shutil.rmtree(metadata)):
            wait_for("three voters", lambda: client.can_stop(first.name).can_stop, 60)
            assert first.terminate() == 0
            damage()
            first.start()
            first.wait_serving(90)
            assert "only_copy_damaged" not in first.output.read_text()
