"""Simulations of the real transport, alone and under a cluster, and the bugs that they find."""

import pytest

from sim.determinism import outputs_of
from sim.machine_faults import FIRST_SEED
from sim.mutant import Mutant, find_failing_seed
from sim.simulation import Simulation, swarm_of
from sim.streams.cluster import STREAM_SEEDS
from sim.streams.mutants import MUTANTS
from sim.streams.scenario import FAULTS, Scenario
from sim.streams.simulation import Streams, run
from support.thorough import times

SEEDS = range(times(9, 200))


def _run(mutant: Mutant, seed: int) -> None:
    Streams(mutant.shape(Scenario.drawn(seed))).run()


def _named(mutant: Mutant) -> str:
    return mutant.name


@pytest.mark.long
def test_each_stream_delivers_a_prefix_of_its_messages_and_leaves_nothing() -> None:
    assert {fault for seed in SEEDS for fault in Scenario.drawn(seed).faults} == set(FAULTS)
    counts = [run(seed).counts() for seed in SEEDS]
    assert all(each["messages"] for each in counts)
    assert any(each["dropped"] for each in counts)


@pytest.mark.long
@pytest.mark.parametrize("seed", STREAM_SEEDS[: times(1, 10)])
def test_a_cluster_keeps_its_guarantees_on_the_real_transport(seed: int) -> None:
    lines: list[str] = []
    Simulation(swarm_of(seed), lines.append).run()
    assert any("peer_stream_switched" in line for line in lines)
    assert any("SimSocket" in line and line.endswith("breaks") for line in lines)


def test_some_seeds_of_the_cluster_use_the_real_transport() -> None:
    seeds = [seed for seed in range(600) if swarm_of(seed).real_transport]
    assert min(seeds) >= FIRST_SEED
    assert 10 < len(seeds) < 45


@pytest.mark.slow
def test_a_run_does_not_depend_on_hashes_or_addresses() -> None:
    code = (
        "from sim import simulation; from sim.streams.simulation import run; "
        f"print([run(seed).digest for seed in range(9)], simulation.run({STREAM_SEEDS[0]}).digest)"
    )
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
