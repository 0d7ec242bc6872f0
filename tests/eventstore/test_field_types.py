"""Sets, durations, unions and typed keys in the dataclasses of events."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from random import Random
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NewType, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pandas as pd
import pydantic
import pytest
from typing_extensions import TypeAliasType

import quorumlog
from quorumlog import ConfigError, InvalidArgument, UndecodableEvent
from quorumlog.eventstore import EventTypes
from quorumlog.eventstore.unions import Member
from support.event_classes import data

ID = UUID(int=1)
ID_TEXT = str(ID)
DAY = date(2026, 1, 2)
FOLD = datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
UserId = NewType("UserId", int)
seen = SimpleNamespace(folds=0, made=0)


class Colour(Enum):
    RED = "red"
    BLUE = 2


class Level(IntEnum):
    LOW = 1


@dataclass(frozen=True)
class Card:
    number: str


@dataclass(frozen=True)
class Voucher:
    number: str


@dataclass(frozen=True)
class Cash:
    cents: int
    note: str = ""


@dataclass(frozen=True)
class Sum:
    left: "Sum | Product | int"
    kind: Literal["sum"] = "sum"


@dataclass(frozen=True)
class Product:
    left: "Sum | Product | int"
    kind: Literal["product"] = "product"


def types_for(event, codec="json"):
    types = EventTypes(codec=codec)
    types.add(type(event), "event")
    return types


def written(hint, value):
    event = data(hint, value)
    return json.loads(types_for(event)._encode(None, event).value)["x"]


def stored(hint, value, codec="json"):
    event = data(hint, value)
    types = types_for(event, codec)
    return types._decode(types._encode(None, event)).x


def read(hint, plain):
    return types_for(data(hint, None))._decode(EventTypes()._encode("event", {"x": plain})).x


def typed(value):
    """A form of ``value`` that is equal to another only if the types of all parts are."""
    if is_dataclass(value):
        return type(value), tuple(typed(getattr(value, each.name)) for each in fields(value))
    if isinstance(value, dict):
        return dict, tuple(map(typed, value.items()))
    if isinstance(value, list | tuple):
        return type(value), tuple(map(typed, value))
    if isinstance(value, set | frozenset):
        return type(value), frozenset(map(typed, value))
    return type(value), value


USUAL = [
    (set[str], {"b", "a"}, ["a", "b"]),
    (frozenset[int], frozenset([10, 9, -1]), [-1, 9, 10]),
    (set[tuple[int, str]], {(2, "a"), (1, "b")}, [[1, "b"], [2, "a"]]),
    (set[Card], {Card("2"), Card("1")}, [{"number": "1"}, {"number": "2"}]),
    (set[int | str | None], {"1", 1, None}, [None, 1, "1"]),
    (timedelta, timedelta(), "PT0S"),
    (timedelta, timedelta(days=400, minutes=10), "P400DT10M"),
    (timedelta, timedelta(seconds=10), "PT10S"),
    (timedelta, timedelta(microseconds=-1), "-PT0.000001S"),
    (timedelta, timedelta(hours=-25, milliseconds=-500), "-P1DT1H0.5S"),
    (timedelta, timedelta.min, "-P999999999D"),
    (timedelta, timedelta.max, "P999999999DT23H59M59.999999S"),
    (dict[UUID, int], {ID: 1}, {ID_TEXT: 1}),
    (dict[UserId, set[int]], {-7: {1}}, {"-7": [1]}),
    (dict[date, timedelta], {DAY: timedelta(1)}, {"2026-01-02": "P1D"}),
    (dict[Decimal, int], {Decimal("1.10"): 1}, {"1.10": 1}),
    (dict[Level, bool], {Level.LOW: True}, {"1": True}),
    (dict[bool, dict[float, int]], {True: {0.5: 1}}, {"true": {"0.5": 1}}),
    (int | str, 1, 1),
    (int | str, "1", "1"),
    (float | int, 1, 1),
    (float | int | bool, 1.0, 1.0),
    (int | bool | None, True, True),
    (str | list[str], ["a"], ["a"]),
    (list[int] | list[str], [], []),
    (list[float] | list[int], [0.5], [0.5]),
    (Card | Cash, Cash(1), {"cents": 1, "note": ""}),
    (Sum | Product, Product(1), {"left": 1, "kind": "product"}),
]
OTHERS = [
    (list[float] | list[int], [1], [1]),
    (str | UUID, ID, ID_TEXT),
    (UUID | str, ID.hex, ID.hex),
    (datetime | date, DAY, "2026-01-02"),
    (int | Level, Level.LOW, 1),
    (Colour | int, 3, 3),
    (str | Literal["all"], "all", "all"),
    (dict[str, Any] | Card, Card("1"), {"number": "1"}),
    (dict[Colour, int], {Colour.RED: 1, Colour.BLUE: 2}, {"red": 1, "2": 2}),
    (dict[int | str, int], {1: 1, "01": 2, "true": 3}, {"1": 1, "01": 2, "true": 3}),
]


@pytest.mark.parametrize(("hint", "value", "plain"), USUAL + OTHERS)
def test_a_value_has_this_json_and_is_read_back_with_its_types(hint, value, plain):
    assert typed(written(hint, value)) == typed(plain)
    for codec in ("json", "msgpack"):
        assert typed(stored(hint, value, codec)) == typed(value)


@pytest.mark.parametrize(("hint", "value", "plain"), USUAL)
def test_pydantic_reads_the_same_json_and_writes_json_that_is_read(hint, value, plain):
    adapter = pydantic.TypeAdapter(hint)
    assert adapter.validate_json(json.dumps(plain)) == value
    assert read(hint, json.loads(adapter.dump_json(value))) == value


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (UUID | str, ID_TEXT, "the str would be read back as UUID"),
        (int | Level, 1, "the int would be read back as Level"),
        (Card | dict[str, str], {"number": "hunter2"}, "the dict would be read back as Card"),
        (Card | Voucher, Card("hunter2"), "it could be read as Card or Voucher"),
        (list[int] | set[int], {1}, "it could be read as list or set"),
        (list[str] | list[UUID], [ID], "it could be read as list or list"),
        (list[int] | list[Level], [Level.LOW], "it could be read as list or list"),
        (int | str, 1.5, "not int or str"),
        (Colour | UUID, "red", "not Colour or UUID"),
        (Card | Cash, Cash("hunter2"), "cents: not int"),
        (dict[int | str, int], {"1": 1}, "a key would be read back with another type"),
        (dict[UUID, int], {"hunter2": 1}, "not UUID"),
        (dict[Colour, int], {Colour.RED: 1, "red": 2}, "two keys would be read back as one"),
        (set[datetime], {FOLD, FOLD.astimezone(UTC)}, "two items would be read back as one"),
        (set[set[int]], {frozenset([1])}, "its items are not hashable"),
        (set[Any], {(1, 2)}, "its items are not hashable"),
        (set[str], ["hunter2"], "not a set"),
        (timedelta, 5, "not timedelta"),
        (timedelta, pd.Timedelta(1, "ns"), "not a duration in whole microseconds"),
    ],
)
def test_a_value_that_would_come_back_as_another_is_refused(hint, value, message):
    with pytest.raises(InvalidArgument, match=f"x: {message}") as caught:
        written(hint, value)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("hint", "plain", "value"),
    [
        (timedelta, "PT-8H-0.5S", -timedelta(hours=8, seconds=0.5)),
        (timedelta, "P2W", timedelta(14)),
        (timedelta, "PT90M0,123456789S", timedelta(minutes=90, microseconds=123456)),
        (float | str, 1, 1.0),
        (datetime | int, "2026-01-02T00:00:00Z", datetime(2026, 1, 2, tzinfo=UTC)),
        (Card | Cash, {"cents": 1}, Cash(1)),
        (Card | Cash, {"number": "1", "removed": 1}, Card("1")),
    ],
)
def test_data_of_other_writers_and_of_older_classes_is_read(hint, plain, value):
    assert typed(read(hint, plain)) == typed(value)


@pytest.mark.parametrize("plain", ["P", "PT", "P1DT", "P1M", "P1.5D", "1", 1, "P1000000000D"])
def test_an_invalid_duration_is_undecodable(plain):
    with pytest.raises(UndecodableEvent, match="duration"):
        read(timedelta, plain)


def test_a_deep_tree_of_unions_is_not_tried_in_every_way():
    tree = 1
    for depth in range(50):
        tree = (Sum, Product)[depth % 2](tree)
    assert stored(Sum | Product, tree) == tree


@dataclass
class Whole:
    rest: "Whole | Real | None"
    number: int

    def __post_init__(self):
        seen.made += 1


@dataclass
class Real:
    rest: "Whole | Real | None"
    number: float

    def __post_init__(self):
        seen.made += 1
        if self.rest is not None:
            self.rest.is_in_real = True


@pytest.mark.parametrize("number", [1, 0.5])
def test_a_deep_tree_without_tags_is_not_tried_in_every_way(number):
    depth, tree = 14, None
    for _ in range(depth):
        tree = (Whole if number == 1 else Real)(tree, number)
    seen.made = 0
    found = stored(Whole | Real, tree)
    assert typed(found) == typed(tree)
    assert seen.made < 15 * depth**2
    # A member that was only tried has left no trace in the result.
    assert hasattr(found.rest, "is_in_real") == isinstance(tree, Real)


def test_a_deep_tree_that_does_not_fit_is_not_tried_in_every_way(monkeypatch):
    ranked, rank = [], Member.rank
    monkeypatch.setattr(Member, "rank", lambda *given: ranked.append(1) or rank(*given))
    plain = "a leaf"
    for _ in range(14):
        plain = {"rest": plain, "number": 1}
    with pytest.raises(UndecodableEvent, match="rest: not Whole or Real"):
        read(Whole | Real, plain)
    assert len(ranked) < 14**2


# These are what the statement `type` of Python 3.12 makes.
T = TypeVar("T")
Payment = TypeAliasType("Payment", Card | Cash)
Name = TypeAliasType("Name", Annotated[str, []])
Term = TypeAliasType("Term", "Negated | int")
Nested = TypeAliasType("Nested", "list[Nested] | int")
Many = TypeAliasType("Many", list[T], type_params=(T,))


@dataclass
class Negated:
    term: Term


@pytest.mark.parametrize(
    ("hint", "value", "plain"),
    [
        (Payment | None, Card("1"), {"number": "1"}),
        (dict[Name, Payment | Name], {"a": Card("1"), "b": "c"}, {"a": {"number": "1"}, "b": "c"}),
        (Term, Negated(Negated(1)), {"term": {"term": 1}}),
    ],
)
def test_an_alias_counts_as_its_value(hint, value, plain):
    assert written(hint, value) == plain
    assert typed(stored(hint, value)) == typed(value)


@pytest.mark.parametrize("hint", [Nested, Nested | str, Many[int]])
def test_an_alias_that_is_generic_or_contains_itself_is_refused(hint):
    with pytest.raises(ConfigError, match=r"Data\.x has the type (\w+\.)*(Nested|Many)"):
        written(hint, [])


@pytest.mark.long
def test_a_set_has_the_same_bytes_in_every_process():
    program = """
from dataclasses import make_dataclass
from quorumlog.eventstore import EventTypes
types, cls = EventTypes(), make_dataclass("Event", [("x", set[frozenset[str] | str | None])])
types.add(cls, "event")
print(types._encode(None, cls({*"cab", None, frozenset("zx"), frozenset("y")})).value.decode())
"""
    for seed in "12":
        environment = {**os.environ, "PYTHONHASHSEED": seed}
        output = subprocess.check_output([sys.executable, "-c", program], env=environment)
        assert output == b'{"x":[null,["x","z"],["y"],"a","b","c"]}\n'


SCALARS = {
    str: ["", "a", "1", "1.0", "true", "null", "red", "2026-01-02", "PT0S", ID_TEXT, "YQ=="],
    int: [0, 1, 2, -(2**63)],
    float: [1.0, 0.1, -1e300],
    bool: [True, False],
    bytes: [b"", b"a", b"\xd7m\xf8"],
    UUID: [ID],
    Decimal: [Decimal(1), Decimal("1234"), Decimal("1.0")],
    date: [DAY],
    time: [time(1, 2)],
    datetime: [datetime(2026, 1, 2, tzinfo=UTC)],
    timedelta: [timedelta(), timedelta.min, timedelta.max, timedelta(-1, 1, 1)],
    Colour: [*Colour],
    Level: [*Level],
    UserId: [1],
}
LEAVES = SCALARS | {Card: [Card("1")], Voucher: [Voucher("1")], Cash: [Cash(1)], Sum: [Sum(1)]}


def generated(rng, depth, shapes):
    """Return an annotation, and a function that returns a value for it."""
    shape = rng.choice(shapes) if depth else "leaf"
    if shape in ("leaf", "scalar"):
        hint = rng.choice([*(LEAVES if shape == "leaf" else SCALARS)])
        return hint, lambda: rng.choice(LEAVES[hint])
    inner_shapes = ["leaf", tuple, frozenset, "union"] if shape in (set, frozenset) else shapes
    inner, make = generated(rng, depth - 1, inner_shapes)
    if shape == "union":
        other, make_other = generated(rng, depth - 1, shapes)
        return inner | other, lambda: rng.choice([make, make_other])()
    if shape is dict:
        (first, make_first), (second, make_second) = (generated(rng, 1, ["scalar"]) for _ in "12")
        if "union" not in shapes or rng.random() < 0.5:
            second, make_second = first, make_first
        return dict[first | second, inner], lambda: {make_first(): make(), make_second(): make()}
    hint = tuple[inner, ...] if shape is tuple else shape[inner]
    return hint, lambda: shape(make() for _ in range(rng.randrange(4)))


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_generated_values_are_read_back_equal_and_refused_only_in_unions(codec):
    rng, refused = Random(codec), 0
    for _ in range(400):
        hint, make = generated(rng, 3, ["leaf", list, tuple, set, frozenset, dict, *["union"] * 3])
        value = make()
        try:
            assert typed(stored(hint, value, codec)) == typed(value), hint
        except InvalidArgument:
            assert "|" in str(hint) or "Union" in str(hint), (hint, value)
            refused += 1
    assert 0 < refused < 60


@dataclass(frozen=True)
class Booked:
    waits: dict[UUID, timedelta]
    payments: frozenset[Card | Cash]
    reference: int | str


@dataclass
class Booking:
    events: list[Booked] = field(default_factory=list)

    def apply(self, event):
        seen.folds += 1
        self.events.append(event.data)


def test_such_fields_are_kept_in_a_snapshot(tmp_path):
    event = Booked({ID: timedelta.min}, frozenset([Card("1"), Cash(2)]), "7")
    for is_first in (True, False):
        seen.folds = 0
        with quorumlog.open_event_store(tmp_path, types=types_for(event), fsync="never") as store:
            bookings = store.aggregates(Booking, Booking.apply, version=1, snapshot_every=1)
            if is_first:
                bookings.execute("b", lambda _: event)
            assert typed(bookings.load("b").state.events) == typed([event])
    assert seen.folds == 0


class Speed(StrEnum):
    FAST = "fast"


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_a_literal_returns_the_member_of_its_enum(codec):
    for member in (Speed.FAST, Level.LOW):
        for hint in (Literal[member], Literal[member] | list[int]):
            assert stored(hint, member, codec) is member


@pytest.mark.parametrize("codec", ["json", "msgpack"])
@pytest.mark.parametrize("value", [(1, 2), [1, 2]])
@pytest.mark.filterwarnings("ignore:.*will not equal the appended one")
def test_a_sequence_is_read_as_a_plain_list(value, codec):
    items = stored(Sequence[int], value, codec)
    assert (type(items), items) == (list, [1, 2])
