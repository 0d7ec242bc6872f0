"""A subscription that reads from the followers of a real cluster."""

import pytest

from quorumlog.client.consuming.follower_reads import FollowerReads
from quorumlog.eventstore import CaughtUp, NewEvent
from quorumlog.testing import Cluster


@pytest.mark.long
def test_a_subscription_continues_when_its_follower_and_the_leader_are_killed(
    quorumlog_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = quorumlog_cluster
    served: list[str] = []
    fetch_from = FollowerReads._fetch_from

    async def noting(reads: FollowerReads, address: str, request: object) -> object:
        page = await fetch_from(reads, address, request)
        if page is not None and page.batches:
            served.append(address)
        return page

    monkeypatch.setattr(FollowerReads, "_fetch_from", noting)
    # A busy machine must not send the reader to the leader.
    monkeypatch.setattr(
        "quorumlog.client.consuming.follower_reads._CATCH_UP_DELAYS_S", (0.05,) * 400
    )
    with cluster.client() as client:
        store = client.event_store("t")
        store.append("a", NewEvent(0, "noted"))
        with store.subscribe(allow_follower=True) as subscription:
            assert (next(subscription).data, next(subscription)) == (0, CaughtUp(1))
            (follower,) = (node for node in cluster.nodes if node.address == served[-1])
            assert follower is not cluster.leader_of("t")
            follower.kill()
            store.append("a", NewEvent(1, "noted"))
            assert next(subscription).data == 1
            follower.restart()
            cluster.leader_of("t").kill()
            store.append("a", NewEvent(2, "noted"))
            assert next(subscription).data == 2
        assert [event.version for event in store.read_all(allow_follower=True)] == [0, 1, 2]
