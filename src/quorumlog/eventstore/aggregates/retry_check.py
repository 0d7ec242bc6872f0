"""Finds out, after a conflict, whether a decision has consumed an input that its retry needs.

This file is frozen: it inspects the program only because released programs rely on an error in that
case. Add no patterns. It is imported at the first conflict, and changes nothing that it finds.

The *inputs* are the arguments of ``decide`` and what it captures. A retry that gives other events
than the attempt before has one of three causes: the new state, a clock or random values, or a
consumed input. Inspection cannot tell which, so it only names a *suspect*. With one, the decision
runs again on the earlier state, and these *probes* are compared with that attempt, field by field:

- A field that is equal, or a time, shows nothing.
- A field that has *settled* on another value shows an input that is used up.
- A field that keeps changing is random, unless an input moves with it.
"""

import dis
import gc
import io
import itertools
import math
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime, timedelta, tzinfo
from datetime import time as time_of_day
from enum import Enum
from functools import lru_cache, partial
from logging import Logger
from numbers import Number
from random import Random
from types import (
    BuiltinFunctionType,
    CodeType,
    FrameType,
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    NoneType,
)
from typing import Any, Final
from uuid import UUID

from quorumlog.errors import WrongExpectedVersion
from quorumlog.eventstore.aggregates.inputs import REMEDY, Inputs
from quorumlog.program_warnings import warn_of_loss

Outcome = list[object] | Exception
"""The contents of a decision's events, or its error."""
_Path = tuple[object, ...]
_Fields = dict[_Path, object]

_VALUES: Final = (str, int, float, bytes, NoneType, UUID, date, time_of_day, timedelta, Number)
_CONSTANTS: Final = (*_VALUES, tzinfo, range, Enum, re.Pattern, Logger, CodeType, FrameType)
_COLLECTIONS: Final = (dict, list, tuple, set, frozenset, deque, bytearray)
_COUNTERS: Final = (itertools.count, itertools.cycle)
_WRAPPERS: Final = ("builtins", "itertools", "_collections", "_csv")
"""The modules of the iterators whose sources only the garbage collector can list."""

_IMPLICIT: Final = ("__call__", "__iter__", "__next__", "__aiter__", "__enter__", "__getitem__")
_TIMERS: Final = ("monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")
_READS: Final = ("read", "readline", "readlines", "readinto")
_WRITES: Final = (
    *("pop", "popleft", "popitem", "heappop", "clear", "remove", "discard", "update", "setattr"),
    *("difference_update", "STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_ATTR"),
    *("DELETE_SUBSCR", "-="),
)
"""The names, instructions and operators with which code can change an input."""

_MAX_OBJECTS: Final = 2000
_MAX_ITEMS: Final = 500
"""How many items of each collection are searched."""
_MAX_DEPTH: Final = 32
_PROBES: Final = 16
"""A field has settled if it is equal in so many probes. A coin toss rarely is."""
_CLOCK_RANGE_S: Final = 600

_TIME_OF_DAY: Final = re.compile(r"\d\d:\d\d(:\d\d([.,]\d+)?)?")
_MIN_TOKEN_LENGTH: Final = 8
_MISSING: Final = object()


class RetryCheck:
    """The check of one retry. Create it before the decision runs again."""

    def __init__(
        self, decide: object, state_class: type, inputs: Inputs, conflict: WrongExpectedVersion
    ) -> None:
        self._inputs = inputs
        self._conflict = conflict
        arguments = [*inputs.arguments, *(each.items[:] for each in inputs.recordings.values())]
        self._roots = [decide, state_class, *arguments]
        self._search = _Search(self._roots, inputs, only_named=True)
        self._passed = _Search(arguments, inputs, only_named=False).found
        # Library code can read an iterator in an argument, under a name that the search misses.
        hidden = {key: each for key, each in self._passed.items() if _is_plain_iterator(each)}
        self._objects = list((self._search.found | hidden).values())
        self._remaining = [_remaining(each) for each in self._objects]
        self._contents = [_parts_of(each) for each in self._objects]

    def verify(
        self,
        earlier: Outcome,
        retried: Outcome,
        probe: Callable[[], Outcome],
        retry: Callable[[], Outcome],
    ) -> None:
        """Raise the conflict if the latest retry cannot be trusted.

        Args:
            earlier: of the attempt that had the conflict.
            retried: of the retry.
            probe: decides on the state of ``earlier``.
            retry: replaces the retry. It follows the probes, because a program may keep a result
                of the last call of its decision.
        """
        before, after = _fields_of(earlier), _fields_of(retried)
        shrunk = self._shrunk()
        if before == after:
            self._warn(shrunk)
            return
        if not shrunk and not _differences(before, after):
            return
        streams = [each for each in self._unrestored() if self._is_read(each)]
        endless = [each for each in streams if _is_endless(each)]
        finite = [each for each in streams if not _is_endless(each)]
        changed = self._changed(before, after)
        suspects = shrunk + finite + changed + self._changeable()
        has_lost = any(_is_less(before, after, path) for path in _differences(before, after))
        if endless and not suspects and not has_lost:
            again = _fields_of(retry())
            self._refuse([each for each in endless if not _is_endless(each)])
            self._warn(endless if _differences(after, again) else [])
            return
        # An error of the retry is no silent loss, so it does not justify a weak suspicion.
        is_silent_loss = has_lost and not isinstance(retried, Exception)
        doubts = suspects or endless or (self._remote_suspects() if is_silent_loss else [])
        if not doubts:
            return

        moving = changed + [each for each in finite if _hides_progress(each)]
        probed = _fields_of(probe())
        self._compare(before, probed, shrunk, moving, endless)
        settled = _differences(before, probed)
        if not suspects:
            settled = [path for path in settled if _is_less(before, probed, path)]
        if _stays(settled, probed, probe):
            self._refuse(doubts)
        if changed:  # a change such as `reverse` undoes itself in every second run
            self._compare(before, _fields_of(probe()), shrunk, moving, [])
        self._compare(after, _fields_of(retry()), shrunk, moving, [])

    def _compare(
        self, one: _Fields, other: _Fields, shrunk: list[Any], moving: list[Any], endless: list[Any]
    ) -> None:
        """Judge two decisions on the same state by the inputs that have moved between them."""
        differences = _differences(one, other)
        if not differences:
            self._warn(shrunk if one != other else [])
            return
        self._refuse(shrunk)
        is_random = any(issubclass(type(each), Random) for each in self._objects)
        is_random |= not self._search.names.isdisjoint(_TIMERS)
        if not all(_are_tokens(one.get(path), other.get(path)) for path in differences):
            self._refuse([each for each in moving if not is_random or self._is_passed_data(each)])
        self._warn(endless + [each for each in moving if is_random or _is_stream(each)])

    def _is_passed_data(self, value: object) -> bool:
        return id(value) in self._passed and _is_data(value)

    def _unrestored(self) -> list[Any]:
        return [each for each in self._objects if not self._inputs.is_restored(each)]

    def _is_read(self, value: object) -> bool:
        """Whether ``value`` is a stream that the decision may read. A web request has the methods
        of a file, but most decisions use only its attributes."""
        if not _is_stream(value):
            return False
        return _is_iterator(value) or not self._search.names.isdisjoint(_READS)

    def _shrunk(self) -> list[Any]:
        """The inputs from which the retry has taken something."""
        return [
            each
            for each, before in zip(self._objects, self._remaining, strict=True)
            if before is not None and not self._inputs.is_restored(each)
            if (_remaining(each) or 0) < before
        ]

    def _changed(self, before: _Fields, after: _Fields) -> list[Any]:
        """The inputs that the retry has changed, except for those that look like logs or counters
        of calls and events."""
        events = len({path[0] for path in after})
        changed = []
        for each, old in zip(self._objects, self._contents, strict=True):
            if _is_stream(each) or self._inputs.is_restored(each):
                continue
            new = _parts_of(each)
            is_passed_data = self._is_passed_data(each)
            max_step = 0 if is_passed_data else max(events, 1)
            growth = len(new) - len(old) if issubclass(type(each), list | deque) else 0
            is_log = len(new) == growth * self._inputs.decisions and len(after) <= len(before)
            has_grown = growth > 0 and (is_passed_data or not is_log)
            if has_grown or any(_is_change(old[key], new.get(key), max_step) for key in old):
                changed.append(each)
        return changed

    def _changeable(self) -> list[Any]:
        """The inputs that the first decision may have changed once and for all."""
        objects, names = self._unrestored(), self._search.names
        found = [each for each in objects if _is_queue(each)]
        if "add" in names:
            found += [each for each in objects if type(each) is set]
        if not names.isdisjoint(_WRITES):
            mutable = [each for each in objects if not callable(each) and type(each) is not tuple]
            mutable = [each for each in mutable if type(each) is not ModuleType]
            found += sorted(mutable, key=lambda each: _remaining(each) != 0)
        # An iterator may reuse an item, or invalidate it when it gives the next one.
        for recording in self._inputs.recordings.values():
            if not all(issubclass(type(each), _CONSTANTS) for each in recording.items):
                found.append(recording.source)
        return found

    def _remote_suspects(self) -> list[Any]:
        """What code outside the search may have used up. Most large objects have such a part."""
        search = _Search([*self._roots, *self._objects], self._inputs, only_named=False)
        found = [each for each in search.found.values() if _is_stream(each) or _is_empty(each)]
        return found if search.is_complete else [*found, self._roots[-1]]

    def _refuse(self, inputs: list[Any]) -> None:
        if inputs:
            self._conflict.args = (
                f"{self._conflict}. The command is not retried, because its decision has consumed "
                f"or changed an input ({type(inputs[0]).__name__}) that cannot be rewound: "
                f"{REMEDY}",
            )
            raise self._conflict

    def _warn(self, inputs: list[Any]) -> None:
        if inputs:
            warn_of_loss(
                "a command is retried after a conflict, and skips what its decision has taken from "
                f"an input ({type(inputs[0]).__name__}). If each item counts, {REMEDY}",
                may_raise=False,
            )


# The comparison of events


def _fields_of(outcome: Outcome) -> _Fields:
    if isinstance(outcome, Exception):
        return {("error",): type(outcome)}
    return dict(pair for index, each in enumerate(outcome) for pair in _leaves(each, (index,)))


def _leaves(value: Any, path: _Path) -> Iterator[tuple[_Path, object]]:
    if isinstance(value, _CONSTANTS):
        yield path, "nan" if isinstance(value, float) and math.isnan(value) else value
        return
    if hasattr(type(value), "ListFields"):  # Protocol Buffers
        value = {field.name: each for field, each in value.ListFields()}
    parts = _parts_of(value, limit=None) if len(path) < _MAX_DEPTH else {}
    if not parts:
        yield path, "" if isinstance(value, _COLLECTIONS) else repr(value)
    for key, part in parts.items():
        yield from _leaves(part, (*path, key))


def _differences(one: _Fields, other: _Fields) -> list[_Path]:
    pairs = {path: (one.get(path, _MISSING), other.get(path, _MISSING)) for path in one | other}
    return [path for path, (a, b) in pairs.items() if a != b and not _are_clock_times(a, b)]


def _stays(paths: list[_Path], probed: _Fields, probe: Callable[[], Outcome]) -> bool:
    """Whether one of ``paths`` has the same value in all further probes."""
    for _ in range(_PROBES - 1):
        if not paths:
            break
        again = _fields_of(probe())
        paths = [path for path in paths if again.get(path, _MISSING) == probed.get(path, _MISSING)]
    return bool(paths)


def _is_less(before: _Fields, after: _Fields, path: _Path) -> bool:
    if path not in before or path not in after:
        return path in before
    return not after[path] or len(str(after[path])) < len(str(before[path]))


def _are_clock_times(one: object, other: object) -> bool:
    if isinstance(one, datetime | time_of_day) and type(one) is type(other):
        one, other = str(one), str(other)
    if isinstance(one, str) and isinstance(other, str):
        return _TIME_OF_DAY.sub(":", one) == _TIME_OF_DAY.sub(":", other)
    if not (isinstance(one, int | float) and isinstance(other, int | float)):
        return False
    now_s = time.time()
    units = (1, 1e3, 1e6, 1e9)
    return any((now_s - _CLOCK_RANGE_S) * n < one <= other < (now_s + 1) * n for n in units)


def _are_tokens(one: object, other: object) -> bool:
    if isinstance(one, str | bytes) and isinstance(other, str | bytes):
        return len(one) == len(other) >= _MIN_TOKEN_LENGTH
    return isinstance(one, UUID) and isinstance(other, UUID)


# The search for inputs. It goes by classes, because a lazy object runs code at any access.


class _Search:
    """Finds the objects that ``roots`` lead to.

    With ``only_named``, it follows the program's code, and skips the attributes that this code does
    not name: a captured ``self`` often leads to the whole program. Without, it follows only data.
    """

    def __init__(self, roots: Iterable[object], inputs: Inputs, *, only_named: bool) -> None:
        self.found: dict[int, Any] = {}
        self.names: set[str] = set(_IMPLICIT)
        self.is_complete = True
        self._pending = deque(roots)
        self._unnamed: dict[str, list[object]] = {}
        self._own_packages = {_package_of(each) for each in self._pending if _is_code(each)}
        while self._pending and len(self.found) < _MAX_OBJECTS:
            value = self._pending.popleft()
            if issubclass(type(value), _CONSTANTS) or id(value) in self.found:
                continue
            self.found[id(value)] = value
            if _is_iterator(value) and inputs.is_restored(value):
                continue
            if _package_of(value) == "quorumlog":
                continue
            parts = _parts_of(value)
            self.is_complete &= len(parts) < _MAX_ITEMS
            if only_named:
                self._follow(value, parts)
            elif not _is_code(value):
                self._pending += parts.values()
        self.is_complete &= not self._pending

    def _follow(self, value: Any, parts: dict[Any, Any]) -> None:
        cls = type(value)
        if cls is FunctionType:
            self._pending += parts.values()
            if self._is_own(value):
                names = _names_in(value.__code__)
                self._add_names(names)
                self._pending += (value.__globals__.get(name) for name in names)
        elif issubclass(cls, type):
            for base in filter(self._is_own, value.__mro__):
                self._add_if_named(dict(vars(base)))
        elif cls is ModuleType:
            if self._is_own(value) or value.__name__ in ("random", "secrets"):
                self._add_if_named(dict(vars(value)))
            elif value is sys:
                self._add_if_named({"stdin": sys.stdin})
        elif issubclass(cls, dict) and "wsgi.input" in parts:
            self._add_if_named({repr(key): each for key, each in parts.items()})
        elif _is_data(value) or _is_plain_iterator(value) or _bound_by(value):
            if cls is BuiltinFunctionType:
                self._add_names([value.__name__])
            self._pending += (*parts.values(), cls)
        else:
            self._add_if_named(parts)
            self._pending.append(cls)

    def _add_names(self, names: Iterable[str]) -> None:
        for name in names:
            self.names.add(name)
            self._pending += self._unnamed.pop(name, ())

    def _add_if_named(self, attributes: dict[str, object]) -> None:
        for name, value in attributes.items():
            if name in self.names:
                self._pending.append(value)
            else:
                self._unnamed.setdefault(name, []).append(value)

    def _is_own(self, code: object) -> bool:
        """Whether a function, class or module is the program's, and not a library's."""
        package = _package_of(code)
        if package in sys.stdlib_module_names:
            return False
        file = getattr(sys.modules.get(package), "__file__", None) or ""
        return package in self._own_packages or "-packages" not in file


def _is_code(value: object) -> bool:
    return issubclass(type(value), FunctionType | MethodType | type)


def _package_of(value: Any) -> str:
    if type(value) is ModuleType:
        return value.__name__.partition(".")[0]
    owner = value if _is_code(value) else type(value)
    return str(getattr(owner, "__module__", "")).partition(".")[0]


@lru_cache(1024)
def _names_in(code: CodeType) -> tuple[str, ...]:
    """The global variables, attributes and quoted texts that ``code`` uses, and its ``_WRITES``."""
    names = list(code.co_names)
    for each in dis.get_instructions(code):
        names += (word for word in (each.opname, each.argrepr) if word in _WRITES)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += _names_in(constant)
        elif isinstance(constant, str):
            names.append(repr(constant))
    return tuple(dict.fromkeys(names))


def _parts_of(value: Any, limit: int | None = _MAX_ITEMS) -> dict[Any, Any]:
    """The items, attributes or captured objects of ``value``, by their keys or numbers."""
    cls = type(value)
    if issubclass(cls, type | ModuleType):
        return {}
    if bound := _bound_by(value):
        return dict(enumerate(bound))
    if _is_iterator(value) and cls.__module__ in _WRAPPERS:
        return dict(enumerate(_sources_of(value)))
    with suppress(RuntimeError):  # another thread changes it
        if issubclass(cls, dict):
            return dict(itertools.islice(dict.items(value), limit)) | _attributes_of(value)
        for base in _COLLECTIONS:
            if issubclass(cls, base):
                items = itertools.islice(base.__iter__(value), limit)
                return dict(enumerate(items)) | _attributes_of(value)
    return _attributes_of(value)


def _sources_of(iterator: object) -> list[object]:
    referents = gc.get_referents(iterator)
    nested = [part for each in referents if type(each) is tuple for part in each]  # as in `zip`
    return [each for each in referents + nested if _is_iterator(each)]


def _bound_by(function: Any) -> list[object]:
    cls = type(function)
    if cls is MethodType:
        return [function.__func__, function.__self__]
    if cls in (BuiltinFunctionType, MethodWrapperType):
        return [function.__self__]
    if cls in (staticmethod, classmethod):
        return [function.__func__]
    if cls is property:
        return [function.fget]
    if cls is partial:
        return [function.func, *function.args, *function.keywords.values()]
    if cls is not FunctionType:
        return []
    bound = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            bound.append(cell.cell_contents)
    return bound


def _attributes_of(value: object) -> dict[str, object]:
    attributes: dict[str, object] = {}
    if type(value).__dictoffset__:
        with suppress(AttributeError, TypeError):
            attributes.update(object.__getattribute__(value, "__dict__"))
    for cls in type(value).__mro__:
        if vars(cls).get("__slots__"):
            for name, slot in list(vars(cls).items()):
                if type(slot) is MemberDescriptorType:
                    with suppress(AttributeError):  # it has no value
                        attributes[name] = slot.__get__(value)
    return attributes


def _remaining(value: Any) -> int | None:
    """A number that falls when something is taken from ``value``. None: there is none."""
    cls = type(value)
    for base in _COLLECTIONS:
        if issubclass(cls, base):
            return base.__len__(value)
    with suppress(OSError, ValueError, TypeError):
        if _is_queue(value):
            return int(value.qsize())
        if cls.__module__ in _WRAPPERS and hasattr(cls, "__length_hint__"):
            return int(value.__length_hint__())
        if cls.__module__ == "_io" and _is_stream(value):
            return -int(value.tell())
    return None


def _is_change(old: Any, new: Any, max_step: int) -> bool:
    if type(old) is int and type(new) is int:
        return not 0 <= new - old <= max_step
    if issubclass(type(old), _VALUES) and type(old) is type(new):
        return old is not new and bool(old != new) and not _are_clock_times(old, new)
    return old is not new


def _is_data(value: object) -> bool:
    cls = type(value)
    is_record = hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__pydantic_fields_set__")
    return is_record or issubclass(cls, _COLLECTIONS)


def _is_empty(value: object) -> bool:
    return _remaining(value) == 0 and not issubclass(type(value), tuple | frozenset)


def _is_queue(value: object) -> bool:
    modules = ("queue", "_queue", "asyncio.queues", "multiprocessing.queues")
    return any(cls.__module__ in modules and hasattr(cls, "qsize") for cls in type(value).__mro__)


def _is_iterator(value: object) -> bool:
    return hasattr(type(value), "__next__") or hasattr(type(value), "__anext__")


def _is_plain_iterator(value: object) -> bool:
    return _is_iterator(value) and not hasattr(type(value), "read")


def _is_stream(value: Any) -> bool:
    cls = type(value.buffer if type(value) is io.TextIOWrapper else value)
    if cls is io.BufferedWriter or cls in _COUNTERS:  # an output, or no data
        return False
    return _is_iterator(value) or hasattr(cls, "read") or hasattr(cls, "recv")


def _hides_progress(stream: Any) -> bool:
    """Whether ``stream`` can give items without a change of any ``_remaining``."""
    if type(stream) is GeneratorType and stream.gi_frame is None:
        return False
    is_wrapper = type(stream).__module__ in _WRAPPERS and bool(_sources_of(stream))
    return _remaining(stream) is None and not is_wrapper


def _is_endless(stream: Any, depth: int = 0) -> bool:
    """Whether ``stream`` makes its items from nothing, as a generator of ids does."""
    cls = type(stream)
    if cls in _COUNTERS:
        return True
    if depth == _MAX_DEPTH or not _is_plain_iterator(stream) or _remaining(stream) is not None:
        return False
    parts = list(_parts_of(stream).values())
    if cls is GeneratorType:
        may_be = stream.gi_frame is not None
    elif type(getattr(cls, "__next__", None)) is FunctionType:
        may_be = "StopIteration" not in _names_in(cls.__next__.__code__)
    else:
        may_be = cls in (map, zip, enumerate) and bool(parts)
    sources = [each for each in parts if _is_stream(each) or _remaining(each) is not None]
    return may_be and all(_is_endless(each, depth + 1) for each in sources)
