"""Computes a hash of the code and the classes that the state of an aggregate depends on.

A stored snapshot is a state that some version of the program has folded from events. If the program
changes, the same events may give another state. So each snapshot has this *fingerprint*, and one
with another fingerprint is ignored. A needless change costs one replay of the events, but a missed
change gives a wrong state. So in doubt, a value counts.

The hash follows classes to their bases, fields and methods, and functions to their bytecode and the
constants, functions and classes that they name. It does so only in the program's *own* modules.
Installed libraries count only by their names. File names, line numbers and comments do not count.
Code that is chosen at run time is not followed, but reported as a *blind spot*.

``SnapshotCodec`` (``snapshots.py``) computes it in the user's process, when stored snapshots are
first needed. The *roots* are the aggregate's class, its function that applies an event, its
version, and the definitions of the event types.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import cached_property, partial, singledispatchmethod
from hashlib import sha256
from inspect import get_annotations
from numbers import Number
from re import Pattern
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType, NoneType
from typing import Any, Final, NamedTuple, cast, get_args, get_origin, get_type_hints
from uuid import UUID

from quorumlog._released.function_parts import blind_spots, code_parts, function_parts

_CONSTANTS: Final = (NoneType, Number, str, bytes, date, time, timedelta, UUID, Pattern, range)
_COMMON_CONSTANTS: Final = frozenset((NoneType, bool, int, str, bytes))
_COMMON_OTHERS: Final = frozenset((tuple, dict, type, FunctionType, CodeType))
"""Most values have one of these classes. The check against ``Number`` takes far longer."""

_ATTRIBUTES: Final = (
    (MethodType, ("__func__", "__self__")),
    (partial, ("func", "args", "keywords")),
    (property, ("fget", "fset")),
    (cached_property, ("func",)),
    (singledispatchmethod, ("dispatcher",)),
    (staticmethod | classmethod, ("__func__",)),
    (Enum, ("_name_", "_value_")),
)
"""The attributes that count, for wrappers of the standard library and for members of enums."""

_OF_LIBRARIES: Final = {
    "NewType": ("__supertype__",),
    "TypeAliasType": ("__value__",),
    "FieldInfo": ("annotation", "default", "default_factory", "validation_alias", "metadata"),
    "ModelPrivateAttr": ("default", "default_factory"),
    "Attribute": ("name", "type", "default", "converter"),
    "Factory": ("factory",),
}
"""The attributes that count, by the names of classes of typing, pydantic and attrs."""


class Fingerprint(NamedTuple):
    """The result of :func:`fingerprint`.

    Attributes:
        digest: the hash.
        classes: the program's own classes that it covers, by :func:`name_of`. Only these may occur
            in a stored state.
        blind_spot: describes a place from which it cannot follow the code, if it has met one.
    """

    digest: bytes
    classes: Mapping[str, type]
    blind_spot: str | None


def name_of(value: Any) -> str:
    """The full name of a class or function."""
    named = value if hasattr(value, "__qualname__") else type(value)
    return f"{getattr(named, '__module__', '')}:{named.__qualname__}"


def fingerprint(roots: Iterable[object]) -> Fingerprint:
    """Hash ``roots`` and all that they refer to, breadth first, with one line of text per value.

    The packages of ``roots`` belong to the program, also if they are installed.
    """
    waiting = list(roots)
    modules = [name_of(root).partition(":")[0] for root in waiting]
    walk = _Walk({module.partition(".")[0] for module in modules})
    # The same bytecode can have another meaning in another version of Python.
    lines = [str(sys.implementation.cache_tag)]
    # The number of each visited value by its id, which ends cycles. The value is kept too, so that
    # its id is not used again.
    seen: dict[int, tuple[int, object]] = {}
    for value in waiting:
        kind = type(value)
        if kind in _COMMON_CONSTANTS or (kind not in _COMMON_OTHERS and _is_constant(kind)):
            text = repr(value)
        elif id(value) in seen:
            number, _ = seen[id(value)]
            text = f"#{number}"
        else:
            # Whether equal constants are one object depends on how the module was loaded.
            if kind not in (tuple, frozenset, CodeType):
                seen[id(value)] = len(seen), value
            parts = cast(tuple[object, ...], value) if kind is tuple else [*walk.parts(value)]
            waiting += parts  # this loop visits them later
            text = f"{kind.__name__}[{len(parts)}]"
        lines.append(text)
    return Fingerprint(sha256("\n".join(lines).encode()).digest(), walk.classes, walk.blind_spot)


def _is_constant(kind: type) -> bool:
    return issubclass(kind, _CONSTANTS) and not issubclass(kind, Enum)


class _Walk:
    """The rules that split a value into the parts which count for the fingerprint.

    Attributes:
        classes: the program's own classes that it has met so far.
        blind_spot: the last one that it has met.
    """

    def __init__(self, packages: set[str]) -> None:
        self.classes: dict[str, type] = {}
        self.blind_spot: str | None = None
        self._packages = packages
        self._own: dict[str, bool] = {}

    def parts(self, value: Any) -> Iterable[object]:
        """What the behaviour of ``value`` depends on."""
        # Not `isinstance`, which evaluates proxies such as the settings of Django.
        kind = type(value)
        if issubclass(kind, type):
            return self._of_class(value)
        if kind is FunctionType:
            return self._of_function(value)
        if kind is CodeType:
            return code_parts(value)
        if issubclass(kind, dict | MappingProxyType):
            return list(value.items())
        if issubclass(kind, set | frozenset):
            # The order of a set differs between processes.
            return sorted(value, key=repr)
        return (kind, *(value if issubclass(kind, list | tuple) else self._of_object(value, kind)))

    def _of_object(self, value: Any, kind: type) -> Iterable[object]:
        """Return the parts of an instance. Most objects of libraries have none that count."""
        if kind is ModuleType and self._is_own(value.__name__):
            self.blind_spot = f"the module {value.__name__} is used as a value"
        for known, names in _ATTRIBUTES:
            if issubclass(kind, known):
                return [getattr(value, name) for name in names]
        if self._is_own(kind.__module__) or is_dataclass(kind):
            return [object.__getstate__(value)]
        if kind.__name__ in _OF_LIBRARIES:
            return [getattr(value, name, None) for name in _OF_LIBRARIES[kind.__name__]]
        if issubclass(kind, tzinfo):
            return [str(value)]
        if kind.__module__.partition(".")[0] not in sys.stdlib_module_names:
            return []
        wrapped = getattr(value, "__wrapped__", None)
        return name_of(value), wrapped, get_origin(value), get_args(value)

    def _of_class(self, cls: type) -> Iterator[object]:
        yield name_of(cls)
        if not self._is_own(cls.__module__):
            return
        # The first one: the methods of a dataclass with slots refer to a discarded namesake.
        self.classes.setdefault(name_of(cls), cls)
        yield cls.__bases__
        yield _field_types(cls)
        # The fields of pydantic and attrs, and the members of an enum.
        for name in ("model_fields", "__private_attributes__", "__attrs_attrs__", "__members__"):
            yield getattr(cls, name, None)
        for name, member in sorted(vars(cls).items()):
            # Python and libraries keep caches and line numbers under such names.
            is_special = name.startswith("_") and name.endswith("_")
            is_code = type(member) in (FunctionType, classmethod, staticmethod)
            if not is_special or (is_code and name not in ("__hash__", "__annotate_func__")):
                yield from (name, member)

    def _of_function(self, function: FunctionType) -> Iterator[object]:
        yield name_of(function)
        yield getattr(function, "__wrapped__", None)
        yield getattr(function, "registry", None)  # of `singledispatch`
        yield function.__defaults__
        yield function.__kwdefaults__
        yield from function_parts(function, self._is_own)
        for step in blind_spots(function, self._is_own):
            self.blind_spot = f"{name_of(function)} {step}"

    def _is_own(self, module: str) -> bool:
        if module not in self._own:
            self._own[module] = self._is_of_program(module)
        return self._own[module]

    def _is_of_program(self, module: str) -> bool:
        """Whether ``module`` is in a package of the roots, or is a file that is not installed."""
        package = module.partition(".")[0]
        if package == "quorumlog" or package in sys.stdlib_module_names:
            return False
        file = getattr(sys.modules.get(module), "__file__", None)
        return package in self._packages or (file is not None and "-packages/" not in file)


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
        with suppress(NameError, AttributeError, TypeError):
            holder = type("Field", (), {"__annotations__": {name: hint}})
            hints[name] = get_type_hints(holder, scope, {}, include_extras=True)[name]
    return hints
