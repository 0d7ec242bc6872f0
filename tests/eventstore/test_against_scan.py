"""Every indexed read equals a plain scan of the log, whatever has happened to the store.
A read during a change returns a state that its stream once had.

``SCAN_SEEDS=100`` gives the slow test more seeds. The output of a failure lists its steps.
"""

import os

import pytest

from quorumlog.eventstore import NewEvent
from support.scanned_stores import WAIT_S, opened
from support.store_lives import LIVES
from support.store_program import use_small_pages, use_small_runs
from support.waiting import wait_for

SEEDS = int(os.environ.get("SCAN_SEEDS", "4"))

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(autouse=True)
def small_runs_and_pages(monkeypatch):
    use_small_runs(monkeypatch.setattr)
    use_small_pages(monkeypatch.setattr)


def has_runs_and_positions(life):
    """Records that compress well get no position file."""
    wanted = {".run"} if life.settings["compression"] else {".run", ".positions"}
    return {path.suffix for path in life.derived_files()} >= wanted


def live(kind, root, seed, steps, *, is_old=False):
    # Half of the seeds have plain batches, whose records are read one by one.
    with LIVES[kind](root, seed, compresses=seed % 8 in (1, 5, 7), encrypts=seed % 4 == 3) as life:
        if is_old:
            life.begin_with_earlier_releases()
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
    live(kind, tmp_path, seed, [*LIVES[kind].STEPS, "downgrade"] * repeats, is_old=True)


def test_an_index_of_another_history_is_not_used_where_compaction_has_left_a_gap(tmp_path):
    ours, other = tmp_path / "ours", tmp_path / "other"
    with opened(str(other)) as (store, _):
        for stream in ("busy", "busy"):
            store.append(stream, NewEvent("", "paid"))
        assert list(store.list_streams()) == ["busy"]  # which fills the index
    with opened(str(ours)) as (store, log):
        for stream in ("kept", "deleted"):
            store.append(stream, NewEvent("", "paid"))
        store.delete("deleted")
        for _ in range(3):
            store.append("filler", NewEvent("x" * 16_000, "paid"))
        log.housekeep()
        assert next(store.read_all(1)).position > 1
    for run in ours.glob("*.run"):
        run.unlink()
    for run in other.glob("*.run"):
        run.rename(ours / run.name)
    with opened(str(ours)) as (store, _):
        assert [len(store.load(stream).events) for stream in ("busy", "kept")] == [0, 1]
