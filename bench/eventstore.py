"""A large event store, in a directory and on three nodes."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

import quorumlog
from bench.figures import Scale, percentile, three_digits
from bench.markdown import markdown_table
from bench.peers.processes import wait_until_idle
from bench.report import Report, heading, say
from bench.servers import killed_at_the_end
from bench.stores.commands import LAST_MERGE_S
from examples.local_cluster import LocalCluster
from quorumlog.eventstore import EventStore, NewEvent

_EVENTS: Final = 500_000
_PER_STREAM: Final = 10
_PER_APPEND: Final = 500
_REPLAYED_SHARE: Final = 0.4
_WRITERS: Final = 200
_RUN_S: Final = 1.0
_DATA: Final = {"customer": 123456, "amount": "99.90", "note": "x" * 100}


def measure_eventstore(directory: Path, scale: Scale) -> Report:
    events = scale.count(_EVENTS, _PER_APPEND * _PER_STREAM)
    with quorumlog.connect(directory / "events", exclusive=True) as client:
        embedded = dict(_rows(client.event_store("events"), [os.getpid()], events, scale))
    with (
        killed_at_the_end(LocalCluster(directory / "cluster")) as cluster,
        quorumlog.Client(*cluster.servers, request_timeout_s=60) as client,
    ):
        pids = [node.pid for node in cluster.nodes]
        replicated = dict(_rows(client.event_store("events"), pids, events, scale))
    table = markdown_table(
        [f"with {events:,} events", "an exclusive directory", "three nodes"],
        [[what, embedded[what], replicated[what]] for what in embedded],
    )
    return Report(f"{heading(scale)}\n\n{table}")


def _rows(
    store: EventStore, pids: list[int], events: int, scale: Scale
) -> Iterator[tuple[str, str]]:
    streams, rng, numbers = events // _PER_STREAM, Random(1), count()
    seconds, runs = _RUN_S * scale.factor, range(scale.repeats)
    _fill(store, streams)
    say("waiting for the merges of the key index")
    wait_until_idle(pids, LAST_MERGE_S * scale.factor)
    say("measuring")

    def load() -> None:
        loaded = store.load(f"order-{rng.randrange(streams)}")
        if len(loaded) != _PER_STREAM:
            raise RuntimeError(f"a stream has {len(loaded)} events instead of {_PER_STREAM}")

    def append() -> None:
        store.append(f"new-{next(numbers)}", NewEvent(_DATA, "placed"), expected=quorumlog.ABSENT)

    def replay() -> float:
        began_s = time.perf_counter()
        replayed = store.read_all(round((1 - _REPLAYED_SHARE) * events))
        return sum(event.data is not None for event in replayed) / (time.perf_counter() - began_s)

    def append_in_threads() -> float:
        began_s = time.perf_counter()
        with ThreadPoolExecutor(_WRITERS) as threads:
            calls = threads.map(_times_s, [append] * _WRITERS, [began_s + seconds] * _WRITERS)
            return sum(map(len, calls)) / (time.perf_counter() - began_s)

    load()
    for what, call in (
        (f"Load a random stream of {_PER_STREAM} events", load),
        ("Append with an expected version", append),
    ):
        times_s = [_times_s(call, time.perf_counter() + seconds) for _ in runs]
        p50, p99 = (median(1000 * percentile(each, p) for each in times_s) for p in (50, 99))
        yield f"{what}, p50; p99", f"{three_digits(p50)}; {three_digits(p99)} ms"
    for what, rate in (
        ("Replay with `read_all`", replay),
        (f"Append from {_WRITERS} threads, to separate streams", append_in_threads),
    ):
        yield what, f"{three_digits(median(rate() for _ in runs))}/s"


def _fill(store: EventStore, streams: int) -> None:
    """The events of a stream are spread over the log."""
    for _ in range(_PER_STREAM):
        for first in range(0, streams, _PER_APPEND):
            names = (f"order-{number}" for number in range(first, first + _PER_APPEND))
            store.append_batch([(name, NewEvent(_DATA, "placed")) for name in names])


def _times_s(call: Callable[[], None], end_s: float) -> list[float]:
    times_s: list[float] = []
    while (began_s := time.perf_counter()) < end_s or not times_s:
        call()
        times_s.append(time.perf_counter() - began_s)
    return times_s
