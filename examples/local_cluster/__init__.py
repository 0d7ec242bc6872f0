"""Runs a cluster of node processes on this machine, for demos, benchmarks and tests.

::

    with LocalCluster(Path("data"), nodes=3) as cluster:
        cluster.nodes[0].kill()
        cluster.nodes[0].start()
"""

from examples.local_cluster.cluster import LocalCluster, Place
from examples.local_cluster.health import serves
from examples.local_cluster.node_process import NodeProcess
from examples.local_cluster.ports import free_address
from quorumlog.testing import NodeFailed

__all__ = [
    "LocalCluster",
    "NodeFailed",
    "NodeProcess",
    "Place",
    "free_address",
    "serves",
]
