"""``quorumlog cluster clients``, and the number of clients for ``cluster status``."""

import dataclasses
from typing import TYPE_CHECKING

import click

from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import local_time, plural, print_json, print_line, print_table
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.quotas import MAX_LISTED_CLIENTS

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient


@click.command()
@click.option("--principal", metavar="NAME", help="List only the connections of this principal.")
@click.option(
    "--limit",
    type=click.IntRange(0, MAX_LISTED_CLIENTS),
    default=1000,
    show_default=True,
    help="List at most this number, the oldest first.",
)
@client_options
@pass_context
def clients(context: CliContext, principal: str | None, limit: int) -> None:
    """List client connections and their principals.

    A gRPC or HTTP connection is listed until 10 s after its last request or stream.
    """
    info = with_client(
        context, lambda client: client.list_clients(principal=principal, limit=limit)
    )
    if context.json:
        print_json(dataclasses.asdict(info))
        return
    if info.clients:
        print_table(
            ["NODE", "ADDRESS", "PROTOCOL", "PRINCIPAL", "SINCE"],
            [
                [peer.node, peer.address, peer.protocol, peer.principal, local_time(peer.since_ms)]
                for peer in info.clients
            ],
        )
    shown = f", of which {len(info.clients):,} shown" if len(info.clients) < info.total else ""
    print(plural(info.total, "connection") + shown)
    if info.silent_nodes:
        print_line(f"no response from {', '.join(info.silent_nodes)}")


async def count_clients(client: "AsyncClient") -> int | None:
    """Return the number of connections, or None if the node cannot tell."""
    try:
        return (await client.list_clients(limit=0)).total
    except QuorumlogError:
        return None
