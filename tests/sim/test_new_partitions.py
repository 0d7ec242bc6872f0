"""Simulated clusters of three create partitions while their nodes fail and return."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from quorumlog.server.admin import new_partitions
from sim.simulation import Simulation
from sim.swarm import Swarm


def with_failing_nodes(seed: int) -> Swarm:
    """Little else happens than the creation of topics and their use, so that a seed is short."""
    return replace(
        Swarm.drawn(seed),
        nodes=3,
        recreates_topic=True,
        reports_failures=True,
        faults=("kill", "power"),
        fault_interval_s=1.0,
        fault_duration_s=8.0,
        election_timeout_s=0.3,
        fsync="always",
        producers=1,
        records_per_producer=10,
        surveyors=0,
        holders=0,
        keyed=0,
        slow_disks=False,
        moves=False,
        churns=False,
        replaces=False,
    )


@pytest.mark.slow
def test_partitions_that_begin_without_a_node_keep_every_guarantee() -> None:
    real = new_partitions.stand_ins_for
    with patch.object(new_partitions, "stand_ins_for", wraps=real) as stand_ins:
        # Which seeds meet the situation changes with the code, so this runs until some have.
        for seed in range(50):
            Simulation(with_failing_nodes(seed)).run()
            if stand_ins.call_count >= 2:
                return
    pytest.fail("too few partitions were created while a node was down")
