"""Simulations with corruption on several nodes, and the known bugs of the repair."""

import pytest

from sim.corruption_seeds import CORRUPTION_SEEDS
from sim.mutant import Mutant
from sim.mutants_of_repair import REPAIR_MUTANTS
from sim.simulation import run
from support import virtual_time
from support.thorough import times


def _named(mutant: Mutant) -> str:
    return mutant.name


@pytest.mark.long
@pytest.mark.parametrize("seed", CORRUPTION_SEEDS[2 : times(5, 40)])
def test_the_replicas_repair_all_holes_without_an_operator(seed: int) -> None:
    run(seed)


@pytest.mark.long
@pytest.mark.parametrize("mutant", REPAIR_MUTANTS, ids=_named)
def test_each_scenario_passes_without_a_bug(mutant: Mutant) -> None:
    virtual_time.run(mutant.check())


@pytest.mark.mutants
@pytest.mark.parametrize("mutant", REPAIR_MUTANTS, ids=_named)
def test_the_scenarios_find_each_known_bug(mutant: Mutant) -> None:
    assert mutant.failure_of(lambda: virtual_time.run(mutant.check())) is not None
