"""Which changes of a program drop its snapshots, and which states can be stored."""

import os
import subprocess
import sys
import warnings
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Flag
from types import ModuleType
from typing import NamedTuple
from uuid import uuid4
from zoneinfo import ZoneInfo

import msgpack
import pytest

import quorumlog
from quorumlog.eventstore.aggregates.fingerprint import fingerprint
from quorumlog.eventstore.aggregates.state_codec import StateCodec

KINDS = {
    "dataclass": "from dataclasses import dataclass as model; Base = object",
    "attrs": "from attrs import define as model; Base = object",
    "pydantic": "from pydantic import BaseModel as Base; model = lambda cls: cls",
}

PROGRAM = """
import enum, functools, types as standard
import quorumlog
from quorumlog.eventstore import EventTypes, NewEvent
import dataclasses

seen = standard.SimpleNamespace(folds=0)
types = EventTypes()
RATES = {"tax": 19}

@types.event("added")
@dataclasses.dataclass
class Added:
    count: int = 3

@types.upgrade("added", 1)
def upgrade(data):
    return data

class Size(enum.Enum):
    SMALL = "s"

@model
class Address(Base):
    street: str = ""

@model
class Line(Base):
    price: int = 0
    size: Size = Size.SMALL

@functools.singledispatch
def price(data): ...

@price.register
def _(data: Added):
    return taxed(data.count)

@functools.cache
def taxed(count, extra=5):
    return count * RATES["tax"] + extra

@model
class Cart(Base):
    lines: tuple[Line, ...] = ()
    address: "list[Address] | None" = None
    limit: int = 77
    _count: int = 11

    def apply(self, event):
        seen.folds += 1
        if event.type in {"added", "x", "y", "z"}:
            self.lines += (Line(price=price(event.data)),)
            self._count += 2

def run(path):
    with quorumlog.open_event_store(path, types=types, fsync="never") as store:
        carts = store.aggregates(Cart, Cart.apply, snapshot_every=1)
        if not store.load("a"):
            carts.execute("a", lambda _: Added())
        cart = carts.load("a").state
        return seen.folds, repr(cart), cart._count
"""

CHANGES = [
    ("+= 2", "-= 2"),
    ("= 77", "= 78"),
    ("= 11", "= 12"),
    ("limit: int", "limit: float"),
    ("street: str", "road: str"),
    ('"s"', '"S"'),
    (": 19", ": 7"),
    ("extra=5", "extra=6"),
    ("taxed(data.count)", "taxed(-data.count)"),
    ("int = 3", "int = 4"),
    ("return data", "return {}"),
]


def imported(monkeypatch, source):
    module = ModuleType("cart_program")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    return module


@pytest.mark.parametrize("kind", KINDS)
def test_changes_of_code_count_and_comments_do_not(kind, monkeypatch, tmp_path):
    def digest(source):
        module = imported(monkeypatch, source)
        return fingerprint([module.Cart, *module.types._definitions()]).digest

    source = KINDS[kind] + PROGRAM
    _, *state = imported(monkeypatch, source).run(tmp_path)
    assert imported(monkeypatch, source.replace(":\n", ":\n# x\n")).run(tmp_path) == (0, *state)
    assert imported(monkeypatch, source.replace(*CHANGES[0])).run(tmp_path)[::2] == (1, 9)
    original = digest(source)
    assert [each for each in CHANGES if digest(source.replace(*each)) == original] == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_snapshot_serves_a_new_process(kind, tmp_path):
    (tmp_path / "cart.py").write_text(KINDS[kind] + PROGRAM)
    command = [sys.executable, "-c", "import cart; print(cart.run('store')[0])"]
    folds = [
        int(subprocess.check_output(command, cwd=tmp_path, env=os.environ | {"PYTHONHASHSEED": n}))
        for n in "12"
    ]
    assert folds == [2, 0]


def test_a_damaged_snapshot_is_replaced(monkeypatch, tmp_path):
    source = KINDS["dataclass"] + PROGRAM
    _, *state = imported(monkeypatch, source).run(tmp_path)
    (file,) = tmp_path.glob("aggregates/*/*")
    file.write_bytes(file.read_bytes()[:-1] + b"\x01")
    for folds in (1, 0):
        assert imported(monkeypatch, source).run(tmp_path) == (folds, *state)


class Point(NamedTuple):
    x: int


class Rights(Flag):
    READ = 1
    WRITE = 2


class Names(list): ...


@dataclass(frozen=True, slots=True)
class Slotted:
    x: int


CODEC = StateCodec(fingerprint([Point, Rights, Names, Slotted]).classes)


def test_a_state_keeps_its_types_and_shared_objects():
    shared = [1]
    state = [
        shared,
        {(1, 2): shared, uuid4(): {3}, None: frozenset([b"x"])},
        [Counter("aab"), OrderedDict(a=1), defaultdict(list, a=[]), deque([1], 5)],
        [-(2**63) - 1, 2**80, True, float("nan"), Decimal("1.50"), Point(1), Rights(3)],
        [datetime(2013, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))],
        [datetime.now(UTC), date.min, time(1), timedelta(-1, 2, 3), Slotted(1)],
    ]
    read = CODEC.from_plain(msgpack.unpackb(msgpack.packb(CODEC.to_plain(state))))
    assert repr(read) == repr(state)
    assert read[0] is read[1][1, 2]


def test_what_would_not_be_read_back_is_refused():
    for value in (Names("a"), defaultdict(lambda: 1), object()):
        with pytest.raises(quorumlog.ConfigError, match="cannot contain"):
            CODEC.to_plain(value)
    with pytest.raises(KeyError):
        CODEC.from_plain(["pathlib:Path"])


DYNAMIC = """
import importlib, sys, cart_program as rules
MODULES = [rules]

def paid():
    return {amount}

def fold(total, event):
    {body}
"""


@pytest.mark.parametrize(
    "body",
    [
        "return getattr(rules, event.type)()",
        "return rules.__dict__[event.type]()",
        "return [getattr(each, event.type)() for each in MODULES][0]",
        "from cart_program import paid as rule; return rule()",
        "return (lambda: globals()[event.type]())()",
        "return getattr(sys.modules[__name__], event.type)()",
        "return getattr(importlib.import_module(__name__), event.type)()",
    ],
)
def test_code_that_cannot_be_followed_has_snapshots_only_with_a_version(
    body, monkeypatch, tmp_path
):
    def load(amount, **options):
        fold = imported(monkeypatch, DYNAMIC.format(amount=amount, body=body)).fold
        with quorumlog.open_event_store(tmp_path, fsync="never") as store:
            if not store.load("a"):
                store.append("a", quorumlog.eventstore.NewEvent(0, "paid"))
            return store.aggregates(int, fold, snapshot_every=1, **options).load("a").state

    assert load(-1, version=1) == -1
    assert list(tmp_path.glob("aggregates/*/*"))
    with pytest.warns(RuntimeWarning, match="Pass `version=`") as warned:
        assert load(1) == 1
    assert [each.filename for each in warned] == [__file__]
    with warnings.catch_warnings(record=True, action="error") as shown:
        assert load(1) == 1
    assert len(shown) == 1
    assert load(1, version=2) == 1


def test_named_functions_and_methods_can_be_followed(monkeypatch):
    body = "import math; return rules.paid() + getattr(total, event.type)()"
    module = imported(monkeypatch, DYNAMIC.format(amount=1, body=body))
    assert fingerprint([module.fold]).blind_spot is None
