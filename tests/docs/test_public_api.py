"""The border of the public API (docs/design/compatibility.md)."""

import ast
import inspect
import re
from functools import cache
from pathlib import Path

import pytest

from compatibility.names import released
from docs.examples import ROOT
from tools.python_api import exported

EXPORTED = {path: value for path, value in exported().items() if callable(value)}
CLASSES = {value for value in EXPORTED.values() if isinstance(value, type)}

ONLY_AWAITED = {"Granting", "MemoryClient", "Opening", "OpeningStore"}
"""Programs use these only with ``await`` or ``with``."""
ONLY_FOR_ASYNCIO = {"InMemoryGroup", "MachineGroup", "Node", "Replicated"}


def own_bases(kind):
    return [base for base in kind.__mro__ if base.__module__.startswith("quorumlog")]


@cache
def definitions(file):
    body = ast.parse(Path(file).read_text("utf-8")).body
    return {node.name: node for node in body if isinstance(node, ast.ClassDef)}


def names_in(annotation, owner):
    """The names in an annotation, without those that are known to be of other packages."""
    text = ast.unparse(annotation) if isinstance(annotation, ast.AST) else str(annotation)
    known = vars(inspect.getmodule(owner))
    return {
        name
        for name in re.findall(r"(?<!asyncio\.)\b\w+", text)
        if getattr(known.get(name, owner), "__module__", "").startswith("quorumlog")
    }


def members(kind):
    """What an editor offers for an instance, with the annotation of its value or result."""
    found = {}
    for base in reversed(own_bases(kind)):
        definition = definitions(inspect.getfile(base))[base.__name__]
        for node in ast.walk(definition):
            match node:
                case ast.Attribute(ast.Name("self"), name, ast.Store()):
                    found.setdefault(name, set())
        for node in definition.body:
            match node:
                case ast.FunctionDef() | ast.AsyncFunctionDef():
                    found[node.name] = names_in(node.returns, base)
                case ast.AnnAssign(ast.Name(name), annotation):
                    found[name] = names_in(annotation, base)
    return {name: names for name, names in found.items() if not name.startswith("_")}


def test_what_calls_return_is_exported():
    files = [file for part in ("src", "log", "replication") for file in (ROOT / part).rglob("*.py")]
    source = "\n".join(file.read_text("utf-8") for file in files)
    internal = set(re.findall(r"^class (\w+)", source, re.MULTILINE))
    internal -= {kind.__name__ for kind in CLASSES} | ONLY_AWAITED
    internal.remove("Kind")  # in results, this is the Literal for the kinds of groups
    results = {
        path: names_in(value.__annotations__["return"], value)
        for path, value in EXPORTED.items()
        if inspect.isfunction(value)
    }
    for kind in CLASSES:
        results |= {f"{kind.__name__}.{name}": names for name, names in members(kind).items()}
    del results["ConsumedBatch.batch"]  # internal, but an argument of the released constructor
    found = {path: internal & names for path, names in results.items()}
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.long
def test_a_new_public_member_is_described():
    """An internal member needs an underscore, also if other modules use it."""
    known = {tuple(path.split(".")[-2:]) for path in released()}
    parts = [ROOT / "docs" / part for part in ("guides", "operations", "reference")]
    manual = "\n".join(page.read_text("utf-8") for part in parts for page in part.glob("*.md"))
    described = set(re.findall(r"[.`](\w+)", manual))
    found = [
        f"{kind.__name__}.{name}"
        for kind in CLASSES
        if not issubclass(kind, BaseException)
        for name in members(kind).keys() - described
        if (kind.__name__, name) not in known
        and not any(
            re.search(rf"\b{name}[:,`]", f"{base.__doc__} {base.__init__.__doc__}")
            for base in own_bases(kind)
        )
    ]
    assert sorted(found) == []


def test_the_names_of_classes_for_asyncio_begin_with_async():
    for path, kind in EXPORTED.items():
        name = path.rpartition(".")[2]
        assert not name.startswith("Sync")
        if isinstance(kind, type) and name not in ONLY_FOR_ASYNCIO:
            methods = [each for each in members(kind) if not each.endswith("_async")]
            if any(inspect.iscoroutinefunction(getattr(kind, each, None)) for each in methods):
                assert name.startswith("Async")
