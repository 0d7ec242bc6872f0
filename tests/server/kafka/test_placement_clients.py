"""Real clients and tools of Kafka create topics without one of three nodes, and move replicas."""

import json
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from quorumlog.server.kafka.cluster import broker_id
from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS
from support.kafka_java import needs_java, output_of, tool
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

WAIT_S = 120
TOPICS = ["automatic", "default", "three"]


def produce(settings, value):
    errors = []
    producer = Producer(settings | {"enable.idempotence": True})
    for topic in TOPICS:
        producer.produce(
            topic, value, partition=0, on_delivery=lambda error, _: errors.append(error)
        )
    producer.flush(WAIT_S)
    assert errors == [None] * len(TOPICS)


def test_what_is_created_without_a_node_survives_the_loss_of_another_one():
    with Cluster(3, kafka="auto") as cluster, cluster.client() as client:
        first, second, third = cluster.nodes
        settings = {"bootstrap.servers": second.kafka_address}
        member = settings | {"group.id": "g", "auto.offset.reset": "earliest"}
        third.kill()
        admin = AdminClient(settings)
        wait_for("two brokers", lambda: len(admin.list_topics(timeout=WAIT_S).brokers) == 2, WAIT_S)
        for future in admin.create_topics([NewTopic("default"), NewTopic("three", 1, 3)]).values():
            future.result(WAIT_S)
        admin.create_partitions([NewPartitions("three", 3)])["three"].result(WAIT_S)
        produce(settings, b"before")
        with closing(Consumer(member)) as consumer:
            consumer.subscribe(TOPICS)
            assert [consumer.poll(WAIT_S).value() for _ in TOPICS] == [b"before"] * len(TOPICS)
            consumer.commit(asynchronous=False)
        for partition in admin.list_topics("three", WAIT_S).topics["three"].partitions.values():
            assert len(partition.replicas) == 3
            assert len(partition.isrs) < 3
        assert {topic.replicas for topic in client.list_topics()} == {3}

        def all_lack_a_replica():
            status = client.cluster_status()
            return status.partitions_under_replicated == status.partitions

        def none_lacks_a_replica():
            status = client.cluster_status()
            return status.partitions_under_replicated == status.partitions_unknown == 0

        wait_for("a status that shows the missing replicas", all_lack_a_replica, WAIT_S)
        third.restart()
        wait_for("the third replicas", none_lacks_a_replica, WAIT_S)
        first.kill()
        produce(settings, b"after")
        with closing(Consumer(member)) as consumer:
            consumer.assign([TopicPartition(topic, 0) for topic in TOPICS])
            records = [consumer.poll(WAIT_S) for _ in TOPICS]
        assert [(each.offset(), each.value()) for each in records] == [(1, b"after")] * len(TOPICS)


@needs_java
def test_the_tools_of_kafka_assign_move_and_elect(tmp_path):
    with Cluster(3, kafka="auto", **STEADY_LEADERS) as cluster, cluster.client() as client:

        def run(name, *arguments):
            return output_of(tool(cluster, name, *arguments))

        def partition():
            return client.describe_topic("t").partitions[0]

        a, b, c = nodes = [node.id for node in client.cluster_status().nodes]
        ids = {node: broker_id(node) for node in nodes}
        run(
            "TopicCommand", "--create", "--topic", "t", "--replica-assignment", f"{ids[a]}:{ids[b]}"
        )
        assert partition().replicas == (a, b)

        plan = tmp_path / "plan.json"
        order = {"topic": "t", "partition": 0, "replicas": [ids[c], ids[b], ids[a]]}
        plan.write_text(json.dumps({"version": 1, "partitions": [order]}))
        reassign = "reassign.ReassignPartitionsCommand", "--reassignment-json-file", plan
        assert "Successfully started" in run(*reassign, "--execute")
        wait_for("the move", lambda: partition().replicas == (c, b, a), WAIT_S)
        assert "t-0 is completed" in run(*reassign, "--verify")

        run("LeaderElectionCommand", "--election-type", "preferred", "--all-topic-partitions")
        wait_for("the preferred leader", lambda: partition().leader == c, WAIT_S)
