"""``make compatibility`` selects by what a test uses, and its list of failures is strict."""

import os
import shutil
import subprocess
import sys

import pytest

from compatibility.plugin import CHECKS, Plan
from compatibility.selection import Selection
from compatibility.tree import ROOT

HELPERS = """
import quorumlog
from quorumlog.inner import secret

def public(): quorumlog.connect()
def internal(): secret()
"""
CONFTEST = """
import pytest
from support.helpers import internal

@pytest.fixture
def patched(): internal()
"""


class Names:
    def __init__(self):
        self.aliases = {"quorumlog.inner.Client": "quorumlog.Client"}

    def is_internal(self, path):
        return path.startswith("quorumlog.inner")


def write(tree, files):
    for name, text in files.items():
        path = tree / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")


def select(tree, source, helpers=HELPERS):
    write(tree, {"support/helpers.py": helpers, "a/conftest.py": CONFTEST, "a/test_a.py": source})
    selection = Selection(tree, Names())
    [(_, verdict)] = selection.tests()
    return selection, verdict


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("from support.helpers import internal\ndef test_a(): internal()", "internal names"),
        ("from support import helpers\ndef test_a(): helpers.internal()", "internal names"),
        ("import quorumlog\ndef test_a(): quorumlog.inner.secret()", "internal names"),
        ("pytestmark = usefixtures('patched')\ndef test_a(): pass", "internal names"),
        ("def test_a(patched): pass", "internal names"),
        ("def test_a(): exec('from quorumlog.inner import secret')", "internal names"),
        ("def test_a(): run('-m', 'support.helpers')", "internal names"),
        ("def test_a(client): client._nodes", "internal attributes"),
        ("def test_a(client): setattr(client, '_nodes', 1)", "internal attributes"),
        ("def test_a(node): node.broker", "internal attributes"),
        ("from sim.disk import SimDisk\ndef test_a(): SimDisk()", "the simulators"),
    ],
)
def test_a_test_that_uses_something_internal_is_omitted(tmp_path, source, reason):
    _, verdict = select(tmp_path, source)
    assert verdict.startswith(reason)


def test_a_public_test_loses_its_internal_neighbours_and_keeps_its_line(tmp_path):
    source = "from quorumlog.inner import Client, secret\nA = secret()\ndef test_a(): Client()"
    selection, test = select(tmp_path, source)
    rewritten = test.module.rewritten(selection.obstacles, selection.new_paths)
    assert rewritten == "from quorumlog import Client as Client; \n\ndef test_a(): Client()"


def test_two_tests_are_the_same_if_all_that_they_use_is(tmp_path):
    def fingerprint(helpers):
        source = "from support.helpers import internal, public\ndef test_a(): public()"
        selection, test = select(tmp_path, source, helpers)
        return selection.fingerprint(test)

    assert fingerprint(HELPERS) == fingerprint(HELPERS.replace("secret()", "secret(1)"))
    assert fingerprint(HELPERS) != fingerprint(HELPERS.replace("connect()", "connect(1)"))


def test_each_test_is_in_one_share():
    tests = [f"tests/{it}/test_{n}.py::test_a" for it in ("docs", "kafka") for n in range(9)]
    plans = [Plan("", tests, [], {}, f"{number}/3") for number in (1, 2, 3)]
    for test in tests:
        [plan] = [each for each in plans if each.is_in_share(test)]
        assert test.partition("::")[0] in plan.files()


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
