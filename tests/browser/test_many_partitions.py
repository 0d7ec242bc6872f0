"""The console with a large topic."""

from itertools import count

import pytest
from playwright.sync_api import expect

from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.testing import Cluster
from quorumlog.types import RecordData


@pytest.fixture
def cluster():
    with Cluster(1, http="auto") as started:
        yield started


@pytest.mark.timeout(300)
def test_a_topic_with_1000_partitions(console, cluster):
    client = cluster.client(request_timeout_s=120)
    client.create_topic("wide", partitions=1000)
    producer = client.producer("wide")
    producer.send(b"the last partition", partition=999)
    console.open("topics/wide/partitions")
    # The console shows ranges with an en dash.
    expect(console.text("1–100 of 1,000")).to_be_visible()  # noqa: RUF001
    console.button("Next").click()
    expect(console.rows("Partitions").first.locator("td").first).to_have_text("100")
    console.field("Filter by number, leader or state").fill("999")
    expect(console.rows("Partitions")).to_have_count(1)
    console.link("Records").click()
    console.field("Partition").select_option("768 to 999")
    console.button("Show").click()
    expect(console.rows("Records")).to_contain_text("the last partition")
    console.open("topics/wide/tail?partition=768-999")
    expect(console.page.get_by_role("status")).to_have_text("live")
    producer.send(b"a new one", partition=800)
    expect(console.rows("Records")).to_contain_text("a new one")


def test_streams_are_found_beyond_the_partitions_of_one_request(console, cluster):
    client = cluster.client()
    client.create_topic("sparse", partitions=65, config={"key_index": True})
    key = next(key for n in count() if partition_of_key(key := b"key-%d" % n, 65) == 64)
    client.append_keyed("sparse", [RecordData(b"an event", key)])
    console.open("streams/sparse?prefix=key")
    expect(console.link(key.decode())).to_be_visible()
