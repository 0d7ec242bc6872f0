"""``make test`` chooses its tests by risk."""

from pathlib import Path

import pytest

from support.risks import DATA_SAFETY, MAIN_PATHS, is_core

TESTS = Path(__file__).parents[1]


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("log/test_crash.py", ["long", "cluster", "first", "second"]),
        ("client/producing/test_producer.py", ["cluster", "first", "second"]),
        ("cli/test_usage.py", ["first"]),
    ],
)
def test_a_higher_risk_selects_more_tests_of_a_file(file, expected):
    sampled = {"cli/test_errors.py"}
    names = ["slow", "mutants", "long", "cluster", "first", "second"]
    assert [name for name in names if is_core(f"tests/{file}::{name}", {name}, sampled)] == expected


def test_collected_tests_get_the_marker(request):
    assert request.node.get_closest_marker("core")


def test_each_listed_path_has_tests():
    files = [path.relative_to(TESTS).as_posix() for path in TESTS.rglob("test_*.py")]
    paths = DATA_SAFETY + MAIN_PATHS
    assert [path for path in paths if not any(file.startswith(path) for file in files)] == []


@pytest.mark.parametrize("folder", ["http", "kafka"])
def test_a_folder_of_tests_does_not_hide_the_library_of_its_name(folder):
    """tests/ is on ``sys.path``, but a folder without this file yields to any real package."""
    assert not (TESTS / folder / "__init__.py").exists()
