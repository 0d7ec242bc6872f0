"""Kafka's own programs, with its client for Java. tools/kafka.sh downloads them."""

import json
import re
import urllib.error
import urllib.request
from collections import Counter
from contextlib import closing, contextmanager

import confluent_kafka
import pytest

from examples.local_cluster import free_address
from quorumlog.protocol.names import GROUP_TABLE
from quorumlog.testing import Cluster
from support.kafka_java import (
    compiled_programs,
    java,
    needs_java,
    output_of,
    properties,
    running,
    tool,
)
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600), needs_java]

WAIT_S = 120
GROUP_TOOL = "consumer.group.ConsumerGroupCommand"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, kafka="auto") as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def classes():
    return compiled_programs()


def records_of(client, topic):
    with client.consumer(topic, follow=False) as consumer:
        return list(consumer)


def stop(process):
    process.terminate()
    process.wait(WAIT_S)


@contextmanager
def verifiable(command, output):
    """Yields the process, and a function that returns its events with a name."""

    def events(name):
        lines = output.read_text().split("\n")[:-1]
        found = (json.loads(line) for line in lines if line.startswith("{"))
        return [event for event in found if event["name"] == name]

    with output.open("w") as file, running(command, file) as process:
        yield process, events


def test_the_verifiable_clients_lose_nothing_while_leaders_and_coordinators_are_killed(tmp_path):
    with Cluster(3, kafka="auto") as cluster, cluster.client() as client:
        client.create_topic("t", partitions=3)
        retrying = {"retries": 2**31 - 1, "enable.idempotence": "true"}
        settings = properties(tmp_path / "producer.properties", retrying)
        writer = ("--topic", "t", "--throughput", "200", "--command-config", settings)
        reader = ("--topic", "t", "--group-id", "g", "--verbose", "--reset-policy", "earliest")
        with (
            verifiable(tool(cluster, "VerifiableProducer", *writer), tmp_path / "p") as produced,
            verifiable(tool(cluster, "VerifiableConsumer", *reader), tmp_path / "c") as consumed,
        ):

            def acknowledged():
                return {place(it): it["value"] for it in produced[1]("producer_send_success")}

            def read():
                return {place(it): it["value"] for it in consumed[1]("record_data")}

            def advance():
                count = len(read())
                wait_for("further records", lambda: len(read()) > count + 300, WAIT_S)

            for topic in ("t", GROUP_TABLE + "g", "t"):
                advance()
                killed = cluster.leader_of(topic)
                killed.kill()
                advance()
                killed.restart()
                killed.wait_ready()
            stop(produced[0])
            wait_for("all records", lambda: acknowledged().items() <= read().items(), WAIT_S)
            assert produced[1]("producer_send_error") == []
            records = records_of(client, "t")
            stored = {(it.partition, it.offset): it.value.decode() for it in records}
            assert stored == acknowledged() == read()
            assert len(set(stored.values())) == len(stored)
            for partition in range(3):
                numbers = [int(stored[it]) for it in sorted(stored) if it[0] == partition]
                assert numbers == sorted(numbers)

            described = output_of(tool(cluster, GROUP_TOOL, "--describe", "--group", "g"))
            assert [row[2] for row in rows_of("g", described)] == ["0", "1", "2"]


def test_a_static_leader_that_has_restarted_gets_added_partitions(cluster, client, tmp_path):
    client.create_topic("grows")
    settings = properties(tmp_path / "consumer.properties", {"metadata.max.age.ms": 500})
    member = ("--topic", "grows", "--group-id", "grows", "--group-instance-id", "one")
    command = tool(cluster, "VerifiableConsumer", *member, "--command-config", settings)

    def wait_for_partitions(events, count):
        def has_them():
            return count in [len(it["partitions"]) for it in events("partitions_assigned")]

        wait_for(f"{count} partitions", has_them, WAIT_S)

    with verifiable(command, tmp_path / "first") as (_, events):
        wait_for_partitions(events, 1)
    with verifiable(command, tmp_path / "second") as (_, events):
        wait_for_partitions(events, 1)
        client.alter_topic("grows", 3)
        wait_for_partitions(events, 3)


def test_a_fetch_session_follows_new_leaders_and_a_topic_created_again(cluster, client, tmp_path):
    partitions, output = range(6), tmp_path / "consumer"
    client.create_topic("followed", partitions=len(partitions))
    member = ("--topic", "followed", "--group-id", "followed", "--reset-policy", "earliest")
    # By default, the consumer would create the deleted topic again, with one partition.
    settings = properties(tmp_path / "consumer.properties", {"allow.auto.create.topics": "false"})
    command = tool(
        cluster, "VerifiableConsumer", *member, "--verbose", "--command-config", settings
    )
    # Only its log shows which responses the client has got.
    command[command.index("-Dlog4j2.level=WARN")] = "-Dlog4j2.level=DEBUG"

    def send(value):
        with client.producer("followed") as producer:
            for partition in partitions:
                producer.send(value.encode(), partition=partition)

    with verifiable(command, output) as (_, events):

        def read(value):
            return sorted(it["partition"] for it in events("record_data") if it["value"] == value)

        for value in ("first", "second", "third"):
            send(value)
            wait_for(value, lambda value=value: read(value) == [*partitions], WAIT_S)
            client.transfer_leadership("followed", 0)
        log = output.read_text()
        assert "sent an incremental fetch response" in log
        assert not re.search("sent an invalid|INVALID_FETCH_SESSION_EPOCH", log)

        def reads_again():
            # With the offsets of the deleted topic, the consumer may skip the first records.
            send("again")
            return set(read("again")) == set(partitions)

        client.delete_topic("followed", force=True)
        client.create_topic("followed", partitions=len(partitions))
        wait_for("the records of the new topic", reads_again, WAIT_S)


def place(event):
    return event["partition"], event["offset"]


def rows_of(group, table):
    return sorted(row for row in map(str.split, table.splitlines()) if row[:1] == [group])


def test_a_worker_of_connect_continues_a_source_after_it_is_killed(
    cluster, client, classes, tmp_path
):
    address, files = free_address(), tmp_path / "files"
    files.mkdir()
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "listeners": f"http://{address}",
        "group.id": "connect",
        "config.storage.topic": "connect-configs",
        "offset.storage.topic": "connect-offsets",
        "status.storage.topic": "connect-status",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        # These only shorten the test.
        "offset.flush.interval.ms": 200,
        "session.timeout.ms": 6000,
        "plugin.discovery": "service_load",
    }
    connector = {
        "connector.class": "NumberedFiles",
        "directory": str(files),
        "topic": "files",
        "topic.creation.default.partitions": "1",
        "topic.creation.default.replication.factor": "3",
    }
    main = "org.apache.kafka.connect.cli.ConnectDistributed"
    command = java(main, properties(tmp_path / "worker", settings), classes=classes)

    def call(path, body=None):
        """Return None while the worker starts."""
        data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
        url, method = f"http://{address}/connectors/files/{path}", "PUT" if body else "GET"
        try:
            request = urllib.request.Request(url, data, headers, method=method)
            with urllib.request.urlopen(request, timeout=WAIT_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            assert worker.poll() is None
        return None

    def add_files(start, end):
        for number in range(start, end):
            (files / str(number)).touch()
        stored = {"offsets": [{"partition": {"source": "files"}, "offset": {"next": end}}]}
        wait_for("the stored offset", lambda: call("offsets") == stored, WAIT_S)
        assert [int(it.value) for it in records_of(client, "files")] == list(range(end))

    with running(command) as worker:
        wait_for("the connector", lambda: call("config", connector), WAIT_S)
        add_files(0, 100)
    with running(command) as worker:
        add_files(100, 200)
        assert [task["state"] for task in call("status")["tasks"]] == ["RUNNING"]
    for name in ("configs", "offsets", "status"):
        assert client.describe_topic(f"connect-{name}").config.cleanup == "compact"


def test_streams_restores_its_counts_from_the_changelog(cluster, client, classes, tmp_path):
    client.create_topic("words", partitions=2)
    client.create_topic("counts")
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "application.id": "count",
        "state.dir": tmp_path / "state",
        # These only shorten the test. Streams does not leave its group when it stops.
        "commit.interval.ms": 100,
        "repartition.purge.interval.ms": 100,
        "group.instance.id": "only",
    }
    command = java("CountWords", properties(tmp_path / "streams", settings), classes=classes)
    sent = Counter()

    def counts():
        return {it.key: int(it.value) for it in records_of(client, "counts")}

    def is_purged():
        # Not by reading, which fails if the deletion overtakes it.
        offsets = client.offsets("count-by-word-repartition").values()
        is_empty = all(it.start == it.end for it in offsets)
        return is_empty and sum(it.start for it in offsets) >= sent.total()

    # The store is in memory, so the second run starts without local state.
    for _ in range(2):
        words = [b"word-%d" % (number**2 % 17) for number in range(500)]
        sent.update(words)
        with client.producer("words") as producer:
            for number, word in enumerate(words):
                producer.send(b"", key=word, partition=number % 2)
        with running(command) as application:
            wait_for("the counts", lambda: counts() == sent, WAIT_S)
            # After this, only the changelog has the earlier counts.
            wait_for("the deletion of repartitioned records", is_purged, WAIT_S)
            stop(application)
    assert counts() == sent
    assert client.describe_topic("count-totals-changelog").config.cleanup == "compact"


def test_the_group_tool_manages_a_group(cluster, client):
    def run(arguments):
        return output_of(tool(cluster, GROUP_TOOL, *arguments.split()))

    def positions():
        """The partition, the position, the end and the lag."""
        return [" ".join(row[2:6]) for row in rows_of("shop", run("--describe --group shop"))]

    client.create_topic("orders", partitions=2)
    with client.producer("orders") as producer:
        for number in range(20):
            producer.send(b"order", partition=number % 2)
    reset = "--reset-offsets --group shop --execute --topic"
    run(f"{reset} orders --to-offset 4")
    assert "shop" in run("--list").split()

    settings = {"bootstrap.servers": cluster.kafka_servers, "enable.auto.commit": False}
    with closing(confluent_kafka.Consumer({**settings, "group.id": "shop"})) as member:
        member.subscribe(["orders"])
        assert wait_for("a record", lambda: member.poll(0.1), WAIT_S).offset() == 4
        assert "the current state is Stable" in run(f"{reset} orders --to-earliest")
        assert "GroupNotEmptyException" in run("--delete --group shop")

    run(f"{reset} orders:1 --shift-by 3")
    assert positions() == ["0 4 10 6", "1 7 10 3"]
    assert "Successful" in run("--delete-offsets --group shop --topic orders:0")
    assert positions() == ["1 7 10 3"]
    assert "was successful" in run("--delete --group shop")
    assert "shop" not in client.list_groups()


@pytest.mark.parametrize(
    ("feature", "message"),
    [
        ("assignor", "UnsupportedAssignorException"),
        ("share-groups", "does not support the share group protocol"),
    ],
)
def test_an_unsupported_feature_throws_an_exception_with_the_cause(
    cluster, classes, feature, message
):
    output = output_of(java("Unsupported", cluster.kafka_servers, feature, classes=classes))
    thrown = [line for line in output.splitlines() if line.startswith("thrown: ")]
    assert message in thrown[0]
