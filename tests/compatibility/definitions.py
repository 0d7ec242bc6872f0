"""Divides a Python file into its top-level definitions, and finds what each of them refers to."""

import ast
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_IMPORTS = (ast.Import, ast.ImportFrom)
_DURATION = re.compile(r"^(@|pytestmark = )pytest\.mark\.(cluster|long|slow)$", re.MULTILINE)
_WING = re.compile(r"(?<=\bquorumlog\.)(server|_shared|_base)\.")
_parse = cache(ast.parse)  # many files are the same in several releases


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

    @cached_property
    def is_test(self) -> bool:
        is_named_so = any(name.startswith(("test_", "Test")) for name in self.names)
        is_collected = self.module.path.name.startswith("test_") and not self.imported
        return is_named_so and is_collected and not self.is_fixture

    @cached_property
    def is_fixture(self) -> bool:
        return re.search(r"\.fixture\b", self._decorators) is not None

    @cached_property
    def is_implicit(self) -> bool:
        """Whether it affects tests that do not name it."""
        is_call = isinstance(self.node, ast.Expr) and isinstance(self.node.value, ast.Call)
        return is_call or "pytestmark" in self.names or "autouse=True" in self._decorators

    @cached_property
    def code(self) -> str:
        """Equal for definitions that do the same. It ignores layout, comments, docstrings, the
        module of an imported name, the wing in a path, and the name and duration marker of a test.
        """
        if self.imported:
            return f"{self.imported.rpartition('.')[2]} as {self.names[0]}"
        text = _DURATION.sub("", "\n".join(self.module.lines[_lines_of(self.node)]))
        text = _WING.sub("", text)
        return _normalized(text.replace(self.names[0], "test", 1) if self.is_test else text)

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
            Definition(self, part) for node in _parse(source).body for part in _split(node)
        ]
        self.by_name: defaultdict[str, list[Definition]] = defaultdict(list)
        self.changes: defaultdict[str, list[Definition]] = defaultdict(list)
        """Statements such as ``CASES["a"] = 1``, by the name whose value they change."""
        for definition in self.definitions:
            for name in definition.names:
                self.by_name[name].append(definition)
            if changed := re.match(r"(\w+)[.\[]", self.lines[definition.node.lineno - 1]):
                self.changes[changed[1]].append(definition)

    def rewritten(self, kept: list[Definition], locate: Callable[[str], str | None]) -> str:
        """Return the source with only these definitions, at their line numbers, and with the
        present paths of what it imports or patches."""
        lines = [""] * len(self.lines)
        for each in kept:
            span = _lines_of(each.node)
            if not each.imported:
                lines[span] = [_with_present_paths(line, locate) for line in self.lines[span]]
            elif locate(each.imported) == each.imported:
                lines[span.start] += f"{ast.unparse(each.node)}; "
            else:
                lines[span.start] += f"{_import(locate(each.imported), each.names[0])}; "
        return "\n".join(lines)


def _with_present_paths(line: str, locate: Callable[[str], str | None]) -> str:
    """For imports in functions and in the texts of programs, and for the targets of patches."""

    def imports(match: re.Match[str]) -> str:
        paths = {name: f"{match[1]}.{name}" for name in match[2].split(", ")}
        if all(locate(path) in (path, None) for path in paths.values()):
            return match[0]
        return "; ".join(_import(locate(path) or path, name) for name, path in paths.items())

    if "quorumlog." not in line:
        return line
    line = re.sub(r"from (quorumlog[\w.]+) import (\w+(?:, \w+)*)", imports, line)
    return re.sub(r'(?<=setattr\(")quorumlog[\w.]+', lambda it: locate(it[0]) or it[0], line)


def _import(path: str, alias: str) -> str:
    package, _, name = path.rpartition(".")
    return f"from {package} import {name}" + ("" if name == alias else f" as {alias}")


@cache
def _normalized(text: str) -> str:
    tree = ast.parse(text)
    waiting = [tree]
    for node in waiting:
        if ast.get_docstring(node, clean=False) is not None:
            del node.body[0]
        waiting += (each for each in node.body if isinstance(each, (*_FUNCTIONS, ast.ClassDef)))
    return ast.unparse(tree)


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
