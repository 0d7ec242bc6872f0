"""Checkpoints and fencing tokens after nodes were killed."""

import pytest

from quorumlog.errors import OutcomeUnknown, StaleFencingToken
from quorumlog.testing import Cluster


@pytest.mark.long
def test_client_state_survives_if_the_leader_or_all_nodes_are_killed(
    quorumlog_cluster: Cluster,
) -> None:
    cluster = quorumlog_cluster
    with cluster.client() as client:
        client.create_topic("orders", replicas=3)
        with client.producer("orders", fencing_token=1) as producer:
            producer.send_many([b"%d" % number for number in range(10)])
        with client.consumer(
            "orders", checkpoint="billing", follow=False, auto_commit_s=None
        ) as consumer:
            for _ in range(4):
                next(consumer)
            assert consumer.commit() == {("orders", 0): 4}
        assert client.fence("orders", 0, 2) == 2

        killed = cluster.leader_of("orders")
        killed.kill()
        assert client.checkpoints("orders") == {"billing": {0: 4}}
        # A node may still name the killed leader. After an attempt there, the outcome is unknown.
        late = client.producer("orders", fencing_token=1)
        with pytest.raises((StaleFencingToken, OutcomeUnknown), match="token 1 is stale"):
            late.send(b"late")
        late.abort()
        killed.restart()
        killed.wait_ready()

    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.restart()
    with cluster.client() as client:
        assert client.fencing_token("orders", 0) == 2
        with client.consumer(
            "orders", checkpoint="billing", follow=False, auto_commit_s=None
        ) as consumer:
            assert [record.offset for record in consumer] == list(range(4, 10))
            consumer.commit()
        assert client.checkpoints("orders") == {"billing": {0: 10}}
