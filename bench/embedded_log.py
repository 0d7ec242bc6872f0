"""The embedded log, against the table in SQLite that one would write by hand."""

import random
import sqlite3
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import quorumlog
from bench.figures import Figure, Scale, in_turns, median_ratio

_VALUE_BYTES: Final = 100
_RECORDS_PER_BATCH: Final = 100
_REPLAYED_BATCHES: Final = 2_000
_RUN_S: Final = 3.0
_CREATE: Final = (
    "CREATE TABLE log (offset INTEGER PRIMARY KEY, key BLOB, value BLOB, timestamp INTEGER)"
)
_INSERT: Final = "INSERT INTO log (key, value, timestamp) VALUES (?, ?, ?)"
_SELECT: Final = "SELECT offset, key, value, timestamp FROM log WHERE offset >= ? ORDER BY offset"


def measure_embedded_log(directory: Path, scale: Scale) -> list[Figure]:
    rng = random.Random(0)
    values = [rng.randbytes(_VALUE_BYTES) for _ in range(_RECORDS_PER_BATCH)]
    batches = scale.count(_REPLAYED_BATCHES)

    def append(log: quorumlog.EmbeddedLog | SqliteLog) -> int:
        log.append_batch(values)
        return len(values)

    with (
        quorumlog.open(directory / "log") as log,
        closing(SqliteLog(directory / "log.sqlite")) as table,
    ):
        for _ in range(batches):
            append(log)
            append(table)
        replay = _compared(
            "Replay",
            f"the same {batches * len(values):,} records, as objects; SQLite: as tuples",
            scale,
            lambda: sum(1 for _ in log.read()),
            lambda: sum(1 for _ in table.rows()),
        )
        configured = f"batches of {_RECORDS_PER_BATCH} x {_VALUE_BYTES} B, with fsync"
        appends = partial(append, log), partial(append, table)
        return [_compared("Append", configured, scale, *appends), replay]


class SqliteLog:
    """A log as a table, in WAL mode."""

    def __init__(self, path: Path) -> None:
        self._connection = sqlite3.connect(path)
        self._connection.execute("PRAGMA journal_mode=WAL")
        self._connection.execute("PRAGMA synchronous=FULL")
        self._connection.execute(_CREATE)

    def append_batch(self, values: Sequence[bytes]) -> None:
        timestamp_ms = time.time_ns() // 1_000_000
        with self._connection:
            self._connection.executemany(_INSERT, [(None, value, timestamp_ms) for value in values])

    def rows(self) -> sqlite3.Cursor:
        return self._connection.execute(_SELECT, (0,))

    def close(self) -> None:
        self._connection.close()


def _compared(
    what: str, configured: str, scale: Scale, ours: Callable[[], int], theirs: Callable[[], int]
) -> Figure:
    """Both functions return their number of records, and are called until a run is over."""

    def rate(work: Callable[[], int]) -> float:
        began_s, records = time.perf_counter(), work()
        while time.perf_counter() < began_s + _RUN_S * scale.factor:
            records += work()
        return records / (time.perf_counter() - began_s)

    own, peer = in_turns(scale.repeats, partial(rate, ours), partial(rate, theirs))
    return Figure(
        what,
        configured,
        f"{statistics.median(own):,.0f} records/s",
        f"{median_ratio(own, peer):.2f} x SQLite ({statistics.median(peer):,.0f} records/s)",
    )
