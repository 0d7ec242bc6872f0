"""The same commands on a directory, on an SQLite file, and with the library ``eventsourcing``.

A command deposits an amount in an account, whose events are a stream. It appends one event of about
100 bytes of JSON with an expected version, and returns when the event is durable. Each process has
its own accounts, and visits them in turn until their streams are full. It repeats this with new
accounts until the time is over.

===============  ===================================  =============================================
work             quorumlog                            SQLite
===============  ===================================  =============================================
execute          `execute` with its defaults, so it   one INSERT, which a unique index on stream
                 also stores snapshots                and version makes conditional; the program
                                                      keeps the states in a dict
load and append  `load`, the fold, `append`           one SELECT, decoding, the fold, the INSERT
===============  ===================================  =============================================

SQLite has WAL and ``synchronous=FULL``, a connection that stays open, prepared statements and no
explicit transaction. Its WAL file stays between the rounds, as the node does. ``eventsourcing``
loads and appends with ``repository.get`` and ``save``, on SQLite with the same two settings.
Connecting and a first account are not measured on any side.
"""

import json
import os
import random
import sqlite3
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from threading import Barrier
from typing import Final
from uuid import UUID, uuid4

from eventsourcing.application import AggregateNotFoundError, Application
from eventsourcing.domain import Aggregate, triggers

import quorumlog
from bench.partitions import process_usage
from quorumlog.eventstore import Event, EventStore, EventTypes

SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS events (position INTEGER PRIMARY KEY, id BLOB UNIQUE, "
    "stream TEXT, version INTEGER, type TEXT, time_ms INTEGER, data TEXT, UNIQUE (stream, version))"
)
_NOTE: Final = "x" * 64
_WAIT_S: Final = 60.0


class Work(Enum):
    EXECUTE = "execute"
    LOAD_AND_APPEND = "load and append"

    @property
    def events(self) -> int:
        """The length of a full stream. ``execute`` stores its first snapshot after 16 events."""
        return 20 if self is Work.EXECUTE else 10


Command = Callable[[str], object]
"""Runs a command on a stream, whose name is a UUID in hexadecimal."""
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
def on_directory(path: Path, work: Work, *, exclusive: bool = False) -> Iterator[Command]:
    with quorumlog.connect(path, exclusive=exclusive) as client:
        yield _command_on(client.event_store("accounts", types=_types), work)


@contextmanager
def on_bare_log(path: Path, work: Work) -> Iterator[Command]:
    with quorumlog.open_event_store(path, types=_types) as store:
        yield _command_on(store, work)


def _command_on(store: EventStore, work: Work) -> Command:
    accounts = store.aggregates(_Account, _Account.apply, version=1, snapshot_every=16)

    def execute(stream: str) -> None:
        accounts.execute(stream, _Account.deposit)

    def load_and_append(stream: str) -> None:
        account, loaded = _Account(), store.load(stream)
        for event in loaded.events:
            account.apply(event)
        store.append(stream, account.deposit(), expected=loaded.version)

    return execute if work is Work.EXECUTE else load_and_append


class _LibraryAccount(Aggregate):
    """The account for ``eventsourcing``. Its first event is a deposit too."""

    def __init__(self, id: UUID, amount: int, note: str) -> None:
        self._id = id
        self.balance = amount

    @triggers("Deposited")
    def deposit(self, amount: int, note: str) -> None:
        self.balance += amount


@contextmanager
def on_eventsourcing(path: Path, work: Work) -> Iterator[Command]:
    if work is not Work.LOAD_AND_APPEND:
        raise ValueError(f"eventsourcing is not compared for {work.value}")
    settings = {"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(path)}
    with closing(Application[UUID](settings)) as application:

        def load_and_save(stream: str) -> None:
            account_id = UUID(stream)
            try:
                account: _LibraryAccount = application.repository.get(account_id)
            except AggregateNotFoundError:
                account = _LibraryAccount(account_id, 100, _NOTE)
            else:
                account.deposit(100, _NOTE)
            application.save(account)

        yield load_and_save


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
    """The clocks that one process sees at one moment, and the commands that it has run."""

    commands: int
    time_s: float
    program_cpu_s: float
    node_cpu_s: float

    @classmethod
    def now(cls, commands: int, node: int | None = None) -> "_Reading":
        node_cpu_s = 0.0 if node is None else process_usage(node).cpu_s
        return cls(commands, time.monotonic(), time.process_time(), node_cpu_s)


def _cost(befores: Sequence[_Reading], afters: Sequence[_Reading]) -> Cost:
    elapsed_s = max(each.time_s for each in afters) - min(each.time_s for each in befores)
    node_s = max(each.node_cpu_s for each in afters) - min(each.node_cpu_s for each in befores)
    programs_s = sum(each.program_cpu_s for each in afters)
    programs_s -= sum(each.program_cpu_s for each in befores)
    commands = sum(each.commands for each in afters)
    return Cost(commands / elapsed_s, programs_s / commands, node_s / commands)


def new_streams(count: int) -> list[str]:
    return [uuid4().hex for _ in range(count)]


def run_commands(command: Command, streams: Iterable[str]) -> None:
    for stream in streams:
        command(stream)


@dataclass(frozen=True)
class Round:
    """One measurement of streams that were used recently.

    Attributes:
        start: has a party for each process, and can be sent to them.
        accounts: those that each process visits in turn.
        duration_s: after this time, a process takes no new accounts.
        node: the id of the node's process, if it has one.
    """

    opener: Opener
    path: Path
    work: Work
    start: Barrier
    accounts: int
    duration_s: float
    node: int | None = None

    def run(self, pool: Executor) -> Cost:
        running = [pool.submit(self._run_in_process) for _ in range(self.start.parties)]
        return _cost(*zip(*(each.result() for each in running), strict=True))

    def _run_in_process(self) -> tuple[_Reading, _Reading]:
        """Return the clocks before and after the commands."""
        with self.opener(self.path, self.work) as command:
            run_commands(command, new_streams(1) * self.work.events)
            self.start.wait(_WAIT_S)
            before = after = _Reading.now(0, self.node)
            while after.time_s < before.time_s + self.duration_s:
                visits = new_streams(self.accounts) * self.work.events
                run_commands(command, visits)
                after = _Reading.now(after.commands + len(visits), self.node)
            # Closing costs CPU time, which a process that still works would lack.
            self.start.wait(_WAIT_S)
        return before, after


@dataclass(frozen=True)
class ColdRound:
    """One measurement of streams that are in no cache but the operating system's: it opens the
    store, and loads and appends to each of ``streams`` once, in random order."""

    opener: Opener
    path: Path
    streams: Sequence[str]

    def fill(self, rounds: int) -> None:
        """Give the streams different lengths, the longest of which is full after ``rounds``."""
        lengths = max(Work.LOAD_AND_APPEND.events - rounds, 0) + 1
        with self.opener(self.path, Work.LOAD_AND_APPEND) as command:
            for version in range(lengths):
                numbered = enumerate(self.streams)
                run_commands(command, [each for n, each in numbered if n % lengths > version])

    def run(self) -> Cost:
        # In the order of their last appends, each read would continue where the one before ended.
        visits = random.sample(self.streams, len(self.streams))
        with self.opener(self.path, Work.LOAD_AND_APPEND) as command:
            run_commands(command, new_streams(1) * Work.LOAD_AND_APPEND.events)
            before = _Reading.now(0)
            run_commands(command, visits)
            return _cost([before], [_Reading.now(len(visits))])
