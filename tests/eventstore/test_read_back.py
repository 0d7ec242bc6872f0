"""An event that is accepted is read back with the same values."""

import json
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from google.protobuf.struct_pb2 import Value
from hypothesis import given
from hypothesis import strategies as st

from quorumlog import Codec, ConfigError, InvalidArgument
from quorumlog.eventstore import EventTypes, NewEvent
from support import event_classes as classes
from support.event_classes import EQUAL, HARMLESS, MISREAD_BY_0_2, REFUSED, data, model

OWN: Codec[Any] = Codec(lambda plain: json.dumps(plain).encode(), json.loads)
CODECS = ["json", "msgpack", "own"]
pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")


def types_for(event: Any, codec: str = "json") -> EventTypes:
    types = EventTypes(codec=codec, codecs={"own": OWN})
    types.add(type(event), "event")
    return types


def stored(event: Any, codec: str = "json") -> Any:
    types = types_for(event, codec)
    return types._decode(types._encode(None, event))


def stored_plain(plain: Any, codec: str) -> Any:
    types = EventTypes(codec=codec, codecs={"own": OWN})
    return types._decode(types._encode("event", plain))


@pytest.mark.parametrize("name", [*MISREAD_BY_0_2, *EQUAL])
def test_an_event_is_read_back_equal(name: str) -> None:
    event = (MISREAD_BY_0_2 | EQUAL)[name]
    assert [stored(event, codec) for codec in CODECS] == [event] * len(CODECS)


@pytest.mark.parametrize("name", HARMLESS)
@pytest.mark.filterwarnings("ignore:.*will not equal the appended one")
def test_an_event_that_loses_nothing_is_accepted(name: str) -> None:
    event = HARMLESS[name]
    for codec in CODECS:
        types = types_for(event, codec)
        written = types._encode(None, event)
        read = types._decode(written)
        assert read is not event
        assert types._encode(None, read) == written


@pytest.mark.parametrize("name", REFUSED)
def test_an_event_that_would_change_is_refused_with_its_field_and_without_its_data(
    name: str,
) -> None:
    event, message = REFUSED[name]
    with pytest.raises(InvalidArgument, match=message) as caught:
        stored(event)
    assert "hunter2" not in str(caught.value)
    for codec in ("msgpack", "own"):
        with suppress(InvalidArgument):
            assert stored(event, codec) == event


@pytest.mark.parametrize("annotation", [float, float | None, Any])
@pytest.mark.parametrize("number", [math.inf, -math.inf, math.nan])
def test_infinity_and_nan_are_refused_in_json(annotation: Any, number: float) -> None:
    for event in (model(annotation, number), data(annotation, number)):
        with pytest.raises(InvalidArgument):
            stored(event)
    assert repr(stored(data(annotation, number), "msgpack").x) == repr(number)


def test_a_refused_event_appends_nothing(open_store: Callable[..., Any]) -> None:
    refund, (secret, _) = MISREAD_BY_0_2["alias with a default"], REFUSED["SecretStr"]
    types = types_for(refund)
    types.add(type(secret), "secret")
    store = open_store(types=types)
    with pytest.raises(InvalidArgument, match="'secret' cannot be stored as it is: x: "):
        store.append("a", refund, secret)
    store.append("a", refund)
    assert [each.data.amount_cents for each in store.load("a")] == [500]


@pytest.mark.parametrize(
    ("cls", "plain"),
    [
        (classes.Refunded, {"amountCents": 500}),
        (classes.Chained, {"number": 1, "count": 2}),
        (classes.Paths, {"names": ["Ada", "Lovelace"], "town": "London"}),
        (classes.Tree, {"nodeName": "a", "subTrees": [{"amountCents": 500}]}),
    ],
)
def test_data_with_aliases_from_other_writers_and_upgrades_is_read(cls: Any, plain: Any) -> None:
    written = EventTypes()._encode("event", plain)
    expected = cls.model_validate(plain)
    assert types_for(expected)._decode(written) == expected
    types = EventTypes()
    types.add(cls, "event", version=2)
    types.upgrade("event", 1)(lambda old: old)
    assert types._decode(written) == expected


def test_an_upgrade_gets_and_may_return_the_names_of_fields() -> None:
    refund = MISREAD_BY_0_2["alias with a default"]
    types = EventTypes()
    types.add(classes.Refunded, "event", version=2)
    types.upgrade("event", 1)(lambda old: {"amount_cents": old["amount_cents"] * 2})
    assert types._decode(types_for(refund)._encode(None, refund)).amount_cents == 1000


@pytest.mark.parametrize("plain", [{"net": 3}, {"net": 3, "gross": "of an older type"}])
def test_a_field_without_init_that_is_new_or_changed_is_set_by_its_class(plain: Any) -> None:
    assert types_for(classes.Derived(3))._decode(EventTypes()._encode("event", plain)).gross == 6


class Early(classes.Camel):
    later_one: "Later"


EARLY_TYPES = EventTypes()
EARLY_TYPES.add(Early, "event")


class Later(classes.Camel):
    item_count: int = 0


def test_a_model_may_be_registered_before_the_classes_of_its_fields_exist() -> None:
    written = EventTypes()._encode("event", {"later_one": {"item_count": 2}})
    assert EARLY_TYPES._decode(written).later_one.item_count == 2


def test_a_protobuf_message_that_is_too_deep_to_be_parsed_is_refused() -> None:
    assert math.isnan(stored(Value(number_value=math.nan)).number_value)
    inner = message = Value()
    for _ in range(80):
        inner = inner.list_value.values.add()
    with pytest.raises(InvalidArgument):
        stored(message)


def test_classes_of_other_libraries_are_refused_when_they_are_registered() -> None:
    class Point(NamedTuple):
        x: int

    class Row(TypedDict):
        x: int

    for cls in (Point, Row, attrs.make_class("A", ["x"]), msgspec.defstruct("S", ["x"])):
        with pytest.raises(ConfigError, match="must be a dataclass"):
            EventTypes().add(cls, "event")


@pytest.mark.parametrize("annotation", [pydantic.FutureDate, list[pydantic.FutureDatetime]])
def test_a_class_whose_events_expire_is_refused_when_it_is_registered(annotation: Any) -> None:
    with pytest.raises(ConfigError, match="use date or datetime"):
        EventTypes().add(pydantic.create_model("Model", x=(annotation, ...)), "event")


@pytest.mark.filterwarnings("error", "ignore:.*will not equal the appended one")
@pytest.mark.parametrize("value", [1, (1, 2)])
def test_the_check_does_not_warn_of_deprecated_fields(value: Any) -> None:
    event = model(Any, value, pydantic.Field(deprecated="use another field"))
    assert types_for(event)._encode(None, event).value


def test_a_codec_that_is_meant_to_lose_something_is_not_verified() -> None:
    as_text: Codec[Any] = Codec(lambda plain: json.dumps(plain, default=str).encode(), json.loads)
    event = NewEvent({"id": UUID(int=1)}, "event")
    with pytest.raises(InvalidArgument, match="id: the UUID would be read back as str"):
        EventTypes(codecs={"json": as_text})._encode(event.type, event.data)
    types = EventTypes(codecs={"json": replace(as_text, verify=False)})
    assert types._decode(types._encode(event.type, event.data)) == {"id": str(UUID(int=1))}


def test_keys_that_are_numbers_are_refused_in_json_and_kept_in_msgpack() -> None:
    with pytest.raises(InvalidArgument, match="counts: keys in JSON must be str, not int"):
        stored_plain({"counts": {1: 2}}, "json")
    assert stored_plain({"counts": {1: 2}}, "msgpack") == {"counts": {1: 2}}


_TEXTS = st.text(st.sampled_from('a1":\\\0é\ud83d\ude00\U0001f600'), max_size=4)
_LEAVES: dict[Any, st.SearchStrategy[Any]] = {
    str: _TEXTS,
    int: st.integers() | st.integers(-(2**70), 2**70),
    float: st.floats(allow_nan=False),
    bool: st.booleans(),
    bytes: st.binary(max_size=3),
    Decimal: st.decimals(allow_nan=False),
    UUID: st.uuids(),
    date: st.dates(),
    time: st.times(),
    datetime: st.datetimes(timezones=st.sampled_from([None, UTC])),
    timedelta: st.timedeltas(),
}
_KEYS = _TEXTS | st.integers(-2, 2) | st.sampled_from([None, True, False, 0.5, 1e30, b"a"])
_ANYTHING = st.recursive(
    st.one_of(st.none(), *_LEAVES.values(), st.frozensets(st.integers(), max_size=1)),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(_KEYS, inner, max_size=2),
    max_leaves=3,
)


@st.composite
def _typed(draw: st.DrawFn, depth: int = 2) -> tuple[Any, Any]:
    """An annotation, and a value for it."""
    shapes = ["leaf", "any", "list", "dict", "union", "optional"] if depth else ["leaf"]
    shape = draw(st.sampled_from(shapes))
    leaf = draw(st.sampled_from(list(_LEAVES)))
    if shape == "leaf":
        return leaf, draw(_LEAVES[leaf])
    if shape == "any":
        return Any, draw(_ANYTHING)
    annotation, value = draw(_typed(depth - 1))
    if shape == "list":
        return list[annotation], [value]  # type: ignore[valid-type]  # made at run time
    if shape == "dict":
        return dict[leaf, annotation], {draw(_LEAVES[leaf]): value}  # type: ignore[valid-type]
    return (leaf | annotation if shape == "union" else annotation | None), value


@pytest.mark.long
@given(plain=_ANYTHING)
def test_generated_plain_data_is_read_back_equal_or_refused(plain: Any) -> None:
    for codec in CODECS:
        with suppress(InvalidArgument):
            assert stored_plain(plain, codec) == plain


@pytest.mark.long
@given(typed=_typed(), make=st.sampled_from([model, data]))
def test_generated_classes_are_read_back_equal_or_refused(typed: Any, make: Any) -> None:
    for codec in CODECS:
        with suppress(InvalidArgument, ConfigError, pydantic.ValidationError):
            event = make(*typed)
            assert stored(event, codec) == event


@pytest.mark.long
@given(
    aliases=st.lists(st.sampled_from("abcxy"), min_size=3, max_size=3, unique=True),
    config=st.fixed_dictionaries(
        {
            "populate_by_name": st.booleans(),
            "serialize_by_alias": st.booleans(),
            "extra": st.sampled_from(["ignore", "forbid", "allow"]),
        }
    ),
)
def test_aliases_that_collide_with_names_in_any_way_are_read_back(
    aliases: list[str], config: Any
) -> None:
    fields: Any = {
        name: (int, pydantic.Field(default=0, alias=alias))
        for name, alias in zip("abc", aliases, strict=True)
    }
    cls = pydantic.create_model("Model", __config__=config, **fields)
    event = cls(**{alias: number for number, alias in enumerate(aliases, 1)})
    assert dict(stored(event)) == {"a": 1, "b": 2, "c": 3}


def test_a_value_that_equals_no_copy_of_itself_is_accepted() -> None:
    (read,) = stored(data(set[float], {float("nan")}), "msgpack").x
    assert read != read


@pytest.mark.parametrize(
    ("event", "difference"),
    [
        (data(Sequence[int], (1, 2)), "x: the tuple is read back as a list"),
        (model(Sequence[int], (1, 2)), "x: the tuple is read back as a list"),
        (data(dict[str, Sequence[int]], {"a": ()}), "x: a: the tuple is read back as a list"),
        (data(tuple[int, ...], [1, 2]), "x: the list is read back as a tuple"),
    ],
)
def test_the_first_append_warns_of_a_sequence_that_returns_unequal(event, difference) -> None:
    types = types_for(event)
    with pytest.warns(RuntimeWarning, match=difference) as caught:
        assert types._encode(None, event) == types._encode(None, event)
    assert len(caught) == 1
