"""Server processes on loopback."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

from examples.local_cluster import LocalCluster, free_address


class ServerFailed(Exception):
    """A server ended, or did not serve in time. The message contains its last output."""


class Servers:
    """Starts processes by name. As a context manager, it kills all of them at the end."""

    def __init__(self, directory: Path) -> None:
        """``directory`` is created; it gets the output of each process as ``NAME.log``."""
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: str) -> None:
        # In a session of its own, so that Ctrl-C reaches only this program, which then ends them.
        with self._output(name).open("wb") as output:
            self._processes[name] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def send_signal(self, name: str, number: int) -> None:
        self._processes[name].send_signal(number)

    def stop(self, name: str, signal_number: int) -> None:
        self.send_signal(name, signal_number)
        self._processes[name].wait()

    def check_running(self) -> None:
        """Raises ServerFailed if one of the processes has ended."""
        for name, process in self._processes.items():
            if process.poll() is not None:
                raise ServerFailed(f"{name} ended with {process.returncode}: {self._last(name)}")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()

    def _output(self, name: str) -> Path:
        return self._directory / f"{name}.log"

    def _last(self, name: str) -> str:
        lines = self._output(name).read_text(encoding="utf-8", errors="replace").splitlines()
        return " ".join(lines[-3:]) or "(no output)"


@contextlib.contextmanager
def killed_at_the_end(cluster: LocalCluster) -> Iterator[LocalCluster]:
    """Start ``cluster``. Its data is not needed again, and a clean stop would sync all of it."""
    try:
        cluster.start()
        yield cluster
    finally:
        for node in cluster.nodes:
            if node.running:
                node.kill()


def free_port() -> int:
    """A port of 127.0.0.1 on which no process listens."""
    return int(free_address().rpartition(":")[2])
