"""Resetting a group and redriving dead letters, and both with only a keyboard."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from quorumlog import RetryLater


@pytest.fixture
def name(client, request):
    """Of a topic with three records, and of a queue that has rejected them."""
    name = request.node.name[-40:].replace("_", "-")
    client.create_topic(name)
    with client.producer(name) as producer:
        producer.send_many([b"first", b"second", b"third"])
    with client.queue(name, group=name) as queue:
        for _ in range(3):
            queue.get().reject("broken")
    return name


def position(client, name):
    return client.group(name).describe().partitions[0].position


def test_a_reset_shows_its_effect_and_changes_nothing_until_it_is_confirmed(console, client, name):
    console.open(f"groups/{name}")
    console.button("Reset…").click()
    console.button("Preview").click()
    expect(console.rows("Effect of the reset")).to_contain_text("repeats 3 offsets")
    assert console.accessibility_violations() == []
    console.button("Cancel").click()
    assert position(client, name) == 3

    console.button("Reset…").click()
    console.button("Preview").click()
    expect(console.button("Reset 1 partition")).to_be_visible()
    console.field("To").select_option("Offset")
    expect(console.button("Reset 1 partition")).to_be_hidden()
    console.field("Offset").fill("2")
    console.button("Preview").click()
    console.button("Reset 1 partition").click()
    expect(console.text("The group was reset in 1 partition")).to_be_visible()
    assert position(client, name) == 2
    expect(console.figure("Lag in records")).to_have_text("1")


def test_a_group_that_retention_has_passed_is_marked_until_its_reset(console, client, name):
    with client.consumer(name, group="passed", auto_commit_s=5) as consumer:
        next(consumer)
        consumer.commit()
    client.delete_before(name, 0, 3)
    console.open("groups?filter=passed")
    expect(console.rows("Groups").filter(has_text="consumer group")).to_contain_text("out of range")
    console.open("groups/passed")
    expect(console.text("has lost 2 unread records")).to_be_visible()
    expect(console.rows("Partitions")).to_contain_text("out of range")
    assert console.accessibility_violations() == []
    console.button("Reset…").click()
    console.button("Preview").click()
    console.button("Reset 1 partition").click()
    expect(console.text("has lost")).to_be_hidden()
    assert position(client, "passed") == 3


def test_a_group_with_members_is_not_reset(console, client, name):
    console.open(f"groups/{name}")
    console.button("Reset…").click()
    console.button("Preview").click()
    with client.queue(name, group=name):
        console.button("Reset 1 partition").click()
        expect(console.alert).to_contain_text("has members")
        console.button("Cancel").click()
        expect(console.figure("Members")).to_have_text("1")
        console.button("Reset…").click()
        expect(console.dialog).to_contain_text("Stop all members first")
    assert position(client, name) == 3


def test_a_consumer_group_shows_and_redrives_its_dead_letters(console, client):
    client.create_topic("scans")
    for offset, value in enumerate(["early", "late"]):
        client.append_at("scans", 0, offset, [value.encode()])
        with client.consumer("scans", group="tracker", follow=False) as consumer:
            consumer.work(lambda record: 1 / 0, dead_letter_topic=f"bad-scans-{offset}")
    console.open("groups/tracker/dead-letters")
    expect(console.rows("Dead letters")).to_contain_text(["early", "late"])
    console.rows("Dead letters").last.get_by_role("link").click()
    expect(console.dialog).to_contain_text("late")
    console.page.keyboard.press("Escape")
    console.button("Redrive…").click()
    console.button("Redrive").click()
    expect(console.text("The group delivers 2 records again")).to_be_visible()
    console.open("groups/tracker")
    expect(console.figure("Redriven, unfinished")).to_have_text("2")


def test_a_stuck_record_is_named_with_its_reason(console, client):
    def postpone(record):
        raise RetryLater("<b>the printer</b> is down", 3600)

    client.create_topic("labels")
    client.append_at("labels", 0, 0, [b"label"])
    with client.consumer("labels", group="printer") as consumer, ThreadPoolExecutor() as pool:
        consumer.open()
        pool.submit(consumer.work, postpone)
        try:
            console.open("groups/printer")
            notice = console.text("Record 0 of labels/0 is unfinished")
            expect(notice).to_contain_text("<b>the printer</b> is down", timeout=30_000)
            assert console.accessibility_violations() == []
        finally:
            consumer.stop()


def test_a_redrive_delivers_the_confirmed_number_of_dead_letters(console, client, name):
    console.open(f"groups/{name}/dead-letters")
    console.button("Redrive…").click()
    assert console.accessibility_violations() == []
    console.page.keyboard.press("Escape")
    assert client.group(name).describe().dead_letters == {name: 3}

    console.button("Redrive…").click()
    console.field("Number of dead letters, up to 3").fill("1")
    console.button("Redrive").dblclick()
    expect(console.text("The queue delivers 1 record again")).to_be_visible()
    expect(console.rows("Dead letters")).to_contain_text(["second", "third"])
    with client.queue(name, group=name) as queue:
        assert queue.get().value == b"first"
    console.open(f"groups/{name}/dead-letters?open=0")
    expect(console.alert).to_contain_text("was redriven")


def test_a_keyboard_is_enough_to_read_redrive_and_reset(console, client, name):
    keys = console.page.keyboard

    def press(control):
        console.tab_to(control)
        keys.press("Enter")

    console.open("cluster")
    press(console.link("Groups"))
    expect(console.page.get_by_role("heading", name="Groups")).to_be_focused()
    expect(console.link(name)).to_be_visible()
    keys.press("/")
    keys.type(name)
    expect(console.rows("Groups")).to_have_count(1)
    press(console.link(name))
    press(console.link("Dead letters"))
    expect(console.rows("Dead letters")).to_have_count(3)
    expect(console.link("Dead letters")).to_be_focused()

    console.tab_to(console.link("0"))
    keys.press("ArrowDown")
    keys.press("Enter")
    expect(console.value("Text")).to_have_text("second")
    press(console.button("Hex"))
    expect(console.value("Hex")).to_be_visible()
    keys.press("Escape")
    expect(console.link("1")).to_be_focused()

    press(console.button("Redrive…"))
    press(console.button("Redrive"))
    expect(console.text("The queue delivers 3 records again")).to_be_visible()

    press(console.link("Partitions"))
    press(console.button("Reset…"))
    press(console.button("Preview"))
    press(console.button("Reset 1 partition"))
    expect(console.text("The group was reset")).to_be_visible()
    assert position(client, name) == 0


def test_a_redrive_whose_response_is_lost_is_not_offered_again(console, name):
    console.open(f"groups/{name}/dead-letters")
    held = console.hold("**/redrive")
    console.button("Redrive…").click()
    count = console.field("Number of dead letters, up to 3")
    count.fill("4")
    console.button("Redrive").click()
    expect(count).to_be_focused()
    count.fill("1")
    console.button("Redrive").click()
    request = console.first_of(held)
    expect(console.button("Cancel")).to_be_disabled()
    for _ in range(2):
        console.page.keyboard.press("Escape")
    request.abort()
    expect(console.dialog).to_contain_text("may have been made")
    expect(console.button("Redrive")).to_be_disabled()
    console.page.keyboard.press("Escape")
    expect(console.dialog).to_be_hidden()


def test_leaving_the_view_during_a_reset_says_that_it_may_have_been_made(console, name):
    console.open(f"groups/{name}")
    console.button("Reset…").click()
    console.button("Preview").click()
    expect(console.button("Reset 1 partition")).to_be_visible()
    held = console.hold("**/reset")
    console.button("Reset 1 partition").click()
    console.first_of(held)
    console.open("topics")
    expect(console.dialog).to_contain_text("may have been made")


def test_a_view_that_is_being_replaced_takes_no_input(console, name):
    console.open(f"groups/{name}")
    reset = console.page.locator("button", has_text="Reset…")
    expect(reset).to_be_visible()
    held = console.hold(f"**/v1/groups/{name}")
    console.link("Members").click()
    expect(console.page.locator("main")).to_have_attribute("inert", "")
    reset.dispatch_event("click")
    expect(console.dialog).to_be_hidden()
    console.first_of(held)
    console.page.unroute_all()
    expect(console.text("No members")).to_be_visible()
    expect(console.link("Members")).to_be_focused()
