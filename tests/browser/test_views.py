"""Every view shows its data, and is accessible in both themes and in a narrow window."""

import re

import pytest
from playwright.sync_api import expect

from quorumlog.types import RecordData

pytestmark = pytest.mark.usefixtures("client")

VIEWS = {
    "cluster": "node-3",
    "topics": "orders",
    "topics?kind=internal": "quorumlog-locks",
    "topics/orders": '"order":"2-119"',
    "topics/orders/records?open=1:5": '"order": "1-5"',
    "topics/orders/tail": "Waiting for records",
    "topics/orders/search?text=1-11": "The search is complete",
    "topics/orders/partitions": "Led by node-",
    "topics?kind=deleted": "No deleted topics",
    "topics/orders/usage": "shipping",
    "topics/orders/settings": "retention_ms",
    "topics/missing": "Unknown topic",
    "groups": "shipping",
    "groups/billing": "Lag in records",
    "groups/billing/members": "Instance",
    "groups/shipping": "Delivered",
    "groups/shipping/dead-letters": "no such street",
    "groups/shipping/dead-letters?open=0": '"paid": true',
    "streams": "accounts",
    "streams/accounts": "account/7",
    "streams/accounts?stream=account%252f7": '{"amount":59}',
    "tables": "settings",
    "tables/settings": "blue",
    "tables/settings?open=colour": "red",
    "tables/settings/locks": "No lock is held",
    "locks": "host-a:41",
    "clients": "grpc",
    "nowhere": "No such view",
}


@pytest.mark.parametrize(("view", "text"), VIEWS.items(), ids=VIEWS)
def test_a_view_shows_its_data_and_is_accessible(console, view, text):
    page = console.page
    console.open(view)
    expect(page.locator("body")).to_contain_text(text)
    assert console.accessibility_violations() == []

    page.emulate_media(color_scheme="dark")
    page.set_viewport_size({"width": 360, "height": 640})
    assert console.accessibility_violations() == []
    assert page.evaluate("document.documentElement.scrollWidth") <= 360


def test_the_root_of_the_port_leads_to_the_cluster(console, cluster):
    console.page.goto(console.origin)
    expect(console.page).to_have_url(f"{console.origin}/console/#/cluster")
    expect(console.figure("Nodes alive")).to_have_text("3 of 3")
    expect(console.figure("Leader")).to_have_text(re.compile("node-[123]"))
    expect(console.rows("Members")).to_contain_text([node.id for node in cluster.nodes])
    expect(console.text("Permissions are off")).to_be_visible()


def test_the_theme_follows_the_system_until_the_user_chooses_one(console):
    light, dark = "rgb(247, 248, 250)", "rgb(17, 19, 24)"
    body = console.page.locator("body")
    console.open("topics")
    expect(body).to_have_css("background-color", light)
    console.page.emulate_media(color_scheme="dark")
    expect(body).to_have_css("background-color", dark)
    console.button("Light").click()
    console.page.reload()
    expect(console.button("Light")).to_have_attribute("aria-pressed", "true")
    expect(body).to_have_css("background-color", light)


def test_back_and_reload_keep_the_filter_and_the_open_record(console):
    page = console.page
    console.open("topics")
    console.field("Filter topics").fill("orders")
    console.link("orders").click()
    console.rows("Records").filter(has_text='"2-119"').click()
    expect(console.value("JSON")).to_contain_text("2-119")
    page.reload()
    expect(console.value("JSON")).to_contain_text("2-119")
    page.go_back()
    expect(console.dialog).to_be_hidden()
    page.go_back()
    expect(console.field("Filter topics")).to_have_value("orders")
    expect(console.link("settings")).to_be_hidden()


def test_an_update_keeps_the_focus_and_the_selection(console, client):
    table = client.table("changing")
    table.put("m", b"selected")
    console.open("tables/changing")
    console.link("m").focus()
    console.text("selected").evaluate("node => getSelection().selectAllChildren(node)")
    for key in ("a", "z"):
        table.put(key, b"new")
    expect(console.rows("Keys")).to_have_count(3)
    expect(console.link("m")).to_be_focused()
    assert console.page.evaluate("getSelection().toString()") == "selected"


def test_the_keys_of_a_table_have_pages_and_a_prefix(console, client):
    transaction = client.table("many").transaction()
    for number in range(120):
        transaction.put(f"key/{number:03}", b"")
    transaction.commit()
    console.open("tables/many")
    expect(console.rows("Keys")).to_have_count(100)
    console.link("Next").click()
    expect(console.rows("Keys")).to_have_count(20)
    console.field("Filter keys by prefix").fill("key/00")
    expect(console.rows("Keys")).to_have_count(10)
    console.field("Filter keys by prefix").fill("other")
    expect(console.text("Nothing matches the filter")).to_be_visible()


def test_a_stream_shows_its_events_from_the_newest_on(console):
    console.open("streams/accounts")
    console.field("Filter streams by prefix").fill("acc")
    expect(console.rows("Streams")).to_have_count(1)
    console.link("account/7").click()
    expect(console.rows("Events").first).to_contain_text(re.compile("^59.*paid"))
    console.link("Older").click()
    expect(console.rows("Events")).to_have_count(10)
    console.link("0").click()
    expect(console.value("JSON")).to_contain_text('"amount": 0')


def test_a_lock_appears_with_its_token_and_disappears(console, client):
    console.open("locks?prefix=nightly")
    with client.lock("nightly", value="host-b") as held:
        expect(console.rows("Locks").locator("td")).to_have_text(
            ["nightly", "host-b", str(held.token), "1", "0"]
        )
    expect(console.rows("Locks")).to_have_count(0)


def test_the_stream_with_the_empty_key_can_be_opened(console, client):
    client.create_topic("nameless", config={"key_index": True})
    tags = {"quorumlog-tags": b'["course:7"]'}
    client.append_keyed("nameless", [RecordData(b"an event", b"", tags)])
    console.open("streams/nameless")
    console.link("empty").click()
    expect(console.rows("Events")).to_contain_text("an event")
    expect(console.rows("Events")).to_contain_text("course:7")
    console.link("nameless").click()
    expect(console.rows("Streams")).to_have_count(1)
