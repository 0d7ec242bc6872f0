"""A client that uses an unsupported feature gets an error, and does not try again forever."""

from contextlib import closing

import aiokafka
import confluent_kafka
import kafka
import pytest

from quorumlog.testing import Cluster

pytestmark = pytest.mark.cluster

WAIT_S = 60


@pytest.fixture(scope="module")
def servers():
    with Cluster(1, kafka="auto") as cluster:
        yield cluster.kafka_servers


def test_confluent_kafka_cannot_begin_transactions(servers):
    producer = confluent_kafka.Producer({"bootstrap.servers": servers, "transactional.id": "x"})
    with pytest.raises(confluent_kafka.KafkaException, match=r"remove transactional\.id") as raised:
        producer.init_transactions(WAIT_S)
    assert raised.value.args[0].fatal()


async def test_aiokafka_cannot_begin_transactions(servers):
    producer = aiokafka.AIOKafkaProducer(bootstrap_servers=servers, transactional_id="x")
    try:
        with pytest.raises(aiokafka.errors.TransactionalIdAuthorizationFailed):
            await producer.start()
    finally:
        await producer.stop()


def test_kafka_python_cannot_begin_transactions(servers):
    with (
        closing(kafka.KafkaProducer(bootstrap_servers=servers, transactional_id="x")) as producer,
        pytest.raises(kafka.errors.KafkaError, match=r"with key x .*UnsupportedVersionError"),
    ):
        producer.init_transactions()


@pytest.mark.parametrize("binding", ["confluent-kafka-python", "confluent-kafka-go"])
def test_confluent_kafka_cannot_use_the_new_group_protocol(servers, binding):
    settings = {"bootstrap.servers": servers, "group.id": "g", "group.protocol": "consumer"}
    settings |= {"client.software.name": binding, "client.software.version": "2.16.0"}
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["t"])
        error = consumer.poll(WAIT_S).error()
    assert error.code() == confluent_kafka.KafkaError._FATAL
    assert "ConsumerGroupHeartbeat fatal error: Broker: API version not supported" in error.str()
