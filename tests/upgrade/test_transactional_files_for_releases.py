"""Releases before 0.4 refuse the files of a partition with Kafka transactions, and change none."""

import asyncio
import os
import subprocess
import sys

import pytest

import quorumlog
from quorumlog.log.format.transaction_end import Outcome
from support.partition_transactions import Writer
from support.scrapes import node_in
from upgrade.release import RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, environment_of

pytestmark = pytest.mark.slow

READ = """
import sys, quorumlog
from quorumlog.cli.main import run

replica, copy = sys.argv[1:]
for open_log in (quorumlog.open, getattr(quorumlog, "follow", quorumlog.open)):
    for path in (replica, copy):
        for start in (0, 1):
            try:
                with open_log(path) as log:
                    for record in log.read(start):
                        print(record.value)
            except quorumlog.QuorumlogError as error:
                print("refused:", error)
            else:
                sys.exit(f"{open_log} has read {path} without an error")
for path in (replica, copy):
    assert run(["log", "dump", path, "--records"]) != 0
    assert run(["log", "verify", path]) != 0
assert run(["log", "repair", replica, "--yes"]) != 0
"""


async def write(directory):
    """Returns the directory of the partition."""
    async with node_in(directory) as node, quorumlog.AsyncClient(node.address) as client:
        await client.create_topic("t")
        await client.fetch("t", 0)
        writer = Writer(node._broker, 1)
        for outcome, value in ((Outcome.ABORT, b"hidden"), (Outcome.COMMIT, b"shown")):
            await writer.send(value)
            await writer.end(outcome)
        await writer.send(b"hidden")
        return directory / "groups" / str(node._broker.metadata.partition("t", 0).group)


def test_earlier_releases_show_no_record_and_damage_nothing(tmp_path):
    replica, copy = asyncio.run(write(tmp_path / "node")), tmp_path / "copy"
    quorumlog.backup(replica, copy)
    [segment] = replica.glob("*.log")
    stored = segment.read_bytes()
    for commit in (RELEASE_0_1, RELEASE_0_2, RELEASE_0_3):
        done = subprocess.run(
            [sys.executable, "-c", READ, replica, copy],
            env=os.environ | environment_of(commit),
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, (commit, done.stdout, done.stderr)
        assert "hidden" not in done.stdout
        assert segment.read_bytes() == stored
    for open_log, path in ((quorumlog.follow, replica), (quorumlog.open, copy)):
        with open_log(path) as log:
            assert [record.value for record in log.read()] == [b"shown"]
