"""Run ``quorumlog`` commands as forks of a process that has imported their code.

With a new interpreter, a node takes half a second of CPU time until it starts, and the tests start
hundreds. A fork runs the same command line, in its own session and with its own environment.
"""

import ctypes
import itertools
import os
import select
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Final

from quorumlog.testing.processes import start_fork_server

_SERVER: Final = str(Path(__file__).with_name("command_server.py"))
_SYS_PIDFD_OPEN: Final = 434
_keys: Final = itertools.count()


def _pidfd_open(pid: int) -> int:
    """As ``os.pidfd_open``, which builds of Python for old C libraries lack, such as conda's."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class ForkedCommand:
    """Has those methods of ``subprocess.Popen`` that do not need pipes."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        streams: Sequence[IO[Any]],
        directory: str | Path = ".",
    ) -> None:
        """``streams`` are stdin, stdout and stderr."""
        self.returncode: int | None = None
        self._server = start_fork_server(os.getpid(), _SERVER)
        self._key = next(_keys)
        self.pid: int = self._server.request(
            "run",
            self._key,
            list(arguments),
            dict(environment),
            os.path.abspath(directory),
            [f"/proc/{os.getpid()}/fd/{stream.fileno()}" for stream in streams],
        )
        self._end = _pidfd_open(self.pid)

    def poll(self) -> int | None:
        return self._wait(0)

    def wait(self, timeout: float | None = None) -> int:
        returncode = self._wait(timeout)
        if returncode is None:
            raise subprocess.TimeoutExpired("quorumlog", timeout or 0)
        return returncode

    def _wait(self, timeout_s: float | None) -> int | None:
        if self.returncode is None:
            end = select.poll()
            end.register(self._end, select.POLLIN)
            if end.poll(None if timeout_s is None else timeout_s * 1000):
                self.returncode = self._server.request("reap", self._key)
                os.close(self._end)
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        self._server.request("send_signal", self._key, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run_forked(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    *,
    stdin: str = "",
    directory: str | Path = ".",
    timeout_s: float,
) -> "subprocess.CompletedProcess[str]":
    """Run ``quorumlog`` until it ends, as ``subprocess.run`` does. Kills it after ``timeout_s``."""
    with ExitStack() as files:
        streams = [files.enter_context(TemporaryFile("w+", encoding="utf-8")) for _ in range(3)]
        streams[0].write(stdin)
        streams[0].seek(0)
        command = ForkedCommand(arguments, environment, streams, directory)
        try:
            returncode = command.wait(timeout_s)
        except subprocess.TimeoutExpired:
            command.kill()
            command.wait()
            raise
        outputs = []
        for stream in streams[1:]:
            stream.seek(0)
            outputs.append(stream.read())
        return subprocess.CompletedProcess(arguments, returncode, *outputs)


def popen(command: Sequence[str], **options: Any) -> Any:
    """Start a node, instead of ``subprocess.Popen`` in :class:`examples.local_cluster.NodeProcess`.

    Other programs and other source code need an interpreter of their own.
    """
    environment, output = options["env"], options["stdout"]
    is_present_code = environment.get("PYTHONPATH") == os.environ.get("PYTHONPATH")
    if command[:3] != [sys.executable, "-m", "quorumlog"] or not is_present_code:
        return subprocess.Popen(command, **options)
    with open(os.devnull, "rb") as nothing:
        return ForkedCommand(command[3:], environment, (nothing, output, output))
