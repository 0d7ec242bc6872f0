"""Selects the tests of a release that use only its public API. It runs none of them.

A test *uses* the definitions that it names, its fixtures, the programs whose files it names, and
all that those use. It is omitted if any of them

- imports or names something internal of quorumlog, also in the text of a program,
- has an attribute that begins with an underscore or is in ``INSIDE_NODES``, except on ``self``,
- or is part of ``OTHER_SUBJECTS``.

The search stops at ``FIXTURES``. The examples are released programs, so all that they do counts as
public.
"""

import hashlib
import re
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from compatibility.definitions import Definition, Module
from compatibility.public_names import PublicNames, imports_in

FIXTURES: Final = (
    "conftest",
    "cli.conftest",
    "cli.runner",
    "coordination.conftest",
    "projections.conftest",
    "sim.clock",
    "sim.loop",
    "sim.process",
    "support.both_loops",
    "support.certificates",
    "support.command_line",
    "support.command_server",
    "support.coordinators",
    "support.dev",
    "support.forked_command",
    "support.hooked_cluster",
    "support.http_calls",
    "support.local_nodes",
    "support.shared_directories",
    "support.virtual_time",
)
"""These modules start nodes and event loops, or carry calls to them. They need internal names for
that, so they come from the present tree."""

ENTRY_POINTS: Final = {
    path: f"compatibility.entry_points.{path.rpartition('.')[2]}"
    for path in (
        "quorumlog.cli.connect.CliContext",
        "quorumlog.cli.main.cli",
        "quorumlog.cli.main.run",
        "quorumlog.node.config.load_config",
        "quorumlog.testing.ports.HOST",
        "quorumlog.types.Offset",
    )
}
"""Internal names with which tests run a command or start a node, and an alias of ``int``."""

INSIDE_NODES: Final = frozenset({"broker", "brokers", "controller", "core", "replica"})
"""The attributes that lead from a fixture to the internal objects of a node."""

OTHER_SUBJECTS: Final = {
    "the simulators": r"sim|year|tla|fuzz|interruptions|support\.interruptions",
    "the repository": r"bench|tools|harness|deploy|systems|support\.\w+\.test_\w+|docs\.texts"
    r"|\w+\.test_(links|imports|import_circles|public_api|monitoring_page|errors_page|retry_loops)",
    "other releases": r"upgrade",
    "other languages": r"browser|kafka_comparison|support\.(kafka_java|comparison)"
    r"|cluster\.test_example_clients",
}
"""Modules and packages whose tests are no Python programs for one release."""

_UNDERSCORE: Final = re.compile(r"_(?!_|(exit|replace|asdict|fields|pb)$)\w+")
"""The exceptions are public in the standard library, or lead to the gRPC messages."""
_CODE_BLOCK: Final = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)


class Selection:
    """The tests in ``tree``, which has the files of a release."""

    def __init__(self, tree: Path, public: PublicNames) -> None:
        self.tree = tree
        self.new_paths = public.aliases | ENTRY_POINTS
        self._public = public
        self._files = python_files(tree / "tests") | {
            f"examples.{name}".rstrip("."): path
            for name, path in python_files(tree / "examples").items()
        }
        self.modules = {
            name: Module(name, path)
            for name, path in self._files.items()
            if name not in FIXTURES and not _other_subject(name)
        }
        self.pages = {
            str(page.relative_to(tree)): _CODE_BLOCK.findall(page.read_text("utf-8"))
            for page in sorted((*tree.glob("*.md"), *tree.glob("docs/**/*.md")))
        }
        self._uses: dict[Definition, list[Definition]] = {}
        self.obstacles: dict[Definition, str] = {}
        """The definitions that are omitted, each with one of its reasons."""
        for module in self.modules.values():
            for definition in module.definitions:
                self._examine(definition)
        self._spread_obstacles()

    def tests(self) -> Iterator[tuple[str, Definition | str]]:
        """Yield the id of each test function, with its definition or the reason to omit it."""
        for name, path in self._files.items():
            if not path.name.startswith("test_"):
                continue
            file = path.relative_to(self.tree)
            if subject := _other_subject(name):
                for test in re.findall(r"(?m)^(?:async )?def (test_\w+)", path.read_text("utf-8")):
                    yield f"{file}::{test}", subject
                continue
            for each in self.modules[name].definitions:
                if each.is_test:
                    yield f"{file}::{each.names[0]}", self.obstacles.get(each, each)

    def fingerprint(self, test: Definition) -> bytes:
        """A hash of all code that a test uses, in whichever files it stands."""
        used, waiting = {test}, [test]
        for each in waiting:
            waiting += set(self._uses[each]) - used
            used.update(self._uses[each])
        texts = {each.text for each in used if not each.imported}
        texts |= {
            each.imported
            for each in used
            if (each.imported or "").startswith("quorumlog") and each.imported not in self.new_paths
        }
        for name in {it for each in used for it in each.references.texts if it.endswith(".md")}:
            texts |= {str(code) for page, code in self.pages.items() if fnmatch(page, f"*{name}")}
        return hashlib.sha256(repr(sorted(texts)).encode()).digest()

    def _examine(self, definition: Definition) -> None:
        found = list(self._follow(definition))
        self._uses[definition] = [each for each in found if isinstance(each, Definition)]
        reasons = [each for each in found if isinstance(each, str)]
        if reasons and not definition.module.path.is_relative_to(self.tree / "examples"):
            self.obstacles[definition] = min(reasons)

    def _spread_obstacles(self) -> None:
        users: dict[Definition, list[Definition]] = {each: [] for each in self._uses}
        for user, used in self._uses.items():
            for each in used:
                users[each].append(user)
        waiting = list(self.obstacles)
        for each in waiting:
            for user in users[each]:
                if user not in self.obstacles:
                    self.obstacles[user] = self.obstacles[each]
                    waiting.append(user)

    def _follow(self, definition: Definition) -> Iterator[Definition | str]:
        """Yield what a definition uses directly, and its own reasons to be omitted."""
        if definition.imported in self.new_paths:
            return
        module, references = definition.module, definition.references
        for path in references.imports:
            yield from self._resolve(path)
        for name in references.names:
            first, _, rest = name.partition(".")
            for each in module.by_name.get(first, ()):
                yield each
                if rest and each.imported and each.imported not in self.new_paths:
                    is_package = each.imported.startswith(f"{first}.")
                    yield from self._resolve(name if is_package else f"{each.imported}.{rest}")
        for name in references.attributes:
            if name in INSIDE_NODES or _UNDERSCORE.fullmatch(name):
                yield f"internal attributes: {name}"
        for text in references.texts:
            yield from self._follow_text(text, module)
        if definition.is_test or definition.is_fixture or definition.is_implicit:
            yield from self._fixtures(definition)

    def _fixtures(self, definition: Definition) -> Iterator[Definition]:
        parts = definition.module.name.split(".")
        names = (".".join([*parts[:end], "conftest"]) for end in range(len(parts) - 1, 0, -1))
        scopes = [definition.module, *(self.modules[it] for it in names if it in self.modules)]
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

    def _follow_text(self, text: str, module: Module) -> Iterator[Definition | str]:
        """A text may be a program, the name of one, or the target of a patch."""
        if "." not in text and "import " not in text:
            return
        for path in (*imports_in(text), *re.findall(r"(?<!from )\bquorumlog(?:\.\w+)+", text)):
            yield from self._resolve(path)
        if "import " in text:
            for name in filter(_UNDERSCORE.fullmatch, re.findall(r"(?<!self)\.(_\w+)", text)):
                yield f"internal attributes: {name}"
        if text.endswith(".py"):
            places = module.path.parent / text, self.tree / "tests" / "support" / text
            programs = [name for name, path in self._files.items() if path in places]
        else:
            programs = [text, f"{text}.__main__"]
        for name in programs:
            if name in self.modules:
                yield from self.modules[name].definitions

    def _resolve(self, path: str) -> Iterator[Definition | str]:
        if path.startswith("quorumlog."):
            if self._public.is_internal(path):
                yield f"internal names: {path}"
            return
        name = module_of(path, self._files)
        if name in self.modules:
            module = self.modules[name]
            member = path.removeprefix(name).lstrip(".").partition(".")[0]
            if member in ("__file__", "__name__"):  # it runs as a program
                yield from module.definitions
            yield from module.by_name.get(member, ())
        elif name not in FIXTURES and (subject := _other_subject(path)):
            yield subject


def python_files(folder: Path) -> dict[str, Path]:
    """Return the files by the names under which ``folder`` offers them for import."""
    files = {}
    for path in sorted(folder.rglob("*.py")):
        parts = path.relative_to(folder).with_suffix("").parts
        files[".".join(part for part in parts if part != "__init__")] = path
    return files


def module_of(path: str, files: dict[str, Path]) -> str:
    """Return the module in ``files`` that has a dotted path, or "" if there is none."""
    while path and path not in files:
        path = path.rpartition(".")[0]
    return path


def _other_subject(path: str) -> str | None:
    for subject, pattern in OTHER_SUBJECTS.items():
        if re.match(rf"({pattern})\b", path):
            return f"{subject}: {path}"
    return None
