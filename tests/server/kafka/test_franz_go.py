"""The tests that franz-go has for brokers. tools/kafka_clients.sh compiles them.

Subtests with 848 in their names use the new group protocol, and the others the classic one.
"""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS

PROGRAM = Path(__file__).parents[3] / ".cache" / "kafka-clients" / "kgo.test"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not PROGRAM.exists(), reason="needs tools/kafka_clients.sh"),
]

PASSING = [
    "TestAddRemovePartitions",
    "TestClient_Produce",
    "TestConsumeTopicRetrieval",
    "TestConsumeTopicRetrieval_Many",
    "TestDirectPartitionPurge",
    "TestGroupSimple",
    "TestHookPollStart",
    "TestIssue1034",
    "TestIssue325",
    "TestIssue337",
    "TestIssue434",
    "TestIssue523",
    "TestIssue648",
    "TestIssue769",
    "TestIssue810",
    "TestIssue831",
    "TestIssue865",
    "TestIssueProduceSyncManualPartitionNegativeDoesNotPanic",
    "TestPauseIssue489",
    "TestPauseIssueOct2023",
    "TestPing",
    "TestPooling",
    "TestUnknownGroupOffsetFetchPinned",
]

EXCEPTIONS = {
    "TestShareGroup": "there are no share groups",
    "TestShareGroupAckOnClose": "there are no share groups",
    "TestShareGroupETL": "there are no share groups",
    "TestShareGroupOffsetsAdmin": "there are no share groups",
    "TestConsumeRegexShareSkipsInternal": "there are no share groups",
    "TestConsumeRegex": "there is no topic __consumer_offsets",
    "Test848RegexBrokerResolves": "there is no topic __consumer_offsets",
    "TestConsumeMaxDecompressBatchBytes": "the limit of a record applies before compression",
    "TestIssueFetchLargerThanBrokerMaxReadBytes": "a batch cannot have more than 4 MiB",
    "TestIssueProduceBrokerTooOldFailsRecords": "Produce is listed from version 0, for librdkafka",
}
"""Every other test that uses a broker is run below."""


@pytest.fixture
def in_memory(tmp_path):
    """A directory whose syncs do not wait behind the writes of other tests, where Linux has one.

    The first join of a group creates its table, behind the 200 partitions of a chain. At a second
    for each sync, that outlasts the 20 s for which the client retries NOT_COORDINATOR.
    """
    has_room = os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").free > 2**30
    with tempfile.TemporaryDirectory(dir="/dev/shm" if has_room else tmp_path) as directory:
        yield Path(directory, "nodes")


def check(cluster, names):
    # The other tests of the program connect to fixed ports, so each is selected by its whole name.
    arguments = ["-test.v", "-test.run", f"^({'|'.join(names)})$", "-test.timeout", "500s"]
    # Most of them only wait, and the default is the number of cores.
    arguments += ["-test.parallel", "4"]
    environment = {name: it for name, it in os.environ.items() if not name.startswith("KGO_")}
    environment |= {
        "KGO_SEEDS": cluster.kafka_servers,
        "KGO_TEST_RF": str(len(cluster.nodes)),
        "KGO_TEST_RECORDS": "5000",
        "KGO_LOG_LEVEL": "none",
    }
    run = subprocess.run([PROGRAM, *arguments], env=environment, stdout=subprocess.PIPE)
    output = run.stdout.decode(errors="replace")
    print(output)
    results = {name: it for it, name in re.findall(r"^ *--- (\w+): (\S+)", output, re.MULTILINE)}
    assert {name: it for name, it in results.items() if it != "PASS"} == {}
    assert results.keys() >= set(names)
    assert "skipping validation" not in output  # as a chain does after a stale commit
    assert run.returncode == 0


def test_three_nodes_pass(in_memory):
    # TestIssue523 fails at any error of a fetch, and others wait only seconds for records.
    with Cluster(3, directory=in_memory, kafka="auto", **STEADY_LEADERS) as cluster:
        check(cluster, PASSING)


def test_a_chain_of_groups_copies_each_record_once(in_memory):
    # Alone, because the tests above have only seconds to create their topics.
    with Cluster(3, directory=in_memory, kafka="auto", **STEADY_LEADERS) as cluster:
        check(cluster, ["TestGroupETL"])


def test_a_chain_of_transactions_copies_each_record_once(in_memory):
    with Cluster(3, directory=in_memory, kafka="auto") as cluster:
        check(cluster, ["TestTxnEtl"])


def test_a_node_refuses_a_large_record_as_franz_go_expects():
    with Cluster(1, kafka="auto") as cluster:
        check(cluster, ["TestClient_ProduceLargeMessages"])
