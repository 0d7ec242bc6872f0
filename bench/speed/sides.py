"""The processes of one side of a comparison, which all run the code of one commit."""

import contextlib
import io
import json
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.peers.processes import cpu_s
from bench.servers import killed_at_the_end
from bench.speed.loads import NODES, Run
from examples.local_cluster import LocalCluster
from quorumlog._base.runtime.system import environment_without_settings

ROOT: Final = Path(__file__).parents[2]
_PRODUCT: Final = ("src", "api", "log", "replication", "discovery", "tools")
_COMPILER: Final = "tools/compile_loops.py"


class ComparisonFailed(Exception):
    """A commit does not exist, or a client has failed."""


def source_of(commit: str | None, target: Path) -> Path:
    """Extract ``commit``, and return its directory for ``PYTHONPATH``. None: the working tree."""
    if commit is None:
        return _compiled(ROOT)
    command = ["git", "-C", str(ROOT), "archive", "--end-of-options", commit, *_PRODUCT]
    packed = subprocess.run(command, capture_output=True, check=False)
    if packed.returncode:
        reason = packed.stderr.decode(errors="replace").strip()
        raise ComparisonFailed(f"{commit!r} must be a commit of this clone ({reason})")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(target, filter="tar")
    return _compiled(target)


def _compiled(tree: Path) -> Path:
    """Compile the loops of a tree, which has some from release 0.8 on."""
    if (tree / _COMPILER).exists():
        subprocess.run([sys.executable, tree / _COMPILER, "--if-possible"], check=True)
    return tree / "src"


class LoadClient:
    """A process of :mod:`bench.speed.loads`."""

    def __init__(self, process: "subprocess.Popen[str]", source: Path) -> None:
        if process.stdin is None or process.stdout is None:
            raise ValueError("the process needs pipes")
        self._requests = process.stdin
        self._responses = process.stdout
        self._source = source

    def wait_until_prepared(self) -> None:
        imported = Path(self._response())
        if not imported.is_relative_to(self._source):
            raise ComparisonFailed(f"the client of {self._source} has imported {imported}")

    def run(self, seconds: float) -> Run:
        print(seconds, file=self._requests, flush=True)
        return Run(**json.loads(self._response()))

    def _response(self) -> str:
        line = self._responses.readline()
        if not line:
            raise ComparisonFailed(f"the client of {self._source} has exited: see its error above")
        return line.strip()


class Side:
    """A cluster that is started with :meth:`running`, and its clients."""

    def __init__(self, source: Path, directory: Path) -> None:
        self._source = source
        # Otherwise an extracted commit might be compiled again by each process.
        self._environment = {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
        self._cluster = LocalCluster(directory, NODES, self._environment)

    def running(self) -> contextlib.AbstractContextManager[object]:
        return killed_at_the_end(self._cluster)

    def nodes_cpu_s(self) -> float:
        """Raises NodeFailed if a node has exited: the others would carry the load for less."""
        for node in self._cluster.nodes:
            node.check_running()
        return cpu_s(node.pid for node in self._cluster.nodes)

    @contextlib.contextmanager
    def client(self, load: str) -> Iterator[LoadClient]:
        with subprocess.Popen(
            [sys.executable, "-m", "bench.speed.loads", load, *self._cluster.servers],
            cwd=ROOT,
            env=environment_without_settings() | self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield LoadClient(process, self._source)
            finally:
                process.kill()
