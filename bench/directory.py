"""An event store in a directory, against SQLite by hand and with the library ``eventsourcing``.

``python -m bench.directory ROW...`` measures single rows once, and publishes nothing.

Readers compare the rows with each other, and the speed of a virtual machine can double within a
minute. So the runs of all rows take turns, not only the two sides of one row.
"""

import argparse
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from threading import Barrier
from typing import Any, Final

import quorumlog
from bench.commands import (
    SCHEMA,
    ColdRound,
    Cost,
    Opener,
    Round,
    Work,
    create_database,
    new_streams,
    on_bare_log,
    on_directory,
    on_eventsourcing,
    on_sqlite,
)
from bench.figures import Figure, Scale, in_turns, latency_percentiles, median_ratio, microseconds
from bench.report import render
from quorumlog.eventstore import Event, NewEvent
from quorumlog.protocol.shared_directory import Signature, signature

_ACCOUNTS: Final = 100
"""Those that all processes together visit in turn."""
_COLD_STREAMS: Final = 3000
_DURATION_S: Final = 1.0
_SCRIPT_RUNS: Final = 3
"""Runs of a script for each round, because one takes only about a second."""
_ON_EXCLUSIVE: Final = partial(on_directory, exclusive=True)
_DATA: Final = {"amount": 100, "note": "x" * 64}
_SPAWN: Final = multiprocessing.get_context("spawn")

_TITLES: Final = {
    Work.EXECUTE: "`execute` of an aggregate",
    Work.LOAD_AND_APPEND: "Load a stream, append an event",
}
_SCRIPT: Final = f"""
import sys, quorumlog
from quorumlog.eventstore import NewEvent
with quorumlog.connect(sys.argv[1]) as client:
    client.event_store("events").append("account", NewEvent({_DATA}, "paid"))
"""
_SQLITE_SCRIPT: Final = f"""
import json, sqlite3, sys, time, uuid
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; {SCHEMA}")
connection.execute(
    "INSERT INTO events SELECT NULL, ?, 'account', coalesce(max(version) + 1, 0), 'paid', ?, ? "
    "FROM events WHERE stream = 'account'",
    (uuid.uuid4().bytes, time.time_ns() // 1_000_000, json.dumps({_DATA})),
)
connection.close()
"""


@dataclass(frozen=True)
class _Comparison:
    """The runs of a row, and its figure from what they have returned in each round."""

    own: Callable[[], Any]
    peer: Callable[[], Any]
    figure: Callable[[Sequence[Any], Sequence[Any]], Figure]


_Row = Callable[[ExitStack, Path, Scale], _Comparison]
"""Prepares a comparison in a new directory. The stack keeps its processes."""


def measure_directory(directory: Path, scale: Scale) -> list[Figure]:
    return _measure([*_command_rows(), *_script_rows()], directory, scale)


def _measure(names: Sequence[str], directory: Path, scale: Scale) -> list[Figure]:
    figures = []
    script_rounds = scale.repeats * scale.count(_SCRIPT_RUNS)
    for rows, rounds in ((_command_rows(), scale.repeats), (_script_rows(), script_rounds)):
        with ExitStack() as stack:
            compared = [rows[it](stack, directory / it, scale) for it in names if it in rows]
            os.sync()  # or the first runs would wait for what the preparations have written
            runs = in_turns(rounds, *(run for each in compared for run in (each.own, each.peer)))
        figures += [each.figure(runs[2 * n], runs[2 * n + 1]) for n, each in enumerate(compared)]
    others = _unpublished_rows()
    return figures + [others[it](directory / it, scale) for it in names if it in others]


def _command_rows() -> dict[str, _Row]:
    return {
        "exclusive": partial(_recent_streams, _ON_EXCLUSIVE, "exclusive"),
        "exclusive-cold": _exclusive_cold,
        "bare-log": partial(_recent_streams, on_bare_log, "`open_event_store`"),
        "execute-1": partial(_commands, Work.EXECUTE, 1, "0.6 x"),
        "execute-4": partial(_commands, Work.EXECUTE, 4, "1 x"),
        "load-1": partial(_commands, Work.LOAD_AND_APPEND, 1, "0.33 x"),
        "load-4": partial(_commands, Work.LOAD_AND_APPEND, 4, "0.6 x"),
    }


def _script_rows() -> dict[str, _Row]:
    return {
        "script-shared": partial(_script, "", "it starts a node", "at most 8 x"),
        "script-exclusive": partial(_script, "?exclusive=1", "exclusive", "at most 8 x"),
        "script-second": _second_script,
    }


def _unpublished_rows() -> dict[str, Callable[[Path, Scale], Figure]]:
    """These compare nothing, and are measured only by their names."""
    return {
        "subscription": _subscription,
        "kill-node": partial(_failover, kills_both=False),
        "kill-both": partial(_failover, kills_both=True),
        "memory": lambda path, scale: _memory(),
    }


def _processes(stack: ExitStack, count: int) -> tuple[Executor, Barrier]:
    """A pool, and a barrier that its processes can share."""
    barrier = stack.enter_context(_SPAWN.Manager()).Barrier(count)
    return stack.enter_context(ProcessPoolExecutor(count, _SPAWN)), barrier


def _recent_streams(
    opener: Opener, store: str, stack: ExitStack, path: Path, scale: Scale
) -> _Comparison:
    pool, start = _processes(stack, 1)
    work = Work.LOAD_AND_APPEND, start, scale.count(_ACCOUNTS), _DURATION_S * scale.factor
    return _Comparison(
        partial(Round(opener, path, *work).run, pool),
        partial(Round(on_eventsourcing, path.with_suffix(".db"), *work).run, pool),
        partial(_against_eventsourcing, store, "recently used"),
    )


def _exclusive_cold(stack: ExitStack, path: Path, scale: Scale) -> _Comparison:
    streams = new_streams(scale.count(_COLD_STREAMS))
    on_node = ColdRound(_ON_EXCLUSIVE, path, streams)
    on_file = ColdRound(on_eventsourcing, path.with_suffix(".db"), streams)
    pool = stack.enter_context(ProcessPoolExecutor(1, _SPAWN))
    for each in (on_node, on_file):
        pool.submit(each.fill, scale.repeats).result()
    return _Comparison(
        lambda: pool.submit(on_node.run).result(),
        lambda: pool.submit(on_file.run).result(),
        partial(_against_eventsourcing, "exclusive", "in no cache"),
    )


def _against_eventsourcing(
    store: str, streams: str, own: Sequence[Cost], peer: Sequence[Cost]
) -> Figure:
    work = Work.LOAD_AND_APPEND
    own_rates = [each.commands_per_s for each in own]
    peer_rates = [each.commands_per_s for each in peer]
    own_cpu_s = [each.program_cpu_s for each in own]
    peer_cpu_s = [each.program_cpu_s for each in peer]
    return Figure(
        _TITLES[work],
        f"{store}; streams of up to {work.events} events, {streams}",
        f"{median(own_rates):,.0f}/s; CPU time: {microseconds(median(own_cpu_s))}",
        f"{median_ratio(own_rates, peer_rates):.2f} x `eventsourcing` on SQLite "
        f"({median(peer_rates):,.0f}/s; CPU time: {microseconds(median(peer_cpu_s))}); "
        f"{median_ratio(own_cpu_s, peer_cpu_s):.2f} x its CPU time",
        "at most 0.8 x its CPU time",
    )


def _commands(
    work: Work, processes: int, goal: str, stack: ExitStack, path: Path, scale: Scale
) -> _Comparison:
    """:mod:`bench.commands` describes the work."""
    database = path.with_suffix(".db")
    create_database(database)
    _keep_served(stack, path)
    # Otherwise the last connection of each round would delete the WAL file.
    stack.enter_context(on_sqlite(database, work))("open")
    pool, start = _processes(stack, processes)
    size = start, scale.count(_ACCOUNTS // processes), _DURATION_S * scale.factor
    return _Comparison(
        partial(Round(on_directory, path, work, *size, _serving(path).process).run, pool),
        partial(Round(on_sqlite, database, work, *size).run, pool),
        partial(_against_sqlite, work, processes, goal),
    )


def _keep_served(stack: ExitStack, path: Path) -> None:
    """Start the node of a directory, which then serves all rounds."""
    stack.enter_context(quorumlog.connect(path)).list_topics()


def _against_sqlite(
    work: Work, processes: int, goal: str, own: Sequence[Cost], peer: Sequence[Cost]
) -> Figure:
    own_rates = [each.commands_per_s for each in own]
    peer_rates = [each.commands_per_s for each in peer]
    client_cpu = microseconds(median(each.program_cpu_s for each in own))
    node_cpu = microseconds(median(each.node_cpu_s for each in own))
    peer_cpu = microseconds(median(each.program_cpu_s for each in peer))
    return Figure(
        _TITLES[work],
        f"{processes} process{'es' * (processes > 1)}; streams of up to {work.events} events",
        f"{median(own_rates):,.0f}/s; CPU time: client {client_cpu}, node {node_cpu}",
        f"{median_ratio(own_rates, peer_rates):.2f} x SQLite "
        f"({median(peer_rates):,.0f}/s; CPU time: {peer_cpu})",
        goal,
    )


def _script(
    options: str, situation: str, goal: str, stack: ExitStack, path: Path, scale: Scale
) -> _Comparison:
    run_own = partial(_run_script, _SCRIPT, f"file:{path}{options}")
    run_peer = partial(_run_script, _SQLITE_SCRIPT, f"{path}.db")
    in_turns(1, run_own, run_peer)  # creates the directory and the file
    return _Comparison(run_own, run_peer, partial(_against_sqlite_script, situation, goal))


def _against_sqlite_script(
    situation: str, goal: str, own: Sequence["_ScriptTimes"], peer: Sequence["_ScriptTimes"]
) -> Figure:
    own_s, peer_s = [each.elapsed_s for each in own], [each.elapsed_s for each in peer]
    return Figure(
        "A script that appends one event to an existing store",
        situation,
        f"{median(own_s) * 1000:,.0f} ms; CPU time of the script: "
        f"{median(each.cpu_s for each in own) * 1000:,.0f} ms",
        f"{median_ratio(own_s, peer_s):.1f} x the time with SQLite "
        f"({median(peer_s) * 1000:,.0f} ms)",
        goal,
    )


def _second_script(stack: ExitStack, path: Path, scale: Scale) -> _Comparison:
    _keep_served(stack, path)
    return _script("", "another program has the directory open", "250 ms", stack, path, scale)


@dataclass(frozen=True)
class _ScriptTimes:
    elapsed_s: float
    cpu_s: float
    """Of the script, and of the processes whose end it has waited for."""


def _run_script(program: str, address: str) -> _ScriptTimes:
    def children_cpu_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    before_s = children_cpu_s()
    elapsed_s = _seconds(lambda: subprocess.check_call([sys.executable, "-c", program, address]))
    return _ScriptTimes(elapsed_s, children_cpu_s() - before_s)


def _subscription(path: Path, scale: Scale) -> Figure:
    count, latencies_s = scale.count(500), list[float]()
    with (
        quorumlog.connect(path) as client,
        ProcessPoolExecutor(1, _SPAWN) as pool,
        client.event_store("events").subscribe(stream="times") as subscription,
    ):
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


def _failover(path: Path, scale: Scale, *, kills_both: bool) -> Figure:
    pauses_s = []
    with quorumlog.connect(path) as client:
        append = partial(client.event_store("events").append, "kills")
        append(NewEvent(_DATA, "paid"))
        for _ in range(scale.repeats):
            serving = _serving(path)
            os.kill(-serving.process_group if kills_both else serving.process, signal.SIGKILL)
            pauses_s.append(_seconds(lambda: append(NewEvent(_DATA, "paid"))))
    return Figure(
        "From `kill -9` to the next append",
        "the node and its keeper are killed" if kills_both else "the node is killed",
        f"{median(pauses_s) * 1000:,.0f} ms, at most {max(pauses_s) * 1000:,.0f} ms",
        goal="1 s",
    )


def _serving(path: Path) -> Signature:
    serving = signature(str(path))
    if serving is None:
        raise RuntimeError(f"no process serves {path}")
    return serving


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


def main() -> None:
    rows = [*_command_rows(), *_script_rows(), *_unpublished_rows()]
    parser = argparse.ArgumentParser(prog="python -m bench.directory", description=__doc__)
    parser.add_argument("rows", nargs="+", choices=rows, metavar="row", help=", ".join(rows))
    parser.add_argument("--factor", type=float, default=1.0, help="scale the work by this factor")
    parser.add_argument("--rounds", type=int, default=1, help="repeat each row this often")
    options = parser.parse_args()
    scale = Scale(options.rounds, options.factor)
    # Not in /tmp, which may be in memory, where a sync costs nothing.
    Path(".run").mkdir(exist_ok=True)
    with TemporaryDirectory(dir=".run") as directory:
        figures = _measure(options.rows, Path(directory), scale)
    print(render(figures, scale).text)


if __name__ == "__main__":
    main()
