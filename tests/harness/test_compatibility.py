"""``make compatibility`` omits only what cannot run or runs elsewhere, and its lists are strict."""

import os
import runpy
import shutil
import subprocess
import sys

import pytest

from compatibility.__main__ import MAX_LOST_TESTS, loses_few_tests
from compatibility.lists import Exclusions, exclusions
from compatibility.plugin import CHECKS, Plan
from compatibility.product import Names, Source
from compatibility.releases import ROOT
from compatibility.selection import REMOVED, RUNS, SAME, Selection
from compatibility.suite import Suite
from compatibility.tree import edit

PRODUCT = {
    "../src/quorumlog/__init__.py": "",
    "../src/quorumlog/inner.py": "a._nodes, a._long_gone",
}
PUBLIC = {"quorumlog.connect", "quorumlog.Promised", "quorumlog.inner.Producer"}
HELPERS = """
import quorumlog
from quorumlog.inner import long_gone

CASES = {}
CASES["a"] = 1

def public(): quorumlog.connect(CASES)
def internal(): long_gone()
"""
CONFTEST = """
import pytest
from support.helpers import internal

@pytest.fixture
def patched(): internal()

@pytest.fixture
def shop(engine): pass
"""
TEST = "tests/a/test_a.py::test_a"
WITH_HELPER = "from support.helpers import internal, public\ndef test_a(): public()"


def write(tree, files):
    for name, text in files.items():
        path = (tree / "tests" / name).resolve()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """Makes a release with one test file, to be run against the real product."""
    present = Source(ROOT)

    def make(source, helpers=HELPERS, later=None, excluded=None):
        tree = tmp_path_factory.mktemp("release")
        files = {"support/helpers.py": helpers, "a/conftest.py": CONFTEST, "a/test_a.py": source}
        write(tree, PRODUCT | files)
        names = Names(Source(tree), present, PUBLIC)
        copies = later.suite if later else Suite(tmp_path_factory.mktemp("empty"), ())
        return Selection(Suite(tree, ()), copies, names, Exclusions(excluded or {}))

    return make


def run(selection):
    assert selection.verdict(TEST) == RUNS
    selection.rewrite([TEST])
    test = runpy.run_path(selection.suite.tree / "tests/a/test_a.py")["test_a"]
    test()
    return test


@pytest.mark.parametrize(
    "source",
    [
        "from support.helpers import internal\ndef test_a(): internal()",
        "from support import helpers\ndef test_a(): helpers.internal()",
        "import quorumlog\ndef test_a(): quorumlog.inner.long_gone()",
        "pytestmark = usefixtures('patched')\ndef test_a(): pass",
        "def test_a(patched): pass",
        "@pytest.fixture\ndef engine(patched): pass\ndef test_a(shop): pass",
        "def test_a(): exec('from quorumlog.inner import long_gone')",
        "def test_a(): run('-m', 'support.helpers')",
        "def test_a(client): client._long_gone",
        "def test_a(client): setattr(client, '_long_gone', 1)",
    ],
)
def test_a_test_that_reaches_a_removed_internal_name_is_omitted(release, source):
    assert release(source).verdict(TEST).startswith(REMOVED)


@pytest.mark.parametrize(
    "source",
    [
        "def test_a(client): client._nodes",
        "def test_a(library): library._never_in_quorumlog",
        "def test_a(node): node.broker",
        WITH_HELPER,
    ],
)
def test_private_names_that_exist_and_unused_helpers_omit_nothing(release, source):
    assert release(source).verdict(TEST) == RUNS


def test_a_test_follows_moved_names_and_keeps_its_line(release):
    source = """from quorumlog.inner import LogConfig, long_gone
UNUSED = long_gone()
def test_a():
    from quorumlog.inner import RaftConfig
    LogConfig(), RaftConfig()
"""
    assert run(release(source)).__code__.co_firstlineno == 3


@pytest.mark.parametrize(
    "line",
    [
        "quorumlog import Promised",
        "quorumlog.inner import Promised",
        "quorumlog.inner import Producer",
    ],
)
def test_a_missing_public_name_fails(release, line):
    """The last one exists in another module, from which the present test imports it."""
    later = release("from quorumlog import Producer as name\ndef test_a(): name")
    with pytest.raises(ImportError):
        run(release(f"from {line} as name\ndef test_a(): name", later=later))


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("long_gone()", "long_gone(1)", True),
        ("def test_a():", '@pytest.mark.long\ndef test_b():\n "Why."  # how\n', True),
        ("def test_a():", "@pytest.mark.skip\ndef test_a():", False),
        (": public()", ": public(1)", False),
        ("connect(CASES)", "connect(*CASES)", False),
        ('["a"] = 1', '["a"] = 2', False),
    ],
)
def test_a_test_runs_once_if_all_that_it_reaches_is_the_same(release, old, new, is_same):
    later = release(WITH_HELPER.replace(old, new), HELPERS.replace(old, new))
    verdict = release(WITH_HELPER, later=later).verdict(TEST)
    assert verdict.startswith(SAME if is_same else RUNS)


def test_an_excluded_test_has_its_reason(release):
    assert release(WITH_HELPER, excluded={"tests/a/": "why"}).verdict(TEST) == "why"


def test_exclusions_have_exceptions():
    assert exclusions().of_test("tests/log/test_scan.py::test_a")
    assert not exclusions().of_test("tests/log/test_follower.py::test_a")
    assert Exclusions({"a/": "why", "a/b/c": "race"}, exceptions=("a/b/",)).of_test("a/b/c")
    assert exclusions().of_helper("sim.mutant.Mutant")


def test_an_edit_changes_only_its_files(tmp_path):
    write(tmp_path, {"a/x.py": "old(1)", "b/x.py": "old(1)"})
    edit(tmp_path, {"tests/a/": {r"\bold\b": "new"}})
    assert [it.read_text() for it in sorted(tmp_path.rglob("x.py"))] == ["new(1)", "old(1)"]


def test_one_removed_name_must_not_omit_many_tests():
    verdicts = dict.fromkeys(range(MAX_LOST_TESTS), f"{REMOVED}: a")
    assert loses_few_tests(verdicts | {"last": f"{REMOVED}: b"})
    assert not loses_few_tests(verdicts | {"last": f"{REMOVED}: a"})


def test_each_test_is_in_one_share():
    tests = [f"tests/{it}/test_{n}.py::test_a" for it in ("docs", "kafka") for n in range(9)]
    plans = [Plan("", tests, [], {}, f"{number}/3") for number in (1, 2, 3)]
    for test in tests:
        [plan] = [each for each in plans if each.is_in_share(f"{test}[case]")]
        assert plan.needs_file_of(test)


@pytest.mark.long
def test_outdated_entries_and_another_product_fail_the_run(tmp_path):
    bodies = {"listed": "raise KeyError", "otherwise": "raise OSError", "passes": "pass"}
    source = "".join(f"def test_{name}(): {body}\n" for name, body in bodies.items())
    write(tmp_path, {"test_a.py": source, "compatibility/checks.py": ""})
    shutil.copy(ROOT / CHECKS, tmp_path / CHECKS)
    tests = [f"tests/test_a.py::test_{name}" for name in (*bodies, "gone")]
    failures = {test: {"error": "KeyError", "reason": "why"} for test in tests}
    Plan(str(tmp_path), tests, [], failures, "1/1").write(tmp_path)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "compatibility.plugin", CHECKS, "tests/test_a.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert "tests/compatibility/checks.py FFFF " in result.stdout
    assert "tests/test_a.py xFF " in result.stdout
