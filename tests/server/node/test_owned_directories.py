"""Programs that call ``quorumlog.open`` with a directory of a node."""

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from structlog.testing import capture_logs

import quorumlog
from quorumlog import AsyncClient, Node, NodeConfig
from quorumlog.cli.main import run
from quorumlog.errors import OwnedByNode
from quorumlog.types import RaftGroupId
from support.waiting import until
from upgrade.release import RELEASE_0_1, source_of

_APPEND = "import quorumlog, sys; quorumlog.open(sys.argv[1]).append(b'foreign')"


def config_in(directory: Path) -> NodeConfig:
    return NodeConfig(data_dir=directory, listen="127.0.0.1:0", gossip="127.0.0.1:0")


@pytest_asyncio.fixture
async def stopped(tmp_path: Path) -> AsyncIterator[Path]:
    """Create the data directory of a node with one partition, ``groups/1``, which has one
    record."""
    directory = tmp_path / "n"
    async with Node(config_in(directory)) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", partitions=1)
        async with client.producer("t") as producer:
            await producer.send(b"own")
    yield directory


def append_with_release_0_1(directory: Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(source_of(RELEASE_0_1))}
    return subprocess.run(
        [sys.executable, "-c", _APPEND, str(directory)],
        env=environment,
        capture_output=True,
        text=True,
    )


async def values_on(node: Node, topic: str) -> list[bytes]:
    async with (
        AsyncClient(node.address) as client,
        client.consumer(topic, start="earliest", follow=False) as consumer,
    ):
        return [record.value async for record in consumer if record.value is not None]


async def test_a_replica_can_be_followed_but_not_opened_by_a_program(
    stopped: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, link, all_groups = stopped.parent / "copy", stopped.parent / "link", stopped / "groups"
    shutil.copytree(all_groups / "1", copy)
    link.symlink_to(all_groups)
    monkeypatch.chdir(all_groups)
    before = sorted(stopped.parent.rglob("*"))
    for path in (stopped, all_groups, all_groups / "1", all_groups / "99", all_groups / "1" / "x"):
        with pytest.raises(OwnedByNode, match=r"quorumlog\.follow"):
            quorumlog.open(path)
    for path in (copy, link / "1", link, Path("1"), Path("../groups/1"), Path("2")):
        with pytest.raises(OwnedByNode, match=r"quorumlog\.follow"):
            await quorumlog.open_async(path)
    assert sorted(stopped.parent.rglob("*")) == before
    for path in (all_groups / "1", copy, link / "1"):
        with quorumlog.follow(path) as follower:
            assert [record.value for record in follower.read()] == [b"own"]


async def test_a_backup_is_not_restored_into_the_directory_of_a_node(stopped: Path) -> None:
    backup = stopped.parent / "backup"
    quorumlog.backup(stopped / "groups" / "1", backup)
    for name in ("7", "1"):
        with pytest.raises(OwnedByNode):
            quorumlog.restore(backup, stopped / "groups" / name)
        with pytest.raises(OwnedByNode):
            quorumlog.backup(backup, stopped / "groups" / name)
    quorumlog.restore(backup, stopped.parent / "restored")
    with quorumlog.open(stopped.parent / "restored") as log:
        assert log.append(b"more") == 1


async def test_a_separate_log_inside_the_directory_of_a_node_can_be_opened(stopped: Path) -> None:
    with quorumlog.open(stopped / "mine") as log:
        assert log.append(b"x") == 0
    # Release 0.1 could create a log in the data directory itself.
    shutil.copytree(stopped / "mine", stopped, dirs_exist_ok=True)
    with quorumlog.open(stopped) as log:
        assert log.append(b"x") == 1


@pytest.mark.slow
async def test_release_0_1_cannot_write_to_a_replica(
    stopped: Path,
) -> None:
    async with Node(config_in(stopped)) as node:
        while_running = append_with_release_0_1(stopped / "groups" / "1")
        assert await values_on(node, "t") == [b"own"]
    while_stopped = append_with_release_0_1(stopped / "groups" / "1")
    for outcome in (while_running, while_stopped):
        assert outcome.returncode == 1
        assert "UnusableDirectory" in outcome.stderr
    async with Node(config_in(stopped)) as node:
        assert await values_on(node, "t") == [b"own"]


@pytest.mark.long
async def test_an_only_replica_with_foreign_records_is_served_after_confirmation(
    stopped: Path,
) -> None:
    replica = stopped / "groups" / "1"
    shutil.rmtree(replica / "lock")  # as a node of release 0.1 writes it
    assert append_with_release_0_1(replica).returncode == 0
    with capture_logs() as logs:
        async with Node(config_in(stopped)) as node:
            await until(lambda: [line for line in logs if line["event"] == "partition_damaged"], 10)
            assert RaftGroupId(1) not in node._host.replicas
    assert f"delete {replica}/lock" in str(logs)
    (replica / "lock").unlink()
    async with Node(config_in(stopped)) as node:
        assert await values_on(node, "t") == [b"own", b"foreign"]


@pytest.mark.long
async def test_a_replica_can_be_repaired_only_while_its_node_is_stopped(
    stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    index = next((stopped / "groups" / "1").glob("*.index"))
    link = stopped.parent / "link"
    link.symlink_to(stopped / "groups" / "1")
    async with Node(config_in(stopped)):
        for path in (stopped / "groups" / "1", link):
            assert run(["log", "repair", str(path), "--yes"]) == 1
            assert "in use" in capsys.readouterr().err
    index.write_bytes(b"rot")
    assert run(["log", "repair", str(link), "--yes"]) == 0
    assert run(["log", "verify", str(stopped)]) == 0
    async with Node(config_in(stopped)) as node:
        assert await values_on(node, "t") == [b"own"]
