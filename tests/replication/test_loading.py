"""When a replica counts as loading, and how its leader learns of it."""

import asyncio
from dataclasses import replace

from quorumlog.replication.quiescence import heartbeat
from quorumlog.replication.quiescence.heartbeat import Heartbeat, UnquiescedGroup
from quorumlog.replication.readiness import LOG, ROUND_S, TABLE, Backlog
from support.replica_cluster import Cluster, draft
from support.virtual_time import simulated


class BusyTable:
    """It gets 50,000 records a second, and has those from ``lag_s`` ago."""

    def __init__(self, cluster, node, lag_s):
        self.lag_s = lag_s
        self._done = 0
        cluster.hosts[node].readiness.add_derived_state(self._backlog)
        cluster.replicas[node].readiness.state_discarded()

    def _backlog(self, group):
        total = round(50_000 * (100 + asyncio.get_running_loop().time()))
        self._done = max(self._done, total - round(50_000 * self.lag_s))
        return Backlog(TABLE, self._done, total)


async def three_nodes():
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    return cluster, leader, next(it for it in cluster.nodes if it != cluster.node_of(leader))


async def reports_of(leader, follower):
    """Whether it is loading, at many moments after two rounds."""
    await asyncio.sleep(2 * ROUND_S)
    return {await asyncio.sleep(0.1, leader.is_loading_on(follower)) for _ in range(60)}


@simulated
async def test_a_follower_under_steady_writes_is_ready_while_it_keeps_up():
    cluster, leader, follower = await three_nodes()
    table = BusyTable(cluster, follower, lag_s=3)
    assert await reports_of(leader, follower) == {True}
    table.lag_s = 1
    assert await reports_of(leader, follower) == {False}
    table.lag_s = 5
    assert await reports_of(leader, follower) == {True}
    await cluster.close()


@simulated
async def test_a_leader_hands_over_for_a_discarded_state_but_not_for_load():
    cluster, leader, _ = await three_nodes()
    table = BusyTable(cluster, cluster.node_of(leader), lag_s=0)
    table.lag_s = 5
    await asyncio.sleep(1)
    leader.readiness.check()
    await asyncio.sleep(3 * ROUND_S)
    assert leader.serving
    leader.readiness.state_discarded()
    await asyncio.sleep(1)
    assert await cluster.leader() is not leader
    await cluster.close()


@simulated
async def test_a_new_leader_stays_ready_if_it_reads_the_first_batch_of_its_term_from_disk():
    cluster = Cluster(3)
    cluster.log_config = replace(cluster.log_config, tail_cache_bytes=0)
    await cluster.open()
    leader = await cluster.leader()
    follower = next(it for it in cluster.nodes if it != cluster.node_of(leader))
    BusyTable(cluster, follower, lag_s=1)
    assert await reports_of(leader, follower) == {False}
    await leader.transfer_when_ready(follower)
    await asyncio.sleep(ROUND_S)
    assert await cluster.leader() is cluster.replicas[follower]
    await cluster.close()


@simulated
async def test_a_transfer_waits_until_a_state_machine_has_applied_its_log():
    cluster, leader, follower = await three_nodes()
    await asyncio.gather(*(leader.propose(draft(bytes(2000))) for _ in range(400)))
    await asyncio.sleep(1)
    cluster.power_cut(follower)
    await cluster.open_node(follower)
    replica = cluster.replicas[follower]
    apply = replica.applier._apply_from_disk

    async def apply_slowly(*arguments):
        await asyncio.sleep(0.1)
        await apply(*arguments)

    replica.applier._apply_from_disk = apply_slowly
    await asyncio.sleep(1)
    assert replica.readiness.check().state == LOG
    await leader.transfer_when_ready(follower)
    assert replica.applied_index > 300
    await cluster.close()


def test_loading_replicas_look_like_unknown_groups_to_earlier_releases():
    active = UnquiescedGroup(3, 4)
    sent = Heartbeat(1, 2, unquiesced=(active,), notices_sent=5, loading=(7,))
    assert heartbeat.decode(heartbeat.encode(sent)) == sent
    earlier = replace(sent, loading=(), unquiesced=(UnquiescedGroup(2**64 - 6, 7), active))
    assert heartbeat.encode(earlier) == heartbeat.encode(sent)
