"""Transactions with real producers, consumers and tools, on three nodes."""

from contextlib import closing, suppress

import aiokafka
import confluent_kafka
import pytest

from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS, each_client
from support.kafka_java import needs_java, output_of, tool
from support.kafka_readers import read_to_end
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 60
PARTITIONS = range(3)
MARKER_KEY = "\0\0\0\1"


@pytest.fixture(scope="module")
def cluster():
    # After a move, KafkaJS repeats the records that it has not committed.
    with Cluster(3, kafka="auto", **STEADY_LEADERS) as cluster:
        yield cluster


@pytest.fixture
def new_producer(cluster):
    """A function that returns an initialized producer with a transactional id."""
    settings = {"bootstrap.servers": cluster.kafka_servers, "enable.metrics.push": False}
    settings |= {"transaction.timeout.ms": 600_000}
    producers = []

    def initialized(transactional_id):
        producer = confluent_kafka.Producer(settings | {"transactional.id": transactional_id})
        producers.append(producer)
        producer.init_transactions(WAIT_S)
        return producer

    yield initialized
    for producer in producers:
        with suppress(confluent_kafka.KafkaException):  # it has been fenced
            producer.close()


def create(cluster, topic):
    with cluster.client() as client:
        client.create_topic(topic, len(PARTITIONS))


def read(cluster, topic, isolation):
    """The values up to the end of all partitions, as librdkafka gets them."""
    messages = read_to_end(cluster.kafka_servers, topic, PARTITIONS, isolation)
    return sorted(it.value() for it in messages)


def check_records(cluster, topic):
    assert read(cluster, topic, "read_committed") == [b"committed"] * 3
    everything = [b"aborted"] * 3 + [b"committed"] * 3 + [b"fenced"] * 3
    assert read(cluster, topic, "read_uncommitted") == everything


def test_confluent_kafka_commits_aborts_and_is_fenced(cluster, new_producer):
    create(cluster, "c")
    servers = {"bootstrap.servers": cluster.kafka_servers}
    producer = new_producer("c")
    with closing(confluent_kafka.Consumer(servers | {"group.id": "c"})) as consumer:

        def write(value, offset):
            producer.begin_transaction()
            for partition in PARTITIONS:
                producer.produce("c", value, partition=partition)
            offsets = [confluent_kafka.TopicPartition("c", 1, offset)]
            group = consumer.consumer_group_metadata()
            producer.send_offsets_to_transaction(offsets, group, WAIT_S)
            assert producer.flush(WAIT_S) == 0

        write(b"aborted", 0)
        producer.abort_transaction(WAIT_S)
        write(b"committed", 1)
        producer.commit_transaction(WAIT_S)
        write(b"fenced", 2)
        new_producer("c")
        with pytest.raises(confluent_kafka.KafkaException, match="fenced") as raised:
            producer.commit_transaction(WAIT_S)
        assert raised.value.args[0].fatal()
        [position] = consumer.committed([confluent_kafka.TopicPartition("c", 1)], WAIT_S)
        assert position.offset == 1
    check_records(cluster, "c")


async def test_aiokafka_commits_aborts_and_is_fenced(cluster):
    create(cluster, "a")
    servers = {"bootstrap_servers": cluster.kafka_servers}
    source = aiokafka.TopicPartition("a", 1)
    async with aiokafka.AIOKafkaProducer(transactional_id="a", **servers) as producer:

        async def write(value, offset):
            await producer.begin_transaction()
            for partition in PARTITIONS:
                await producer.send_and_wait("a", value, partition=partition)
            await producer.send_offsets_to_transaction({source: offset}, "a")

        await write(b"aborted", 0)
        await producer.abort_transaction()
        await write(b"committed", 1)
        await producer.commit_transaction()
        await write(b"fenced", 2)
        async with aiokafka.AIOKafkaProducer(transactional_id="a", **servers):
            with pytest.raises(aiokafka.errors.ProducerFenced):
                await producer.commit_transaction()
    async with aiokafka.AIOKafkaConsumer(group_id="a", **servers) as consumer:
        assert await consumer.committed(source) == 1
    check_records(cluster, "a")


def begin_with(producer, topic, *values):
    """Open a transaction with these values in partition 0."""
    producer.begin_transaction()
    for value in values:
        producer.produce(topic, value, partition=0)
    assert producer.flush(WAIT_S) == 0


@each_client("sarama", "kafka-go", "kafkajs", "kafka-python", "aiokafka", "java")
async def test_a_consumer_passes_aborted_records_also_at_the_end(
    cluster, new_producer, kafka_client
):
    topic = kafka_client.name
    async with cluster.async_client() as client:
        await client.create_topic(topic)
    producer = new_producer(topic)

    def commit(value):
        begin_with(producer, topic, value)
        producer.commit_transaction(WAIT_S)

    def abort_two():
        begin_with(producer, topic, "aborted", "aborted")
        producer.abort_transaction(WAIT_S)

    abort_two()
    commit("a")
    abort_two()
    commit("b")
    abort_two()
    async with kafka_client.consumer(cluster.kafka_servers, topic, read_committed=True) as consumer:
        assert await consumer.take(2) == [(0, 2, None, "a"), (0, 5, None, "b")]
        abort_two()
        commit("c")
        [record] = await consumer.take(1)
        # kafka-go does not know markers, and passes them on. It does so with Kafka too.
        while kafka_client.name == "kafka-go" and record.key == MARKER_KEY:
            [record] = await consumer.take(1)
        assert record == (0, 10, None, "c")


@needs_java
def test_the_tool_for_transactions_finds_and_ends_one_that_holds_readers_back(
    cluster, new_producer
):
    def run(arguments):
        """Return the rows of the printed table, each by the names of the columns."""
        output = output_of(tool(cluster, "TransactionsCommand", *arguments.split()))
        lines = [line.split() for line in output.splitlines() if "\t" in line]
        return [dict(zip(lines[0], line, strict=False)) for line in lines[1:]]

    create(cluster, "held")
    producer = new_producer("holder")
    begin_with(producer, "held", "first")
    producer.commit_transaction(WAIT_S)
    begin_with(producer, "held", "open", "open")
    other = new_producer("other")
    begin_with(other, "held", "behind")
    other.commit_transaction(WAIT_S)
    assert read(cluster, "held", "read_committed") == [b"first"]

    listed = {row["TransactionalId"]: row for row in run("list")}
    assert listed["holder"]["TransactionState"] == "Ongoing"
    producer_id = listed["holder"]["ProducerId"]
    [described] = run("describe --transactional-id holder")
    assert described["ProducerId"] == producer_id
    assert described["TransactionTimeoutMs"] == "600000"
    assert described["TopicPartitions"] == "held-0"
    producers = {
        it["ProducerId"]: it for it in run("describe-producers --topic held --partition 0")
    }
    assert producers.keys() == {producer_id, listed["other"]["ProducerId"]}
    assert producers[producer_id]["CurrentTransactionStartOffset"] == "1"
    # It is older than this limit, but its coordinator knows it.
    assert run("find-hanging --topic held --max-transaction-timeout 0") == []

    run("forceTerminateTransaction --transactionalId holder")
    released = [b"behind", b"first"]
    wait_for("the abort", lambda: read(cluster, "held", "read_committed") == released, WAIT_S)
    with pytest.raises(confluent_kafka.KafkaException, match="fenced"):
        producer.commit_transaction(WAIT_S)
