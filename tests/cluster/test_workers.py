"""Nodes with several workers, as real processes."""

import json
import os
import signal
import socket
import urllib.request
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess, Place, free_address
from quorumlog import Client
from quorumlog.backups import back_up_node, restore_node, restore_partition
from quorumlog.errors import Unavailable
from quorumlog.protocol.workers import machine_of, machines_of
from support.certificates import Issuer, environment_of
from support.command_line import run, succeed
from support.scrapes import Scrape
from support.small_disks import mounted
from support.waiting import wait_for

PARTITIONS = 4
VALUES = [b"%d" % number for number in range(40)]


@pytest.fixture
def machine(tmp_path):
    node = NodeProcess("a", tmp_path / "a", listen=free_address(2), gossip=free_address(2))
    yield node
    if node.running:
        node.kill()


def start(node, workers=None, **settings):
    node.start(settings | ({"QUORUMLOG_WORKERS": str(workers)} if workers else {}))
    node.wait_serving(60)


def events(node, name):
    lines = (json.loads(it) for it in node.output.read_text().splitlines() if it.startswith("{"))
    return [each for each in lines if each["event"] == name]


def pids(node):
    """That of the newest process of each worker."""
    return {each["worker"]: each["pid"] for each in events(node, "worker_started")}


def is_gone(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    return True


def fill(client, topic="t"):
    client.create_topic(topic, partitions=PARTITIONS)
    with client.producer(topic) as producer:
        for number, value in enumerate(VALUES):
            producer.send(value, partition=number % PARTITIONS)


def has_all_values(client, topic="t"):
    with client.consumer(topic, follow=False) as consumer:
        return sorted(record.value for record in consumer) == sorted(VALUES)


def replicas(client, topic="t"):
    return [each.replicas for each in client.describe_topic(topic).partitions]


def get(address, path):
    with urllib.request.urlopen(f"http://{address}{path}", timeout=20) as response:
        return response.read().decode()


@pytest.mark.slow
def test_two_workers_are_one_node_and_one_that_is_killed_returns(machine, tmp_path):
    http = free_address()
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
        Client(machine.listen) as client,
    ):
        systemd.bind(address := f"\0quorumlog-test-{os.getpid()}")
        systemd.settimeout(30)
        start(machine, 2, QUORUMLOG_HTTP=http, NOTIFY_SOCKET=f"@{address[1:]}")
        while systemd.recv(100) != b"READY=1\nSTATUS=serving":
            pass
        fill(client)
        assert sorted(Counter(replicas(client)).values()) == [2, 2]
        (node,) = client.cluster_status().nodes
        assert (node.name, node.replicas) == ("a", PARTITIONS)
        assert [each.name for each in node.workers] == ["a+0", "a+1"]
        host, _, port = machine.listen.rpartition(":")
        assert node.workers[1].address == f"{host}:{int(port) + 2}"
        assert "2/2" in succeed([machine.listen], "cluster", "status")
        assert "a+1" in succeed([machine.listen], "cluster", "status", "--workers")
        assert len(json.loads(get(http, "/v1/cluster"))["nodes"]) == 1

        scrape = Scrape(get(http, "/metrics"))
        assert scrape.by("worker", "worker_up") == {"0": 1, "1": 1}
        assert scrape("topic_appended_records_total", topic="t", worker="1") == len(VALUES) / 2
        assert (scrape("node_ready"), scrape("cluster_nodes")) == (1, 1)

        for number in (1, 0):
            before = pids(machine)
            os.kill(before[number], signal.SIGKILL)
            wait_for("the restart", lambda: pids(machine)[number] != before[number])  # noqa: B023
            machine.wait_serving(60)
            assert has_all_values(client)
            assert pids(machine)[1 - number] == before[1 - number]

    assert back_up_node(machine.data, tmp_path / "backup").partitions == PARTITIONS
    assert back_up_node(machine.data, tmp_path / "backup").partitions == PARTITIONS
    machine.kill()
    wait_for("the end of the workers", lambda: all(map(is_gone, pids(machine).values())))

    for number in range(PARTITIONS):
        copied = restore_partition(tmp_path / "backup", f"t/{number}", tmp_path / f"log-{number}")
        assert copied.end_offset == len(VALUES) / PARTITIONS
    machine.data = tmp_path / "restored"
    assert restore_node([tmp_path / "backup"], machine.data).is_consistent
    start(machine)
    with Client(machine.listen) as client:
        assert has_all_values(client)


@pytest.mark.slow
def test_a_topic_that_is_created_while_workers_start_is_spread_over_them(machine):
    for topic, workers in ("new-node", 2), ("more-workers", 3):
        machine.start({"QUORUMLOG_WORKERS": str(workers)})
        with Client(machine.listen) as client:
            wait_for("worker 0", lambda: has_node(client), 60)
            client.create_topic(topic, partitions=12)
            # At once on an idle machine, and otherwise long before the usual balancing.
            wait_for("the spread", lambda: is_spread(client, topic, workers), 20)  # noqa: B023
        assert machine.terminate(60) == 0


def is_spread(client, topic, workers):
    return len({nodes[0] for nodes in replicas(client, topic)}) == workers


def has_node(client):
    with suppress(Unavailable):
        return client.cluster_status().nodes


@pytest.mark.slow
def test_a_node_gets_more_workers_and_fewer_without_losing_a_record(machine):
    with Client(machine.listen) as client:
        start(machine)
        fill(client)
        assert machine.terminate() == 0

        start(machine, 2)
        succeed([machine.listen], "cluster", "move", "t", "0", "--to", "a+1", "--wait", "30")
        client.assign_replicas("t", 0, ["a"])
        assert replicas(client)[0] != replicas(client)[1]
        fill(client, "deleted")
        client.delete_topic("deleted")
        assert machine.terminate() == 0
        assert all(map(is_gone, pids(machine).values()))

        start(machine, 1)
        wait_for("the move", lambda: len(set(replicas(client))) == 1)
        # The worker has stayed for the deleted topic, which then moves too.
        client.undelete_topic("deleted")
        wait_for("the removal", lambda: not any((machine.data / "workers").iterdir()), 60)
        assert has_all_values(client)
        assert has_all_values(client, "deleted")
        assert [each.workers for each in client.cluster_status().nodes] == [()]
        assert not events(machine, "worker_ended")


def waiting_moves(client):
    problems = client.cluster_status().problems
    return [each.message for each in problems if each.name == "MovesWait"]


@pytest.mark.slow
def test_fewer_workers_wait_for_room_and_the_former_number_takes_the_change_back(machine, tmp_path):
    server = [machine.listen]
    with mounted(tmp_path / "a", 32), Client(machine.listen) as client:
        start(machine, 2)
        client.create_topic("big", segment_bytes=1 << 20)
        succeed(server, "cluster", "move", "big", "0", "--to", "a+1", "--wait", "60")
        before = replicas(client, "big")
        with client.producer("big") as producer:
            producer.send_many([bytes(100_000)] * 160)
        assert (
            "big/0 cannot move" in run(server, "cluster", "move", "big", "0", "--to", "a+0").stderr
        )
        assert machine.terminate() == 0

        start(machine, 1)
        wait_for("the problem", lambda: waiting_moves(client))
        assert "the move of big/0 waits, because it needs 15." in waiting_moves(client)[0]
        fill(client)
        assert "the former --workers" in run(server, "cluster", "cancel-moves", "big").stderr
        assert machine.terminate() == 0

        start(machine, 2)
        wait_for(
            "the end of the move", lambda: not client.describe_topic("big").partitions[0].wanted
        )
        wait_for("the end of the problem", lambda: not waiting_moves(client))
        assert replicas(client, "big") == before
        assert has_all_values(client)


@pytest.mark.slow
def test_a_backup_does_not_miss_a_partition_that_has_moved_between_workers(machine, tmp_path):
    start(machine, 2)
    succeed([machine.listen], "topic", "create", "t")
    for worker in ("a+0", "a+1", "a+0"):
        succeed([machine.listen], "cluster", "move", "t", "0", "--to", worker, "--wait", "60")
    groups = machine.data / "workers/1/groups"
    wait_for("the removal of the replica", lambda: any(groups.glob("*/recovering")))
    assert back_up_node(machine.data, tmp_path / "backup").skipped == ()


@pytest.mark.slow
def test_three_machines_with_two_workers_survive_the_loss_of_one_and_recover_from_two(tmp_path):
    places = [Place(free_address(2), free_address(2)) for _ in range(3)]
    with LocalCluster(tmp_path, environment={"QUORUMLOG_WORKERS": "2"}, places=places) as cluster:
        first, second, third = cluster.nodes
        with Client(*cluster.servers) as client:
            fill(client)
            placed = replicas(client)
            assert {len(machines_of(each)) for each in placed} == {3}
            assert len({node for each in placed for node in each}) == 6
            assert [each.role for each in client.cluster_status().nodes] == ["voter"] * 3
            refused = run(cluster.servers, "cluster", "move", "t", "0", "--to", "node-1,node-1+1")
            assert "each named once" in refused.stderr
            wait_for("replicas in sync", lambda: client.can_stop("node-3").can_stop)

            third.kill()
            assert has_all_values(client)
            wait_for("the loss", lambda: client.can_stop("node-2").obstacle_count == PARTITIONS + 1)
            own = next(it.id for it in client.cluster_status().nodes if it.name == "node-1")
            assert all(own in map(machine_of, each) for each in replicas(client))
        second.kill()
        assert first.terminate() == 0
        succeed([], "cluster", "recover", "--data-dir", str(first.data), "--yes")
        assert not [
            it for it in first.data.iterdir() if it.name.startswith(("workers", "groups.b"))
        ]
        start(first)
        with Client(first.listen) as client:
            assert has_all_values(client)


@pytest.mark.slow
def test_workers_share_a_certificate_and_a_kafka_address_and_one_that_hangs_is_replaced(
    machine, tmp_path
):
    kafka = pytest.importorskip("confluent_kafka")
    issuer, address = Issuer(tmp_path / "certificates"), free_address(2)
    tls = issuer.issue("a", "127.0.0.1")
    start(machine, 2, **environment_of(tls), QUORUMLOG_KAFKA=address, WATCHDOG_USEC="4000000")
    files = {
        "ssl.ca.location": tls.ca,
        "ssl.certificate.location": tls.cert,
        "ssl.key.location": tls.key,
    }
    producer = kafka.Producer({"bootstrap.servers": address, "security.protocol": "ssl", **files})
    with Client(machine.listen, tls=tls) as client:
        client.create_topic("t", partitions=PARTITIONS)
        for number, value in enumerate(VALUES):
            producer.produce("t", value, partition=number % PARTITIONS)
        assert producer.flush(30) == 0
        assert len(producer.list_topics("t", timeout=30).brokers) == 2

        os.kill(pids(machine)[1], signal.SIGSTOP)
        wait_for("the watchdog", lambda: events(machine, "worker_hangs"))
        assert has_all_values(client)


@pytest.mark.slow
def test_the_node_ends_with_the_error_of_its_first_worker(machine):
    machine.start({"QUORUMLOG_WORKERS": "2", "QUORUMLOG_KEYS": str(machine.data / "missing")})
    assert machine.wait(60) == 2
    assert "missing" in machine.last_output()
