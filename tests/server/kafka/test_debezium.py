"""Debezium's own class creates, checks, writes and reads the topic of its schema history."""

import subprocess
from pathlib import Path

import pytest

from quorumlog import TopicConfig
from quorumlog.testing import Cluster
from support.kafka_java import DEBEZIUM_JARS, java, needs_debezium, running
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600), needs_debezium]

PROGRAM = Path(__file__).parents[2] / "support" / "debezium" / "SchemaHistoryUser.java"


def test_debezium_finds_the_settings_of_its_topic_correct_and_recovers_the_history(tmp_path):
    log = tmp_path / "debezium.log"
    with Cluster(1, kafka="auto") as cluster, log.open("w") as output:
        arguments = cluster.kafka_servers, "history"
        command = java(str(PROGRAM), *arguments, classes=DEBEZIUM_JARS / "*", log_level="INFO")
        with running(command, output, subprocess.STDOUT) as process:

            def is_done():
                text = log.read_text()
                assert process.poll() is None, text[-5000:]
                assert "should be" not in text
                return "has correct settings" in text and "CREATE TABLE orders" in text

            wait_for("the check of the topic and the recovery", is_done, 180)
        assert "exists: true" in log.read_text()
        assert cluster.client().describe_topic("history").config == TopicConfig()
