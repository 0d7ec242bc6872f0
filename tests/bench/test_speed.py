"""The comparison of two commits: what it runs and reports, not how fast they are."""

import re
import subprocess
import sys

import pytest

from bench.markdown import first_table
from bench.speed.loads import LOADS
from bench.speed.measure import Cost, measure_round, table_of
from bench.speed.sides import ROOT, ComparisonFailed
from upgrade.release import RELEASE_0_5, source_of


def compare(*arguments):
    source_of(RELEASE_0_5)  # skips the test without the history
    command = [sys.executable, "-m", "bench.speed", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_a_ratio_compares_the_sides_within_each_round():
    base = [{"lone": Cost(seconds, 0.0, 0.004)} for seconds in (0.001, 0.010, 0.002)]
    new = [{"lone": Cost(seconds, 0.0, 0.002)} for seconds in (0.0012, 0.011, 0.003)]
    assert first_table(table_of(new, base)) == [
        {
            "load": "a lone record",
            "CPU time of the nodes": "1.20 (1.10 to 1.50), 3.00 ms",
            "CPU time of the client": "too short to measure",
            "p50": "0.50 (0.50 to 0.50), 2.00 ms",
        }
    ]


def test_an_unknown_commit_is_named():
    ended = compare("no-such-commit")
    assert (ended.returncode, ended.stdout) == (1, "")
    assert "'no-such-commit' must be a commit of this clone" in ended.stderr


@pytest.mark.cluster
@pytest.mark.slow
def test_a_side_that_runs_the_installed_code_in_place_of_its_own_is_refused(tmp_path):
    with pytest.raises(ComparisonFailed, match="has imported"):
        measure_round([tmp_path / "empty"], ["lone"], 0.1, tmp_path)


@pytest.mark.cluster
@pytest.mark.slow
def test_every_load_runs_with_the_oldest_release_and_the_working_tree():
    ended = compare(RELEASE_0_5, "--rounds=1", "--seconds=0.1")
    assert ended.returncode == 0, ended.stderr
    rows = first_table(ended.stdout)
    assert [row["load"] for row in rows] == [load.title for load in LOADS.values()]
    assert all(re.fullmatch(r"([\d.]+) \(\1 to \1\), [\d.,]+ ms", row["p50"]) for row in rows)
