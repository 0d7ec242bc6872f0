"""The readers of an event store, and the embedded log."""

import json
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

import quorumlog
from bench.peers.system import NODES
from bench.reading import writing
from bench.reading.records import BATCH_SIZES, LARGE_BATCH, check_values
from bench.reading.site import Site, Sites, topic_of
from bench.reading.timings import Timing
from bench.report import say
from quorumlog.eventstore import Event, EventStore, NewEvent
from quorumlog.projections import Projection, ProjectionRunner

_TOPIC: Final = "events"
_STREAMS: Final = 500


_Read = Callable[[EventStore, int], list[str]]
"""Reads a number of events. Returns a field of each."""


def on_cluster(sites: Sites) -> Iterator[Timing]:
    site = sites.start("events", NODES)
    _fill(site)
    return _timings(sites, _stores_of(site.client), "3 nodes")


def in_directory(sites: Sites) -> Iterator[Timing]:
    site = sites.start("shared")
    _fill(site)
    site.cluster.stop()
    client = sites.stack.enter_context(quorumlog.connect(site.cluster.nodes[0].data))
    return _timings(sites, _stores_of(client), "`file:`")


def embedded(sites: Sites) -> Iterator[Timing]:
    say("filling the embedded stores and logs")
    stores, logs, values = {}, {}, sites.values
    for batch in BATCH_SIZES:
        store = quorumlog.open_event_store(sites.directory / f"events-{batch}", fsync="never")
        stores[batch] = sites.stack.enter_context(store)
        _append(store, values, batch)
        log = quorumlog.open(sites.directory / f"log-{batch}", fsync="never")
        logs[batch] = sites.stack.enter_context(log)
        for first in range(0, len(values), batch):
            log.append_batch(values[first : first + batch])

    def read_log(batch: int) -> float:
        began_s = time.perf_counter()
        found: list[Any] = [record.value for record in logs[batch].read()]
        took_s = time.perf_counter() - began_s
        check_values(found, values)
        return took_s

    yield from _timings(sites, stores, "embedded")
    yield Timing("`read` of a log", "embedded", len(values), read_log)


def _fill(site: Site) -> None:
    """A client would join concurrent appends into one batch, and appends one after the other take
    too long. So the one-record batches are copies of the records of the large ones."""
    client = site.client
    single, large = (topic_of(_TOPIC, batch) for batch in BATCH_SIZES)
    say(f"filling {single} and {large}")
    _append(client.event_store(large), site.values, LARGE_BATCH)
    with client.consumer(large, follow=False) as consumer:
        records = [quorumlog.RecordData(it.value, it.key, it.headers) for it in consumer]
    client.create_topic(single, config=client.describe_topic(large).config)
    site.append(single, records, 1)
    writing.check_topic(client, single, len(records), 1)


def _append(store: EventStore, values: Sequence[bytes], batch: int) -> None:
    events = [
        (f"order-{number % _STREAMS}", NewEvent(json.loads(value), "placed"))
        for number, value in enumerate(values)
    ]
    for first in range(0, len(events), batch):
        store.append_batch(events[first : first + batch])


def _stores_of(client: quorumlog.Client) -> dict[int, EventStore]:
    return {batch: client.event_store(topic_of(_TOPIC, batch)) for batch in BATCH_SIZES}


def _timings(sites: Sites, stores: Mapping[int, EventStore], place: str) -> Iterator[Timing]:
    numbers = [json.loads(value)["number"].encode() for value in sites.values]
    readers: dict[str, _Read] = {
        "`read_all`": _read_all,
        "a subscription": _subscribe,
        "the rebuild of a projection": partial(_project, sites.directory),
    }

    def timed(read: _Read, batch: int) -> float:
        began_s = time.perf_counter()
        found = read(stores[batch], len(numbers))
        took_s = time.perf_counter() - began_s
        check_values(map(str.encode, found), numbers)
        return took_s

    for name, read in readers.items():
        yield Timing(name, place, len(numbers), partial(timed, read))


def _read_all(store: EventStore, count: int) -> list[str]:
    return [event.data["number"] for event in store.read_all()]


def _subscribe(store: EventStore, count: int) -> list[str]:
    with store.subscribe() as subscription:
        events: Iterable[Any] = islice(subscription, count)  # CaughtUp follows them
        return [event.data["number"] for event in events]


def _project(directory: Path, store: EventStore, count: int) -> list[str]:
    """Into a new SQLite database, with one insert for each event."""
    projection, found = Projection("orders"), []
    insert = f"INSERT INTO {projection.table('orders', 'number TEXT NOT NULL')} VALUES (?)"

    @projection.on("placed")
    def add(event: Event, db: sqlite3.Connection) -> None:
        found.append(event.data["number"])
        db.execute(insert, found[-1:])

    with tempfile.TemporaryDirectory(dir=directory) as folder:
        ProjectionRunner(projection, store, Path(folder, "views.db")).catch_up()
    return found
