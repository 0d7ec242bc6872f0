"""The steps of "Moving in from Kafka" in docs/guides/kafka.md, with the guide's own settings."""

import re
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from quorumlog import QuorumlogError, Rule
from quorumlog.testing import Cluster
from support.comparison.markers import SCENARIOS
from support.kafka_brokers import BrokerPlace, running_brokers
from support.kafka_clients import STEADY_LEADERS
from support.kafka_java import MIRRORMAKER_JARS, java, needs_mirrormaker, running
from support.permissions import token_settings
from support.waiting import wait_for

pytestmark = [*SCENARIOS, needs_mirrormaker]

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "kafka.md"
WAIT_S = 180
HEADERS = [("trace", b"1"), ("trace", None), ("empty", b"")]


@pytest.fixture
def broker(tmp_path):
    """A broker of its own, because MirrorMaker copies all topics."""
    place = BrokerPlace()
    with running_brokers(tmp_path, [place], {}):
        yield place.address


@pytest.fixture
def cluster(tmp_path):
    with Cluster(3, kafka="auto", **STEADY_LEADERS, **token_settings(tmp_path)) as cluster:
        yield cluster


@pytest.fixture
def token(cluster):
    """Of an operator, in a cluster that enforces its rules."""
    permissions = cluster.client().permissions
    token = permissions.create_token("mover")
    permissions.add(*Rule.operator("mover"))
    permissions.enable()
    return token


def mirrormaker(directory, kafka, ours, token):
    [settings] = re.findall(r"```properties\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    settings = settings.replace("kafka:9092", kafka)
    module = "org.apache.kafka.common.security.plain.PlainLoginModule"
    settings += f"""
        quorumlog.security.protocol = SASL_PLAINTEXT
        quorumlog.sasl.mechanism = PLAIN
        quorumlog.sasl.jaas.config = {module} required username="mover" password="{token}";
    """
    path = directory / "mm2.properties"
    path.write_text(settings.replace("node-1:9092,node-2:9092,node-3:9092", ours))
    main = "org.apache.kafka.connect.mirror.MirrorMaker"
    return running(java(main, path, jars=MIRRORMAKER_JARS), errors=subprocess.STDOUT)


def wait_until(process, look, expected):
    deadline_s = time.monotonic() + WAIT_S
    while True:
        try:
            found = look()
        except QuorumlogError as error:
            found = error
        if found == expected:
            return
        assert process.poll() is None, "MirrorMaker has exited"
        assert time.monotonic() < deadline_s, found
        time.sleep(1)


def done(futures):
    for future in futures.values():
        future.result(WAIT_S)


def produce(login, topic, partition, *values):
    errors = []
    producer = Producer(
        login | {"enable.idempotence": True, "on_delivery": lambda error, _: errors.append(error)}
    )

    def has_partition():
        topics = producer.list_topics(timeout=WAIT_S).topics
        return topic in topics and partition in topics[topic].partitions

    # Kafka confirms a new partition before it lists it, and librdkafka then fails its records.
    wait_for("the partition", has_partition, WAIT_S)
    for value in values:
        producer.produce(topic, value, b"key", partition, headers=HEADERS)
    producer.flush(WAIT_S)
    assert errors == [None] * len(values)


def produce_in_transactions(login, topic):
    producer = Producer(login | {"transactional.id": "shop"})
    producer.init_transactions(WAIT_S)
    for value, end in (
        (b"aborted", producer.abort_transaction),
        (b"paid", producer.commit_transaction),
    ):
        producer.begin_transaction()
        producer.produce(topic, value, partition=0)
        producer.flush(WAIT_S)
        end(WAIT_S)


def has_coordinator(consumer, partitions):
    """A new Kafka cluster has none until it has created and loaded its topic of offsets."""
    try:
        return bool(consumer.committed(partitions, WAIT_S))
    except KafkaException:
        return False


def consume(login, group, partitions, count):
    """Return ``count`` records from the group's committed offsets on, and commit."""
    settings = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(Consumer(login | settings)) as consumer:
        assigned = [TopicPartition(*each) for each in partitions]
        wait_for("a coordinator", lambda: has_coordinator(consumer, assigned), WAIT_S)
        consumer.assign(assigned)
        messages = []
        while len(messages) < count:
            message = consumer.poll(WAIT_S)
            assert message is not None, f"only {len(messages)} of {count} records have arrived"
            assert message.error() is None
            messages.append(message)
        consumer.commit(asynchronous=False)
    messages.sort(key=lambda each: (each.topic(), each.partition(), each.offset()))
    return [
        (it.topic(), it.partition(), it.key(), it.value(), it.headers(), it.timestamp())
        for it in messages
    ]


def test_topics_and_groups_move_with_the_settings_of_the_guide(cluster, token, broker, tmp_path):
    client = cluster.client()
    kafka = {"bootstrap.servers": broker, "log_level": 0}
    ours = {
        "bootstrap.servers": cluster.kafka_servers,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "mover",
        "sasl.password": token,
    }
    orders, prices = [("orders", 0), ("orders", 1)], [("prices", 0), ("prices", 1)]
    admin = AdminClient(kafka)
    topics = [
        NewTopic("orders", 2, config={"retention.ms": "86400000"}),
        NewTopic("prices", 1, config={"cleanup.policy": "compact"}),
    ]
    done(admin.create_topics(topics))
    produce_in_transactions(kafka, "orders")
    produce(kafka, "orders", 1, b"tea", b"", None)
    produce(kafka, "prices", 0, b"3")
    consume(kafka, "billing", orders, 4)

    def ends():
        return [each.end for name in ("orders", "prices") for each in client.offsets(name).values()]

    def committed():
        return [(each.position, each.lag) for each in client.group("billing").describe().partitions]

    with mirrormaker(tmp_path, broker, cluster.kafka_servers, token) as process:
        wait_until(process, lambda: client.offsets("prices")[0].end, 1)
        done(admin.create_partitions([NewPartitions("prices", 2)]))
        produce(kafka, "prices", 1, b"4")
        produce(kafka, "orders", 0, b"milk", b"rice")
        consume(kafka, "billing", orders, 2)
        wait_until(process, ends, [3, 3, 1, 1])
        wait_until(process, committed, [(3, 0), (3, 0)])

    everything = orders + prices
    assert consume(ours, "check", everything, 8) == consume(kafka, "check", everything, 8)
    copies = [client.describe_topic(name) for name in ("orders", "prices")]
    settings = [(each.replicas, each.config.cleanup, each.retention_ms) for each in copies]
    assert settings == [(3, "delete", 86_400_000), (3, "compact", -1)]
    own_topics = {name for name in admin.list_topics().topics if not name.startswith("__")}
    assert own_topics == {"orders", "prices"}
    copied = AdminClient(ours).list_topics().topics
    assert {name for name in copied if not name.endswith(".internal")} == {
        *own_topics,
        "heartbeats",
    }

    produce(ours, "orders", 0, b"after the switch")
    [(_, _, _, value, _, _)] = consume(ours, "billing", orders, 1)
    assert value == b"after the switch"
