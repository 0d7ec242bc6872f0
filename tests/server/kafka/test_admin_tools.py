"""Consoles and admin tools of Kafka: Kaskade, that of kafka-python, and Kafka's own."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import confluent_kafka
import pytest

from quorumlog import UnknownTopic
from quorumlog.testing import Cluster
from support.kafka_java import needs_java, output_of, tool
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

TESTS = Path(__file__).parents[2]
KASKADE = TESTS.parent / ".cache" / "kaskade"
WAIT_S = 120
TIMES_MS = (2000, 9000, 3000)
VALUE = "v" * 10_000


@pytest.fixture(scope="module")
def cluster():
    """Partition 1 of the topic orders has three records, of which the group billing has read one.
    Tests leave no other topic."""
    with Cluster(3, kafka="auto") as cluster, cluster.client() as client:
        client.create_topic("orders", partitions=3, config={"retention_ms": 86_400_000})
        settings = {"bootstrap.servers": cluster.kafka_servers}
        producer = confluent_kafka.Producer(settings)
        for time_ms in TIMES_MS:
            producer.produce("orders", VALUE, f"at {time_ms}", partition=1, timestamp=time_ms)
        assert producer.flush(WAIT_S) == 0
        with closing(confluent_kafka.Consumer(settings | {"group.id": "billing"})) as consumer:
            position = confluent_kafka.TopicPartition("orders", 1, 1)
            consumer.commit(offsets=[position], asynchronous=False)
        yield cluster


@pytest.mark.skipif(not (KASKADE / "installed").exists(), reason="needs tools/kaskade.sh")
def test_kaskade_shows_topics_settings_lag_and_records_and_manages_a_topic(cluster, tmp_path):
    program = TESTS / "support" / "kaskade_program.py"
    done = subprocess.run(
        # With -I, the modules beside the program cannot hide those of Kaskade.
        [KASKADE / "bin" / "python", "-I", program, cluster.kafka_servers, str(len(TIMES_MS))],
        env={"HOME": str(tmp_path), "PATH": os.environ["PATH"], "TZ": "UTC"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    seen = json.loads(done.stdout)

    [[name, partitions, replicas, _, groups, members, records, lag]] = seen["topics"]
    assert (name, partitions, replicas) == ("orders", "3", "3")
    assert (groups, members, records, lag) == ("1", "0", "≈3", "≈2")
    assert sorted((row[0], row[3]) for row in seen["partitions"]) == [
        ("0", "0"),
        ("1", "3"),
        ("2", "0"),
    ]
    assert dict(seen["configurations"])["retention.ms"] == "86400000"
    assert seen["group-offsets"] == [["billing", "1", "1", "3", "2"]]
    assert seen["after the creation"][1][:3] == ["z", "1", "3"]
    assert [row[:2] for row in seen["records"]] == [[f"at {each}", VALUE] for each in TIMES_MS]
    with cluster.client() as client, pytest.raises(UnknownTopic):
        client.describe_topic("z")


def test_the_tool_of_kafka_python_shows_brokers_and_sizes_and_deletes_by_id(cluster):
    def admin(*arguments):
        servers = ("--bootstrap-servers", cluster.nodes[0].kafka_address)
        command = [sys.executable, "-m", "kafka.admin", *servers, "--format", "json", *arguments]
        return json.loads(output_of(command))

    brokers = admin("cluster", "describe")["brokers"]
    addresses = {f"{broker['host']}:{broker['port']}" for broker in brokers}
    assert addresses == {node.kafka_address for node in cluster.nodes}

    directories = [each["log_dirs"][0] for each in admin("cluster", "describe-log-dirs")]
    assert len({directory["log_dir"] for directory in directories}) == 3
    for directory in directories:
        assert 0 < directory["usable_bytes"] <= directory["total_bytes"]
        assert [topic["name"] for topic in directory["topics"]] == ["orders"]

    assert admin("groups", "list-offsets", "--group-id", "billing")["orders"]["1"]["lag"] == 2

    [created] = admin("topics", "create", "--topic", "new")["topics"]
    [described] = admin("topics", "describe", "--id", created["topic_id"])
    assert described["name"] == "new"
    admin("topics", "delete", "--id", created["topic_id"])
    wait_for("the deletion", lambda: admin("topics", "list") == ["orders"], WAIT_S)


@needs_java
def test_the_tools_of_kafka_show_sizes_the_largest_time_and_pages_of_partitions(cluster):
    def sizes_of_all_replicas():
        output = output_of(tool(cluster, "LogDirsCommand", "--describe", "--topic-list", "orders"))
        [report] = (json.loads(line) for line in output.splitlines() if line.startswith("{"))
        sizes = [
            {each["partition"]: each["size"] for each in broker["logDirs"][0]["partitions"]}
            for broker in report["brokers"]
        ]
        return all(each.get("orders-1", 0) > 3 * len(VALUE) for each in sizes) and sizes

    sizes = wait_for("the sizes", sizes_of_all_replicas, WAIT_S)
    assert [sorted(each) for each in sizes] == [["orders-0", "orders-1", "orders-2"]] * 3

    largest = tool(cluster, "GetOffsetShell", "--topic", "orders", "--time", "max-timestamp")
    assert "orders:1:1" in output_of(largest).splitlines()

    pages = ("--describe", "--topic", "orders", "--partition-size-limit-per-response", "2")
    described = output_of(tool(cluster, "TopicCommand", *pages))
    assert all(described.count(f"Partition: {number}\t") == 1 for number in range(3))


@needs_java
def test_the_tools_of_kafka_show_and_configure_a_group_of_the_new_protocol(cluster):
    def rows_of(command):
        return [line.split() for line in output_of(command).splitlines()]

    configs = tool(cluster, "ConfigCommand", "--entity-type", "groups", "--entity-name", "new")
    output_of([*configs, "--alter", "--add-config", "consumer.session.timeout.ms=50000"])
    assert "consumer.session.timeout.ms=50000" in output_of([*configs, "--describe"])
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "group.protocol": "consumer",
        "group.id": "new",
        "group.instance.id": "pod",
        "client.id": "app",
    }
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["orders"])
        wait_for("the assignment", lambda: (consumer.poll(0.1), consumer.assignment())[1], WAIT_S)
        listed = rows_of(tool(cluster, "GroupsCommand", "--list"))
        assert ["new", "Consumer", "consumer"] in listed
        group = tool(cluster, "consumer.group.ConsumerGroupCommand", "--describe", "--group", "new")
        [member] = (row for row in rows_of([*group, "--members", "--verbose"]) if "pod" in row)
        assert ("app" in member, member.count("orders:0,1,2")) == (True, 2)
        assert any(row[-3:] == ["uniform", "Stable", "1"] for row in rows_of([*group, "--state"]))
        owned = [row[2] for row in rows_of(group) if consumer.memberid() in row]
        assert sorted(owned) == ["0", "1", "2"]
