"""A contributor's tools: the source distribution, and the type checker at the paths of git."""

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from quorumlog.log.format.loops import SUBJECTS
from tools import compile_loops
from tools.compile_loops import SWITCH
from twins.builds import needs_compiler

ROOT = Path(__file__).parents[2]
PACKAGES_AT_THE_ROOT = ("api", "log", "replication", "discovery")
LOOPS = "log/format/loops/compiled"


def build(step: str, project: Path, output: Path, **variables: str) -> Path:
    """Call the build backend as pip does, and return the file that it makes."""
    program = f"import hatchling.build, sys; print(hatchling.build.{step}(sys.argv[1]))"
    command = [sys.executable, "-c", program, output]
    environment = os.environ | {SWITCH: ""} | variables
    name = subprocess.check_output(command, cwd=project, env=environment, text=True)
    return output / name.strip()


def files_in(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as files:
        return {name for name in files.namelist() if ".dist-info/" not in name}


def loops_in(directory: Path) -> str:
    """Return the loops that a program uses if it imports quorumlog from ``directory``."""
    command = [sys.executable, "-m", "quorumlog", "--version"]
    environment = os.environ | {SWITCH: "", "PYTHONPATH": str(directory)}
    return subprocess.check_output(command, env=environment, text=True).splitlines()[1]


def files_of_the_package(project: Path) -> set[str]:
    """The names that a pure wheel must have."""
    folders = {f"quorumlog/{name}": project / name for name in PACKAGES_AT_THE_ROOT}
    folders["quorumlog"] = project / "src" / "quorumlog"
    return {
        f"{prefix}/{file.relative_to(folder)}"
        for prefix, folder in folders.items()
        for file in folder.rglob("*")
        if file.is_file() and "__pycache__" not in file.parts
        if file.suffix not in (".so", ".pyx", ".pxi")
    }


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("build_sdist", ROOT, tmp_path_factory.mktemp("sdist"))


@pytest.fixture
def unpacked(archive: Path, tmp_path: Path):
    with tarfile.open(archive) as files:
        files.extractall(tmp_path / "unpacked", filter="data")
    yield next((tmp_path / "unpacked").iterdir())
    shutil.rmtree(tmp_path / "unpacked")


@pytest.mark.slow
def test_the_tests_of_an_unpacked_sdist_run_after_an_editable_installation(unpacked, tmp_path):
    build("build_editable", unpacked, tmp_path, **{SWITCH: "1"})
    for name in PACKAGES_AT_THE_ROOT:
        assert (unpacked / "src" / "quorumlog" / name).resolve() == (unpacked / name).resolve()
    tests = ["tests/log/test_golden.py", "tests/docs/test_docs_site.py"]
    command = [sys.executable, "-m", "pytest", "-q", "-rs", *tests]
    done = subprocess.run(command, cwd=unpacked, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    assert "use a clone" in done.stdout


@needs_compiler
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_wheel_from_an_sdist_is_complete_and_compiled(unpacked, tmp_path):
    assert {file.suffix for file in (unpacked / LOOPS).iterdir()} == {".py", ".pyx", ".pxi"}
    (unpacked / LOOPS / "stale.so").touch()
    wheel = build("build_wheel", unpacked, tmp_path)
    modules = {f"quorumlog/{LOOPS}/{subject}{EXTENSION_SUFFIXES[0]}" for subject in SUBJECTS}
    assert files_in(wheel) == files_of_the_package(ROOT) | modules
    assert "-cp{0}{1}-cp{0}{1}-".format(*sys.version_info) in wheel.name
    shutil.unpack_archive(wheel, tmp_path / "installed", "zip")
    assert loops_in(tmp_path / "installed") == "loops: compiled"


@needs_compiler
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_an_editable_installation_compiles_beside_the_sources(unpacked, tmp_path):
    build("build_editable", unpacked, tmp_path)
    assert loops_in(unpacked / "src") == "loops: compiled"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("obstacle", ["switch", "no compiler", "compiler", "source", "crash"])
def test_the_wheel_is_pure_if_a_loop_cannot_be_compiled(unpacked, tmp_path, obstacle):
    variables = {
        "switch": {SWITCH: "1"},
        "no compiler": {"CC": str(tmp_path / "missing")},
        "compiler": {"CC": "false"},
        "crash": {"PYTHONPATH": str(tmp_path)},
    }
    (tmp_path / "Cython.py").write_text("import os; os._exit(139)")
    (unpacked / LOOPS / f"decoding{EXTENSION_SUFFIXES[0]}").touch()
    if obstacle == "source":
        (unpacked / LOOPS / "invalid.pyx").write_text("cdef (")
    wheel = build("build_wheel", unpacked, tmp_path, **variables.get(obstacle, {}))
    assert wheel.name.endswith("-py3-none-any.whl")
    assert files_in(wheel) == files_of_the_package(ROOT)
    shutil.unpack_archive(wheel, tmp_path / "installed", "zip")
    assert loops_in(tmp_path / "installed") == "loops: plain (not compiled)"


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("sys.platform", "win32", "Windows"),
        ("sys.implementation", SimpleNamespace(name="pypy"), "not pypy"),
        ("sys.version_info", (3, 99, 0), "Python 3.99"),
        ("sysconfig.get_config_var", {"Py_GIL_DISABLED": 1}.get, "free-threaded"),
        ("sysconfig.get_path", lambda name: "/missing", "Python.h is missing"),
    ],
)
def test_no_build_is_tried_with_an_unsuitable_python(monkeypatch, name, value, reason):
    monkeypatch.delenv(SWITCH, raising=False)
    monkeypatch.setenv("CC", "true")
    with patch(name, value):
        obstacle = compile_loops.obstacle()
    assert reason in obstacle


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mypy_accepts_the_packages_at_the_paths_that_git_tracks():
    # Its own cache, because these modules have other names than in `make check`.
    cache = ROOT / ".mypy_cache" / "at-the-root"
    command = [sys.executable, "-m", "mypy", "--cache-dir", cache, *PACKAGES_AT_THE_ROOT]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
