"""Simulated clusters that balance themselves, and bring deleted topics back."""

from unittest.mock import patch

import pytest

from quorumlog.server.control.placement.balance import BalanceReconciler
from quorumlog.server.metadata.state import MetadataState
from sim.campaign import SeedFailed
from sim.operations import OPERATION_SEEDS
from sim.simulation import Simulation, swarm_of


def run(seed):
    simulation = Simulation(swarm_of(seed))
    simulation.run()
    return simulation


@pytest.mark.slow
@pytest.mark.parametrize("seed", OPERATION_SEEDS[:4])
def test_the_cluster_ends_balanced_and_with_all_records(seed):
    assert run(seed).operations.undeleted


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "name", "wrong"),
    [
        (MetadataState, "is_kept", lambda self, group: False),
        (BalanceReconciler, "_take_next", lambda self: []),
    ],
    ids=["replicas of a kept topic are deleted", "no move is made"],
)
def test_a_bug_is_found(kind, name, wrong):
    with patch.object(kind, name, wrong), pytest.raises(SeedFailed):
        [run(seed) for seed in OPERATION_SEEDS[:3]]
