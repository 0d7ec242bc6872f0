"""Closed and dropped objects leave no objects, tasks, threads or descriptors behind."""

import sys

import pytest

from bench import leaks
from quorumlog.testing import Cluster

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture(scope="module")
def address():
    with Cluster(nodes=1) as cluster:
        leaks.prepare(cluster.servers[0])
        yield cluster.servers[0]


def marked(case):
    is_quick = case.startswith("client/sync")
    return pytest.param(case, marks=pytest.mark.long if is_quick else pytest.mark.slow)


@pytest.mark.parametrize("case", [marked(case) for case in leaks.CASES])
def test_an_object_leaves_nothing_behind(case, address, tmp_path):
    growth = leaks.measure(case, address, tmp_path, count=12, settle_s=30)
    assert growth.leaked == {}


@pytest.mark.slow
def test_objects_that_stay_open_are_found(address, tmp_path):
    growth = leaks.measure("lease/sync/dropped", address, tmp_path, count=12, settle_s=0)
    assert growth.leaked["AsyncLease"] == 12
