"""A queue on which release 0.7 has run after a later one loses no redriven job."""

import pytest

import quorumlog
from examples.local_cluster import LocalCluster
from support.waiting import wait_for
from upgrade.release import RELEASE_0_7, accepting_older_nodes, environment_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_single_redrive_that_it_has_dropped_arrives_after_the_next_upgrade(tmp_path):
    def restart(environment):
        if node.running:
            node.kill()
        node.start(environment)
        node.wait_serving(90)
        return quorumlog.Client(node.listen)

    def finish_one(client):
        with client.queue("in", "g") as queue:
            job = queue.get(30)
            job.accept()
        return job.offset

    [node] = LocalCluster(tmp_path, 1).nodes
    try:
        with restart(None) as client:
            client.create_topic("in")
            client.append_at("in", 0, 0, [b""] * 4)
            with client.queue("in", "g") as queue:
                for job in [queue.get(30) for _ in range(4)]:
                    job.reject("")
            group = client.group("g")
            wait_for("the dead letters", lambda: group.describe().dead_letters == {"in": 4})
            assert (group.redrive("in", partition=0, offset=2), group.redrive("in", 1)) == (1, 1)
        with accepting_older_nodes(), restart(environment_of(RELEASE_0_7)) as client:
            assert finish_one(client) == 0
        with restart(None) as client:
            assert finish_one(client) == 2
            assert client.table("quorumlog-queue.g").list("ahead/") == []
            assert client.group("g").describe().dead_letters == {"in": 2}
    finally:
        if node.running:
            node.kill()
