"""Finds out, after a conflict, whether a decision has consumed an input that its retry needs.

This file is frozen: it inspects the program only because released programs rely on an error in that
case. Add no patterns. It is imported at the first conflict, and changes nothing that it finds.

The *inputs* are the arguments of ``decide`` and what it captures. An iterator does not tell whether
it was used, so the search only names *suspects*. With one, the decision runs again on the earlier
state. If this *probe* gives other events than before, the conflict is raised in two cases:

- An input has shrunk meanwhile, or is finite and does not tell its size.
- A field keeps its new value in further probes, or stays shorter. Times do not count.

If the search itself fails, one probe decides: the retry goes on only if it gives the same events.
"""

import gc
import io
import itertools
import math
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import date, datetime, timedelta, tzinfo
from datetime import time as time_of_day
from enum import Enum
from functools import lru_cache, partial
from logging import Logger
from numbers import Number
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
from typing import Any, Final, NoReturn
from uuid import UUID

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import WrongExpectedVersion
from quorumlog.eventstore.aggregates.inputs import REMEDY, Inputs, Recording

Outcome = list[object] | Exception
"""The contents of a decision's events, or its error."""
_Path = tuple[object, ...]
_Fields = dict[_Path, object]

_VALUES: Final = (str, int, float, bytes, NoneType, UUID, date, time_of_day, timedelta, Number)
_CONSTANTS: Final = (*_VALUES, tzinfo, range, Enum, re.Pattern, Logger, CodeType, FrameType)
_MUTABLE: Final = (dict, list, set, deque, bytearray)
_COLLECTIONS: Final = (*_MUTABLE, tuple, frozenset)
_COUNTERS: Final = (itertools.count, itertools.cycle)
_RANGE_ITERATOR: Final = type(iter(range(0)))
_WRAPPERS: Final = ("builtins", "itertools", "collections", "_collections", "_csv")
"""The modules of the iterators whose sources only the garbage collector can list."""

_IMPLICIT: Final = ("__call__", "__iter__", "__next__", "__aiter__", "__enter__", "__getitem__")
_READS: Final = ("read", "readline", "readlines", "readinto")
_TAKES: Final = ("pop", "popleft", "popitem", "heappop", "clear", "remove", "discard")

_MAX_OBJECTS: Final = 2000
_MAX_ITEMS: Final = 500
"""How many items of each collection are searched."""
_MAX_DEPTH: Final = 32
_PROBES: Final = 16
"""A field keeps its value if it is equal in so many probes. A coin toss rarely is."""
_CLOCK_RANGE_S: Final = 600

_TIME_OF_DAY: Final = re.compile(r"\d\d:\d\d(:\d\d([.,]\d+)?)?")
_MISSING: Final = object()


class RetryCheck:
    """The check of one retry. Its methods raise ``conflict`` if the retry cannot be trusted.

    Args:
        earlier: of the attempt that had the conflict.
        probe: decides again on the state of that attempt.
    """

    def __init__(
        self,
        decide: object,
        state_class: type,
        inputs: Inputs,
        conflict: WrongExpectedVersion,
        earlier: Outcome,
        probe: Callable[[], Outcome],
    ) -> None:
        self._inspect = partial(_Inspection, decide, state_class, inputs, conflict, earlier, probe)
        self._inspection: _Inspection | None = None
        self._conflict = conflict
        self._earlier = earlier
        self._probe = probe

    def before_retry(self) -> None:
        with self._probing_after_failure():
            self._inspection = self._inspect()
            self._inspection.before_retry()

    def after_retry(self, retried: Outcome) -> bool:
        """Return whether the decision has run again."""
        if self._inspection is None:
            return False
        with self._probing_after_failure():
            return self._inspection.after_retry(retried)
        return True

    @contextmanager
    def _probing_after_failure(self) -> Iterator[None]:
        try:
            yield
        except WrongExpectedVersion:
            raise
        except Exception as error:
            reraise_interruption(error)
            self._inspection = None
            if self._probe() != self._earlier:
                raise self._conflict from error


class _Inspection:
    """The search for consumed inputs and its probes, with the arguments of ``RetryCheck``."""

    def __init__(
        self,
        decide: object,
        state_class: type,
        inputs: Inputs,
        conflict: WrongExpectedVersion,
        earlier: Outcome,
        probe: Callable[[], Outcome],
    ) -> None:
        self._inputs = inputs
        self._conflict = conflict
        self._earlier = _fields_of(earlier)
        self._probe = probe
        arguments = [*inputs.arguments, *(each.items[:] for each in inputs.recordings.values())]
        self._roots = [decide, state_class, *arguments]
        search = _Search(self._roots, inputs, only_named=True)
        self._names = search.names
        # Library code can read an iterator in an argument, under a name that the search misses.
        passed = _Search(arguments, inputs, only_named=False).found
        found = search.found | {
            key: each for key, each in passed.items() if _is_plain_iterator(each)
        }
        self._objects = [each for each in found.values() if not inputs.is_restored(each)]
        self._sizes = [_remaining(each) for each in self._objects]
        self._replayed = [
            (each, _fields_of(each.items[:_MAX_ITEMS]))
            for each in inputs.recordings.values()
            if _may_replay_wrongly(each)
        ]
        self._streams = [each for each in self._objects if self._is_read(each)]

    def before_retry(self) -> None:
        """Probe if the decision has an iterator or a file."""
        if suspects := self._streams + [each.source for each, _ in self._replayed]:
            self._judge(suspects, _differences)

    def after_retry(self, retried: Outcome) -> bool:
        """Probe if the retry suggests that a collection was drained, and return whether it did.
        Nearly every command has a collection, so that alone is no reason."""
        fields = _fields_of(retried)
        if not _differences(self._earlier, fields):
            return False
        suspects = self._shrunk() + [each for each in self._objects if self._may_be_drained(each)]
        if suspects:
            self._judge(suspects, _differences)
        # An error of the retry is no silent loss, so it does not justify a weak suspicion.
        elif _losses(self._earlier, fields) and not isinstance(retried, Exception):
            suspects = self._distant_suspects()
            if suspects:
                self._judge(suspects, _losses)
        return bool(suspects)

    def _judge(
        self, suspects: list[Any], compare: Callable[[_Fields, _Fields], list[_Path]]
    ) -> None:
        probed = _fields_of(self._probe())
        if probed == self._earlier:
            return
        paths, shrunk = compare(self._earlier, probed), self._shrunk()
        consumed = shrunk + [each for each in self._streams if self._is_finite(each)]
        if paths and consumed:
            self._refuse(consumed[0])
        may_be_used_up = not all(map(self._has_more, suspects)) or _losses(self._earlier, probed)
        if may_be_used_up and self._stays(paths, probed):
            self._refuse(suspects[0])
        if skipping := shrunk + self._streams:
            warn_of_loss(
                "a command is retried after a conflict, and skips what its decision has taken from "
                f"an input ({type(skipping[0]).__name__}). If each item counts, {REMEDY}",
                may_raise=False,
            )

    def _stays(self, paths: list[_Path], probed: _Fields) -> bool:
        """Whether one of ``paths`` keeps its value in all further probes, or remains shorter than
        it was: an encrypted text is random, even if its content is missing."""
        for _ in range(_PROBES - 1):
            if not paths:
                break
            again = _fields_of(self._probe())
            paths = [
                path
                for path in paths
                if again.get(path, _MISSING) == probed.get(path, _MISSING)
                or _is_shorter(again.get(path), than=self._earlier.get(path))
            ]
        return bool(paths)

    def _refuse(self, consumed: object) -> NoReturn:
        self._conflict.args = (
            f"{self._conflict}. The command is not retried, because its decision has consumed an "
            f"input ({type(consumed).__name__}) that cannot be rewound: {REMEDY}",
        )
        raise self._conflict

    def _is_read(self, value: object) -> bool:
        """Whether ``value`` is a stream that the decision may read. A web request has the methods
        of a file, but most decisions use only its attributes."""
        return _is_stream(value) and (_is_iterator(value) or not self._names.isdisjoint(_READS))

    def _is_finite(self, stream: object) -> bool:
        """Whether a stream without a size has data, unlike a cursor for lookups or a source of
        ids."""
        if id(stream) in self._inputs.recordings:
            return False  # its items are replayed
        if hasattr(type(stream), "fetchone"):
            return "execute" not in self._names
        take = getattr(type(stream), "__next__", None)
        return type(take) is FunctionType and "StopIteration" in _names_in(take.__code__)

    def _has_more(self, stream: Any) -> bool:
        """Whether a stream that is not finite still gives items, so further probes show nothing."""
        cls = type(stream)
        if cls is GeneratorType:
            return stream.gi_frame is not None
        return hasattr(cls, "fetchone") or (hasattr(cls, "seek") and "seek" in self._names)

    def _may_be_drained(self, value: object) -> bool:
        if _is_queue(value):
            return _remaining(value) == 0
        return issubclass(type(value), _MUTABLE) and not self._names.isdisjoint(_TAKES)

    def _shrunk(self) -> list[Any]:
        """The inputs that have lost something since the conflict, and the iterators whose buffered
        items have changed."""
        shrunk = [
            each
            for each, size in zip(self._objects, self._sizes, strict=True)
            if size is not None and (_remaining(each) or 0) < size
        ]
        for recording, before in self._replayed:
            now = _fields_of(recording.items[:_MAX_ITEMS])
            if any(path in before for path in _differences(before, now)):
                shrunk.append(recording.source)
        return shrunk

    def _distant_suspects(self) -> list[Any]:
        """What code outside the search may have used up. Most large objects have such a part."""
        search = _Search([*self._roots, *self._objects], self._inputs, only_named=False)
        found = [each for each in search.found.values() if _is_stream(each) or _is_empty(each)]
        found = [each for each in found if not self._inputs.is_restored(each)]
        return found if search.is_complete else [*found, self._roots[-1]]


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


def _is_shorter(value: object, than: object) -> bool:
    return (
        isinstance(value, str | bytes) and isinstance(than, str | bytes) and len(value) < len(than)
    )


def _losses(before: _Fields, after: _Fields) -> list[_Path]:
    """The fields that are gone, or have become empty or zero."""
    return [path for path in before if path not in after or (before[path] and not after[path])]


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
            if self._is_own(value):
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
    """The global variables, attributes and quoted texts that ``code`` uses."""
    names = list(code.co_names)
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
    """The iterators from which ``iterator`` takes data. Numbers for ids are no data."""
    if type(iterator) in _COUNTERS:
        return []
    referents = gc.get_referents(iterator)
    nested = [part for each in referents if type(each) is tuple for part in each]  # as in `zip`
    sources = [each for each in referents + nested if _is_iterator(each)]
    return [each for each in sources if type(each) is not _RANGE_ITERATOR]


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
    is_file = hasattr(cls, "read") and (hasattr(cls, "seek") or hasattr(cls, "readline"))
    return is_file or _is_iterator(value) or hasattr(cls, "recv")


def _may_replay_wrongly(recording: Recording) -> bool:
    """Whether an iterator has reused an item, or its items may have been changed. The items of a
    built-in iterator may be changed like those of a list, as every release has allowed."""
    ids = [id(each) for each in recording.items if not issubclass(type(each), _CONSTANTS)]
    is_built_in = type(recording.source).__module__ in ("builtins", "itertools")
    return len(set(ids)) < len(ids) if is_built_in else bool(ids)
