"""Processes that share a directory, against processes that share an SQLite file."""

import json
import multiprocessing
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final
from uuid import uuid4

import quorumlog
from bench.figures import Figure, Scale, in_turns, latency_percentiles, median_ratio
from quorumlog.eventstore import Event, EventStore, NewEvent
from quorumlog.protocol.shared_directory import signature

_PROCESSES: Final = 4
_EVENTS: Final = 2000
_DATA: Final = {"amount": 100, "note": "x" * 64}
_FIRST_APPEND: Final = """
import sys, quorumlog
with quorumlog.connect(sys.argv[1]) as client, client.producer("records") as producer:
    producer.send(b"value")
"""


def measure_directory(directory: Path, scale: Scale) -> list[Figure]:
    path, context = directory / "shared", multiprocessing.get_context("spawn")
    with quorumlog.connect(path) as client, ProcessPoolExecutor(_PROCESSES, context) as pool:
        client.create_topic("records")
        store = client.event_store("events")
        figures = [
            _appends(pool, path, directory / "events.db", scale),
            _subscription(pool, path, store, scale),
            *(_failover(path, store, scale, kills_both=both) for both in (False, True)),
            _start(path, "another program has it open", scale),
        ]
    return [*figures, _start(path, "no other program has it open", scale), _memory()]


def _appends(pool: Executor, path: Path, database: Path, scale: Scale) -> Figure:
    with closing(sqlite3.connect(database)) as connection:
        connection.executescript(
            "PRAGMA journal_mode=WAL; CREATE TABLE events (position INTEGER PRIMARY KEY, "
            "id BLOB UNIQUE, stream TEXT, version INTEGER, type TEXT, data TEXT, "
            "UNIQUE (stream, version))"
        )
    count = scale.count(_EVENTS)

    def rate(append: Callable[[Path, int], None], place: Path) -> float:
        work = partial(pool.map, append, [place] * _PROCESSES, [count] * _PROCESSES)
        return _PROCESSES * count / _seconds(lambda: list(work()))

    rate(_append_events, path)  # starts the processes
    own, peer = in_turns(
        scale.repeats, partial(rate, _append_events, path), partial(rate, _insert_events, database)
    )
    return Figure(
        f"Single events from {_PROCESSES} processes",
        "each with an expected version and fsync",
        f"{median(own):,.0f} events/s",
        f"{median_ratio(own, peer):.2f} x SQLite, WAL, synchronous=FULL ({median(peer):,.0f}/s)",
        "1 x",
    )


def _append_events(path: Path, count: int) -> None:
    with quorumlog.connect(path) as client:
        store, stream = client.event_store("events"), uuid4().hex
        version = store.load(stream).version
        for _ in range(count):
            version = store.append(stream, NewEvent(_DATA, "paid"), expected=version).version


def _insert_events(path: Path, count: int) -> None:
    with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous=FULL")
        stream = uuid4().hex
        for version in range(count):
            row = uuid4().bytes, stream, version, json.dumps(_DATA)
            connection.execute("INSERT INTO events VALUES (NULL, ?, ?, ?, 'paid', ?)", row)


def _subscription(pool: Executor, path: Path, store: EventStore, scale: Scale) -> Figure:
    count, latencies_s = scale.count(500), list[float]()
    with store.subscribe(stream="times") as subscription:
        next(subscription)
        appending = pool.submit(_append_times, path, count)
        while len(latencies_s) < count:
            if isinstance(event := next(subscription), Event):
                latencies_s.append(time.monotonic() - event.data)
    appending.result()
    return Figure(
        "From an append to a subscription in another process",
        "with fsync; about 100 events/s",
        latency_percentiles(latencies_s),
        goal="p50 5 ms",
    )


def _append_times(path: Path, count: int) -> None:
    with quorumlog.connect(path) as client:
        store = client.event_store("events")
        store.load("times")
        for _ in range(count):
            store.append("times", NewEvent(time.monotonic(), "time"))
            time.sleep(0.01)  # so that the subscription is waiting


def _failover(path: Path, store: EventStore, scale: Scale, *, kills_both: bool) -> Figure:
    pauses_s = []
    for _ in range(scale.repeats):
        if (serving := signature(str(path))) is None:
            raise RuntimeError(f"no process serves {path}")
        os.kill(-serving.process_group if kills_both else serving.process, signal.SIGKILL)
        pauses_s.append(_seconds(lambda: store.append("kills", NewEvent(_DATA, "paid"))))
    return Figure(
        "From `kill -9` to the next append",
        "the node and its keeper are killed" if kills_both else "the node is killed",
        f"{median(pauses_s) * 1000:,.0f} ms, at most {max(pauses_s) * 1000:,.0f} ms",
        goal="1 s",
    )


def _start(path: Path, situation: str, scale: Scale) -> Figure:
    def run(program: str) -> float:
        command = sys.executable, "-c", program, f"file:{path}"
        return _seconds(lambda: subprocess.check_call(command))

    own, bare = map(median, in_turns(scale.repeats, partial(run, _FIRST_APPEND), partial(run, "")))
    return Figure(
        "A new process that connects to a directory, appends and ends",
        situation,
        f"{own * 1000:,.0f} ms",
        f"{(own - bare) * 1000:,.0f} ms more than a bare interpreter",
        "250 ms",
    )


def _memory() -> Figure:
    def use() -> None:
        with quorumlog.connect("memory:") as client:
            client.list_topics()

    _, *others_s = [_seconds(use) for _ in range(21)]
    return Figure(
        '`connect("memory:")`, a call and `close`',
        "after the first one of a process, which imports the node",
        f"{median(others_s) * 1000:.1f} ms",
        goal="20 ms",
    )


def _seconds(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s
