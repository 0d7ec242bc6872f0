"""Kafka's clients as members of groups, in a cluster of three nodes."""

import asyncio
from contextlib import closing

import aiokafka
import confluent_kafka
import kafka
import pytest
from confluent_kafka.admin import AdminClient

from quorumlog.testing import Cluster
from support.waiting import wait_for

pytestmark = pytest.mark.cluster

WAIT_S = 90


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, kafka="auto") as cluster:
        yield cluster


def fill(cluster, topic, values, partitions=2):
    with cluster.client() as client:
        client.create_topic(topic, partitions, exist_ok=True)
        with client.producer(topic) as producer:
            for value in values:
                producer.send(b"%d" % value, partition=value % partitions)


def lag_of(cluster, group):
    with cluster.client() as client:
        return sum(each.lag for each in client.group(group).describe().partitions)


def member_of(cluster, name, **settings):
    """The group reads the topic of the same name."""
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": cluster.kafka_servers,
            "group.id": name,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "heartbeat.interval.ms": 200,
            **{key.replace("_", "."): value for key, value in settings.items()},
        }
    )
    consumer.subscribe([name])
    return closing(consumer)


def read(consumer, count):
    values = []

    def has_all():
        values.extend(int(it.value()) for it in consumer.consume(count, 0.1) if not it.error())
        return len(values) >= count

    wait_for(f"{count} records", has_all, WAIT_S)
    return sorted(values)


def wait_for_shares(consumers, shares):
    def is_shared():
        for consumer in consumers:
            consumer.poll(0.05)
        return [len(each.assignment()) for each in consumers] == shares

    wait_for(f"the assignment {shares}", is_shared, WAIT_S)


def with_librdkafka(cluster, name, count):
    with member_of(cluster, name) as consumer:
        values = read(consumer, count)
        consumer.commit(asynchronous=False)
    return values


def with_kafka_python(cluster, name, count):
    options = {"group_id": name, "auto_offset_reset": "earliest", "enable_auto_commit": False}
    servers = cluster.kafka_servers.split(",")
    with closing(kafka.KafkaConsumer(name, bootstrap_servers=servers, **options)) as consumer:
        values = [int(next(consumer).value) for _ in range(count)]
        consumer.commit()
    return sorted(values)


def with_aiokafka(cluster, name, count):
    options = {"group_id": name, "auto_offset_reset": "earliest", "enable_auto_commit": False}

    async def consume():
        asyncio.get_running_loop().set_task_factory(None)  # aiokafka's groups fail with eager tasks
        servers = cluster.kafka_servers.split(",")
        async with aiokafka.AIOKafkaConsumer(
            name, bootstrap_servers=servers, **options
        ) as consumer:
            values = [int((await consumer.getone()).value) for _ in range(count)]
            await consumer.commit()
        return sorted(values)

    return asyncio.run(consume())


def with_quorumlog(cluster, name, count):
    with cluster.client() as client, client.consumer(name, group=name, auto_commit_s=5) as consumer:
        values = [int(next(consumer).value) for _ in range(count)]
        consumer.commit()
    return sorted(values)


@pytest.mark.long
@pytest.mark.parametrize("consume", [with_librdkafka, with_kafka_python, with_aiokafka])
def test_a_service_changes_to_the_native_client_and_back(cluster, consume):
    name = consume.__name__
    for turn, each in enumerate([consume, with_quorumlog, consume]):
        values = list(range(10 * turn, 10 * turn + 10))
        fill(cluster, name, values)
        assert each(cluster, name, 10) == values
        assert lag_of(cluster, name) == 0


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_members_share_the_partitions(cluster, strategy):
    fill(cluster, strategy, [], 4)
    with member_of(cluster, strategy, partition_assignment_strategy=strategy) as first:
        wait_for_shares([first], [4])
        with member_of(cluster, strategy, partition_assignment_strategy=strategy) as second:
            wait_for_shares([first, second], [2, 2])
        wait_for_shares([first], [4])


def test_a_static_member_restarts_without_a_rebalance(cluster):
    fill(cluster, "static", [])
    generations = []
    for _ in range(2):
        with member_of(cluster, "static", group_instance_id="one") as consumer:
            wait_for_shares([consumer], [2])
        with cluster.client() as client:
            generations.append(client.table("quorumlog-group.static").get("kafka/generation").value)
            assert [each.instance for each in client.group("static").describe().members] == ["one"]
    assert generations[0] == generations[1]


@pytest.mark.long
def test_a_static_leader_that_has_restarted_gets_added_partitions(cluster):
    """librdkafka speaks a version of JoinGroup that cannot tell it that it still leads."""
    fill(cluster, "grows", [])
    settings = {"group_instance_id": "one", "topic_metadata_refresh_interval_ms": 200}
    with member_of(cluster, "grows", **settings) as consumer:
        wait_for_shares([consumer], [2])
    with member_of(cluster, "grows", **settings) as consumer, cluster.client() as client:
        wait_for_shares([consumer], [2])
        client.alter_topic("grows", 3)
        wait_for_shares([consumer], [3])


@pytest.mark.long
def test_a_native_member_skips_what_librdkafka_has_skipped_without_a_commit(cluster):
    fill(cluster, "skips", range(10))
    with member_of(cluster, "skips", auto_offset_reset="latest", enable_partition_eof=True) as old:
        assert [old.poll(WAIT_S).error().name() for _ in range(2)] == ["_PARTITION_EOF"] * 2
        fill(cluster, "skips", [11])
        assert read(old, 1) == [11]
        old.commit(asynchronous=False)
    fill(cluster, "skips", [12, 13])
    with (
        cluster.client() as client,
        client.consumer("skips", group="skips", start="latest", auto_commit_s=5) as new,
    ):
        assert {int(next(new).value) for _ in range(2)} == {12, 13}


@pytest.mark.long
def test_tools_set_list_describe_and_delete_groups(cluster):
    fill(cluster, "tools", range(4))
    admin = AdminClient({"bootstrap.servers": cluster.kafka_servers})
    position = confluent_kafka.TopicPartition("tools", 1, 1)
    positions = confluent_kafka.ConsumerGroupTopicPartitions("tools", [position])
    admin.alter_consumer_group_offsets([positions])["tools"].result(WAIT_S)
    assert lag_of(cluster, "tools") == 3

    def is_listed():
        return "tools" in [it.group_id for it in admin.list_consumer_groups().result(WAIT_S).valid]

    wait_for("the group in the list", is_listed, WAIT_S)
    with member_of(cluster, "tools") as consumer:
        assert read(consumer, 3) == [0, 2, 3]
        [member] = admin.describe_consumer_groups(["tools"])["tools"].result(WAIT_S).members
        assert len(member.assignment.topic_partitions) == 2
    admin.delete_consumer_groups(["tools"])["tools"].result(WAIT_S)


@pytest.mark.slow
def test_a_member_keeps_its_partitions_when_the_coordinator_is_killed():
    with Cluster(3, kafka="auto") as cluster:
        fill(cluster, "kill", range(10))
        with member_of(cluster, "kill") as consumer:
            assert read(consumer, 10) == list(range(10))
            consumer.commit(asynchronous=False)
            member = consumer.memberid()
            cluster.leader_of("quorumlog-group.kill").kill()
            fill(cluster, "kill", range(10, 20))
            assert read(consumer, 10) == list(range(10, 20))

            def commits():
                try:
                    return consumer.commit(asynchronous=False)
                except confluent_kafka.KafkaException:
                    return None

            wait_for("a commit", commits, WAIT_S)
            assert (consumer.memberid(), lag_of(cluster, "kill")) == (member, 0)
