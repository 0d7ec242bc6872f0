"""``quorumlog quota``: set, list and delete.

A quota has limits for one *subject*: a principal, or the topics whose names have a prefix. ``set``
has an option for each limit in ``_HELP``. The nodes enforce them.
"""

import dataclasses
import re
from collections.abc import Callable
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import byte_size, print_json, print_line, print_note, print_table
from quorumlog.protocol import quotas
from quorumlog.protocol.quotas import NO_LIMIT

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

_UNITS: Final = {"": 1} | {
    f"{letter}{suffix}": base**power
    for power, letter in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024))
}
"""The bytes of each unit of a size, in lower case: ``kb`` is 1000, and ``kib`` 1024."""

_HELP: Final = {
    quotas.STORED_BYTES: "Refuse writes to its topics and tables when they store this size, "
    "object storage included.",
    quotas.PARTITIONS: "Refuse more partitions than this. A table has one.",
    quotas.GROUPS: "Refuse more consumer groups and queues than this.",
    quotas.WRITE_BYTES_S: "Throttle writes to this size per second and node.",
    quotas.READ_BYTES_S: "Throttle reads to this size per second and node.",
    quotas.REQUESTS_S: "Throttle requests to this number per second and node.",
    quotas.CONNECTIONS: "Refuse more connections of a principal than this, on each node.",
}


# ParamType is generic only in newer releases of click.
class _Limit(click.ParamType):  # type: ignore[type-arg,unused-ignore]
    """The type of an option with a limit: a number, ``none``, or with ``is_size`` also such as
    20MB."""

    def __init__(self, *, is_size: bool) -> None:
        self.name = "size" if is_size else "number"
        self._units = _UNITS if is_size else {"": 1}

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        if value in ("none", str(NO_LIMIT)):
            return NO_LIMIT
        parts = re.fullmatch(r"([0-9]{1,20}(?:\.[0-9]{1,9})?) ?([a-z]*)", str(value).lower())
        if parts:
            number, unit = parts.groups()
            # A fraction needs a unit: there is no half of a byte.
            if unit in self._units and (unit or "." not in number):
                return int(Decimal(number) * self._units[unit])
        wanted = "a size such as 500000, 20MB or 1.5GiB" if self.name == "size" else "a number"
        self.fail(f"it must be {wanted}, or none for no limit, not {value!r}", param, ctx)


def _limit_options(command: Callable[..., None]) -> Callable[..., None]:
    for name, text in reversed(_HELP.items()):
        kind = _Limit(is_size="bytes" in name)
        command = click.option(f"--{name.replace('_', '-')}", type=kind, help=text)(command)
    return command


@click.group()
def quota() -> None:
    """Set quotas for principals and name prefixes."""


@quota.command("set")
@click.argument("subject")
@_limit_options
@client_options
@pass_context
def set_quota(context: CliContext, /, subject: str, **limits: int | None) -> None:
    """Set some limits of a quota, and keep the others.

    SUBJECT is principal:NAME, prefix:TEXT (the topics, tables and groups with that prefix), or
    'principal:*' (the default for each principal). A size is in bytes, or has a unit: 20MB, 1.5GiB.
    The value none means no limit.
    """

    # Returns whether the quota has an effect. That of a principal needs permissions to be on.
    async def work(client: "AsyncClient") -> bool:
        await client.set_quota(subject, **limits)
        return subject.startswith(quotas.PREFIX) or (await client.whoami()).permissions

    # With a `file:` address, this command creates the directory if it does not exist.
    context.creates_directory = True
    if not with_client(context, work):
        note = "permissions are off, so callers have no principals: this has no effect yet"
        print_note(note, context.json)
    if context.json:
        print_json({"subject": subject})
    else:
        print_line(f"set the quota of {subject}")


@quota.command("list")
@client_options
@pass_context
def list_quotas(context: CliContext) -> None:
    """Show each limit and its usage.

    Rates and connections are shown for the busiest node.
    """
    infos = with_client(context, lambda client: client.list_quotas())
    if context.json:
        print_json([dataclasses.asdict(info) for info in infos])
    elif not infos:
        print("no quotas: `quorumlog quota set` sets one")
    else:
        rows = [
            [
                info.subject + (" (default)" if info.is_default else ""),
                name,
                _shown(name, info.used.get(name)),
                _shown(name, limit),
            ]
            for info in infos
            for name, limit in info.limits.items()
        ]
        print_table(["SUBJECT", "QUOTA", "USED", "LIMIT"], rows)


@quota.command("delete")
@click.argument("subject")
@client_options
@pass_context
def delete_quota(context: CliContext, subject: str) -> None:
    """Delete a quota, so that a principal has the default again."""
    with_client(context, lambda client: client.delete_quota(subject))
    if context.json:
        print_json({"deleted": subject})
    else:
        print_line(f"deleted the quota of {subject}")


def _shown(name: str, value: int | None) -> str | None:
    if value is None:
        return None
    if value == NO_LIMIT:
        return "none"
    return byte_size(value) if "bytes" in name else f"{value:,}"
