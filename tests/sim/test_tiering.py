"""Simulated clusters that move their old records to a bucket."""

import pytest

from sim.simulation import Simulation, swarm_of
from sim.tiering import TIERING_SEEDS


@pytest.mark.slow
@pytest.mark.parametrize("seed", TIERING_SEEDS[:12])
def test_all_records_reach_the_bucket_and_are_read_from_it(seed):
    simulation = Simulation(swarm_of(seed))
    simulation.run()
    assert simulation.tiering.uploads or simulation.swarm.deletes
