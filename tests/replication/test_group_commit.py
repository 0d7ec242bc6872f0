"""Proposals in the same turn of the event loop share one request per follower and one flush. A
commit waits for no further turn."""

import asyncio

import pytest

from quorumlog.errors import OutcomeUnknown
from quorumlog.log.log import Log
from quorumlog.log.writing.flusher import Flushed
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.messages import AppendRequest, AppendResponse
from quorumlog.replication.replica import Replica
from quorumlog.replication.wire import decode
from quorumlog.types import NodeId, RaftGroupId
from support.replica_cluster import GROUP, Cluster, draft, machine_of
from support.virtual_time import simulated

COUNT = 64


def tap_requests(cluster: Cluster, node: NodeId) -> list[int]:
    """The number of batches in each AppendRequest to ``node`` from now on, without empty
    requests."""
    seen: list[int] = []
    deliver = cluster.wire.handlers[node]

    def tap(sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        message = decode(payload) if group == GROUP else None
        if isinstance(message, AppendRequest) and message.batches:
            seen.append(len(message.batches))
        deliver(sender, group, payload)

    cluster.wire.handlers[node] = tap
    return seen


def tap_flushes(log: Log) -> list[int]:
    """The last index of each flush from now on."""
    seen: list[int] = []
    flush = log.flush

    def tap() -> Flushed:
        flushed = flush()
        seen.append(flushed.last_index)
        return flushed

    log.flush = tap
    return seen


@simulated
async def test_proposals_of_one_turn_share_a_flush_and_a_request_to_each_follower() -> None:
    cluster = Cluster(3)
    await cluster.open(ReplicationConfig())
    leader = await cluster.leader()
    await leader.propose(draft(b"first"))
    await asyncio.sleep(0.5)
    leading = cluster.node_of(leader)
    requests = [tap_requests(cluster, node) for node in cluster.nodes if node != leading]
    flushes = [tap_flushes(replica.log) for replica in cluster.replicas.values()]

    proposed = [leader.propose(draft(b"%d" % number)) for number in range(COUNT)]
    await asyncio.gather(*proposed)
    await asyncio.sleep(0.01)

    assert requests == [[COUNT]] * 2
    assert flushes == [[leader.log.last_index]] * 3
    await cluster.close()


async def leader_with_watched_responses(cluster: Cluster) -> tuple[Replica, list[int]]:
    """The list gets the number of committed batches that are not applied, after each response."""
    await cluster.open()
    leader = await cluster.leader()
    await asyncio.sleep(0.1)
    unapplied: list[int] = []
    node = cluster.node_of(leader)
    cluster.slow_down(node, 0.00001)
    deliver = cluster.wire.handlers[node]

    def tap(sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        deliver(sender, group, payload)
        if group == GROUP and isinstance(decode(payload), AppendResponse):
            unapplied.append(leader.core.commit_index - leader.applied_index)

    cluster.wire.handlers[node] = tap
    return leader, unapplied


@simulated
async def test_a_leader_without_further_requests_applies_in_the_turn_of_the_response() -> None:
    cluster = Cluster(3)
    leader, unapplied = await leader_with_watched_responses(cluster)
    assert [await leader.propose(draft(b"%d" % number)) for number in range(5)] == [0, 1, 2, 3, 4]
    assert set(unapplied) == {0}
    await cluster.close()


@simulated
async def test_a_leader_with_further_requests_applies_in_the_turn_of_the_response_too() -> None:
    cluster = Cluster(3)
    leader, unapplied = await leader_with_watched_responses(cluster)
    first = leader.propose(draft(b"first"))
    await asyncio.sleep(cluster.wire.delay_s)
    assert await asyncio.gather(first, leader.propose(draft(b"second"))) == [0, 1]
    assert set(unapplied) == {0}
    await cluster.close()


@simulated
async def test_a_failure_in_the_turn_of_a_response_fences_the_replica_and_not_the_stream() -> None:
    cluster = Cluster(3)
    leader, unapplied = await leader_with_watched_responses(cluster)
    machine_of(leader).apply = lambda batch: 1 // 0
    with pytest.raises(OutcomeUnknown):
        await leader.propose(draft(b"first"))
    assert isinstance(leader.failure, ZeroDivisionError)
    assert not leader.takes_part
    assert 1 in unapplied
    await cluster.close()


async def only_member(cluster: Cluster) -> Replica:
    """The leader of a group with one member, whose disk is known to be fast."""
    cluster.loop_flush_s = 0.001
    await cluster.open()
    leader = await cluster.leader()
    await leader.propose(draft(b"first"))
    await asyncio.sleep(0.5)
    return leader


@simulated
async def test_the_only_member_commits_the_proposals_of_a_turn_in_the_next_one() -> None:
    cluster = Cluster(1)
    leader = await only_member(cluster)
    flushes = tap_flushes(leader.log)

    proposed = [leader.propose(draft(b"%d" % number)) for number in range(COUNT)]
    await asyncio.sleep(0)

    assert all(each.done() for each in proposed)
    assert flushes == [leader.log.last_index]
    cluster.power_cut(cluster.nodes[0])
    await cluster.open()
    assert (await cluster.leader()).log.end_offset == 1 + COUNT
    await cluster.close()


@simulated
async def test_the_only_member_flushes_many_bytes_on_the_executor() -> None:
    cluster = Cluster(1)
    leader = await only_member(cluster)
    cluster.slow_down(cluster.nodes[0], 1.0)

    proposed = [leader.propose(draft(bytes(1024))) for _ in range(COUNT)]
    await asyncio.sleep(0.5)

    assert not any(each.done() for each in proposed)
    await asyncio.gather(*proposed)
    await cluster.close()


@simulated
async def test_the_only_member_acknowledges_nothing_after_a_failed_flush() -> None:
    cluster = Cluster(1)
    leader = await only_member(cluster)
    cluster.disks[cluster.nodes[0]].fail_at(2)

    with pytest.raises(OutcomeUnknown):
        await leader.propose(draft(b"lost"))
    assert not leader.takes_part
    await cluster.close()
