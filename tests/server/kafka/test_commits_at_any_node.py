"""librdkafka's admin client keeps the coordinator that it was told before the group existed."""

import pytest
from confluent_kafka import ConsumerGroupState, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient

from quorumlog.testing import Cluster

pytestmark = pytest.mark.cluster

WAIT_S = 90
AS_IN_GO = {"client.software.name": "confluent-kafka-go", "client.software.version": "2.16.0"}
"""This binding does not say that it is librdkafka."""


@pytest.mark.long
def test_each_node_sets_positions_and_describes_the_group():
    with Cluster(3, kafka="auto") as cluster, cluster.client() as client:
        client.create_topic("orders", 2)
        # First, because a new leader of the group moves back a position beyond the end.
        with client.producer("orders") as producer:
            for _ in range(7):
                producer.send(b"", partition=1)
        admins = [
            AdminClient({"bootstrap.servers": it.kafka_address, **AS_IN_GO}) for it in cluster.nodes
        ]

        def describe(admin):
            return admin.describe_consumer_groups(["billing"])["billing"].result(WAIT_S)

        assert {describe(admin).state for admin in admins} == {ConsumerGroupState.DEAD}
        for offset, admin in enumerate(admins * 2):
            asked = ConsumerGroupTopicPartitions("billing", [TopicPartition("orders", 1, offset)])
            result = admin.alter_consumer_group_offsets([asked])["billing"].result(WAIT_S)
            assert result.topic_partitions[0].error is None
            whole = ConsumerGroupTopicPartitions("billing")
            stored = admins[0].list_consumer_group_offsets([whole])["billing"].result(WAIT_S)
            assert stored.topic_partitions[0].offset == offset
        assert {describe(admin).state for admin in admins} == {ConsumerGroupState.EMPTY}
        with client.consumer("orders", group="billing", auto_commit_s=5) as consumer:
            assert next(iter(consumer)).offset == 5
            assert [len(describe(admin).members) for admin in admins] == [1, 1, 1]
