"""Logs, nodes and commands in processes that lack the calls that macOS lacks, and have its own."""

import errno
import fcntl
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest

import quorumlog
from examples.local_cluster import serves
from quorumlog._base.runtime import system
from quorumlog.cli.dev import HTTP_PORT_ABOVE
from support.command_line import COMMAND, environment_for
from support.dev import Dev
from support.systems import missing_on
from support.waiting import wait_for

_EMBEDDED = """
import os
import quorumlog
from quorumlog.cli.main import run

assert not hasattr(os, "fdatasync") and not hasattr(os, "posix_fallocate")
assert run(["log", "new-key", "keys.toml"]) == run(["certs"]) == 0
with quorumlog.open("log", segment_bytes=65536, keys="keys.toml") as log:
    for number in range(100):
        log.append(b"%d" % number * 1000)
    log.backup("backup")
quorumlog.restore("backup", "restored")
with quorumlog.open("restored", keys="keys.toml") as log:
    assert [each.value for each in log.read()] == [b"%d" % n * 1000 for n in range(100)]
with quorumlog.open_tables("tables") as tables:
    tables.table("config").put("key", b"value")
with quorumlog.open_tables("tables") as tables:
    assert tables.table("config").get("key").value == b"value"
"""

_FIXTURES = """
from quorumlog import Client
from quorumlog.testing import Cluster

with Cluster(3) as cluster, Client(*cluster.servers) as client:
    cluster.nodes[0].pause()
    cluster.nodes[0].pause()
    cluster.nodes[0].resume()
    cluster.nodes[1].restart()
    client.table("config").put("key", b"value")
"""


@pytest.fixture
def syncs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Makes new processes behave as on macOS. Returns the file that lists their syncs."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1] / "support" / "macos"))
    monkeypatch.setenv("MACOS_LACKS", json.dumps(missing_on("darwin")))
    monkeypatch.setenv("MACOS_SYNCS", str(tmp_path / "syncs"))
    return tmp_path / "syncs"


def run(directory: Path, *command: str, servers: tuple[str, ...] = (), stdin: str = "") -> str:
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment_for(servers),
        input=stdin,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def check_full_syncs(syncs: Path) -> None:
    lines = syncs.read_text().splitlines()
    assert any(line.endswith(".log") for line in lines)
    assert [line for line in lines if not line.startswith("F_FULLFSYNC ")] == []


@pytest.mark.long
def test_embedded_logs_work_and_sync_only_with_f_fullfsync(syncs: Path, tmp_path: Path) -> None:
    run(tmp_path, sys.executable, "-c", _EMBEDDED)
    check_full_syncs(syncs)


@pytest.mark.slow
def test_two_clients_share_a_directory_with_a_long_path(syncs: Path, tmp_path: Path) -> None:
    program = """
from quorumlog import connect

with connect("file:" + "d" * 200) as first, connect("file:" + "d" * 200) as second:
    first.table("t").put("key", b"value")
    assert second.table("t").get("key").value == b"value"
"""
    run(tmp_path, sys.executable, "-c", program)
    check_full_syncs(syncs)


@pytest.mark.slow
def test_clusters_for_tests_work(syncs: Path, tmp_path: Path) -> None:
    run(tmp_path, sys.executable, "-c", _FIXTURES)
    check_full_syncs(syncs)


@pytest.mark.slow
def test_dev_works_with_more_partitions_than_256_descriptors_allow(
    syncs: Path, tmp_path: Path
) -> None:
    dev = Dev(tmp_path)
    try:
        wait_for("the three nodes", lambda: all(map(serves, dev.servers)), timeout_s=60)

        def command(*arguments: str, stdin: str = "") -> str:
            return run(tmp_path, *COMMAND, *arguments, servers=tuple(dev.servers), stdin=stdin)

        command("topic", "create", "t", "--partitions", "130", "--replicas", "3")
        command("produce", "t", stdin="a\nb\n")
        assert sorted(command("consume", "t", "--group", "g", "--count", "2").split()) == ["a", "b"]
        assert command("lock", "name", "--", "echo", "held") == "held\n"
        port = int(dev.servers[0].rpartition(":")[2]) + HTTP_PORT_ABOVE
        with urlopen(f"http://127.0.0.1:{port}/metrics") as metrics:
            assert b"\nprocess_open_fds " in metrics.read()
        dev.signal_all(signal.SIGINT)
        assert dev.process.wait(timeout=30) == 0, dev.output
    finally:
        dev.kill()
    assert "Traceback" not in dev.output
    check_full_syncs(syncs)


@pytest.mark.parametrize(("number", "is_synced"), [(errno.ENOTSUP, True), (errno.EIO, False)])
def test_fsync_replaces_f_fullfsync_only_where_the_file_system_lacks_it(
    number: int, is_synced: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(descriptor: int, command: int) -> None:
        raise OSError(number, os.strerror(number))

    with quorumlog.open(tmp_path) as log, monkeypatch.context() as macos:
        macos.setattr(system, "_FULL_SYNC", 51)
        macos.setattr(fcntl, "fcntl", fail)
        if is_synced:
            assert log.append(b"value") == 0
        else:
            with pytest.raises(quorumlog.QuorumlogError, match="Input/output error"):
                log.append(b"value")


def test_files_of_finder_and_tar_change_nothing(tmp_path: Path) -> None:
    def visit(directory: Path) -> None:
        for path in list(directory.glob("[!.]*")):
            path.with_name(f"._{path.name}").write_bytes(b"\0\5\26\7")
        (directory / ".DS_Store").write_bytes(b"\0\0\0\1Bud1")

    for name in ("log", "backup", "restored"):
        (tmp_path / name).mkdir()
    with quorumlog.open(tmp_path / "log") as log:
        for _ in range(2):
            log.append(b"value")
            visit(tmp_path / "log")
            visit(tmp_path / "backup")
            log.backup(tmp_path / "backup")
    visit(tmp_path / "restored")
    quorumlog.restore(tmp_path / "backup", tmp_path / "restored")
    for name in ("log", "restored"):
        with quorumlog.open(tmp_path / name) as log:
            assert len(list(log.read())) == 2
