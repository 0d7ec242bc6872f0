"""Runs ``quorumlog consume t`` in this process, and keeps its output as bytes."""

import io
import sys
from dataclasses import dataclass
from typing import Any

import pyarrow.parquet as pq
from click.testing import CliRunner

from quorumlog.cli.connect import CliContext
from quorumlog.cli.main import run
from support.hooked_cluster import HookedCluster


@dataclass(frozen=True)
class Export:
    code: int
    data: bytes
    err: str

    def table(self) -> Any:
        """Read the output of a successful command as Parquet."""
        assert self.code == 0, self.err
        return pq.ParquetFile(io.BytesIO(self.data)).read()

    def column(self, name: str) -> Any:
        return self.table()[name].to_pylist()


def export(cluster: HookedCluster, *options: str) -> Export:
    command = ["consume", "t", "--server", cluster.addresses[0], *options]
    with CliRunner().isolation() as (out, err, _):
        code = run(command, CliContext(connector=cluster))
        sys.stderr.flush()
        return Export(code, out.getvalue(), err.getvalue().decode())
