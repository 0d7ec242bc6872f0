"""``quorumlog group``, ``queue`` and ``dead-letters``: show and change consumer groups and queues.

A queue is a kind of group, so ``quorumlog group`` works on both.
"""

import sys
import warnings
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from quorumlog._base.quoting import command_line, escaped
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import plural, print_json, print_note, print_table
from quorumlog.cli.positions import parse_start
from quorumlog.client.reports.documents import (
    dead_letter_document,
    group_document,
    groups_document,
    reset_document,
)
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.stuck_records import IN_A_BATCH

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.groups.models import DeadLetter, GroupInfo
    from quorumlog.types import Start

_SHOWN_BYTES: Final = 100

_group_argument = click.argument("name", metavar="GROUP")
_topic_option = click.option(
    "--topic", required=True, metavar="TOPIC", help="One of the group's topics."
)

_partition_option = partial(click.option, "--partition", type=click.IntRange(0), metavar="N")
_offset_option = partial(click.option, "--offset", type=click.IntRange(0), metavar="OFFSET")


@click.group()
def group() -> None:
    """Show, reset and delete consumer groups and queues."""


@group.command("list")
@client_options
@pass_context
def list_groups(context: CliContext) -> None:
    """List all consumer groups and queues."""
    kinds = with_client(context, lambda client: client.list_groups())
    if context.json:
        print_json(groups_document(kinds))
    else:
        print_table(["GROUP", "KIND"], list(kinds.items()))


@group.command("describe")
@_group_argument
@client_options
@pass_context
def describe_group(context: CliContext, name: str) -> None:
    """Show a group's members, committed offsets and consumer lag.

    LAG is the number of unfinished records, and LAG SECONDS the age of the oldest.
    """
    _print_group(context, with_client(context, lambda client: client.group(name).describe()))


def _print_group(context: CliContext, info: "GroupInfo") -> None:
    if context.json:
        print_json(group_document(info))
        return
    is_queue = info.kind == "queue"
    kind, member = ("queue", "consumer") if is_queue else ("consumer group", "member")
    print(f"{kind} {escaped(info.name)}: {plural(len(info.members), member)}, lag {info.lag:,}")
    own = ["DELIVERED", "WAITING"] if is_queue else ["MEMBER"]
    print_table(
        ["TOPIC", "PARTITION", "POSITION", "END", "LAG", "LAG SECONDS", *own],
        [
            [
                partition.topic,
                partition.partition,
                partition.position,
                partition.end,
                partition.lag,
                f"{partition.lag_s:.1f}",
            ]
            + ([partition.delivered, partition.waiting] if is_queue else [partition.member])
            for partition in info.partitions
        ],
    )
    for partition in info.partitions:
        if partition.is_blocked:
            print(
                f"{escaped(partition.topic)}/{partition.partition} is blocked: the queue is at a "
                "limit of unfinished records, so the records from offset "
                f"{partition.position} on have to wait"
            )
    _print_out_of_range(info)
    _print_stuck(info)
    for topic, count in info.dead_letters.items():
        line = f"topic {escaped(topic)}: {plural(count, 'dead letter')}"
        redriven = sum(each.waiting for each in info.partitions if each.topic == topic)
        if redriven and not is_queue:
            line += f", and {plural(redriven, 'redriven record')} that `work` has not finished"
        print(line)
    if info.members:
        print()
        print_table(
            [member.upper(), "CLIENT", "TOPICS", *([] if is_queue else ["INSTANCE"])],
            [
                [joined.id, joined.client, ",".join(joined.topics)]
                + ([] if is_queue else [joined.instance])
                for joined in info.members
            ],
        )


def _print_stuck(info: "GroupInfo") -> None:
    stuck = [(each, record) for each in info.partitions for record in each.stuck]
    for partition, record in stuck:
        name = f"{escaped(partition.topic)}/{partition.partition}@{record.offset}"
        redriven = " (redriven)" if record.is_redriven else ""
        attempts = f" and {plural(record.attempts, 'attempt')}" if record.attempts else ""
        print(
            f"{name}{redriven} is unfinished after {record.waited_s:.0f} s{attempts}: "
            f"{escaped(record.reason)}"
        )
    for partition, record in stuck[:1]:
        command = command_line(
            "quorumlog group skip {} --topic {} --partition {} --offset {}",
            *(info.name, partition.topic, str(partition.partition), str(record.offset)),
        )
        print(f"to give up a record that can never succeed, run `{command}`")
        if any(each.reason.startswith(IN_A_BATCH) for _, each in stuck):
            print("a batch is named by its first record, but a later one may be at fault")


def _print_out_of_range(info: "GroupInfo") -> None:
    by_topic: dict[str, dict[int, int]] = {}
    for each in info.partitions:
        if each.deleted:
            by_topic.setdefault(each.topic, {})[each.partition] = each.deleted
    for topic, deleted in by_topic.items():
        if info.kind == "queue":
            for partition, count in deleted.items():
                print(f"{escaped(topic)}/{partition}: {plural(count, 'unfinished job')} deleted")
            command = command_line("quorumlog queue accept-loss {} --topic {}", info.name, topic)
            print(f"to accept the loss, run `{command}`")
            continue
        for partition, count in deleted.items():
            print(
                f"{escaped(topic)}/{partition} is out of range: "
                f"{plural(count, 'unread record')} deleted"
            )
        # Without these options, the group would read its other partitions again.
        options = [word for partition in deleted for word in ("--partition", str(partition))]
        command = command_line(
            "quorumlog group reset {} --topic {} --to earliest", info.name, topic, options=options
        )
        print(f"to accept the loss, stop the members and run `{command}`")


@group.command()
@_group_argument
@_topic_option
@click.option(
    "--to",
    "start",
    callback=parse_start,
    required=True,
    metavar="earliest|latest|OFFSET|TIME",
    help="New offset in each partition, or the nearest one that exists.",
)
@click.option(
    "--partition",
    type=click.IntRange(0),
    metavar="N",
    multiple=True,
    help="Reset only partition N. Repeatable.",
)
@click.option("--dry-run", is_flag=True, help="Show the new offsets, and change nothing.")
@client_options
@pass_context
def reset(
    context: CliContext,
    name: str,
    topic: str,
    start: "Start",
    partition: tuple[int, ...],
    dry_run: bool,
) -> None:
    """Reset a group's committed offsets for a topic.

    Stop its members first. A queue also forgets its unfinished records in these partitions.
    """
    resets = with_client(
        context,
        lambda client: client.group(name).reset(
            topic, start, partitions=partition or None, dry_run=dry_run
        ),
    )
    if context.json:
        print_json(reset_document(name, topic, dry_run, resets))
        return
    print_table(["PARTITION", "BEFORE", "AFTER"], resets)
    print("nothing was changed" if dry_run else f"group {escaped(name)} is reset in topic {topic}")


@group.command()
@_group_argument
@_topic_option
@_partition_option(required=True, help="The partition of the record.")
@_offset_option(required=True, help="The offset of the record.")
@client_options
@pass_context
def skip(context: CliContext, name: str, topic: str, partition: int, offset: int) -> None:
    """Give up one unfinished record of a group or queue.

    Its members can run. The record becomes a dead letter. In a consumer group without a dead-letter
    topic, it only counts as finished.
    """
    is_done = with_client(context, lambda client: client.group(name).skip(topic, partition, offset))
    record = f"record {topic}/{partition}@{offset}"
    if context.json:
        place = {"topic": topic, "partition": partition, "offset": offset}
        print_json({"group": name, **place, "is_skipped": is_done})
    elif is_done:
        print(f"{record} is skipped")
    else:
        print(
            f"{record} is not skipped yet: it will be when the `work` of a member gets to it. A "
            "running handler is not interrupted"
        )


@contextmanager
def _warnings_as_notes(context: CliContext) -> Iterator[None]:
    with warnings.catch_warnings(record=True) as caught:
        yield
    for each in caught:
        print_note(str(each.message), context.json)


@group.command("drop-topic")
@_group_argument
@_topic_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def drop_topic(context: CliContext, name: str, topic: str, yes: bool) -> None:
    """Delete a group's committed offsets for one topic.

    Stop the members that read the topic first. A queue also forgets its unfinished records there.
    The topic and its dead letters are kept.
    """
    if not yes and sys.stdin.isatty():
        question = (
            f"Delete the committed offsets of group {escaped(name)} in topic {escaped(topic)}?"
        )
        click.confirm(question, abort=True, err=True)
    with _warnings_as_notes(context):
        with_client(context, lambda client: client.group(name).drop_topic(topic))
    if context.json:
        print_json({"group": name, "dropped": topic})
    else:
        print(f"topic {topic} is dropped from group {escaped(name)}")


@group.command()
@_group_argument
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def delete(context: CliContext, name: str, yes: bool) -> None:
    """Delete GROUP and its committed offsets.

    Stop its members first. Its dead-letter topics are kept.
    """
    if not yes and sys.stdin.isatty():
        click.confirm(
            f"Delete the group {escaped(name)} and its committed offsets?", abort=True, err=True
        )
    with _warnings_as_notes(context):
        with_client(context, lambda client: client.group(name).delete())
    if context.json:
        print_json({"deleted": name})
    else:
        print(f"group {escaped(name)} is deleted")


@click.group()
def queue() -> None:
    """Show work queues, and accept the loss of their jobs."""


@queue.command("describe")
@_group_argument
@client_options
@pass_context
def describe_queue(context: CliContext, name: str) -> None:
    """Show a queue's consumers, lag and dead-letter count.

    LAG is the number of unfinished records. DELIVERED records are with consumers. WAITING records
    wait for a time, for an earlier record with their key, or for a retry. Partitions that are
    blocked by a limit on such records are listed below the table.
    """
    info = with_client(context, lambda client: client.group(name).describe())
    if info.kind != "queue":
        command = command_line("quorumlog group describe {}", name)
        raise InvalidArgument(f"group {name!r} is not a queue: use `{command}`")
    _print_group(context, info)


@queue.command("accept-loss")
@_group_argument
@_topic_option
@client_options
@pass_context
def accept_loss(context: CliContext, name: str, topic: str) -> None:
    """Forget the jobs that were deleted before they were finished.

    This ends the problem GroupOutOfRange. Consumers can run, and all other jobs stay.
    """
    lost = with_client(context, lambda client: client.group(name).accept_loss(topic))
    if context.json:
        print_json({"group": name, "topic": topic, "lost": lost})
    else:
        print(f"accepted the loss of {plural(lost, 'job')}")


@click.group("dead-letters")
def dead_letters() -> None:
    """List, redrive and discard dead letters."""


@dead_letters.command("list")
@_group_argument
@_topic_option
@click.option("--count", type=click.IntRange(1), metavar="N", help="Print only the oldest N.")
@client_options
@pass_context
def list_dead_letters(context: CliContext, name: str, topic: str, count: int | None) -> None:
    """Print the dead letters of a group or queue, oldest first.

    Redriven and discarded ones are omitted. Each line has the partition, offset, attempts, reason
    and the first 100 bytes of the value. With --json, each line has the whole record.
    """

    async def work(client: "AsyncClient") -> None:
        printed = 0
        async with aclosing(client.group(name).dead_letters(topic)) as letters:
            async for letter in letters:
                _print_letter(context, letter)
                printed += 1
                if printed == count:
                    return

    with_client(context, work)


def _print_letter(context: CliContext, letter: "DeadLetter") -> None:
    record = letter.record
    if context.json:
        print_json(dead_letter_document(letter))
        return
    value = record.value or b""
    fields = (
        f"{escaped(record.topic)}/{record.partition}@{record.offset}",
        plural(letter.attempts, "attempt"),
        escaped(letter.reason),
        escaped(value[:_SHOWN_BYTES]) + ("..." if len(value) > _SHOWN_BYTES else ""),
    )
    print("\t".join(fields))


@dead_letters.command()
@_group_argument
@_topic_option
@click.option("--count", type=click.IntRange(1), metavar="N", help="Redrive only the oldest N.")
@_partition_option(help="With --offset: the partition of one record.")
@_offset_option(help="Redrive only the record at this offset of the topic.")
@client_options
@pass_context
def redrive(
    context: CliContext,
    name: str,
    topic: str,
    count: int | None,
    partition: int | None,
    offset: int | None,
) -> None:
    """Redeliver dead letters, with fresh attempts.

    Other groups do not receive them, and deleted events are skipped. In a consumer group, they wait
    for a member that runs `work`.
    """
    redriven = with_client(
        context,
        lambda client: client.group(name).redrive(topic, count, partition=partition, offset=offset),
    )
    if context.json:
        print_json({"group": name, "topic": topic, "redriven": redriven})
    else:
        print(f"redrove {plural(redriven, 'dead letter')}")
        _explain_miss(redriven, offset)


def _explain_miss(count: int, offset: int | None) -> None:
    if offset is not None and not count:
        print_note(
            "this record has no dead letter. If it is redriven and stuck, `group skip` makes it "
            "a dead letter again",
            as_json=False,
        )


@dead_letters.command()
@_group_argument
@_topic_option
@click.option("--count", type=click.IntRange(1), metavar="N", help="Discard only the oldest N.")
@_partition_option(help="With --offset: the partition of one record.")
@_offset_option(help="Discard only the record at this offset of the topic.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def discard(
    context: CliContext,
    name: str,
    topic: str,
    count: int | None,
    partition: int | None,
    offset: int | None,
    yes: bool,
) -> None:
    """Give up dead letters, so that no redrive delivers them.

    They no longer count, but stay in their dead-letter topic until that is trimmed.
    """
    if not yes and offset is None and partition is None and sys.stdin.isatty():
        which = "all" if count is None else f"the oldest {count}"
        question = f"Discard {which} dead letters of group {escaped(name)} from {escaped(topic)}?"
        click.confirm(question, abort=True, err=True)
    discarded = with_client(
        context,
        lambda client: client.group(name).discard_dead_letters(
            topic, count, partition=partition, offset=offset
        ),
    )
    if context.json:
        print_json({"group": name, "topic": topic, "discarded": discarded})
    else:
        print(f"discarded {plural(discarded, 'dead letter')}")
        _explain_miss(discarded, offset)
