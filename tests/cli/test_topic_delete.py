"""``topic delete`` says whether, until when and how the topic can be brought back."""

import json
import re

import pytest

from cli.runner import invoke
from quorumlog.cli.output import local_time
from quorumlog.client.reports.topic_deletion import TopicDeletion
from quorumlog.errors import Unavailable
from support.coordinators import on_nodes
from support.hooked_cluster import HookedCluster


@pytest.fixture
def keeping():
    """A cluster that keeps deleted topics, with the topic ``t``."""
    cluster = HookedCluster()
    assert invoke(cluster, "cluster", "settings", "--keep-deleted-s", "60").code == 0
    cluster.add_topic("t")
    return cluster


def delete(cluster, *arguments):
    outcome = invoke(cluster, "topic", "delete", *arguments, "--json")
    assert outcome.code == 0, outcome.err
    return json.loads(outcome.out)


def follow(cluster, advice):
    """Run the command that ``advice`` names."""
    return invoke(cluster, *re.search(r"`quorumlog (.*?)`", advice)[1].split())


def test_a_kept_topic_comes_back_with_the_command_that_is_printed(keeping):
    first, note = invoke(keeping, "topic", "delete", "t").out.splitlines()
    (kept,) = keeping.metadata.deleted_topics()
    assert first == "topic t is deleted"
    assert f"until {local_time(kept.kept_until_ms)}" in note
    assert "a disk that fills up may purge it earlier" in note
    assert follow(keeping, note).code == 0
    assert "t" in keeping.topics

    document = delete(keeping, "t")
    (kept,) = keeping.metadata.deleted_topics()
    assert (document["is_kept"], document["kept_until_ms"]) == (True, kept.kept_until_ms)


@on_nodes(3)
async def test_a_table_is_not_kept(cluster, client):
    await client.alter_cluster(keep_deleted_s=60)
    for force in (False, True):
        name = f"forced-{force}"
        await client.table(name).put("colour", b"red")
        deletion = TopicDeletion(name, await client._delete_topic(name, force=force))
        assert deletion.document(local_time) == {
            "deleted": name,
            "is_kept": False,
            "kept_until_ms": None,
            "note": "it cannot be brought back, except from a backup: tables are not kept",
        }
    assert await client.list_topics(deleted=True) == []


def test_a_cluster_that_keeps_nothing_says_how_to_change_that():
    cluster = HookedCluster()
    cluster.add_topic("first")
    cluster.add_topic("second")
    document = delete(cluster, "first")
    assert (document["is_kept"], "keep_deleted_s is 0" in document["note"]) == (False, True)
    assert follow(cluster, document["note"]).code == 0
    assert delete(cluster, "second")["is_kept"] is True


def test_a_full_disk_of_the_topic_is_named_and_nothing_is_promised(keeping):
    keeping.node("node2:7400").host.space.reserve.is_low = True
    document = delete(keeping, "t")
    assert document["is_kept"] is None
    assert "may be purged at once, because the disk of node2 is full" in document["note"]


def test_a_full_disk_does_not_threaten_a_topic_with_object_storage(keeping):
    keeping.add_topic("tiered", local_retention_bytes=1 << 20)
    keeping.node("node2:7400").host.space.reserve.is_low = True
    document = delete(keeping, "tiered")
    assert (document["is_kept"], "disk" in document["note"]) == (True, False)


def test_a_name_that_is_not_text_is_refused(keeping):
    outcome = invoke(keeping, "topic", "delete", "t\udcff", "--json")
    assert json.loads(outcome.err)["error"] == "INVALID_ARGUMENT"


def test_nothing_is_promised_after_a_lost_response(keeping):
    keeping.fail("DeleteTopic", Unavailable("the connection was closed"), is_done=True)
    document = delete(keeping, "t")
    assert (document["is_kept"], document["kept_until_ms"]) == (None, None)
    assert "t" in follow(keeping, document["note"]).out.split()
