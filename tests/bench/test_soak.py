"""The long run: its verdict, and that it reads the figures of real nodes."""

import re

import pytest

from bench import soak
from bench.loads.traffic import Schedule
from bench.soak import DESCRIPTORS, DISK, MEMORY, MOST_GROWTH, THREADS, WINDOWS, WORK, Soak
from support.benchmark_pages import ROOT

SCHEDULE = Schedule([], ["a", "b"], partitions=4, records_per_s=10, seconds=1800)


def run_with(title, figures, problem=""):
    """All other figures are 100 in each window."""
    level = dict.fromkeys([*MOST_GROWTH, *WORK], 100)
    return Soak(SCHEDULE, [level | {title: figure} for figure in figures], problem)


def test_the_first_window_and_one_peak_are_no_growth():
    level, arrived = soak.verdict(run_with(MEMORY, [10, *[100] * 7, 500, 105]))
    assert level.startswith("Level: ")
    assert "memory (100 to 105)" in level
    assert arrived == "All 18,000 records were acknowledged and delivered."


def test_a_slow_leak_is_named():
    report = soak.report_of(run_with(DESCRIPTORS, range(100, 130, 3)))
    assert "- **Not level**: descriptors (106 to 124).\n" in report.text
    assert "\n| 30 | 100 | 100 | 100 | 100 | 127 |" in report.text


def test_missing_work_and_missing_records_are_named():
    run = run_with("bytes uploaded", [5] * 9 + [0], problem="one is lost")
    assert soak.verdict(run)[1:] == [
        "**Work was missing**: a window has no bytes uploaded.",
        "**Records are missing**: one is lost.",
    ]


def test_the_counters_of_the_work_are_metrics_of_a_node():
    documented = re.findall(
        r"`(\w+)\S*` \| counter", (ROOT / "docs/reference/metrics.md").read_text()
    )
    assert set(WORK.values()) <= set(documented)


@pytest.mark.slow
async def test_a_short_run_has_all_windows_and_all_records(tmp_path):
    run = await soak.soak(tmp_path, seconds=1, partitions=2)
    assert run.problem == ""
    assert len(run.windows) == WINDOWS
    for window in run.windows:
        assert set(window) == {*MOST_GROWTH, *WORK}
        assert all(window[title] > 0 for title in (MEMORY, DESCRIPTORS, THREADS, DISK))
