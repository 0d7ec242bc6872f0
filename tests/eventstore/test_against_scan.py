"""Every indexed read equals a plain scan of the log, whatever has happened to the store.

``SCAN_SEEDS=100`` gives the slow test more seeds. The output of a failure lists its steps.
"""

import os

import pytest

from support.scanned_stores import WAIT_S
from support.store_lives import LIVES
from support.store_program import use_small_runs
from support.waiting import wait_for

SEEDS = int(os.environ.get("SCAN_SEEDS", "4"))

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(autouse=True)
def small_runs(monkeypatch):
    use_small_runs(monkeypatch.setattr)


def has_runs_and_positions(life):
    """Records that compress well get no position file."""
    wanted = {".run"} if life.settings["compression"] else {".run", ".positions"}
    return {path.suffix for path in life.derived_files()} >= wanted


def live(kind, root, seed, steps):
    # Half of the seeds have plain batches, whose records are read one by one.
    with LIVES[kind](root, seed, compresses=seed % 8 in (1, 5, 7), encrypts=seed % 4 == 3) as life:
        life.open()
        life.scanned.append(300)
        life.scanned.check()
        life.restart()
        wait_for("files to damage", lambda: has_runs_and_positions(life), WAIT_S)
        for step in life.rng.sample(steps, len(steps)):
            life.scanned.write()
            print(step)
            getattr(life, step)()
            if life.rng.random() < 0.3:
                life.scanned.write(2)
            life.scanned.check()
        life.scanned.check(everything=True)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "seed"), [("bare", 0), ("bare", 7), ("directory", 2)])
def test_indexed_reads_equal_a_scan_after_each_kind_of_step(kind, seed, tmp_path):
    live(kind, tmp_path, seed, LIVES[kind].STEPS)


@pytest.mark.long
def test_indexed_reads_equal_a_scan_after_damage_that_only_a_checksum_shows(tmp_path):
    """Random damage usually breaks the structure of some file too, which rebuilds all of them."""
    with LIVES["bare"](tmp_path, seed=0) as life:
        life.open()
        life.scanned.append(300)
        life.scanned.check()
        with life.closed():
            [run] = life.data.glob("*.run")
            assert b"busy" in run.read_bytes()
            run.write_bytes(run.read_bytes().replace(b"busy", b"busx"))
        life.scanned.check()


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("kind", LIVES)
def test_indexed_reads_equal_a_scan_through_a_long_life(kind, seed, tmp_path):
    repeats = 2 if kind == "bare" else 1
    live(kind, tmp_path, seed, [*LIVES[kind].STEPS, "convert"] * repeats)
