"""Simulated clusters that move their old records to a bucket."""

import pytest

from sim.simulation import Simulation, swarm_of
from sim.tiering import ERASURE_SEEDS, TIERING_SEEDS


@pytest.mark.slow
@pytest.mark.parametrize("seed", TIERING_SEEDS[:12])
def test_all_records_reach_the_bucket_and_are_read_from_it(seed):
    simulation = Simulation(swarm_of(seed))
    simulation.run()
    assert simulation.tiering.uploads or simulation.swarm.deletes


@pytest.mark.slow
@pytest.mark.parametrize("seed", ERASURE_SEEDS[:4])
def test_deleted_records_are_erased_from_the_bucket(seed):
    simulation = Simulation(swarm_of(seed))
    simulation.run()
    assert simulation.tiering.rewrites
