"""``quorumlog kv``: reads, changes and watches the keys of a table."""

import os
import sys
from contextlib import aclosing
from typing import TYPE_CHECKING

import click

from quorumlog._base.quoting import escaped
from quorumlog.cli.connect import (
    CliContext,
    Seconds,
    client_options,
    pass_context,
    with_client,
)
from quorumlog.cli.output import local_time, print_bytes, print_json, print_table
from quorumlog.client.reports.documents import change_document, entry_document
from quorumlog.errors import InvalidArgument, NotFound

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.coordination import Change, Entry

_REVISION = click.IntRange(0, (1 << 63) - 1)

_local_option = click.option(
    "--local",
    is_flag=True,
    help="Read from any replica, even without a majority. The result may be stale.",
)
_ttl_option = click.option(
    "--ttl", "ttl_s", type=Seconds(0.001), help="Delete the key after this time."
)
_token_option = click.option(
    "--fencing-token",
    type=click.IntRange(1, (1 << 63) - 1),
    metavar="N",
    help="Write with the fencing token N, and fail if the key has a newer one.",
)
_revision_option = click.option(
    "--if-revision",
    type=_REVISION,
    metavar="REVISION",
    help="Require that the key is at this revision. 0: the key does not exist.",
)


@click.group()
def kv() -> None:
    """Read, change and watch the keys of tables."""


@kv.command()
@click.argument("table")
@click.argument("key")
@click.option("--raw", is_flag=True, help="Print the exact bytes of the value, without a newline.")
@_local_option
@client_options
@pass_context
def get(context: CliContext, table: str, key: str, raw: bool, local: bool) -> None:
    """Print the value of KEY, or exit with 1 if it does not exist.

    Control characters and invalid UTF-8 are escaped. --json also shows the revision.
    """
    if raw and context.json:
        raise click.UsageError("pass either --raw or --json, not both")
    entry = with_client(context, lambda client: client.table(table).get(key, local=local))
    if entry is None:
        raise NotFound(f"table {table!r} has no key {key!r}")
    if context.json:
        print_json(entry_document(entry))
    elif raw:
        print_bytes(entry.value)
    else:
        print(escaped(entry.value, keep="\n\t").removesuffix("\n"))


@kv.command()
@click.argument("table")
@click.argument("key")
@click.argument("value", required=False)
@_ttl_option
@_token_option
@client_options
@pass_context
def put(
    context: CliContext,
    table: str,
    key: str,
    value: str | None,
    ttl_s: float | None,
    fencing_token: int | None,
) -> None:
    """Set KEY to VALUE, or to the bytes of stdin.

    TABLE is created if it does not exist.
    """
    context.creates_directory = True
    data = _value(value)
    revision = with_client(
        context,
        lambda client: client.table(table).put(key, data, ttl_s=ttl_s, fencing_token=fencing_token),
    )
    _print_revision(context, key, revision)


@kv.command()
@click.argument("table")
@click.argument("key")
@click.argument("value", required=False)
@_revision_option
@click.option("--if-value", metavar="VALUE", help="Require that the key has this value.")
@click.option("--if-absent", is_flag=True, help="Require that the key does not exist.")
@_ttl_option
@_token_option
@client_options
@pass_context
def cas(
    context: CliContext,
    table: str,
    key: str,
    value: str | None,
    if_revision: int | None,
    if_value: str | None,
    if_absent: bool,
    ttl_s: float | None,
    fencing_token: int | None,
) -> None:
    """Compare and swap: set KEY only if a condition holds.

    Otherwise the command exits with 1. VALUE is as for `put`.
    """
    if [if_revision is not None, if_value is not None, if_absent].count(True) != 1:
        raise click.UsageError("pass exactly one of --if-revision, --if-value and --if-absent")
    context.creates_directory = True
    data = _value(value)

    async def work(client: "AsyncClient") -> int:
        transaction = client.table(table).transaction(fencing_token=fencing_token)
        if if_value is None:
            transaction.if_revision(key, if_revision or 0)
        else:
            transaction.if_value(key, os.fsencode(if_value))
        return (await transaction.put(key, data, ttl_s=ttl_s).commit()).revision

    _print_revision(context, key, with_client(context, work))


@kv.command()
@click.argument("table")
@click.argument("key")
@_revision_option
@_token_option
@client_options
@pass_context
def delete(
    context: CliContext, table: str, key: str, if_revision: int | None, fencing_token: int | None
) -> None:
    """Delete KEY, if it exists."""
    existed = with_client(
        context,
        lambda client: client.table(table).delete(
            key,
            if_revision=... if if_revision is None else if_revision,
            fencing_token=fencing_token,
        ),
    )
    if context.json:
        print_json({"key": key, "existed": existed})
    else:
        print(f"key {escaped(key)} {'is deleted' if existed else 'does not exist'}")


@kv.command("list")
@click.argument("table")
@click.argument("prefix", default="")
@click.option("--after", default="", metavar="KEY", help="List only the keys after this one.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="List at most N keys.")
@_local_option
@client_options
@pass_context
def list_keys(
    context: CliContext, table: str, prefix: str, after: str, count: int | None, local: bool
) -> None:
    """List the keys that begin with PREFIX, with their values.

    --json also shows the revision of the list. To follow the keys, watch from the next one.
    """
    entries = with_client(
        context,
        lambda client: client.table(table).list(prefix, after=after, limit=count, local=local),
    )
    if context.json:
        print_json({"revision": entries.revision, "entries": [*map(entry_document, entries)]})
        return
    print_table(
        ["KEY", "REVISION", "EXPIRES", "VALUE"],
        [[escaped(e.key), e.revision, _expiry(e), escaped(e.value)] for e in entries],
    )


@kv.command()
@click.argument("table")
@click.argument("prefix", default="")
@click.option("--key", metavar="KEY", help="Watch only this key, instead of a prefix.")
@click.option(
    "--from",
    "start_revision",
    type=_REVISION,
    metavar="REVISION",
    help="Begin with the changes of this revision. [default: the next one]",
)
@click.option(
    "--count",
    type=click.IntRange(1),
    metavar="N",
    help="Exit after N changes, waiting for them if necessary.",
)
@client_options
@pass_context
def watch(
    context: CliContext,
    table: str,
    prefix: str,
    key: str | None,
    start_revision: int | None,
    count: int | None,
) -> None:
    """Print changes to the keys with PREFIX, until Ctrl-C."""
    if prefix and key is not None:
        raise click.UsageError("pass either PREFIX or --key, not both")

    async def work(client: "AsyncClient") -> None:
        printed = 0
        async for change in client.table(table).watch(
            prefix, key=key, start_revision=start_revision
        ):
            if context.json:
                print_json(change_document(change))
            else:
                value = "" if change.value is None else f" {escaped(change.value)}"
                print(f"{change.revision} {_kind(change)} {escaped(change.key)}{value}")
            sys.stdout.flush()
            if (printed := printed + 1) == count:
                return

    with_client(context, work)


@kv.command()
@click.argument("table")
@click.argument("key")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Show the newest N changes.")
@client_options
@pass_context
def history(context: CliContext, table: str, key: str, count: int | None) -> None:
    """Show the changes of KEY, newest first.

    Compaction removes older changes.
    """

    async def work(client: "AsyncClient") -> "list[Change]":
        found = []
        async with aclosing(client.table(table).history(key)) as changes:
            async for change in changes:
                found.append(change)
                if len(found) == count:
                    break
        return found

    changes = with_client(context, work)
    if context.json:
        print_json([*map(change_document, changes)])
        return
    print_table(
        ["REVISION", "TIME", "CHANGE", "VALUE"],
        [
            [
                change.revision,
                local_time(change.timestamp_ms),
                _kind(change),
                escaped(change.value or b""),
            ]
            for change in changes
        ],
    )


def _value(argument: str | None) -> bytes:
    """Return the bytes of ``argument``, or those of stdin."""
    from quorumlog.protocol.table_limits import MAX_VALUE_BYTES

    if argument is not None:
        return os.fsencode(argument)
    if sys.stdin.isatty():
        print("Type the value, and end it with Ctrl-D.", file=sys.stderr)
    # The rest is not read, because it may be endless.
    data = sys.stdin.buffer.read(MAX_VALUE_BYTES + 1)
    if len(data) > MAX_VALUE_BYTES:
        raise InvalidArgument(
            f"a value must have at most {MAX_VALUE_BYTES} bytes, and stdin has more: keep the data "
            "elsewhere and store a reference"
        )
    return data


def _print_revision(context: CliContext, key: str, revision: int) -> None:
    if context.json:
        print_json({"key": key, "revision": revision})
    else:
        print(f"key {escaped(key)} is at revision {revision}")


def _expiry(entry: "Entry") -> str | None:
    if entry.lease is not None:
        return f"with lease {entry.lease}"
    return None if entry.expires_in_s is None else f"in {entry.expires_in_s:.1f} s"


def _kind(change: "Change") -> str:
    return "expire" if change.is_expired else "delete" if change.is_deleted else "put"
