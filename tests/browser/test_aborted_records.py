"""The pages of records lead past the offsets of aborted transactions."""

import confluent_kafka
import pytest
from playwright.sync_api import expect

from quorumlog.testing import Cluster


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, http="auto", kafka="auto") as started:
        yield started


def test_each_page_has_records_although_aborted_ones_are_between_them(console, cluster):
    with cluster.client() as client:
        client.create_topic("t")
    settings = {"bootstrap.servers": cluster.kafka_servers, "transactional.id": "job"}
    producer = confluent_kafka.Producer(settings)
    producer.init_transactions(60)
    for count, end in [(50, producer.commit_transaction), (200, producer.abort_transaction)] * 2:
        producer.begin_transaction()
        for _ in range(count):
            producer.produce("t", b"x")
        assert producer.flush(60) == 0
        end(60)
    console.open("topics/t/records")
    console.expect_offsets(range(299, 249, -1))
    expect(console.link("Newer")).to_be_disabled()
    console.link("Older").click()
    console.expect_offsets(range(49, -1, -1))
    expect(console.link("Older")).to_be_disabled()
    console.link("Newer").click()
    console.expect_offsets(range(250, 300))
