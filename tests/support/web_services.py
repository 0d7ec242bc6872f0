"""Runs web servers with several workers, and the programs beside them."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any


@contextmanager
def running(
    command: str, directory: Path, address: str, descriptors: Sequence[int] = ()
) -> Iterator[None]:
    """Run ``python -m command`` in ``directory``, with ``address`` as ``QUORUMLOG_SERVER``."""
    with subprocess.Popen(
        [sys.executable, "-m", *command.split()],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "QUORUMLOG_SERVER": address},
        pass_fds=descriptors,
        start_new_session=True,
    ) as process:
        try:
            yield
            assert process.poll() is None, f"{command} has ended"
            process.terminate()
            process.wait(60)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def serving(command: str, directory: Path, address: str) -> Iterator[int]:
    """Yield the port of a server. ``{}`` in ``command`` becomes the descriptor of its socket, in
    which requests wait until a worker has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor = listener.fileno()
        with running(command.format(descriptor), directory, address, [descriptor]):
            yield listener.getsockname()[1]


def call(port: int, method: str, path: str) -> tuple[int, Any]:
    """Return the status and the JSON of the response."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        body = response.read()
    assert response.status < 500, body
    return response.status, json.loads(body)
