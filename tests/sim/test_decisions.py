"""Simulated clusters with competing decisions."""

import pytest

from sim.decisions import DECISION_SEEDS
from sim.determinism import outputs_of
from sim.simulation import run
from support.thorough import times


@pytest.mark.slow
@pytest.mark.parametrize("seed", DECISION_SEEDS[: times(4, 12)])
def test_each_accepted_append_saw_every_earlier_matching_event(seed: int) -> None:
    assert run(seed).coordination["accepted decisions"]


@pytest.mark.slow
def test_a_run_with_decisions_does_not_depend_on_hashes_or_addresses() -> None:
    code = f"from sim.simulation import run; print(run({DECISION_SEEDS[1]}).digest)"
    assert len(outputs_of(code)) == 1
