"""Runs a command line in this process against real brokers."""

import sys
from dataclasses import dataclass

from click.testing import CliRunner

from quorumlog.cli.connect import CliContext
from quorumlog.cli.main import run
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.hooked_cluster import HookedCluster


@dataclass(frozen=True)
class Outcome:
    code: int
    out: str
    err: str

    @property
    def error_lines(self) -> list[str]:
        return self.err.splitlines()


def invoke(cluster: HookedCluster | None, *arguments: str, stdin: bytes = b"") -> Outcome:
    """If ``cluster`` is None, no node responds."""
    if cluster is None:
        cluster = HookedCluster(nodes=1)
        for address in cluster.addresses:
            cluster.kill(address)
    servers = {"QUORUMLOG_SERVER": ",".join(cluster.addresses)}
    with CliRunner(env=servers).isolation(input=stdin, env=servers) as (out, err, _):
        code = run(arguments, CliContext(connector=cluster))
        sys.stderr.flush()
        return Outcome(code, out.getvalue().decode(), err.getvalue().decode())


def change_status(cluster: HookedCluster, node: str = "", **fields: object) -> None:
    """Replace fields in every status, or in its entry of ``node``."""

    def change(address: str, status: pb.ClusterStatus) -> None:
        message = next(each for each in status.nodes if each.id == node) if node else status
        for name in fields:
            message.ClearField(name)
        message.MergeFrom(type(message)(**fields))

    cluster.intercept("Status", after=change)
