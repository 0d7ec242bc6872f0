"""Creating and changing topics, bringing them back, their usage, and the matches of a search."""

import re
from dataclasses import fields

import pytest
from playwright.sync_api import expect

from quorumlog import Rule, UnsafeChange
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.testing import Cluster
from support.permissions import token_settings


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Other modules count the topics of the shared cluster."""
    with Cluster(1, http="auto", **token_settings(tmp_path_factory.mktemp("keys"))) as started:
        yield started


@pytest.fixture(scope="module")
def client(cluster):
    return cluster.client()


def test_a_topic_is_created_after_its_mistakes_are_corrected(console, client):
    console.open("topics")
    console.button("Create…").click()
    expect(console.field("Name")).to_be_focused()
    console.page.keyboard.type("..\n")
    assert "a-z" in console.field("Name").evaluate("it => it.validationMessage")
    console.field("Name").fill("invoices")
    console.field("partitions").fill("4")
    console.field("retention_ms").fill("0")
    console.button("Create").click()
    expect(console.alert).to_contain_text("retention_ms must be")
    console.field("retention_ms").fill("172800000")
    expect(console.dialog).to_contain_text("2 d")
    console.field("retention_bytes").fill(str(2**63 - 1))
    console.text("More settings").click()
    console.field("key_index").select_option("true")
    for each in fields(TopicConfig):
        expect(console.field(each.name)).to_have_count(int(each.name != "table"))
    for scheme in ("light", "dark"):
        console.page.emulate_media(color_scheme=scheme)
        assert console.accessibility_violations() == []
    console.field("Name").press("Enter")
    expect(console.text("4 partitions")).to_be_visible()
    expect(console.dialog).to_be_hidden()
    expected = TopicConfig(retention_ms=172_800_000, retention_bytes=2**63 - 1, key_index=True)
    assert client.describe_topic("invoices").config == expected


def test_a_change_warns_and_keeps_the_changes_of_others(console, client):
    client.create_topic("visits")
    console.open("topics/visits/settings")
    console.button("Change…").click()
    client.alter_topic("visits", config={"retention_records": 77})
    console.field("partitions").fill("2")
    console.field("retention_ms").fill("60000")
    expect(console.dialog).to_contain_text("Most keys move")
    expect(console.dialog).to_contain_text("deleted permanently")
    console.button("Save").click()
    expect(console.text("2 partitions")).to_be_visible()
    expected = TopicConfig(retention_ms=60_000, retention_records=77)
    assert client.describe_topic("visits").config == expected


def test_an_unsafe_change_needs_consent_for_exactly_that_change(console, client):
    client.create_topic("keyed", config={"key_index": True})
    console.open("topics/keyed/settings")
    console.button("Change…").click()
    force = console.page.get_by_role("checkbox")
    for partitions in ("2", "3"):
        console.field("partitions").fill(partitions)
        expect(force).to_be_hidden()
        console.button("Save").click()
        expect(console.alert).to_contain_text("has a key index")
        force.check()
    assert len(client.describe_topic("keyed").partitions) == 1
    console.button("Save").click()
    expect(console.text("3 partitions")).to_be_visible()


def test_a_topic_is_protected_and_released(console, client):
    console.open("topics")
    console.button("Create…").click()
    console.field("Name").fill("ledger")
    console.text("More settings").click()
    console.field("protected").select_option("true")
    console.button("Create").click()
    console.button("Change…").click()
    with pytest.raises(UnsafeChange, match="protected"):
        client.delete_topic("ledger")
    console.text("More settings").click()
    expect(console.field("protected")).to_have_value("true")
    console.field("protected").select_option("false")
    console.button("Save").click()
    expect(console.dialog).to_be_hidden()
    client.delete_topic("ledger")
    client.purge_topic("ledger")


def test_the_chosen_one_of_two_deleted_topics_is_brought_back(console, client):
    ids = []
    for value in (b"first", b"second"):
        ids.append(client.create_topic("mistake").id)
        with client.producer("mistake") as producer:
            producer.send(value)
        client.delete_topic("mistake")
    client.create_topic("mistake")
    console.open("topics?kind=deleted")
    expect(console.rows("Deleted topics")).to_have_count(2)
    console.rows("Deleted topics").filter(has_text=ids[0]).get_by_role("button").click()
    assert console.accessibility_violations() == []
    console.button("Bring back").click()
    expect(console.alert).to_contain_text("already exists")
    console.field("Name").fill("rescued")
    console.field("Name").press("Enter")
    expect(console.rows("Records")).to_contain_text("first")
    assert [each.id for each in client.list_topics(deleted=True)] == ids[1:]


def test_traffic_appears_for_its_topic_and_its_node(console, client):
    client.create_topic("busy")
    with client.producer("busy") as producer:
        producer.send_many([bytes(1000)] * 500)
    client.commit_checkpoint("busy", "export", {0: 100})
    has_traffic = re.compile(r"peak [\d.]+ KiB")
    console.open("topics/busy/usage")
    expect(console.rows("Consumers").locator("td")).to_have_text(
        ["export", "checkpoint", "\N{EN DASH}", "400"]
    )
    expect(console.page.locator("dt:text-is('Bytes in') ~ .muted")).to_contain_text(has_traffic)
    expect(console.figure("Size of one replica")).to_contain_text("KiB")
    expect(console.figure("In object storage")).to_have_text("0 B")
    console.open("cluster")
    expect(console.rows("Usage")).to_contain_text(re.compile(r"KiB.*iBof .*iB"))
    expect(console.rows("Usage").locator("path").first).to_have_attribute("d", re.compile("V0.0h1"))
    assert console.accessibility_violations() == []


def test_a_search_marks_its_match_wherever_it_is(console, client):
    client.create_topic("haystack")
    with client.producer("haystack") as producer:
        producer.send(b"x" * 5000 + b"<b>NEEDLE</b>" + b"y" * 5000)
        producer.send(b"plain", key=b"a needle")
        producer.send(b"plain", headers={"tool": b"Needle"})
        producer.send(b"\xffneedle")
    console.open("topics/haystack/search?text=needle")
    rows = console.rows("Records")
    expect(rows.locator("mark")).to_have_text(["NEEDLE", "needle", "Needle", "6e 65 65 64 6c 65"])
    expect(rows).to_contain_text(["x<b>NEEDLE</b>y", "key", "tool:Needle", "hex ff 6e"])
    expect(rows.locator("mark").first).to_be_in_viewport(ratio=1)
    for scheme in ("light", "dark"):
        console.page.emulate_media(color_scheme=scheme)
        assert console.accessibility_violations() == []


def test_changes_need_their_permissions(console, cluster, client):
    client.create_topic("guarded")
    token = client.permissions.create_token("ops")
    client.permissions.add(*Rule.operator("ops"), Rule("anonymous", "describe", "topic:guarded"))
    permissions = cluster.client(token=token).permissions
    permissions.enable()
    try:
        console.open("topics")
        console.button("Continue without a token").click()
        console.link("guarded").click()
        console.link("Settings").click()
        expect(console.text("retention_ms")).to_have_count(4)
        expect(console.button("Change…")).to_be_hidden()
        permissions.add(Rule("anonymous", "manage", "topic:guarded"))
        expect(console.button("Change…")).to_be_visible()
    finally:
        permissions.disable()
