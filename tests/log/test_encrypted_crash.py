"""After a crash or disk error, an encrypted log has all flushed batches and no others."""

from dataclasses import replace
from random import Random

import pytest

from quorumlog.log.segments.key_ring import KeyRing
from sim.storage.interruptions import (
    calls_of,
    full_at_call,
    io_error,
    killed,
    power_cut,
    power_cut_twice,
)
from sim.storage.scenarios import SCENARIOS, Scenario
from support.thorough import IS_THOROUGH

KEYS = KeyRing.generate("key", Random(1).randbytes)

CHOSEN = [
    replace(scenario, config=replace(scenario.config, keys=KEYS))
    for scenario in SCENARIOS
    if scenario.name in ("sizes", "truncations", "rolls", "kills", "clean stops", "cut and reuse")
]


@pytest.mark.parametrize("scenario", CHOSEN, ids=lambda scenario: scenario.name)
@pytest.mark.slow
def test_an_encrypted_log_survives_a_failure_at_any_call(scenario: Scenario) -> None:
    for call in calls_of(scenario):
        if call % 2 or IS_THOROUGH:
            power_cut(scenario, call, call)
        if not call % 2 or IS_THOROUGH:
            killed(scenario, call)
        if call % 5 == 0:
            power_cut_twice(scenario, call, call % 7 + 1, call)
            io_error(scenario, call, call, cut=call % 2 == 0)
            full_at_call(scenario, call, call)


def test_the_scenarios_have_many_disk_calls() -> None:
    assert len(CHOSEN) == 6
    assert sum(len(calls_of(scenario)) for scenario in CHOSEN) > 300
