"""The simulator finds known bugs that are put into the product."""

import pytest

from sim.isolation import garbage_collector_disabled
from sim.mutant import Mutant, find_failing_seed
from sim.mutants import MUTANTS
from sim.restore import simulation as restore
from sim.simulation import Simulation
from sim.swarm import Swarm


def _run(mutant: Mutant, seed: int) -> None:
    swarm = mutant.shape(Swarm.drawn(seed))
    with garbage_collector_disabled():
        restore.run(swarm) if swarm.era else Simulation(swarm).run()


def _named(mutant: Mutant) -> str:
    return mutant.name


@pytest.mark.parametrize("mutant", MUTANTS, ids=_named)
def test_the_function_of_each_mutant_exists(mutant: Mutant) -> None:
    with mutant.applied():
        pass


@pytest.mark.mutants
@pytest.mark.parametrize("mutant", MUTANTS, ids=_named)
def test_the_simulator_finds_every_known_bug(mutant: Mutant) -> None:
    found = find_failing_seed(mutant, _run)
    assert found is not None
    print(f"{mutant.name}: seed {found[0]} of {mutant.within}: {found[1]}")
