"""When a mutant counts as found. Recorded seeds shorten the search, and never change its result."""

import json
from types import SimpleNamespace

import pytest

from quorumlog.errors import InvariantViolation
from sim import mutant as search
from sim.campaign import SeedFailed
from sim.forming.mutants import MUTANTS as FORMING_MUTANTS
from sim.mutant import BrokenMutant, Edit, Mutant, find_failing_seed
from sim.mutants import MUTANTS
from sim.streams.mutants import MUTANTS as STREAM_MUTANTS
from year.accidents.mutants import MUTANTS as ACCIDENT_MUTANTS
from year.mutants import MUTANTS as YEAR_MUTANTS

BUG = Mutant("bug", SimpleNamespace(function=None), "function", lambda right: right, within=5)


@pytest.fixture
def seeds_file(tmp_path, monkeypatch):
    monkeypatch.setattr(search, "SEEDS_FILE", tmp_path / "seeds.json")
    monkeypatch.delenv("RECORD_SEEDS", raising=False)
    return search.SEEDS_FILE


def tried_seeds(failing):
    tried = []

    def run(mutant, seed):
        tried.append(seed)
        if seed in failing:
            raise SeedFailed("lost")

    found = find_failing_seed(BUG, run)
    assert found == ((tried[-1], "lost") if tried[-1] in failing else None)
    return tried


@pytest.mark.parametrize(
    ("recorded", "failing", "tried"),
    [
        ({}, {2}, [0, 1, 2]),
        ({"bug": 3}, {1, 3}, [3]),
        ({"bug": 3}, {1}, [3, 0, 1]),
        ({"bug": 3}, set(), [3, 0, 1, 2, 4]),
        ({"bug": 7}, {7}, [0, 1, 2, 3, 4]),
    ],
    ids=["no record", "valid", "outdated", "never found", "beyond the limit"],
)
def test_the_recorded_seed_is_tried_first_and_then_all_others(seeds_file, recorded, failing, tried):
    seeds_file.write_text(json.dumps(recorded))
    assert tried_seeds(failing) == tried
    assert search.recorded_seeds() == recorded


def test_recording_replaces_only_the_seed_of_this_mutant(seeds_file, monkeypatch):
    seeds_file.write_text(json.dumps({"bug": 3, "other": 9}, indent=8))
    monkeypatch.setenv("RECORD_SEEDS", "1")
    tried_seeds({1})
    assert search.recorded_seeds() == {"bug": 1, "other": 9}


def test_no_two_mutants_share_a_name_and_so_a_recorded_seed():
    mutants = *MUTANTS, *FORMING_MUTANTS, *STREAM_MUTANTS, *YEAR_MUTANTS, *ACCIDENT_MUTANTS
    names = [mutant.name for mutant in mutants]
    assert len(set(names)) == len(names)


def raising(error, cause=None):
    def check():
        raise error from cause

    return check


@pytest.mark.parametrize("error", [AssertionError(), SeedFailed("lost"), InvariantViolation("gap")])
def test_a_failed_check_has_found_the_mutant(error):
    assert BUG.failure_of(raising(error)) is error


@pytest.mark.parametrize("kind", [AttributeError, NameError, TypeError, UnboundLocalError])
def test_a_mutant_that_does_not_fit_the_product_is_broken_and_not_found(kind):
    for check in (
        raising(kind("stale")),
        raising(SeedFailed("a task failed"), kind("stale")),
        raising(SeedFailed("tasks failed"), ExceptionGroup("tasks", [OSError(), kind("stale")])),
        raising(SeedFailed(f"a replica failed\n{kind.__name__}: stale")),
    ):
        with pytest.raises(BrokenMutant):
            BUG.failure_of(check)


def test_a_timeout_has_not_found_the_mutant():
    with pytest.raises(TimeoutError):
        BUG.failure_of(lambda: pytest.fail("Timeout (>1.0s) from pytest-timeout."))


class Counter:
    def next(self, number):
        return number + 1


def test_an_edit_lasts_while_it_is_applied_and_must_match_the_source():
    with Mutant("backwards", Counter, "next", Edit("+ 1", "- 1")).applied():
        assert Counter().next(1) == 0
    assert Counter().next(1) == 2
    with pytest.raises(BrokenMutant):
        Mutant("stale", Counter, "next", Edit("+ 2", "- 2")).failure_of(lambda: None)
