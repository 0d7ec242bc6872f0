"""Real nodes erase a stream from the objects that release 0.3 wrote to a real S3 server."""

from contextlib import contextmanager

import obstore
import pytest
from obstore.exceptions import NotFoundError

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client
from quorumlog.eventstore import NewEvent
from support.command_line import environment_for, succeed
from support.forked_command import run_forked
from support.s3_server import running_s3
from support.waiting import wait_for
from upgrade.release import RELEASE_0_3, accepting_older_nodes, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

SCAVENGE = {"cleanup": "scavenge", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 500}


@contextmanager
def client_of(node, release=None):
    node.start(environment_of(release))
    try:
        node.wait_serving(90)
        with Client(node.listen) as client:
            yield client
    finally:
        node.terminate(90)


def test_the_command_waits_until_the_bucket_has_no_deleted_event(tmp_path):
    with running_s3() as s3:
        url = s3.new_url()
        bucket = s3.store(url)
        settings = s3.environment() | {"QUORUMLOG_OBJECT_STORAGE": url}
        addresses = {"listen": free_address(), "gossip": free_address()}
        node = NodeProcess("a", tmp_path, environment=settings, **addresses)

        def stored():
            names = [each["path"] for page in obstore.list(bucket) for each in page]
            return b"".join(bytes(obstore.get(bucket, each).bytes()) for each in names)

        with client_of(node) as client:
            limits = {"segment_bytes": 1 << 20, "local_retention_bytes": 1 << 20}
            client.create_topic("s", config={"key_index": True, "cleanup": "scavenge", **limits})
            store = client.event_store("s")
            store.append("gone", NewEvent("secret", "noted"))
            for _ in range(12):
                store.append("kept", NewEvent("x" * 300_000, "noted"))
            wait_for("the upload", lambda: b"secret" in stored(), 90)
            store.delete("gone")
            succeed([node.listen], "topic", "scavenge", "s")
            assert b"secret" not in stored()
            assert len(store.load("kept")) == 12


def test_a_stream_is_erased_and_a_node_restored_from_an_earlier_backup_has_the_others(tmp_path):
    with running_s3() as s3:
        url = s3.new_url()
        bucket = s3.store(url)
        settings = s3.environment() | {
            "QUORUMLOG_OBJECT_STORAGE": url,
            "QUORUMLOG_RETENTION_INTERVAL_MS": "100",
        }

        def node_in(name):
            addresses = {"listen": free_address(), "gossip": free_address()}
            return NodeProcess(name, tmp_path / name, environment=settings, **addresses)

        def objects_with(text):
            names = [each["path"] for page in obstore.list(bucket) for each in page]
            try:
                return {each for each in names if text in bytes(obstore.get(bucket, each).bytes())}
            except (FileNotFoundError, NotFoundError):
                return objects_with(text)  # a node has just removed it

        def texts(client, stream):
            return [each.data["text"] for each in client.event_store("events").read(stream)]

        def stuck(client):
            problems = client.cluster_status().problems
            return [each.message for each in problems if each.name == "ErasureStuck"]

        node, backup = node_in("old"), str(tmp_path / "backup")
        with accepting_older_nodes(), client_of(node, RELEASE_0_3) as client:
            client.create_topic("events", config={"key_index": True, "local_retention_ms": 200})
            store = client.event_store("events")
            for stream, text in (("person", "personal"), ("shop", "first"), ("shop", "last")):
                store.append(stream, NewEvent({"text": text}, "noted"))
            wait_for("the upload", lambda: client.list_topics(usage=True)[0].object_bytes, 60)
            wait_for("all objects", lambda: objects_with(b"personal") and objects_with(b'"last"'))
            # Release 0.3 accepts this, and erases nothing.
            client.alter_topic("events", config=SCAVENGE | {"local_retention_ms": -1})
        succeed([], "backup", str(node.data), backup, "--allow-missing")

        with client_of(node) as client:
            client.event_store("events").delete("person")
            wait_for("the erasure", lambda: not objects_with(b"personal"), 60)
            wait_for("the end of the problem", lambda: not stuck(client), 60)
            assert texts(client, "shop") == ["first", "last"]
            of_old = objects_with(b"first")

        restored = node_in("new")
        arguments = "restore", backup, str(restored.data)
        result = run_forked(arguments, environment_for([]) | settings, timeout_s=60)
        assert result.returncode == 0, result.stderr
        with client_of(restored) as client:
            assert texts(client, "shop") == ["first", "last"]
            client.event_store("events").delete("shop")
            wait_for("the problem", lambda: stuck(client), 60)
            folder = min(of_old).rsplit("/", 2)[0]
            assert f"the folder {folder} of an earlier cluster" in stuck(client)[0]
            wait_for("the erasure", lambda: objects_with(b"first") == of_old, 60)
