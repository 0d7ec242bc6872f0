"""Lists the names that a release offers, each with the words by which a page shows it.

As a program, it prints them as JSON. It runs with the last release and with the present code.
"""

import dis
import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Unpack, get_args, get_origin, get_overloads

import click

import quorumlog
from quorumlog.cli.main import cli
from quorumlog.server.http import openapi, routes
from upgrade.public_objects import public_objects
from upgrade.release import RELEASES, source_of

Entries = Iterator[tuple[str, list[str]]]
"""Names, each with the patterns that a page matches if it shows the name."""

_PACKAGE = Path(quorumlog.__file__).parent


def offered() -> dict[str, list[str]]:
    return dict([*_python(), *_commands(cli, "quorumlog"), *_variables(), *_grpc(), *_http()])


@cache
def released() -> dict[str, list[str]]:
    """What the last release offers."""
    path = os.pathsep.join(
        map(str, [source_of(RELEASES[max(RELEASES)]), Path(__file__).parents[1]])
    )
    command = [sys.executable, "-P", "-m", "compatibility.names"]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": path}))


def _word(word: str) -> str:
    # A pattern that begins with the word is found many times faster.
    word = re.escape(word)
    return rf"{word}(?<![\w-]{word})(?![\w-])"


def _python() -> Entries:
    """Such as ``quorumlog.Client``, ``quorumlog.Client.queue`` and ``quorumlog.open(fsync=)``.
    The settings of nodes and topics are members of ``NodeConfig`` and ``TopicConfig``."""
    for path, value in public_objects().items():
        yield from _with_arguments(path, value)
        for name in _members(value) if isinstance(value, type) else ():
            yield from _with_arguments(f"{path}.{name}", getattr(value, name, None))


def _members(kind: type) -> set[str]:
    found = {each.name for each in fields(kind)} if is_dataclass(kind) else set()
    for base in kind.__mro__:
        if base.__module__.startswith("quorumlog"):
            found |= {*vars(base), *inspect.get_annotations(base)}
            if inspect.isfunction(base.__init__):
                steps = dis.get_instructions(base.__init__)
                found |= {each.argval for each in steps if each.opname == "STORE_ATTR"}
    found -= set(getattr(kind, "_former_names", ()))  # which release 0.8 hides
    return {name for name in found if not name.startswith("_")}


def _with_arguments(path: str, value: Any) -> Entries:
    name = _word(path.rpartition(".")[2])
    yield path, [name]
    forms = [value, *get_overloads(value)] if inspect.isroutine(value) else [value]
    for form in filter(callable, forms):
        for keyword in _keywords(form):
            yield f"{path}({keyword}=)", [name, _word(keyword)]


def _keywords(function: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # built in
        return
    for each in parameters:
        if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY) and each.name != "self":
            yield each.name
        elif each.kind is each.VAR_KEYWORD and get_origin(each.annotation) is Unpack:
            yield from get_args(each.annotation)[0].__annotations__


def _commands(command: click.Command, path: str) -> Entries:
    """Such as ``quorumlog topic trim`` and ``quorumlog topic trim --before``."""
    name = _word(path.removeprefix("quorumlog "))
    yield path, [name]
    for each in command.params:
        for flag in (*each.opts, *each.secondary_opts) if isinstance(each, click.Option) else ():
            yield f"{path} {flag}", [name, _word(flag)]
    for word, below in getattr(command, "commands", {}).items():
        yield from _commands(below, f"{path} {word}")


def _sources(folder: Path) -> str:
    # The package has links to the folders at the root of the repository.
    return "\n".join(
        Path(directory, file).read_text("utf-8")
        for directory, _, files in os.walk(folder, followlinks=True)
        for file in files
        if file.endswith(".py")
    )


def _variables() -> Entries:
    """Those of the environment, and the settings of Django and of eventsourcing."""
    names = {f"QUORUMLOG_{each.name.upper()}" for each in fields(quorumlog.NodeConfig)}
    for name in names.union(re.findall(r"QUORUMLOG_[A-Z_]*[A-Z]\b", _sources(_PACKAGE))):
        yield name, [_word(name)]


def _grpc() -> Entries:
    """Such as ``quorumlog.v1.Records/Append``."""
    for path in _PACKAGE.glob("protocol/_pb/*_pb2.py"):
        file = import_module(f"quorumlog.protocol._pb.{path.stem}").DESCRIPTOR
        for service in file.services_by_name.values():
            for method in service.methods:
                yield f"{service.full_name}/{method.name}", [_word(method.name)]


def _http() -> Entries:
    """Such as ``GET /v1/topics``, ``GET /v1/topics?usage`` and ``GET /readyz``."""
    for path, operations in openapi.describe(routes.ROUTES)["paths"].items():
        shown = re.sub(r"\{\w+\}", r"[^/\\s?]+", path) + r"(?![\w/-])"
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            yield route, [shown]
            for each in operation.get("parameters", ()):
                if each["in"] != "path":
                    yield f"{route}?{each['name']}", [shown, _word(each["name"])]
    for path in re.findall(r'"(/[a-z]+)/?"', _sources(_PACKAGE / "server")):
        yield f"GET {path}", [rf"{path}\b"]


if __name__ == "__main__":
    json.dump(offered(), sys.stdout)
