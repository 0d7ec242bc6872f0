"""``quorumlog checkpoint``: shows the lag of consumers, and changes their checkpoints."""

import dataclasses
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from quorumlog._base.quoting import escaped
from quorumlog.cli.connect import (
    CliContext,
    client_options,
    pass_context,
    topic_id_option,
    with_client,
)
from quorumlog.cli.output import print_json, print_line, print_table
from quorumlog.cli.positions import parse_start

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.types import Start


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """A checkpoint in one partition, which has the offsets ``[start, end)``.

    ``offset`` is None if nothing was committed. ``lag`` is the number of existing records that were
    not processed. ``deleted`` is the number of records that were deleted before they were
    processed.
    """

    name: str
    partition: int
    offset: int | None
    start: int
    end: int
    lag: int
    deleted: int


@click.group()
def checkpoint() -> None:
    """List, move and delete consumer checkpoints."""


@checkpoint.command("list")
@click.argument("topic")
@click.option("--name", "names", multiple=True, metavar="NAME", help="Only this one. Repeatable.")
@client_options
@pass_context
def list_checkpoints(context: CliContext, topic: str, names: tuple[str, ...]) -> None:
    """Show the checkpoints of TOPIC and their consumer lag."""
    found = with_client(context, lambda client: _positions(client, topic))
    positions = [each for each in found if not names or each.name in names]
    if context.json:
        print_json([dataclasses.asdict(each) for each in positions])
        return
    print_table(
        ["CHECKPOINT", "PARTITION", "OFFSET", "END", "LAG"],
        [[each.name, each.partition, each.offset, each.end, each.lag] for each in positions],
    )
    for each in positions:
        if each.deleted:
            print_line(
                f"{each.name}, partition {each.partition}: {each.deleted} records were deleted "
                f"before they were processed, the log begins at {each.start}"
            )


async def _positions(client: "AsyncClient", topic: str) -> list[Position]:
    # In this order, so that a lag is never negative.
    checkpoints = await client.checkpoints(topic)
    counts = await client._fetch_calls.unread_counts(
        topic, lambda partition: {offsets.get(partition, 0) for offsets in checkpoints.values()}
    )
    positions = []
    for name, offsets in checkpoints.items():
        for partition, (each, unread) in counts.items():
            offset = offsets.get(partition)
            lag = unread[offset or 0].records
            deleted = 0 if offset is None else unread[offset].deleted
            positions.append(Position(name, partition, offset, each.start, each.end, lag, deleted))
    return positions


@checkpoint.command("set")
@click.argument("topic")
@click.argument("name")
@click.option(
    "--to",
    "start",
    callback=parse_start,
    required=True,
    metavar="earliest|latest|OFFSET|TIME",
    help="The next record to read.",
)
@click.option(
    "--partition",
    type=click.IntRange(0),
    metavar="N",
    multiple=True,
    help="Only this one. Repeatable.",
)
@topic_id_option
@client_options
@pass_context
def set_checkpoint(
    context: CliContext,
    topic: str,
    name: str,
    start: "Start",
    partition: tuple[int, ...],
    topic_id: str | None,
) -> None:
    """Set the checkpoint NAME of TOPIC to another record, or create it.

    Stop the consumer first: a running consumer ignores the change and overwrites it with its next
    commit.
    """
    moved = with_client(
        context, lambda client: _set(client, topic, name, start, partition, topic_id)
    )
    if context.json:
        print_json({"topic": topic, "name": name, "offsets": moved})
        return
    for number, offset in sorted(moved.items()):
        print_line(f"checkpoint {name} of topic {topic}, partition {number}: offset {offset}")


async def _set(
    client: "AsyncClient",
    topic: str,
    name: str,
    start: "Start",
    partitions: Sequence[int],
    topic_id: str | None,
) -> dict[int, int]:
    described = await client.describe_topic(topic)
    wanted = partitions or range(len(described.partitions))
    expected_id = topic_id or described.id or None
    positions = {
        each: await client.offset(topic, each, start, topic_id=expected_id) for each in wanted
    }
    return await client.commit_checkpoint(topic, name, positions, rewind=True, topic_id=expected_id)


@checkpoint.command()
@click.argument("topic")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def delete(context: CliContext, topic: str, name: str, yes: bool) -> None:
    """Delete the checkpoint NAME of TOPIC."""
    if not yes and sys.stdin.isatty():
        question = f"Delete the checkpoint {name} of topic {topic}?"
        click.confirm(escaped(question), abort=True, err=True)
    with_client(context, lambda client: client.forget_checkpoint(topic, name))
    if context.json:
        print_json({"topic": topic, "deleted": name})
    else:
        print_line(f"checkpoint {name} of topic {topic} is deleted")
