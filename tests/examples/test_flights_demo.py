"""The flights demo with few records, and the latency of its service."""

import io
import re

import pytest
from rich.console import Console

from examples.flights import service
from examples.flights.dataset import Flight
from examples.flights.demo import run_demo
from examples.flights.outage import Outage
from examples.local_cluster import LocalCluster


def test_a_write_counts_for_the_time_in_which_it_was_due():
    writes = [service.Write(number / 100, 0.002) for number in range(200)]
    writes[98:100] = [service.Write(0.98, 0.7), service.Write(0.99, 0.7)]
    assert service.latency_between(writes, 0, 1) == (0.002, 0.7)
    assert service.latency_between(writes, 1.1, 2) == (0.002, 0.002)
    assert service.latency_between(writes, 0.991, 0.992) == (0.7, 0.7)


@pytest.mark.long
async def test_a_service_that_cannot_start_is_reported():
    with pytest.raises(service.ServiceFailed, match="exited with 1"):
        async with service.running(["127.0.0.1:no-port"]):
            pytest.fail("the block must not run")


@pytest.mark.cluster
@pytest.mark.slow
async def test_the_demo_prints_the_latency_with_and_without_the_replay(tmp_path, monkeypatch):
    async def kill_node(client, topic, cluster, acknowledgements):
        """With so few records, none may be left for a new leader to acknowledge."""
        cluster.nodes[0].kill()
        return Outage(cluster.nodes[0], frozenset({0}), 0.0)

    monkeypatch.setattr("examples.flights.demo.kill_leader", kill_node)
    output = io.StringIO()
    flights = [Flight(b"N%d" % (number % 50), b"flight %d." % number) for number in range(3000)]
    with LocalCluster(tmp_path, 3) as cluster:
        assert await run_demo(cluster, flights, Console(file=output, width=100))
    assert "flipped a bit in record 0 of partition 0" in output.getvalue()
    for phase in ("without", "during"):
        row = rf"service {phase} the replay\W+p50 [\d.,]+ ms, p99 [\d.,]+ ms"
        assert re.search(row, output.getvalue())
