"""``quorumlog cluster balance``: shows the moves of replicas that the cluster plans.

The cluster computes the plan, and this module prints it with the names of the nodes. A partition
that an operator has placed is *pinned*, and no plan moves it.
"""

import dataclasses
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import byte_size, plural, print_json, print_line, print_table
from quorumlog.client.admin.member_views import workers_of

if TYPE_CHECKING:
    from quorumlog.client.admin.models import BalanceInfo, ClusterInfo
    from quorumlog.client.client import AsyncClient


@click.command()
@client_options
@pass_context
def balance(context: CliContext) -> None:
    """Show the moves that would balance the cluster.

    This changes nothing. The cluster moves replicas and leaders by itself while `cluster settings
    --balance` is on.
    """

    async def work(client: "AsyncClient") -> "tuple[BalanceInfo, ClusterInfo]":
        return await client.plan_balance(), await client.cluster_status()

    plan, status = with_client(context, work)
    if context.json:
        print_json(dataclasses.asdict(plan))
        return
    names = {node.id: node.name or node.id for node in workers_of(status)}

    def named(nodes: Iterable[str]) -> str:
        return ",".join(names.get(node, node) for node in nodes)

    if plan.moves:
        print_table(
            ["PARTITION", "FROM", "TO", "COPIES", "REASON"],
            [
                [
                    f"{move.topic}/{move.partition}",
                    named(move.replicas),
                    named(move.wanted),
                    byte_size(move.copied_bytes),
                    move.reason,
                ]
                for move in plan.moves
            ],
        )
        total = byte_size(sum(move.copied_bytes for move in plan.moves))
        print(f"{plural(len(plan.moves), 'partition')} to move, {total} to copy")
    else:
        print_line(f"no plan now, because {plan.obstacle}" if plan.obstacle else "nothing to move")
    if plan.pinned:
        print(
            f"{plural(plan.pinned, 'partition')} pinned by `cluster move` or `cluster transfer`: "
            "`cluster move --no-pin` releases one"
        )
    if not status.settings.balance:
        print("balancing is off: `quorumlog cluster settings --balance on` turns it on")
