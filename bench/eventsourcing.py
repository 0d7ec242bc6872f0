"""The persistence module for the library ``eventsourcing`` against the library's own: an embedded
log against SQLite, and a cluster against PostgreSQL."""

import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple
from uuid import uuid4

from eventsourcing.persistence import ApplicationRecorder, StoredEvent
from eventsourcing.sqlite import SQLiteFactory

from bench.database_servers import POSTGRESQL_USER, find_postgresql, running_postgresql
from bench.figures import Figure, Scale, in_turns, median_ratio
from bench.servers import ServerFailed
from examples.local_cluster import LocalCluster
from quorumlog.eventsourcing import QuorumlogFactory

_STATE: Final = b'{"order": 123456789, "customer": 123456, "amount": "99.90"}'.ljust(200)
_THREADS: Final = 16
_ROUNDS_PER_REPEAT: Final = 4
"""Latency of the disk drifts in seconds: such rounds are short and many."""


class _Comparison(NamedTuple):
    """A recorder of quorumlog and one of the library, each with its settings in words."""

    log: ApplicationRecorder
    log_settings: str
    table: ApplicationRecorder
    database: str
    table_settings: str


def measure_eventsourcing(directory: Path, scale: Scale) -> list[Figure]:
    """Inserts of one event, each into a new aggregate and durable when the call returns."""
    return [*measure_embedded(directory, scale), *measure_cluster(directory, scale)]


def measure_embedded(directory: Path, scale: Scale) -> list[Figure]:
    with (
        closing(QuorumlogFactory({"QUORUMLOG_PATH": str(directory / "log")})) as log,
        closing(SQLiteFactory({"SQLITE_DBNAME": str(directory / "events.sqlite")})) as table,
    ):
        both = _Comparison(
            log.application_recorder(),
            "one process",
            table.application_recorder(),
            "SQLite",
            "WAL, synchronous=FULL",
        )
        return [_inserts(both, scale, 1, "1.2 x"), _inserts(both, scale, _THREADS, "5 x")]


def measure_cluster(directory: Path, scale: Scale) -> list[Figure]:
    """No figures if PostgreSQL cannot be used."""
    with ExitStack() as stack:
        try:
            table = _postgresql_recorder(directory.absolute() / "postgresql", stack)
        except (ServerFailed, ImportError) as error:
            print(f"bench: PostgreSQL is skipped: {error}", file=sys.stderr)
            return []
        servers = ",".join(stack.enter_context(LocalCluster(directory / "cluster")).servers)
        factory = stack.enter_context(closing(QuorumlogFactory({"QUORUMLOG_SERVER": servers})))
        log = factory.application_recorder()
        # The first insert creates the topic.
        _insert(log)
        both = _Comparison(
            log,
            "3 nodes, 3 replicas",
            table,
            "PostgreSQL",
            "one server without replicas, Unix socket, synchronous_commit=on",
        )
        return [_inserts(both, scale, 1, "1 x"), _inserts(both, scale, _THREADS, "3 x")]


def _postgresql_recorder(directory: Path, stack: ExitStack) -> ApplicationRecorder:
    """The recorder of a new server, which runs until ``stack`` is closed."""
    programs = find_postgresql()
    if programs is None:
        raise ServerFailed("it is not installed")
    # Needs psycopg-pool, which is in the dependency group bench.
    from eventsourcing.postgres import PostgresFactory

    directory.mkdir()
    directory.chmod(0o777)
    stack.enter_context(
        running_postgresql(programs, directory, "fsync=on", "synchronous_commit=on")
    )
    settings = {
        "POSTGRES_HOST": str(directory),
        "POSTGRES_DBNAME": "postgres",
        "POSTGRES_USER": POSTGRESQL_USER,
        "POSTGRES_PASSWORD": "unused",
        "POSTGRES_POOL_SIZE": str(_THREADS),
    }
    return stack.enter_context(closing(PostgresFactory(settings))).application_recorder()


def _inserts(both: _Comparison, scale: Scale, threads: int, goal: str) -> Figure:
    each = scale.count(800 // threads)
    with ThreadPoolExecutor(threads) as pool:
        measured, compared = in_turns(
            scale.repeats * _ROUNDS_PER_REPEAT,
            lambda: _insert_rate(both.log, pool, threads, each),
            lambda: _insert_rate(both.table, pool, threads, each),
        )
    return Figure(
        f"Insert one event, {threads} thread{'s' * (threads > 1)}",
        f"{both.log_settings}, fsync always, {len(_STATE)} B, new aggregates; "
        f"{both.database}: {both.table_settings}",
        f"{statistics.median(measured):,.0f} events/s",
        f"{median_ratio(measured, compared):.1f} x the library's recorder for {both.database} "
        f"({statistics.median(compared):,.0f} events/s)",
        goal,
    )


def _insert(recorder: ApplicationRecorder) -> None:
    recorder.insert_events([StoredEvent(uuid4(), 1, "shop.orders:Order.Placed", _STATE)])


def _insert_rate(
    recorder: ApplicationRecorder, pool: ThreadPoolExecutor, threads: int, each: int
) -> float:
    """Events per second, if each of ``threads`` inserts ``each``."""

    def work() -> None:
        for _ in range(each):
            _insert(recorder)

    started = time.perf_counter()
    for done in [pool.submit(work) for _ in range(threads)]:
        done.result()
    return threads * each / (time.perf_counter() - started)
