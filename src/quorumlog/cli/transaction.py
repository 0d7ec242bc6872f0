"""``quorumlog transaction``: lists and aborts the open transactions of Kafka producers."""

import sys
from typing import TYPE_CHECKING, Any

import click

from quorumlog._base.quoting import escaped
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import local_time, plural, print_json, print_table
from quorumlog.errors import NotFound

if TYPE_CHECKING:
    from quorumlog.protocol._pb.table_pb2 import KafkaTransaction


@click.group()
def transaction() -> None:
    """List and abort the open transactions of Kafka producers."""


@transaction.command("list")
@client_options
@pass_context
def list_transactions(context: CliContext) -> None:
    """List the open Kafka transactions you may see, oldest first."""
    from quorumlog.client.admin.transactions import open_transactions

    found = with_client(context, open_transactions)
    if context.json:
        print_json([_document(each) for each in found])
        return
    print_table(
        ["TRANSACTIONAL ID", "OPEN SINCE", "TIMES OUT", "TOPICS", "GROUPS"],
        [
            [
                each.transactional_id,
                local_time(each.began_ms),
                local_time(each.began_ms + each.timeout_ms),
                ",".join(sorted(each.topics)) or None,
                ",".join(each.groups) or None,
            ]
            for each in found
        ],
    )


@transaction.command()
@click.argument("transactional_id", metavar="ID")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def abort(context: CliContext, transactional_id: str, yes: bool) -> None:
    """Abort a Kafka transaction, and fence its producer.

    ID is the transactional id. The transaction's records and offset commits are discarded, and
    consumers that waited for it continue. This needs write permission on the id.
    """
    from quorumlog.client.admin.transactions import abort_transaction, open_transactions

    if not transactional_id:
        raise click.UsageError("ID must not be empty")
    found = with_client(context, lambda client: open_transactions(client, transactional_id))
    if not found:
        raise NotFound(
            f"transactional id {transactional_id!r} has no open transaction: see "
            "`quorumlog transaction list`"
        )
    [opened] = found
    if not yes and sys.stdin.isatty():
        click.echo(f"An abort discards:\n{_discarded(opened)}", err=True)
        question = f"Abort the transaction of {escaped(transactional_id)}, and fence its producer?"
        click.confirm(question, abort=True, err=True)
    if not with_client(context, lambda client: abort_transaction(client, opened)):
        raise NotFound(
            f"the transaction of {transactional_id!r} that began at {local_time(opened.began_ms)} "
            "has ended meanwhile: see `quorumlog transaction list`"
        )
    if context.json:
        print_json({"aborted": _document(opened)})
    else:
        print(
            f"the transaction of {escaped(transactional_id)} is aborted, and its producer is "
            f"fenced. Discarded:\n{_discarded(opened)}"
        )


def _discarded(opened: "KafkaTransaction") -> str:
    since = local_time(opened.began_ms)
    lines = [
        f"its records since {since} in {plural(len(each.partitions), 'partition')} of topic {topic}"
        for topic, each in sorted(opened.topics.items())
    ]
    lines += (f"its offsets for group {escaped(group)}" for group in opened.groups)
    if opened.hidden:
        lines.append(f"its part in topics or groups that you may not describe: {opened.hidden}")
    return "\n".join(f"  {line}" for line in lines or ["nothing, because its topics are deleted"])


def _document(opened: "KafkaTransaction") -> dict[str, Any]:
    return {
        "transactional_id": opened.transactional_id,
        "began_ms": opened.began_ms,
        "timeout_ms": opened.timeout_ms,
        "topics": {topic: each.partitions[:] for topic, each in sorted(opened.topics.items())},
        "groups": opened.groups[:],
        "hidden": opened.hidden,
    }
