"""librdkafka's transactional producer goes on when it has dropped its group's coordinator."""

import asyncio
import queue
import subprocess
import sys
import threading
from contextlib import closing, contextmanager

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from quorumlog.client.admin.transactions import open_transactions
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS
from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 90

# In a process of its own, because nothing interrupts the call that hangs.
PROGRAM = """
import sys
from confluent_kafka import Consumer, Producer, TopicPartition

settings = {"bootstrap.servers": sys.argv[1]}
group = Consumer(settings | {"group.id": sys.argv[2]})
metadata = group.consumer_group_metadata()
group.close()
producer = Producer(settings | {"transactional.id": "p", "transaction.timeout.ms": 600_000})
producer.init_transactions()
steps = {
    "begin": producer.begin_transaction,
    "send": lambda: (producer.produce("t", b"x"), producer.flush()),
    "offsets": lambda: producer.send_offsets_to_transaction([TopicPartition("t", 0, 1)], metadata),
    "list": producer.list_topics,
    "commit": producer.commit_transaction,
}
for line in sys.stdin:
    steps[line.strip()]()
    print(line.strip(), flush=True)
"""


class Program:
    def __init__(self, process):
        self._process = process
        self._done = queue.Queue()
        self.reader = threading.Thread(target=lambda: [*map(self._done.put, process.stdout)])
        self.reader.start()

    def start(self, step):
        print(step, file=self._process.stdin, flush=True)

    def finish(self, step):
        assert self._done.get(timeout=WAIT_S).strip() == step

    def do(self, *steps):
        for step in steps:
            self.start(step)
            self.finish(step)


@contextmanager
def producing():
    """Yields a cluster, a producer that has committed once, and the coordinator of its group."""
    with Cluster(3, kafka="auto", **STEADY_LEADERS) as cluster:
        with cluster.client() as client:
            client.create_topic("t", 1)
        group = group_apart_from_transactions(cluster)
        command = [sys.executable, "-c", PROGRAM, cluster.kafka_servers, group]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, text=True, **pipes) as process:
            program = Program(process)
            try:
                program.do("begin", "send", "offsets", "commit")
                yield cluster, program, cluster.leader_of(GROUP_TABLE + group)
            finally:
                process.kill()
                program.reader.join()


def group_apart_from_transactions(cluster):
    settings = {"bootstrap.servers": cluster.kafka_servers}
    with closing(Producer(settings | {"transactional.id": "first"})) as producer:
        producer.init_transactions(WAIT_S)
    for name in "abcdefghi":
        with closing(Consumer(settings | {"group.id": name})) as consumer:
            consumer.commit(offsets=[TopicPartition("t", 0, 0)], asynchronous=False)
        if cluster.leader_of(GROUP_TABLE + name) is not cluster.leader_of(KAFKA_TRANSACTIONS):
            return name
    raise AssertionError("one node leads all tables")


async def has_transaction(cluster):
    async with cluster.async_client() as client:
        return bool(await open_transactions(client))


def restart_all(cluster):
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.launch()
    for node in cluster.nodes:
        node.wait_ready()


def test_it_commits_after_a_restart_of_all_nodes():
    with producing() as (cluster, program, _):
        restart_all(cluster)
        # After its record it has all the connections that it needs, and none changes any more.
        program.do("begin", "send", "offsets", "commit")


def test_it_commits_after_its_coordinator_has_left_the_list_of_brokers():
    with producing() as (cluster, program, coordinator):
        coordinator.kill()
        admin = AdminClient({"bootstrap.servers": cluster.kafka_servers})
        wait_for("two brokers", lambda: len(admin.list_topics(timeout=WAIT_S).brokers) == 2, WAIT_S)
        program.do("begin", "send", "list", "offsets", "commit")


def test_it_commits_if_all_nodes_restart_while_it_sends_offsets():
    with producing() as (cluster, program, coordinator):
        program.do("begin")
        coordinator.pause()
        program.start("offsets")
        wait_for("an open transaction", lambda: asyncio.run(has_transaction(cluster)), WAIT_S)
        restart_all(cluster)
        program.finish("offsets")
        program.do("commit")
