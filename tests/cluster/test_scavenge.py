"""``quorumlog topic scavenge`` on real nodes, whose files are then searched."""

import json
from contextlib import suppress
from threading import Event, Thread

import pytest

import quorumlog
from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog.errors import TimedOut
from quorumlog.eventstore import NewEvent
from support.command_line import run, succeed, succeed_json

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

STORE = {"key_index": True, "cleanup": "scavenge"}


def files_with(directory, text):
    found = []
    for path in directory.rglob("*"):
        with suppress(OSError):  # a directory, or a file that was just removed
            if text in path.read_bytes():
                found.append(path)
    return found


def test_deleted_events_leave_the_segments_and_the_journals_of_busy_nodes(tmp_path):
    stop = Event()
    with LocalCluster(tmp_path) as cluster, Client(*cluster.servers) as client:
        client.create_topic("s", config=STORE)
        client.create_topic("busy", 8)
        store = client.event_store("s")

        def keep_journals_in_use():
            with client.producer("busy") as producer:
                while not stop.is_set():
                    for partition in range(8):
                        producer.send(b"other work", partition=partition)
                    store.append("other", NewEvent("other work", "noted"))
                    producer.flush()

        writer = Thread(target=keep_journals_in_use)
        writer.start()
        try:
            while not any("journal" in str(path) for path in files_with(tmp_path, b"secret")):
                assert writer.is_alive()
                store.append("gone", NewEvent("secret", "noted"))
            store.delete("gone")
            assert "is scavenged" in succeed(cluster.servers, "topic", "scavenge", "s")
            assert files_with(tmp_path, b"secret") == []
        finally:
            stop.set()
            writer.join()
        versions = [event.version for event in store.load("other")]
        assert versions == list(range(len(versions)))


def test_a_missing_replica_is_named_and_the_next_leader_completes_the_work(tmp_path):
    with LocalCluster(tmp_path) as cluster, Client(*cluster.servers) as client:
        client.create_topic("s", config=STORE)
        store = client.event_store("s")
        store.append("cut", NewEvent("secret", "noted"), NewEvent("kept", "noted"))
        store.truncate("cut", 1)
        store.append("other", NewEvent("later", "noted"))
        addresses = {node.id: node.address for node in client.cluster_status().nodes}
        leader = cluster.node_at(addresses[client.describe_topic("s").partitions[0].leader])
        absent, other = (node for node in cluster.nodes if node is not leader)
        absent.terminate()
        servers = [leader.listen, other.listen]
        result = run(servers, "topic", "scavenge", "s", "--json", "--timeout", "4")
        report = json.loads(result.stdout)
        assert (result.returncode, report["is_complete"]) == (1, False)
        assert report["partitions"][0]["missing"] == [absent.name]
        holders = {path.relative_to(tmp_path).parts[0] for path in files_with(tmp_path, b"secret")}
        assert holders <= {absent.name}
        with pytest.raises(TimedOut, match=rf"{absent.name} \(no response\)"):
            client.scavenge_topic("s", timeout_s=2)

        leader.kill()
        absent.start()
        leader.start()
        client.scavenge_topic("s")
        assert files_with(tmp_path, b"secret") == []
        assert [event.data for event in store.read_all()] == ["kept", "later"]


def test_the_command_scavenges_a_directory_that_no_program_has_open(tmp_path):
    address = f"file:{tmp_path}"
    with quorumlog.connect(f"{address}?exclusive=1") as client:
        store = client.event_store("s")
        store.append("gone", NewEvent("secret", "noted"))
        store.delete("gone")
    refused = run([address], "topic", "scavenge", "s")
    assert refused.returncode != 0
    assert "quorumlog topic alter s --cleanup scavenge" in refused.stderr
    succeed([address], "topic", "alter", "s", "--cleanup", "scavenge")
    report = succeed_json([address], "topic", "scavenge", "s")
    assert (report["is_complete"], report["partitions"][0]["before_offset"]) == (True, 2)
    assert run([], "log", "verify", str(tmp_path)).returncode == 0
    assert files_with(tmp_path, b"secret") == []
