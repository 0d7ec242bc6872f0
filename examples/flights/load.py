"""Produces all flights in order, and counts the acknowledgements."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from examples.flights.dataset import Flight
from quorumlog import AsyncClient, RecordMetadata

_RECORDS_PER_TURN: Final = 256
"""Number of records after which other tasks run, so that full batches are sent meanwhile."""


class Acknowledgements:
    """Counts acknowledgements as they arrive."""

    def __init__(self) -> None:
        self.count = 0
        self.error: BaseException | None = None
        """The error of the first record that failed."""
        self._watchers: list[Callable[[RecordMetadata], None]] = []
        self._awaited = 0
        self._reached = asyncio.Event()

    def watch(self, watcher: Callable[[RecordMetadata], None]) -> None:
        """Call ``watcher`` with every further acknowledgement."""
        self._watchers.append(watcher)

    def arrived(self, future: "asyncio.Future[RecordMetadata]") -> None:
        """The done callback of the future of each record."""
        if future.cancelled():
            return
        error = future.exception()
        if error is not None:
            self.error = self.error or error
            return
        self.count += 1
        if self.count == self._awaited:
            self._reached.set()
        if self._watchers:
            metadata = future.result()
            for watcher in self._watchers:
                watcher(metadata)

    async def reached(self, count: int) -> None:
        """Wait until ``count`` records are acknowledged, which must be more than now. Only one task
        can wait."""
        self._awaited = count
        await self._reached.wait()


async def load(
    client: AsyncClient, topic: str, flights: Sequence[Flight], acknowledgements: Acknowledgements
) -> float:
    """Produce all flights. Returns the time until the last acknowledgement, in seconds.

    ``submit`` waits only while the buffer of the producer is full, so records are sent in large
    batches. After the failure of a leader, the producer repeats all records without an answer.
    """
    started = time.monotonic()
    async with client.producer(topic) as producer:
        for number, flight in enumerate(flights):
            future = await producer.submit(flight.value, key=flight.key)
            future.add_done_callback(acknowledgements.arrived)
            if number % _RECORDS_PER_TURN == 0:
                await asyncio.sleep(0)
        await producer.flush()
    if acknowledgements.error is not None:
        raise acknowledgements.error
    return time.monotonic() - started
