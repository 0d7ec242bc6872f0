"""The same commands on a directory and on an SQLite file, from one process or several.

A command deposits an amount in an account, whose events are a stream. It appends one event of about
100 bytes of JSON with a new id and an expected version, and returns when the event is durable. Each
process has its own accounts, and visits them in turn until each has 20 events. Several
processes repeat this with new accounts, so that each runs as many commands as a single one does.
SQLite's writers sleep for up to 100 ms while they wait. In a shorter round, the pauses after each
process has finished would lower its rate.

===============  ===================================  =============================================
work             quorumlog                            SQLite
===============  ===================================  =============================================
append           `append`; the program knows the      one INSERT, which a unique index on stream
                 version                              and version makes conditional
execute          `execute` with its defaults, so it   the same INSERT; the program keeps the states
                 also stores snapshots                in a dict, and stores no snapshots
load and append  `load`, the fold, `append`           one SELECT, decoding, the fold, the INSERT
===============  ===================================  =============================================

SQLite has WAL and ``synchronous=FULL``, a connection that stays open, prepared statements and no
explicit transaction. Its WAL file stays between the rounds, as the node does. Connecting and a
first account are not measured on either side.
"""

import json
import os
import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from threading import Barrier
from typing import Final
from uuid import uuid4

import quorumlog
from bench.partitions import process_usage
from quorumlog.eventstore import Event, EventTypes, Expected

EVENTS_OF_ACCOUNT: Final = 20
SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS events (position INTEGER PRIMARY KEY, id BLOB UNIQUE, "
    "stream TEXT, version INTEGER, type TEXT, time_ms INTEGER, data TEXT, UNIQUE (stream, version))"
)
_NOTE: Final = "x" * 64
_WAIT_S: Final = 60.0


class Work(Enum):
    APPEND = "append"
    EXECUTE = "execute"
    LOAD_AND_APPEND = "load and append"


Command = Callable[[str], object]
"""Runs a command on a stream."""
Opener = Callable[[Path, Work], AbstractContextManager[Command]]

_types = EventTypes()


@_types.event("deposited")
@dataclass(frozen=True)
class _Deposited:
    amount: int
    note: str


@dataclass
class _Account:
    balance: int = 0

    def apply(self, event: Event[_Deposited]) -> None:
        self.balance += event.data.amount

    def deposit(self) -> _Deposited:
        return _Deposited(100, _NOTE)


@contextmanager
def on_directory(path: Path, work: Work) -> Iterator[Command]:
    with quorumlog.connect(path) as client:
        store = client.event_store("accounts", types=_types)
        accounts = store.aggregates(_Account, _Account.apply)
        versions: dict[str, Expected] = {}

        def append(stream: str) -> None:
            expected = versions.get(stream, quorumlog.ABSENT)
            versions[stream] = store.append(stream, _Account().deposit(), expected=expected).version

        def execute(stream: str) -> None:
            accounts.execute(stream, _Account.deposit)

        def load_and_append(stream: str) -> None:
            account, loaded = _Account(), store.load(stream)
            for event in loaded.events:
                account.apply(event)
            store.append(stream, account.deposit(), expected=loaded.version)

        commands = {
            Work.APPEND: append,
            Work.EXECUTE: execute,
            Work.LOAD_AND_APPEND: load_and_append,
        }
        yield commands[work]


def create_database(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; {SCHEMA}")


@contextmanager
def on_sqlite(path: Path, work: Work) -> Iterator[Command]:
    with closing(sqlite3.connect(path, timeout=_WAIT_S, isolation_level=None)) as connection:
        connection.execute("PRAGMA synchronous=FULL")
        accounts: defaultdict[str, _Account] = defaultdict(_Account)
        next_versions: defaultdict[str, int] = defaultdict(int)

        def insert(stream: str, version: int, event: _Deposited) -> None:
            now_ms = time.time_ns() // 1_000_000
            row = os.urandom(16), stream, version, now_ms, json.dumps(vars(event))
            connection.execute("INSERT INTO events VALUES (NULL, ?, ?, ?, 'deposited', ?, ?)", row)

        def decide_and_insert(stream: str) -> None:
            event = accounts[stream].deposit()
            insert(stream, next_versions[stream], event)
            accounts[stream].balance += event.amount
            next_versions[stream] += 1

        def load_and_insert(stream: str) -> None:
            account, next_version = _Account(), 0
            query = "SELECT version, data FROM events WHERE stream = ? ORDER BY version"
            for version, data in connection.execute(query, [stream]):
                account.balance += _Deposited(**json.loads(data)).amount
                next_version = version + 1
            insert(stream, next_version, account.deposit())

        yield load_and_insert if work is Work.LOAD_AND_APPEND else decide_and_insert


@dataclass(frozen=True)
class Cost:
    """The rate of all processes together, and the CPU time of one command."""

    commands_per_s: float
    program_cpu_s: float
    node_cpu_s: float


@dataclass(frozen=True)
class _Reading:
    """The clocks that one process sees at one moment."""

    time_s: float
    program_cpu_s: float
    node_cpu_s: float

    @classmethod
    def now(cls, node: int | None) -> "_Reading":
        node_cpu_s = 0.0 if node is None else process_usage(node).cpu_s
        return cls(time.monotonic(), time.process_time(), node_cpu_s)


@dataclass(frozen=True)
class Round:
    """One measurement.

    Attributes:
        start: has a party for each process, and can be sent to them.
        accounts: those that each process visits in turn.
        node: the id of the node's process. None for SQLite.
    """

    opener: Opener
    path: Path
    work: Work
    start: Barrier
    accounts: int
    node: int | None = None

    def run(self, pool: Executor) -> Cost:
        processes = self.start.parties
        running = [pool.submit(self._run_in_process) for _ in range(processes)]
        befores, afters = zip(*(each.result() for each in running), strict=True)
        elapsed_s = max(each.time_s for each in afters) - min(each.time_s for each in befores)
        node_s = max(each.node_cpu_s for each in afters) - min(each.node_cpu_s for each in befores)
        programs_s = sum(each.program_cpu_s for each in afters)
        programs_s -= sum(each.program_cpu_s for each in befores)
        commands = processes * self._passes * self.accounts * EVENTS_OF_ACCOUNT
        return Cost(commands / elapsed_s, programs_s / commands, node_s / commands)

    @property
    def _passes(self) -> int:
        """How often each process takes new accounts."""
        return self.start.parties

    def _run_in_process(self) -> tuple[_Reading, _Reading]:
        """Return the clocks before and after the commands."""
        visits: list[str] = []
        for _ in range(self._passes):
            visits += [uuid4().hex for _ in range(self.accounts)] * EVENTS_OF_ACCOUNT
        with self.opener(self.path, self.work) as command:
            first = uuid4().hex
            for _ in range(EVENTS_OF_ACCOUNT):
                command(first)
            self.start.wait(_WAIT_S)
            before = _Reading.now(self.node)
            for stream in visits:
                command(stream)
            after = _Reading.now(self.node)
            # Closing costs CPU time, which a process that still works would lack.
            self.start.wait(_WAIT_S)
        return before, after
