"""Simulated machines with several workers."""

from unittest.mock import patch

import pytest

from quorumlog.server.metadata import placement
from sim.campaign import SeedFailed
from sim.simulation import Simulation, swarm_of
from sim.workers import WORKER_SEEDS


def run(seed):
    simulation = Simulation(swarm_of(seed))
    simulation.run()
    return simulation


@pytest.mark.slow
def test_machines_crash_grow_and_shrink_without_losing_a_record():
    simulations = [run(seed) for seed in WORKER_SEEDS[:2]]
    assert all(each.workers.crashes for each in simulations)
    assert any(each.machines.metadata.removed_nodes for each in simulations)


@pytest.mark.slow
def test_placement_that_takes_workers_for_machines_is_found():
    with (
        patch.multiple(placement, machine_of=str, machines_of=set),
        pytest.raises(SeedFailed, match="two voters on one machine"),
    ):
        run(WORKER_SEEDS[0])
