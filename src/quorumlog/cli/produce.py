"""``quorumlog produce``: appends the lines or rows of a file as records."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import field, replace
from functools import cache, partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from quorumlog._dataclasses import dataclass
from quorumlog.cli.connect import (
    CliContext,
    Interrupted,
    fencing_token_option,
    pass_context,
    record_options,
    with_client,
)
from quorumlog.cli.file_options import check_options_apply, file_options
from quorumlog.cli.output import print_error, print_json, print_note
from quorumlog.cli.progress import ImportTally, Progress, Tally
from quorumlog.cli.read_ahead import ReadAhead
from quorumlog.errors import (
    InvalidArgument,
    PartitionOutOfRange,
    PermissionDenied,
    QuorumlogError,
    RecordTooLarge,
)
from quorumlog.files.rows import Block, Notify, ReadOptions, too_large

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.producing.producer import Producer
    from quorumlog.files.source import Source

LAST_ANSWERS_S = 2.0
"""After Ctrl-C, the command waits at most this time for pending acknowledgements, so that it can
report them exactly."""

SLOWEST_BYTES_PER_S: Final = 1024 * 1024
"""The delivery timeout of a line begins when it is queued. So the command queues only as much as a
cluster with this throughput can append before the timeout."""


@click.command()
@click.argument("topic")
@click.argument("file", type=click.File("rb"), default="-")
@file_options
@click.option(
    "--resume/--no-resume",
    default=None,
    help="Store the progress, so that a repeated command skips the records that are imported. "
    "[default: except for lines, and for JSON from a pipe]",
)
@click.option("--again", is_flag=True, help="Import a finished or changed file from its start.")
@click.option(
    "--partition", type=click.IntRange(0), metavar="N", help="Append all records to this partition."
)
@click.option(
    "--compression",
    type=click.Choice(["zstd"]),
    help="Compress batches, if that makes them smaller.",
)
@fencing_token_option
@record_options
@pass_context
def produce(
    context: CliContext,
    /,
    topic: str,
    file: BinaryIO,
    resume: bool | None,
    again: bool,
    partition: int | None,
    compression: str | None,
    fencing_token: int | None,
    **reading: Any,
) -> int:
    """Append the lines or rows of FILE (or stdin) to TOPIC as records.

    Without options, each line of plain text is a record. The format is detected for Parquet, for
    compressed files (gzip, bz2, xz, zstd, zip), and with an option such as --key-field.

    Each record is stored exactly once, even if nodes fail meanwhile. When the command fails or is
    interrupted, it prints how many were acknowledged. Repeat it to continue an import.
    """
    from quorumlog.files.source import Source

    command = _Command(context, topic, resume, again, partition, compression, fencing_token)
    try:
        with ExitStack() as cleanup:
            command.run(Source(file, cleanup), ReadOptions(**reading))
    except (Interrupted, KeyboardInterrupt):
        command.report_failure("interrupted", "INTERRUPTED")
        return 130
    except (QuorumlogError, OSError) as error:
        message = str(error)
        if (
            isinstance(error, PartitionOutOfRange)
            and partition is None
            and command.format == "json"
        ):
            message += ": add partitions to the topic, or pass --repartition"
        if isinstance(error, PermissionDenied) and error.operation == "describe":
            # The first call needs only `describe`, which would not be enough for the next one.
            message += f": the command needs `write` on {error.resource}"
        command.report_failure(
            message, error.reason if isinstance(error, QuorumlogError) else "OS_ERROR"
        )
        return 1
    tally = command.tally
    if context.json:
        print_json({"topic": topic, **tally.summary()})
    else:
        print(
            f"{tally.acknowledged:,} records acknowledged in topic {topic}",
            *tally.details(),
            sep="\n",
        )
    return 0


@dataclass(slots=True)
class _Command:
    context: CliContext
    topic: str
    resume: bool | None
    again: bool
    partition: int | None
    compression: str | None
    fencing_token: int | None
    format: str = "lines"
    tally: Tally | ImportTally = field(default_factory=Tally)

    def run(self, source: "Source", options: ReadOptions) -> None:
        from quorumlog.files.formats import format_of, read

        notify = cache(partial(print_note, as_json=self.context.json))
        # Scripts read stderr of `--json` with lines as one error, so they get no hint.
        self.format = format_of(source, options, None if self.context.json else notify)
        check_options_apply(self.format)
        if self.partition is not None:
            options = replace(options, repartition=True)
        if self.format in ("csv", "parquet"):
            source.store()

        def reader() -> ReadAhead:
            return ReadAhead(read(source, self.format, options, notify), source.is_pipe)

        if self._resumes(source):
            self._import(source, reader, notify)
        else:
            self._stream(source, reader)

    def report_failure(self, message: str, reason: str) -> None:
        print_error(
            f"{message}; {self.tally.sentence()}", reason, self.tally.summary(), self.context.json
        )

    def _resumes(self, source: "Source") -> bool:
        resumes = self.resume
        if resumes is None:
            resumes = self.again or not (self.format == "lines" or source.is_pipe)
        if resumes and (self.compression or self.fencing_token):
            raise click.UsageError(
                "an import that stores its progress cannot use --compression or --fencing-token: "
                "leave them out, or pass --no-resume"
            )
        return resumes

    def _import(self, source: "Source", reader: Callable[[], ReadAhead], notify: Notify) -> None:
        from quorumlog.cli.file_import import FileImport

        tally = self.tally = ImportTally()
        content = source.digest()

        async def work(client: "AsyncClient") -> None:
            layout = await client._leader_calls.identify(self.topic, self.context.timeout_s)
            with Progress(tally, source):
                await FileImport(
                    client, self.topic, layout, self.partition, content, source.path, tally, notify
                ).run(reader, self.again)

        with_client(self.context, work)

    def _stream(self, source: "Source", reader: Callable[[], ReadAhead]) -> None:
        from quorumlog.client.defaults import DEFAULT_BATCH_BYTES, DEFAULT_BUFFER_BYTES

        tally = self.tally = Tally("line" if self.format == "lines" else "record")
        timeout_s = self.context.timeout_s

        async def work(client: "AsyncClient") -> None:
            producer = client.producer(
                self.topic,
                compression=self.compression,
                fencing_token=self.fencing_token,
                delivery_timeout_s=timeout_s,
                buffer_bytes=min(
                    max(round(timeout_s * SLOWEST_BYTES_PER_S), DEFAULT_BATCH_BYTES),
                    DEFAULT_BUFFER_BYTES,
                ),
            )
            with Progress(tally, source):
                await _produce(producer, reader(), self.partition, tally)

        with_client(self.context, work)


async def _produce(
    producer: "Producer", reader: ReadAhead, partition: int | None, tally: Tally
) -> None:
    """Send all records and close the producer. ``tally`` counts the acknowledged ones."""
    try:
        with closing(reader):
            while tally.error is None and (block := await reader.next()) is not None:
                try:
                    await _submit(producer, block, partition, tally)
                except RecordTooLarge as error:
                    raise _with_line(error, block) from error
                # Queueing may not have waited at all, but the network needs a turn of the event
                # loop.
                await asyncio.sleep(0)
            await tally.settle()
    except (InvalidArgument, PartitionOutOfRange, OSError):
        # A line is invalid, or the input failed. Wait for earlier lines, so that the report is
        # exact.
        await tally.settle()
        raise
    except asyncio.CancelledError:
        try:
            async with asyncio.timeout(LAST_ANSWERS_S):
                await tally.settle()
        except TimeoutError:
            pass
        raise
    finally:
        producer.abort()
    if tally.error is not None:
        raise tally.error


async def _submit(producer: "Producer", block: Block, partition: int | None, tally: Tally) -> None:
    runs = [(partition, len(block.records))]
    if block.partitions is not None:
        runs = [(each, len(list(run))) for each, run in groupby(block.partitions)]
    start = 0
    for target, count in runs:
        tally.begin(count)
        async for chunk in producer._submit_runs(
            block.records[start : start + count], partition=target
        ):
            tally.queued(chunk.positions, chunk.acknowledged)
        start += count


def _with_line(error: RecordTooLarge, block: Block) -> RecordTooLarge:
    """Return ``error`` with the number of the line in ``block`` that caused it."""
    from quorumlog.log.records import encode_record, record_data

    for position, record in enumerate(block.records):
        try:
            encode_record(record_data(record), error.limit_bytes)
        except RecordTooLarge as own:
            return too_large(block.place(position), own.size_bytes, own.limit_bytes)
    return error
