"""Appends records with a producer, for a ``quorumlog produce`` that stores no progress.

The records come in blocks, which are read ahead while earlier ones are sent. A ``Tally``
counts the records that are acknowledged. Without stored progress, that count is all that tells
the user where to continue. So after a bad line or Ctrl-C, the command first waits for the
records that it has queued (``Tally.settle``).
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from itertools import groupby
from typing import TYPE_CHECKING, Final

from quorumlog.cli.files.rows import Block, too_large
from quorumlog.cli.records.produce_request import Request
from quorumlog.cli.records.progress import Tally
from quorumlog.cli.records.read_ahead import ReadAhead
from quorumlog.client.defaults import DEFAULT_BATCH_BYTES, DEFAULT_BUFFER_BYTES
from quorumlog.errors import InvalidArgument, PartitionOutOfRange, RecordTooLarge
from quorumlog.log.format.records import encode_record, record_data

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.producing.producer import AsyncProducer

LAST_ANSWERS_S = 2.0
"""After Ctrl-C, the command waits at most this time for pending acknowledgements, so that it can
report them exactly."""

SLOWEST_BYTES_PER_S: Final = 1024 * 1024
"""The delivery timeout of a line begins when it is queued. So the command queues only as much as a
cluster with this throughput can append before the timeout."""


async def send(
    client: "AsyncClient", request: Request, blocks: Iterator[Block], is_pipe: bool, tally: Tally
) -> None:
    """Append the records of ``blocks`` as they come. The first bad row raises InvalidArgument."""
    timeout_s = request.context.timeout_s
    buffer_bytes = max(round(timeout_s * SLOWEST_BYTES_PER_S), DEFAULT_BATCH_BYTES)
    producer = client.producer(
        request.topic,
        compression=request.compression,
        fencing_token=request.fencing_token,
        delivery_timeout_s=timeout_s,
        buffer_bytes=min(buffer_bytes, DEFAULT_BUFFER_BYTES),
    )
    await _produce(producer, ReadAhead(blocks, is_pipe), request.partition, tally)


async def _produce(
    producer: "AsyncProducer", reader: ReadAhead, partition: int | None, tally: Tally
) -> None:
    """Send all records and close the producer. ``tally`` counts the acknowledged ones."""
    try:
        with closing(reader):
            while tally.error is None and (block := await reader.next()) is not None:
                if block.bad_rows:
                    raise InvalidArgument(block.bad_rows[0].reason)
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
        # Not ``close``, which would wait for the records that are still unacknowledged.
        producer.abort()
    if tally.error is not None:
        raise tally.error


async def _submit(
    producer: "AsyncProducer", block: Block, partition: int | None, tally: Tally
) -> None:
    """Queue the records of ``block``, with one call for consecutive records of a partition."""
    runs = [(partition, len(block.records))]
    if block.partitions is not None:
        runs = [(number, len(list(run))) for number, run in groupby(block.partitions)]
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
    for index, record in enumerate(block.records):
        try:
            encode_record(record_data(record), error.limit_bytes)
        except RecordTooLarge as record_error:
            return too_large(block.place(index), record_error.size_bytes, record_error.limit_bytes)
    return error
