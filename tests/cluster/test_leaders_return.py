"""The leaders of many partitions after a node has failed and returned."""

from collections import Counter

import pytest

from quorumlog.testing import Cluster
from support.waiting import wait_for

PARTITIONS = 30


@pytest.mark.slow
def test_a_restarted_node_leads_the_same_partitions_again() -> None:
    with Cluster(leader_return_ms=500) as cluster, cluster.client() as client:
        client.create_topic("t", partitions=PARTITIONS, replicas=3)

        def leaders() -> list[str | None]:
            return [partition.leader for partition in client.describe_topic("t").partitions]

        preferred = [part.replicas[0] for part in client.describe_topic("t").partitions]
        assert set(Counter(preferred).values()) == {PARTITIONS // 3}
        wait_for("the first leaders", lambda: leaders() == preferred)
        victim = cluster.nodes[2]

        victim.kill()
        wait_for("other leaders", lambda: None not in (now := leaders()) and victim.id not in now)
        victim.restart()

        wait_for("the leaders as before", lambda: leaders() == preferred)
