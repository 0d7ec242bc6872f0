"""Kafka's clients for Go and Node.js, kafka-python 2.0 and kcat, beside native clients."""

import shutil
import subprocess

import pytest

from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS, WAIT_S, Record, each_client

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

COUNT = 60


@pytest.fixture(scope="module")
def cluster():
    # After a move, KafkaJS repeats the records that it has not committed.
    with Cluster(3, kafka="auto", **STEADY_LEADERS) as cluster:
        yield cluster


class Kcat:
    """The command kcat, with two methods of a ``KafkaClient``."""

    name = "kcat"

    async def produce(self, servers, topic, records):
        lines = "".join(f"{key}:{value}\n" for key, value in records)
        self._run("-b", servers, "-P", "-t", topic, "-K:", "-z", "zstd", lines=lines)
        return []

    async def consume_in_group(self, servers, topic, group, count):
        reading = ["-X", "auto.offset.reset=earliest", "-c", str(count), "-f", r"%p %o %k %s\n"]
        lines = self._run("-b", servers, *reading, "-G", group, topic).splitlines()
        return [
            Record(int(partition), int(offset), key, value)
            for partition, offset, key, value in map(str.split, lines)
        ]

    def _run(self, *arguments, lines=""):
        return subprocess.check_output(["kcat", *arguments], input=lines, text=True, timeout=WAIT_S)


@each_client("sarama", "kafka-go", "kafkajs", "kafka-python-2.0")
async def test_a_client_produces_and_its_group_resumes_at_its_commits(cluster, kafka_client):
    await produce_and_resume(cluster, kafka_client)


@pytest.mark.skipif(not shutil.which("kcat"), reason="needs kcat")
async def test_kcat_produces_and_its_group_resumes_at_its_commits(cluster):
    await produce_and_resume(cluster, Kcat())


async def produce_and_resume(cluster, kafka_client):
    name, servers = kafka_client.name, cluster.kafka_servers
    async with cluster.async_client() as client:
        await client.create_topic(name, partitions=3)
        await client.offsets(name)  # waits for the leaders
        read = []
        for turn in range(2):
            sent = [(f"key{n}", f"value{n}") for n in range(turn * COUNT, (turn + 1) * COUNT)]
            assert await kafka_client.produce(servers, name, sent) == []
            new = await kafka_client.consume_in_group(servers, name, name, COUNT)
            assert sorted((it.key, it.value) for it in new) == sorted(sent)
            read += new

            async with client.consumer(name, follow=False) as consumer:
                stored = [record async for record in consumer]
            assert sorted(read) == sorted(
                (it.partition, it.offset, it.key.decode(), it.value.decode()) for it in stored
            )
            ends = {it.partition: it.offset + 1 for it in stored}
            group = await client.group(name).describe()
            assert {it.partition: it.position for it in group.partitions} == ends
            assert len(ends) == 3
            assert not group.members
