"""Checks that the bytes of a value are decoded as that value, before they are stored.

A record cannot be changed later, so a value that its codec distorts would be lost for good. Codecs
with ``verify``, and event stores, therefore decode each new value once, and compare the result.

Values are the same if ``==`` says so. Where it does not, these differences lose nothing:

- a tuple and a list with the same items, because JSON and MessagePack have only one of them;
- NaN and NaN;
- times with the same instant and offset, which ``==`` denies in the hour that a zone repeats;
- the value of an enum and its member;
- instances of one class with the same fields. Private attributes, and fields that are declared
  not to be compared, do not count.

Texts of errors name the field, and contain no data.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

from quorumlog._base.scalars import builtin
from quorumlog._base.signal_handlers import reraise_interruption

_PLAIN: Final = (str, int, float, type(None), dict, list, tuple)
_UNSET: Final = object()


class Misfit(TypeError, ValueError):
    """The data does not fit its class or codec. The text names the field, and has no data in it.

    Programs that call ``JSON.encode`` catch the errors of the module ``json``, which are its bases.
    """


def cause_of(error: Exception) -> str:
    """A text for an error of a codec. The text of other errors than Misfit may contain the data."""
    if isinstance(error, Misfit):
        return str(error)
    if type(error).__module__.startswith("pydantic") and hasattr(error, "errors"):
        first = error.errors()[0]
        return ": ".join([*map(field_name, first["loc"]), first["type"]])
    return type(error).__name__


def field_name(key: object) -> str:
    """The text for a key or an index in an error. Keys that do not look like names may be data."""
    is_name = isinstance(key, str) and key.isidentifier() and len(key) <= 64
    return str(key) if is_name or (type(key) is int and 0 <= key < 1000) else "an item"


def check_read_back(
    value: Any, data: bytes, decode: Callable[[bytes], Any], *, may_convert: bool = False
) -> Any:
    """Return ``decode(data)``. Raise Misfit unless that is the same as ``value``.

    Args:
        may_convert: the codec may be meant to work in one direction only, or to return another
            type: for the value, or for objects in its lists and dicts, such as text for a UUID.
            A number that becomes a float must keep its value all the same.
    """
    try:
        read = decode(data)
    except Exception as error:
        reraise_interruption(error)
        if may_convert and isinstance(error, NotImplementedError):
            return None
        raise Misfit(f"it could not be read back: {cause_of(error)}") from error
    if may_convert and not isinstance(value, type(read)):
        _check_not_rounded(value, read)
        return read
    if not _has_equal_fields(value, read):
        # Objects may refer to each other, with no difference on the way.
        with suppress(RecursionError):
            _compare(value, read, may_convert)
    return read


def unequal_sequence(written: Any, read: Any) -> str | None:
    """Describe a tuple that is read as a list, or the reverse, in values that are the same."""
    if _is_equal(written, read):
        return None
    parts: Iterable[tuple[object, Any, Any]] = ()
    if isinstance(written, list | tuple) and isinstance(read, list | tuple):
        if isinstance(written, list) != isinstance(read, list):
            return f"the {type(written).__name__} is read back as a {type(read).__name__}"
        parts = zip(range(len(read)), written, read, strict=False)
    elif isinstance(written, Mapping) and isinstance(read, Mapping):
        parts = ((key, each, read.get(key)) for key, each in written.items())
    elif names := _names_of_fields(type(written)):
        parts = ((name, _field(written, name), _field(read, name)) for name in names)
    for key, written_part, read_part in parts:
        if difference := unequal_sequence(written_part, read_part):
            return f"{field_name(key)}: {difference}"
    return None


def _has_equal_fields(written: Any, read: Any) -> bool:
    """Return True if the values are certainly the same. This is the quick check for usual values.

    It compares the fields, because the ``==`` of the class may compare only some, such as an id.
    """
    cls: type = type(written)
    get = _getter_of_fields(cls)
    if get is None:
        return _is_equal(written, read)
    try:
        return cls is type(read) and _is_equal(get(written), get(read))
    except AttributeError:
        return False


def _is_equal(written: Any, read: Any) -> bool:
    try:
        return written is read or (written == read) is True
    except Exception as error:
        reraise_interruption(error)
        # Arrays, signalling NaNs and fields that are not set raise. `_compare` decides.
        return False


def _compare(written: Any, read: Any, may_convert: bool) -> None:
    """Raise Misfit for the first difference that loses something."""
    names = _fields_of(written) if _is_same_class(written, read) else None
    if names is not None:
        _compare_parts(((name, _field(written, name), _field(read, name)) for name in names), False)
    elif isinstance(written, list | tuple) and isinstance(read, list | tuple):
        if len(written) != len(read):
            raise Misfit("it would be read back with another length")
        _compare_parts(zip(range(len(read)), written, read, strict=True), may_convert)
    elif isinstance(written, Mapping) and isinstance(read, Mapping):
        _compare_mappings(written, read, may_convert)
    elif type(written) is type(read) and hasattr(written, "tolist"):  # arrays
        _compare(written.tolist(), read.tolist(), False)
    elif not _is_same_value(builtin(written), builtin(read)):
        if type(written) is type(read):
            raise Misfit(f"the {type(written).__name__} would be read back with another value")
        if not may_convert or isinstance(builtin(written), (*_PLAIN, type(read))):
            raise Misfit(
                f"the {type(written).__name__} would be read back as {type(read).__name__}"
            )
        _check_not_rounded(written, read)


def _check_not_rounded(written: Any, read: Any) -> None:
    """Raise Misfit if an integer or a decimal is read back as a float with another value."""
    if type(read) is not float:
        return
    number = builtin(written)
    if not isinstance(number, int | Decimal) or _is_nan(number) or number == read:
        return
    # No float equals Decimal("0.1"), but one is printed like that.
    if isinstance(number, int) or number != Decimal(repr(read)):
        raise Misfit(f"the {type(written).__name__} would be read back as a rounded float")


def _field(instance: Any, name: str) -> Any:
    # Not as an attribute if possible: that warns for a deprecated field of pydantic.
    stored = getattr(instance, "__dict__", {})
    value = stored[name] if name in stored else getattr(instance, name, _UNSET)
    # Such a model replaces members by their values, but not in its defaults.
    if isinstance(value, Enum) and getattr(instance, "model_config", {}).get("use_enum_values"):
        return value.value
    return value


def _compare_parts(parts: Iterable[tuple[object, Any, Any]], may_convert: bool) -> None:
    """Compare the parts of two values. Each is a name or an index, what was written, and what was
    read. An error gets that name in front, so that it shows the path to the difference.
    """
    for key, written, read in parts:
        if not _is_equal(written, read):
            try:
                _compare(written, read, may_convert)
            except Misfit as error:
                raise Misfit(f"{field_name(key)}: {error}") from None


def _compare_mappings(
    written: Mapping[Any, Any], read: Mapping[Any, Any], may_convert: bool
) -> None:
    if written.keys() != read.keys():
        raise Misfit("it would be read back with other keys")
    _compare_parts(((key, each, read[key]) for key, each in written.items()), may_convert)


def _is_same_value(written: Any, read: Any) -> bool:
    """Whether two values without parts are the same, by the rules at the top of this module."""
    if _is_equal(written, read) or (_is_nan(written) and _is_nan(read)):
        return True
    if isinstance(written, datetime) and isinstance(read, datetime):
        is_same_clock = written.replace(tzinfo=None) == read.replace(tzinfo=None)
        return is_same_clock and written.utcoffset() == read.utcoffset()
    if isinstance(read, Enum) and not isinstance(written, Enum):
        return _is_equal(written, read.value)
    if type(written) is not type(read):
        return False
    if hasattr(written, "SerializeToString"):  # a protobuf message
        serialize = type(written).SerializeToString
        return bool(serialize(written, deterministic=True) == serialize(read, deterministic=True))
    try:
        return _lacks_equality(written) or bool(written == read)
    except (ValueError, TypeError, RuntimeError):
        # Data frames have no single answer, so there is no evidence of a loss.
        return True


def _is_nan(value: Any) -> bool:
    if isinstance(value, Decimal):
        return value.is_nan()
    # NaT of pandas is a datetime.
    return isinstance(value, float | complex | datetime) and bool(value != value)


def _is_same_class(written: Any, read: Any) -> bool:
    return type(written) is type(read) or _class_of(written) is _class_of(read)


def _class_of(value: Any) -> Any:
    """The class, without the parameters of a generic pydantic model."""
    generic = getattr(type(value), "__pydantic_generic_metadata__", None)
    return (generic and generic["origin"]) or type(value)


def _fields_of(value: Any) -> Iterable[str] | None:
    """Return the names of the attributes that make up ``value``, or None if ``==`` decides."""
    names = _names_of_fields(type(value))
    if names is None and _lacks_equality(value) and hasattr(value, "__dict__"):
        return [name for name in vars(value) if not name.startswith("_")]
    return names


def _lacks_equality(value: Any) -> bool:
    # Members of enums are compared by identity on purpose.
    cls: Any = type(value)
    return cls.__eq__ is object.__eq__ and not isinstance(value, Enum)


@lru_cache(maxsize=1024)
def _getter_of_fields(cls: type) -> Callable[[Any], Any] | None:
    """Return a function that gets all fields of an instance in one call, if ``cls`` has fields."""
    if hasattr(cls, "model_fields") and hasattr(cls, "model_extra"):
        return attrgetter("__dict__", "__pydantic_extra__")
    names = _names_of_fields(cls)
    return attrgetter(*names) if names else None


def _names_of_fields(cls: Any) -> tuple[str, ...] | None:
    """The fields of a dataclass, a NamedTuple, or a class of pydantic, attrs or msgspec."""
    if is_dataclass(cls):
        return tuple(each.name for each in fields(cls) if each.compare)
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(each.name for each in cls.__attrs_attrs__ if each.eq)
    if hasattr(cls, "model_fields"):
        return (*cls.model_fields, "model_extra")
    return getattr(cls, "_fields" if issubclass(cls, tuple) else "__struct_fields__", None)
