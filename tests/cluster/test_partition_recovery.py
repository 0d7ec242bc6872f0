"""The recovery of partitions with real processes: workers, and an old replica of release 0.4."""

from contextlib import ExitStack

import pytest

from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import Client
from quorumlog.protocol.workers import machine_of
from support.command_line import run, succeed
from support.kafka_readers import read_to_end
from support.waiting import wait_for
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 90


def start(stack, cluster, *settings):
    for node, own in zip(cluster.nodes, settings, strict=True):
        node.start(own)
        stack.callback(lambda node=node: node.running and node.kill())
    for node in cluster.nodes:
        node.wait_serving(WAIT_S)
    return stack.enter_context(Client(*cluster.servers, request_timeout_s=60))


def move(client, partition, nodes):
    client.assign_replicas("t", partition, nodes)
    wait_for(
        "the move", lambda: not client.describe_topic("t").partitions[partition].wanted, WAIT_S
    )


def replicas(client, partition=0):
    return client.describe_topic("t").partitions[partition].replicas


def send(client, value, partition=0):
    with client.producer("t") as producer:
        producer.send(value, partition=partition)


def values(client):
    with client.consumer("t", follow=False) as consumer:
        return sorted(record.value for record in consumer)


def read_with_kafka(address):
    return [message.value() for message in read_to_end(address, "t", [0], "read_committed")]


def recover(servers, count, *flags):
    """Until gossip has noticed the failure, the command asks to be run again."""
    command = ("cluster", "recover-partitions", *flags)
    wait_for(
        "the plan",
        lambda: run(servers, *command, "--dry-run").stdout.count(": continues") == count,
        WAIT_S,
    )
    assert f"recovered {count} partition" in succeed(servers, *command, "--yes")


def test_partitions_continue_on_the_workers_that_have_their_copies(tmp_path):
    places = [Place(free_address(2), free_address(2)) for _ in range(3)]
    cluster = LocalCluster(tmp_path, 3, {"QUORUMLOG_WORKERS": "2"}, places)
    with ExitStack() as stack:
        client = start(stack, cluster, {}, {}, {})
        client.create_topic("t", 2, replicas=3)
        move(client, 0, ["node-3", "node-1"])
        move(client, 1, ["node-3+1", "node-1+1"])
        for partition in range(2):
            send(client, b"before", partition)
        cluster.nodes[2].kill()
        recover(cluster.servers[:2], 2)
        for partition in range(2):
            send(client, b"after", partition)
        cluster.nodes[2].start()
        wait_for(
            "three replicas", lambda: all(len(replicas(client, n)) == 3 for n in range(2)), 180
        )
        assert all(len(set(map(machine_of, replicas(client, n)))) == 3 for n in range(2))
        wait_for("the copies", lambda: client.can_stop("node-1").can_stop, WAIT_S)
        cluster.nodes[0].kill()
        assert values(client) == [b"after", b"after", b"before", b"before"]


def test_a_node_of_release_0_8_returns_with_an_old_replica_and_gets_the_new_log(tmp_path):
    cluster, old = LocalCluster(tmp_path, 3), environment_of(RELEASE_0_8)
    with ExitStack() as stack:
        kafka = free_address()
        client = start(stack, cluster, {"QUORUMLOG_KAFKA": kafka}, {}, old)
        client.create_topic("t", 1, replicas=3, config={"fsync": "interval"})
        move(client, 0, ["node-3", "node-1"])
        send(client, b"before")
        cluster.nodes[2].kill()
        recover(cluster.servers[:2], 1)
        assert read_with_kafka(kafka) == [b"before"]
        send(client, b"after")
        assert read_with_kafka(kafka) == [b"before", b"after"]
        cluster.nodes[2].start(old)
        wait_for("three replicas", lambda: len(replicas(client)) == 3, 180)
        move(client, 0, ["node-3"])
        send(client, b"last")
        assert values(client) == [b"after", b"before", b"last"]
