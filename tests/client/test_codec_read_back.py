"""A value that a codec would change is refused: by producers, tables and the outbox."""

import json
import math
import pickle
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID

import attrs
import msgpack
import msgspec
import numpy
import pandas
import pytest
import sqlalchemy as sql
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter

from quorumlog import JSON, Client, Codec, InvalidArgument
from quorumlog.codec import encoded
from quorumlog.outbox import Outbox
from quorumlog.testing import memory_client
from support.event_classes import (
    EQUAL,
    HARMLESS,
    MISREAD_BY_0_2,
    REFUSED,
    Animal,
    Dog,
    Refunded,
)

pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")

PICKLE: Codec[Any] = Codec(pickle.dumps, pickle.loads)
STANDARD: Codec[Any] = Codec(lambda value: json.dumps(value, default=str).encode(), json.loads)


def of_pydantic(cls: Any, **options: Any) -> Codec[Any]:
    adapter = TypeAdapter(cls)
    return Codec(lambda value: adapter.dump_json(value, **options), adapter.validate_json)


def of_msgspec(cls: Any) -> Codec[Any]:
    return Codec(msgspec.json.encode, msgspec.json.Decoder(cls).decode)


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with memory_client() as client:
        client.create_topic("t")
        yield client


def _writes(client: Client, database: sql.Connection, codec: Any) -> list[Callable[[Any], object]]:
    """Each way in which a program writes a value with a codec."""
    producer, table = client.producer("t", codec=codec), client.table("values", codec=codec)
    outbox = Outbox(sql.MetaData())
    outbox.table.create(database, checkfirst=True)
    return [
        producer.send,
        lambda value: producer.send_many([(b"k", value)]),
        lambda value: table.put("k", value),
        lambda value: table.transaction().put("k", value).commit(),
        lambda value: table.transaction().put_in(table, "k", value).commit(),
        lambda value: outbox.add(database, "t", value, codec=codec),
    ]


def test_each_writer_refuses_a_value_that_its_codec_would_change(client: Client) -> None:
    refund = MISREAD_BY_0_2["alias with a default"]
    codec = of_pydantic(Refunded, by_alias=True)
    engine = sql.create_engine("sqlite://")
    with engine.begin() as database:
        for write in _writes(client, database, of_pydantic(Refunded)):
            with pytest.raises(InvalidArgument, match="amount_cents: the int would be read back"):
                write(refund)
        for write in _writes(client, database, JSON):
            with pytest.raises(InvalidArgument, match="keys in JSON must be str, not int"):
                write({1: "a", "1": "b"})
        for write in _writes(client, database, codec):
            write(refund)
    engine.dispose()
    with client.consumer("t", codec=codec, follow=False) as consumer:
        assert [record.value for record in consumer] == [refund] * 2
    assert [entry.value for entry in client.table("values", codec=codec).list()] == [refund]


def test_a_codec_may_turn_a_number_into_a_float_but_not_round_it() -> None:
    double = Codec(lambda value: struct.pack("d", value), lambda data: struct.unpack("d", data)[0])
    floats = Codec(lambda value: json.dumps(value, default=float).encode(), json.loads)
    for codec, value in [(double, 2**53), (double, Decimal("0.10")), (floats, [Decimal("0.1")])]:
        assert encoded(codec, value) == codec.encode(value)
    amount = Decimal("99999999999999.99")
    for codec, value in [(double, 2**53 + 1), (double, amount), (floats, {"amount": amount})]:
        with pytest.raises(InvalidArgument, match="rounded float"):
            encoded(codec, value)


def test_each_model_is_read_back_equal_or_refused_with_the_codec_of_the_guide() -> None:
    refused = {name: event for name, (event, _) in REFUSED.items()}
    for name, value in (MISREAD_BY_0_2 | EQUAL | refused).items():
        if hasattr(value, "model_dump_json"):
            codec = of_pydantic(type(value), by_alias=True, round_trip=True)
            with suppress(InvalidArgument):
                assert codec.decode(encoded(codec, value) or b"") == value, name
                assert name not in refused
    for value in HARMLESS.values():
        if hasattr(value, "model_dump_json"):
            assert encoded(of_pydantic(type(value)), value)


@attrs.define
class Parcel:
    sizes: Any


class Reading(msgspec.Struct):
    value: float | None


class Point(NamedTuple):
    x: Any
    y: Any


class Plain:
    def __init__(self, name: str, parent: Any = None) -> None:
        self.name, self.parent = name, parent or self


@dataclass
class Noted:
    number: int
    note: str = field(default="", compare=False)


@pytest.mark.parametrize(
    ("codec", "value", "message"),
    [
        (of_msgspec(Reading), Reading(math.inf), "value: the float would be read back as NoneType"),
        (of_msgspec(Parcel), Parcel({1}), "sizes: the set would be read back as list"),
        (of_msgspec(Point), Point(1, b"a"), "y: the bytes would be read back as str"),
        (of_msgspec(Any), {"a": [math.nan]}, "a: 0: the float would be read back as NoneType"),
        (of_pydantic(Animal), Dog(name="a", breed="b"), "the Dog would be read back as Animal"),
        (of_pydantic(list[Animal]), [Dog(name="a", breed="b")], "0: the Dog"),
        (Codec(msgpack.packb, msgpack.unpackb), {1: 2}, "could not be read back: ValueError"),
        (STANDARD, {1: 2}, "other keys"),
        (Codec(lambda _: b"b", lambda data: Plain(data.decode())), Plain("a"), "name: the str"),
        (Codec(lambda _: b"", lambda _: numpy.zeros(2)), numpy.ones(2), "0: the float"),
    ],
)
def test_a_loss_is_found_in_each_kind_of_value(codec: Any, value: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=f"{message}.*verify=False"):
        encoded(codec, value)


def _only_writes(data: bytes) -> Any:
    raise NotImplementedError


@pytest.mark.long
@pytest.mark.parametrize(
    ("codec", "value"),
    [
        (STANDARD, {"id": UUID(int=1), "point": (1, 2), "ratio": math.nan}),
        (Codec(lambda value: JSON.encode(asdict(value)), JSON.decode), Noted(1)),
        (Codec(lambda value: b"%d" % value.number, lambda data: Noted(int(data))), Noted(1, "a")),
        (Codec(JSON.encode, _only_writes), [1]),
        (Codec(str.encode, bytes), "a"),
        (SimpleNamespace(encode=str.encode), "a"),
        (PICKLE, Plain("a", Plain("b"))),
        (PICKLE, [numpy.array([1.0, math.nan]), pandas.NaT, pandas.NA, object()]),
        (PICKLE, pandas.DataFrame({"a": [1, 2]})),
        (of_msgspec(Parcel), Parcel((1, 2))),
        (Codec(struct.Struct("f").pack, lambda data: 0.0, verify=False), 0.1),
    ],
)
def test_a_codec_may_convert_on_purpose_and_values_need_no_equality(codec: Any, value: Any) -> None:
    assert encoded(codec, value) == codec.encode(value)


_TEXTS = st.text(st.sampled_from('1e":\ud83d\ude00'), max_size=3) | st.sampled_from(["null", "1"])
_LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | _TEXTS
_VALUES = st.recursive(
    _LEAVES,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(_LEAVES, inner, max_size=2),
    max_leaves=3,
)


@given(value=_VALUES)
def test_json_refuses_exactly_what_it_would_change(value: Any) -> None:
    try:
        is_kept = json.loads(json.dumps(value, allow_nan=False)) == value
    except ValueError:
        is_kept = False
    if is_kept:
        assert JSON.decode(JSON.encode(value)) == value
    else:
        with pytest.raises(ValueError):  # noqa: PT011  # the text depends on the value
            JSON.encode(value)
