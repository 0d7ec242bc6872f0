"""Turns the files of a release into a tree with its public tests and the present product."""

import shutil
from pathlib import Path
from typing import Final

from compatibility.definitions import Module
from compatibility.selection import FIXTURES, Selection, module_of, python_files

ROOT: Final = Path(__file__).parents[2]
_PRODUCT: Final = ("src", "api", "log", "replication", "discovery")


def convert(selection: Selection) -> None:
    tree = selection.tree
    # The product of the release is deleted, so that no process can import it.
    for name in _PRODUCT:
        shutil.rmtree(tree / name)
    for name in (*_PRODUCT, ".cache", ".venv"):
        (tree / name).symlink_to(ROOT / name)
    for module in selection.modules.values():
        if module.path.is_relative_to(tree / "tests"):
            source = module.rewritten(selection.obstacles, selection.new_paths)
            module.path.write_text(source, "utf-8")
    for file in (ROOT / "pyproject.toml", *_present_fixtures()):
        target = tree / file.relative_to(ROOT)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)


def _present_fixtures() -> list[Path]:
    """Return the files of ``FIXTURES`` and of the plugins, and all that they import."""
    files = python_files(ROOT / "tests")
    names = [*FIXTURES, "compatibility.checks", "compatibility.entry_points"]
    names += [
        name
        for name, path in files.items()
        if name.startswith("support.") and "\ndef pytest_" in path.read_text("utf-8")
    ]
    for name in names:
        for definition in Module(name, files[name]).definitions:
            imported = {module_of(path, files) for path in definition.references.imports}
            names += imported - {"", *names}
    return [files[name] for name in names]
