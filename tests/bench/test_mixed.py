"""The mixed load and its model of a cloud disk: what they report, not how fast it is."""

import os
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from bench.figures import Scale
from bench.markdown import first_table
from bench.mixed.measure import measure
from bench.mixed.rows import COMPARED, FURTHER, QUIET, SYSTEMS, Row
from bench.mixed.table import Figures, Result, report_of
from bench.peers.system import Missing
from bench.slow_disk import SlowReads
from support.skips import not_applicable

TINY = Scale(repeats=1, factor=0.005)

READS = """
import os, sys, time

file, size = os.open(sys.argv[1], os.O_RDONLY), 65536

def is_refused(start):
    try:
        os.preadv(file, [bytearray(size)], start, os.RWF_NOWAIT)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False

assert is_refused(0) and is_refused(0)
began = time.monotonic()
assert os.pread(file, size, 0) == bytes(size)
assert time.monotonic() - began >= 0.02 + 0.05
assert is_refused(size), "it was read ahead"
"""


@pytest.mark.skipif(
    not hasattr(os, "RWF_NOWAIT"), reason=not_applicable("this Python was built without preadv2")
)
def test_the_cloud_disk_delays_a_read_that_misses_the_cache_unless_it_must_not_wait(tmp_path):
    (path := tmp_path / "data").touch()
    os.truncate(path, 2**20)  # on any file system, a new hole is not in the page cache
    disk = SlowReads(tmp_path, delay_s=0.02, bytes_per_s=20 * 65536)
    with disk.slowed():
        subprocess.run([*disk.launcher, sys.executable, "-c", READS, path], check=True)


def test_the_cloud_disk_does_not_delay_a_cached_read(tmp_path):
    (path := tmp_path / "data").write_bytes(b"cached")
    disk = SlowReads(tmp_path, delay_s=3600, bytes_per_s=1)
    program = "import os; assert os.pread(0, 10_000, 1) == b'ached'"
    with disk.slowed(), path.open() as file:
        subprocess.run([*disk.launcher, sys.executable, "-c", program], stdin=file, check=True)


def test_each_latency_is_a_multiple_of_its_own_quiet_median():
    quiet = Figures([0.002, 0.002, 0.005], [0.004], [], 0)
    beside = Figures([0.003, 0.003, 0.02], [0.008], [1500, 20], 2**21, leader_changes=3)
    report = report_of([Result("a", rows={QUIET: [quiet], Row("two", "two others"): [beside]})])
    assert first_table(report.text)[1]["a"] == "8.00; 8.00 ms (1,500/s; 20.0/s)"
    assert list(first_table(report.details)[1].values()) == [
        *("two others", "a", "1.5; 10.0 x (3.00; 20.0 ms)", "2.0; 2.0 x (8.00; 8.00 ms)"),
        *("1,500/s; 20.0/s", "2 MiB/s", "3"),
    ]


def test_a_stall_in_one_run_does_not_become_the_p99():
    calm, stalled = (Figures([0.002], [0.002] * 9 + [last_s], [], 0) for last_s in (0.004, 0.157))
    report = report_of([Result("a", rows={QUIET: [stalled, calm, calm]})])
    assert first_table(report.text) == [{"beside": "nothing", "a": "2.00; 4.00 ms"}]
    assert "Medians of 3 runs" in report.text


def test_each_row_of_a_system_has_a_turn():
    assert {row for system in SYSTEMS for row in system.rows} == {*COMPARED, *FURTHER}


def test_each_missing_system_is_named(tmp_path, capsys):
    def missing():
        raise Missing("install it")

    systems = [replace(each, version=missing) for each in SYSTEMS]
    report = report_of(measure(tmp_path, TINY, systems))
    assert report.has_failures
    assert report.text.count("failed to run.") == len(SYSTEMS)
    assert capsys.readouterr().err.count("failed to run: Missing: install it") == len(SYSTEMS)


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "names"),
    [
        ("quorumlog", "several queue"),
        ("quorumlog", "kafka-client projection"),
        ("cluster", "replica"),
    ],
)
def test_each_neighbour_of_quorumlog_is_measured(tmp_path, monkeypatch, name, names):
    (system,) = (each for each in SYSTEMS if each.name == name)
    system = system.with_only(names.split())
    # With the lowest priority on one CPU, a neighbour would hardly run beside other tests.
    monkeypatch.setattr("bench.mixed.neighbour._LOWEST_PRIORITY", os.nice(0))
    cpus = os.sched_getaffinity(0)
    report = report_of(measure(tmp_path, TINY, [system]))
    assert not report.has_failures, report.text
    _, *rows = first_table(report.details)
    assert [row["beside"] for row in rows] == [row.title for row in FURTHER if row in system.rows]
    assert len(rows) == len(names.split())
    assert all(row["neighbour's records"] and row["leader changes"] for row in rows)
    assert os.sched_getaffinity(0) == cpus


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_systems_take_turns_in_each_row_and_their_services_resume(tmp_path, monkeypatch, capsys):
    systems = [replace(SYSTEMS[0].with_only(["cached"]), title=title) for title in "ab"]
    monkeypatch.setattr("bench.mixed.neighbour._LOWEST_PRIORITY", os.nice(0))
    results = measure(tmp_path, replace(TINY, repeats=2), systems)
    assert [result.problems for result in results] == [[], []]
    assert re.findall(r"(\w) beside (.*):", capsys.readouterr().err) == [
        (title, row) for row in ("nothing", "a cached replay") for title in "abba"
    ]
