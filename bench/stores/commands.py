"""The work of all stores: a command loads a stream of ten events, and appends one."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from random import Random
from typing import Any, Final
from uuid import uuid4

from bench.peers.processes import cpu_s
from quorumlog.eventstore import AsyncEventStore, NewEvent

PER_STREAM: Final = 10
TYPE: Final = "paid"
LAST_MERGE_S: Final = 8.0
"""A store that is idle for this long after an import has no merge ahead. Its key index can pause
for a second before one, and flushes its last rows up to seven seconds later."""

Command = Callable[[str], Awaitable[None]]
Batch = list[tuple[str, int]]
"""The stream and the version of each event."""


@dataclass(frozen=True)
class Run:
    """The times are CPU time for one command."""

    per_second: float
    servers_s: float
    client_s: float


def event_data() -> dict[str, Any]:
    """150 B as JSON."""
    return {
        "amount": 1,
        "currency": "EUR",
        "reference": uuid4().hex,
        "note": "parcel left the depot at the usual time",
        "tags": ["a", "b"],
    }


def history(streams: int, per_batch: int = 100) -> Iterator[Batch]:
    """The events of a stream are spread over the log."""
    events = ((f"order-{n}", version) for version in range(PER_STREAM) for n in range(streams))
    while batch := list(islice(events, per_batch)):
        yield batch


def shuffled(streams: int) -> Iterator[str]:
    """Each stream of the history once."""
    return (f"order-{number}" for number in Random(1).sample(range(streams), streams))


def new_events(batch: Batch) -> list[tuple[str, NewEvent]]:
    return [(stream, NewEvent(event_data(), TYPE)) for stream, _ in batch]


def check_loaded(data: Iterable[Any]) -> None:
    """Every system has to decode the data, and a stream that was used before fails."""
    check_total(sum(each["amount"] for each in data))


def check_total(total: int) -> None:
    if total != PER_STREAM:
        raise RuntimeError(f"a stream has {total} events instead of {PER_STREAM}")


async def load_and_append(store: AsyncEventStore, stream: str) -> None:
    loaded = await store.load(stream)
    check_loaded(event.data for event in loaded.events)
    await store.append(stream, NewEvent(event_data(), TYPE), expected=loaded.version)


async def run_commands(
    command: Command, streams: Sequence[str], callers: int, pids: Sequence[int]
) -> Run:
    """One command for each stream. ``pids`` are the processes of the servers."""
    waiting, count = iter(streams), len(streams)

    async def call() -> None:
        for stream in waiting:
            await command(stream)

    servers_s, client_s, began_s = cpu_s(pids), time.process_time(), time.perf_counter()
    await asyncio.gather(*(call() for _ in range(callers)))
    return Run(
        per_second=count / (time.perf_counter() - began_s),
        client_s=(time.process_time() - client_s) / count,
        servers_s=(cpu_s(pids) - servers_s) / count,
    )
