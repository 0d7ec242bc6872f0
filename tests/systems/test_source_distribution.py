"""A contributor's tools: the source distribution, and the type checker at the paths of git."""

import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES_AT_THE_ROOT = ("api", "log", "replication", "discovery")


def build(step: str, project: Path, output: Path) -> Path:
    """Call the build backend as pip does, and return the file that it makes."""
    program = f"import hatchling.build, sys; print(hatchling.build.{step}(sys.argv[1]))"
    command = [sys.executable, "-c", program, output]
    return output / subprocess.check_output(command, cwd=project, text=True).strip()


def files_of_the_package(project: Path) -> set[str]:
    """The names that a wheel must have."""
    folders = {f"quorumlog/{name}": project / name for name in PACKAGES_AT_THE_ROOT}
    folders["quorumlog"] = project / "src" / "quorumlog"
    return {
        f"{prefix}/{file.relative_to(folder)}"
        for prefix, folder in folders.items()
        for file in folder.rglob("*")
        if file.is_file() and "__pycache__" not in file.parts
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
    build("build_editable", unpacked, tmp_path)
    for name in PACKAGES_AT_THE_ROOT:
        assert (unpacked / "src" / "quorumlog" / name).resolve() == (unpacked / name).resolve()
    tests = ["tests/log/test_golden.py", "tests/docs/test_docs_site.py"]
    command = [sys.executable, "-m", "pytest", "-q", "-rs", *tests]
    done = subprocess.run(command, cwd=unpacked, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
    assert "use a clone" in done.stdout


@pytest.mark.slow
def test_the_wheel_from_an_sdist_is_complete(unpacked, tmp_path):
    with zipfile.ZipFile(build("build_wheel", unpacked, tmp_path)) as wheel:
        packed = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert packed == files_of_the_package(ROOT)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mypy_accepts_the_packages_at_the_paths_that_git_tracks():
    # Its own cache, because these modules have other names than in `make check`.
    cache = ROOT / ".mypy_cache" / "at-the-root"
    command = [sys.executable, "-m", "mypy", "--cache-dir", cache, *PACKAGES_AT_THE_ROOT]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
