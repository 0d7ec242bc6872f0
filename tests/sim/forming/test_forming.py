"""Simulations of cluster formation with faults, and the known bugs that they must find."""

import pytest

from sim.determinism import outputs_of
from sim.forming.mutants import MUTANTS
from sim.forming.scenario import FAULTS, MAX_MACHINES, Scenario
from sim.forming.simulation import Formation, run
from sim.mutant import Mutant, find_failing_seed
from support.thorough import times

SEEDS = times(36, 80)
COUNTED = 25
"""The number of seeds whose results are also counted."""
CHUNK = 11


def _run(mutant: Mutant, seed: int) -> None:
    Formation(mutant.shape(Scenario.drawn(seed))).run()


def _named(mutant: Mutant) -> str:
    return mutant.name


@pytest.mark.long
@pytest.mark.parametrize("first", range(COUNTED, SEEDS, CHUNK))
def test_the_nodes_form_one_cluster_and_all_join_it(first: int) -> None:
    for seed in range(first, first + CHUNK):
        run(seed)


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "name"),
    [
        (77, "cancelled write continues"),
        (26, "only the coordinator is asked"),
        (4, "node of another cluster ends a start"),
        (292, "identity not synced when it is read"),
        (11, "does not wait for its seeds"),
        (5, "waits for others that expect one node"),
    ],
)
def test_a_seed_fails_only_with_the_bug_that_it_has_found(seed: int, name: str) -> None:
    bug = next(mutant for mutant in MUTANTS if mutant.name == name)
    _run(bug, seed)
    assert bug.failure_of(lambda: _run(bug, seed)) is not None


def test_seeds_have_all_kinds_of_settings() -> None:
    drawn = [Scenario.drawn(seed) for seed in range(1000)]
    for fault in FAULTS:
        assert 250 < sum(fault in each.faults for each in drawn) < 450
    assert {each.expect for each in drawn} == {1, 3, 5}
    sizes = {each.founders + each.joiners for each in drawn}
    assert sizes == {*range(3, MAX_MACHINES + 1)}
    assert all(each.founders + each.wipes < 2 * each.expect for each in drawn)
    for setting in (
        "random_views",
        "quick_gossip",
        "one_seed",
        "named",
        "foreign_node",
        "late_chain",
    ):
        assert 30 < sum(getattr(each, setting) for each in drawn) < 970
    assert all(each.late in (0, each.late_expect, each.late_expect + 1) for each in drawn)
    assert {each.late for each in drawn} == {0, 1, 2, 3, 4}
    assert {each.eager for each in drawn} == {0, 1, 2, 3}


@pytest.mark.slow
def test_in_some_seeds_nodes_are_lost_and_proposals_are_aborted() -> None:
    results = [run(seed) for seed in range(COUNTED)]
    assert sum(result.formed for result in results) > 18
    assert sum(result.blocked for result in results) < 4
    assert sum(result.joined for result in results) > 50
    assert sum(result.lost for result in results) > 8
    assert sum(result.aborted for result in results) > 3
    assert sum(result.faults for result in results) > 500
    assert sum(result.late for result in results) > 15


@pytest.mark.slow
def test_a_run_does_not_depend_on_hashes_or_addresses() -> None:
    code = "from sim.forming.simulation import run; print([run(seed).digest for seed in range(6)])"
    assert len(outputs_of(code)) == 1


@pytest.mark.parametrize("mutant", MUTANTS, ids=_named)
def test_the_function_of_each_mutant_exists(mutant: Mutant) -> None:
    with mutant.applied():
        pass


@pytest.mark.mutants
@pytest.mark.parametrize("mutant", MUTANTS, ids=_named)
def test_every_known_bug_is_found(mutant: Mutant) -> None:
    found = find_failing_seed(mutant, _run)
    assert found is not None
    print(f"{mutant.name}: seed {found[0]} of {mutant.within}: {found[1]}")
