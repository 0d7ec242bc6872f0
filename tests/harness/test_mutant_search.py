"""Recorded seeds shorten the search for a mutant, and never change its outcome."""

import json
from types import SimpleNamespace

import pytest

from sim import mutant as search
from sim.campaign import SeedFailed
from sim.forming.mutants import MUTANTS as FORMING_MUTANTS
from sim.mutant import Mutant, find_failing_seed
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
