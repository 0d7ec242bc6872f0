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


@pytest.mark.parametrize("binding", ["confluent-kafka-python", "confluent-kafka-go"])
def test_confluent_kafka_cannot_use_the_new_group_protocol(servers, binding):
    settings = {"bootstrap.servers": servers, "group.id": "g", "group.protocol": "consumer"}
    settings |= {"client.software.name": binding, "client.software.version": "2.16.0"}
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["t"])
        error = consumer.poll(WAIT_S).error()
    assert error.code() == confluent_kafka.KafkaError._FATAL
    assert "ConsumerGroupHeartbeat fatal error: Broker: API version not supported" in error.str()
