"""Finds the names of quorumlog that a released test uses in the present code."""

import json
import os
import re
from collections import defaultdict
from functools import cached_property
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Final

_SURFACES: Final = Path(__file__).parents[1] / "upgrade"
_ALSO_PUBLIC: Final = re.compile(
    r"quorumlog\.(__version__|django(\.models\b.*)?|(backups|node\.backup)\.restore_partition"
    r"|(api|protocol)\._pb\.(quorumlog|plain|proglog|permissions)_pb2(_grpc)?\b.*)"
)
"""What the reference promises beyond the recorded names, and the messages of the gRPC API."""
_IMPORT: Final = re.compile(r"\bfrom ([\w.]+) import (?:\(([^)]*)\)|([\w, ]+))")
_DEFINITION: Final = re.compile(r"\n(?:class |def |async def )?(\w+)(?:[(:]| =)")


class Source:
    """The product in the folder ``src`` of ``tree``, as text."""

    def __init__(self, tree: Path) -> None:
        self.modules: dict[str, str] = {}
        for folder, _, files in os.walk(tree / "src", followlinks=True):
            package = ".".join(Path(folder).relative_to(tree / "src").parts)
            for file in files:
                if file.endswith(".py"):
                    name = f"{package}.{file[:-3]}".removesuffix(".__init__")
                    self.modules[name] = Path(folder, file).read_text("utf-8")

    @cached_property
    def private_names(self) -> set[str]:
        return set(re.findall(r"[. \n](_[a-zA-Z]\w*)", "\n".join(self.modules.values())))

    @cached_property
    def paths(self) -> defaultdict[str, set[str]]:
        """The full paths of all modules and their top-level definitions, by the last part."""
        paths = defaultdict(set)
        for module, text in self.modules.items():
            paths[_last(module)].add(module)
            for name in _DEFINITION.findall(text):
                paths[name].add(f"{module}.{name}")
        return paths


class Names:
    """Says what has become of the internal names of a release.

    A public name never counts as moved or removed, so a test fails if it is missing.
    """

    def __init__(self, released: Source, present: Source, public: set[str]) -> None:
        self._released, self._present, self._public = released, present, public
        self._exported = {_last(it) for it in public if "." in it and it == self._cut(it)}
        self.removed_attributes = released.private_names - present.private_names

    def locate(self, path: str) -> str | None:
        """Return the present path of a module or of a name in one, or None if it is removed."""
        name = self._cut(path)
        # Other texts look like paths too, such as "quorumlog.toml".
        is_path = ".".join(path.split(".")[:2]) in self._released.modules
        if not is_path or name in self._public or _ALSO_PUBLIC.fullmatch(path):
            return path
        if self._exists(name):
            return path
        if moved := self._find_moved(name):
            return moved + path.removeprefix(name)
        # Tests also import public classes from the internal modules that define them.
        is_public = _last(name) in self._exported and name not in self._released.modules
        return path if is_public else None

    def is_broken(self, path: str) -> bool:
        """Whether a path begins with a public name that is missing."""
        name = self._cut(path)
        return name.startswith("quorumlog.") and name in self._public and not self._exists(name)

    def _exists(self, path: str) -> bool:
        package, _, name = path.rpartition(".")
        if path in self._present.paths[name]:
            return True
        module = _import(package)
        return module is not None and (hasattr(module, name) or _import(path) is not None)

    def _find_moved(self, path: str) -> str | None:
        """Of several definitions with this name, take the one whose module is most alike."""
        is_module = path in self._released.modules
        # A patch must follow the module that uses a name, and not the one that defines it.
        module = None if is_module else self._find_moved(path.rpartition(".")[0])
        if module and self._exists(f"{module}.{_last(path)}"):
            return f"{module}.{_last(path)}"
        found = self._present.paths[_last(path)]
        candidates = sorted(it for it in found if (it in self._present.modules) == is_module)
        old = _neighbours(self._released, path)
        return max(
            candidates, key=lambda it: len(old & _neighbours(self._present, it)), default=None
        )

    def _cut(self, path: str) -> str:
        """Return the module and the name in it, without further attributes."""
        parts = path.split(".")
        length = 1
        while length < len(parts) and ".".join(parts[:length]) in self._released.modules:
            length += 1
        return ".".join(parts[:length])


def public_paths(release: str, tree: Path) -> set[str]:
    """The recorded surface of a release, and what its manual and its examples import."""
    paths = set(json.loads((_SURFACES / f"surface-{release}.json").read_text("utf-8"))["python"])
    paths |= {path.rpartition(".")[0] for path in paths}
    for file in (tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.py")):
        paths.update(imports_in(file.read_text("utf-8")))
    return paths


def imports_in(text: str) -> list[str]:
    """Return the paths that the ``from`` statements in a page or in a program's text import."""
    return [
        f"{module}.{name.split()[0]}"
        for module, in_parentheses, plain in _IMPORT.findall(text)
        for name in (in_parentheses or plain).split(",")
        if name.strip()
    ]


def _import(name: str) -> ModuleType | None:
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        # A module that exists and cannot be imported is no reason to omit tests.
        if _last(error.name or "") not in name.split("."):
            raise
        return None


def _neighbours(source: Source, path: str) -> set[str]:
    module = path if path in source.modules else path.rpartition(".")[0]
    return {*module.split("."), *_DEFINITION.findall(source.modules.get(module, ""))}


def _last(path: str) -> str:
    return path.rpartition(".")[2]
