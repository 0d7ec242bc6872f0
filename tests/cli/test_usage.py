"""Rates and consumers on the command line."""

import json

from cli.runner import invoke
from quorumlog.errors import PermissionDenied
from support.hooked_cluster import HookedCluster, filled


def words(cluster: HookedCluster, *arguments: str) -> list[str]:
    return [" ".join(line.split()) for line in invoke(cluster, *arguments).out.splitlines()]


def test_the_status_and_the_topics_show_rates_and_consumers(cluster: HookedCluster) -> None:
    [partition] = cluster.add_topic("t")
    cluster.pass_time(15)
    filled(partition, batches=10, size=100)
    cluster.pass_time(5)
    assert " 200 (1.3 KiB) 0 " in next(
        line for line in words(cluster, "cluster", "status") if line.startswith("node1 ")
    )
    assert words(cluster, "topic", "list")[1].endswith(" 200 (1.3 KiB) 0")
    invoke(cluster, "checkpoint", "set", "t", "export", "--to", "400")
    described = words(cluster, "topic", "describe", "t")
    assert "PER SECOND NOW PEAK LAST 20 S" in described
    assert "records in 200 200 ▁█" in described
    assert described[-1] == "export checkpoint - 600"
    document = json.loads(invoke(cluster, "topic", "describe", "t", "--json").out)
    assert document["rates"]["records_in"] == [0, 0, 0, 200]
    assert document["consumers"] == [
        {"name": "export", "kind": "checkpoint", "members": None, "lag": 600}
    ]


def test_a_topic_is_described_without_the_permission_for_the_status(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    cluster.fail("Status", PermissionDenied("no rule allows it"))
    assert invoke(cluster, "topic", "describe", "t").code == 0
