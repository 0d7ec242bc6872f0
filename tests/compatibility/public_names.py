"""Says which names of a release are public.

This is also a program, which runs with the source of that release and finds where else its modules
offer the public names.
"""

import fnmatch
import importlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

_SURFACES: Final = Path(__file__).parents[1] / "upgrade"
_ALSO_PUBLIC: Final = re.compile(
    r"quorumlog\.(__version__|django(\.models\b.*)?|(backups|node\.backup)\.restore_partition"
    r"|(api|protocol)\._pb\.(quorumlog|plain|proglog|permissions)_pb2(_grpc)?\b.*)"
)
"""What the reference promises beyond the recorded names, and the messages of the gRPC API."""
_IMPORT: Final = re.compile(r"\bfrom ([\w.]+) import (?:\(([^)]*)\)|([\w, ]+))")


class PublicNames:
    """The recorded surface of the release in ``tree``, and what its manual and examples import."""

    def __init__(self, release: str, tree: Path) -> None:
        surface = json.loads((_SURFACES / f"surface-{release}.json").read_text("utf-8"))
        names = set(surface["python"])
        for file in (*tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.py")):
            names.update(imports_in(file.read_text("utf-8")))
        source = tree / "src"
        self._modules = {
            Path(folder, name).relative_to(source).with_suffix("").parts
            for folder, folders, files in os.walk(source, followlinks=True)
            for name in (*folders, *fnmatch.filter(files, "*.py"))
        }
        self._names = {self._cut(name) for name in names if name.startswith("quorumlog.")}
        self._names |= {self._cut(name).rpartition(".")[0] for name in surface["python"]}
        found = subprocess.check_output(
            [sys.executable, "-P", __file__, *sorted(self._names)],
            env=os.environ | {"PYTHONPATH": str(source)},
        )
        self.aliases: dict[str, str] = json.loads(found)
        """The public path of each object that an internal module has too."""

    def is_internal(self, path: str) -> bool:
        """Whether a path such as ``quorumlog.log.config.LogConfig`` leads to an internal name."""
        if _ALSO_PUBLIC.fullmatch(path) or self._cut(path) in self._names:
            return False
        # Other texts look like paths too, such as "quorumlog.toml".
        return self._is_module(path.split(".")[:2])

    def _cut(self, path: str) -> str:
        """Return the module and the name in it, without further attributes."""
        parts = path.split(".")
        length = 1
        while length < len(parts) and self._is_module(parts[:length]):
            length += 1
        return ".".join(parts[:length])

    def _is_module(self, parts: list[str]) -> bool:
        return tuple(parts) in self._modules


def imports_in(text: str) -> list[str]:
    """Return the paths that the ``from`` statements in a page or in a program's text import."""
    return [
        f"{module}.{name.split()[0]}"
        for module, in_parentheses, plain in _IMPORT.findall(text)
        for name in (in_parentheses or plain).split(",")
        if name.strip()
    ]


def _find_aliases(paths: list[str]) -> dict[str, str]:
    values = {}
    for path in paths:
        package, _, name = path.rpartition(".")
        if package and not _ALSO_PUBLIC.fullmatch(path):
            values[path] = name, getattr(importlib.import_module(package), name, None)
    return {
        f"{place}.{name}": path
        for place, module in sys.modules.items()
        if place.startswith("quorumlog.")
        for path, (name, value) in values.items()
        if value is not None and vars(module).get(name) is value and f"{place}.{name}" not in values
    }


if __name__ == "__main__":
    print(json.dumps(_find_aliases(sys.argv[1:])))
