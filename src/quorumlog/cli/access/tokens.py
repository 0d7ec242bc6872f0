"""``quorumlog token`` and ``quorumlog whoami``."""

import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from quorumlog._base.quoting import escaped
from quorumlog.cli.connect import CliContext, client_options, json_option, pass_context, with_client
from quorumlog.cli.output import local_time, print_json, print_line, print_table

if TYPE_CHECKING:
    from quorumlog._shared.permissions.tokens import Token
    from quorumlog.client.admin.permissions import AsyncPermissions
    from quorumlog.client.client import AsyncClient

T = TypeVar("T")

_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def change(
    context: CliContext, work: "Callable[[AsyncPermissions], Coroutine[Any, Any, T]]"
) -> tuple[T, dict[str, Any]]:
    """Make a change, and warn of the nodes that have not confirmed it. Returns its result, and
    those nodes for ``--json``."""
    context.creates_directory = True

    async def changing(client: "AsyncClient") -> tuple[T, tuple[str, ...]]:
        return await work(client.permissions), client.permissions.unconfirmed_nodes

    result, nodes = with_client(context, changing)
    if nodes and not context.json:
        print(
            f"quorumlog: the change has not reached {escaped(', '.join(nodes))} yet: a node keeps "
            "its old permissions until it has caught up",
            file=sys.stderr,
        )
    return result, {"unconfirmed_nodes": nodes}


def _lifetime_s(context: click.Context, parameter: click.Parameter, text: str) -> int | None:
    if text == "never":
        return None
    number = text[:-1]
    unit = text[-1:]
    if unit not in _UNITS_S or not (number.isdecimal() and len(number) < 12 and int(number)):
        raise click.BadParameter(f"it must be a number with s, m, h or d, or never, not {text!r}")
    return int(number) * _UNITS_S[unit]


@click.group()
def token() -> None:
    """Create, list and revoke authentication tokens."""


@token.command()
@click.argument("name")
@click.option("--principal", metavar="NAME", help="Authenticate as this principal. [default: NAME]")
@click.option(
    "--expires-in",
    "ttl_s",
    default="90d",
    show_default=True,
    metavar="TIME",
    callback=_lifetime_s,
    help="Lifetime, such as 30m, 12h or 365d, or never.",
)
@client_options
@pass_context
def create(context: CliContext, name: str, principal: str | None, ttl_s: int | None) -> None:
    """Create a token and print its secret, which is shown only once.

    To rotate a token, create another one with the same --principal, and revoke the old one later.
    """
    secret, nodes = change(
        context, lambda permissions: permissions.create_token(name, principal, ttl_s=ttl_s)
    )
    if context.json:
        print_json({"name": name, "principal": principal or name, "secret": secret, **nodes})
    else:
        print(secret)


@token.command("list")
@client_options
@pass_context
def list_tokens(context: CliContext) -> None:
    """Show all tokens, without their secrets."""
    tokens = with_client(context, lambda client: client.permissions.describe()).tokens
    if context.json:
        print_json([asdict(token) for token in tokens])
        return
    print_table(
        ["TOKEN", "PRINCIPAL", "CREATED", "EXPIRES"],
        [
            [token.name, token.principal, local_time(token.created_ms), _expiry(token)]
            for token in tokens
        ],
    )


def _expiry(token: "Token") -> str:
    from quorumlog._shared.permissions.tokens import lifetime_of

    if token.expires_ms is None:
        return "never"
    if token.is_expired(time.time() * 1000):
        return f"{local_time(token.expires_ms)} (expired)"
    return local_time(token.expires_ms) + " (soon)" * (time.time() > lifetime_of(token).warning_s)


@token.command()
@click.argument("name")
@client_options
@pass_context
def revoke(context: CliContext, name: str) -> None:
    """Delete the token NAME, and cancel the calls that use it."""
    _, nodes = change(context, lambda permissions: permissions.revoke_token(name))
    if context.json:
        print_json({"revoked": name, **nodes})
    else:
        print_line(f"revoked token {name}")


@token.command()
@click.argument("gossip_keys", metavar="FILE")
@json_option
@pass_context
def recover(context: CliContext, gossip_keys: str) -> None:
    """Derive the nodes' own token from the gossip keys in FILE.

    It allows everything on nodes with --auth-mode tokens. Use it only to create a new token for an
    operator: it is valid until the gossip key is replaced.
    """
    from quorumlog._shared.permissions.tokens import node_token
    from quorumlog.discovery.keyring import GossipKeys

    secret = node_token(GossipKeys.load(gossip_keys).keys[0])
    if context.json:
        print_json({"secret": secret})
    else:
        print(secret)


@click.command()
@client_options
@pass_context
def whoami(context: CliContext) -> None:
    """Show this client's principal and authentication method."""
    identity = with_client(context, lambda client: client.whoami())
    if context.json:
        print_json(asdict(identity))
        return
    ends = f"expires {local_time(identity.expires_ms)}" if identity.expires_ms else "never expires"
    how = {
        "token": f"by the token {identity.token}, which {ends}",
        "certificate": f"by the certificate {identity.subject}",
        "node": "by the certificate or the token of the nodes",
    }
    print_line(
        f"{identity.principal}, {how.get(identity.method, 'without a token or a certificate')}"
    )
    if not identity.permissions:
        print("permissions are off, so every caller may do everything")
