"""A decision over two tags, in each system: enroll a student in a course, unless either is full.

Each course and each student has five events, which are spread over the log. A decision takes a
course and a student that no other has taken. So it reads ten events at every size, as a command of
the busy store does, and never conflicts. Its key is ``COURSE STUDENT``, as two tags.
"""

import asyncio
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from importlib.metadata import version
from pathlib import Path
from random import Random
from typing import Any, Final
from uuid import uuid4

from bench.peers.processes import server_pids
from bench.stores.commands import PER_STREAM, check_total, event_data
from bench.stores.systems import (
    POSTGRESQL_CONNECTIONS,
    System,
    in_threads,
    open_quorumlog,
    run_postgresql,
    run_umadb,
)
from quorumlog.eventstore import Event, NewEvent, Query

PER_TAG: Final = PER_STREAM // 2
_TYPE: Final = "enrolled"
_PER_BATCH: Final = 100
_PER_PEER_BATCH: Final = 1000
"""The import is faster with these, and the peers store no batches."""

Tags = list[str]


def unused_pairs(events: int) -> Iterator[str]:
    """Each course and each student at most once, in random order. No pair has an event yet."""
    count, rng = events // PER_TAG, Random(1)
    for course, student in zip(*(rng.sample(range(count), count) for _ in range(2)), strict=True):
        if all(student != _student(course, number, count) for number in range(PER_TAG)):
            yield " ".join(_tags(course, student))


async def start_quorumlog(
    stack: AsyncExitStack, directory: Path, events: int, *, nodes: int = 1
) -> System:
    name, store, pids = await open_quorumlog(stack, directory, nodes)
    batches, data = _history(events, _PER_BATCH), event_data()

    async def append() -> None:
        for batch in batches:
            await store.append(None, *[NewEvent(data, _TYPE, tags=tags) for tags in batch])

    # With several, the client encodes a batch while the store flushes another.
    await asyncio.gather(*(append() for _ in range(4)))

    def add(total: int, event: Event) -> int:
        return total + int(event.data["amount"])

    def enroll(students: int, courses: int, tags: Tags) -> NewEvent:
        check_total(students + courses)
        return NewEvent(event_data(), _TYPE, tags=tags)

    async def decide(pair: str) -> None:
        tags = pair.split()
        students, courses = (Query([_TYPE], [tag]).fold(int, add) for tag in tags)
        # The data of an event is random, so its decision is not repeatable.
        await store.decide(
            (students, courses), enroll, tags, command_id=uuid4().hex, max_attempts=50
        )

    return System(f"{name}, `decide`", decide, pids)


async def start_umadb(stack: AsyncExitStack, directory: Path, events: int) -> System:
    umadb, client = await run_umadb(stack, directory)
    data = _encoded()
    for batch in _history(events, _PER_PEER_BATCH):
        client.append([umadb.Event(_TYPE, data, tags, uuid4()) for tags in batch])

    def decide(pair: str) -> None:
        tags = pair.split()
        query = umadb.Query([umadb.QueryItem(types=[_TYPE], tags=[tag]) for tag in tags])
        found, head = client.read(query).collect_with_head()
        _check(found, tags)
        event = umadb.Event(_TYPE, _encoded(), tags, uuid4())
        client.append([event], umadb.AppendCondition(query, head))

    return in_threads(stack, f"UmaDB {version('umadb')}", decide, server_pids(directory))


async def start_eventsourcing(stack: AsyncExitStack, directory: Path, events: int) -> System:
    """The recorder of the library, without its mapper and its domain model."""
    # Not at the top: the processes of all other parts would load them.
    from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
    from eventsourcing.dcb.postgres_tt import PostgresDCBRecorderTT
    from eventsourcing.postgres import PostgresDatastore

    port, files = await run_postgresql(stack, directory)
    datastore = PostgresDatastore(
        "postgres", "127.0.0.1", port, "bench", "", pool_size=POSTGRESQL_CONNECTIONS
    )
    stack.callback(datastore.close)
    recorder = PostgresDCBRecorderTT(datastore)
    recorder.create_table()
    data = _encoded()
    for batch in _history(events, _PER_PEER_BATCH):
        recorder.append([DCBEvent(_TYPE, data, tags) for tags in batch])
    with datastore.cursor() as cursor:
        cursor.execute("VACUUM ANALYZE")
        release = cursor.connection.info.server_version // 10_000
    datastore.pool.wait()  # each connection is a process

    def decide(pair: str) -> None:
        tags = pair.split()
        query = DCBQuery([DCBQueryItem([_TYPE], [tag]) for tag in tags])
        found = recorder.read(query)
        _check(found, tags)
        recorder.append([DCBEvent(_TYPE, _encoded(), tags)], DCBAppendCondition(query, found.head))

    name = f"`eventsourcing` {version('eventsourcing')}, PostgreSQL {release}"
    return in_threads(stack, name, decide, server_pids(files))


def _history(events: int, per_batch: int) -> Iterator[list[Tags]]:
    count = events // PER_TAG
    for first in range(0, events, per_batch):
        places = (divmod(at, count) for at in range(first, min(first + per_batch, events)))
        yield [_tags(course, _student(course, number, count)) for number, course in places]


def _student(course: int, number: int, count: int) -> int:
    """That of the event ``number`` of a course."""
    return (course + number * (count // PER_TAG)) % count


def _tags(course: int, student: int) -> Tags:
    return [f"course:{course}", f"student:{student}"]


def _encoded() -> bytes:
    return json.dumps(event_data()).encode()


def _check(found: Iterable[Any], tags: Sequence[str]) -> None:
    """Fold the events of a peer into a total for each tag."""
    totals = dict.fromkeys(tags, 0)
    for each in found:
        event = each.event
        for tag in event.tags:
            if tag in totals:
                totals[tag] += json.loads(event.data)["amount"]
    check_total(sum(totals.values()))
