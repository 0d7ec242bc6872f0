"""Classes of events with the features that such classes have, and an instance of each.

This module does not import quorumlog, so that earlier releases can store these events too.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import PurePosixPath
from typing import Annotated, Any, Generic, Literal, NamedTuple, Optional, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    JsonValue,
    PlainSerializer,
    PrivateAttr,
    RootModel,
    SecretBytes,
    SecretStr,
    computed_field,
    model_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict  # pydantic refuses that of `typing` before Python 3.12

T = TypeVar("T")

REPEATED_HOUR = datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


def model(annotation: Any, value: Any, default: Any = ..., **config: Any) -> Any:
    """An instance of a new model whose one field ``x`` has this annotation."""
    settings: Any = config
    return pydantic.create_model("Model", __config__=settings, x=(annotation, default))(x=value)


def data(annotation: Any, value: Any) -> Any:
    """An instance of a new dataclass whose one field ``x`` has this annotation."""
    cls: Any = dataclass(type("Data", (), {"__annotations__": {"x": annotation}}))
    return cls(value)


def of(cls: Any, **values: Any) -> Any:
    """An instance for values by alias, which type checkers do not know."""
    return cls(**values)


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)


class Refunded(Camel):
    amount_cents: int = 0


class Charged(Camel):
    model_config = ConfigDict(extra="forbid", strict=True)
    amount_cents: int
    due_on: date


class ByName(Refunded):
    model_config = ConfigDict(populate_by_name=True)


class WritesAliases(Camel):
    model_config = ConfigDict(serialize_by_alias=True)
    first_refund: Refunded


class TwoAliases(BaseModel):
    model_config = ConfigDict(serialize_by_alias=True)
    amount: int = Field(default=0, validation_alias="in", serialization_alias="out")


class Swapped(BaseModel):
    model_config = ConfigDict(populate_by_name=True)
    source: str = Field(alias="target")
    target: str = Field(alias="source")


class Chained(BaseModel):
    id: int = Field(default=0, alias="number")
    number: int = Field(default=0, alias="count")


class Paths(BaseModel):
    first: str = Field(default="", validation_alias=AliasPath("names", 0))
    last: str = Field(default="", validation_alias=AliasPath("names", -1))
    city: str = Field(default="", validation_alias=AliasChoices(AliasPath("at", "city"), "town"))


class OwnInit(Refunded):
    def __init__(self, **values: Any) -> None:
        super().__init__(**values)


class Wrapped(Refunded):
    @model_validator(mode="wrap")
    @classmethod
    def pass_on(cls, values: Any, handler: Any) -> Any:
        return handler(values)


class OverridesDump(Refunded):
    def model_dump_json(self, **options: Any) -> str:  # type: ignore[override]  # as programs do
        return super().model_dump_json(by_alias=True, **options)

    def model_dump(self, **options: Any) -> Any:  # type: ignore[override]  # as programs do
        return super().model_dump(by_alias=True, **options)


class ChecksNames(ByName):
    @model_validator(mode="before")
    @classmethod
    def check(cls, values: Any) -> Any:
        return {"amount_cents": values["amount_cents"]}


class Refunds(BaseModel):
    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, Refunded]


class Card(Camel):
    pay_kind: Literal["card"] = "card"
    holder: str = Field(default="", alias="cardHolder")


class Bank(Camel):
    pay_kind: Literal["bank"] = "bank"
    holder: str = Field(default="", alias="accountHolder")


class Tree(Camel):
    node_name: str = ""
    sub_trees: list["Tree | Refunded"] = []


class Row(TypedDict):
    row_id: Annotated[int, Field(alias="rowId")]


class Pair(NamedTuple):
    count: int
    refund: Refunded


@pydantic.dataclasses.dataclass(config=ConfigDict(alias_generator=to_camel))
class Shipped:
    parcel_count: int = 0


@pydantic.dataclasses.dataclass
class Delivered:
    shipped: Shipped
    signed_by: str = Field(default="", alias="signedBy")


class Box(BaseModel, Generic[T]):
    item: T


class Total(BaseModel):
    model_config = ConfigDict(extra="forbid")
    net: int

    @computed_field  # type: ignore[prop-decorator]  # mypy does not support decorated properties
    @property
    def gross(self) -> int:
        return self.net * 2


class OpenTotal(Total):
    model_config = ConfigDict(extra="allow")


@dataclass(frozen=True, slots=True)
class Stamped:
    id: UUID = field(default_factory=lambda: uuid4(), init=False)


def _stamped() -> Stamped:
    event = Stamped()
    object.__setattr__(event, "id", UUID(int=7))
    return event


_REFUND = of(Refunded, amountCents=500)
_BANK = of(Bank, accountHolder="Ada")

MISREAD_BY_0_2: dict[str, Any] = {
    "alias with a default": _REFUND,
    "required alias": of(Charged, amountCents=500, dueOn=date(2026, 1, 2)),
    "names inside of aliases": of(WritesAliases, firstRefund=_REFUND),
    "aliases for input and output": TwoAliases.model_validate({"in": 5}),
    "swapped aliases": Swapped.model_validate({"target": "a", "source": "b"}),
    "alias that is another name": of(Chained, number=1, count=2),
    "paths": of(Paths, names=["Ada"], town="London"),
    "own __init__": OwnInit(amountCents=500),
    "wrapping validator": of(Wrapped, amountCents=500),
    "aliases in containers": model(
        dict[str, list[tuple[int, Refunded | None]]], {"amount_cents": [(1, _REFUND), (2, None)]}
    ),
    "names beside aliases": model(tuple[ChecksNames, Refunded], ({"amount_cents": 1}, _REFUND)),
    "aliases in other containers": model(
        tuple[Sequence[Refunded], Mapping[str, Refunded], OrderedDict[str, Refunded], JsonValue],
        ([_REFUND], {"a": _REFUND}, OrderedDict(a=_REFUND), {"amount_cents": [{"a": 1}]}),
    ),
    "aliases in a deque": model(deque[Refunded], deque([_REFUND])),
    "aliases in a union": model(Card | Bank | int, _BANK),
    "aliases in a tagged union": model(
        Annotated[Card | Bank, Field(discriminator="pay_kind")], _BANK
    ),
    "aliases in a union of lists": model(list[int] | list[Refunded], [_REFUND]),
    "aliases in a tree": of(Tree, nodeName="a", subTrees=[of(Tree, nodeName="b"), _REFUND]),
    "aliases in a TypedDict": model(Row, {"rowId": 5}),
    "aliases in a NamedTuple": model(Pair, Pair(1, _REFUND)),
    "aliases in a generic model": Box[Refunded](item=_REFUND),
    "aliases in a root model": RootModel[list[Refunded]]([_REFUND]),
    "aliases of a pydantic dataclass": of(
        Delivered, shipped=of(Shipped, parcelCount=2), signedBy="A"
    ),
    "aliases of a dataclass in a model": model(Shipped, of(Shipped, parcelCount=2)),
    "computed field, extra forbidden": Total(net=2),
    "computed field, extra allowed": of(OpenTotal, net=2, note="a"),
    "Json": model(Json[list[int]], "[1]"),
    "aliases in Json": model(Json[Refunded], '{"amountCents": 500}'),
    "aliases in extra fields": of(Refunds, first=_REFUND),
    "init=False": _stamped(),
}
"""Release 0.2 stored these intact, and read them changed or not at all."""


class Colour(Enum):
    RED = 1
    WHITE = (255, 255, 255)


@dataclass
class Derived:
    net: int
    factor: InitVar[int] = 2
    gross: int = field(init=False)

    def __post_init__(self, factor: int) -> None:
        self.gross = self.net * factor


_REVEALED = PlainSerializer(lambda secret: secret.get_secret_value())

EQUAL: dict[str, Any] = {
    "alias and name": ByName(amount_cents=500),
    "dump by alias": of(OverridesDump, amountCents=500),
    "dict in a union with aliases": model(dict[str, int] | Refunded, {"amount_cents": 1, "b": 2}),
    "revealed secret": model(Annotated[SecretStr, _REVEALED], "abc"),
    "excluded default": model(int, 0, Field(default=0, exclude=True)),
    "bytes as text": model(bytes, b"abc"),
    "bytes in Base64": model(bytes, b"\xff", ser_json_bytes="base64", val_json_bytes="base64"),
    "numbers as keys": model(dict[int, Decimal], {1: Decimal("1.10")}),
    "set": model(set[UUID], {UUID(int=1), UUID(int=2)}),
    "duration and path": model(tuple[timedelta, PurePosixPath], (timedelta(1, 2, 3), "/a")),
    "idempotent validator": model(Annotated[str, AfterValidator(str.lower)], "A"),
    "int in a float": data(float, 5),
    "Optional": data(Optional[time], time(1, 2, tzinfo=UTC)),  # noqa: UP045  # the older spelling
    "derived field": Derived(3),
}
"""These are read back equal, also by release 0.2."""


class Cached(BaseModel):
    net: int
    _seen: UUID = PrivateAttr(default_factory=uuid4)

    @cached_property
    def gross(self) -> int:
        return self.net * 2


class Painted(BaseModel):
    model_config = ConfigDict(use_enum_values=True)
    colour: Colour = Colour.RED


@dataclass(eq=False)
class WithoutEquality:
    x: int


HARMLESS: dict[str, Any] = {
    "private attribute": Cached(net=1),
    "tuple under Any": model(Any, {"point": (1, 2)}),
    "tuple in a list": data(list[int], (1, 2)),
    "list in a tuple": data(tuple[int, ...], [1, 2]),
    "value of an enum": data(Colour, 1),
    "member as the default of a value": Painted(),
    "NaN of Decimal": data(list[Decimal], [Decimal("NaN"), Decimal("sNaN")]),
    "NaN as a constant": model(float, math.nan, ser_json_inf_nan="constants"),
    "repeated hour in a model": model(datetime, REPEATED_HOUR),
    "repeated hour in a dataclass": data(datetime, REPEATED_HOUR),
    "no equality": data(list[WithoutEquality], [WithoutEquality(1)]),
}
"""These lose nothing, although ``==`` says that they are read back different."""


class Animal(BaseModel):
    name: str


class Dog(Animal):
    breed: str


class Entity(BaseModel):
    id: int
    token: SecretStr

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.id == other.id


class Lenient(Enum):
    UNKNOWN = "unknown"

    @classmethod
    def _missing_(cls, value: object) -> "Lenient":
        return cls.UNKNOWN


@dataclass
class InCents:
    amount: int

    def __post_init__(self) -> None:
        self.amount *= 100


@dataclass
class InitInCents:
    amount: int

    def __init__(self, amount: int) -> None:
        self.amount = amount * 100


class _SetsCents:
    def __setattr__(self, name: str, value: int) -> None:
        object.__setattr__(self, name, value * 100)


@dataclass
class SetInCents(_SetsCents):
    amount: int


class _Cents:
    def __get__(self, instance: Any, owner: Any) -> int:
        return 0 if instance is None else int(instance.cents)

    def __set__(self, instance: Any, value: int) -> None:
        instance.cents = value * 100


@dataclass
class DescribedInCents:
    amount: int = _Cents()  # type: ignore[assignment]  # a descriptor as the default


@dataclass
class NeedsMore:
    x: int
    factor: InitVar[int]


def _changed_later() -> Any:
    event = model(int, 1)
    event.x = None
    return event


_ODD_ZONE = timezone(timedelta(minutes=53, seconds=28))

REFUSED: dict[str, tuple[Any, str]] = {
    "SecretStr": (model(SecretStr, "hunter2"), "x: the SecretStr would be read back with another"),
    "SecretBytes": (model(list[SecretBytes], [b"hunter2"]), "x: 0: the SecretBytes"),
    "secret behind __eq__": (Entity(id=1, token=SecretStr("hunter2")), "token: the SecretStr"),
    "excluded": (model(str, "hunter2", Field(default="", exclude=True)), "x: the str"),
    "excluded and required": (model(str, "hunter2", Field(exclude=True)), "x: missing"),
    "subclass": (model(Animal, Dog(name="a", breed="hunter2")), "x: the Dog .* as Animal"),
    "model under Any": (model(Any, Animal(name="hunter2")), "x: the Animal .* as dict"),
    "generic without parameter": (Box(item=UUID(int=1)), "item: the UUID .* as str"),
    "set under Any": (model(Any, {"hunter2"}), "x: the set .* as list"),
    "time under Any": (model(dict[str, Any], {"at": REPEATED_HOUR}), "x: at: the datetime"),
    "numbers as keys under Any": (model(Any, {1: "hunter2"}), "x: .* other keys"),
    "key that is data": (model(Any, {"hunter2@example.org": {1}}), "x: an item: the set"),
    "ambiguous union": (model(str | date, date(2026, 1, 2)), "x: the date|could not"),
    "validator": (model(Annotated[int, AfterValidator(lambda x: x + 1)], 1), "x: the int"),
    "serializer": (model(Annotated[float, PlainSerializer(round)], 1.5), "x: the float"),
    "changed after validation": (_changed_later(), "x: int_type"),
    "bytes that are not text": (model(bytes, b"\xff"), "cannot be encoded"),
    "bytes in Base64 one way": (model(bytes, b"abc", ser_json_bytes="base64"), "x: the bytes"),
    "offset with seconds": (model(datetime, datetime(1890, 1, 1, tzinfo=_ODD_ZONE)), "x: the date"),
    "lone surrogate": (model(Any, "\ud800"), "cannot be encoded"),
    "__post_init__": (InCents(5), "amount: the int would be read back with another value"),
    "__post_init__ inside": (data(list[InCents] | None, [InCents(5)]), "x: 0: amount: the int"),
    "__init__": (InitInCents(5), "amount: the int"),
    "__setattr__": (SetInCents(5), "amount: the int"),
    "descriptor": (DescribedInCents(5), "amount: the int"),
    "InitVar": (NeedsMore(1, 2), "could not be read back: TypeError"),
    "int that is no float": (data(float, 2**53 + 1), "x: the int has more digits"),
    "enum with _missing_": (data(Lenient, "hunter2"), "x: the str .* as Lenient"),
    "enum of tuples": (data(Colour, Colour.WHITE), "could not be read back: x"),
    "set in a dataclass": (data(Any, {1}), "it contains a set"),
}
"""These would be read back changed or not at all, with a pattern for the error."""
