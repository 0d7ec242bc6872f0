"""The console shows any group id as text, and suggests commands that work."""

import confluent_kafka
import pytest
from playwright.sync_api import expect

from chosen_text.texts import ARGUMENTS, LONG, check_terminal_text
from quorumlog.testing import Cluster

IDS = [text for text in ARGUMENTS if text != LONG]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, http="auto", kafka="auto") as started:
        started.client().create_topic("orders")
        for name in IDS:
            settings = {"bootstrap.servers": started.kafka_servers, "group.id": name}
            consumer = confluent_kafka.Consumer(settings)
            position = confluent_kafka.TopicPartition("orders", 0, 0)
            consumer.commit(offsets=[position], asynchronous=False)
            consumer.close()
        yield started


@pytest.mark.parametrize("view", ["groups", "topics/orders/usage"])
def test_each_group_id_is_shown_as_text(console, view):
    console.open(view)
    link = console.page.get_by_role("link", name="right\\u{202e}left")
    expect(link).to_be_visible()
    check_terminal_text(console.page.locator("body").text_content())
    expect(console.page.locator("#made")).to_have_count(0)
    link.click()
    console.page.get_by_role("button", name="Reset").click()
    expect(console.dialog).to_be_visible()
    check_terminal_text(console.page.locator("body").text_content())


def test_a_name_with_a_dash_stays_an_argument_of_a_suggested_command(console, cluster):
    cluster.client().create_topic("-empty")
    console.open("topics/-empty/usage")
    expect(console.page.locator("code")).to_have_text("quorumlog consume --group billing -- -empty")
