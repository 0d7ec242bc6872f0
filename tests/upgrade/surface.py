"""Lists the public API: Python names and arguments, commands, gRPC calls and HTTP routes.

PYTHONPATH=../release/src:tests python -m upgrade.surface >tests/upgrade/surface-0.7.json

It runs with every release, so it leaves out what a release does not have. The file also gets the
parts of ``served_surface.py``.
"""

import ast
import dataclasses
import functools
import importlib
import inspect
import json
import re
import sys
from collections.abc import Iterator
from enum import EnumType
from pathlib import Path
from types import ModuleType
from typing import Any, get_overloads

import click
from google.protobuf.descriptor import Descriptor, FileDescriptor

import quorumlog
from quorumlog import errors
from quorumlog.cli.main import cli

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
_PACKAGES_WITH_PROTOCOLS = ("protocol", "api", "log", "tables", "_shared.tables")
_ALSO_RETURNED = {
    "quorumlog.log.cleaning.compaction": ("CompactionReport",),
    "quorumlog.client.admin.permissions": ("Permissions", "SyncPermissions"),
    "quorumlog.client.permissions": ("Permissions", "SyncPermissions"),  # up to release 0.3
}
"""No annotation leads to these classes while a program runs."""
_INTERNAL_RESULTS = re.compile(
    r"\.(confirm|take_batch|ready_batch|drafter|commits|source|require_keyed|open_chunks)$"
    r"|(ConsumedBatch.batch|Job.settle_soon|EventTypes.encode|Projection.tables)$"
)
"""These members look public and keep working, but what they return is not public."""


def surface() -> dict[str, dict[str, Any]]:
    parameters, _ = _python()
    return {
        "python": parameters,
        "command line": dict(_commands(cli, "")),
        "grpc": dict(each for file in _protocol_files() for each in _grpc(file)),
        "http": dict(_http()),
    }


def calls_in(declared: dict[str, dict[str, Any]]) -> list[str]:
    """The names of the gRPC calls in the result of :func:`surface`."""
    return [name for name in declared["grpc"] if "/" in name]


def _module(name: str) -> ModuleType | None:
    # By its file, because an installed package may offer the modules of another release.
    path = Path(quorumlog.__file__).parent.joinpath(*name.split(".")[1:])
    exists = (path / "__init__.py").exists() or path.with_suffix(".py").exists()
    return importlib.import_module(name) if exists else None


def public_objects() -> dict[str, Any]:
    """The exported values, and the classes that their methods return."""
    _, objects = _python()
    for package in _FURTHER_PACKAGES:
        if module := _module(package):
            objects |= {f"{package}.{name}": getattr(module, name) for name in module.__all__}
    return objects


def overloads() -> dict[str, list[list[str] | None]]:
    """The forms of the methods that take ``*arguments``, and name these in their overloads."""
    parameters, objects = _python()
    return {
        path: [_parameters(each) for each in get_overloads(member)]
        for name, kind in objects.items()
        if isinstance(kind, type)
        for path, member in _members(name, kind)
        if "*arguments" in (parameters[path] or ()) and get_overloads(member)
    }


def _python() -> tuple[dict[str, list[str] | None], dict[str, Any]]:
    """Return the parameters of all public names, members included, and :func:`public_objects`."""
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
    found = {name: _parameters(value) for name, value in exported.items()}
    waiting = list(exported.items())
    for place, names in _ALSO_RETURNED.items():
        if module := _module(place):
            found |= dict.fromkeys(names)
            waiting += [(name, getattr(module, name)) for name in names]
    seen = {value for value in exported.values() if isinstance(value, type)}
    for name, value in waiting:
        members = dict(_members(name, value)) if isinstance(value, type) else {name: value}
        for path, member in members.items():
            found[path] = _parameters(member)
            if _INTERNAL_RESULTS.search(path):
                continue
            for result in _results(value, path, member):
                if result not in seen:
                    seen.add(result)
                    # Programs unpack tuples. They construct none of the other classes.
                    is_tuple = issubclass(result, tuple)
                    found[result.__name__] = _parameters(result) if is_tuple else None
                    waiting.append((result.__name__, result))
    return found, dict(waiting)


def _members(name: str, kind: type) -> Iterator[tuple[str, Any]]:
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    hidden = getattr(kind, "_former_names", ())
    for each in sorted({*dir(kind), *hidden, *(field.name for field in fields)}):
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
        if module == "lazy":
            module = importlib.import_module("quorumlog.lazy").__name__
        found = getattr(sys.modules.get(module or getattr(owner, "__module__", "")), last, None)
        if found is None and inspect.isfunction(function):
            found = _imported_later(function.__module__).get(last)
        if isinstance(found, type) and not _is_foreign(found):
            yield found


@functools.cache
def _imported_later(module: str) -> dict[str, Any]:
    """The names that a module of the client imports only for type checkers, up to release 0.6."""
    return {
        alias.name: getattr(importlib.import_module(each.module), alias.name)
        for block in ast.parse(inspect.getsource(sys.modules[module])).body
        if isinstance(block, ast.If) and module.startswith("quorumlog.client")
        for each in block.body
        if isinstance(each, ast.ImportFrom) and each.module
        for alias in each.names
    }


def _parameters(function: Any) -> list[str] | None:
    """As in a signature: ``name=`` is optional, and keywords follow ``*`` or ``*name``."""
    if not callable(function):
        return None
    if isinstance(function, EnumType):
        return None  # its signature is Python's, and differs between releases of Python
    try:
        signature = inspect.signature(function)
    except ValueError:  # built in
        return None
    bare = [
        each.replace(
            annotation=each.empty, default=each.empty if each.default is each.empty else None
        )
        for each in signature.parameters.values()
    ]
    text = str(inspect.Signature(bare))[1:-1].replace("=None", "=")
    return text.split(", ") if text else []


def _commands(command: click.Command, path: str) -> Iterator[tuple[str, Any]]:
    context = click.Context(command)
    for number, each in enumerate(
        each for each in command.params if isinstance(each, click.Argument)
    ):
        yield f"{path} argument {number}", {"is_required": each.required, "count": each.nargs}
    for each in command.get_params(context):
        if isinstance(each, click.Option):
            for flag in (*each.opts, *each.secondary_opts):
                yield f"{path} {flag}", {"is_required": each.required, "is_flag": each.is_flag}
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from _commands(below, f"{path} {name}".strip())


def _protocol_files() -> Iterator[FileDescriptor]:
    """The files with services, the files that they import, and that of the records in a batch."""
    root = Path(quorumlog.__file__).parent
    for package in _PACKAGES_WITH_PROTOCOLS:
        for path in sorted(root.joinpath(*package.split(".")).glob("_pb/*_pb2.py")):
            file = importlib.import_module(f"quorumlog.{package}._pb.{path.stem}").DESCRIPTOR
            if file.services_by_name or path.stem == "record_pb2":
                yield file
                yield from file.dependencies


def _grpc(file: FileDescriptor) -> Iterator[tuple[str, Any]]:
    for service in file.services_by_name.values():
        for method in service.methods:
            types = [method.input_type.full_name, method.output_type.full_name]
            streams = [method.client_streaming, method.server_streaming]
            yield f"{service.full_name}/{method.name}", types + streams
    yield from _enums(file)
    for message in file.message_types_by_name.values():
        yield from _fields(message)


def _fields(message: Descriptor) -> Iterator[tuple[str, Any]]:
    for field in message.fields:
        kind = field.message_type.full_name if field.message_type else field.type
        yield field.full_name, [field.number, kind, field.is_repeated]
    yield from _enums(message)
    for nested in message.nested_types:
        yield from _fields(nested)


def _enums(owner: FileDescriptor | Descriptor) -> Iterator[tuple[str, Any]]:
    for enum in owner.enum_types_by_name.values():
        for value in enum.values:
            yield f"{enum.full_name}.{value.name}", value.number


def _http() -> Iterator[tuple[str, Any]]:
    """Routes, their parameters, and the members of their JSON, which ``--json`` has too."""
    package = next(
        (name for name in ("quorumlog.server.http", "quorumlog.http") if _module(name)),
        "quorumlog.http_api",
    )
    routes, openapi = _module(f"{package}.routes"), _module(f"{package}.openapi")
    if routes is None or openapi is None:
        return
    described = openapi.describe(routes.ROUTES)
    for name, schema in described["components"]["schemas"].items():
        yield from _json_members(name, schema)
    for path, operations in described["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            yield route, {}
            for each in operation.get("parameters", ()):
                yield f"{route} {each['name']}", {"is_required": each.get("required", False)}
            yield from _json_members(f"{route} request", operation.get("requestBody"))
            yield from _json_members(f"{route} response", operation["responses"])


def _json_members(path: str, schema: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(schema, list):
        for each in schema:
            yield from _json_members(path, each)
    elif isinstance(schema, dict):
        for key, value in schema.items():
            if key != "properties":
                yield from _json_members(path, value)
                continue
            for name, member in value.items():
                yield f"{path}.{name}", {}
                yield from _json_members(f"{path}.{name}", member)


if __name__ == "__main__":
    found = surface() | {"overloads": overloads()}
    if not quorumlog.__version__.startswith("0.1."):
        from upgrade.served_surface import served_surface

        found |= served_surface(calls_in(found))
    parts = []
    for part, entries in found.items():
        lines = (f"  {json.dumps(name)}: {json.dumps(entries[name])}" for name in sorted(entries))
        parts.append(f' "{part}": {{\n' + ",\n".join(lines) + "\n }")
    print("{\n" + ",\n".join(parts) + "\n}")
