"""Runs a node as a process of ``quorumlog serve``.

The nodes of ``quorumlog.testing`` are forks of one interpreter. A node here is a command of its
own, so it can run in a network namespace, under limits, or with the code of an earlier release.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Final

from examples.local_cluster.health import serves
from quorumlog import Tls
from quorumlog.testing import NodeFailed

STOP_TIMEOUT_S: Final = 30.0
"""A node exits within seconds after SIGTERM. One that does not exit in this time is killed."""

_POLL_S: Final = 0.05


class NodeProcess:
    """A node that can be killed and started again with the same directory and addresses.

    The process has its own session. So Ctrl-C on the terminal reaches only this program, which then
    stops its nodes.
    """

    popen: ClassVar[Callable[..., "subprocess.Popen[bytes]"]] = subprocess.Popen
    """Starts the process. The tests replace it."""

    def __init__(
        self,
        name: str,
        directory: Path,
        *,
        listen: str,
        gossip: str,
        arguments: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        launcher: Sequence[str] = (),
    ) -> None:
        """
        Args:
            directory: contains ``data/`` and ``output.log``.
            arguments: more flags of ``serve``.
            environment: settings (``QUORUMLOG_…``).
            launcher: a command that executes the command in its arguments, such as ``ip netns exec
                NAME``.
        """
        self.name = name
        self.listen = listen
        self.gossip = gossip
        self.data = directory / "data"
        self.output = directory / "output.log"
        self.tls: Tls | None = None
        """The files for TLS in the settings of the last start."""
        self._arguments = tuple(arguments)
        # Only one node on a machine could have the default HTTP port.
        self._environment = {"QUORUMLOG_HTTP": "off", **(environment or {})}
        self._launcher = tuple(launcher)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        return self._started().pid

    def start(self, settings: Mapping[str, str] | None = None) -> None:
        """Start the process without waiting until it serves. It appends to ``output.log``.

        ``settings`` (``QUORUMLOG_…``) apply only until the process ends.
        """
        if self.running:
            raise NodeFailed(f"{self.name} is already running")
        self.output.parent.mkdir(parents=True, exist_ok=True)
        command = [
            *(sys.executable, "-m", "quorumlog", "serve"),
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--listen={self.listen}",
            f"--gossip={self.gossip}",
            *self._arguments,
        ]
        environment = self._environment | dict(settings or {})
        self.tls = Tls.from_environment(environment)
        with self.output.open("ab") as output:
            self._process = type(self).popen(
                [*self._launcher, *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=_environment_without_settings() | environment,
                start_new_session=True,
            )

    def wait_serving(self, timeout_s: float = 30.0) -> None:
        """Wait until the node knows its cluster and accepts calls.

        Raises:
            NodeFailed: the node has ended, or does not serve within ``timeout_s``.
        """
        wait_all_serving([self], timeout_s)

    def check_running(self) -> None:
        """Raise NodeFailed with the last output of the node if it has ended."""
        if not self.running:
            raise NodeFailed(
                f"{self.name} ended with exit code {self.wait()}: {self.last_output()}"
            )

    def kill(self) -> None:
        """Kill the process with SIGKILL, so that it cannot flush anything, and wait for its end."""
        process = self._started()
        process.kill()
        process.wait()

    def pause(self) -> None:
        """Pause the process with SIGSTOP. Its connections stay open."""
        self._started().send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue the process with SIGCONT."""
        self._started().send_signal(signal.SIGCONT)

    def ask_to_stop(self) -> None:
        """Send SIGTERM without waiting. The node transfers its leaderships, flushes and exits."""
        self._started().send_signal(signal.SIGTERM)

    def terminate(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Call :meth:`ask_to_stop` and :meth:`wait`. Returns the exit code."""
        self.ask_to_stop()
        return self.wait(timeout_s)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait until the process ends, and kill it after ``timeout_s``.

        Returns:
            The exit code, or ``-SIGKILL`` if the process was killed.
        """
        process = self._started()
        try:
            return process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def last_output(self, lines: int = 3) -> str:
        """Return the last ``lines`` of the node's output."""
        if not self.output.exists():
            return "(no output)"
        text = self.output.read_text(encoding="utf-8", errors="replace")
        return "\n".join(text.splitlines()[-lines:]) or "(no output)"

    def _started(self) -> "subprocess.Popen[bytes]":
        if self._process is None:
            raise NodeFailed(f"{self.name} was never started")
        return self._process


def wait_all_serving(nodes: Sequence[NodeProcess], timeout_s: float = 30.0) -> None:
    """Wait until all ``nodes`` serve.

    Raises:
        NodeFailed: a node has ended, or does not serve within ``timeout_s``.
    """
    deadline = time.monotonic() + timeout_s
    waiting = list(nodes)
    while waiting := [node for node in waiting if not serves(node.listen, node.tls)]:
        for node in nodes:
            node.check_running()
        if time.monotonic() > deadline:
            node = waiting[0]
            raise NodeFailed(
                f"{node.name} does not serve after {timeout_s:.0f} s: {node.last_output()}"
            )
        time.sleep(_POLL_S)


def _environment_without_settings() -> dict[str, str]:
    """The settings of this program, such as its client's certificate, are not meant for a node."""
    return {
        name: text
        for name, text in os.environ.items()
        if name == "QUORUMLOG_NO_EXTENSIONS" or not name.startswith("QUORUMLOG_")
    }
