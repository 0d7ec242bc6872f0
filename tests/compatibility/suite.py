"""Finds the code that each test of a tree reaches. It parses only the files that it is asked about.

A test *reaches* the definitions that it names, its fixtures, the programs whose files it names, and
all that those reach. The search stops at the shared modules, which are the same in all trees.
"""

import re
from collections import defaultdict
from collections.abc import Container, Iterator
from fnmatch import fnmatch
from functools import cache
from pathlib import Path
from typing import Final

from compatibility.definitions import Definition, Module
from compatibility.product import imports_in

_CODE_BLOCK: Final = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
_TEST: Final = re.compile(r"\n(?:(?:async )?def (?=test_)|(?:class )?(?=Test\w+(?:[(:]| =)))(\w+)")


class Suite:
    def __init__(self, tree: Path, shared: Container[str]) -> None:
        self.tree, self.shared = tree, shared
        self.files = python_files(tree / "tests") | {
            f"{folder}.{name}".rstrip("."): path
            for folder in ("examples", "packages")
            for name, path in python_files(tree / folder).items()
        }
        self.pages = {
            str(page.relative_to(tree)): _CODE_BLOCK.findall(page.read_text("utf-8"))
            for page in sorted((*tree.glob("*.md"), *tree.glob("docs/**/*.md")))
        }
        self.tests: dict[str, str] = {}
        """The module of each test function or class, by its id."""
        self._namesakes: defaultdict[str, list[str]] = defaultdict(list)
        for module, path in self.files.items():
            if path.name.startswith("test_"):
                file = path.relative_to(tree)
                for name in _TEST.findall("\n" + path.read_text("utf-8")):
                    self.tests[f"{file}::{name}"] = module
                    self._namesakes[name].append(f"{file}::{name}")
                    self._namesakes[path.name].append(f"{file}::{name}")
        self.modules: dict[str, Module] = {}
        """The files that have been parsed."""
        self.uses = cache(lambda definition: set(self._follow(definition)))

    def module(self, name: str) -> Module:
        if name not in self.modules:
            self.modules[name] = Module(name, self.files[name])
        return self.modules[name]

    def definition(self, test: str) -> Definition | None:
        """None if the test only stands in a string."""
        found = self.module(self.tests[test]).by_name.get(test.partition("::")[2])
        return found[-1] if found else None

    def namesakes(self, test: str) -> list[str]:
        """The tests that may be this one of another tree: it may have been moved, or renamed."""
        file, _, name = test.partition("::")
        return self._namesakes.get(name) or self._namesakes.get(Path(file).name, [])

    def reach(self, start: Definition) -> set[Definition | str]:
        """The definitions that ``start`` reaches, and the dotted paths that they refer to."""
        reached: set[Definition | str] = {start}
        waiting = [start]
        for each in waiting:
            new = self.uses(each) - reached
            reached |= new
            waiting += (it for it in new if isinstance(it, Definition))
        return reached

    def fingerprint(self, test: Definition) -> set[str]:
        """All code and pages that a test reaches, in whichever files they stand."""
        reached = [each for each in self.reach(test) if isinstance(each, Definition)]
        pages = {it for each in reached for it in each.references.texts if it.endswith(".md")}
        return {each.code for each in reached if each.code} | {
            str(blocks)
            for name in pages
            for page, blocks in self.pages.items()
            if fnmatch(page, f"*{name}")
        }

    def _follow(self, definition: Definition) -> Iterator[Definition | str]:
        module, references = definition.module, definition.references
        for path in references.imports:
            yield from self._resolve(path)
        for name in references.names:
            first, _, rest = name.partition(".")
            for each in module.by_name.get(first, ()):
                yield each
                if rest and each.imported:
                    is_package = each.imported.startswith(f"{first}.")
                    yield from self._resolve(name if is_package else f"{each.imported}.{rest}")
        for text in references.texts:
            yield from self._follow_text(text, module)
        for name in definition.names:
            yield from module.changes.get(name, ())
        if definition.is_test or definition.is_fixture or definition.is_implicit:
            yield from self._fixtures(definition)

    def _fixtures(self, definition: Definition) -> Iterator[Definition]:
        parts = definition.module.name.split(".")
        names = (".".join([*parts[:end], "conftest"]) for end in range(len(parts) - 1, 0, -1))
        conftests = [self.module(name) for name in names if name in self.files]
        scopes = [definition.module, *(it for it in conftests if it.name not in self.shared)]
        references = definition.references
        for name in references.parameters | references.texts:
            offered = (
                each
                for scope in scopes
                for each in scope.by_name.get(name, ())
                if each.is_fixture or (each.imported and name in references.parameters)
            )
            if nearest := next((each for each in offered if each is not definition), None):
                yield nearest
        if definition.is_test:
            yield from (each for scope in scopes for each in scope.definitions if each.is_implicit)
            # The fixtures of a conftest.py get those that the test's file overrides.
            outer = (each for scope in conftests for each in scope.definitions if each.is_fixture)
            for name in {name for each in outer for name in each.references.parameters}:
                yield from (it for it in definition.module.by_name.get(name, ()) if it.is_fixture)

    def _follow_text(self, text: str, module: Module) -> Iterator[Definition | str]:
        """A text may be a program, the name of one, or the target of a patch."""
        if "." not in text and "import " not in text:
            return
        for path in (*imports_in(text), *re.findall(r"(?<!from )\bquorumlog(?:\.\w+)+", text)):
            yield from self._resolve(path)
        if text.endswith(".py"):
            places = module.path.parent / text, self.tree / "tests" / "support" / text
            programs = [name for name, path in self.files.items() if path in places]
        else:
            programs = [text, f"{text}.__main__"]
        for name in filter(self._is_own, programs):
            yield from self.module(name).definitions

    def _resolve(self, path: str) -> Iterator[Definition | str]:
        path = path.removeprefix("tests.")
        yield path
        name, member = split_path(path, self.files)
        if self._is_own(name):
            module = self.module(name)
            if member in ("__file__", "__name__"):  # it runs as a program
                yield from module.definitions
            yield from module.by_name.get(member, ())

    def _is_own(self, name: str) -> bool:
        return name in self.files and name not in self.shared


def python_files(folder: Path) -> dict[str, Path]:
    """Return the files by the names under which ``folder`` offers them for import."""
    files = {}
    for path in sorted(folder.rglob("*.py")):
        parts = path.relative_to(folder).with_suffix("").parts
        files[".".join(part for part in parts if part != "__init__")] = path
    return files


def split_path(path: str, modules: Container[str]) -> tuple[str, str]:
    """Return the module that has a dotted path, or "" if there is none, and the name in it."""
    member = ""
    while path and path not in modules:
        path, _, member = path.rpartition(".")
    return path, member
