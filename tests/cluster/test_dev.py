"""``quorumlog dev``, which runs a cluster in one terminal."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from examples.local_cluster import serves
from support.command_line import succeed, succeed_json
from support.dev import Dev
from support.waiting import wait_for

LINES = 20_000


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[Dev]:
    dev = Dev(tmp_path)
    try:
        wait_for("the three nodes", lambda: all(map(serves, dev.servers)), timeout_s=30)
        yield dev
    finally:
        dev.kill()


@pytest.mark.slow
def test_dev_restarts_a_killed_node_and_ends_on_ctrl_c(dev: Dev) -> None:
    servers = dev.servers
    succeed(servers, "topic", "create", "t", "--partitions", "3", "--replicas", "3")
    succeed(servers, "produce", "t", stdin="".join(f"{n}\n" for n in range(LINES // 2)))

    wait_for("the address of the console", lambda: "| console: http://127.0.0.1:" in dev.output)
    os.kill(dev.node_pids("node1")[0], signal.SIGKILL)
    succeed(servers, "produce", "t", stdin="".join(f"{n}\n" for n in range(LINES // 2, LINES)))
    consumed = succeed(servers, "consume", "t", "--from", "earliest", "--count", str(LINES))
    assert sorted(map(int, consumed.split())) == list(range(LINES))

    wait_for("node1's second life", lambda: len(dev.node_pids("node1")) == 2)
    wait_for("node1", lambda: serves(servers[0]))
    assert len(succeed_json(servers[:1], "cluster", "status")["nodes"]) == 3

    dev.signal_all(signal.SIGINT)
    assert dev.process.wait(timeout=15) == 0, dev.output
    pids = [pid for name in ("node1", "node2", "node3") for pid in dev.node_pids(name)]
    assert len(pids) == 4
    assert not any(map(is_running, pids))
    assert "Traceback" not in dev.output


@pytest.mark.slow
def test_nodes_end_if_dev_is_killed(tmp_path: Path) -> None:
    dev = Dev(tmp_path, nodes=2)
    try:
        wait_for("the nodes", lambda: dev.output.count("node_started") == 2, timeout_s=30)
        pids = [pid for name in ("node1", "node2") for pid in dev.node_pids(name)]
        dev.process.kill()
        dev.process.wait()
        wait_for("their end", lambda: not any(map(is_running, pids)), timeout_s=15)
    finally:
        with suppress(ProcessLookupError):
            dev.signal_all(signal.SIGKILL)
