"""The processes that serve a ``file:`` directory, which are no children of the test."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from quorumlog._base.runtime.system import SystemDisk
from quorumlog.protocol.shared_directory import LOCK_NAME, signature
from support.waiting import wait_for


def is_served(path: Path) -> bool:
    return SystemDisk().is_locked(f"{path}/{LOCK_NAME}")


def delete_in_one_step(path: Path) -> None:
    """``rmtree`` alone fails if the node creates a file meanwhile, such as its commit file."""
    shutil.rmtree(path.rename(path.with_name("deleted")))


@contextmanager
def released_afterwards(path: Path) -> Iterator[None]:
    """Check that the processes end by themselves after the block. Otherwise they are killed."""
    try:
        yield
        wait_for("the end of the serving processes", lambda: not is_served(path), 60)
    finally:
        if is_served(path) and (serving := signature(str(path))):
            with suppress(ProcessLookupError):
                os.killpg(serving.process_group, signal.SIGKILL)


_EVALUATOR = """
import sys, quorumlog

with quorumlog.connect("file:" + sys.argv[1]) as client:
    store, table = client.event_store("events"), client.table("t")
    for line in sys.stdin:
        try:
            print(eval(line), flush=True)
        except quorumlog.QuorumlogError as error:
            print(type(error).__name__, error, sep=": ", flush=True)
"""

WITHOUT_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
"""With this command, root is like any other user, but can still read its Python."""


@contextmanager
def program_on(path: Path, *wrapper: str, **environment: str) -> Iterator[Callable[[str], str]]:
    """Run a program with a ``client`` of ``path``, through the command ``wrapper``.

    Yields a function that evaluates an expression there. It returns the value or the error as text.
    """
    command = [*wrapper, sys.executable, "-c", _EVALUATOR, str(path)]
    pipe, variables = subprocess.PIPE, os.environ | environment
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=variables) as process:

        def evaluate(expression: str) -> str:
            assert process.stdout is not None
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield evaluate


@contextmanager
def directory_of(owner: int) -> Iterator[Path]:
    """Yield a new directory of that user and group, with the usual umask."""
    if os.geteuid() != 0 or not shutil.which("setpriv"):
        pytest.skip("needs root and setpriv")
    # Not tmp_path, which only root can enter.
    with TemporaryDirectory(dir="/tmp") as directory:
        os.chown(directory, owner, owner)
        os.chmod(directory, 0o755)
        umask = os.umask(0o022)
        try:
            yield Path(directory)
        finally:
            os.umask(umask)
