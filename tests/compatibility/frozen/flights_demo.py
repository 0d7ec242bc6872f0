"""``examples.py`` runs this in the tree of a release. Those before 0.6 have no test of the demo."""

import io

from rich.console import Console

from examples.flights.dataset import Flight
from examples.flights.demo import run_demo
from examples.flights.outage import Outage, leader_of
from examples.local_cluster import LocalCluster


async def test_the_demo_reads_each_record_once(tmp_path, monkeypatch):
    async def kill_leader(client, topic, cluster, acknowledgements):
        """With so few records, none may be left for a new leader to acknowledge."""
        node = await leader_of(client, topic, cluster)
        node.kill()
        return Outage(node, frozenset({0}), 0.0)

    monkeypatch.setattr("examples.flights.demo.kill_leader", kill_leader)
    flights = [Flight(b"N%d" % (number % 50), b"%d" % number) for number in range(3000)]
    with LocalCluster(tmp_path, 3) as cluster:
        assert await run_demo(cluster, flights, Console(file=io.StringIO()))
