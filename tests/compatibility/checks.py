"""These tests run in the tree of a release, with every share."""

import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog
from compatibility.plugin import COLLECTED, PLAN


def test_the_present_code_is_imported(pytestconfig):
    assert Path(quorumlog.__file__).parent.samefile(pytestconfig.stash[PLAN].product)


@pytest.mark.parametrize("flags", [[], ["-E"]], ids=["inherited environment", "own environment"])
def test_subprocesses_import_the_present_code(pytestconfig, flags):
    command = [sys.executable, *flags, "-c", "import quorumlog; print(quorumlog.__file__, end='')"]
    file = subprocess.check_output(command, text=True)
    assert Path(file).parent.samefile(pytestconfig.stash[PLAN].product)


def test_each_expected_failure_is_a_selected_test(pytestconfig):
    plan = pytestconfig.stash[PLAN]
    listed = set(filter(plan.is_in_share, plan.expected_failures))
    assert listed - pytestconfig.stash[COLLECTED] == set()
