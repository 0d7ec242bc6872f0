"""Finds out whether the ``decide`` function of a command can run more than once.

Its *inputs* are its arguments, and what it captures: its closure, its defaults, its ``self``, and
the global variables that it names. A call can consume them, as it does an iterator, a file, or a
list from which it pops. The next call would then decide on nothing. The engine has two reasons for
a second call, and a wrong answer has a different price for each:

- The state in memory was outdated. Reading first avoids that, and only costs time. So
  :func:`spare_arguments` accepts only inputs that it knows to be safe.
- Another writer was faster. Without a retry, the command fails. So :class:`Inputs` reports only
  inputs that it knows to be consumable.

Neither looks into classes and modules.
"""

import io
import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy, deepcopy
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import lru_cache, partial
from logging import Logger
from numbers import Number
from re import Pattern
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    NoneType,
)
from typing import Any, Final
from uuid import UUID

_VALUES: Final = (str, int, float, bytes, NoneType, UUID, date, time, timedelta, tzinfo, range)
_CONSTANTS: Final = (type, *_VALUES, ModuleType, Enum, Pattern, Logger, Number)
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
_ENDLESS: Final = (itertools.count, itertools.cycle)

_MAX_OBJECTS: Final = 200
"""A search ends after this number of objects. A longer one would cost more than a read."""
_SAMPLE_ITEMS: Final = 32
"""How many items of each collection are searched for consumable inputs."""


def spare_arguments(decide: object, arguments: tuple[object, ...]) -> tuple[object, ...] | None:
    """Return arguments with which a call of ``decide`` leaves its inputs as they are: ``arguments``
    if they are immutable, or else a copy. None: there are none."""
    if not _is_data([decide], may_change=False):
        return None
    if _is_data(arguments, may_change=False):
        return arguments
    if _is_data(arguments, may_change=True):
        with suppress(TypeError):  # a module, for example, cannot be copied
            return deepcopy(arguments)
    return None


class Inputs:
    """The inputs of one command, from before its first decision."""

    def __init__(self, decide: object, arguments: tuple[object, ...]) -> None:
        self._arguments = arguments
        # Other iterators, such as files and cursors, are more than their items.
        self._beginnings = {
            id(each): itertools.tee(each, 1)[0]
            for each in arguments
            if type(each).__module__ in ("builtins", "itertools") and isinstance(each, Iterator)
        }
        others = [each for each in arguments if id(each) not in self._beginnings]
        found = _reachable(others, only_named=False) + _reachable([decide], only_named=True)
        self._sizes = [(each, _size_of(each)) for each in found]

    def arguments(self) -> tuple[object, ...]:
        """Return the arguments for the next decision. Built-in iterators begin again."""
        replays = {
            id(each): _Replay(each, copy(self._beginnings[id(each)]))
            for each in self._arguments
            if id(each) in self._beginnings
        }
        return tuple(replays.get(id(each), each) for each in self._arguments)

    def consumable(self) -> type | None:
        """Return the class of an input that a decision may have consumed, or None."""
        for each, size in self._sizes:
            if _is_stream(each) or _size_of(each) < size:
                return type(each)
        return None


class _Replay:
    """The items of an iterator from its beginning, with its other methods, such as ``close``."""

    def __init__(self, source: object, items: Iterator[object]) -> None:
        self._source = source
        self._items = items

    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        return next(self._items)

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_source"), name)


def _is_data(values: Iterable[object], *, may_change: bool) -> bool:
    """Whether ``values`` consist only of immutable objects. With ``may_change``, they can also have
    mutable ones that a copy can stand in for."""
    pending = list(values)
    functions: set[object] = set()
    for value in pending:
        cls = type(value)
        if issubclass(cls, _CONSTANTS):
            continue
        if cls in (FunctionType, MethodType, BuiltinFunctionType, partial) and not may_change:
            if value not in functions:
                functions.add(value)
                pending += _captured_by(value)
        elif _is_frozen(cls) or (may_change and _compares_by_value(cls)):
            pending += _items_of(value, _MAX_OBJECTS)
            pending += _attributes_of(value).values()
        else:
            return False
        if len(pending) > _MAX_OBJECTS:  # also ends a cycle
            return False
    return True


def _is_frozen(cls: type) -> bool:
    options = vars(cls).get("__dataclass_params__")
    return issubclass(cls, tuple | frozenset) or (options is not None and options.frozen)


def _compares_by_value(cls: type) -> bool:
    options = vars(cls).get("__dataclass_params__")
    if options is not None:
        return bool(options.eq)
    return cls in (list, dict, set) or hasattr(cls, "__pydantic_fields_set__")


def _reachable(roots: list[object], *, only_named: bool) -> list[object]:
    """Return ``roots`` and the objects in them, without constants.

    Args:
        only_named: skip attributes that none of the functions names. A captured ``self`` often
            leads to the whole program.
    """
    found: dict[int, object] = {}
    names: set[str] = set()
    pending = deque(roots)
    while pending and len(found) < _MAX_OBJECTS:
        value = pending.popleft()
        cls = type(value)
        if issubclass(cls, _CONSTANTS) or id(value) in found:
            continue
        found[id(value)] = value
        function = cls.__call__ if callable(value) and cls is not FunctionType else value
        if type(function) is FunctionType:
            names.update(_names_in(function.__code__))
        pending += _captured_by(value)
        pending += _items_of(value, _SAMPLE_ITEMS)
        is_whole = not only_named or _compares_by_value(cls)
        pending += (v for name, v in _attributes_of(value).items() if is_whole or name in names)
    return list(found.values())


def _captured_by(function: Any) -> list[object]:
    cls = type(function)
    if cls is MethodType:
        return [function.__func__, function.__self__]
    if cls is BuiltinFunctionType:
        return [function.__self__]
    if cls is partial:
        return [function.func, *function.args, *function.keywords.values()]
    if cls is not FunctionType:
        return []
    captured = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            captured.append(cell.cell_contents)
    variables = function.__globals__
    for name in _names_in(function.__code__):
        value = variables.get(name)
        is_imported = type(value) is FunctionType and value.__globals__ is not variables
        if value is not None and not is_imported:
            captured.append(value)
    return captured


@lru_cache(1024)
def _names_in(code: CodeType) -> tuple[str, ...]:
    """Return the names of the global variables and attributes that ``code`` uses."""
    nested = [_names_in(each) for each in code.co_consts if isinstance(each, CodeType)]
    return tuple(itertools.chain(code.co_names, *nested))


# The functions below go by the class, because a lazy object runs code at any access.


def _items_of(value: Any, limit: int) -> list[object]:
    with suppress(RuntimeError):  # another thread changes it
        if issubclass(type(value), dict):
            pairs = list(itertools.islice(dict.items(value), limit))
            return list(itertools.chain(*pairs))
        if issubclass(type(value), _COLLECTIONS):
            return list(itertools.islice(value, limit))
    return []


def _attributes_of(value: object) -> dict[str, object]:
    attributes: dict[str, object] = {}
    if type(value).__module__ == "builtins":
        return attributes
    if type(value).__dictoffset__:
        with suppress(AttributeError):
            attributes.update(object.__getattribute__(value, "__dict__"))
    for cls in type(value).__mro__:
        if vars(cls).get("__slots__"):
            for name, slot in list(vars(cls).items()):
                if type(slot) is MemberDescriptorType:
                    with suppress(AttributeError):  # it has no value
                        attributes[name] = slot.__get__(value)
    return attributes


def _size_of(value: Any) -> int:
    cls = type(value)
    if issubclass(cls, (*_COLLECTIONS, dict, bytearray)):
        return len(value)
    is_queue = cls.__module__ in ("queue", "_queue", "asyncio.queues") and hasattr(cls, "qsize")
    return value.qsize() if is_queue else 0


def _is_stream(value: Any) -> bool:
    cls = type(value.buffer if type(value) is io.TextIOWrapper else value)
    if cls is io.BufferedWriter:  # an output, such as a log file
        return False
    is_file = hasattr(cls, "read") and (hasattr(cls, "seek") or hasattr(cls, "readline"))
    return is_file or (hasattr(cls, "__next__") and cls not in _ENDLESS)
