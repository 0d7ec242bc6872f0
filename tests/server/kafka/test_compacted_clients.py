"""Real programs on compacted topics, also on those that release 0.3 has left ending in a hole.

tools/stream_processors.sh installs Quix Streams and Faust.
"""

import subprocess
from contextlib import contextmanager

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client, RecordData
from support.kafka_clients import CLIENTS, WAIT_S, each_client
from support.stream_processors import needs_processor, processor_command
from support.waiting import wait_for
from upgrade.release import RELEASE_0_3, accepting_older_nodes, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(400)]

AT_ONCE = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 200, "tombstone_retention_ms": 0}


class Node:
    """A node with the Kafka port at ``servers``, and a native client of it."""

    def __init__(self, directory):
        self.servers = free_address()
        self.process = NodeProcess(
            "node",
            directory,
            listen=free_address(),
            gossip=free_address(),
            arguments=("--kafka", self.servers),
            environment={"QUORUMLOG_RETENTION_INTERVAL_MS": "100"},
        )
        self.client = Client(self.process.listen)

    def restart(self, commit=None):
        """Run that release. None: this tree."""
        if self.process.running:
            self.process.terminate()
        self.process.start(environment_of(commit))
        self.process.wait_serving(WAIT_S)

    def wait_for_offsets(self, topic, offsets):
        def is_compacted():
            with self.client.consumer(topic, follow=False) as consumer:
                return [record.offset for record in consumer] == offsets

        wait_for(f"the compaction of {topic}", is_compacted, WAIT_S)


@contextmanager
def running(directory, commit):
    node = Node(directory)
    try:
        with node.client:
            node.restart(commit)
            yield node
    finally:
        node.process.terminate()


# -- client libraries ----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory):
    """Has a topic for each library, with records at the offsets 0 and 3, and the end 7."""
    batches = [
        [RecordData(b"1", b"a"), RecordData(b"1", b"x")],
        [RecordData(b"2", b"x")],
        [RecordData(b"1", b"b"), RecordData(b"3", b"x")],
        [RecordData(None, b"x"), RecordData(None, b"y")],
    ]
    with accepting_older_nodes(), running(tmp_path_factory.mktemp("node"), RELEASE_0_3) as node:
        for topic in CLIENTS:
            node.client.create_topic(topic, cleanup="compact", config=AT_ONCE)
            offset = 0
            for records in batches:
                node.client.append_at(topic, 0, offset, records)
                offset += len(records)
        for topic in CLIENTS:
            node.wait_for_offsets(topic, [0, 3])
        node.restart()
        yield node


@each_client(*CLIENTS)
async def test_a_consumer_gets_only_the_remaining_records_and_then_new_ones(upgraded, kafka_client):
    servers, topic = upgraded.servers, kafka_client.name
    async with (
        kafka_client.consumer(servers, topic, 1) as in_a_hole,
        kafka_client.consumer(servers, topic, 7) as at_the_end,
    ):
        assert await in_a_hole.take(1) == [(0, 3, "b", "1")]
        # The consumer fetches in the last hole while this producer starts.
        assert await CLIENTS["kafka-python"].produce(servers, topic, [("c", "1")]) == []
        assert await in_a_hole.take(1) == await at_the_end.take(1) == [(0, 7, "c", "1")]


# -- stream processors ---------------------------------------------------------------------------


def processor(name):
    return pytest.param(name, marks=needs_processor(name))


def process(node, name, directory, *commands):
    """Run a program until it has committed ``commands``, such as "set anna". Returns its output."""
    arguments = processor_command(name, "program", node.servers, name, directory)
    output = directory.with_suffix(".out")

    def is_ready():
        assert running.poll() is None, f"{name} has ended"
        return output.read_text().startswith("ready")

    def has_committed():
        if not is_ready() or name not in node.client.list_groups():
            return False
        partitions = node.client.group(name).describe().partitions
        return any(it.topic == name and it.position == end for it in partitions)

    with output.open("w") as file, subprocess.Popen(arguments, stdout=file) as running:
        try:
            wait_for(f"the start of {name}", is_ready, WAIT_S)
            with node.client.producer(name) as producer:
                for command in commands:
                    action, key = command.split()
                    end = producer.send(action.encode(), key=key.encode()).offset + 1
            wait_for(f"the commit of {name}", has_committed, WAIT_S)
            running.terminate()
            running.wait(WAIT_S)
        finally:
            running.kill()
    return output.read_text().splitlines()[1:]


@pytest.mark.parametrize("name", [processor("quix"), processor("faust")])
@pytest.mark.parametrize(
    ("commit", "remaining"), [(None, [0, 4]), (RELEASE_0_3, [0])], ids=["now", "0.3"]
)
@accepting_older_nodes()
def test_a_processor_restores_a_changelog_that_ended_in_tombstones(
    tmp_path, name, commit, remaining
):
    with running(tmp_path / "node", commit) as node:
        node.client.create_topic(name)
        changes = "set anna", "set ben", "set carl", "delete ben", "delete carl"
        process(node, name, tmp_path / "first", *changes)
        (changelog,) = (it.name for it in node.client.list_topics() if "changelog" in it.name)
        node.client.alter_topic(changelog, config=AT_ONCE)
        node.wait_for_offsets(changelog, remaining)
        node.restart()
        # Quix Streams refuses to start if its files are ahead of the end that it is told.
        directories = ["first", "empty"] if name == "quix" else ["empty"]
        for directory in directories:
            output = process(node, name, tmp_path / directory, "get anna", "get ben", "get carl")
            assert output == ["anna stored", "ben None", "carl None"]
