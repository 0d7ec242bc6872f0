"""The scenario of ``make scale``, with a small cluster."""

import pytest

from sim.scale import LargeCluster


@pytest.mark.slow
def test_a_cluster_passes_every_step():
    steps = []
    assert LargeCluster(nodes=6, partitions=120, on_step=steps.append).run() > 120
    assert steps[-1].name == "A new node gets the metadata"
    assert steps[1].messages > 120
