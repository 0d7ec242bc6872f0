"""``quorumlog consume``: prints records.

The command has two ways to read. Without ``--group``, a consumer of the asyncio client reads the
partitions, and :func:`_print` writes its pages. With ``--group``, :func:`_consume_in_group` joins
a consumer group with the blocking client. A checkpoint is a named position that the cluster
stores in each partition, for a reader without a group.

An ``Output`` (``files/export/``) formats the records. Parquet and ``--fields`` are *deferred*: a
Parquet file is valid only with its footer, and the columns for fields are known only after the last
record, so the records wait in a temporary file, the *spool*. With a deferred output, a checkpoint
is committed only at the end.
"""

import asyncio
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog._base.quoting import command_line, escaped
from quorumlog._base.text import without_mark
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
from quorumlog.cli.files.export.csv import CsvFieldsOutput, CsvOutput
from quorumlog.cli.files.export.output import LineOutput, Output
from quorumlog.cli.files.rows import Notify
from quorumlog.cli.output import (
    escaped_json,
    hand_over,
    print_bytes,
    print_error,
    print_note,
    sync_stdout,
)
from quorumlog.cli.positions import (
    Position,
    absolute,
    event_time_hint,
    parse_event_time,
    parse_position,
    resolve,
)
from quorumlog.cli.stopping import LEAVE_S, stopped_by_signals
from quorumlog.errors import AssignmentLost, InvalidArgument, OffsetOutOfRange

if TYPE_CHECKING:
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.blocking.consumer import Consumer
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.consuming.consumer import AsyncConsumer
    from quorumlog.client.models import ConsumedRecord
    from quorumlog.types import Start


_COMMIT_INTERVAL_S: Final = 1.0
_GROUP_POLL_S: Final = 0.25
_GROUP_RECORDS: Final = 5000
"""The most records that a member of a group takes and prints at a time."""


@dataclass(frozen=True, slots=True)
class _Format:
    """The options that say how to write the records.

    Attributes:
        name: the value of --output.
        has_fields: whether --fields was given.
        types: the type of Arrow for each field that --type names.
        escapes: whether CSV changes text that a spreadsheet would run as a formula.
        notify: prints a note, unless it has printed the same one before.
        write: writes bytes to stdout. If their records will be committed, it waits for the reader.
    """

    name: str
    has_fields: bool
    types: Mapping[str, Any]
    escapes: bool
    notify: Notify
    write: Callable[[bytes], None]

    @property
    def is_deferred(self) -> bool:
        """Whether the output is of use only after the end of the read."""
        return self.has_fields or self.name == "parquet"


@click.command()
@click.argument("topic")
@click.option(
    "--from",
    "start",
    callback=parse_position,
    default="earliest",
    show_default=True,
    metavar="earliest|latest|OFFSET|TIME|-N|-AGE",
    help="Begin here, in each partition. -10: the last 10 records. -1h: the last hour. Times are "
    "append times.",
)
@click.option(
    "--until",
    "end",
    callback=parse_position,
    metavar="latest|OFFSET|TIME|-N|-AGE",
    help="Stop before this record, in each partition.",
)
@click.option(
    "--since",
    callback=parse_event_time,
    metavar="TIME|-AGE",
    help="Print only records with this event time or a later one.",
)
@click.option(
    "--before",
    callback=parse_event_time,
    metavar="TIME|-AGE",
    help="Print only records with an earlier event time.",
)
@click.option("--key", metavar="KEY", help="Print only records with this key.")
@click.option("--contains", metavar="TEXT", help="Print only records whose value contains TEXT.")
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
@click.option("--follow", is_flag=True, help="Wait for new records instead of exiting.")
@click.option(
    "--output",
    type=click.Choice(["value", "json", "raw", "csv", "parquet"]),
    default="value",
    show_default=True,
    help=(
        "value: one value per line. json: one object per line. raw: the bytes of the "
        "values without separators. csv, parquet: one row per record."
    ),
)
@click.option(
    "--fields", is_flag=True, help="Write a column of CSV or Parquet for each field of JSON values."
)
@click.option(
    "--type",
    "types",
    metavar="COLUMN=TYPE",
    multiple=True,
    help="Give a field this type in Parquet, by DuckDB's name: DECIMAL(18,2), TIMESTAMPTZ, "
    "VARCHAR, INTEGER[] and so on. Repeatable.",
)
@click.option(
    "--no-escape",
    is_flag=True,
    help="Do not escape CSV text that a spreadsheet would run as a formula.",
)
@click.option(
    "--checkpoint",
    metavar="NAME",
    help="Resume from the checkpoint NAME, and commit it every second and at the end.",
)
@click.option(
    "--group",
    metavar="GROUP",
    help=(
        "Join this consumer group, and commit the printed records. --from applies only if the "
        "group has no committed offsets for the topic."
    ),
)
@fencing_token_option
@topic_id_option
@record_options
@pass_context
def consume(
    context: CliContext,
    /,
    topic: str,
    start: Position,
    end: Position | None,
    partition: tuple[int, ...],
    count: int | None,
    follow: bool,
    output: str,
    fields: bool,
    types: tuple[str, ...],
    no_escape: bool,
    checkpoint: str | None,
    group: str | None,
    fencing_token: int | None,
    topic_id: str | None,
    **filters: Any,
) -> None:
    """Print the records of TOPIC.

    Each partition is printed in order. Without --follow or --count, the command exits at the end of
    the log; with --group, once the group has read the records that existed when the command
    started. On SIGTERM, a group member commits, leaves the group and exits with 0.

    With --group or --checkpoint, records are committed only when the reader of a pipe has taken
    them. After `| head`, the next run prints the last ones again: use --count instead.
    """
    if context.json and output not in ("csv", "parquet"):
        output = "json"
    _check_reading_options()
    _check_output_options(output)
    notify = cache(partial(print_note, as_json=context.json))
    write = print_bytes if group is None and checkpoint is None else hand_over
    format = _Format(output, fields, _parse_types(types), not no_escape, notify, write)
    if group is not None:
        try:
            _consume_in_group(context, topic, group, absolute(start), format, count, follow)
        except KeyboardInterrupt:
            raise Interrupted from None
        return
    filters = _filters(filters, context.json)

    async def work(client: "AsyncClient") -> None:
        start_position = await resolve(client, topic, partition, start)
        end_position = None if end is None else await resolve(client, topic, partition, end)
        consumer = client.consumer(
            topic,
            partitions=partition or None,
            start=start_position,
            end=end_position,
            follow=follow or count is not None,
            retry_timeout_s=context.timeout_s,
            checkpoint=checkpoint,
            fencing_token=fencing_token,
            topic_id=topic_id,
            auto_commit_s=None,
            **filters,
        )
        async with consumer:
            await _hint_at_event_times(client, topic, consumer, [start, end], context.json)
            # A deferred output is of use only at its end, so nothing is committed before.
            commits = checkpoint is not None and not format.is_deferred
            await _print_in_format(consumer, format, count, follow=follow, commits=commits)
            if checkpoint is not None:
                sync_stdout()
                await consumer.commit()

    with_client(context, work)


def _check_reading_options() -> None:
    """Raise UsageError if the options that select the records contradict each other."""
    options = click.get_current_context().params
    given = {name for name, value in options.items() if value not in (None, ())}
    if "group" in given:
        if given & {"partition", "end", "checkpoint", "fencing_token", "topic_id"}:
            raise click.UsageError(
                "--group excludes --partition, --until, --checkpoint, --fencing-token and "
                "--topic-id"
            )
        start = options["start"]
        if given & {"since", "before", "key", "contains"} or (isinstance(start, int) and start < 0):
            raise click.UsageError(
                "--group excludes --since, --before, --key, --contains and --from -N: use "
                "--checkpoint instead"
            )
    if "fencing_token" in given and "checkpoint" not in given:
        raise click.UsageError("--fencing-token applies to commits: pass --checkpoint too")


def _check_output_options(output: str) -> None:
    """Raise UsageError if the format ``output`` would ignore an option, or cannot work with it."""
    options = click.get_current_context().params
    if options["types"] and not (output == "parquet" and options["fields"]):
        raise click.UsageError("--type needs --output parquet and --fields")
    if options["no_escape"] and output != "csv":
        raise click.UsageError("--no-escape needs --output csv")
    if options["fields"] and output not in ("csv", "parquet"):
        raise click.UsageError("--fields needs --output csv or --output parquet")
    is_stream = options["follow"] or options["group"] is not None
    if is_stream and (options["fields"] or output == "parquet"):
        raise click.UsageError(
            "--output parquet and --fields exclude --follow and --group, because the file is "
            "complete only at the end"
        )
    if output == "parquet" and sys.stdout.isatty():
        raise click.UsageError("Parquet is binary: redirect the output, as in `> records.parquet`")


def _filters(options: dict[str, Any], as_json: bool) -> dict[str, Any]:
    """Return --since, --before, --key and --contains as a consumer takes them."""
    filters = dict(options)
    for name, value in options.items():
        if isinstance(value, str):
            filters[name] = os.fsencode(value)
        elif value is not None and value.tzinfo is None:
            filters[name] = local = value.astimezone()
            print_note(f"--{name} has no time zone, so it is local: {local.isoformat()}", as_json)
    return filters


def _parse_types(settings: tuple[str, ...]) -> dict[str, Any]:
    """Return the type of Arrow for each --type. The last one for a field applies."""
    if not settings:
        return {}
    _require_parquet()
    from quorumlog.cli.files.export.type_names import parse_setting

    try:
        return dict(map(parse_setting, settings))
    except InvalidArgument as error:
        raise click.BadParameter(str(error), param_hint="--type") from None


def _require_parquet() -> None:
    from quorumlog.cli.files.formats import require_parquet  # which imports all readers of files

    require_parquet()


async def _hint_at_event_times(
    client: "AsyncClient",
    topic: str,
    consumer: "AsyncConsumer",
    bounds: list[Position | None],
    as_json: bool,
) -> None:
    """Print a note if the user has probably meant event times. ``bounds`` are the values of --from
    and --until, whose times are those of the append."""
    times = [bound for bound in bounds if isinstance(bound, datetime)]
    if not times:
        return
    hint = await event_time_hint(client, topic, consumer.partitions, min(times))
    if hint:
        print_note(hint, as_json)


async def _print_in_format(
    consumer: "AsyncConsumer", format: _Format, count: int | None, *, follow: bool, commits: bool
) -> None:
    """Open the output for ``format``, and :func:`_print` the records to it."""
    with ExitStack() as cleanup:
        output = _open_output(format, cleanup)
        # The rows of a stream, and those that were committed, stay valid after a failure.
        if not (follow or commits):
            cleanup.enter_context(_marked_on_failure(output))
        await _print(consumer, output, count, commits)
        for piece in output.rest():
            _print_records(format, piece)
            await asyncio.sleep(0)  # Ctrl-C takes effect only where the task waits


def _open_output(format: _Format, cleanup: ExitStack) -> Output:
    if not format.is_deferred:
        return _open_stream(format)
    if format.name == "csv":
        spool = cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # closed by cleanup
        return CsvFieldsOutput(spool, format.escapes, format.notify)
    _require_parquet()
    from quorumlog.cli.files.export.parquet import ParquetFieldsOutput, ParquetOutput

    if not format.has_fields:
        return ParquetOutput(format.write)
    spool = cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # closed by cleanup
    return ParquetFieldsOutput(spool, format.types, format.notify)


def _open_stream(format: _Format) -> CsvOutput | LineOutput:
    """Return an output that writes each record at once."""
    write = partial(_print_records, format)
    if format.name == "csv":
        return CsvOutput(write, format.escapes, format.notify)
    return LineOutput(write, format.name, format.notify)


def _print_records(format: _Format, data: bytes) -> None:
    """Write whole records to stdout. A terminal would obey the control characters that a producer
    has put into them, so it gets escapes, unless the format is raw."""
    if not sys.stdout.isatty() or format.name == "raw":
        format.write(data)
    elif format.name == "json":
        print_bytes(escaped_json(data.decode()).encode())
    else:
        lines = without_mark(data).replace(b"\r\n", b"\n")
        shown = escaped(lines, keep="\n\t").encode()
        if shown != lines:
            format.notify("a terminal gets escapes for control characters: --output raw has none")
        print_bytes(shown)


@contextmanager
def _marked_on_failure(output: Output) -> Iterator[None]:
    """After an error or Ctrl-C, end the output so that it cannot be taken for a whole file."""
    try:
        yield
    except BaseException:
        with suppress(OSError):  # the output itself may be what has failed
            print_bytes(output.failure_mark())
        raise


async def _print(
    consumer: "AsyncConsumer", output: Output, count: int | None, commits: bool
) -> None:
    """Print ``count`` records, or all. A commit covers only records that the output has taken.

    With ``commits``, it commits the checkpoint every second. The caller commits at the end.
    """
    now = asyncio.get_running_loop().time
    commit_at_s = now() + _COMMIT_INTERVAL_S
    while count != 0:
        if commits and now() >= commit_at_s:
            sync_stdout()
            await consumer.commit()
            commit_at_s = now() + _COMMIT_INTERVAL_S
        timeout_s = max(commit_at_s - now(), 0) if commits else None
        try:
            part = await consumer._take_part(timeout_s, count)
        except TimeoutError:
            continue
        if part is None:
            break
        output.add_page(part)
        if count is not None:
            count -= part.count_records()


def _consume_in_group(
    context: CliContext,
    topic: str,
    group: str,
    start: "Start",
    format: _Format,
    count: int | None,
    follow: bool,
) -> None:
    """Print in this thread, so that a slow reader of the output does not cost the partitions.

    The consumer commits records only after the next ones were asked for, so after the output has
    taken them.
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
        client.consumer(
            topic,
            group=group,
            start=start,
            auto_commit_s=_COMMIT_INTERVAL_S,
            retry_timeout_s=context.timeout_s,
        ) as consumer,
    ):
        target = _open_stream(format)
        is_done = None if follow or count else _end_check(client, consumer, topic, group)
        while count != 0 and not (stop.is_set() or (is_done and is_done())):
            records = _next_records(consumer, min(count or _GROUP_RECORDS, _GROUP_RECORDS))
            target.add(records)
            if records:
                sync_stdout()
            if count is not None:
                count -= len(records)
        with suppress(AssignmentLost):  # the next owner prints the last records again
            consumer.commit()


def _next_records(consumer: "Consumer[bytes | None]", limit: int) -> "list[ConsumedRecord]":
    try:
        return consumer.getmany(_GROUP_POLL_S, limit)
    except OffsetOutOfRange as error:
        command = command_line(
            "quorumlog group reset {} --topic {} --partition {} --to earliest",
            consumer.group,
            error.topic,
            error.partition,
        )
        error.args = (f"{error.args[0]}. To continue, run `{command}`",)
        raise


def _end_check(
    client: "Client", consumer: "Consumer[bytes | None]", topic: str, group: str
) -> Callable[[], bool]:
    """Return a function that tells whether the group has reached the present end of the topic.

    The consumer's own partitions are not enough: it may get more when another member ends.
    """
    # Also an empty partition: its reader raises if the group has not read what it had.
    ends = {at: each.end for at, each in client.offsets(topic).items() if each.end > 0}
    describe_at_s = 0.0

    def is_done() -> bool:
        nonlocal describe_at_s
        try:
            own = {at: consumer.position(topic, at) for _, at in consumer.assignment if at in ends}
        except InvalidArgument:  # the partitions were lost just now
            return False
        if any(position < ends[at] for at, position in own.items()):
            return False
        # For the partitions of other members, ask for the committed positions. `ends` keeps only
        # the partitions that are not known to be finished.
        if len(own) < len(ends) and time.monotonic() >= describe_at_s:
            for each in client.group(group).describe().partitions:
                if each.topic == topic and each.position >= ends.get(each.partition, 0):
                    ends.pop(each.partition, None)
            describe_at_s = time.monotonic() + _GROUP_POLL_S
        return ends.keys() <= own.keys()

    return is_done
