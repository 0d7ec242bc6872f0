"""``quorumlog consume``: prints records."""

import asyncio
import json
import signal
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import click

from quorumlog.cli.connect import (
    CliContext,
    Interrupted,
    fencing_token_option,
    new_sync_client,
    pass_context,
    record_options,
    topic_id_option,
    with_client,
)
from quorumlog.cli.output import print_bytes, print_error
from quorumlog.cli.stopping import LEAVE_S, stopped_by_signals
from quorumlog.client.consuming.starts import start_of
from quorumlog.client.documents import record_document
from quorumlog.errors import InvalidArgument, OffsetOutOfRange

if TYPE_CHECKING:
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.blocking.group_consumer import SyncGroupConsumer
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.consuming.consumer import Consumer
    from quorumlog.client.models import ConsumedRecord
    from quorumlog.types import Start


_COMMIT_INTERVAL_S: Final = 1.0
_GROUP_POLL_S: Final = 0.25
_GROUP_RECORDS: Final = 5000


def parse_start(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> "Start | None":
    try:
        return None if value is None else start_of(value)
    except InvalidArgument as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@click.argument("topic")
@click.option(
    "--from",
    "start",
    callback=parse_start,
    default="earliest",
    show_default=True,
    metavar="earliest|latest|OFFSET|TIME",
    help="Begin here, in each partition.",
)
@click.option(
    "--until",
    "end",
    callback=parse_start,
    metavar="latest|OFFSET|TIME",
    help="Stop before this record, in each partition.",
)
@click.option(
    "--partition",
    type=click.IntRange(0),
    metavar="N",
    multiple=True,
    help="Read only partition N. Repeatable.",
)
@click.option(
    "--count",
    type=click.IntRange(1),
    metavar="N",
    help="Exit after N records, waiting for them if necessary.",
)
@click.option("--follow", is_flag=True, help="Wait for new records instead of ending.")
@click.option(
    "--output",
    type=click.Choice(["value", "json", "raw"]),
    default="value",
    show_default=True,
    help=(
        "value: one value per line. json: one object per line. raw: the bytes of the "
        "values without separators."
    ),
)
@click.option(
    "--checkpoint",
    metavar="NAME",
    help="Continue at the checkpoint NAME, and commit it every second and at the end.",
)
@click.option(
    "--group",
    metavar="GROUP",
    help=(
        "Share the partitions with the other members of this consumer group, and commit the "
        "printed records. --from applies only if the group has never read the topic."
    ),
)
@fencing_token_option
@topic_id_option
@record_options
@pass_context
def consume(
    context: CliContext,
    topic: str,
    start: "Start",
    end: "Start | None",
    partition: tuple[int, ...],
    count: int | None,
    follow: bool,
    output: str,
    checkpoint: str | None,
    group: str | None,
    fencing_token: int | None,
    topic_id: str | None,
) -> None:
    """Print the records of TOPIC.

    The records of one partition are printed in order. Without --follow and --count, the command
    exits at the end of the log. With --group, it then exits when the group has read the records
    that the topic had at the start of the command. At SIGTERM, a member of a group commits, leaves
    the group, and exits with 0.
    """
    if context.json:
        output = "json"
    if group is not None:
        if partition or any(
            each is not None for each in (end, checkpoint, fencing_token, topic_id)
        ):
            raise click.UsageError(
                "--group excludes --partition, --until, --checkpoint, --fencing-token and "
                "--topic-id"
            )
        try:
            _consume_in_group(context, topic, group, start, output, count, follow)
        except KeyboardInterrupt:
            raise Interrupted from None
        return
    if fencing_token is not None and checkpoint is None:
        raise click.UsageError("--fencing-token applies to commits: pass --checkpoint too")

    async def work(client: "AsyncClient") -> None:
        consumer = client.consumer(
            topic,
            partitions=partition or None,
            start=start,
            end=end,
            follow=follow or count is not None,
            retry_timeout_s=context.timeout_s,
            checkpoint=checkpoint,
            fencing_token=fencing_token,
            topic_id=topic_id,
        )
        async with consumer:
            await _print(consumer, output, count, checkpoint is not None)

    with_client(context, work)


async def _print(consumer: "Consumer", output: str, count: int | None, commits: bool) -> None:
    """Print ``count`` records, or all. A commit covers only records that were flushed."""
    now = asyncio.get_running_loop().time
    commit_at_s = now() + _COMMIT_INTERVAL_S
    unprinted: dict[int, int] = {}
    while count != 0:
        if commits and now() >= commit_at_s:
            await consumer.commit()
            commit_at_s = now() + _COMMIT_INTERVAL_S
        try:
            batch = await consumer.next_batch(max(commit_at_s - now(), 0) if commits else None)
        except TimeoutError:
            continue
        if batch is None:
            break
        if output == "json":
            written = _print_records(batch.records()[:count], output)
        else:
            written = _print_values(batch.values()[:count], output)
        if count is not None:
            count -= written
            if count == 0 and (rest := batch.records()[written:]):
                # The position of the consumer is after the whole batch.
                unprinted[batch.partition] = rest[0].offset
    if commits:
        positions = {partition: consumer.position(partition) for partition in consumer.partitions}
        await consumer._commit_positions(positions | unprinted)


def _consume_in_group(
    context: CliContext,
    topic: str,
    group: str,
    start: "Start",
    output: str,
    count: int | None,
    follow: bool,
) -> None:
    """Print in this thread, so that a slow reader of the output does not cost the partitions.

    The consumer commits records only after the next ones were asked for, so after their flush.
    """
    stop = threading.Event()

    def on_overdue() -> None:
        message = (
            f"the consumer has not stopped within {LEAVE_S:g} s, because its output is not read or "
            "the cluster does not answer: the group reads the last records again"
        )
        print_error(message, "FAILED", {}, context.json)

    with (
        stopped_by_signals(stop.set, LEAVE_S, on_overdue, [signal.SIGTERM]),
        new_sync_client(context) as client,
        client.group_consumer(
            topic,
            group,
            start=start,
            auto_commit_s=_COMMIT_INTERVAL_S,
            retry_timeout_s=context.timeout_s,
        ) as consumer,
    ):
        is_done = None if follow or count else _end_check(client, consumer, topic)
        while count != 0 and not (stop.is_set() or (is_done and is_done())):
            records = _next_records(consumer, min(count or _GROUP_RECORDS, _GROUP_RECORDS))
            _print_records(records, output)
            if count is not None:
                count -= len(records)


def _next_records(
    consumer: "SyncGroupConsumer[bytes | None]", limit: int
) -> "list[ConsumedRecord]":
    try:
        return consumer.getmany(_GROUP_POLL_S, limit)
    except OffsetOutOfRange as error:
        error.args = (
            f"{error.args[0]}. To continue, run `quorumlog group reset {consumer.group} --topic "
            f"{error.topic} --partition {error.partition} --to earliest`",
        )
        raise


def _end_check(
    client: "Client", consumer: "SyncGroupConsumer[bytes | None]", topic: str
) -> Callable[[], bool]:
    """Return a function that tells whether the group has reached the present end of the topic.

    The consumer's own partitions are not enough: it may get more when another member ends.
    """
    ends = {at: each.end for at, each in client.offsets(topic).items() if each.start < each.end}
    describe_at_s = 0.0

    def is_done() -> bool:
        nonlocal describe_at_s
        try:
            own = {at: consumer.position(topic, at) for _, at in consumer.assignment if at in ends}
        except InvalidArgument:  # the partitions were lost just now
            return False
        if any(position < ends[at] for at, position in own.items()):
            return False
        if len(own) < len(ends) and time.monotonic() >= describe_at_s:
            for each in client.group(consumer.group).describe().partitions:
                if each.topic == topic and each.position >= ends.get(each.partition, 0):
                    ends.pop(each.partition, None)
            describe_at_s = time.monotonic() + _GROUP_POLL_S
        return ends.keys() <= own.keys()

    return is_done


def _print_records(records: "Sequence[ConsumedRecord]", output: str) -> int:
    """Returns their number."""
    if output == "json":
        return _print_values([_json_line(record) for record in records], output)
    return _print_values([record.value for record in records], output)


def _print_values(values: Sequence[bytes | None], output: str) -> int:
    """Returns their number."""
    end = b"" if output == "raw" else b"\n"
    print_bytes(end.join([value or b"" for value in values] + [b""]))
    return len(values)


def _json_line(record: "ConsumedRecord") -> bytes:
    return json.dumps(record_document(record), ensure_ascii=False).encode()
