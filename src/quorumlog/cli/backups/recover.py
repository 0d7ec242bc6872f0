"""``quorumlog cluster recover``: makes a new cluster of a node that has lost its majority.

``quorumlog.backups.recovery`` does the work, in the data directory of the stopped node. It first
makes a *plan* of what is kept and what is lost. This module prints the plan, asks the user, and
prints the outcome.
"""

import os
import sys
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from quorumlog._base.quoting import escaped
from quorumlog._base.runtime.system import require_posix
from quorumlog.cli.backups.backup import dependence_on, has_everything, print_warnings
from quorumlog.cli.connect import CliContext, json_option, pass_context
from quorumlog.cli.output import local_time, plural, print_json

if TYPE_CHECKING:
    from quorumlog.backups.recovery import Outcome, Plan


@click.command()
@click.option(
    "--config",
    "config_file",
    metavar="FILE",
    help="Read the node's settings from this TOML file. [env: QUORUMLOG_CONFIG]",
)
@click.option(
    "--data-dir", metavar="DIR", help="Recover the node in DIR. [default: ./quorumlog-data]"
)
@click.option("--keys", metavar="FILE", help="Read encrypted logs with the keys in FILE.")
@click.option("--object-storage", metavar="BUCKET", help="The node's bucket, to check its records.")
@click.option(
    "--assume-lost",
    metavar="NODE",
    multiple=True,
    help="Continue if an unknown process, such as a proxy, listens at the address of NODE. "
    "Repeatable.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
@pass_context
def recover(
    context: CliContext,
    config_file: str | None,
    data_dir: str | None,
    keys: str | None,
    object_storage: str | None,
    assume_lost: tuple[str, ...],
    yes: bool,
) -> int:
    """Rebuild the cluster from one surviving node.

    Use it after a majority of the nodes is permanently lost. Run it on the stopped node's machine,
    with its settings. Acknowledged records that only the other nodes had are lost, and those nodes
    can never rejoin. The command shows what may be lost and asks for confirmation; without a
    terminal or --yes, it then exits with 1. If it is interrupted, run it again.
    """
    require_posix("a node")
    from quorumlog.backups.recovery import recover_node, unused_path
    from quorumlog.server.node.config import load_config

    def confirm(plan: "Plan") -> bool:
        """Show the plan, and return whether to carry it out. A "no" at the terminal raises Abort,
        so the result is False only without a terminal and without ``--yes``."""
        asks = not yes and sys.stdin.isatty()
        if asks or not context.json:
            print(
                *map(escaped, _lines(plan)),
                sep="\n",
                file=sys.stderr if asks else sys.stdout,
                flush=True,
            )
        question = "Give up the other nodes permanently?"
        return click.confirm(question, abort=True, err=True) if asks else yes

    print_warnings()
    flags = {"data_dir": data_dir, "keys": keys, "object_storage": object_storage}
    config = load_config(flags, os.environ, config_file)
    directory = os.fspath(config.data_dir)
    outcome = recover_node(config, confirm, assume_lost)
    unused = unused_path(directory, outcome.identity)
    _print_outcome(context, directory, outcome, unused if os.path.exists(unused) else None)
    return 0 if outcome.is_done else 1


def _lines(plan: "Plan") -> Iterator[str]:
    """Return the lines that tell the user what a recovery keeps and gives up."""
    from quorumlog.backups.uploads import ONLY_UPLOADED

    result = plan.result
    nodes = ", ".join(f"{lost_node.name} ({lost_node.address})" for lost_node in plan.lost_nodes)
    yield f"these nodes do not respond, and can never return after a recovery: {nodes}"
    yield (
        f"kept: all that this node has of {plural(len(plan.end_offsets), 'partition')}, "
        f"last written {local_time(plan.last_write_ms)}"
    )
    yield (
        "may be lost: acknowledged records and changes that had not reached this node, also "
        "earlier ones if it was behind"
    )
    for name in result.missing:
        yield f"lost: all of {name}, of which this node has no replica"
    for records in result.left_out:
        yield f"left out: {records}"
    if any(records.reason == ONLY_UPLOADED for records in result.left_out):
        yield "to check that the bucket has these records, run the command with --object-storage"
    yield from map(dependence_on, result.needed_folders)
    yield from result.notes
    yield "programs must be restarted, because topics get new ids and later offsets are used again"


def _print_outcome(
    context: CliContext, directory: str, outcome: "Outcome", unused: str | None
) -> None:
    """Print the result. ``unused`` is the folder with the replicas that the new node does not use.

    The outcome has no plan if the command has only finished an interrupted recovery, or if the node
    was the only one of its cluster."""
    identity, plan, is_done = outcome
    if context.json:
        # The fields of the plan's result go to the top level of the document.
        details = {} if plan is None else asdict(plan) | {"complete": has_everything(plan.result)}
        print_json(
            details.pop("result", {})
            | details
            | {"node_id": identity.node_id, "cluster_id": identity.cluster_id}
            | {"directory": directory, "unused": unused, "done": is_done}
        )
    elif not is_done:
        print("the node is not recovered: run the command again with --yes to recover it")
    else:
        if plan is not None and (plan.result.missing or plan.result.left_out):
            print("recovered without the records that are named above as lost or left out")
        if unused:
            print(f"{unused} has damaged or deleted replicas: remove it if you do not need them")
        print(
            f"{directory} is the only node of cluster {identity.cluster_id}: start it with its "
            "usual settings, then empty nodes with `--join`"
        )
