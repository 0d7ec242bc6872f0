"""The options and hooks that tests/conftest.py adds to pytest."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from support.eager_tasks import needs_eager_tasks
from support.shares import Share

TESTS = Path(__file__).parents[1]

SKIPS = """
import pytest
from support.skips import not_applicable

@pytest.fixture
def server():
    pytest.skip("needs a server")

def test_fixture(server): ...

def test_body():
    pytest.importorskip("no_such_driver")

@pytest.mark.skipif(True, reason="needs a program")
def test_marker(): ...

@pytest.mark.skipif(True, reason=not_applicable("only for another Python"))
def test_lasting_marker(): ...

def test_lasting_body():
    pytest.skip(not_applicable("only for another database"))

@pytest.mark.xfail
def test_expected_failure():
    assert False
"""

ABANDONED = """
import pytest, quorumlog

abandoned = []

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with quorumlog.open(tmp_path_factory.mktemp("shared"), scrub_bytes_s=2**20) as log:
        yield log

def test_abandon(shared, tmp_path):
    abandoned.append(quorumlog.open(tmp_path / "a", retention=quorumlog.Retention(records=1)))
    abandoned.append(quorumlog.open(tmp_path / "b", scrub_bytes_s=2**20))

def test_later(shared):
    assert [log._stop.is_set() for log in (*abandoned, shared)] == [True, True, False]
"""


def run_pytest(directory, source, *options):
    (directory / "test_sample.py").write_text(source)
    plugins = ["-p", "support.skips", "-p", "support.shares", "-p", "xdist"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "-q", "-rA", *options],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )


def test_without_the_option_skips_stay_skips(tmp_path):
    done = run_pytest(tmp_path, SKIPS)
    assert done.returncode == 0
    assert "5 skipped, 1 xfailed" in done.stdout


def test_no_skips_fails_each_skip_that_has_no_lasting_reason(tmp_path):
    done = run_pytest(tmp_path, SKIPS, "--no-skips")
    assert done.returncode == 1
    failed = re.findall(r"(?m)^(?:FAILED|ERROR) test_sample.py::(\w+)", done.stdout)
    assert sorted(failed) == ["test_body", "test_fixture", "test_marker"]
    assert "2 skipped, 1 xfailed" in done.stdout


def test_no_skips_fails_a_file_that_is_skipped_as_a_whole(tmp_path):
    done = run_pytest(tmp_path, "import pytest; pytest.importorskip('no_driver')", "--no-skips")
    assert "ERROR test_sample.py" in done.stdout
    assert "no_driver" in done.stdout


@pytest.mark.slow
def test_workers_run_one_share_and_the_summary_counts_the_rest(tmp_path):
    names = [f"test_{number}" for number in range(20)]
    source = "\n".join(f"def {name}(): ..." for name in names)
    done = run_pytest(tmp_path, source, "--share=2/3", "-n", "1")
    due = {name for name in names if Share(2, 3).includes(f"test_sample.py::{name}")}
    assert set(re.findall(r"PASSED test_sample.py::(\w+)", done.stdout)) == due
    assert f"share 2 of 3: {len(names) - len(due)} tests are left" in done.stdout


@pytest.mark.parametrize("count", [1, 3, 4])
def test_each_test_is_in_one_share_and_the_shares_are_even(count):
    tests = [f"tests/log/test_a.py::test_b[{number}]" for number in range(1200)]
    shares = [list(filter(Share(k, count).includes, tests)) for k in range(1, count + 1)]
    assert sorted(test for share in shares for test in share) == sorted(tests)
    assert min(map(len, shares)) > 0.85 * len(tests) / count


@pytest.mark.parametrize(
    ("test", "shares"),
    [
        ("tests/server/kafka/test_a.py::test_b", 1),
        ("tests/upgrade/test_a.py::test_b[0.8]", 4),
        ("tests/upgrade/test_a.py::test_b[0.7]", 1),
    ],
)
def test_upgrades_from_the_last_release_are_tested_in_every_share(test, shares):
    assert sum(Share(k, 4).includes(test) for k in (1, 2, 3, 4)) == shares


@pytest.mark.parametrize("text", ["0/4", "5/4", "2"])
def test_a_share_that_does_not_exist_is_refused(tmp_path, text):
    done = run_pytest(tmp_path, "", f"--share={text}")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "must be K/N" in done.stderr


def test_short_tests_and_long_ones_of_data_safety_do_not_take_turns(tmp_path):
    source = "import pytest\ndef test_short(): ...\n@pytest.mark.long\ndef test_long(): ..."
    (tmp_path / "log").mkdir()
    (tmp_path / "log/test_safety.py").write_text(source)
    runs = [run_pytest(tmp_path, source, f"--share={it}/2", "--share-only-long") for it in (1, 2)]
    assert Counter(re.findall(r"(?m)^PASSED (\S+)", "".join(it.stdout for it in runs))) == {
        "log/test_safety.py::test_short": 2,
        "log/test_safety.py::test_long": 2,
        "test_sample.py::test_short": 2,
        "test_sample.py::test_long": 1,
    }


def test_an_inner_run_keeps_away_from_the_files_of_earlier_runs(tmp_path):
    done = run_pytest(tmp_path, "def test_it(tmp_path): print('files in', tmp_path)")
    assert f"files in {tmp_path.parent}{os.sep}" in done.stdout


def test_the_threads_of_an_abandoned_log_are_stopped_after_its_test(tmp_path):
    assert "1 failed, 1 passed" in run_pytest(tmp_path, ABANDONED).stdout
    assert "2 passed" in run_pytest(tmp_path, ABANDONED, "-p", "support.abandoned_logs").stdout


EAGER = """
import asyncio, pytest, uvloop
from sim.loop import SimLoop

async def nothing(): ...

async def main():
    assert asyncio.create_task(nothing()).done()

@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop, SimLoop])
def test_own_loop(new_loop):
    loop = new_loop()
    loop.run_until_complete(main())
    loop.close()
"""


@needs_eager_tasks
def test_eager_tasks_reach_every_kind_of_event_loop(tmp_path):
    options = "-p", "support.eager_tasks", "--eager-tasks"
    assert "3 passed" in run_pytest(tmp_path, EAGER, *options).stdout
