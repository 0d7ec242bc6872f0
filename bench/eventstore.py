"""Event stores on disk and in a cluster: loading a stream, appends that compete, projections."""

import statistics
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

import quorumlog
from bench.child import STREAMS_PER_APPEND, run_child
from bench.figures import Figure, Scale, in_turns, latency_percentiles, median_ratio, percentile
from bench.projections import measure_projections
from examples.local_cluster import LocalCluster
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.log.segments.paths import KEY_INDEX_NAME

_EVENTS: Final = 1_000_000
_PER_STREAM: Final = 10
_PER_APPEND: Final = 50
_LOADS: Final = 2_000
_WRITERS: Final = 200
_KEYS: Final = 1_000_000
_DATA: Final = {"customer": 123456, "amount": "99.90", "note": "x" * 100}


def measure_eventstore(directory: Path, scale: Scale) -> list[Figure]:
    events = scale.count(_EVENTS, _PER_APPEND * _PER_STREAM)
    with quorumlog.open_event_store(directory / "events", fsync="never") as store:
        _fill(store, events)
        configured = f"{events:,} events of 170 B in streams of {_PER_STREAM}, random streams, warm"
        embedded = _load(store, events, scale, f"one process; {configured}", "p50 < 1 ms")
    with (
        quorumlog.open(directory / "plain") as log,
        quorumlog.open_event_store(directory / "single") as store,
    ):
        alone = _against_plain(store, log.append, scale, "one process")
    with (
        LocalCluster(directory / "cluster") as cluster,
        quorumlog.Client(*cluster.servers, request_timeout_s=60) as client,
    ):
        client.create_topic("plain")
        with client.producer("plain") as producer:
            on_nodes = _against_plain(client.event_store("single"), producer.send, scale, "3 nodes")
        store = client.event_store("events")
        _fill(store, events)
        replicated = _load(store, events, scale, f"3 nodes; {configured}", "p50 < 1 ms")
        competing = _appends(client.event_store("competing"), scale)
    return [
        alone,
        on_nodes,
        embedded,
        replicated,
        _key_index(directory / "keys", scale),
        competing,
        measure_projections(directory, scale),
    ]


def _against_plain(
    store: EventStore, append: Callable[[bytes], object], scale: Scale, where: str
) -> Figure:
    numbers, value = count(), bytes(170)

    def append_event() -> None:
        store.append(f"order-{next(numbers)}", NewEvent(_DATA, "placed"), expected=quorumlog.ABSENT)

    def median_s(call: Callable[[], object]) -> float:
        times_s = []
        for _ in range(scale.count(300)):
            begin_s = time.perf_counter()
            call()
            times_s.append(time.perf_counter() - begin_s)
        return percentile(times_s, 50)

    events_s, plain_s = in_turns(
        4 * scale.repeats, lambda: median_s(append_event), lambda: median_s(lambda: append(value))
    )
    return Figure(
        "Append with an expected version",
        f"{where}, fsync always; one thread, one JSON event of 170 B to a new stream",
        f"p50 {statistics.median(events_s) * 1000:.2f} ms",
        f"{median_ratio(events_s, plain_s):.2f} x a plain record "
        f"({statistics.median(plain_s) * 1000:.2f} ms)",
        "1.15 x",
    )


def _key_index(directory: Path, scale: Scale) -> Figure:
    """The caches have a fixed size. So the second half of the keys shows what more keys cost."""
    half = scale.count(_KEYS, STREAMS_PER_APPEND)
    first_bytes, all_bytes = run_child("keys", directory, half)
    disk_bytes = (directory / KEY_INDEX_NAME).stat().st_size
    return Figure(
        "Key index",
        f"a fresh process appends one event to each of {2 * half:,} new streams; its peak memory",
        f"per million keys: {(all_bytes - first_bytes) / half:.1f} MB of memory, "
        f"{disk_bytes / (2 * half):.0f} MB on disk",
        f"{first_bytes / 1e6:.0f} MB of memory for the first {half:,}, with the caches of log and "
        "index",
    )


def _fill(store: EventStore, events: int) -> None:
    """The events of a stream are spread over the log."""
    streams = events // _PER_STREAM
    for _ in range(_PER_STREAM):
        for first in range(0, streams, _PER_APPEND):
            names = (f"order-{number}" for number in range(first, first + _PER_APPEND))
            store.append_batch([(name, NewEvent(_DATA, "placed")) for name in names])


def _load(store: EventStore, events: int, scale: Scale, configured: str, goal: str) -> Figure:
    rng, streams = Random(1), events // _PER_STREAM
    store.load("order-0")
    loads_s = []
    for _ in range(scale.count(_LOADS)):
        name = f"order-{rng.randrange(streams)}"
        begin_s = time.perf_counter()
        loaded = store.load(name)
        loads_s.append(time.perf_counter() - begin_s)
        assert len(loaded) == _PER_STREAM
    return Figure("Load a stream of 10 events", configured, latency_percentiles(loads_s), "", goal)


def _appends(store: EventStore, scale: Scale) -> Figure:
    """Each thread appends to its own stream, and expects its version."""
    each = scale.count(20)

    def write(name: str) -> Iterable[float]:
        expected: quorumlog.eventstore.Expected = quorumlog.ABSENT
        for _ in range(each):
            begin_s = time.perf_counter()
            expected = store.append(name, NewEvent(_DATA, "placed"), expected=expected).version
            yield time.perf_counter() - begin_s

    store.append("first", NewEvent(_DATA, "placed"))
    begin_s = time.perf_counter()
    with ThreadPoolExecutor(_WRITERS) as threads:
        names = [f"order-{number}" for number in range(_WRITERS)]
        latencies_s = [
            each_s
            for of_one in threads.map(lambda name: [*write(name)], names)
            for each_s in of_one
        ]
    rate = len(latencies_s) / (time.perf_counter() - begin_s)
    return Figure(
        f"{_WRITERS} writers, each to its own stream",
        "3 nodes, one partition, fsync always; every append expects the version of its stream",
        f"{rate:,.0f} events/s; p50 {statistics.median(latencies_s) * 1000:.1f}, "
        f"p99 {percentile(latencies_s, 99) * 1000:.1f} ms",
        "no append was refused",
        "no lost race",
    )
