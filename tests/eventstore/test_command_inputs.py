"""Commands whose decision consumes or changes its inputs."""

import csv
import io
import itertools
import os
import queue
import sqlite3
from collections import deque
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from uuid import uuid4

import pytest

import quorumlog
from quorumlog.eventstore import AsyncEventStore, EventStore, NewEvent


@dataclass
class Cart:
    items: list = field(default_factory=list)

    def apply(self, event):
        self.items += event.data

    def add(self, items):
        return NewEvent(list(items), "added")

    def take(self, items):
        return self.add([items.pop() for _ in range(len(items))])


@dataclass(frozen=True, slots=True)
class Order:
    items: object


class Importer:
    def __init__(self, rows):
        self.rows = rows

    def __call__(self, cart):
        return cart.add(self.rows)


class Restarting:
    def __iter__(self):
        self.items = iter("x" if not vars(self) else "y")
        return self

    def __next__(self):
        return next(self.items)


def closure(method, items):
    return [lambda cart: method(cart, items)]


def in_script(text):
    return [eval(text, {"rows": iter("xy"), "stack": ["y", "x"]})]


def from_queue():
    items = queue.SimpleQueue()
    items.put("x")
    items.put("y")
    return [lambda cart: cart.add(items.get() for _ in range(items.qsize()))]


# Each returns the arguments of a command that adds x and y.
REPLAYED = {
    "map": lambda: [Cart.add, map(str.lower, "XY")],
    "generator": lambda: [Cart.add, (item for item in "xy")],
    "endless": lambda: [lambda c, i: c.add([next(i), next(i)]), itertools.cycle("xyz")],
    "file": lambda: [lambda cart, file: cart.add(file.read()), io.StringIO("xy")],
    "restarting": lambda: [lambda cart, items: cart.add([*items, *items]), Restarting()],
    "tee": lambda: [
        lambda c, i: c.add(a for a, _ in zip(*itertools.tee(i), strict=True)),
        iter("xy"),
    ],
    "csv": lambda: [lambda c, rows: c.add(r["a"] for r in rows), csv.DictReader("axy")],
    "passed twice": lambda: [lambda c, a, b: c.add([next(a), next(b)]), *[iter("xy")] * 2],
    "in a list": lambda: [lambda cart, parts: cart.add(parts.pop()), [0, iter("xy")]],
    "in a tuple": lambda: [lambda cart, parts: cart.add(parts[0]), (iter("xy"),)],
    "in a dict": lambda: [lambda cart, order: cart.add(order["a"]), {"a": iter("xy"), "b": 0}],
}
CONSUMED = {
    "two levels deep": lambda: [lambda cart, order: cart.add(order["a"][0]), {"a": [iter("xy")]}],
    "in a dataclass": lambda: [lambda cart, order: cart.add(order.items), Order(iter("xy"))],
    "in an object": lambda: [lambda cart, importer: importer(cart), Importer(iter("xy"))],
    "closure": lambda: closure(Cart.add, iter("xy")),
    "default": lambda: in_script("lambda cart, items=rows: cart.add(items)"),
    "global": lambda: in_script("lambda cart: [cart.add(rows) for _ in range(1)]"),
    "partial": lambda: [partial(Cart.add, items=iter("xy"))],
    "callable": lambda: [Importer(iter("xy"))],
    "method": lambda: [Importer(iter("xy")).__call__],
    "list": lambda: [Cart.take, ["y", "x"]],
    "deque": lambda: [Cart.take, deque("yx")],
    "dict": lambda: [lambda cart, order: cart.add(order.pop("items")), {"items": "xy"}],
    "list in a dataclass": lambda: [lambda cart, order: cart.take(order.items), Order(["y", "x"])],
    "captured list": lambda: closure(Cart.take, ["y", "x"]),
    "global list": lambda: in_script("lambda cart: cart.take(stack)"),
    "queue": from_queue,
}
COMMANDS = REPLAYED | CONSUMED


@pytest.fixture
def shop(monkeypatch):
    """A cart with the item a. ``overtake`` adds b now, and ``race`` before the next append."""

    def overtake():
        EventStore(log).append("cart", Cart().add("b"))

    def append_second(*arguments):
        monkeypatch.undo()
        overtake()
        return store._append(*arguments)

    with quorumlog.open(None, key_index=True) as log:
        store = EventStore(log)
        carts = store.aggregates(Cart, Cart.apply)
        carts.execute("cart", Cart.add, "a")
        yield SimpleNamespace(
            execute=partial(carts.execute, "cart"),
            events=lambda: ["".join(event.data) for event in store.load("cart")],
            overtake=overtake,
            race=partial(monkeypatch.setattr, store, "_append", append_second),
        )


@pytest.mark.parametrize("name", COMMANDS)
def test_an_outdated_state_in_memory_consumes_no_input(shop, name):
    shop.overtake()
    shop.execute(*COMMANDS[name]())
    assert shop.events() == ["a", "b", "xy"]


async def test_an_outdated_state_in_memory_consumes_no_input_with_asyncio():
    async with quorumlog.open_async(None, key_index=True) as log:
        first, second = (AsyncEventStore(log).aggregates(Cart, Cart.apply) for _ in range(2))
        for name, command in COMMANDS.items():
            await first.execute(name, Cart.add, "a")
            await second.execute(name, Cart.add, "b")
            assert (await first.execute(name, *command())).state.items == list("abxy"), name


@pytest.mark.parametrize("is_outdated", [False, True])
def test_the_caller_sees_the_change_of_an_argument_once(shop, is_outdated):
    if is_outdated:
        shop.overtake()
    items = ["z", "y", "x"]
    shop.execute(lambda cart, items: cart.add(items.pop()), items)
    assert (items, shop.events()[-1]) == (["z", "y"], "x")


@pytest.mark.parametrize("name", REPLAYED)
def test_a_retry_gets_the_items_of_an_iterator_again(shop, name):
    shop.race()
    shop.execute(*REPLAYED[name]())
    assert shop.events() == ["a", "b", "xy"]


def test_a_conflict_is_raised_if_a_file_cannot_be_rewound(shop):
    reading, writing = os.pipe()
    os.write(writing, b"xy")
    os.close(writing)
    shop.race()
    with open(reading) as pipe, pytest.raises(quorumlog.WrongExpectedVersion, match="rewound"):
        shop.execute(lambda cart, file: cart.add(file.read()), pipe)
    assert shop.events() == ["a", "b"]


def test_a_file_in_a_dict_gives_a_warning_but_does_not_prevent_the_retry(shop):
    shop.race()
    with pytest.warns(RuntimeWarning, match="BytesIO"):
        shop.execute(lambda cart, environ: cart.add("x"), {"wsgi.input": io.BytesIO()})
    assert shop.events() == ["a", "b", "x"]


@pytest.mark.parametrize("name", CONSUMED)
def test_a_conflict_is_raised_if_the_input_is_consumed(shop, name):
    shop.race()
    with pytest.raises(quorumlog.WrongExpectedVersion, match="has consumed"):
        shop.execute(*CONSUMED[name]())
    assert shop.events() == ["a", "b"]


def test_a_decision_that_draws_ids_from_a_generator_is_retried_with_a_warning(shop):
    ids = (str(number) for number in itertools.count())
    shop.race()
    with pytest.warns(RuntimeWarning, match="skips what its decision has taken"):
        shop.execute(lambda cart: cart.add(next(ids)))
    assert shop.events() == ["a", "b", "2"]


@pytest.mark.parametrize("has_conflict", [False, True])
def test_a_decision_can_use_an_iterator_as_an_object(shop, has_conflict):
    def decide(cart, rows):
        assert isinstance(rows, csv.DictReader)
        assert (rows, repr(rows), vars(rows)) == (reader, repr(reader), vars(reader))
        rows.fieldnames = ["item"]
        return cart.add(row["item"] for row in rows)

    reader = csv.DictReader("xy")
    if has_conflict:
        shop.race()
    shop.execute(decide, reader)
    assert (shop.events()[-1], reader.fieldnames) == ("xy", ["item"])


@pytest.mark.parametrize("has_conflict", [False, True])
def test_the_caller_sees_the_changes_of_a_container_with_an_iterator(shop, has_conflict):
    def decide(cart, order, notes):
        order["count"] += order.pop("step")
        notes.append("seen")
        return cart.add(next(order["items"]))

    items = iter("xy")
    order, notes = {"items": items, "count": 0, "step": 1}, [items]
    if has_conflict:
        shop.race()
    shop.execute(decide, order, notes)
    assert (order, notes) == ({"items": items, "count": 1}, [items, "seen"])
    assert order["items"] is notes[0] is items
    assert (shop.events()[-1], list(items)) == ("x", ["y"])


def test_a_decision_with_random_values_and_counters_is_retried(shop):
    def decide(cart, items):
        calls.append(next(service.numbers))
        return cart.add([*items, uuid4().hex])

    calls, service = [], SimpleNamespace(numbers=itertools.count(), unused=iter("z"))
    shop.race()
    assert shop.execute(decide, ["x"]).state.items[:3] == ["a", "b", "x"]
    assert calls == [0, 1]


def test_a_decision_that_looks_values_up_with_a_cursor_is_retried(shop):
    shop.race()
    with closing(sqlite3.connect(":memory:")) as database, pytest.warns(match="Cursor"):
        shop.execute(lambda cart, rows: cart.add(*rows.execute("SELECT 'x'")), database.cursor())
    assert shop.events() == ["a", "b", "x"]


def test_an_argument_need_not_be_copyable(shop):
    shop.execute(lambda cart, modules: cart.add(modules[0].__name__), [io])
    assert shop.events() == ["a", "io"]


def test_an_argument_may_contain_itself(shop):
    items = ["x"]
    items.append(items)
    shop.execute(lambda cart, items: cart.add(items[0]), items)
    assert shop.events() == ["a", "x"]


def test_a_decision_with_random_values_that_writes_to_a_file_is_retried(shop, tmp_path):
    def decide(cart):
        print(cart.items, file=audit)
        return cart.add(["x", uuid4().hex])

    with open(tmp_path / "audit", "w") as audit:
        shop.race()
        assert shop.execute(decide).state.items[:3] == ["a", "b", "x"]
