"""Converts the dataclasses of events to the plain data that JSON or MessagePack encode, and back.

The functions for a class are put together once, from the annotations of its fields. Both directions
check the types of simple values. Numbers and times of numpy and pandas count as those of Python.

============================================  ==================================================
annotation                                    plain data
============================================  ==================================================
str, int, float, bool, None, Any, Literal     the same
datetime, date, time, UUID, Decimal           str
timedelta                                     str in ISO 8601 (``durations.py``)
bytes                                         str in Base64
Enum, also in a Literal                       its value
another dataclass                             dict
list, tuple, Sequence                         list
set, frozenset, Set                           sorted list
dict, Mapping                                 dict. A key that is no str becomes its text in JSON
X | None                                      None, or as X
other unions                                  as the member of the value (``unions.py``)
NewType, ``type X = ...``                     as what it stands for
============================================  ==================================================
"""

import base64
import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import (
    Any,
    Final,
    Literal,
    NamedTuple,
    NewType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)
from uuid import UUID

from quorumlog._base.read_back import Misfit, cause_of
from quorumlog._base.scalars import builtin
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import ConfigError
from quorumlog.eventstore.pydantic_input import Convert, input_converter

_SCALARS: Final = (str, int, float, bool, NoneType)


class Converter(NamedTuple):
    """The two functions for one annotation. Both raise an exception if the data does not fit.

    Attributes:
        plain_types: the types that ``to_plain`` returns. ``object`` stands for any.
        is_exact: ``to_plain`` loses nothing of what it accepts. So two values with the same plain
            data are the same, even if ``==`` denies it.
    """

    to_plain: Convert
    from_plain: Convert
    plain_types: tuple[type, ...]
    is_exact: bool = False


def dataclass_converter(cls: type) -> Converter:
    """The converter of a dataclass.

    Fields that the class does not have any more are ignored. Missing fields get their default.

    Raises:
        ConfigError: a field has an unsupported type.
        NameError: an annotation names a class that is not defined yet.
    """
    return _of_dataclass(cls, {})


def _of_dataclass(cls: type, known: dict[type, Converter]) -> Converter:
    """Build the converter of ``cls``. ``known`` has the classes that were begun so far."""
    if cls in known:
        # It contains itself. Its functions are complete before they are called.
        return Converter(
            lambda value: known[cls].to_plain(value), lambda v: known[cls].from_plain(v), (dict,)
        )
    known[cls] = Converter(_same, _same, (dict,))  # a placeholder, which ends the recursion
    hints = get_type_hints(cls)
    parts = [
        (each, _of(hints[each.name], f"{cls.__name__}.{each.name}", known)) for each in fields(cls)
    ]
    # Readers give the arguments of the constructor. Setters fill the fields with `init=False`.
    writers = [(each.name, part.to_plain) for each, part in parts]
    readers = [
        (each.name, part.from_plain, each.default is MISSING and each.default_factory is MISSING)
        for each, part in parts
        if each.init
    ]
    setters = [(each.name, part.from_plain) for each, part in parts if not each.init]
    is_of_pydantic = "__pydantic_core_schema__" in vars(cls)
    with_aliases = input_converter(cls, has_names=True) if is_of_pydantic else None

    def to_plain(value: Any) -> dict[str, Any]:
        if type(value) is not cls:
            raise Misfit(f"not a {cls.__name__}")
        plain = {}
        name = ""
        try:
            for name, convert in writers:
                plain[name] = convert(getattr(value, name))
        except Exception as error:
            reraise_interruption(error)
            raise Misfit(f"{name}: {cause_of(error)}") from error
        return plain

    def from_plain(plain: Any) -> Any:
        if type(plain) is not dict:
            raise Misfit("not a dict")
        arguments = {}
        name = ""
        try:
            for name, convert, is_required in readers:
                if name in plain:
                    arguments[name] = convert(plain[name])
                elif is_required:
                    raise Misfit("missing")
        except Exception as error:
            reraise_interruption(error)
            raise Misfit(f"{name}: {cause_of(error)}") from error
        instance = cls(**(with_aliases(arguments) if with_aliases else arguments))
        for name, convert in setters:
            # If the field is new, or has another type now, it keeps the value that the class sets.
            with suppress(KeyError, TypeError, ValueError, ArithmeticError):
                object.__setattr__(instance, name, convert(plain[name]))
        return instance

    is_exact = all(part.is_exact for _, part in parts)
    known[cls] = Converter(to_plain, from_plain, (dict,), is_exact)
    return known[cls]


def _same(value: Any) -> Any:
    return value


def _checked(cls: type) -> Convert:
    """Return a function that accepts only values of exactly ``cls``, or their twins of numpy."""

    def check(value: Any) -> Any:
        if type(value) is cls:
            return value
        value = builtin(value)
        if type(value) is cls:
            return value
        raise Misfit(f"not {cls.__name__}")

    return check


def _to_text(cls: type, convert: Convert) -> Convert:
    def to_text(value: Any) -> str:
        # Not a subclass: a datetime is a date too.
        if type(value) is not cls:
            value = builtin(value)
            if type(value) is not cls:
                raise Misfit(f"not {cls.__name__}")
        return str(convert(value))

    return to_text


def _float(value: Any) -> float:
    if type(value) not in (float, int):
        value = builtin(value)
        if type(value) not in (float, int):
            raise Misfit("not float")
    return float(value)


def _exact_float(value: Any) -> float:
    """As :func:`_float`, but refuse an int that the conversion would round."""
    if type(value) is float:
        return value
    number = _float(value)
    value = builtin(value)
    if type(value) is int and number != value:
        raise Misfit("the int has more digits than a float")
    return number


def _datetime_text(value: Any) -> str:
    if type(value) is datetime:
        return value.isoformat()
    value = builtin(value)
    if type(value) is datetime:
        return value.isoformat()
    if not isinstance(value, datetime):
        raise Misfit("not datetime")
    # A subclass, such as the Timestamp of pandas, which may have nanoseconds or be NaT.
    text = datetime.isoformat(value)
    if value.replace(tzinfo=None) != datetime.fromisoformat(text).replace(tzinfo=None):
        raise Misfit("not a time in whole microseconds")
    return text


_SIMPLE: Final[dict[Any, Converter]] = {
    Any: Converter(_same, _same, (object,)),
    object: Converter(_same, _same, (object,)),
    float: Converter(_exact_float, _float, (float,), True),
    **{
        each: Converter(_checked(each), _checked(each), (each,), True)
        for each in (str, int, bool, NoneType)
    },
    **{
        each: Converter(_to_text(each, each.isoformat), each.fromisoformat, (str,), True)
        for each in (date, time)
    },
    datetime: Converter(_datetime_text, datetime.fromisoformat, (str,), True),
    UUID: Converter(_to_text(UUID, str), UUID, (str,), True),
    Decimal: Converter(_to_text(Decimal, str), Decimal, (str,), True),
    bytes: Converter(
        _to_text(bytes, lambda value: base64.b64encode(value).decode()),
        lambda plain: base64.b64decode(plain, validate=True),
        (str,),
        True,
    ),
}


def _of(hint: Any, where: str, known: dict[type, Converter]) -> Converter:
    """The converter for an annotation. ``where`` names the field, for errors."""
    hint = _meaning_of(hint)
    if hint in _SIMPLE:
        return _SIMPLE[hint]
    if hint is timedelta:
        # Imported here, as `unions` is, because most classes do not need it.
        from quorumlog.eventstore.durations import duration_text, parse_duration

        return Converter(duration_text, parse_duration, (str,), True)
    if isinstance(hint, type) and get_origin(hint) is None:
        if is_dataclass(hint):
            return _of_dataclass(hint, known)
        if issubclass(hint, Enum):
            return _of_enum(hint)
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    if origin is Literal:
        return _of_literal(arguments)
    if origin in (Union, UnionType):
        return _of_union(arguments, where, known)
    if origin in (set, frozenset, AbstractSet):
        item = _of(arguments[0] if arguments else Any, where, known)
        return _set(set if origin is set else frozenset, item)
    if origin in (list, Sequence):
        return _sequence(list, _of(arguments[0] if arguments else Any, where, known))
    if origin is tuple and len(arguments) == 2 and arguments[1] is Ellipsis:
        return _sequence(tuple, _of(arguments[0], where, known))
    if origin is tuple and arguments:
        return _fixed_tuple([_of(each, where, known) for each in arguments])
    if origin in (dict, Mapping):
        key_hint, value_hint = arguments or (str, Any)
        if key_hint in (str, Any):
            return _mapping(_of(value_hint, where, known))
        key = _of(key_hint, where, known)
        if all(each in _SCALARS for each in key.plain_types):
            return _mapping_with_keys(key, _of(value_hint, where, known))
    raise ConfigError(
        f"{where} has the type {hint}, which dataclasses of events cannot have: use another "
        "type, or a pydantic model"
    )


def _meaning_of(hint: Any) -> Any:
    """What a ``NewType`` or an alias stands for. An alias that contains itself stays as it is."""
    if isinstance(hint, NewType):
        return _meaning_of(hint.__supertype__)
    if _is_alias(hint) and not _is_endless(hint, ()):
        return _meaning_of(_value_of(hint))
    return hint


def _is_alias(hint: Any) -> bool:
    # By name, because Python 3.11 has the class only in `typing_extensions`.
    return type(hint).__name__ == "TypeAliasType"


def _value_of(alias: Any) -> Any:
    """The value as a field would have it: without ``Annotated``, and with no names in quotes."""
    holder = type("Field", (), {"__annotations__": {"value": alias.__value__}})
    scope = getattr(sys.modules.get(alias.__module__), "__dict__", {})
    return get_type_hints(holder, scope, {})["value"]


def _is_endless(hint: Any, outer_aliases: tuple[Any, ...]) -> bool:
    if _is_alias(hint):
        return hint in outer_aliases or _is_endless(_value_of(hint), (*outer_aliases, hint))
    return any(_is_endless(each, outer_aliases) for each in get_args(hint))


def _of_enum(cls: type[Enum]) -> Converter:
    values = [each.value for each in cls.__members__.values()]
    # With `_missing_`, a class finds members for other values than its own.
    has_hook = any("_missing_" in vars(base) for base in cls.__mro__ if base is not Enum)
    is_exact = not has_hook and _are_plain(values)
    return Converter(lambda value: cls(value).value, cls, _types_of(values), is_exact)


def _of_union(hints: Sequence[Any], where: str, known: dict[type, Converter]) -> Converter:
    if len(hints) == 2 and NoneType in hints:
        return _optional(_of(next(each for each in hints if each is not NoneType), where, known))
    from quorumlog.eventstore.unions import Member, UnionConverter

    parts = {hint: _of(hint, where, known) for hint in _members_of(hints)}
    union = UnionConverter(
        [Member(hint, it.to_plain, it.from_plain, it.plain_types) for hint, it in parts.items()]
    )
    plain_types = tuple(each for part in parts.values() for each in part.plain_types)
    is_exact = all(part.is_exact for part in parts.values())
    return Converter(union.to_plain, union.from_plain, plain_types, is_exact)


def _members_of(hints: Sequence[Any]) -> Iterator[Any]:
    """The members of a union, also those of the unions that they stand for."""
    for hint in map(_meaning_of, hints):
        if get_origin(hint) in (Union, UnionType):
            yield from _members_of(get_args(hint))
        else:
            yield hint


def _types_of(values: Iterable[Any]) -> tuple[type, ...]:
    return tuple({*map(type, values)})


def _are_plain(values: Iterable[Any]) -> bool:
    return all(type(each) in (str, int, bool, NoneType) for each in values)


def _of_literal(values: tuple[Any, ...]) -> Converter:
    members = [each for each in values if isinstance(each, Enum)]
    others = [each for each in values if not isinstance(each, Enum)]

    def to_plain(value: Any) -> Any:
        if value not in values:
            raise Misfit(f"not one of {values}")
        return value.value if isinstance(value, Enum) else value

    def from_plain(plain: Any) -> Any:
        if plain in others:
            return plain
        for member in members:
            if plain in (member.value, member):
                return member
        raise Misfit(f"not one of {values}")

    return Converter(to_plain, from_plain, _types_of(map(to_plain, values)), _are_plain(values))


def _optional(part: Converter) -> Converter:
    return Converter(
        lambda value: None if value is None else part.to_plain(value),
        lambda plain: None if plain is None else part.from_plain(plain),
        (*part.plain_types, NoneType),
        part.is_exact,
    )


def _sequence(cls: type, part: Converter) -> Converter:
    return Converter(
        lambda value: [part.to_plain(each) for each in _items(value)],
        lambda plain: cls([part.from_plain(each) for each in _items(plain)]),
        (list,),
        part.is_exact,
    )


def _fixed_tuple(parts: Sequence[Converter]) -> Converter:
    return Converter(
        lambda value: [
            part.to_plain(each) for part, each in zip(parts, _items(value), strict=True)
        ],
        lambda plain: tuple(
            part.from_plain(each) for part, each in zip(parts, _items(plain), strict=True)
        ),
        (list,),
        all(part.is_exact for part in parts),
    )


def _items(value: Any) -> Sequence[Any]:
    # Not a str, which has items too.
    if isinstance(value, list | tuple):
        return value
    raise Misfit("not a list or tuple")


def _set(cls: type, part: Converter) -> Converter:
    def from_plain(plain: Any) -> Any:
        items = [part.from_plain(each) for each in _items(plain)]
        try:
            return cls(items)
        except TypeError as error:
            raise Misfit("its items are not hashable when they are read") from error

    def to_plain(value: Any) -> list[Any]:
        if not isinstance(value, AbstractSet):
            raise Misfit("not a set")
        # The order of a set differs between processes.
        plain = sorted(map(part.to_plain, value), key=_sort_key)
        if len(from_plain(plain)) != len(value):
            raise Misfit("two items would be read back as one")
        return plain

    return Converter(to_plain, from_plain, (list,), part.is_exact)


def _sort_key(plain: Any) -> tuple[Any, ...]:
    """Order any plain data: first by its type, and then by its value."""
    name = type(plain).__name__
    if type(plain) in (list, tuple):
        return name, [*map(_sort_key, plain)]
    if type(plain) is dict:
        return name, [*map(_sort_key, plain.items())]
    if type(plain) is float and plain != plain:
        return ("nan",)
    return name, plain if type(plain) in (str, int, float) else repr(plain)


def _mapping(part: Converter) -> Converter:
    check_key = _checked(str)
    return Converter(
        lambda value: {check_key(name): part.to_plain(each) for name, each in value.items()},
        lambda plain: {name: part.from_plain(each) for name, each in plain.items()},
        (dict,),
        part.is_exact,
    )


def _mapping_with_keys(key: Converter, part: Converter) -> Converter:
    """As :func:`_mapping`, for keys of other types than str, which JSON does not have."""

    def name_of(value: Any) -> str:
        plain = key.to_plain(value)
        name = plain if type(plain) is str else json.dumps(plain)
        if type(_plain_key(name, key.plain_types)) is not type(plain):
            raise Misfit("a key would be read back with another type")
        return name

    def key_of(name: Any) -> Any:
        return key.from_plain(_plain_key(name, key.plain_types))

    def to_plain(value: Any) -> dict[str, Any]:
        plain = {name_of(each): part.to_plain(item) for each, item in value.items()}
        if len({*map(key_of, plain)}) != len(value):
            raise Misfit("two keys would be read back as one")
        return plain

    return Converter(
        to_plain,
        lambda plain: {key_of(name): part.from_plain(each) for name, each in plain.items()},
        (dict,),
        key.is_exact and part.is_exact,
    )


def _plain_key(name: Any, plain_types: tuple[type, ...]) -> Any:
    """Return the number, bool or None that the key ``name`` stands for, or else ``name``."""
    # The function of an upgrade, or MessagePack from another writer, may have the number itself.
    if type(name) is not str or all(each is str for each in plain_types):
        return name
    try:
        plain = json.loads(name)
    except ValueError:
        return name
    if str not in plain_types:
        return plain
    is_other = type(plain) is not str and type(plain) in plain_types and json.dumps(plain) == name
    return plain if is_other else name
