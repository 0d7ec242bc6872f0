"""After a conflict, a command stores the right events or raises, and ordinary ones never raise."""

import csv
import hashlib
import io
import itertools
import json
import queue
import secrets
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import deque
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import uuid4

import pytest

import quorumlog
from quorumlog.eventstore import AsyncEventStore, EventStore, NewEvent


@dataclass
class Line:
    amount: object


class Rows:
    def __init__(self, rows):
        self._rows, self._index = rows, 0

    def __iter__(self):
        return self

    def __next__(self):
        if self._index == len(self._rows):
            raise StopIteration
        self._index += 1
        return self._rows[self._index - 1]


class Service:
    def __init__(self):
        self.calls, self.errors = 0, []

    def price(self):
        self.calls += 1
        return 5


def count(state, event):
    return state + 1


def to_cents(rows):
    rows = list(rows)
    for row in rows:
        row["amount"] = int(row["amount"]) * 100
    return rows


def take_all(line):
    taken, line.amount = line.amount, []
    return sum(taken)


def reused_rows():
    row = {}
    for row["amount"] in (1, 2):
        yield row


async def amounts():
    yield 1
    yield 2


def total_of(asynchronous):
    total = 0
    with suppress(StopAsyncIteration):
        while True:
            try:
                anext(asynchronous).send(None)
            except StopIteration as item:
                total += item.value
    return total


def filled_queue(_):
    items = queue.Queue()
    for item in range(9):
        items.put(item)
    return items


def cursor(stack):
    database = stack.enter_context(closing(sqlite3.connect(":memory:")))
    return database.execute("VALUES (1), (2), (3), (4), (5), (6)")


def temporary_file(stack):
    file = stack.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
    file.write(b"abc")
    file.seek(0)
    return file


def read_and_close(file):
    with file:
        return file.read()


# Each has a function that makes an input, and one that computes the data of an event from it.
CONSUMED = {
    "field": (lambda _: Line(map(int, "12")), lambda line: sum(line.amount)),
    "larger result": (lambda _: Line(iter([5])), lambda line: 100 - sum(line.amount)),
    "groups": (lambda _: itertools.groupby([1, 1, 2]), lambda it: [sum(g) for _, g in it]),
    "nested": (lambda _: (iter([n]) for n in (1, 2)), lambda it: list(map(sum, it))),
    "one of many": (lambda _: (n for n in deque(range(10, 99))), next),
    "alternating": (lambda _: iter([1, 2, 1, 3]), next),
    "hashes": (lambda _: map(lambda n: f"{n:032}", [*range(99)]), next),
    "own class": (lambda _: Rows(list(range(99))), next),
    "bound method": (lambda _: iter(range(99)).__next__, lambda take: take()),
    "class attribute": (lambda _: type("A", (), {"rows": iter([1])}), lambda a: sum(a.rows)),
    "late in a list": (lambda _: [*[[()]] * 999, [iter([1])]], lambda it: sum(it[-1][0])),
    "asynchronous": (lambda _: amounts(), total_of),
    "reused item": (lambda _: reused_rows(), lambda rows: [row["amount"] for row in rows]),
    "line numbers": (lambda _: csv.reader("ab"), lambda rows: [rows.line_num for _ in rows]),
    "pop": (lambda _: list(range(99)), lambda items: items.pop()),
    "pop with default": (lambda _: {"a": 1, "b": 2}, lambda order: order.pop("a", 9)),
    "swapped for an empty list": (lambda _: Line([1, 2]), take_all),
    "changed rows": (lambda _: csv.DictReader(["amount", "3"]), to_cents),
    "queue": (filled_queue, lambda items: items.get_nowait()),
    "cursor": (cursor, lambda rows: rows.fetchone()[0]),
    "digest": (lambda _: io.BytesIO(b"a"), lambda file: hashlib.sha256(file.read()).hexdigest()),
    "read by a library": (lambda _: io.StringIO("[1]"), json.load),
    "temporary file": (temporary_file, lambda file: len(file.read())),
    "closed file": (lambda _: io.StringIO("a"), read_and_close),
}
INTACT = {
    "list": (lambda _: [1, 2], sum),
    "unused iterator": (lambda _: [Line(iter([1])), 2], lambda items: items[1]),
    "service with a counter": (lambda _: Service(), lambda service: service.price()),
    "cache": (lambda _: {}, lambda cache: cache.update(a=1) or cache["a"]),
    "sorted in place": (lambda _: [2, 1], lambda items: items.sort() or items),
    "seek": (lambda _: io.StringIO("a"), lambda file: file.seek(0) or file.read()),
    "lookup": (cursor, lambda rows: rows.execute("SELECT 1").fetchone()[0]),
}
EXTRAS = {
    "nothing": lambda state: None,
    "state": lambda state: 10 - state,
    "noise": lambda state: [time.time(), str(datetime.now(UTC)), str(uuid4())],
}


class OvertakenStore(EventStore):
    """Another writer is faster in the first two attempts."""

    conflicts = 2

    def _append(self, records, expected):
        if self.conflicts:
            self.conflicts -= 1
            EventStore(self._log).append("a", NewEvent(0, "other"))
        return super()._append(records, expected)


@pytest.fixture
def store():
    with quorumlog.open(None, key_index=True) as log:
        yield OvertakenStore(log)


@pytest.mark.filterwarnings("ignore:a command is retried")
@pytest.mark.parametrize("extra", EXTRAS)
@pytest.mark.parametrize("is_captured", [False, True])
@pytest.mark.parametrize("name", CONSUMED | INTACT)
def test_a_retry_stores_the_right_event_or_nothing(store, name, is_captured, extra):
    def decide(state, value):
        return NewEvent([compute(value), extra(state)], "own")

    (make, compute), extra = (CONSUMED | INTACT)[name], EXTRAS[extra]
    with ExitStack() as stack:
        expected, value = [compute(make(stack))], make(stack)
        command = [lambda state: decide(state, value)] if is_captured else [decide, value]
        try:
            store.aggregates(int, count, version=1).execute("a", *command)
        except quorumlog.WrongExpectedVersion:
            if name in INTACT:
                raise
            expected = []
    assert [event.data[0] for event in store.load("a") if event.type == "own"] == expected


def advance(clock):
    clock.amount += 4096
    return clock.amount


def stamp(order):
    order["attempt"] += 1
    return order


@pytest.mark.parametrize("is_captured", [False, True])
@pytest.mark.parametrize("name", ["clock", "stamp", "falling price"])
def test_an_input_that_changes_without_being_consumed_is_retried_once(store, name, is_captured):
    def decide(state, value):
        calls.append(state)
        return NewEvent(compute(value), "own")

    calls = []
    value, compute = {
        "clock": (Line(0), advance),
        "stamp": ({"attempt": 0}, stamp),
        "falling price": (Line([]), lambda _: 10 - len(store.load("a").events)),
    }[name]
    command = [lambda state: decide(state, value)] if is_captured else [decide, value]
    assert store.aggregates(int, count, version=1).execute("a", *command).state == 3
    assert calls == [0, 1, 2]


@pytest.mark.filterwarnings("ignore:a command is retried")
@pytest.mark.parametrize("name", ["ids", "rotation", "lookup", "seek"])
def test_a_source_of_changing_values_is_not_taken_for_consumed_data(store, name):
    with ExitStack() as stack:
        rows, file = cursor(stack), io.StringIO("a")
        take = {
            "ids": (f"T{number}" for number in range(10**6)).__next__,
            "rotation": itertools.cycle("abcdefg").__next__,
            "lookup": lambda: rows.execute("SELECT 9 + ?", [store.conflicts]).fetchone()[0],
            "seek": lambda: file.seek(0) or file.read() + str(store.conflicts),
        }[name]
        counts = store.aggregates(int, count, version=1)
        assert counts.execute("a", lambda _: NewEvent(take(), "own")).state == 3


@pytest.mark.parametrize("make", [io.StringIO, iter, lambda text: (each for each in text)])
def test_a_random_part_of_a_field_does_not_hide_that_its_content_is_missing(store, make):
    content, counts = make("abc"), store.aggregates(int, count, version=1)
    with pytest.raises(quorumlog.WrongExpectedVersion, match="has consumed"):
        counts.execute("a", lambda _: NewEvent(secrets.token_hex() + "".join(content), "own"))


def test_the_last_call_of_a_decision_is_the_stored_one(store):
    def decide(state, rows):
        result.update(seat=state * 7, code=secrets.token_hex(), rows=list(rows))
        return NewEvent(result, "own")

    result = {}
    store.aggregates(int, count, version=1).execute("a", decide, iter([{"a": 1}]))
    assert store.load("a").events[-1].data == result
    assert (result["seat"], result["rows"]) == (14, [{"a": 1}])


@pytest.mark.filterwarnings("ignore:a command is retried")
def test_a_decision_that_logs_its_calls_and_stores_a_duration_is_retried(store):
    def decide(state):
        audit.append("called")
        return NewEvent(time.perf_counter(), "own")

    audit = ["of an earlier command"]
    assert store.aggregates(int, count, version=1).execute("a", decide).state == 3


def test_a_retry_may_refuse_the_new_state(store):
    def decide(state, rows):
        if state:
            raise LookupError("sold out")
        return NewEvent(list(rows), "own")

    with pytest.raises(LookupError, match="sold out"):
        store.aggregates(int, count, version=1).execute("a", decide, iter([{}]))


async def test_a_consumed_input_is_noticed_with_asyncio():
    class Overtaken(AsyncEventStore):
        async def _append(self, records, expected):
            await AsyncEventStore(log).append("a", NewEvent(0, "other"))
            return await super()._append(records, expected)

    rows = iter([1])
    async with quorumlog.open_async(None, key_index=True) as log:
        counts = Overtaken(log).aggregates(int, count, version=1)
        with pytest.raises(quorumlog.WrongExpectedVersion, match="has consumed"):
            await counts.execute("a", lambda _: [NewEvent(row, "own") for row in rows])


DJANGO_VIEW = """
import random, sys, time, uuid
import django, quorumlog
from django.conf import settings
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.utils import timezone
from quorumlog.eventstore import NewEvent

def deposit(request):
    def decide(total, request=request):
        if total < int(request.POST["overtaken"]):
            store.append("a", NewEvent({"amount": 1}, "other"))
        noise = [time.time(), str(timezone.now()), str(uuid.uuid4()), random.random()]
        sender = request.META["REMOTE_ADDR"]
        data = {"amount": int(request.POST["amount"]), "by": sender, "to": total, "noise": noise}
        return NewEvent(data, "deposited")
    arguments = [request] if "pass" in request.GET else []
    return HttpResponse(totals.execute("a", decide, *arguments).state)

urlpatterns = [path("", deposit)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="key")
django.setup()
with quorumlog.open_event_store(None) as store:
    totals = store.aggregates(int, lambda total, event: total + event.data["amount"], version=1)
    total = int(Client().post("/", {"amount": 5, "overtaken": 0}).content)
    assert "quorumlog._released.retry_check" not in sys.modules
    for url in ["/", "/?pass"] * 50:
        total = int(Client().post(url, {"amount": 5, "overtaken": total + 1}).content)
    assert [each.data["amount"] for each in store.load("a") if each.type != "other"] == [5] * 101
"""


def test_a_django_view_with_times_and_random_values_is_retried():
    pytest.importorskip("django")
    done = subprocess.run([sys.executable, "-c", DJANGO_VIEW], capture_output=True, check=False)
    assert (done.returncode, done.stderr.decode()) == (0, "")
