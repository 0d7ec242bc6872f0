"""Which twin a process uses, and how it tells."""

import ast
import os
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from quorumlog._base.runtime.system import NO_EXTENSIONS, environment_without_settings
from quorumlog.log.format import loops
from tools.compile_loops import SOURCES, SWITCH
from twins.builds import FLAW, needs_compiled_loops

PROGRAM = """
from quorumlog.log.format import loops
{}
print(loops.in_use())
print(*{{getattr(loops, each).__name__.split(".")[-2] for each in loops.SUBJECTS}}, flush=True)
"""


def output_of(*arguments, switch=""):
    environment = os.environ | {NO_EXTENSIONS: switch, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, env=environment, text=True).splitlines()


def choice(prelude="", switch=""):
    return output_of("-c", PROGRAM.format(prelude), switch=switch)


@pytest.fixture
def checkout(tmp_path):
    """A copy of the package `loops`, and the statement that lets a program use it."""
    shutil.copytree(SOURCES.parent, tmp_path / "loops")
    return tmp_path / "loops/compiled", f"loops.__path__[:] = [{str(tmp_path / 'loops')!r}]"


def test_the_loops_of_this_checkout_are_not_outdated():
    assert "outdated" not in FLAW


def test_each_subject_has_both_twins_and_an_import_that_pyinstaller_finds():
    tree = ast.parse(Path(loops.__file__).read_text("utf-8"))
    imports = [each for each in ast.walk(tree) if isinstance(each, ast.ImportFrom)]
    twins = [each for each in imports if each.module == f"{loops.__name__}.plain"]
    subjects = set(loops.SUBJECTS)
    assert {name.name for each in twins for name in each.names} == subjects
    assert {path.stem for path in SOURCES.glob("*.pyx")} == subjects
    assert {path.stem for path in SOURCES.parent.glob("plain/*.py")} >= subjects


@needs_compiled_loops
def test_the_compiled_loops_are_used_unless_the_variable_turns_them_off():
    assert choice(switch="0") == ["compiled", "compiled"]
    assert choice(switch="1") == ["plain (QUORUMLOG_NO_EXTENSIONS is set)", "plain"]


@needs_compiled_loops
@pytest.mark.parametrize("source", ["decoding.pyx", "buffers.pxi"])
def test_no_compiled_loop_is_used_after_a_source_has_changed(checkout, source):
    directory, prelude = checkout
    later_ns = max(path.stat().st_mtime_ns for path in directory.iterdir()) + 10**10
    os.utime(directory / source, ns=(later_ns, later_ns))
    assert choice(prelude) == ["plain (the compiled ones are outdated: run `make setup`)", "plain"]


@needs_compiled_loops
def test_no_compiled_loop_is_used_if_one_is_missing(checkout):
    directory, prelude = checkout
    (directory / f"decoding{EXTENSION_SUFFIXES[0]}").unlink()
    assert choice(prelude) == ["plain (not compiled)", "plain"]


@needs_compiled_loops
def test_the_twin_replaces_a_module_that_cannot_be_imported(checkout):
    directory, prelude = checkout
    module = directory / f"decoding{EXTENSION_SUFFIXES[0]}"
    built_ns = module.stat().st_mtime_ns
    module.write_bytes(b"for another system")
    os.utime(module, ns=(built_ns, built_ns))
    description, kinds = choice(prelude)
    assert description.startswith("plain (decoding cannot be imported: ")
    assert "plain" in kinds


def test_a_subinterpreter_uses_the_twins():
    prelude = "loops.is_subinterpreter = lambda: True"
    assert choice(prelude) == ["plain (in a subinterpreter)", "plain"]


def test_child_processes_inherit_the_variable(monkeypatch):
    monkeypatch.setenv(SWITCH, "1")
    assert environment_without_settings()[NO_EXTENSIONS] == "1"


@pytest.mark.long
def test_the_second_line_of_the_version_names_the_loops():
    _, second = output_of("-m", "quorumlog", "--version", switch="1")
    assert second == "loops: plain (QUORUMLOG_NO_EXTENSIONS is set)"


@pytest.mark.long
def test_a_node_imports_the_twins_at_its_start():
    (modules,) = output_of("-c", "import sys, quorumlog.server.node.node; print(*sys.modules)")
    assert {f"{loops.__name__}.plain.{each}" for each in loops.SUBJECTS} <= {*modules.split()}
