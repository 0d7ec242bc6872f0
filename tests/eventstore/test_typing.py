"""Type checkers find the mistakes of a program with typed events, and nothing else."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from dataclasses import dataclass
from sqlite3 import Connection
from typing import Any, assert_type

import quorumlog
from quorumlog.eventstore import AppendedEvents, AsyncEventStore, Event, LoadedStream
from quorumlog.eventstore import Fold, LoadedQuery, NewEvent, Query
from quorumlog.projections import Projection

@dataclass
class Deposited:
    amount: int

@dataclass
class Closed:
    reason: str

@dataclass
class Account:
    balance: int = 0

    def apply(self, event: Event[Deposited | Closed]) -> None:
        print(event.data.amount)  # wrong
        if isinstance(event.data, Deposited):
            self.balance += event.data.amount

    def deposit(self, amount: int) -> Deposited:
        return Deposited(amount)

totals = Projection("totals")

@totals.on(Deposited)
def typed(event: Event[Deposited], db: Connection) -> None:
    print(event.data.amont)  # wrong

@totals.on(Closed)  # wrong
def of_another_class(event: Event[Deposited], db: Connection) -> None: ...

@totals.on(Closed)
@totals.on(Deposited)
@totals.on(Deposited, Closed, "other")
def of_both(event: Event[Deposited | Closed], db: Connection) -> None: ...

@totals.on(Deposited)
def bare(event: Event, db: Connection) -> None:
    assert_type(event.data, Any)

store = quorumlog.connect("memory:").event_store("accounts")
assert_type(store.load("a").events[0].data, Any)
assert_type(store.load("a").of(Deposited), list[Event[Deposited]])
stream: LoadedStream[Deposited] = store.load("a")
for event in stream:
    store.append("a", Closed(""), caused_by=event)
    print(event.data.reason)  # wrong
for item in store.subscribe():
    if isinstance(item, Event):
        print(item.data.anything)

accounts = store.aggregates(Account, Account.apply)
assert_type(accounts.execute("a", Account.deposit, 5).state, Account)
accounts.execute("a", lambda account: account.deposit(5))
accounts.execute("a", Account.deposit, "5")  # wrong

deposits = Query([Deposited, "other"], ["account:a"]) | Query(stream="a")
assert_type(store.load(deposits).events[0].data, Any)
assert_type(store.load(deposits).of(Deposited), list[Event[Deposited]])
loaded: LoadedQuery[Deposited] = store.load(deposits)
print(loaded.events[0].data.reason)  # wrong
print(store.load(deposits).version)  # wrong
store.append(None, NewEvent(Closed(""), tags=["account:a"]), unless=loaded)
store.append("a", Closed(""), unless=store.load("a"))  # wrong

def add_id(ids: set[int], event: Event[Deposited]) -> None: ...

state = deposits.fold(Account, Account.apply)
count = deposits.fold(int, lambda count, event: count + 1)
ids = deposits.fold(set[int], add_id)
assert_type(state, Fold[Account])
assert_type(count, Fold[int])
assert_type(ids, Fold[set[int]])
deposits.fold(int, Account.apply)  # wrong
deposits.fold(Account, lambda account, event: print(account.balanse))  # wrong

def close(account: Account, count: int, reason: str) -> Closed:
    return Closed(reason)

assert_type(store.decide(state, Account.deposit, 5), AppendedEvents | None)
store.decide(state, lambda account: account.deposit(5), command_id="a")
store.decide((state,), Account.deposit, 5)
store.decide((state, count), close, "moved")
store.decide((ids, state, count), lambda ids, account, count: close(account, count, ""))
store.decide([state, count, ids, ids], lambda *states: None)
store.decide(state, Account.deposit, "5")  # wrong
store.decide((count, state), close, "moved")  # wrong
store.decide((state, count), close)  # wrong
store.decide(deposits, Account.deposit, 5)  # wrong

def mail(job: quorumlog.Job[Event[Closed]]) -> None:
    print(job.value.data.amount)  # wrong

store.queue("mail").work(mail)

async def load(store: AsyncEventStore) -> None:
    assert_type((await store.aggregates(Account, Account.apply).load("a")).state, Account)
    assert_type((await store.load(deposits)).position, int)
    assert_type(await store.decide((state, count), close, "moved"), AppendedEvents | None)
    await store.decide((state, count), close, 5)  # wrong
"""

CACHE = Path(__file__).parents[2] / ".cache" / "mypy-of-events"
CHECKERS = {"mypy": ["--strict", "--cache-dir", CACHE], "pyright": ["--pythonpath", sys.executable]}


@pytest.mark.slow
@pytest.mark.parametrize("checker", CHECKERS)
def test_exactly_the_wrong_lines_are_reported(checker, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    result = subprocess.run(
        [sys.executable, "-m", checker, *CHECKERS[checker], "program.py"],
        cwd=tmp_path,
        env=os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"},  # no search for a newer release
        capture_output=True,
        text=True,
        check=False,
    )
    found = set(map(int, re.findall(r"program\.py:(\d+):.* error: ", result.stdout)))
    wrong = {number for number, line in enumerate(PROGRAM.split("\n"), 1) if "# wrong" in line}
    assert found == wrong, result.stdout + result.stderr
