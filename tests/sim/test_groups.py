"""Simulated clusters with members of consumer groups and workers of queues."""

from dataclasses import replace

import pytest

from sim.determinism import outputs_of
from sim.groups.workload import GROUP_SEEDS, with_members
from sim.machine_faults import FIRST_SEED
from sim.simulation import Simulation, run, swarm_of
from sim.swarm import Swarm
from support.faults.group_programs import COPIERS, ORDERED


@pytest.mark.slow
def test_copiers_and_workers_get_their_guarantees_and_finish_all_records() -> None:
    swarm = with_members(Swarm.drawn(13), COPIERS, COPIERS, ORDERED, ORDERED)
    counts = Simulation(replace(swarm, fault_duration_s=2.0)).run().coordination
    for name in ("assignments", "jobs", "dead letters"):
        assert counts[name] > 0


@pytest.mark.long
def test_some_seeds_have_groups_but_not_those_that_other_tests_name() -> None:
    seeds = [seed for seed in range(1000) if swarm_of(seed).groups]
    assert 50 < len(seeds) < 120
    assert min(seeds) >= FIRST_SEED


@pytest.mark.slow
@pytest.mark.parametrize("seed", GROUP_SEEDS[:8])
def test_groups_and_queues_keep_their_guarantees_under_faults(seed: int) -> None:
    run(seed)


@pytest.mark.slow
def test_a_run_does_not_depend_on_hashes_addresses_or_process_ids() -> None:
    seeds = list(GROUP_SEEDS[1:4])
    code = f"from sim.simulation import run; print([run(seed).digest for seed in {seeds}])"
    assert len(outputs_of(code)) == 1
