"""Nodes whose log output fails. They must still serve requests, and end on a signal."""

import array
import fcntl
import json
import os
import signal
import subprocess
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from examples.local_cluster import free_address, serves
from quorumlog import Client
from quorumlog._base.runtime.system import environment_without_settings
from support.command_line import COMMAND
from support.waiting import wait_for

PIPE_BYTES = 4096
SECRET = "what only the user knows"


@contextmanager
def node(
    directory: Path, stderr: int | None, *, before: str = ""
) -> Iterator[tuple["subprocess.Popen[bytes]", str]]:
    """Run a node, and return its process and address. ``before`` has redirections of the shell."""
    listen = free_address()
    process = subprocess.Popen(
        ["sh", "-c", f'exec "$@" {before}', "sh", *COMMAND, "serve"],
        cwd=directory,
        stdin=subprocess.DEVNULL,
        stderr=stderr,
        env=environment_without_settings()
        | {
            "QUORUMLOG_LISTEN": listen,
            "QUORUMLOG_GOSSIP": free_address(),
            "QUORUMLOG_HTTP": "off",
            "QUORUMLOG_LOG_LEVEL": "debug",
        },
    )
    try:
        wait_for("the node", lambda: serves(listen), timeout_s=30)
        yield process, listen
    finally:
        process.kill()
        process.wait()


def use(listen: str) -> None:
    """Create, write and read partitions, which causes log output."""
    with Client(listen) as client:
        client.create_topic("t", partitions=20)
        with client.producer("t") as producer:
            producer.send_many([SECRET.encode(), b"b"])
        with client.consumer("t", start="earliest", follow=False) as consumer:
            assert len(list(consumer)) == 2


@pytest.mark.slow
def test_a_node_works_if_its_log_pipe_is_full(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    with node(tmp_path, writing) as (process, listen):
        os.close(writing)
        use(listen)
        # The pipe is full, so the thread waits in the middle of a line.
        wait_for("a full pipe", lambda: waiting_bytes(reading) >= PIPE_BYTES // 2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0
    os.close(reading)


def waiting_bytes(descriptor: int) -> int:
    count = array.array("i", [0])
    fcntl.ioctl(descriptor, termios.FIONREAD, count)
    return count[0]


@pytest.mark.slow
def test_a_node_works_if_the_reader_of_its_log_has_ended(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    with node(tmp_path, writing) as (process, listen):
        os.close(writing)
        os.close(reading)
        use(listen)
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0


@pytest.mark.slow
def test_a_node_works_if_the_disk_of_its_log_output_is_full(tmp_path: Path) -> None:
    with node(tmp_path, None, before="2>/dev/full") as (process, listen):
        use(listen)
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0


@pytest.mark.slow
def test_a_node_replaces_closed_standard_streams(tmp_path: Path) -> None:
    with node(tmp_path, None, before="<&- >&- 2>&-") as (process, listen):
        use(listen)
        for number in range(3):
            assert os.readlink(f"/proc/{process.pid}/fd/{number}") == "/dev/null"
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0


@pytest.mark.slow
def test_a_node_logs_and_ignores_a_hangup(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with log.open("wb") as output, node(tmp_path, output.fileno()) as (process, listen):
        process.send_signal(signal.SIGHUP)
        wait_for("the line", lambda: b"hangup_ignored" in log.read_bytes())
        use(listen)
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=10) == 0
    assert SECRET not in log.read_text()
    # The last line is written before the process ends.
    assert json.loads(log.read_text().splitlines()[-1])["event"] == "node_stopped"
