"""The CPU time to load a stream and decode its data, against ``sqlite3`` with ``json.loads``.

The events are appended one at a time, among those of other streams. The time includes that of the
nodes.
"""

import json
import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import quorumlog
from bench.figures import Scale, median_ratio, three_digits
from bench.markdown import markdown_table
from bench.peers.processes import cpu_s
from bench.report import Report, heading
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.protocol.shared_directory import signature

_DATA: Final = {"amount": 100, "note": "x" * 120}
_STREAMS: Final = 3
_LOADS: Final = {10: 300, 500: 30}
"""The loads of a run, by the number of events in a stream."""


@dataclass(frozen=True)
class _Store:
    """``pids`` are the other processes that work for it."""

    name: str
    append: Callable[[str, int], object]
    load: Callable[[str], list[object]]
    pids: Sequence[int] = ()


def measure_stream_loads(directory: Path, scale: Scale) -> Report:
    directory.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        stores = [_sqlite(stack, directory), *_event_stores(stack, directory)]
        columns = [_column(stores, length, scale) for length in _LOADS]
    table = markdown_table(
        ["CPU time of a load", *(f"{length} events" for length in _LOADS)],
        [[store.name, *cells] for store, *cells in zip(stores, *columns, strict=True)],
    )
    goals = "Goal of an exclusive directory: at most 3 x for 10 events, and 2 x for 500\n"
    return Report(f"{heading(scale)}\n\n{table}", goals=goals)


def _sqlite(stack: ExitStack, directory: Path) -> _Store:
    database = stack.enter_context(closing(sqlite3.connect(directory / "db", isolation_level=None)))
    database.executescript(
        "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF;"
        "CREATE TABLE events (stream, version, data, UNIQUE (stream, version))"
    )

    def append(stream: str, version: int) -> None:
        database.execute(
            "INSERT INTO events VALUES (?, ?, ?)", (stream, version, json.dumps(_DATA))
        )

    def load(stream: str) -> list[object]:
        query = "SELECT data FROM events WHERE stream = ? ORDER BY version"
        return [json.loads(data) for (data,) in database.execute(query, (stream,))]

    return _Store("`sqlite3` and `json.loads`", append, load)


def _event_stores(stack: ExitStack, directory: Path) -> list[_Store]:
    bare = stack.enter_context(quorumlog.open_event_store(directory / "bare"))
    exclusive = stack.enter_context(quorumlog.connect(directory / "exclusive", exclusive=True))
    shared = stack.enter_context(quorumlog.connect(directory / "shared"))
    shared.list_topics()  # starts its node
    node = signature(str(directory / "shared"))
    if node is None:
        raise RuntimeError("the shared directory has no node")
    cluster = stack.enter_context(killed_at_the_end(LocalCluster(directory / "cluster")))
    remote = stack.enter_context(quorumlog.Client(*cluster.servers, request_timeout_s=60))
    return [
        _store_of("an exclusive directory", exclusive.event_store("e")),
        _store_of("`open_event_store`", bare),
        _store_of("a shared directory", shared.event_store("e"), [node.process]),
        _store_of("three nodes", remote.event_store("e"), [each.pid for each in cluster.nodes]),
    ]


def _store_of(name: str, store: EventStore, pids: Sequence[int] = ()) -> _Store:
    return _Store(
        name,
        lambda stream, _: store.append(stream, NewEvent(_DATA, "paid")),
        lambda stream: [event.data for event in store.load(stream)],
        pids,
    )


def _column(stores: Sequence[_Store], length: int, scale: Scale) -> list[str]:
    """The time of each store, and its ratio to that of the first one."""
    streams = [f"{length}-{number}" for number in range(_STREAMS)]
    for version in range(length):
        for stream in streams:
            for store in stores:
                store.append(stream, version)
    visits = streams * scale.count(_LOADS[length] // _STREAMS)
    runs = [[_load_s(store, visits, length) for store in stores] for _ in range(scale.repeats)]
    times_s = list(zip(*runs, strict=True))
    return [
        f"{three_digits(1e6 * median(each))} µs; {median_ratio(each, times_s[0]):.1f} x"
        for each in times_s
    ]


def _load_s(store: _Store, visits: Sequence[str], length: int) -> float:
    before_s = cpu_s(store.pids) + time.process_time()
    for stream in visits:
        if len(store.load(stream)) != length:
            raise RuntimeError(f"{store.name} has not returned all {length} events of a stream")
    return (time.process_time() + cpu_s(store.pids) - before_s) / len(visits)
