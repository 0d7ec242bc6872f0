"""Event classes: what codecs they have, and how old events are upgraded."""

import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal, NewType
from uuid import UUID

import msgpack
import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict

from quorumlog import (
    Codec,
    CodecUnavailable,
    ConfigError,
    InvalidArgument,
    UndecodableEvent,
    UnknownEventType,
)
from quorumlog.eventstore import EventTypes, NewEvent

CustomerId = NewType("CustomerId", str)


class Colour(Enum):
    RED = "red"
    BLUE = 2


@dataclass(frozen=True)
class Line:
    product: str
    price: Decimal
    parts: "tuple[Line, ...]" = ()


@dataclass(frozen=True, slots=True)
class Order:
    customer: CustomerId
    id: UUID
    at: datetime
    day: date
    hour: time
    weight: float
    count: int
    is_gift: bool
    colour: Colour
    kind: Literal["fast", "slow"]
    photo: bytes
    lines: list[Line]
    by_name: dict[str, Line]
    pair: tuple[int, str]
    notes: Sequence[str]
    options: Mapping[str, int | None]
    comment: Annotated[str | None, {"shown": True}] = None
    extra: Any = None


lines = st.builds(
    Line,
    st.text(),
    st.decimals(allow_nan=False),
    st.tuples(st.builds(Line, st.text(), st.just(Decimal("1.10")))),
)
orders = st.builds(
    Order,
    customer=st.text().map(CustomerId),
    id=st.uuids(),
    at=st.datetimes(timezones=st.just(UTC)),
    day=st.dates(),
    hour=st.times(),
    weight=st.floats(allow_nan=False, allow_infinity=False),
    count=st.integers(-(2**63), 2**63),
    is_gift=st.booleans(),
    colour=st.sampled_from(Colour),
    kind=st.sampled_from(["fast", "slow"]),
    photo=st.binary(),
    lines=st.lists(lines, max_size=3),
    by_name=st.dictionaries(st.text(), lines, max_size=2),
    pair=st.tuples(st.integers(0, 9), st.text()),
    notes=st.lists(st.text()),
    options=st.dictionaries(st.text(), st.none() | st.integers(0, 9), max_size=3),
    comment=st.none() | st.text(),
    extra=st.none() | st.dictionaries(st.text(), st.integers(0, 9), max_size=2),
)


def stored(types: EventTypes, data: Any) -> Any:
    """``data`` after it was encoded and decoded."""
    return types._decode(types._encode(None, data))


@pytest.mark.long
@given(order=orders, codec=st.sampled_from(["json", "msgpack"]))
def test_a_dataclass_is_read_as_it_was_written(order: Order, codec: str) -> None:
    types = EventTypes(codec=codec)
    types.add(Order, "ordered")
    assert stored(types, order) == order


class Address(BaseModel):
    model_config = ConfigDict(strict=True)

    street: str
    since: date
    tags: frozenset[str] = frozenset()


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_a_pydantic_model_is_read_as_it_was_written(codec: str) -> None:
    types = EventTypes(codec=codec)
    types.add(Address, "moved")
    address = Address(street="Ö", since=date(2026, 1, 2), tags=frozenset("ab"))
    assert stored(types, address) == address


@pytest.mark.parametrize(
    "data", [b'{"a":1}', b' {"a": 1}', b'{"a":1}\n', '{"a":1}'.encode("utf-16")]
)
def test_json_of_other_writers_is_decoded(data: bytes) -> None:
    assert EventTypes()._decoder("placed", "json", 1)(data) == {"a": 1}


@pytest.mark.parametrize("data", [b"", b'{"a":1}{}', b'{"a":', b'"\xff"'])
def test_invalid_json_is_undecodable(data: bytes) -> None:
    with pytest.raises(UndecodableEvent):
        EventTypes()._decoder("placed", "json", 1)(data)


@pytest.mark.long
def test_pydantic_is_not_imported_for_other_programs() -> None:
    program = (
        "import sys, quorumlog; from quorumlog.eventstore import NewEvent;"
        "quorumlog.open_event_store(None).append('a', NewEvent(1, 'b'));"
        "sys.exit('pydantic' in sys.modules or 'cryptography' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_protobuf_messages_and_plain_data_have_types(open_store: Callable[..., Any]) -> None:
    types = EventTypes()
    types.add(Timestamp, "ticked")
    types.add(dict, "imported")
    types.add(dict, "exported", codec="msgpack")
    store = open_store(types=types)
    store.append("a", Timestamp(seconds=7), NewEvent({"a": 1}, "imported"))
    store.append("a", NewEvent({"b": b"\xff"}, "exported"))
    assert [each.data for each in store.load("a")] == [
        Timestamp(seconds=7),
        {"a": 1},
        {"b": b"\xff"},
    ]


def test_events_are_chosen_by_class(open_store: Callable[..., Any]) -> None:
    types = EventTypes()
    types.add(Line, "line added")
    types.add(Timestamp, "ticked")
    store = open_store(types=types)
    store.append("a", Timestamp(), Line("x", Decimal(1)), Timestamp())
    assert [each.version for each in store.read_all(types=[Line])] == [1]
    assert [each.version for each in store.read_all(types=[Timestamp, "line added"])] == [0, 1, 2]
    for unknown in (Order, "ticket"):
        with pytest.raises(UnknownEventType):
            store.read_all(types=[unknown])


def test_unknown_types_are_an_error_only_where_their_data_is_used(
    open_store: Callable[..., Any], tmp_path: Any
) -> None:
    store = open_store(tmp_path)
    store.append("a", NewEvent({"a": 1}, "renamed"))
    store.close()
    types = EventTypes()
    types.add(Line, "line added")
    store = open_store(tmp_path, types=types)
    (event,) = store.load("a")
    assert event.type == "renamed"
    with pytest.raises(UnknownEventType, match=r"'renamed' is not registered: .* EventTypes.event"):
        _ = event.data
    with pytest.raises(UnknownEventType, match="'lined added' is not registered"):
        store.append("a", NewEvent({}, "lined added"))
    with pytest.raises(UnknownEventType, match="Timestamp is not the class of an event type"):
        store.append("a", Timestamp())
    with pytest.raises(InvalidArgument, match="must have a Line, not a dict"):
        store.append("a", NewEvent({}, "line added"))


def test_further_codecs_have_names(open_store: Callable[..., Any], tmp_path: Any) -> None:
    hexadecimal = Codec(
        lambda data: msgpack.packb(data).hex().encode(),
        lambda value: msgpack.unpackb(bytes.fromhex(value.decode())),
    )
    store = open_store(tmp_path, types=EventTypes(codec="hex", codecs={"hex": hexadecimal}))
    store.append("a", NewEvent([1], "noted"))
    assert store.load("a").events[0].data == [1]
    store.close()
    store = open_store(tmp_path)
    with pytest.raises(CodecUnavailable, match="'hex' of an event is unknown: pass it to"):
        _ = store.load("a").events[0].data
    with pytest.raises(CodecUnavailable):
        EventTypes(codec="avro")


@dataclass
class Renamed:
    full_name: str
    age: int = 0


def test_old_events_are_upgraded_step_by_step() -> None:
    old = EventTypes()
    old.add(dict, "named")
    first = old._encode("named", {"first": "Ada", "last": "Lovelace"})

    types = EventTypes()
    types.add(Renamed, "named", version=3)
    with pytest.raises(UndecodableEvent, match=r"version 1: .* EventTypes.upgrade\('named', 1\)"):
        types._decode(first)

    @types.upgrade("named", 1)
    def join_names(data: dict[str, Any]) -> dict[str, Any]:
        return {"name": f"{data['first']} {data['last']}"}

    @types.upgrade("named", 2)
    def rename(data: dict[str, Any]) -> dict[str, Any]:
        return {"full_name": data["name"]}

    assert types._decode(first) == Renamed("Ada Lovelace")
    newest = types._encode(None, Renamed("Ada", 7))
    assert newest.schema == 3
    assert types._decode(newest) == Renamed("Ada", 7)
    with pytest.raises(UndecodableEvent, match="version 3, and this program knows"):
        old._decode(newest)


def test_data_that_does_not_fit_its_class_is_named_without_its_contents() -> None:
    types = EventTypes()
    types.add(Line, "line added")
    plain = EventTypes()
    for data, message in (
        ({"product": 5, "price": "1"}, "product: not str"),
        ({"product": "secret", "price": "secret"}, "price: InvalidOperation"),
        ({"product": "secret"}, "price: missing"),
        ({"product": "", "price": "1", "parts": [{}]}, "parts: product: missing"),
        ({"product": "", "price": "1", "parts": ""}, "parts: not a list"),
        ([], "not a dict"),
    ):
        with pytest.raises(UndecodableEvent, match=message) as caught:
            types._decode(plain._encode("line added", data))
        assert "secret" not in str(caught.value)
    for line, message in ((Line(5, Decimal(1)), "product: not str"), (Line("", 1), "price: not")):  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument, match=message):
            types._encode(None, line)
    # A field that the class does not have any more is ignored.
    assert types._decode(
        plain._encode("line added", {"product": "x", "price": "1", "old": 1})
    ) == Line("x", Decimal(1))


@dataclass
class WithPairs:
    names: dict[tuple[int, int], str] = field(default_factory=dict)


def test_what_cannot_be_registered_is_refused_at_once() -> None:
    types = EventTypes()
    types.add(Line, "line added")
    for cls, name, message in (
        (Line, "other", "Line is registered already, for 'line added'"),
        (Order, "line added", "'line added' is registered already"),
        (WithPairs, "pairs", r"WithPairs.names has the type dict\[tuple"),
        (str, "text", "must be a dataclass"),
        (Order, "", "1 to 256 bytes"),
    ):
        with pytest.raises((ConfigError, InvalidArgument), match=message):
            types.add(cls, name)
    with pytest.raises(ConfigError, match="must be 1 or more, not 0"):
        types.add(Order, "ordered", version=0)


def test_a_class_that_is_registered_after_a_load_decodes_the_next_one(open_store):
    @dataclass
    class Late:
        number: int

    types = EventTypes()
    with open_store(types=types) as store:
        store.append("a", NewEvent({"number": 1}, "late"))
        assert store.load("a").events[0].data == {"number": 1}
        types.event("late")(Late)
        assert store.load("a").events[0].data == Late(1)
