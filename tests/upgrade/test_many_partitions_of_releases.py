"""Clients and nodes of different releases produce and consume many partitions together."""

import os
import subprocess
import sys

import pytest

from upgrade.opening import running_process
from upgrade.release import (
    RELEASE_0_3,
    RELEASE_0_5,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    environment_of,
)

pytestmark = pytest.mark.slow

_PROGRAM = """
import sys
from quorumlog import Client

PARTITIONS = 12
with Client(sys.argv[1]) as client:
    client.create_topic("t", partitions=PARTITIONS)
    with client.producer("t") as producer, client.consumer("t") as consumer:
        for offset in range(3):
            for partition in range(PARTITIONS):
                producer.submit(b"%d" % partition, partition=partition)
            producer.flush()
            records = [next(consumer) for _ in range(PARTITIONS)]
            found = sorted((each.partition, each.offset, each.value) for each in records)
            assert found == [(each, offset, b"%d" % each) for each in range(PARTITIONS)], found

    # The backlog of each partition needs several responses.
    backlog = [bytes([number]) * 100_000 for number in range(25)]
    with client.producer("t") as producer:
        for partition in range(PARTITIONS):
            producer.send_many(backlog, partition=partition)
    kinds = {"follow": False}, {"prefetch_bytes": 2**20}
    consumers = [client.consumer("t", start="earliest", **each) for each in kinds]
    join = getattr(client, "group_consumer", client.consumer)  # before 0.9
    consumers.append(join("t", group="g", auto_commit_s=5))
    for consumer in consumers:
        found = [[] for _ in range(PARTITIONS)]
        with consumer:
            for _ in range(PARTITIONS * (3 + len(backlog))):
                record = next(consumer)
                found[record.partition].append(record.value)
        assert found == [[b"%d" % each] * 3 + backlog for each in range(PARTITIONS)], consumer
"""


@pytest.mark.parametrize(
    ("client", "node"),
    [
        pytest.param(None, RELEASE_0_8, id="node-0.8"),
        pytest.param(RELEASE_0_3, None, id="client-0.3"),
        pytest.param(RELEASE_0_5, None, id="client-0.5"),
        pytest.param(RELEASE_0_6, None, id="client-0.6"),
        pytest.param(RELEASE_0_7, None, id="client-0.7"),
        pytest.param(RELEASE_0_8, None, id="client-0.8"),
    ],
)
def test_a_client_produces_follows_and_replays_many_partitions(tmp_path, client, node):
    with running_process(tmp_path, node) as process:
        command = [sys.executable, "-c", _PROGRAM, process.listen]
        environment = {**os.environ, **environment_of(client)}
        subprocess.run(command, env=environment, cwd=tmp_path, check=True, timeout=100)
