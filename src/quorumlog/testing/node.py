"""A node of a test cluster."""

import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.system import environment_without_settings
from quorumlog._base.scalars import argument
from quorumlog.errors import TimedOut
from quorumlog.testing.messages import Inherited, Routes, receive
from quorumlog.testing.processes import Process

if TYPE_CHECKING:
    from quorumlog.server.node.config import NodeConfig

TIMEOUT_S: Final = 30.0
"""Default limit for the time in which a node starts, stops or becomes ready."""


class NodeFailed(Exception):
    """A node of a test cluster does not run. The message has the end of its log output."""


class ClusterNode:
    """A node of a :class:`~quorumlog.testing.Cluster`, in a process of its own.

    Any thread can call the methods. ``stop``, ``restart`` and ``wait_ready`` can take seconds: in a
    coroutine, call them with ``asyncio.to_thread``. ``output`` is the file with its log output.
    """

    def __init__(self, config: "NodeConfig", output: Path, routes: Routes) -> None:
        self.name = config.name
        self.address = config.listen
        """HOST:PORT for clients. A restart does not change it."""
        self.http_address = "" if config.http == "off" else config.http
        """HOST:PORT of metrics and health checks, if the cluster has ``http="auto"``."""
        self.kafka_address = config.kafka
        """HOST:PORT for Kafka's clients, if the cluster has ``kafka="auto"``."""
        self.id = ""
        """The node id. Empty before the first start."""
        self.data_dir = Path(config.data_dir)
        self.tls = config.tls
        """The files for TLS, or None."""
        self.output = output
        self._config = config
        self._routes = routes
        self._inherited = Inherited(environment_without_settings(), os.getcwd())
        self._process: Process | None = None
        self._is_paused = False
        self._is_started = False
        self._is_ready = False
        self._has_ended = False
        self._receiving = threading.Lock()

    @property
    def token(self) -> str:
        """A token that allows everything if ``auth_mode`` is ``tokens``, otherwise ``""``."""
        from quorumlog.server.node.ports.access import own_token

        return own_token(self._config)

    def __repr__(self) -> str:
        return f"<{self.name} at {self.address}>"

    @property
    def running(self) -> bool:
        """False after ``kill`` and ``stop``, and while the node is paused."""
        return self._process is not None and not self._is_paused

    def kill(self) -> None:
        """End the node as ``kill -9`` does: it cannot flush its data or inform the other nodes."""
        process, self._process = self._process, None
        self._is_paused = False
        if process is not None:
            process.end()

    def pause(self) -> None:
        """Suspend the node as SIGSTOP does: its connections stay open, and nothing responds."""
        self._running_process().send_signal(signal.SIGSTOP)
        self._is_paused = True

    def resume(self) -> None:
        """Continue a paused node."""
        self._running_process().send_signal(signal.SIGCONT)
        self._is_paused = False

    def stop(self, timeout_s: float = TIMEOUT_S) -> None:
        """Stop the node as SIGTERM does: it transfers its leaderships and informs the other nodes.

        Does nothing if it is stopped. After ``timeout_s``, the node is killed, and this raises
        ``TimedOut``.
        """
        if self._process is None:
            return
        self._process.send_signal(signal.SIGTERM)
        self.resume()
        try:
            self._wait_until(lambda: self._has_ended, timeout_s, "has not stopped")
        finally:
            self.kill()

    def restart(self, timeout_s: float = TIMEOUT_S) -> None:
        """Start the node with the data that it has, and stop it first if it runs. Returns when it
        accepts connections.

        Raises ``NodeFailed`` if it cannot start, and ``TimedOut``.
        """
        self.stop(timeout_s)
        self.launch()
        self._wait_until(lambda: self._is_started, timeout_s, "has not started")

    def wait_ready(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the node has joined its cluster, which needs a majority of the nodes.

        Raises ``NodeFailed`` if it does not run, and ``TimedOut``.
        """
        self._wait_until(lambda: self._is_ready, timeout_s, "is not ready")

    def launch(self) -> None:
        """Start the process, and return without waiting for the node."""
        self._is_started = self._is_ready = self._has_ended = False
        self._process = Process()
        self._process.start("node", self.output, self._config, self._routes, self._inherited)

    def last_output(self, lines: int = 20) -> str:
        """Return the end of the log output."""
        text = self.output.read_text("utf-8", "replace") if self.output.exists() else ""
        return "\n".join(text.splitlines()[-argument(lines) :])

    def _running_process(self) -> Process:
        if self._process is None:
            raise NodeFailed(f"{self.name} does not run: start it with restart()")
        return self._process

    def _wait_until(self, is_reached: Callable[[], bool], timeout_s: float, problem: str) -> None:
        """Receive the reports of the process (``run_node``) until ``is_reached``."""
        connection = self._running_process().connection
        deadline_s = time.monotonic() + argument(timeout_s)
        with self._receiving:
            while not is_reached():
                if self._has_ended:
                    raise NodeFailed(f"{self.name} has ended:\n{self.last_output()}")
                connection.settimeout(max(deadline_s - time.monotonic(), 0.001))
                try:
                    report = receive(connection)
                except TimeoutError:
                    raise TimedOut(
                        f"{self.name} {problem} after {timeout_s:g} s:\n{self.last_output()}"
                    ) from None
                if report == "ready":
                    self._is_ready = True
                elif report:
                    self._is_started, self.id = True, report
                else:
                    self._has_ended = True
