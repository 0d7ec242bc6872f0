"""``typing.get_type_hints`` works on the whole public API, as injectors and validators need."""

import ast
import inspect
import os
import subprocess
import sys
import tomllib
import typing
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import quorumlog
from upgrade.public_objects import public_objects

ROOT = Path(__file__).parents[2]
SOURCES = ("api", "discovery", "log", "replication", "src")

NEED_THEIR_LIBRARY = ("quorumlog.eventsourcing", "quorumlog.outbox.relay", "quorumlog.outbox.sync")
"""A base install cannot import these."""

PROGRAM = """
import inspect, pkgutil, sys, typing

def annotated(value):
    yield value
    for name in dir(value) if inspect.isclass(value) else ():
        if not name.startswith("_") or name.endswith("__"):
            member = getattr(value, name, None)
            function = getattr(member, "fget", None) or getattr(member, "func", member)
            if inspect.isroutine(function) and "quorumlog" in str(inspect.getmodule(function)):
                yield from (function, *typing.get_overloads(function))

for path in sys.argv[1:]:
    for each in annotated(pkgutil.resolve_name(path)):
        try:
            typing.get_type_hints(each)
        except Exception as error:
            print(each.__module__, each.__qualname__, repr(error))
"""


def public_paths():
    values = public_objects().values()
    named = [each for each in values if inspect.isclass(each) or inspect.isfunction(each)]
    return sorted({f"{each.__module__}:{each.__qualname__}" for each in named})


def link_packages(requirements, target):
    """Put these installed packages into ``target``, with those that they need."""
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            installed = metadata.distribution(requirement.name)
            for name in {file.parts[0] for file in installed.files}:
                if not (target / name).exists():
                    (target / name).symlink_to(installed.locate_file(name))
            link_packages(installed.requires or (), target)


@pytest.mark.long
def test_all_hints_resolve_in_a_base_install(tmp_path):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    link_packages(project["dependencies"], tmp_path)
    (tmp_path / "quorumlog").symlink_to(Path(quorumlog.__file__).parent)
    paths = [each for each in public_paths() if not each.startswith(NEED_THEIR_LIBRARY)]
    command = [sys.executable, "-S", "-P", "-c", PROGRAM, *paths]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    assert subprocess.check_output(command, env=environment, text=True) == ""


@pytest.mark.long
def test_all_hints_resolve_with_the_optional_libraries():
    command = [sys.executable, "-c", PROGRAM, *public_paths()]
    assert subprocess.check_output(command, text=True) == ""


def test_a_hint_is_the_real_class():
    pyarrow = pytest.importorskip("pyarrow")
    assert typing.get_type_hints(quorumlog.Client.cluster_status) == {
        "return": quorumlog.ClusterInfo
    }
    assert typing.get_type_hints(quorumlog.LogRead.to_arrow)["return"] is pyarrow.RecordBatchReader


def test_no_field_of_a_dataclass_begins_with_a_lazy_name():
    paths = [path for root in SOURCES for path in (ROOT / root).rglob("*.py")]
    trees = [ast.parse(text) for path in paths if '"lazy.' in (text := path.read_text())]
    annotations = [
        ast.unparse(field.annotation)
        for tree in trees
        for each in ast.walk(tree)
        if isinstance(each, ast.ClassDef)
        and "dataclass" in str([*map(ast.unparse, each.decorator_list)])
        for field in each.body
        if isinstance(field, ast.AnnAssign)
    ]
    assert any("lazy." in each for each in annotations)
    assert not [each for each in annotations if each.startswith("'lazy.")]
