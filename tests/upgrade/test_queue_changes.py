"""Release 0.7 refuses the changes of single jobs, and works with a queue that has had some."""

import pytest

import quorumlog
from examples.local_cluster import LocalCluster
from quorumlog.errors import NodeTooOld
from support.waiting import wait_for
from upgrade.release import RELEASE_0_7, environment_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]


def lost_key(client):
    [position] = client.table("quorumlog-queue.g").list("position/in/")
    return position.key.replace("position/", "lost/")


def test_a_downgrade_loses_no_job_and_no_dead_letter(tmp_path):
    def listed():
        return [each.record.offset for each in client.group("g").dead_letters("in")]

    def restart(environment):
        if node.running:
            node.kill()
        node.start(environment)
        node.wait_serving(90)
        return quorumlog.Client(node.listen)

    [node] = LocalCluster(tmp_path, 1).nodes
    try:
        with restart(None) as client:
            client.create_topic("in")
            with client.producer("in") as producer:
                producer.send_many([b""] * 6)
            with client.queue("in", "g") as queue:
                *dead, waiting = [queue.get(30) for _ in range(6)]
                for job in dead:
                    job.reject("")
                waiting.release(1, "why")
            wait_for("the dead letters", lambda: len(listed()) == 5)
            assert client.group("g").discard_dead_letters("in", partition=0, offset=0) == 1
            assert client.group("g").redrive("in", partition=0, offset=3) == 1
            client.table("quorumlog-queue.g").put(lost_key(client), b"2")

        with restart(environment_of(RELEASE_0_7)) as client:
            group = client.group("g")
            for refused in (
                lambda: group.redrive("in", partition=0, offset=2),
                lambda: group.discard_dead_letters("in"),
                lambda: group.skip("in", 0, 5),
            ):
                with pytest.raises(NodeTooOld, match=r"release 0\.8"):
                    refused()
            assert listed() == [1, 2, 4]
            assert group.redrive("in") == 3
            with client.queue("in", "g") as queue:
                jobs = [queue.get(30) for _ in range(5)]
                for job in jobs:
                    job.accept()
            assert sorted(job.offset for job in jobs) == [1, 2, 3, 4, 5]

        with restart(None) as client:
            info = client.group("g").describe()
            assert (info.lag, info.dead_letters) == (0, {"in": 0})
            assert [(each.stuck, each.deleted) for each in info.partitions] == [((), 2), ((), 0)]
    finally:
        if node.running:
            node.kill()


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
        with restart(environment_of(RELEASE_0_7)) as client:
            assert finish_one(client) == 0
        with restart(None) as client:
            assert finish_one(client) == 2
            assert client.table("quorumlog-queue.g").list("ahead/") == []
            assert client.group("g").describe().dead_letters == {"in": 2}
    finally:
        if node.running:
            node.kill()
