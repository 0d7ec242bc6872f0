"""Converts the dataclasses of events to the plain data that JSON or MessagePack encode, and back.

The functions for a class are put together once, from the annotations of its fields. Both directions
check the types of simple values. Numbers and times of numpy and pandas count as those of Python.

============================================  ==================================================
annotation                                    plain data
============================================  ==================================================
str, int, float, bool, None, Any, Literal     the same
datetime, date, time, UUID, Decimal           str
bytes                                         str in Base64
Enum                                          its value
another dataclass                             dict
list, tuple, Sequence                         list
dict, Mapping with keys of type str           dict
X | None                                      None, or as X
============================================  ==================================================
"""

import base64
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from types import FunctionType, MemberDescriptorType, NoneType, UnionType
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

from quorumlog.errors import ConfigError
from quorumlog.eventstore.pydantic_input import Convert, input_converter
from quorumlog.read_back import Misfit, cause_of
from quorumlog.scalars import builtin
from quorumlog.signal_handlers import reraise_interruption


class Converter(NamedTuple):
    """The two functions for one annotation. Both raise an exception if the data does not fit.

    Attributes:
        is_exact: whatever ``to_plain`` accepts is read back the same from JSON and MessagePack, so
            that an append need not try it.
    """

    to_plain: Convert
    from_plain: Convert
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
            lambda value: known[cls].to_plain(value), lambda v: known[cls].from_plain(v)
        )
    known[cls] = Converter(_same, _same)  # a placeholder, which ends the recursion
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

    is_exact = _only_stores_fields(cls) and all(part.is_exact for _, part in parts)
    known[cls] = Converter(to_plain, from_plain, is_exact)
    return known[cls]


def _only_stores_fields(cls: type) -> bool:
    """Whether an instance is made of its fields, without any code of the program.

    Such code, like a ``__post_init__``, could change a value each time that it is read back.
    """
    names = [each.name for each in fields(cls) if each.init]
    code = getattr(vars(cls).get("__init__"), "__code__", None)
    if code is None or sorted(code.co_varnames[1:]) != sorted(names) or type(cls) is not type:
        return False
    hooks = ("__init__", "__post_init__", "__new__", "__setattr__", "__getattribute__", *names)
    members = [vars(base).get(name) for base in cls.__mro__[:-1] for name in hooks]
    return len(names) == len(fields(cls)) and not any(map(_is_code_of_program, members))


def _is_code_of_program(member: object) -> bool:
    if isinstance(member, FunctionType):
        # The module dataclasses compiles its methods from a string, inside of this function.
        return not member.__code__.co_qualname.startswith("__create_fn__.")
    return hasattr(member, "__get__") and not isinstance(member, MemberDescriptorType)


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
    Any: Converter(_same, _same),
    object: Converter(_same, _same),
    float: Converter(_exact_float, _float, True),
    **{
        each: Converter(_checked(each), _checked(each), True) for each in (str, int, bool, NoneType)
    },
    **{
        each: Converter(_to_text(each, each.isoformat), each.fromisoformat, True)
        for each in (date, time)
    },
    datetime: Converter(_datetime_text, datetime.fromisoformat, True),
    UUID: Converter(_to_text(UUID, str), UUID, True),
    Decimal: Converter(_to_text(Decimal, str), Decimal, True),
    bytes: Converter(
        _to_text(bytes, lambda value: base64.b64encode(value).decode()),
        lambda plain: base64.b64decode(plain, validate=True),
        True,
    ),
}


def _of(hint: Any, where: str, known: dict[type, Converter]) -> Converter:
    """The converter for an annotation. ``where`` names the field, for errors."""
    if hint in _SIMPLE:
        return _SIMPLE[hint]
    if isinstance(hint, NewType):
        return _of(hint.__supertype__, where, known)
    if isinstance(hint, type) and get_origin(hint) is None:
        if is_dataclass(hint):
            return _of_dataclass(hint, known)
        if issubclass(hint, Enum):
            # With `_missing_`, a class finds members for other values than its own.
            has_hook = any("_missing_" in vars(base) for base in hint.__mro__ if base is not Enum)
            is_exact = not has_hook and _are_plain(each.value for each in hint)
            return Converter(lambda value: hint(value).value, hint, is_exact)
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    if origin is Literal:
        return Converter(_one_of(arguments), _one_of(arguments), _are_plain(arguments))
    if origin in (Union, UnionType) and len(arguments) == 2 and NoneType in arguments:
        return _optional(
            _of(next(each for each in arguments if each is not NoneType), where, known)
        )
    if origin in (list, Sequence):
        return _sequence(list, _of(arguments[0] if arguments else Any, where, known))
    if origin is tuple and len(arguments) == 2 and arguments[1] is Ellipsis:
        return _sequence(tuple, _of(arguments[0], where, known))
    if origin is tuple and arguments:
        return _fixed_tuple([_of(each, where, known) for each in arguments])
    if origin in (dict, Mapping) and (not arguments or arguments[0] is str):
        return _mapping(_of(arguments[1] if arguments else Any, where, known))
    raise ConfigError(
        f"{where} has the type {hint}, which dataclasses of events cannot have: use another "
        "type, or a pydantic model"
    )


def _are_plain(values: Iterable[Any]) -> bool:
    return all(type(each) in (str, int, bool, NoneType) for each in values)


def _one_of(values: tuple[Any, ...]) -> Convert:
    def check(value: Any) -> Any:
        if value in values:
            return value
        raise Misfit(f"not one of {values}")

    return check


def _optional(part: Converter) -> Converter:
    return Converter(
        lambda value: None if value is None else part.to_plain(value),
        lambda plain: None if plain is None else part.from_plain(plain),
        part.is_exact,
    )


def _sequence(cls: type, part: Converter) -> Converter:
    return Converter(
        lambda value: [part.to_plain(each) for each in _items(value)],
        lambda plain: cls([part.from_plain(each) for each in _items(plain)]),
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
        all(part.is_exact for part in parts),
    )


def _items(value: Any) -> Sequence[Any]:
    # Not a str, which has items too.
    if isinstance(value, list | tuple):
        return value
    raise Misfit("not a list or tuple")


def _mapping(part: Converter) -> Converter:
    check_key = _checked(str)
    return Converter(
        lambda value: {check_key(name): part.to_plain(each) for name, each in value.items()},
        lambda plain: {name: part.from_plain(each) for name, each in plain.items()},
        part.is_exact,
    )
