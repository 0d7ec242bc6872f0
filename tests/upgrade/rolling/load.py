"""Uses every feature of a cluster, and prints what the cluster has told it.

Usage: ``load.py NAME SERVER...``, with the client of release 0.2 or of a later one. A line of input
stops the writes, and the end of the input stops the reads. Each line of output is a JSON list: the
kind of an observation, then its values. An error that no restart explains ends the program.
"""

import asyncio
import json
import random
import sys
from collections.abc import Iterator
from contextlib import aclosing, contextmanager, suppress
from itertools import count

import quorumlog
from quorumlog import (
    ABSENT,
    JSON,
    AssignmentLost,
    AsyncClient,
    ComparisonFailed,
    LeaseEnded,
    OutcomeUnknown,
    StaleFencingToken,
    Unavailable,
    WrongExpectedVersion,
)
from quorumlog.eventstore import Event, NewEvent

_WORKERS = 8
_PAUSE_S = 0.1
"""The mean time between two writes of one kind. It leaves the nodes time to start."""
_NAMES_INPUTS = tuple(map(int, quorumlog.__version__.split(".")[:2])) >= (0, 9)


def note(*values: object) -> None:
    print(json.dumps(values), flush=True)


@contextmanager
def tolerating(what: str) -> Iterator[None]:
    try:
        yield
    except (OutcomeUnknown, Unavailable, LeaseEnded, AssignmentLost, StaleFencingToken) as error:
        note("failed", what, repr(error))


class Load:
    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._name = name
        self.is_running = True

    async def _values(self):
        """Values that no other write of this kind has."""
        for number in count():
            if not self.is_running:
                return
            yield f"{self._name}-{number}"
            await asyncio.sleep(random.uniform(0, 2 * _PAUSE_S))

    async def produce(self) -> None:
        async with self._client.producer("records") as producer:
            async for value in self._values():
                with tolerating("produce"):
                    stored = await producer.send(value.encode(), key=value.encode())
                    note("produced", stored.partition, stored.offset, value)

    async def consume(self) -> None:
        async with self._client.consumer("records") as consumer:
            while self.is_running:
                for record in await consumer.getmany(0.2):
                    note("consumed", record.partition, record.offset, record.value.decode())

    async def append_events(self) -> None:
        """All programs compete for the next version of one stream."""
        store = self._client.event_store("events")
        async for value in self._values():
            with tolerating("append"):
                async with aclosing(store.read("all", reverse=True)) as events:
                    newest = await anext(events, None)
                last = ABSENT if newest is None else newest.version
                try:
                    appended = await store.append("all", NewEvent(value, "noted"), expected=last)
                    note("appended", appended.version, value)
                except WrongExpectedVersion:
                    note("append_refused", value)

    async def subscribe(self) -> None:
        async with self._client.event_store("events").subscribe(stream="all") as subscription:
            while self.is_running:
                with suppress(TimeoutError):
                    for event in await subscription.next_batch(0.2):
                        if isinstance(event, Event):
                            note("subscribed", event.version, event.data)

    async def transact(self) -> None:
        """Count in one table, and write each number to another table and to a topic with it."""
        counter, mirror = (self._client.table(each, codec=JSON) for each in ("counter", "mirror"))
        async for value in self._values():
            with tolerating("transact"):
                read = (await counter.get_many(["count"]))["count"]
                number = read.value + 1
                transaction = counter.transaction().if_revision("count", read.revision)
                transaction.put("count", number).put_in(mirror, "count", number)
                try:
                    await transaction.append("counts", value.encode()).commit()
                    note("counted", number, value)
                except ComparisonFailed:
                    note("count_refused", value)

    async def lock(self) -> None:
        """Count without a condition, so that only the lock keeps the numbers apart."""
        table = self._client.table("guarded", codec=JSON)
        async for _ in self._values():
            with tolerating("lock"):
                async with self._client.lock("guard") as held:
                    number = (await table.get_many(["count"]))["count"].value + 1
                    await table.put("count", number, fencing_token=held.token)
                    note("locked", number, held.token)

    async def copy_in_group(self) -> None:
        join = getattr(self._client, "group_consumer", self._client.consumer)  # before 0.9
        member = join(["records"], group="copiers", auto_commit_s=None)
        async with member:
            while self.is_running:
                with tolerating("copy"):
                    if records := await member.getmany(0.2):
                        outputs = (
                            member.transaction(records) if _NAMES_INPUTS else member.transaction()
                        )
                        for record in records:
                            outputs.append("copies", record.value, partition=record.partition)
                        await outputs.commit()
                        note("copied", len(records))

    async def work_in_queue(self) -> None:
        async def work() -> None:
            while self.is_running:
                with suppress(TimeoutError), tolerating("work"):
                    job = await queue.get(0.2)
                    note("received", job.value.decode(), job.attempt)
                    await job.accept()
                    note("accepted", job.value.decode(), job.attempt)

        async with self._client.queue("records", "workers", max_attempts=100) as queue:
            await asyncio.gather(*(work() for _ in range(_WORKERS)))


async def main(name: str, *servers: str) -> None:
    note("release", quorumlog.__version__)
    orders = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(orders)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    async with AsyncClient(*servers) as client:
        writers, readers = Load(client, name), Load(client, name)
        async with asyncio.TaskGroup() as reading:
            for read in (Load.consume, Load.subscribe, Load.copy_in_group, Load.work_in_queue):
                reading.create_task(read(readers))
            async with asyncio.TaskGroup() as writing:
                for write in (Load.produce, Load.append_events, Load.transact, Load.lock):
                    writing.create_task(write(writers))
                await orders.readline()
                writers.is_running = False
            note("writers_ended")
            await orders.read()
            readers.is_running = False


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
