"""``quorumlog serve`` and ``quorumlog dev``."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from cli.runner import invoke
from quorumlog.cli import dev as dev_module
from quorumlog.cli.dev import DevCluster
from quorumlog.errors import Unavailable
from quorumlog.server.node import main as node_main
from quorumlog.server.node.config import NodeConfig
from support.hooked_cluster import HookedCluster


def test_serve_passes_its_flags_to_the_node_and_returns_its_exit_code(
    cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[NodeConfig] = []

    def run(config: NodeConfig, *, stop_at_eof: bool) -> int:
        assert not stop_at_eof
        served.append(config)
        return 1

    monkeypatch.setattr(node_main, "run", run)
    outcome = invoke(
        cluster,
        *("serve", "--data-dir", "d", "--listen", "127.0.0.1:1234", "--gossip", "127.0.0.1:1235"),
        *("--join", "a:1", "--join", "b:2", "--name", "n", "--bootstrap-expect", "3"),
        *("--keys", "k.toml", "--scrub-bytes-s", "5000", "--http", "off"),
        *("--object-storage", "objects"),
    )
    assert outcome.code == 1
    config = served[0]
    assert (config.data_dir, config.listen, config.gossip) == (
        str(Path("d").absolute()),
        "127.0.0.1:1234",
        "127.0.0.1:1235",
    )
    assert (config.join, config.name, config.expect) == (("a:1", "b:2"), "n", 3)
    assert (config.keys, config.scrub_bytes_s) == (str(Path("k.toml").absolute()), 5000)
    assert (config.http, config.object_storage) == ("off", str(Path("objects").absolute()))
    invoke(cluster, "serve")
    assert served[1] == NodeConfig()


def test_dev_starts_every_node_with_the_others_as_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dev_module, "_is_free", lambda port: port not in (8082, 9693))
    assert "--http=off" in DevCluster(3, "data", 8000).command("node3")
    command = DevCluster(3, "data", 8000).command("node2")
    assert command[:4] == [sys.executable, "-m", "quorumlog", "serve"]
    assert command[4:] == [
        "--name=node2",
        "--data-dir=data/node2",
        "--listen=127.0.0.1:8001",
        "--gossip=127.0.0.1:8547",
        "--http=127.0.0.1:8081",
        "--kafka=127.0.0.1:9694",
        "--stop-at-eof",
        "--bootstrap-expect=3",
        "--join=127.0.0.1:8546",
        "--join=127.0.0.1:8548",
    ]


@pytest.mark.parametrize(
    ("kind", "above"), [(socket.SOCK_STREAM, 0), (socket.SOCK_DGRAM, dev_module.GOSSIP_PORT_ABOVE)]
)
def test_dev_reports_a_port_that_is_in_use(
    cluster: HookedCluster, kind: socket.SocketKind, above: int
) -> None:
    with socket.socket(socket.AF_INET, kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        port = taken.getsockname()[1]
        outcome = invoke(cluster, "dev", "--nodes", "1", "--base-port", str(port - above))
    assert outcome.code == 1
    assert len(outcome.error_lines) == 1
    assert f"port {port} of 127.0.0.1 is in use" in outcome.err
    assert "--base-port" in outcome.err


class ScriptedDev(DevCluster):
    """Runs small scripts instead of nodes."""

    def __init__(self, script: str, nodes: int = 1) -> None:
        super().__init__(nodes, "data", 8000)
        self.script = script
        self.lines: list[str] = []
        self.waiting: list[tuple[str, asyncio.Event]] = []

    def command(self, name: str) -> list[str]:
        return [sys.executable, "-c", f"NAME = {name!r}\n{self.script}"]

    async def _announce(self) -> None:
        return

    def _print(self, name: str, text: str) -> None:
        self.lines.append(f"{name}: {text}")
        for wanted, event in self.waiting:
            if sum(wanted in line for line in self.lines) >= 1:
                event.set()

    async def until(self, text: str) -> str:
        event = asyncio.Event()
        self.waiting.append((text, event))
        self._print("test", "looks")
        async with asyncio.timeout(20):
            await event.wait()
        return next(line for line in self.lines if text in line)


SLEEPS = "import time; print('serving', flush=True); time.sleep(60)"
IGNORES_SIGTERM = (
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
    "print('serving', flush=True); time.sleep(60)"
)


def interrupt() -> None:
    os.kill(os.getpid(), signal.SIGINT)


async def test_dev_prints_the_output_of_nodes_and_stops_them_on_ctrl_c() -> None:
    dev = ScriptedDev(SLEEPS, nodes=2)
    running = asyncio.ensure_future(dev.run())
    await dev.until("node1: serving")
    await dev.until("node2: serving")
    interrupt()
    assert await running == 0
    assert all(process.returncode == -signal.SIGTERM for process in dev._processes.values())


async def test_dev_restarts_a_killed_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dev_module, "RESTART_AFTER_S", 0.0)
    dev = ScriptedDev(SLEEPS)
    running = asyncio.ensure_future(dev.run())
    await dev.until("serving")
    first = dev._processes["node1"].pid
    dev.lines.clear()
    os.kill(first, signal.SIGKILL)
    await dev.until("node1 was killed by signal 9; it starts again")
    await dev.until("node1: serving")
    assert dev._processes["node1"].pid != first
    interrupt()
    assert await running == 0


async def test_dev_kills_a_node_that_does_not_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dev_module, "STOP_TIMEOUT_S", 0.1)
    dev = ScriptedDev(IGNORES_SIGTERM)
    running = asyncio.ensure_future(dev.run())
    await dev.until("serving")
    interrupt()
    assert await running == 0
    assert dev._processes["node1"].returncode == -signal.SIGKILL


async def test_dev_ends_if_a_node_repeatedly_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dev_module, "RESTART_AFTER_S", 0.0)
    dev = ScriptedDev("print('the disk is gone'); raise SystemExit(1)")
    with pytest.raises(Unavailable, match="node1 cannot run"):
        await dev.run()
    assert dev.lines.count("node1: the disk is gone") == dev_module.EARLY_EXITS_LIMIT


async def test_dev_does_not_restart_a_removed_node() -> None:
    dev = ScriptedDev(
        "import sys, time; print('serving', flush=True); sys.exit(78) if NAME == 'node1' else "
        "time.sleep(60)",
        nodes=2,
    )
    running = asyncio.ensure_future(dev.run())
    await dev.until("node1 left the cluster and is not started again")
    await dev.until("node2: serving")
    assert dev._processes["node2"].returncode is None
    os.kill(os.getpid(), signal.SIGHUP)  # the terminal is closed
    assert await running == 0
    assert dev._processes["node2"].returncode == -signal.SIGTERM


PRINTS_MUCH = "import time\nwhile True: print('x' * 1000, flush=True); time.sleep(0.0001)"


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [True, False])
def test_dev_ends_on_a_signal_if_its_output_is_blocked(is_read: bool) -> None:
    """The reader of its output has ended, or does not read."""
    script = (
        "import sys; from cli.test_serve_and_dev import PRINTS_MUCH, ScriptedDev; "
        "from quorumlog.cli.connect import run_async; "
        "from quorumlog.cli.dev import DevCluster; "
        "from quorumlog.server.node.log_output import print_in_background; print_in_background(); "
        "ScriptedDev._print = DevCluster._print; "
        "sys.exit(run_async(ScriptedDev(PRINTS_MUCH, 2).run()))"
    )
    reading, writing = os.pipe()
    root = Path(__file__).parents[2]
    paths = os.pathsep.join(map(str, (root / "src", root / "tests", root)))
    process = subprocess.Popen(
        [sys.executable, "-c", script], stdout=writing, env=os.environ | {"PYTHONPATH": paths}
    )
    os.close(writing)
    try:
        # The pipe is full, or will be closed.
        while len(os.read(reading, 1 << 16)) < 1 << 12:
            pass
        if not is_read:
            os.close(reading)
        time.sleep(0.5)
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=20) == 0
    finally:
        process.kill()
        process.wait()
        if is_read:
            os.close(reading)


async def test_dev_nodes_do_not_inherit_settings(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("QUORUMLOG_DATA_DIR", str(tmp_path))
    dev = ScriptedDev("import os; print('dir', os.environ.get('QUORUMLOG_DATA_DIR'), flush=True)")
    running: asyncio.Future[Any] = asyncio.ensure_future(dev.run())
    assert await dev.until("node1: dir") == "node1: dir None"
    interrupt()
    await running
