"""librdkafka's tests of consumers, with the new group protocol. tools/kafka_clients.sh builds them.

A *case* is the number of a test, and after a slash a part of the title of some of its subtests.
Omitted are those that use no broker, skip this protocol, or need OpenSSL or RapidJSON.
"""

import os
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from quorumlog import Rule
from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS
from support.kafka_java import java, needs_java
from support.permissions import token_settings

BUILT = Path(__file__).parents[3] / ".cache" / "kafka-clients" / "librdkafka"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not BUILT.exists(), reason="needs tools/kafka_clients.sh"),
]


def subtests(number, *titles):
    return [f"{number}/{title}" for title in titles]


PASSING = {
    "subscriptions": [
        *("0033", "0042", "0050", "0051", "0056", "0069", "0112"),
        *subtests("0045", "do_test_regex:", "resubscribe"),
    ],
    "members": ["0089", "0091", "0020", "0018", "0093", "0102", "0049"],
    "offsets": ["0030", "0029", "0118", "0031", "0034", "0067", "0099", "0130", "0140"],
    "polling": [
        *("0026", "0122", "0022", "0040", "0060", "0083"),
        *subtests("0137", "with_seek", "store_offset", "pause_and_resume", "eof_position"),
    ],
    "rebalances": subtests(
        "0113",
        *("t_max_poll", "s_subscribe_when", "v_commit", "x_incremental", "a_assign"),
        *("b_subscribe", "c_subscribe", "d_change", "e_change", "f_assign", "h_delete"),
        *("i_delete", "j_delete", "k_add", "l_unsubscribe", "m_unsubscribe", "n_wildcard"),
    ),
    "administration": [
        # The other subtest connects to a fixed port.
        "0019/do_test_list_groups:",
        *subtests("0081", "ListConsumerGroups", "ConsumerGroupOffsets", "DeleteGroups"),
        "0081/DescribeConfigs_groups",
    ],
}
"""The cases of one entry share a node. They mostly wait, so several run at once."""

EXCEPTIONS = {
    "0045/topic_remove": "it expects that all partitions are revoked, and fails with Kafka too",
    "0045/non_exist_and_partchange": "the same",
    "0045/many_updates": "only an idle machine opens its 400 partitions within the 5 s it allows",
    "0061/with transactions": "a commit or an abort takes no offset",
    "0103/abort_control_message": "a commit or an abort takes no offset",
    "0113/u_multiple": "on a busy machine, the client can read a partition twice, or hang",
    "0137/control_msgs": "a commit or an abort takes no offset",
}


@pytest.mark.parametrize("subject", PASSING)
def test_a_node_passes(subject, tmp_path):
    with Cluster(1, kafka="auto", kafka_auto_partitions=4) as cluster:
        check(cluster, tmp_path, PASSING[subject])


def test_three_nodes_pass_with_transactions(tmp_path):
    titles = (
        "basic_producer",
        "consumer_producer",
        "fenced",
        "empty_txn",
        "misuse",
        "kip360",
        "wmark",
    )
    cases = [*subtests("0103", *titles), "0129", "0061/without transactions"]
    with Cluster(3, kafka="auto", kafka_auto_partitions=4, **STEADY_LEADERS) as cluster:
        check(cluster, tmp_path, cases)


def test_three_nodes_that_create_no_topics_pass(tmp_path):
    with Cluster(3, kafka="auto", kafka_auto_partitions=0, **STEADY_LEADERS) as cluster:
        check(cluster, tmp_path, ["0107"], scenario="noautocreate")


@needs_java
def test_a_node_with_permissions_passes(tmp_path):
    script = tmp_path / "bin" / "kafka-acls.sh"
    script.parent.mkdir()
    command = shlex.join(java("org.apache.kafka.tools.AclCommand"))
    script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    script.chmod(0o755)
    with Cluster(1, kafka="auto", kafka_auto_partitions=4, **token_settings(tmp_path)) as cluster:
        permissions = cluster.client().permissions
        # These tests skip themselves if they have to log in.
        permissions.add(*Rule.operator("anonymous"), *Rule.operator("admin"))
        permissions.create_token("admin")
        permissions.enable()
        check(cluster, tmp_path, ["0109", "0119"])


def check(cluster, directory, cases, scenario="default"):
    settings = f"bootstrap.servers={cluster.kafka_servers}\ntest.timeout.multiplier=3\n"
    (directory / "test.conf").write_text(settings)
    environment = {
        "PATH": os.environ["PATH"],
        "LD_LIBRARY_PATH": str(BUILT),
        "RDKAFKA_TEST_CONF": str(directory / "test.conf"),
        "KAFKA_PATH": str(directory),
        "TEST_SCENARIO": scenario,
        "TEST_KAFKA_VERSION": "4.4.0",
        "TEST_CONSUMER_GROUP_PROTOCOL": "consumer",
    }
    with ThreadPoolExecutor(4) as threads:
        runs = {case: threads.submit(passes, case, directory, environment) for case in cases}
    assert [case for case, run in runs.items() if not run.result()] == []


def passes(case, directory, environment):
    number, _, title = case.partition("/")
    run = subprocess.run(
        # Without -L it also runs the tests that need no broker, and some connect to fixed ports.
        [BUILT / "test-runner", "-L", "-p1"],
        cwd=directory,
        env=environment | {"TESTS": number, "SUBTESTS": title},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=500,
    )
    output = run.stdout.decode(errors="replace")
    # The program also succeeds if it has skipped everything.
    proof = rf"\[ .*{re.escape(title)}.*: PASS " if title else rf"Test {number}_\w+ PASSED"
    has_passed = run.returncode == 0 and re.search(proof, output) is not None
    if not has_passed:
        print(output)
    return has_passed
