"""Programs of others process each record once, while their nodes are killed.

The key of an input record is a word, and its value says how often that word has been sent. So a
program that copies records and one that counts words must both write just what they have read.
"""

import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import closing, contextmanager

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS
from quorumlog.testing import Cluster
from support.faults import kafka_copier
from support.kafka_clients import STEADY_LEADERS
from support.kafka_java import compiled_programs, java, needs_java, properties
from support.kafka_readers import read_to_end
from support.stream_processors import needs_processor, processor_command
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

WAIT_S = 120
INPUT, OUTPUT, GROUP = "words", "counts", "count"
PARTITIONS = range(3)
WORDS = [b"word-%d" % number for number in range(12)]
WORDS_SENT_AT_ONCE = WORDS * 4


@contextmanager
def cluster_with_topics(**settings):
    with Cluster(3, kafka="auto", **settings) as cluster:
        with cluster.client() as client:
            client.create_topic(INPUT, len(PARTITIONS))
            client.create_topic(OUTPUT, len(PARTITIONS))
        yield cluster


@pytest.fixture
def cluster():
    with cluster_with_topics() as cluster:
        yield cluster


def by_word(pairs):
    """The values of each key, in their order."""
    values = defaultdict(list)
    for key, value in pairs:
        values[key].append(value)
    return values


class Pipeline:
    """A program between the two topics, and all that it has been sent."""

    def __init__(self, cluster, client, command, output=None):
        self._cluster, self._client = cluster, client
        self._command, self._output = command, output
        self._sent = defaultdict(list)
        self._process = subprocess.Popen(command, stdout=output)

    def kill_program(self):
        self._process.kill()
        self._process.wait()

    def send(self):
        with self._client.producer(INPUT) as producer:
            for word in WORDS_SENT_AT_ONCE:
                value = b"%d" % (len(self._sent[word]) + 1)
                producer.send(value, key=word, partition=WORDS.index(word) % len(PARTITIONS))
                self._sent[word].append(value)

    def process_more(self):
        self.send()
        wait_for("the output", self._has_caught_up, WAIT_S)

    def survive_kills_of_nodes(
        self, topics=(OUTPUT, KAFKA_TRANSACTIONS, GROUP_TABLE + GROUP, INPUT)
    ):
        """Kill each node that a transaction needs during one. The others have to go on alone."""
        self.process_more()
        for topic in topics:
            with self.suspended_in_transaction() as partition:
                killed = self._cluster.leader_of(topic, partition if topic == OUTPUT else 0)
                killed.kill()
            self.process_more()
            killed.restart()
            killed.wait_ready()

    def survive_stop_of_coordinator(self):
        """Stop the group's coordinator, as a rolling restart does. The program notices it only
        when that node has left the cluster."""
        self._process.send_signal(signal.SIGSTOP)
        stopped = self._cluster.leader_of(GROUP_TABLE + GROUP, 0)
        stopped.stop()
        self._process.send_signal(signal.SIGCONT)
        self.process_more()
        stopped.restart()
        stopped.wait_ready()

    def survive_unlisted_coordinator(self):
        """Kill the group's coordinator. The program notices it only when metadata responses no
        longer list that node."""
        self._process.send_signal(signal.SIGSTOP)
        killed = self._cluster.leader_of(GROUP_TABLE + GROUP, 0)
        killed.kill()
        settings = {"bootstrap.servers": self._cluster.kafka_servers, "enable.metrics.push": False}
        admin = AdminClient(settings)
        wait_for("two brokers", lambda: len(admin.list_topics(timeout=WAIT_S).brokers) == 2, WAIT_S)
        self._process.send_signal(signal.SIGCONT)
        self.process_more()
        killed.restart()
        killed.wait_ready()

    def survive_crash(self):
        """Kill the program during a transaction, and start it again."""
        with self.suspended_in_transaction():
            self.kill_program()
        self._start_again()
        self.process_more()

    def has_aborted(self):
        """Whether the output has holes. The program must have caught up."""
        offsets = sum(it.end for it in self._client.offsets(OUTPUT).values())
        return offsets > sum(map(len, self._sent.values()))

    def check_output(self):
        """Wait until the program has no input left that it could repeat, and read as both kinds of
        clients do."""

        def has_committed_all():
            partitions = self._client.group(GROUP).describe().partitions
            return [it.lag for it in partitions if it.topic == INPUT] == [0] * len(PARTITIONS)

        wait_for("the positions of the group", has_committed_all, WAIT_S)
        assert self._read_natively() == self._sent
        messages = read_to_end(self._cluster.kafka_servers, OUTPUT, PARTITIONS, "read_committed")
        assert by_word((it.key(), it.value()) for it in messages) == self._sent

    @contextmanager
    def suspended_in_transaction(self):
        """Yields a partition of the output that has records of the program's open transaction.
        The program cannot send anything until the block ends, however fast it is."""

        def try_to_suspend():
            if self._has_caught_up():
                self.send()
            self._process.send_signal(signal.SIGSTOP)
            partitions = self._partitions_held_back()
            if not partitions:
                self._process.send_signal(signal.SIGCONT)
            return partitions

        yield wait_for("an open transaction", try_to_suspend, WAIT_S)[0]
        self._process.send_signal(signal.SIGCONT)

    def _partitions_held_back(self):
        settings = {"bootstrap.servers": self._cluster.kafka_servers, "group.id": "unused"}
        settings |= {"isolation.level": "read_uncommitted", "enable.metrics.push": False}
        written = {}
        with closing(confluent_kafka.Consumer(settings)) as consumer:
            for partition in PARTITIONS:
                place = confluent_kafka.TopicPartition(OUTPUT, partition)
                try:
                    _, written[partition] = consumer.get_watermark_offsets(place, WAIT_S)
                except confluent_kafka.KafkaException:
                    return []  # the leadership returns to a restarted node
        stable = self._client.offsets(OUTPUT)
        return [it for it in PARTITIONS if stable[it].end < written[it]]

    def _has_caught_up(self):
        if self._process.poll() is not None:
            # The copier ends by itself if it has no input left after a rebalance.
            assert self._process.returncode == 0, "the program has failed"
            self._start_again()
        output = self._read_natively()
        for word, values in output.items():
            assert values == self._sent[word][: len(values)]
        return output == self._sent

    def _start_again(self):
        self._process = subprocess.Popen(self._command, stdout=self._output)

    def _read_natively(self):
        with self._client.consumer(OUTPUT, follow=False) as consumer:
            return by_word((record.key, record.value) for record in consumer)


@contextmanager
def running_pipeline(cluster, command, output=None):
    with cluster.client() as client:
        pipeline = Pipeline(cluster, client, command, output)
        try:
            yield pipeline
        finally:
            pipeline.kill_program()


def write_aborted_input(cluster):
    """No program may process these records. They also keep the copier running, which ends after as
    many records as its input had offsets at the start."""
    settings = {"bootstrap.servers": cluster.kafka_servers, "transactional.id": "aborts"}
    producer = confluent_kafka.Producer(settings | {"enable.metrics.push": False})
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    for partition in PARTITIONS:
        for _ in range(2000):
            producer.produce(INPUT, b"aborted", WORDS[partition], partition)
    assert producer.flush(WAIT_S) == 0
    producer.abort_transaction(WAIT_S)


@needs_java
def test_the_message_copier_aborts_at_random_and_copies_each_record_once(cluster):
    write_aborted_input(cluster)
    command = java(
        "org.apache.kafka.tools.TransactionalMessageCopier",
        *("--broker-list", cluster.kafka_servers, "--output-topic", OUTPUT),
        # In group mode, it reads all partitions.
        *("--input-topic", INPUT, "--input-partition", 0, "--group-mode"),
        *("--consumer-group", GROUP, "--use-group-metadata"),
        *("--transactional-id", "copier", "--transaction-size", 10, "--enable-random-aborts"),
    )
    with running_pipeline(cluster, command) as pipeline:
        pipeline.survive_kills_of_nodes()
        while not pipeline.has_aborted():
            pipeline.process_more()
        pipeline.check_output()


def test_copiers_with_both_group_protocols_copy_each_record_once(cluster):
    def copier(name, protocol):
        arguments = cluster.kafka_servers, INPUT, OUTPUT, GROUP, name, protocol
        return [sys.executable, "-P", kafka_copier.__file__, *arguments]

    @contextmanager
    def beside(name, protocol):
        def has_joined():
            return len(client.group(GROUP).describe().members) == 2

        with cluster.client() as client, subprocess.Popen(copier(name, protocol)) as other:
            try:
                wait_for("the second member", has_joined, WAIT_S)
                yield
                other.terminate()
                assert other.wait(WAIT_S) == 0
            finally:
                other.kill()

    with running_pipeline(cluster, copier("old", "classic")) as pipeline:
        pipeline.process_more()
        pipeline.send()
        with beside("new", "consumer"):
            pipeline.survive_kills_of_nodes([GROUP_TABLE + GROUP])
            pipeline.send()
        pipeline.process_more()
        pipeline.check_output()


@needs_java
def test_streams_counts_each_record_once(cluster, tmp_path):
    write_aborted_input(cluster)
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "application.id": GROUP,
        "processing.guarantee": "exactly_once_v2",
        "state.dir": tmp_path / "state",
        "enable.metrics.push": "false",
        # Without a cache, each input record has an output record.
        "statestore.cache.max.bytes": 0,
        "repartition.purge.interval.ms": 1000,
        # The second run does not wait for the session of the first. It has another transactional
        # id, so it does wait until the coordinator aborts the open transaction, after 10 s.
        "group.instance.id": "only",
    }
    path = properties(tmp_path / "streams", settings)
    command = java("CountWords", path, classes=compiled_programs())
    with running_pipeline(cluster, command) as pipeline:
        pipeline.survive_kills_of_nodes()
        pipeline.survive_crash()
        pipeline.check_output()


@needs_processor("quix")
def test_quix_streams_counts_each_record_once(tmp_path):
    # Quix Streams asks once for the ends of its partitions, and stops if a leadership has just
    # moved. Its second run starts at about the time when they return to the restarted nodes.
    with cluster_with_topics(**STEADY_LEADERS) as cluster:
        write_aborted_input(cluster)
        command = processor_command("quix", "counter", cluster.kafka_servers, GROUP, tmp_path)
        with running_pipeline(cluster, command) as pipeline:
            pipeline.survive_kills_of_nodes()
            pipeline.survive_stop_of_coordinator()
            pipeline.survive_crash()
            pipeline.survive_unlisted_coordinator()
            pipeline.check_output()


@needs_processor("faust")
def test_faust_commits_its_output_and_its_positions_in_transactions(cluster, tmp_path):
    command = processor_command("faust", "copier", cluster.kafka_servers, GROUP, tmp_path / "data")
    output = tmp_path / "output"
    with output.open("w") as file, running_pipeline(cluster, command, file) as pipeline:
        wait_for("the start of Faust", lambda: "ready" in output.read_text(), WAIT_S)
        pipeline.process_more()
        with pipeline.suspended_in_transaction():
            pipeline.send()
        pipeline.process_more()
        pipeline.check_output()
