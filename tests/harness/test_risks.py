"""``make test`` chooses its tests by risk."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from support.risks import DATA_SAFETY, MAIN_PATHS, is_core, pytest_ignore_collect

TESTS = Path(__file__).parents[1]


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("log/test_crash.py", ["long", "cluster", "short"]),
        ("log/test_log.py", ["cluster", "short"]),
        ("client/producing/test_producer.py", ["cluster", "short"]),
        ("cli/test_usage.py", []),
    ],
)
def test_a_higher_risk_selects_more_tests_of_a_file(file, expected):
    names = ["slow", "mutants", "long", "cluster", "short"]
    assert [name for name in names if is_core(f"tests/{file}::{name}", {name})] == expected


@pytest.mark.parametrize(
    ("markers", "ignored"), [("core", ["cli/test_usage.py"]), ("not core and not slow", [])]
)
def test_only_a_run_of_the_core_ignores_the_other_files(markers, ignored):
    config = SimpleNamespace(rootpath=TESTS.parent, getoption={"markexpr": markers}.get)
    paths = ["cli", "cli/test_usage.py", "log/test_log.py"]
    assert [path for path in paths if pytest_ignore_collect(TESTS / path, config)] == ignored


def test_collected_tests_get_the_marker(request):
    assert request.node.get_closest_marker("core")


def test_each_listed_path_has_tests():
    files = [path.relative_to(TESTS).as_posix() for path in TESTS.rglob("test_*.py")]
    paths = DATA_SAFETY + MAIN_PATHS
    assert [path for path in paths if not any(file.startswith(path) for file in files)] == []
