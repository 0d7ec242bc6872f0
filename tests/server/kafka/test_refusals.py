"""A client that uses an unsupported feature gets an error, and does not try again forever."""

from contextlib import closing

import confluent_kafka
import pytest

from quorumlog.testing import Cluster

pytestmark = pytest.mark.cluster

WAIT_S = 60


@pytest.fixture(scope="module")
def servers():
    with Cluster(1, kafka="auto") as cluster:
        yield cluster.kafka_servers


def test_confluent_kafka_fails_with_an_assignor_that_the_node_lacks(servers):
    settings = {"bootstrap.servers": servers, "group.id": "g", "group.protocol": "consumer"}
    with closing(confluent_kafka.Consumer(settings | {"group.remote.assignor": "own"})) as consumer:
        consumer.subscribe(["t"])
        error = consumer.poll(WAIT_S).error()
    assert error.code() == confluent_kafka.KafkaError._FATAL
    assert "assignor" in error.str()


def test_a_share_consumer_of_confluent_kafka_fails(servers):
    consumer = confluent_kafka.ShareConsumer({"bootstrap.servers": servers, "group.id": "shared"})
    with closing(consumer):
        consumer.subscribe(["t"])
        with pytest.raises(confluent_kafka.KafkaException, match="ShareGroupHeartbeat") as raised:
            consumer.poll(WAIT_S)
    assert raised.value.args[0].fatal()
