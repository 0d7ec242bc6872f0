"""The producer of Flink's sink commits after a crash, by the producer id and the epoch."""

from collections import Counter
from pathlib import Path

import pytest

from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.testing import Cluster
from support.kafka_java import FLINK_JARS, java, needs_flink, output_of
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600), needs_flink]

PROGRAM = Path(__file__).parents[2] / "support" / "flink" / "CrashingSink.java"
WAIT_S = 120


def test_a_new_process_commits_the_transactions_of_a_checkpoint_at_a_new_coordinator():
    with Cluster(3, kafka="auto") as cluster, cluster.client() as client:

        def run(*transactions):
            arguments = cluster.kafka_servers, *transactions
            return output_of(java(str(PROGRAM), *arguments, classes=FLINK_JARS / "*")).split()

        def wait_for_values(expected):
            def has_them():
                with client.consumer("sink", follow=False) as consumer:
                    return Counter(record.value for record in consumer) == expected

            wait_for(f"the values {expected}", has_them, WAIT_S)

        client.create_topic("sink", partitions=3)
        checkpoint = run()
        wait_for_values({b"committed": 3})
        cluster.leader_of(KAFKA_TRANSACTIONS).kill()
        # Flink repeats the commits each time that it starts from this checkpoint.
        run(*checkpoint, *checkpoint)
        wait_for_values({b"committed": 3, b"prepared": 3})
