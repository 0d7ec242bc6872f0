"""A client does not let an older node ignore what it asks for (docs/design/compatibility.md)."""

from contextlib import contextmanager
from dataclasses import asdict

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import (
    Client,
    NodeTooOld,
    RecordData,
    TopicConfig,
)
from quorumlog._released import older_nodes
from quorumlog.cli.main import run
from quorumlog.client.consuming import topic_finder
from quorumlog.client.routing.one_cluster import OneCluster
from quorumlog.eventstore import NewEvent
from upgrade.release import (
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_5,
    RELEASE_0_6,
    environment_of,
)

pytestmark = pytest.mark.slow


@contextmanager
def running(directory, commit=None, listen=None):
    listen = listen or free_address()
    node = NodeProcess("node", directory, listen=listen, gossip=free_address())
    node.start(environment_of(commit))
    try:
        node.wait_serving()
        yield node
    finally:
        node.terminate()


def entered(manager):
    with manager:
        pass


def test_a_node_of_release_0_3_gets_all_settings_but_no_compression(tmp_path):
    with running(tmp_path, RELEASE_0_3) as node, Client(node.listen) as client:
        client.create_topic("t", config=TopicConfig(retention_ms=1000))
        assert client.alter_topic("t", config=TopicConfig()).config == TopicConfig()
        with pytest.raises(NodeTooOld, match="`compression`"):
            client.alter_topic("t", config={"compression": "lz4"})
        client.append_at("t", 0, 0, [b"x"])
        assert client.fetch("t", 0)[0].values() == [b"x"]


def test_a_node_of_release_0_5_ignores_seen_offsets_and_gets_no_loss_guard(tmp_path):
    with running(tmp_path, RELEASE_0_5) as node, Client(node.listen) as client:
        client.create_topic("t", config=asdict(TopicConfig()))
        with pytest.raises(NodeTooOld, match="`loss_guard`"):
            client.alter_topic("t", config={"loss_guard": True})
        store = client.event_store("s")
        store.append("a", NewEvent(1, "e"))
        store.append("a", NewEvent(1, "e"), expected=0)
        assert len(store.load("a")) == 2


def test_postponed_jobs_wait_with_release_0_6_which_ignores_their_delay(tmp_path):
    def postpone(queue, value, delay_s):
        job = queue.get(30)
        assert (job.value, job.attempt) == (value, 1)
        job.retry_later(delay_s)

    listen = free_address()
    with running(tmp_path, RELEASE_0_6, listen), Client(listen) as client:
        client.create_topic("t")
        with client.producer("t") as producer:
            producer.send_many([(b"a", b"a"), (b"b", b"b")])
        with client.queue("t", "q", max_attempts=1) as queue:
            postpone(queue, b"a", 3600)
            postpone(queue, b"b", 0.01)
            postpone(queue, b"b", 3600)
    # The close has given both back. This release stores the delay, and the earlier one reads it.
    for commit, value in ((None, b"a"), (RELEASE_0_6, b"b")):
        with (
            running(tmp_path, commit, listen),
            Client(listen) as client,
            client.queue("t", "q", max_attempts=1) as queue,
        ):
            postpone(queue, value, 3600)


def test_a_node_of_release_0_1_is_left_as_it_was(tmp_path, capsys):
    with running(tmp_path, RELEASE_0_1) as node, Client(node.listen) as client:
        client.create_topic("plain", config=TopicConfig(retention_ms=1000))
        client.alter_topic("plain", config=TopicConfig())
        client.alter_cluster(metadata_voters=0)
        before = [(each.name, each.config) for each in client.list_topics()]
        calls = [
            ("`table`", lambda: entered(client.lock("l"))),
            ("`table`", lambda: client.table("t").put("k", b"")),
            ("`table`", lambda: entered(client.consumer(["plain"], group="g"))),
            ("`table`", lambda: client.append_once("plain", {"id": b""}, window_s=60)),
            ("`key_index`", lambda: client.event_store("s").append("a", NewEvent(1, "e"))),
            ("`key_index`", lambda: client.alter_topic("plain", config={"key_index": True})),
            ("`cleanup`", lambda: client.create_topic("c", cleanup="compact")),
            ("`cleanup`", lambda: client.alter_topic("plain", retention_ms=5, cleanup="compact")),
            ("`metadata_voters`", lambda: client.alter_cluster(metadata_voters=3)),
            ("Tables/GetStream", lambda: client.table("plain").get("k")),
            ("Log/AppendKeyed", lambda: client.append_keyed("plain", [RecordData(b"", b"k")])),
            ("Admin/CanStop", lambda: client.can_stop("node")),
            ("Permissions/WhoAmI", client.whoami),
            (
                "Log/SetFencedCheckpoint",
                lambda: client.commit_checkpoint("plain", "c", {0: 0}, fencing_token=1),
            ),
        ]
        for feature, call in calls:
            with pytest.raises(NodeTooOld, match=f"{feature} needs release 0.2 .* {node.listen} "):
                call()
        for command in ("create keyed --key-index on", "alter plain --key-index on"):
            assert run(["topic", *command.split(), "--server", node.listen]) == 1
            assert "runs release 0.1: upgrade" in capsys.readouterr().err
        assert [(each.name, each.config) for each in client.list_topics()] == before
        assert client.offsets("plain")[0].end == 0


def test_a_node_that_goes_back_between_two_calls_is_asked_again(tmp_path):
    listen = free_address()
    with Client(listen) as client:
        with running(tmp_path / "new", listen=listen):
            client.create_topic("first", cleanup="compact")
        with running(tmp_path / "old", RELEASE_0_1, listen):
            with pytest.raises(NodeTooOld):
                client.create_topic("second", cleanup="compact")
            assert client.list_topics() == []


def test_an_attempt_at_an_older_node_is_repeated_at_a_newer_one(tmp_path, monkeypatch):
    """The nodes are two clusters, to show which one got the call. A client would refuse that."""

    async def no_answers(*_):
        return {}

    monkeypatch.setattr(OneCluster, "_survey", no_answers)
    with (
        running(tmp_path / "old", RELEASE_0_1) as old,
        running(tmp_path / "new", RELEASE_0_2) as new,
        Client(old.listen, new.listen) as client,
        Client(old.listen) as of_old,
    ):
        assert client.create_topic("keyed", config={"key_index": True}).config.key_index
        assert of_old.list_topics() == []


def test_a_field_of_this_release_is_not_sent_to_release_0_2(tmp_path, monkeypatch):
    """No field needs that yet, so the test treats `force` as one."""
    monkeypatch.setitem(older_nodes.FIELDS, "quorumlog.v1.DeleteTopicRequest.force", (0, 3))
    with running(tmp_path, RELEASE_0_2) as node, Client(node.listen) as client:
        client.create_topic("t")
        with pytest.raises(NodeTooOld, match=r"`force` needs release 0\.3 .* runs release 0\.2"):
            client.delete_topic("t", force=True)
    with running(tmp_path) as node, Client(node.listen) as client:
        client.delete_topic("t", force=True)


def test_filters_work_with_release_0_2_which_opens_a_directory_with_time_indexes(tmp_path):
    with running(tmp_path, RELEASE_0_2) as node, Client(node.listen) as client:
        client.create_topic("t")
    for number, commit in enumerate([None, RELEASE_0_2, None]):
        with running(tmp_path, commit, node.listen) as node, Client(node.listen) as client:
            records = [RecordData(b"v", timestamp=time) for time in (number, 9)]
            client.append_at("t", 0, 2 * number, records)
            with client.consumer("t", follow=False, since=1, before=9) as consumer:
                assert [each.offset for each in consumer] == [2, 4][:number]
                assert consumer.position(0) == 2 * number + 2
        assert list(tmp_path.rglob("*.times"))


def test_a_node_of_release_0_2_serves_a_group_with_a_prefix(tmp_path, monkeypatch):
    monkeypatch.setattr(topic_finder, "SEARCH_S", 0.1)
    with running(tmp_path, RELEASE_0_2) as node, Client(node.listen) as client:
        with client.consumer("in.*", group="g", start="latest", auto_commit_s=5) as consumer:
            for topic in ("in.a", "in.b", "in.a"):
                client.create_topic(topic)
                with client.producer(topic) as producer:
                    producer.send(b"")
                assert consumer.next_batch(30).topic == topic
                client.delete_topic(topic)
        client.group("g").delete()
