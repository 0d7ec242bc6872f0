"""``quorumlog produce``: appends each line of the input as a record."""

import asyncio
from typing import TYPE_CHECKING, BinaryIO, Final

import click

from quorumlog.cli.connect import (
    CliContext,
    Interrupted,
    fencing_token_option,
    pass_context,
    record_options,
    with_client,
)
from quorumlog.cli.lines import LineReader, line_too_large
from quorumlog.cli.output import print_error, print_json
from quorumlog.cli.progress import Progress, Tally
from quorumlog.errors import InvalidArgument, QuorumlogError, RecordTooLarge
from quorumlog.types import RecordData

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.producing.producer import Producer

LAST_ANSWERS_S = 2.0
"""After Ctrl-C, the command waits at most this time for pending acknowledgements, so that it can
report them exactly."""

SLOWEST_BYTES_PER_S: Final = 1024 * 1024
"""The delivery timeout of a line begins when it is queued. So the command queues only as much as a
cluster with this throughput can append before the timeout."""


@click.command()
@click.argument("topic")
@click.argument("file", type=click.File("rb"), default="-")
@click.option("--key-sep", metavar="S", help="Split each line into key and value at the first S.")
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
    topic: str,
    file: BinaryIO,
    key_sep: str | None,
    partition: int | None,
    compression: str | None,
    fencing_token: int | None,
) -> int:
    """Append each line of FILE (or stdin) to TOPIC as a record.

    Each line is stored exactly once, even if nodes fail meanwhile. When the command fails or is
    interrupted, it prints how many lines were acknowledged.
    """
    if key_sep == "":
        raise click.BadParameter("the separator must not be empty", param_hint="--key-sep")
    tally = Tally()

    async def work(client: "AsyncClient") -> None:
        from quorumlog.client.defaults import DEFAULT_BATCH_BYTES, DEFAULT_BUFFER_BYTES

        producer = client.producer(
            topic,
            compression=compression,
            fencing_token=fencing_token,
            delivery_timeout_s=context.timeout_s,
            buffer_bytes=min(
                max(round(context.timeout_s * SLOWEST_BYTES_PER_S), DEFAULT_BATCH_BYTES),
                DEFAULT_BUFFER_BYTES,
            ),
        )
        await _produce(producer, LineReader(file), key_sep, partition, tally)

    try:
        with_client(context, work)
    except Interrupted:
        _report_failure(context, tally, "interrupted", "INTERRUPTED")
        return 130
    except (QuorumlogError, OSError) as error:
        reason = error.reason if isinstance(error, QuorumlogError) else "OS_ERROR"
        _report_failure(context, tally, str(error), reason)
        return 1
    if context.json:
        print_json({"topic": topic, **tally.summary()})
        return 0
    print(f"{tally.acknowledged:,} records acknowledged in topic {topic}")
    for number, offset in sorted(tally.last_offsets.items()):
        print(f"partition {number}: last offset {'unknown' if offset is None else offset}")
    return 0


async def _produce(
    producer: "Producer",
    reader: LineReader,
    key_sep: str | None,
    partition: int | None,
    tally: Tally,
) -> None:
    """Send all lines and close the producer. ``tally`` counts the acknowledged lines."""
    separator = key_sep.encode() if key_sep is not None else None
    try:
        with Progress(tally):
            while tally.error is None and (lines := await reader.next_lines()) is not None:
                records = _records(lines, separator, tally.lines_read)
                tally.begin(len(lines))
                try:
                    async for chunk in producer._submit_runs(records, partition=partition):
                        tally.queued(chunk.positions, chunk.acknowledged)
                except RecordTooLarge as error:
                    raise _with_line(error, lines, separator, tally.lines_read) from error
                # Queueing may not have waited at all, but the network needs a turn of the event
                # loop.
                await asyncio.sleep(0)
            await tally.settle()
    except (InvalidArgument, OSError):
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
        reader.stop()
        producer.abort()
    if tally.error is not None:
        raise tally.error


def _records(
    lines: list[bytes], separator: bytes | None, lines_before: int
) -> list[bytes | RecordData]:
    """Return the records for ``lines``.

    Raises:
        InvalidArgument: a line has no separator. The message has its number, counted from 1.
    """
    if separator is None:
        return list(lines)
    records: list[bytes | RecordData] = []
    for number, line in enumerate(lines, lines_before + 1):
        key, found, value = line.partition(separator)
        if not found:
            raise InvalidArgument(f"line {number} has no key separator {separator.decode()!r}")
        records.append(RecordData(value, key))
    return records


def _with_line(
    error: RecordTooLarge, lines: list[bytes], separator: bytes | None, lines_read: int
) -> RecordTooLarge:
    """Return ``error`` with the number of the line that caused it, one of the last ``lines``."""
    sizes = [len(line) - len(separator or b"") for line in lines]
    position = sizes.index(error.size_bytes)
    number = lines_read - len(lines) + position + 1
    return line_too_large(number, error.size_bytes, error.limit_bytes)


def _report_failure(context: CliContext, tally: Tally, message: str, reason: str) -> None:
    print_error(f"{message}; {tally.sentence()}", reason, tally.summary(), context.json)
