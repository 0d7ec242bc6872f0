"""Simulated clusters with clients of Kafka's protocol."""

from dataclasses import replace

import pytest

from sim.determinism import outputs_of
from sim.kafka.workload import ASSIGNER, KAFKA_SEEDS, MEMBER, PRODUCER, with_kafka
from sim.seeds import has_restore
from sim.simulation import Simulation, run, swarm_of
from sim.swarm import Swarm


@pytest.mark.parametrize("fault", ["kill", "isolate"])
def test_producers_and_consumers_get_their_guarantees_and_finish(fault: str) -> None:
    swarm = with_kafka(Swarm.drawn(10), PRODUCER, PRODUCER, MEMBER, MEMBER, MEMBER, ASSIGNER)
    counts = Simulation(replace(swarm, faults=(fault,), fault_duration_s=3.0)).run().coordination
    for name in ("Kafka records", "Kafka commits", "generations"):
        assert counts[name] > 0


def test_only_their_own_seeds_have_these_clients() -> None:
    assert not any(swarm_of(seed).kafka for seed in range(200))
    assert all(swarm_of(seed).kafka and not has_restore(seed) for seed in KAFKA_SEEDS[:200])


@pytest.mark.slow
@pytest.mark.parametrize("seed", KAFKA_SEEDS[:12])
def test_the_listener_keeps_its_guarantees_under_faults(seed: int) -> None:
    run(seed)


@pytest.mark.slow
def test_a_run_does_not_depend_on_hashes_addresses_or_the_real_time() -> None:
    seeds = list(KAFKA_SEEDS[1:4])
    code = f"from sim.simulation import run; print([run(seed).digest for seed in {seeds}])"
    assert len(outputs_of(code)) == 1


@pytest.mark.slow
def test_a_first_commit_can_be_repeated_while_one_node_leaves_and_another_is_down() -> None:
    Simulation(swarm_of(135_000_193)).run()
