"""``quorumlog certs``: creates an authority and certificates for TLS."""

from datetime import timedelta
from pathlib import Path
from typing import Final

import click

from quorumlog._base.runtime.system import absolute_path
from quorumlog.cli.connect import CliContext, json_option, pass_context
from quorumlog.cli.output import print_json

_THIS_MACHINE: Final = ("localhost", "127.0.0.1", "::1")


@click.command()
@click.argument("directory", default="certs")
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME[=HOST,...]",
    help="Issue a certificate for a node that clients reach at these DNS names or IP addresses. "
    "Repeatable. [default hosts: localhost, 127.0.0.1 and ::1]",
)
@click.option(
    "--client",
    "clients",
    multiple=True,
    metavar="NAME",
    help="Issue a certificate for a client. Repeatable.",
)
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=365,
    show_default=True,
    metavar="N",
    help="Validity in days.",
)
@json_option
@pass_context
def certs(
    context: CliContext, directory: str, nodes: tuple[str, ...], clients: tuple[str, ...], days: int
) -> None:
    """Create certificates for TLS and mTLS.

    DIRECTORY is ./certs by default. The first run also creates a certificate authority there:
    ca.pem and ca.key. Each certificate is written to NAME.pem and NAME.key, replacing any older
    one. Without options, it creates `node`, for nodes on this machine, and `client`.
    """
    from quorumlog._shared.net.tls.authority import Authority, check_request

    if not nodes and not clients:
        nodes = ("node",)
        clients = ("client",)
    requests = [*map(_node_request, nodes), *((name, ()) for name in clients)]
    for name, hosts in requests:
        check_request(name, hosts)
        if sum(name == other for other, _ in requests) > 1:
            raise click.UsageError(f"each certificate needs a name of its own, not {name!r} twice")
    authority = Authority(Path(absolute_path("DIRECTORY", directory)))
    authority.try_with_grpc()
    issued = []
    for name, hosts in requests:
        files = authority.issue(name, hosts, timedelta(days))
        issued.append({"name": name, "hosts": hosts, "cert": files.cert, "key": files.key})
    if context.json:
        print_json({"ca": str(authority.path), "certificates": issued})
        return
    shown = Path(directory)
    print(f"{shown / 'ca.pem'}: the authority{', which is new' if authority.is_new else ''}")
    for name, hosts in requests:
        owner = f"a node at {', '.join(hosts)}" if hosts else "a client"
        print(f"{shown / name}.pem, {shown / name}.key: {owner}")


def _node_request(text: str) -> tuple[str, tuple[str, ...]]:
    name, has_hosts, hosts = text.partition("=")
    return name, tuple(map(str.strip, hosts.split(","))) if has_hosts else _THIS_MACHINE
