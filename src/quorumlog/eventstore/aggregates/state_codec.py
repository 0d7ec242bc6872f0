"""Converts the state of an aggregate to data for MessagePack and back, for stored snapshots.

A snapshot stores that state, so that a load need not replay all events. ``snapshots.py`` calls
:meth:`StateCodec.to_plain` to write one, and :meth:`StateCodec.from_plain` to read it.

A state must come back exactly, with its types, private attributes and shared objects. None, bool,
float, str, bytes and small ints stay as they are. Every other value is a list: the name of its
class, and then its parts. These values are numbered in the order in which they are complete. An
object that occurs again is a list with only its number::

    items = [7]
    Cart(new=items, all=items)  ->  ["shop:Cart", "new", ["list", 7], "all", [0]]

Unlike pickle, reading imports nothing and creates only known classes (``ProgramClasses``). So the
permission to write snapshots is not a permission to run code.
"""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import partial
from inspect import get_annotations
from itertools import chain
from types import ModuleType, NoneType
from typing import Any, Final, NamedTuple, get_args, get_origin, get_type_hints
from uuid import UUID
from zoneinfo import ZoneInfo

from quorumlog.errors import ConfigError
from quorumlog.eventstore.commands import name_of

_PLAIN: Final = (NoneType, bool, float, str, bytes)


class _Form(NamedTuple):
    """The two functions with which a class of the standard library is stored.

    Attributes:
        split: returns the parts of a value.
        join: gets these parts as its arguments, and returns the value.
    """

    split: Callable[[Any], Iterable[Any]]
    join: Callable[..., Any]


def _flat(value: Mapping[Any, Any]) -> Iterable[Any]:
    """Return key, value, key, value and so on. :func:`_dict` is the reverse."""
    return chain.from_iterable(value.items())


def _dict(*flat: Any) -> dict[Any, Any]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def _zone_of(value: time) -> tzinfo | None:
    # pydantic has its own class for fixed offsets.
    offset = value.utcoffset()
    is_standard = offset is None or isinstance(value.tzinfo, timezone | ZoneInfo)
    return value.tzinfo if is_standard else timezone(offset or timedelta())


_BUILT_IN: Final[dict[type, _Form]] = {
    list: _Form(iter, lambda *items: list(items)),
    tuple: _Form(iter, lambda *items: items),
    set: _Form(iter, lambda *items: set(items)),
    frozenset: _Form(iter, lambda *items: frozenset(items)),
    deque: _Form(lambda value: (list(value), value.maxlen), deque),
    dict: _Form(_flat, _dict),
    Counter: _Form(lambda value: [dict(value)], Counter),
    OrderedDict: _Form(lambda value: [dict(value)], OrderedDict),
    defaultdict: _Form(lambda value: (value.default_factory, dict(value)), defaultdict),
    int: _Form(lambda value: [hex(value)], lambda text: int(text, 16)),
    Decimal: _Form(lambda value: [str(value)], Decimal),
    UUID: _Form(lambda value: [value.hex], UUID),
    date: _Form(lambda value: [value.toordinal()], date.fromordinal),
    time: _Form(
        lambda value: (value.replace(tzinfo=None).isoformat(), _zone_of(value), value.fold),
        lambda text, zone, fold: time.fromisoformat(text).replace(tzinfo=zone, fold=fold),
    ),
    datetime: _Form(lambda value: (value.date(), value.timetz()), datetime.combine),
    timedelta: _Form(lambda value: (value.days, value.seconds, value.microseconds), timedelta),
    timezone: _Form(lambda value: value.__getinitargs__(), timezone),
    ZoneInfo: _Form(lambda value: [value.key], ZoneInfo),
}


class StateCodec:
    """The converter for the states of one aggregate. It knows the classes that they may contain."""

    def __init__(self, classes: Mapping[str, type]) -> None:
        """``classes`` are those of the program that a state may contain, by name."""
        self._classes = {cls.__name__: cls for cls in (*_PLAIN, *_BUILT_IN, type)} | {**classes}
        self._names = {cls: name for name, cls in self._classes.items()}

    def to_plain(self, state: object) -> object:
        """Return the data for MessagePack. Raises ConfigError for an unknown class, and
        RecursionError for a cycle."""
        # The number of each converted value by its id. The value is kept too, so that its id is not
        # used again.
        seen: dict[int, tuple[int, object]] = {}

        def convert(value: Any) -> object:
            cls = type if isinstance(value, type) else type(value)
            # MessagePack has no integers beyond 64 bits, so a larger one is stored as text.
            if cls in _PLAIN or (cls is int and value.bit_length() < 64):
                return value
            if id(value) in seen:
                number, _ = seen[id(value)]
                return [number]
            plain = [self._name(cls), *map(convert, self._parts(cls, value))]
            seen[id(value)] = len(seen), value
            return plain

        return convert(state)

    def from_plain(self, plain: object) -> Any:
        """Return the state. Data that is not from ``to_plain`` can raise any exception."""
        made: list[object] = []

        def convert(item: Any) -> Any:
            if type(item) is not list:
                return item
            name_or_number = item[0]
            if type(name_or_number) is int:
                return made[name_or_number]
            made.append(self._joined(self._classes[name_or_number], [*map(convert, item[1:])]))
            return made[-1]

        return convert(plain)

    def _name(self, cls: type) -> str:
        if cls not in self._names:
            raise _unsupported(cls)
        return self._names[cls]

    def _parts(self, cls: type, value: Any) -> Iterable[object]:
        if cls in _BUILT_IN:
            return _BUILT_IN[cls].split(value)
        if cls is type:
            return [self._name(value)]
        if issubclass(cls, Enum):
            return [value.value]
        if issubclass(cls, tuple) and not getattr(value, "__dict__", None):
            return tuple(value)
        try:
            object.__new__(cls)
        except TypeError:
            raise _unsupported(cls) from None  # it has contents besides its attributes
        # This returns a pair if the instance has slots, and otherwise only its `__dict__`.
        state = object.__getstate__(value)
        attributes, slots = state if isinstance(state, tuple) else (state, None)
        return _flat({**(attributes or {}), **(slots or {})})

    def _joined(self, cls: type, parts: list[Any]) -> object:
        if cls in _BUILT_IN:
            return _BUILT_IN[cls].join(*parts)
        if cls is type:
            return self._classes[parts[0]]
        if issubclass(cls, Enum):
            return cls(parts[0])
        if issubclass(cls, tuple):
            return tuple.__new__(cls, parts)
        # Neither `__init__` nor `__setattr__` of the class runs, so frozen classes work too.
        instance: object = object.__new__(cls)
        for name, value in _dict(*parts).items():
            object.__setattr__(instance, name, value)
        return instance


class ProgramClasses:
    """Finds the classes that a state may contain: those of the program, not of libraries."""

    def __init__(self, roots: Iterable[object]) -> None:
        """``roots`` are the state's class, the fold and the classes of events. Their packages
        belong to the program, also if they are installed."""
        self._roots = [root.func if isinstance(root, partial) else root for root in roots]
        self._modules = [name_of(root).partition(":")[0] for root in self._roots]
        self._packages = {module.partition(".")[0] for module in self._modules}

    def all(self) -> dict[str, type]:
        """The classes by name: the roots, the globals of their modules and of the modules that
        these import, and all that the fields of such classes name."""
        values = [*chain.from_iterable(map(self._globals_of, dict.fromkeys(self._modules)))]
        # Not `isinstance`, which evaluates proxies such as the settings of Django.
        for module in [each for each in values if type(each) is ModuleType]:
            values += self._globals_of(module.__name__)
        return self._reached([*self._roots, *(each for each in values if _is_class(each))])

    def fields_of(self, cls: type) -> list[tuple[str, list[str]]]:
        """The names of the fields of ``cls``, and of the classes that these name."""
        return sorted((name, [*_field_types(each)]) for name, each in self._reached([cls]).items())

    def _reached(self, waiting: list[Any]) -> dict[str, type]:
        classes: dict[str, type] = {}
        seen: dict[int, object] = {}  # keeps the values, so that their ids are not used again
        for value in waiting:
            if id(value) in seen:
                continue
            seen[id(value)] = value
            if not _is_class(value):
                # A generic, a union, a `NewType`, or the alias of a `type` statement.
                aliased = (getattr(value, name, None) for name in ("__supertype__", "__value__"))
                waiting += [get_origin(value), *get_args(value), *aliased]
            elif self._is_own(value.__module__):
                classes.setdefault(name_of(value), value)
                waiting += [*value.__bases__, *_field_types(value).values()]
                waiting += filter(_is_class, vars(value).values())
        return classes

    def _globals_of(self, module: str) -> list[Any]:
        is_searched = module in sys.modules and self._is_own(module)
        return [*vars(sys.modules[module]).values()] if is_searched else []

    def _is_own(self, module: str) -> bool:
        """Whether ``module`` is in a package of the roots, or is a file that is not installed."""
        package = module.partition(".")[0]
        if package == "quorumlog" or package in sys.stdlib_module_names:
            return False
        file = getattr(sys.modules.get(module), "__file__", None)
        return package in self._packages or (file is not None and "-packages" not in file)


def _is_class(value: object) -> bool:
    return issubclass(type(value), type)


def _field_types(cls: type) -> dict[str, object]:
    """Return the annotations of ``cls``, with those in quotes resolved if possible.

    Each is resolved on its own, because some name what only type checkers import.
    """
    hints: dict[str, object] = {}
    with suppress(NameError):
        hints.update(get_annotations(cls))
    scope = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    for name, hint in hints.items():
        if type(hint) is type:
            continue  # it has nothing to resolve
        with suppress(NameError, AttributeError, TypeError, SyntaxError):
            holder = type("Field", (), {"__annotations__": {name: hint}})
            hints[name] = get_type_hints(holder, scope, {})[name]
    return hints


def _unsupported(cls: type) -> ConfigError:
    return ConfigError(
        f"a snapshot cannot contain a {name_of(cls)}: use another type in the state, or omit "
        "snapshot_every. If it is your own class, name it in the annotation of a field"
    )
