"""examples/from_kafka.py, from a real Kafka broker."""

import subprocess
import sys
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from quorumlog.testing import Cluster
from support.kafka_brokers import BrokerPlace, running_brokers
from support.kafka_java import needs_java, output_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600), needs_java]

WAIT_S = 120
JULY_2013_MS = 1_373_900_000_000


@pytest.fixture
def kafka(tmp_path):
    place = BrokerPlace()
    with running_brokers(tmp_path, [place]):
        yield place.address


def test_a_topic_and_its_group_move_over_in_two_runs(kafka):
    admin = AdminClient({"bootstrap.servers": kafka})
    admin.create_topics([NewTopic("orders", 2)], request_timeout=WAIT_S)["orders"].result()
    producer = Producer({"bootstrap.servers": kafka, "transactional.id": "shop"})
    producer.init_transactions(WAIT_S)

    def write(numbers, end):
        """Each transaction leaves a gap in the offsets."""
        producer.begin_transaction()
        for n in numbers:
            value, headers = b"%d" % n if n else None, {"a": "b"}
            producer.produce("orders", value, b"k", 1, timestamp=JULY_2013_MS + n, headers=headers)
        producer.flush(WAIT_S)
        end(WAIT_S)

    with Cluster(3, kafka="auto") as cluster, cluster.client() as client:
        command = [sys.executable, "-m", "examples.from_kafka", kafka, cluster.kafka_servers]
        refused = subprocess.run([*command, "orders"], capture_output=True, text=True)
        assert "has no topic 'orders'" in refused.stderr
        client.create_topic("orders", 2)
        write(range(3000), producer.commit_transaction)
        write(range(9000, 9010), producer.abort_transaction)
        assert "partition 1: 3000 records" in output_of([*command, "orders"])

        write(range(3000, 3010), producer.commit_transaction)
        with closing(Consumer({"bootstrap.servers": kafka, "group.id": "billing"})) as consumer:
            [at] = consumer.offsets_for_times([TopicPartition("orders", 1, 0)], WAIT_S)
            # After two markers, the aborted records and four more.
            at = TopicPartition("orders", 1, at.offset + 3000 + 2 + 10 + 4)
            consumer.commit(offsets=[at], asynchronous=False)
        assert "partition 1: 10 records" in output_of([*command, "orders", "--group", "billing"])

        with client.consumer("orders", follow=False) as consumer:
            records = list(consumer)
        assert [it.value for it in records[1:]] == [b"%d" % n for n in range(1, 3010)]
        assert records[0].value is None
        assert {(it.partition, it.key, it.headers["a"]) for it in records} == {(1, b"k", b"b")}
        assert records[7].event_time_ms == JULY_2013_MS + 7
        with client.consumer("orders", group="billing", auto_commit_s=5) as member:
            assert next(iter(member)).value == b"3004"
