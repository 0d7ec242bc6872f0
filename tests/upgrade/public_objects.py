"""Finds the public values of the Python API.

It runs with every release, so it leaves out what a release does not have.
"""

import ast
import dataclasses
import functools
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import quorumlog
from quorumlog import errors

_PACKAGES = (
    "",
    ".coordination",
    ".eventsourcing",
    ".eventstore",
    ".outbox",
    ".projections",
    ".testing",
    ".tracing",
)
_FURTHER_PACKAGES = ("quorumlog.backups", "quorumlog.discovery")
"""They are public only as far as their guides describe them."""
_ALSO_RETURNED = {
    "quorumlog.log.cleaning.compaction": ("CompactionReport",),
    "quorumlog.client.admin.permissions": ("Permissions",),
    "quorumlog.client.permissions": ("Permissions", "SyncPermissions"),  # up to release 0.3
}
"""No annotation leads to these classes while a program runs."""
_INTERNAL_RESULTS = re.compile(r"(ConsumedBatch.batch|Projection.tables)$")
"""These members look public, but what they return is not."""


def _module(name: str) -> ModuleType | None:
    # By its file, because an installed package may offer the modules of another release.
    path = Path(quorumlog.__file__).parent.joinpath(*name.split(".")[1:])
    exists = (path / "__init__.py").exists() or path.with_suffix(".py").exists()
    return importlib.import_module(name) if exists else None


def public_objects() -> dict[str, Any]:
    """The exported values, and the classes that their methods return."""
    exported = {
        f"{module.__name__}.{name}": getattr(module, name)
        for package in _PACKAGES
        if (module := _module(f"quorumlog{package}"))
        for name in getattr(module, "__all__", ())
    }
    exported |= {
        f"quorumlog.errors.{name}": value
        for name, value in vars(errors).items()
        if isinstance(value, type) and value.__module__ == errors.__name__
    }
    waiting = list(exported.items())
    for place, names in _ALSO_RETURNED.items():
        if module := _module(place):
            waiting += [(name, getattr(module, name)) for name in names]
    seen = {value for value in exported.values() if isinstance(value, type)}
    for name, value in waiting:
        members = dict(_members(name, value)) if isinstance(value, type) else {name: value}
        for path, member in members.items():
            if _INTERNAL_RESULTS.search(path):
                continue
            for result in _results(value, path, member):
                if result not in seen:
                    seen.add(result)
                    waiting.append((result.__name__, result))
    objects = dict(waiting)
    for package in _FURTHER_PACKAGES:
        if module := _module(package):
            objects |= {f"{package}.{name}": getattr(module, name) for name in module.__all__}
    return objects


def _members(name: str, kind: type) -> Iterator[tuple[str, Any]]:
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    for each in sorted({*dir(kind), *(field.name for field in fields)}):
        is_builtin = any(each in dir(base) for base in kind.__mro__ if _is_foreign(base))
        if not each.startswith("_") and not is_builtin:
            yield f"{name}.{each}", getattr(kind, each, None)


def _is_foreign(kind: type) -> bool:
    return not kind.__module__.startswith("quorumlog")


def _results(owner: Any, path: str, member: Any) -> Iterator[type]:
    """The classes in the annotation of a result or of a field, which may be text."""
    function = getattr(member, "fget", None) or getattr(member, "func", member)
    if inspect.isfunction(function):
        annotation = inspect.unwrap(function).__annotations__.get("return", "")
    else:
        annotation = getattr(owner, "__annotations__", {}).get(path.rpartition(".")[2], "")
    for name in re.findall(r"[\w.]+", str(annotation)):
        module, _, last = name.rpartition(".")
        if module == "lazy":  # in release 0.8
            module = importlib.import_module("quorumlog._base.lazy").__name__
        found = getattr(sys.modules.get(module or getattr(owner, "__module__", "")), last, None)
        if found is None and inspect.isfunction(function):
            found = _imported_later(function.__module__).get(last)
        if isinstance(found, type) and not _is_foreign(found):
            yield found


@functools.cache
def _imported_later(module: str) -> dict[str, Any]:
    """The names that a module of the client imports only for type checkers."""
    return {
        alias.name: getattr(importlib.import_module(each.module), alias.name)
        for block in ast.parse(inspect.getsource(sys.modules[module])).body
        if isinstance(block, ast.If) and module.startswith("quorumlog.client")
        for each in block.body
        if isinstance(each, ast.ImportFrom) and each.module
        for alias in each.names
    }
