"""The work beside the crowd. Each job is a generator of the sizes that it has written or read."""

import asyncio
import itertools
import os
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Final, NamedTuple

from bench.memory.crowd import HISTORY, IMPORTED, PARTITIONS, STORE, Sizes, Target, replay_events
from bench.mixed import page_cache
from quorumlog import AsyncClient
from quorumlog.eventstore import NewEvent

RECORD_BYTES: Final = 4000
BATCH_RECORDS: Final = 250
"""These fill a batch of the default size, which is the least that a reader gets."""

_EVENTS: Final = 50
_CONNECT_S: Final = 120.0
"""A slow start counts as a pause, and does not end the measurement."""


class Progress(NamedTuple):
    bytes_s: float
    longest_pause_s: float


def run_job(job: Callable[[], Sizes], duration_s: float) -> Progress:
    """The main function of a job's process."""

    async def run() -> Progress:
        total_bytes, times_s = 0, [time.monotonic()]
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s), aclosing(job()) as sizes:
                async for size_bytes in sizes:
                    if size_bytes >= RECORD_BYTES:  # not a heartbeat
                        total_bytes += size_bytes
                        times_s.append(time.monotonic())
        times_s.append(times_s[0] + duration_s)
        pause_s = max(later - earlier for earlier, later in itertools.pairwise(times_s))
        return Progress(total_bytes / duration_s, pause_s)

    return asyncio.run(run())


async def fill(target: Target) -> None:
    async with AsyncClient(target.grpc, connect_timeout_s=_CONNECT_S) as client:
        for topic in (HISTORY, IMPORTED):
            await client.create_topic(topic, partitions=PARTITIONS)
        value = os.urandom(RECORD_BYTES)
        async with client.producer(HISTORY) as producer:
            for partition, _ in itertools.product(range(PARTITIONS), range(target.records)):
                await producer.submit(value, partition=partition)
        for number in range(target.records // _EVENTS):
            await _append_events(client, number)


async def _append_events(client: AsyncClient, number: int) -> None:
    events = [NewEvent(type="Noted", data={"text": "x" * RECORD_BYTES}) for _ in range(_EVENTS)]
    await client.event_store(STORE).append(f"stream-{number}", *events)


async def import_records(target: Target) -> Sizes:
    """As fast as the node takes them, with some events for the subscribers."""
    value = os.urandom(RECORD_BYTES)
    async with (
        AsyncClient(target.grpc, connect_timeout_s=_CONNECT_S) as client,
        client.producer(IMPORTED) as producer,
    ):
        for number in itertools.count():
            for _ in range(BATCH_RECORDS):
                await producer.submit(value, partition=number % PARTITIONS)
            if number % (3 * PARTITIONS) == 0:
                await _append_events(client, number)
            yield BATCH_RECORDS * RECORD_BYTES


async def replay(target: Target, evicted: Path | None = None) -> Sizes:
    """All partitions at once, again and again. ``evicted`` first leaves the page cache."""
    async with AsyncClient(target.grpc, connect_timeout_s=_CONNECT_S) as client:
        while True:
            if evicted is not None:
                await asyncio.to_thread(page_cache.evict, evicted)
            async with client.consumer(HISTORY, follow=False) as consumer:
                async for record in consumer:
                    yield len(record.value or b"")


async def replay_with_stub(target: Target) -> Sizes:
    while True:
        async with aclosing(replay_events(target, 0)) as sizes:
            async for size_bytes in sizes:
                yield size_bytes
