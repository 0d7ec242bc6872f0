"""The processes of test clusters, which the fork server of this process starts and signals."""

import atexit
import functools
import itertools
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

from quorumlog._base.runtime.system import environment_without_settings, require_posix
from quorumlog.testing.messages import Requester

_keys: Final = itertools.count()


class Process:
    """A process that can be started once. ``connection`` is connected to it, and ends with it."""

    def __init__(self) -> None:
        self._server = fork_server()
        self._key = next(_keys)
        self.connection, self._other_end = socket.socketpair()

    def start(self, program: str, output: Path, *arguments: object) -> None:
        """Start a program of the fork server. It appends its output to a file."""
        with self._other_end as attached:
            self._server.request(
                "start", self._key, program, str(output), *arguments, attached=attached
            )

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal. SIGSTOP has stopped all threads of the process when this returns."""
        self._server.request("send_signal", self._key, number)

    def end(self) -> None:
        """Kill the process, if it was started and has not ended. Its ports and files are free
        then."""
        self._server.request("end", self._key)
        self.connection.close()
        self._other_end.close()


def fork_server() -> Requester:
    """Return the connection to the fork server of this process, and start it at the first call.

    It ends with this process.
    """
    require_posix("a cluster for tests")
    return start_fork_server(os.getpid(), "-m", f"{__package__}.fork_server")


@functools.cache
def start_fork_server(process_id: int, *program: str) -> Requester:
    """Start a fork server for the process ``process_id``, the present one. ``program`` are the
    arguments with which Python runs it."""
    connection, other_end = socket.socketpair()
    with other_end:
        server = subprocess.Popen(
            # With -P, modules in the working directory cannot replace others.
            [sys.executable, "-P", *program, str(other_end.fileno())],
            pass_fds=[other_end.fileno()],
            stdin=subprocess.DEVNULL,
            env=environment_without_settings(),
            # Ctrl-C in a terminal is for this process, which then ends the others.
            start_new_session=True,
        )

    def close() -> None:
        connection.close()
        server.wait()

    atexit.register(close)
    # Forks of this process must not keep the fork server alive.
    os.register_at_fork(after_in_child=connection.close)
    return Requester(connection)


def remove_at_end(directory: Path) -> None:
    """Remove ``directory`` when this process ends, even if it is killed."""
    fork_server().request("remove_at_end", str(directory))
