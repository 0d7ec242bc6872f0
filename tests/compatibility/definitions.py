"""Divides a Python file into its top-level definitions, and finds what each of them refers to."""

import ast
import re
from collections import defaultdict
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_IMPORTS = (ast.Import, ast.ImportFrom)


@dataclass
class References:
    names: set[str] = field(default_factory=set)
    """Variables, also with their attributes, as in ``quorumlog.errors.Closed``."""
    attributes: set[str] = field(default_factory=set)
    """Of objects other than ``self``."""
    parameters: set[str] = field(default_factory=set)
    imports: set[str] = field(default_factory=set)
    texts: set[str] = field(default_factory=set)


@dataclass(eq=False)
class Definition:
    """A top-level statement. Each name of an import statement is a definition of its own."""

    module: "Module"
    node: ast.stmt

    @cached_property
    def names(self) -> list[str]:
        return list(_bound_names(self.node))

    @cached_property
    def imported(self) -> str | None:
        return next(_imported_paths(self.node), None)

    @cached_property
    def _decorators(self) -> str:
        return " ".join(map(ast.unparse, getattr(self.node, "decorator_list", ())))

    @property
    def is_test(self) -> bool:
        return getattr(self.node, "name", "").startswith(("test_", "Test")) and not self.is_fixture

    @cached_property
    def is_fixture(self) -> bool:
        return re.search(r"\.fixture\b", self._decorators) is not None

    @cached_property
    def is_implicit(self) -> bool:
        """Whether it affects tests that do not name it."""
        is_call = isinstance(self.node, ast.Expr) and isinstance(self.node.value, ast.Call)
        return is_call or "pytestmark" in self.names or "autouse=True" in self._decorators

    @cached_property
    def text(self) -> str:
        return "\n".join(self.module.lines[_lines_of(self.node)])

    @cached_property
    def references(self) -> References:
        found = References()
        waiting: list[ast.AST] = [self.node]
        for node in waiting:
            match node:
                case ast.Name(name, ast.Load()):
                    found.names.add(name)
                    continue
                case ast.Constant(value):
                    if isinstance(value, str):
                        found.texts.add(value)
                    continue
                case ast.Load() | ast.Expr(ast.Constant()):  # the second is a docstring
                    continue
                case ast.Attribute(ast.Name("self" | "cls")):
                    continue
                case ast.Attribute(attr=name):
                    found.attributes.add(name)
                    found.names.add(_dotted(node))
                case ast.Call(function, [_, ast.Constant(str(name)), *_]):
                    if _dotted(function).endswith(("attr", "patch.object")):
                        found.attributes.add(name)
                case ast.arg(name):
                    found.parameters.add(name)
                case ast.Import() | ast.ImportFrom():
                    found.imports.update(_imported_paths(node))
            waiting += ast.iter_child_nodes(node)
        return found


class Module:
    def __init__(self, name: str, path: Path) -> None:
        self.name, self.path = name, path
        source = path.read_text("utf-8")
        self.lines = source.split("\n")
        self.definitions = [
            Definition(self, part) for node in ast.parse(source).body for part in _split(node)
        ]
        self.by_name: defaultdict[str, list[Definition]] = defaultdict(list)
        for definition in self.definitions:
            for name in definition.names:
                self.by_name[name].append(definition)

    def rewritten(self, omitted: Container[Definition], new_paths: dict[str, str]) -> str:
        """Return the source without some definitions. The others keep their line numbers."""
        lines = [""] * len(self.lines)
        for each in self.definitions:
            if each in omitted:
                continue
            span = _lines_of(each.node)
            if each.imported in new_paths:
                package, _, name = new_paths[each.imported].rpartition(".")
                lines[span.start] += f"from {package} import {name} as {each.names[0]}; "
            elif each.imported:
                lines[span.start] += f"{ast.unparse(each.node)}; "
            else:
                lines[span] = self.lines[span]
        return "\n".join(lines)


def _split(node: ast.stmt) -> list[ast.stmt]:
    if not isinstance(node, _IMPORTS):
        return [node]
    return [type(node)(**vars(node) | {"names": [alias]}) for alias in node.names]


def _lines_of(node: ast.stmt) -> slice:
    first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
    return slice(first - 1, node.end_lineno)


def _bound_names(node: ast.AST) -> Iterator[str]:
    if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
        yield node.name
    elif isinstance(node, ast.alias):
        yield node.asname or node.name.partition(".")[0]
    elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        yield node.id
    elif not isinstance(node, ast.comprehension):
        for child in ast.iter_child_nodes(node):
            yield from _bound_names(child)


def _imported_paths(node: ast.AST) -> Iterator[str]:
    if isinstance(node, _IMPORTS):
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        yield from (prefix + alias.name for alias in node.names)


def _dotted(node: ast.expr) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""
