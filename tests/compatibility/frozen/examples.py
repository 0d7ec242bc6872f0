"""The examples of the releases before the last one pass the tests of their release.

An example runs only if the next release has changed it.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest

from compatibility.releases import COMMITS, ROOT
from upgrade.release import extract_source

TESTS: Final = {
    "bank.py": "tests/examples/test_bank.py",
    "flights": "tests/flights_demo.py",
    "local_cluster": "tests/examples/test_orders.py",
    "orders": "tests/examples/test_orders.py",
    "shop": "examples/shop/test_shop.py",
    "sink.py": "tests/examples/test_sink.py",
    "tickets": "tests/examples/test_tickets.py",
}
"""The test of each example, in the tree of a release."""

WITHOUT_NODES: Final = ("test_bank", "test_sink")


def changed_examples() -> Iterator[object]:
    for (_, later), (release, commit) in pairwise(COMMITS.items()):
        changes = ["diff", "--name-only", "--no-renames", "--diff-filter=MD", commit, later]
        paths = ["examples/*.py", ":!examples/__init__.py", ":!examples/clients"]
        files = subprocess.check_output(["git", *changes, "--", *paths], cwd=ROOT, text=True)
        for test in sorted({TESTS[file.split("/")[1]] for file in files.split()}):
            name = Path(test).stem
            marks = [] if name in WITHOUT_NODES else [pytest.mark.cluster, pytest.mark.slow]
            yield pytest.param(commit, test, id=f"{release.replace('.', '_')}-{name}", marks=marks)


@pytest.mark.parametrize(("commit", "test"), list(changed_examples()))
def test_an_example_passes_its_test(commit, test, tmp_path):
    extract_source(commit, tmp_path, "examples", "tests/examples", "tests/docs")
    # The helpers that wait for processes use internals, so the example gets the present ones.
    shutil.copytree(ROOT / "tests" / "support", tmp_path / "tests" / "support")
    shutil.copy(Path(__file__).with_name("flights_demo.py"), tmp_path / "tests")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "src").symlink_to(ROOT / "src")
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    command = [sys.executable, "-m", "pytest", "-q", "--noconftest", "--timeout=500", test]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
