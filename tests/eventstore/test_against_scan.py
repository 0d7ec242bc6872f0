"""Every indexed read equals a plain scan of the log, whatever has happened to the store.

``SCAN_SEEDS=100`` gives the slow test more seeds. The output of a failure lists its steps.
"""

import os

import pytest

from support.store_lives import LIVES
from support.store_program import use_small_runs

SEEDS = int(os.environ.get("SCAN_SEEDS", "4"))


@pytest.fixture(autouse=True)
def small_runs(monkeypatch):
    use_small_runs(monkeypatch.setattr)


def live(kind, root, seed, steps):
    # Half of the seeds have plain batches, whose records are read one by one.
    with LIVES[kind](root, seed, compresses=seed % 8 in (1, 5, 7), encrypts=seed % 4 == 3) as life:
        life.open()
        life.scanned.append(300)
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


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("kind", LIVES)
def test_indexed_reads_equal_a_scan_through_a_long_life(kind, seed, tmp_path):
    repeats = 2 if kind == "bare" else 1
    live(kind, tmp_path, seed, [*LIVES[kind].STEPS, "convert"] * repeats)
