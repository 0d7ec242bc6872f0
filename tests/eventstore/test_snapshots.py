"""When snapshots are stored and used, and which states they can have."""

import os
import subprocess
import sys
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
from quorumlog.eventstore import NewEvent
from quorumlog.eventstore.aggregates.state_codec import ProgramClasses, StateCodec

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
        carts = store.aggregates(Cart, Cart.apply, snapshot_every=1, version=1)
        if not store.load("a"):
            carts.execute("a", lambda _: Added())
        cart = carts.load("a").state
        return seen.folds, repr(cart), cart._count
"""

CHANGES = [
    ("version=1", "version=2"),
    ("limit: int", "maximum: int"),
    ("street: str", "road: str"),
    ('@types.event("added")', '@types.event("added", version=2)'),
]


def imported(monkeypatch, source):
    module = ModuleType("cart_program")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    return module


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", CHANGES, ids=lambda change: change[1])
def test_a_changed_declaration_drops_the_snapshot(kind, change, monkeypatch, tmp_path):
    source = KINDS[kind] + PROGRAM
    _, *state = imported(monkeypatch, source).run(tmp_path)
    assert imported(monkeypatch, source).run(tmp_path) == (0, *state)
    folds, *_ = imported(monkeypatch, source.replace(*change)).run(tmp_path)
    assert folds == 1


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


CODEC = StateCodec(ProgramClasses([Point]).all())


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


class Untyped:
    """No annotation names the class of its points."""

    folds = 0

    def __init__(self):
        self.points = []

    def apply(self, event):
        Untyped.folds += 1
        self.points.append(Point(event.data))


def test_a_state_may_contain_the_other_classes_of_its_module(open_store, tmp_path):
    for folds in (1, 0):
        Untyped.folds = 0
        with open_store(tmp_path) as store:
            if folds:
                store.append("a", NewEvent(7, "drawn"))
            drawings = store.aggregates(Untyped, Untyped.apply, version=1, snapshot_every=1)
            assert (drawings.load("a").state.points, Untyped.folds) == ([Point(7)], folds)


def minus(fee):
    return lambda total, event: total + event.data - fee


@pytest.mark.parametrize("options", [{}, {"version": 1}])
def test_without_snapshot_every_a_changed_fold_gets_no_old_state(open_store, tmp_path, options):
    with open_store(tmp_path) as store:
        store.append("a", *[NewEvent(100, "paid") for _ in range(40)])
        store.aggregates(int, minus(10), version=1, snapshot_every=1).load("a")
    with open_store(tmp_path) as store:
        assert store.aggregates(int, minus(1), **options).load("a").state == 40 * 99


@pytest.mark.parametrize("options", [{}, {"version": 1}])
def test_without_snapshot_every_nothing_is_stored(options):
    with quorumlog.connect("memory:") as client:
        totals = client.event_store("s").aggregates(int, minus(0), **options)
        totals.execute("a", lambda _: [NewEvent(1, "paid") for _ in range(40)])
        assert len(client.list_topics()) == 1


def test_snapshot_every_needs_a_version(store):
    with pytest.raises(quorumlog.InvalidArgument, match="snapshot_every=16, version=1"):
        store.aggregates(int, minus(0), snapshot_every=16)


def test_two_folds_with_one_name_cannot_share_snapshots(open_store, tmp_path):
    store, first = open_store(tmp_path), minus(1)
    for _ in range(2):
        store.aggregates(int, first, version=1, snapshot_every=1)
    with pytest.raises(quorumlog.ConfigError, match="a name of its own"):
        store.aggregates(int, minus(2), version=1, snapshot_every=1)
    store.aggregates(int, minus(2), version=1)
