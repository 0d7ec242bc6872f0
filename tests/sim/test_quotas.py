"""Simulated clusters with quotas."""

from unittest.mock import patch

import pytest

from quorumlog.server.access.quotas.rates import TokenBucket
from quorumlog.server.access.quotas.storage import Storage
from quorumlog.server.metadata.quotas import Quotas
from sim.campaign import SeedFailed
from sim.quotas import QUOTA_SEEDS
from sim.simulation import run, swarm_of

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", QUOTA_SEEDS[1:3])
def test_all_promises_hold_under_quotas(seed):
    assert swarm_of(seed).quotas
    assert run(seed).records


@pytest.mark.parametrize(
    ("kind", "name"), [(TokenBucket, "book"), (Storage, "admit"), (Quotas, "check_growth")]
)
def test_a_limit_that_is_not_enforced_is_found(kind, name):
    with patch.object(kind, name, lambda *arguments: None), pytest.raises(SeedFailed):
        run(QUOTA_SEEDS[1])
