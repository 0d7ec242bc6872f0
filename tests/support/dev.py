"""Runs ``quorumlog dev``."""

import os
import re
import signal
import subprocess
from pathlib import Path

from examples.local_cluster import free_address
from quorumlog.cli.dev import check_ports
from quorumlog.errors import AddressInUse
from support.command_line import COMMAND, environment_for


class Dev:
    """The command in a new session, as in a terminal."""

    def __init__(self, directory: Path, nodes: int = 3) -> None:
        self._output = directory / "output"
        port = free_ports()
        self.servers = [f"127.0.0.1:{port + number}" for number in range(nodes)]
        with self._output.open("w") as output:
            self.process = subprocess.Popen(
                [
                    *(*COMMAND, "dev", "--nodes", str(nodes), "--base-port", str(port)),
                    *("--data-dir", str(directory / "data")),
                ],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment_for([]),
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        return self._output.read_text(encoding="utf-8")

    def node_pids(self, name: str) -> list[int]:
        """Return the ids of all processes that node ``name`` has had, from the output of the
        command."""
        return [int(pid) for pid in re.findall(rf"{name} runs as process (\d+)", self.output)]

    def signal_all(self, number: int) -> None:
        """Send a signal to the command and all its nodes, like a terminal on Ctrl-C."""
        os.killpg(self.process.pid, number)

    def kill(self) -> None:
        if self.process.poll() is None:
            self.signal_all(signal.SIGKILL)
            self.process.wait()


def free_ports() -> int:
    """Return a base port for which all ports of the command are free."""
    while True:
        port = int(free_address().rpartition(":")[2])
        try:
            check_ports(3, port)
        except AddressInUse:
            continue
        return port
