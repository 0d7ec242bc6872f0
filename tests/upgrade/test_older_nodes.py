"""A client refuses the nodes before release 0.8 (docs/design/compatibility.md)."""

from contextlib import contextmanager
from dataclasses import asdict

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client, NodeTooOld, TopicConfig
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.releases import level_text
from upgrade.release import RELEASE_0_8, RELEASES, accepting_older_nodes, environment_of

pytestmark = pytest.mark.slow


@contextmanager
def running(directory, commit):
    node = NodeProcess("node", directory, listen=free_address(), gossip=free_address())
    node.start(environment_of(commit))
    try:
        node.wait_serving()
        yield node
    finally:
        node.terminate()


CALLS = [
    lambda client: client.create_topic("compacted", cleanup="compact"),
    lambda client: client.alter_topic("t", config={"key_index": True}),
    lambda client: client.alter_cluster(metadata_voters=3),
    lambda client: client.list_topics(deleted=True),
    lambda client: client.cluster_status(),
    lambda client: client.append_at("t", 0, 0, [b""]),
    lambda client: client.producer("t").send(b""),
    lambda client: list(client.consumer("t", follow=False, contains="x")),
    lambda client: client.table("table").put("k", b""),
    lambda client: client.event_store("s").append("a", NewEvent(1, "e")),
]


@pytest.mark.parametrize("release", [(0, 1), (0, 2), (0, 3), (0, 7)], ids=level_text)
def test_the_first_call_of_a_client_is_refused_and_changes_nothing(tmp_path, capsys, release):
    with running(tmp_path, RELEASES[release]) as node, Client(node.listen) as observer:
        refusal = f"{node.listen} runs release {level_text(release)}, but this client needs"
        with accepting_older_nodes():
            topic = observer.create_topic("t")
        for call in CALLS:
            with Client(node.listen) as client, pytest.raises(NodeTooOld, match=refusal):
                call(client)
        assert run(["cluster", "status", "--server", node.listen]) == 1
        assert refusal in capsys.readouterr().err
        with accepting_older_nodes():
            assert [(it.name, it.config) for it in observer.list_topics()] == [("t", topic.config)]
            assert observer.offsets("t")[0].end == 0


def test_a_node_of_release_0_8_takes_all_these_calls_and_all_settings(tmp_path):
    with running(tmp_path, RELEASE_0_8) as node, Client(node.listen) as client:
        client.create_topic("t", config=asdict(TopicConfig()))
        for call in CALLS:
            call(client)
