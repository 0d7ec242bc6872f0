"""Puts the present product, and the helpers that are built from its internals, into a release."""

import re
import shutil
from pathlib import Path
from typing import Final

from compatibility.definitions import Module
from compatibility.releases import ROOT
from compatibility.suite import python_files, split_path

_PRODUCT: Final = ("src", "api", "log", "replication", "discovery")

SHARED: Final = (
    "conftest",
    "coordination.conftest",
    "projections.conftest",
    "sim.clock",
    "sim.disk",
    "sim.kafka.ports",
    "sim.loop",
    "sim.process",
    "support.both_loops",
    "support.certificates",
    "support.command_line",
    "support.command_server",
    "support.coordinators",
    "support.dev",
    "support.file_reading",
    "support.forked_command",
    "support.hooked_cluster",
    "support.http_calls",
    "support.journal_nodes",
    "support.kafka_wire",
    "support.local_nodes",
    "support.sample_errors",
    "support.shared_directories",
    "support.table_logs",
    "support.transactional_logs",
    "support.virtual_time",
)
"""These modules start nodes, servers and event loops, or carry calls to them. They change with the
internals, so the release gets the present ones."""

MOVED: Final = {"arrow.conftest": "_shared.arrow.conftest"}
"""Further shared modules, which the release has under another name."""


def shared_files() -> dict[str, Path]:
    """Return the files of ``SHARED`` and of the plugins, and all that they import."""
    files = python_files(ROOT / "tests")
    names = [*SHARED, *MOVED.values(), "compatibility.checks"]
    names += [
        name
        for name, path in files.items()
        if name.startswith("support.") and "\ndef pytest_" in path.read_text("utf-8")
    ]
    for name in names:
        for definition in Module(name, files[name]).definitions:
            imported = {split_path(path, files)[0] for path in definition.references.imports}
            names += imported - {"", *names}
    return {name: files[MOVED.get(name, name)] for name in (*names, *MOVED)}


def edit(tree: Path, edits: dict[str, dict[str, str]]) -> None:
    for file in tree.glob("tests/**/*.py"):
        name = file.relative_to(tree).as_posix()
        for start, replacements in edits.items():
            if name.startswith(start):
                text = file.read_text("utf-8")
                for pattern, replacement in replacements.items():
                    text = re.sub(pattern, replacement, text)
                file.write_text(text, "utf-8")


def convert(tree: Path, shared: dict[str, Path]) -> None:
    # The product of the release is deleted, so that no process can import it.
    for name in _PRODUCT:
        shutil.rmtree(tree / name)
    (ROOT / ".cache").mkdir(exist_ok=True)
    for name in (*_PRODUCT, ".cache", ".venv"):
        (tree / name).symlink_to(ROOT / name)
    shutil.copy(ROOT / "pyproject.toml", tree)
    for name, file in shared.items():
        stem = tree.joinpath("tests", *name.split("."))
        target = stem / file.name if file.name == "__init__.py" else stem.with_suffix(".py")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)
