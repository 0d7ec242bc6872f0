"""``python -m quorumlog.testing.fork_server DESCRIPTOR``: starts the processes of test clusters.

It imports the code of a node once. Each process is a fork of this one, so it starts within
milliseconds. It is also a child of this one, which can signal it without a race for its id.

When the process of the tests ends, for whatever reason, this one kills all that it has started,
removes temporary directories, and ends too.
"""

import gc
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from typing import Final

from quorumlog.testing.messages import receive_request
from quorumlog.testing.network import run_network
from quorumlog.testing.node_process import run_node

_PROGRAMS: Final[dict[str, Callable[..., int]]] = {"network": run_network, "node": run_node}


class ForkServer:
    """The public methods handle the requests of :mod:`quorumlog.testing.processes`.

    The sender chooses the ``key`` of a process. So it can end a process even if an exception, such
    as that of Ctrl-C, has interrupted the request that started it.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._attached: socket.socket | None = None
        self._children: dict[int, int] = {}
        self._stopped: set[int] = set()
        self._directories: list[str] = []

    def serve(self) -> None:
        """Handle requests until the process of the tests ends."""
        while (request := receive_request(self._connection)) is not None:
            self._attached = request.attached
            method, *arguments = request.content
            request.respond(getattr(self, method)(*arguments))
            if self._attached is not None:
                self._attached.close()

    def start(self, key: int, program: str, output: str, *arguments: object) -> None:
        """Run ``program`` in a new process, with its output in a file. It gets the attached socket
        and ``arguments``."""
        pid = os.fork()
        if pid == 0:
            self._connection.close()
            flags = os.O_CREAT | os.O_APPEND | os.O_WRONLY
            descriptor = os.open(output, flags, 0o644)
            os.dup2(descriptor, 1)
            os.dup2(descriptor, 2)
            os.close(descriptor)
            if self._attached is not None:
                # Without this, the connection would end before the last log lines are written, and
                # the other side would take that for the end of the process.
                os.dup(self._attached.fileno())
            sys.exit(_PROGRAMS[program](self._attached, *arguments))
        self._children[key] = pid

    def send_signal(self, key: int, number: int) -> None:
        """Send a signal, unless the process was ended. SIGSTOP has stopped all of its threads when
        this returns."""
        pid = self._children.get(key)
        if pid is not None:
            os.kill(pid, number)
            if number == signal.SIGCONT:
                self._stopped.discard(key)
            elif number == signal.SIGSTOP and key not in self._stopped:
                # A stop is reported only once. macOS has no `os.waitid` that could leave it.
                self._stopped.add(key)
                if not os.WIFSTOPPED(os.waitpid(pid, os.WUNTRACED)[1]):
                    del self._children[key]

    def end(self, key: int) -> None:
        """Kill a process if it was started and has not ended. Returns when nothing of it is
        left."""
        pid = self._children.pop(key, None)
        if pid is not None:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)

    def remove_at_end(self, directory: str) -> None:
        """Remove ``directory`` when the process of the tests ends, if it still exists."""
        self._directories.append(directory)

    def close(self) -> None:
        for key in list(self._children):
            self.end(key)
        for directory in self._directories:
            shutil.rmtree(directory, ignore_errors=True)


def main(kind: type[ForkServer] = ForkServer) -> None:
    server = kind(socket.socket(fileno=int(sys.argv[1])))
    pid = os.getpid()
    # The new processes do not copy the pages of these objects.
    gc.collect()
    gc.freeze()
    try:
        server.serve()
    finally:
        if os.getpid() == pid:
            server.close()


if __name__ == "__main__":
    main()
