"""Simulated clusters with members of Kafka's new group protocol."""

from collections import Counter

import pytest

from sim.determinism import outputs_of
from sim.mutants_of_kafka import with_only
from sim.seats.seeds import (
    CONSUMER,
    COOPERATIVE,
    EAGER,
    NATIVE_MEMBER,
    NEW,
    PIPELINE,
    SEAT_SEEDS,
)
from sim.simulation import Simulation, run, swarm_of
from sim.swarm import Swarm
from support.thorough import times

SITUATIONS = (
    "conversions",
    "returns to the classic protocol",
    "reads beside Kafka members",
    "records copied once",
    "slow revocations",
    "commits of a stale epoch",
)


def test_only_their_own_seeds_have_these_members() -> None:
    assert not any(swarm_of(seed).protocols for seed in (*range(20), SEAT_SEEDS.stop))
    assert all(NEW in swarm_of(seed).protocols for seed in SEAT_SEEDS[:20])


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_members_meet_every_situation_and_keep_their_guarantees() -> None:
    counts: Counter[str] = Counter()
    for kinds, protocols in (
        ((CONSUMER,) * 3, (NEW, COOPERATIVE, NEW, COOPERATIVE)),
        ((PIPELINE,) * 3, (EAGER, NEW, EAGER)),
        ((PIPELINE, PIPELINE, NATIVE_MEMBER), (NEW,)),
    ):
        shape = with_only(kinds, "transfer", protocols=protocols, fault_duration_s=10.0)
        counts.update(Simulation(shape(Swarm.drawn(10))).run().coordination)
    assert [name for name in SITUATIONS if not counts[name]] == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEAT_SEEDS[: times(3, 8)])
def test_no_partition_has_two_owners_and_no_record_is_skipped(seed: int) -> None:
    assert run(seed).coordination["changes of the coordinator"]


@pytest.mark.slow
def test_a_run_with_these_members_does_not_depend_on_hashes_or_addresses() -> None:
    code = f"from sim.simulation import run; print(run({SEAT_SEEDS[2]}).digest)"
    assert len(outputs_of(code)) == 1
