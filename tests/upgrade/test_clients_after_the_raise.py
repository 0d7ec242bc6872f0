"""The programs of earlier releases get the right result from this one, or a refusal."""

import json

import pytest

from quorumlog import Client
from quorumlog.cli.main import run
from quorumlog.protocol.releases import level_text
from upgrade.make_losses import TOPICS, lost_ranges
from upgrade.make_storage import send
from upgrade.opening import running_node, values
from upgrade.release import RELEASES, extract_data
from upgrade.test_way_back import run_with

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

at_level_0_6 = pytest.mark.parametrize(
    "earlier", [each for each in RELEASES if each >= (0, 6)], ids=level_text
)


@pytest.fixture
def address(tmp_path):
    """A node at the newest level, with lost offsets and loss guards, also in a deleted topic."""
    extract_data("0.6", tmp_path / "data")
    with running_node(tmp_path / "data/losses/stopped") as address, Client(address) as client:
        client.alter_cluster(keep_deleted_s=3600)
        client.create_topic("deleted", config={"loss_guard": True})
        send(client, "deleted", b"kept")
        client.delete_topic("deleted")
        yield address


def command(commit, address, *arguments):
    return run_with(commit, "-m", "quorumlog", *arguments, "--server", address)


def succeed(commit, address, *arguments):
    done = command(commit, address, *arguments)
    assert done.returncode == 0, done.stderr


def contents(client):
    client.undelete_topic("deleted")
    topics = {each.name: (each.config, values(client, each.name)) for each in client.list_topics()}
    return topics, lost_ranges(client)


@at_level_0_6
def test_the_cluster_backup_of_a_release_has_what_it_does_not_know(address, tmp_path, earlier):
    with Client(address) as client:
        for value in (b"in the first backup", b"in the second"):
            send(client, "guarded", value)
            succeed(RELEASES[earlier], address, "cluster", "backup", tmp_path / "b", "--keep", "1d")
        expected = contents(client)
    assert run(["cluster", "restore", str(tmp_path / "b"), str(tmp_path / "restored")]) == 0
    with running_node(tmp_path / "restored") as restored, Client(restored) as client:
        assert contents(client) == expected
        assert client.describe_topic("guarded").config.loss_guard


@at_level_0_6
def test_a_release_continues_its_backups_and_restores_an_earlier_topic(tmp_path, earlier):
    commit, backups = RELEASES[earlier], tmp_path / "backups"
    with running_node(tmp_path / "node") as address, Client(address) as client:
        client.create_topic("t")
        send(client, "t", b"before")
        succeed(commit, address, "cluster", "backup", backups)
        send(client, "t", b"after")
        succeed(commit, address, "topic", "restore", "t", backups, "--as", "old")
        succeed(commit, address, "cluster", "backup", backups)
        succeed(None, address, "topic", "restore", "t", backups, "--as", "new")
        assert values(client, "old") == [b"before"]
        assert values(client, "new") == [b"before", b"after"]


@pytest.mark.parametrize("earlier", [(0, 3), (0, 4), (0, 5)], ids=level_text)
def test_a_release_of_a_lower_level_refuses_to_take_a_cluster_backup(address, tmp_path, earlier):
    refused = command(RELEASES[earlier], address, "cluster", "backup", tmp_path / "backups")
    assert refused.returncode
    assert "this release" in refused.stderr


READ = """
import json, sys, quorumlog

with quorumlog.Client(sys.argv[1]) as client:
    for name in "cluster_status plan_balance list_groups whoami".split():
        if hasattr(client, name):
            getattr(client, name)()
    client.alter_topic("guarded", retention_bytes=2**40)
    try:
        with client.producer("guarded", fencing_token=1) as producer:
            producer.send(b"refused")
    except quorumlog.QuorumlogError as error:
        assert "loss" in str(error), error
    found = {}
    for topic in client.list_topics():
        client.describe_topic(topic.name)
        assert not client.checkpoints(topic.name)
        with client.consumer(topic.name, start="earliest", follow=False) as consumer:
            found[topic.name] = [record.value.decode() for record in consumer]
print(json.dumps(found))
"""


@pytest.mark.parametrize("earlier", RELEASES, ids=level_text)
def test_a_client_reads_all_topics_and_keeps_the_guard(address, earlier):
    done = run_with(RELEASES[earlier], "-c", READ, address)
    assert done.returncode == 0, done.stderr
    expected = {topic: ["before", "after"] for topic in TOPICS} | {"trimmed": ["after"]}
    assert json.loads(done.stdout.splitlines()[-1]) == expected
