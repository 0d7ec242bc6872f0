"""Runs database servers, for benchmarks and for tests."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.servers import ServerFailed

POSTGRESQL_USER: Final = "test"
POSTGRESQL_READY: Final = "ready to accept connections"

# Not `user=` of subprocess: that forks, which fails while gRPC has connections in this process.
_AS_USER: Final = ["setpriv", "--reuid=nobody"] if os.getuid() == 0 else []
"""Database servers do not run as root."""
_START_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.05


def find_postgresql() -> Path | None:
    """The directory with the programs of PostgreSQL, or None if it is not installed."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    initdb = shutil.which("initdb") or (found and found[-1])
    return Path(initdb).parent if initdb else None


@contextmanager
def running_postgresql(programs: Path, directory: Path, *settings: str) -> Iterator[None]:
    """A new server that only listens on a socket in ``directory``, where every user must be able to
    write. ``settings`` have the form ``name=value``. Raises ServerFailed."""
    with running(install_postgresql(programs, directory, *settings), directory, POSTGRESQL_READY):
        yield


def install_postgresql(programs: Path, directory: Path, *settings: str) -> list[str]:
    """Create the files of a server, and return the command that runs it. The arguments are those of
    :func:`running_postgresql`."""
    data = str(directory / "data")
    access = ["-U", POSTGRESQL_USER, "-A", "trust"]
    install([str(programs / "initdb"), data, *access, "--encoding=UTF8", "--no-sync"])
    options = [f"--{setting}" for setting in ("listen_addresses=", *settings)]
    return [str(programs / "postgres"), "-D", data, "-k", str(directory), *options]


def install(command: list[str]) -> None:
    """Run the program that creates the files of a server. Raises ServerFailed."""
    done = subprocess.run([*_AS_USER, *command], check=False, capture_output=True, text=True)
    if done.returncode:
        raise ServerFailed(f"{command[0]} ended with {done.returncode}: {done.stderr.strip()}")


@contextmanager
def running(
    command: list[str], directory: Path, when_ready: str, stop: int = signal.SIGTERM
) -> Iterator[None]:
    """Run a server. ``when_ready`` is what it logs when it accepts connections, and the signal
    ``stop`` ends it. Raises ServerFailed."""
    log = directory / "output"
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    with (
        log.open("w") as output,
        subprocess.Popen([*_AS_USER, *command], stdout=output, stderr=output) as process,
    ):
        try:
            while when_ready not in (logged := log.read_text("utf-8")):
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise ServerFailed(f"{command[0]} does not serve: {logged.strip()}")
                time.sleep(_POLL_S)
            yield
        finally:
            process.send_signal(stop)
