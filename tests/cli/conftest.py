import pytest

from cli.runner import change_status
from support.hooked_cluster import HookedCluster


@pytest.fixture
def cluster() -> HookedCluster:
    cluster = HookedCluster()
    cluster.delay_s = 0.0
    # Brokers without the metrics of a whole node do not look for problems.
    change_status(cluster, reporting_nodes=cluster.brokers.names)
    return cluster
