"""``quorumlog dev``: runs a local cluster of node processes in one terminal."""

import asyncio
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Final

import click

from quorumlog._base.runtime.system import (
    absolute_path,
    environment_without_settings,
    require_posix,
)
from quorumlog._base.runtime.tasks import TaskGroup, gather
from quorumlog.cli.connect import run_async
from quorumlog.errors import AddressInUse, InvariantViolation, QuorumlogError, Unavailable

HOST: Final = "127.0.0.1"
DEFAULT_PORT: Final = 7400
GOSSIP_PORT_ABOVE: Final = 546
"""Difference between the first gossip port and the first gRPC port: 7946 for 7400."""
HTTP_PORT_ABOVE: Final = 80
KAFKA_PORT_ABOVE: Final = 1692
"""9092 for 7400. Ports that are in use are skipped."""

RESTART_AFTER_S: Final = 2.0
STOP_TIMEOUT_S: Final = 30.0
READY_TIMEOUT_S: Final = 60.0
EARLY_EXIT_S: Final = 5.0
EARLY_EXITS_LIMIT: Final = 3
"""If a node ends within ``EARLY_EXIT_S`` this many times in a row, restarts will not help."""

_COLOURS: Final = ("cyan", "magenta", "yellow", "green", "blue")


@click.command()
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    metavar="N",
    default=3,
    show_default=True,
    help="Number of nodes.",
)
@click.option(
    "--data-dir",
    metavar="DIR",
    default="./quorumlog-dev",
    show_default=True,
    help="Directory for the data of all nodes, which is kept after exit.",
)
@click.option(
    "--base-port",
    type=click.IntRange(1, 64_000),
    metavar="N",
    default=DEFAULT_PORT,
    show_default=True,
    help=f"gRPC port of the first node. Its HTTP port is {HTTP_PORT_ABOVE} higher, its "
    f"gossip port {GOSSIP_PORT_ABOVE}, and its Kafka port {KAFKA_PORT_ABOVE} if that is free.",
)
def dev(nodes: int, data_dir: str, base_port: int) -> int:
    """Run a local cluster in one terminal, until Ctrl-C.

    Each node is a separate process with its data in DIR. A node that dies is restarted after two
    seconds: try `kill -9`. The next `quorumlog dev` continues with the same data.
    """
    require_posix("a node")
    data_dir = absolute_path("--data-dir", data_dir)
    from quorumlog.server.node.log_output import print_in_background

    check_ports(nodes, base_port)
    print_in_background()
    return run_async(DevCluster(nodes, data_dir, base_port).run())


def check_ports(nodes: int, base_port: int) -> None:
    """Raise AddressInUse if one of the ports is in use."""
    for number in range(nodes):
        gossip_port = base_port + GOSSIP_PORT_ABOVE + number
        for port, kind in (
            (base_port + number, socket.SOCK_STREAM),
            (gossip_port, socket.SOCK_STREAM),
            (gossip_port, socket.SOCK_DGRAM),
        ):
            if not _is_free(port, kind):
                raise AddressInUse(
                    f"port {port} of {HOST} is in use: stop the program that uses it, for "
                    "example another `quorumlog dev`, or choose other ports with --base-port"
                )


def _is_free(port: int, kind: socket.SocketKind = socket.SOCK_STREAM) -> bool:
    with socket.socket(socket.AF_INET, kind) as probe:
        if kind == socket.SOCK_STREAM:
            # As a node does. Otherwise the closed connections of the previous run would make the
            # port look used.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


class DevCluster:
    """The supervisor of the nodes: it starts them, prints their output, restarts those that end,
    and stops all of them."""

    def __init__(self, nodes: int, data_dir: str, base_port: int) -> None:
        self._names = [f"node{number}" for number in range(1, nodes + 1)]
        self._data_dir = Path(data_dir)
        self._base_port = base_port
        self._http = {
            name: f"{HOST}:{port}"
            for port, name in enumerate(self._names, base_port + HTTP_PORT_ABOVE)
            if _is_free(port)
        }
        """The HTTP address of each node. A node whose port is in use runs without one."""
        free = filter(_is_free, range(min(base_port + KAFKA_PORT_ABOVE, 65_000), 65_536))
        self._kafka = {name: f"{HOST}:{next(free)}" for name in self._names}
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._stop = asyncio.Event()
        self._failure: str | None = None

    async def run(self) -> int:
        """Run until Ctrl-C, SIGTERM or SIGHUP, or until a node repeatedly fails. Returns the exit
        code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._stop.set)
        for name in self._names:
            if name not in self._http:
                self._print(
                    "dev", f"{name} has no console and no metrics, because its HTTP port is in use"
                )
        async with TaskGroup() as tasks:
            supervisors = [tasks.create_task(self._supervise(name)) for name in self._names]
            ready = tasks.create_task(self._announce())
            await self._stop.wait()
            ready.cancel()
            self._print("dev", "stopping")
            await gather(*supervisors)
        if self._failure is not None:
            raise Unavailable(self._failure)
        self._print("dev", "stopped")
        return 0

    def command(self, name: str) -> list[str]:
        """Return the command line of a node."""
        number = self._names.index(name)
        node_count = len(self._names)
        gossip_port = self._base_port + GOSSIP_PORT_ABOVE
        others = [f"{HOST}:{gossip_port + other}" for other in range(node_count) if other != number]
        return [
            *(sys.executable, "-m", "quorumlog", "serve"),
            f"--name={name}",
            f"--data-dir={self._data_dir / name}",
            f"--listen={HOST}:{self._base_port + number}",
            f"--gossip={HOST}:{gossip_port + number}",
            f"--http={self._http.get(name, 'off')}",
            f"--kafka={self._kafka[name]}",
            "--stop-at-eof",
            f"--bootstrap-expect={node_count}",
            # All others, so that the nodes find each other again whichever of them start.
            *(f"--join={address}" for address in others),
        ]

    async def _supervise(self, name: str) -> None:
        """Run a node, and restart it when it ends, until the cluster stops."""
        from quorumlog.server.node.main import NOT_A_MEMBER

        early_exits = 0
        while not self._stop.is_set():
            started_s = time.monotonic()
            code = await self._run_once(name)
            if self._stop.is_set():
                return
            if code == NOT_A_MEMBER and len(self._names) > 1:
                self._print("dev", f"{name} left the cluster and is not started again")
                return
            run_s = time.monotonic() - started_s
            # A negative code is a signal, such as the user's `kill -9`, and no failure of the node.
            early_exits = early_exits + 1 if run_s < EARLY_EXIT_S and code > 0 else 0
            if early_exits >= EARLY_EXITS_LIMIT:
                self._failure = f"{name} cannot run: its last lines above give the reason"
                self._stop.set()
                return
            how = f"was killed by signal {-code}" if code < 0 else f"ended with code {code}"
            self._print("dev", f"{name} {how}; it starts again in {RESTART_AFTER_S:g} s")
            await self._stopping_within(RESTART_AFTER_S)

    async def _run_once(self, name: str) -> int:
        """Run a node until it ends or the cluster stops, and return its exit code."""
        process = await asyncio.create_subprocess_exec(
            *self.command(name),
            # This pipe closes when this process ends for any reason. Then the node stops.
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env=environment_without_settings() | {"QUORUMLOG_LOG_FORMAT": "console"},
        )
        self._processes[name] = process
        self._print("dev", f"{name} runs as process {process.pid}")
        async with TaskGroup() as tasks:
            tasks.create_task(self._show_output(name, process))
            end = tasks.create_task(process.wait())
            stop = tasks.create_task(self._stop.wait())
            await asyncio.wait([end, stop], return_when=asyncio.FIRST_COMPLETED)
            stop.cancel()
            if process.returncode is None:
                await self._end(name, process)
        return process.returncode or 0

    async def _end(self, name: str, process: asyncio.subprocess.Process) -> None:
        """Send SIGTERM, and SIGKILL if the node does not stop in time."""
        process.terminate()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await process.wait()
        except TimeoutError:
            self._print("dev", f"{name} did not stop within {STOP_TIMEOUT_S:g} s and is killed")
            process.kill()

    async def _show_output(self, name: str, process: asyncio.subprocess.Process) -> None:
        output = process.stdout
        while output is not None:
            try:
                line = await output.readline()
            except ValueError:
                # The line exceeds the limit of the stream, which has dropped it.
                continue
            if not line:
                return
            self._print(name, line.decode(errors="replace").rstrip())

    async def _stopping_within(self, delay_s: float) -> bool:
        """Wait for ``delay_s``, but not beyond a request to stop. Returns whether one has come."""
        try:
            async with asyncio.timeout(delay_s):
                await self._stop.wait()
        except TimeoutError:
            return False
        return True

    def _all_run(self) -> bool:
        return len(self._processes) == len(self._names) and all(
            process.returncode is None for process in self._processes.values()
        )

    async def _announce(self) -> None:
        """Print instructions when the cluster is ready."""
        from quorumlog.client.client import AsyncClient

        servers = [f"{HOST}:{self._base_port + number}" for number in range(len(self._names))]
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        async with AsyncClient(*servers, request_timeout_s=1.0) as client:
            while True:
                try:
                    status = await client.cluster_status()
                    complete = len(status.nodes) >= len(self._names)
                    if status.leader is not None and complete and self._all_run():
                        break
                except InvariantViolation:
                    raise
                except QuorumlogError:
                    pass
                if time.monotonic() > deadline_s:
                    self._print(
                        "dev", f"not ready after {READY_TIMEOUT_S:g} s; see the lines above"
                    )
                    return
                await asyncio.sleep(0.2)
        server = "" if self._base_port == DEFAULT_PORT else f" --server {servers[0]}"
        http = list(self._http.values())[:1]
        replicas = min(3, len(self._names))
        for line in (
            f"ready: {len(self._names)} nodes at {', '.join(servers)}. In another terminal:",
            f"  quorumlog topic create t --partitions 3 --replicas {replicas}{server}",
            f"  seq 1 100000 | quorumlog produce t{server}",
            f"  quorumlog consume t --from earliest --count 100000{server} | tail -1",
            f"  quorumlog cluster status{server}",
            *(f"  curl http://{address}/metrics" for address in http),
            f"Kafka clients: bootstrap.servers={','.join(self._kafka.values())}",
            *(f"console: http://{address}/console/" for address in http),
            "Ctrl-C stops it; the data stays in " + str(self._data_dir),
        ):
            self._print("dev", line)

    def _print(self, name: str, text: str) -> None:
        prefix = f"{name:<5} | "
        if sys.stdout.isatty() and name in self._names:
            colour = _COLOURS[self._names.index(name) % len(_COLOURS)]
            prefix = click.style(prefix, fg=colour)
        print(f"{prefix}{text}", flush=True)
