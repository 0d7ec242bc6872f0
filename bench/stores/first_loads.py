"""The first load of a stream, by the size of the batches that have its events, against SQLite."""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any, Final

import quorumlog
from bench.figures import Scale, in_turns, median_ratio, microseconds
from bench.markdown import markdown_table
from bench.report import Report, heading, say
from bench.stores.commands import check_loaded, history, new_events, shuffled
from bench.stores.sqlite_table import SqliteTable
from quorumlog.eventstore import EventStore

_STREAMS: Final = {1: 3_000, 100: 20_000, 1_000: 20_000}
"""By the events of a batch. Single appends take too long for the full size."""
_LOADS: Final = 3_000
"""Of all rounds together."""
_GOALS: Final = "Goals: at most 2.5 x in a bare store, and 5 x in a directory\n"


def measure_first_loads(directory: Path, scale: Scale) -> Report:
    columns = [_column(directory / str(per_batch), per_batch, scale) for per_batch in _STREAMS]
    table = markdown_table(
        ["first load, p50", *(f"batches of {per_batch:,}" for per_batch in _STREAMS)],
        [[name, *(column[name] for column in columns)] for name in columns[0]],
    )
    return Report(f"{heading(scale)}\n\n{table}", goals=_GOALS)


def _column(directory: Path, per_batch: int, scale: Scale) -> dict[str, str]:
    streams = scale.count(_STREAMS[per_batch], 10)
    count = max(1, min(streams, _LOADS) // scale.repeats)
    _fill(directory, streams, per_batch)
    with ExitStack() as stack:
        table = stack.enter_context(closing(SqliteTable(directory / "events.sqlite", streams)))
        bare = stack.enter_context(quorumlog.open_event_store(directory / "bare"))
        exclusive = stack.enter_context(quorumlog.connect(directory / "exclusive", exclusive=True))
        shared = stack.enter_context(quorumlog.connect(directory / "shared"))
        loads: dict[str, Callable[[str], list[Any]]] = {
            "`sqlite3` and `json.loads`": table.load,
            "a bare store": partial(_load, bare),
            "an exclusive directory": partial(_load, exclusive.event_store("orders")),
            "a shared directory": partial(_load, shared.event_store("orders")),
        }
        for load in loads.values():
            load("absent")  # waits until the store is open
        os.sync()
        runs = (partial(_median_s, load, shuffled(streams), count) for load in loads.values())
        times_s = in_turns(scale.repeats, *runs)
    return {
        name: f"{microseconds(median(each))}; {median_ratio(each, times_s[0]):.1f} x"
        for name, each in zip(loads, times_s, strict=True)
    }


def _fill(directory: Path, streams: int, per_batch: int) -> None:
    say(f"importing {streams:,} streams in batches of {per_batch:,}")
    directory.mkdir()
    with (
        quorumlog.open_event_store(directory / "bare", fsync="never") as bare,
        quorumlog.connect(directory / "exclusive", exclusive=True) as client,
    ):
        for store in (bare, client.event_store("orders")):
            for batch in history(streams, per_batch):
                store.append_batch(new_events(batch))
    shutil.copytree(directory / "exclusive", directory / "shared")


def _load(store: EventStore, stream: str) -> list[Any]:
    return [event.data for event in store.load(stream).events]


def _median_s(load: Callable[[str], list[Any]], unused: Iterator[str], count: int) -> float:
    times_s = []
    for stream in islice(unused, count):
        began_s = time.perf_counter()
        loaded = load(stream)
        times_s.append(time.perf_counter() - began_s)
        check_loaded(loaded)
    return median(times_s)
