"""Tables of a simulated cluster, while its nodes fail."""

import asyncio
import random
from dataclasses import replace

import pytest

from quorumlog._shared.tables.clock import TICK_MS
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.server import TableServer
from quorumlog.client.client import AsyncClient
from quorumlog.coordination.watches import HOLD_S
from quorumlog.errors import RevisionCompacted
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from sim.node import SimNode
from sim.process import Process
from support.moving_cluster import RECORDS, SETTINGS, TOPIC, MovingCluster

TABLE = "table"
LEASES = 10_000

QUIET = replace(
    SETTINGS,
    replication=ReplicationConfig(
        raft=RaftConfig(election_timeout_s=0.3, heartbeat_s=0.1), quiesce_after_s=0.2
    ),
)
"""Idle groups send nothing, so minutes of virtual time are cheap."""


async def client_of(cluster: MovingCluster, *replicas: str, **config: int) -> AsyncClient:
    """Start the cluster with ``TOPIC`` on ``replicas``, and create the table."""
    await cluster.start(*replicas or ("n1", "n2", "n3"))
    servers = cluster.machines.servers
    client = cluster.fabric.new_client(servers, Process("client"), random.Random(0), 5.0)
    await client.create_topic(TABLE, replicas=3, config={"table": True, **config})
    await client.table(TABLE).put("first", b"")
    return client


def leader_of(cluster: MovingCluster) -> SimNode | None:
    return cluster.leader(cluster.metadata.partition(TABLE, 0).group)


def server_of(node: SimNode) -> TableServer:
    return node.process.context().run(node.broker.tables.table, TABLE, 0)


def table_of(node: SimNode) -> TableReplica:
    return server_of(node).replica


async def sleep_until(when_s: float) -> None:
    await asyncio.sleep(when_s - asyncio.get_running_loop().time())


async def expiry_of(cluster: MovingCluster, client: AsyncClient, revision: int) -> float:
    """Wait for the next change after ``revision``, which must be an expiry. Returns its time."""
    change = await anext(client.table(TABLE).watch(start_revision=revision + 1))
    assert change.is_expired
    return cluster.loop.time()


@pytest.mark.slow
def test_many_leases_neither_delay_a_new_leader_nor_change_their_time() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await client_of(cluster)
        old, start_s = leader_of(cluster), cluster.loop.time()
        grants = [pb.Command(grant=pb.Grant(ttl_ms=5000))] * 1000
        for _ in range(LEASES // len(grants)):
            await cluster.loop.spawn(old.process, server_of(old).write(grants), "grant")
        granted_s = cluster.loop.time()
        await sleep_until(start_s + 3.0)
        others = [table_of(node) for node in cluster.nodes.values() if node is not old]
        # Virtual time does not show the work of loading, so this checks that there is none left.
        assert [len(each.state.leases) for each in others] == [LEASES, LEASES]
        states = [each.state for each in others]
        cluster.crash(old)
        while leader_of(cluster) in (old, None):
            await asyncio.sleep(0.001)
        new, elected_s = leader_of(cluster), cluster.loop.time()
        put = pb.Command(transaction=pb.Transaction(changes=[pb.Change(key="k", value=b"")]))
        (result,) = await cluster.loop.spawn(new.process, server_of(new).write([put]), "put")
        assert cluster.loop.time() - elected_s < 0.05
        assert result.revision < LEASES + 10
        assert table_of(new).state in states
        await sleep_until(start_s + 5.0)
        assert len(table_of(new).state.leases) == LEASES
        await sleep_until(granted_s + 5.5 + 0.5)
        assert not table_of(new).state.leases

    MovingCluster(3).run(scenario)


@pytest.mark.long
def test_the_remaining_time_survives_a_restart_of_all_nodes() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        client = await client_of(cluster)
        start_s, down_s = cluster.loop.time(), 3.0
        revision = await client.table(TABLE).put("k", b"", ttl_s=45)
        await asyncio.sleep(35)
        for node in cluster.nodes.values():
            cluster.crash(node)
            cluster.restart(node, down_s)
        age_s = await expiry_of(cluster, client, revision) - start_s
        assert 45 <= age_s <= 45 + 1.1 + down_s + TICK_MS / 1000

    MovingCluster(3, QUIET).run(scenario)


@pytest.mark.long
def test_the_remaining_time_survives_many_changes_of_the_leader() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        client = await client_of(cluster)
        group, start_s = cluster.metadata.partition(TABLE, 0).group, cluster.loop.time()
        revision = await client.table(TABLE).put("k", b"", ttl_s=15)
        expiry = asyncio.create_task(expiry_of(cluster, client, revision))
        while not expiry.done():
            if (leader := leader_of(cluster)) is not None:
                cluster.isolate(leader, 1.0)
            await asyncio.sleep(2.0)
        assert len(cluster.checker.history(group).leaders) > 7
        assert 15 <= expiry.result() - start_s <= 15 + 1.1 + 2.0

    MovingCluster(3, QUIET).run(scenario)


@pytest.mark.long
def test_a_key_expires_although_no_node_runs_for_long() -> None:
    """Each replica that starts continues from the last time that a leader has written."""

    async def scenario(cluster: MovingCluster) -> None:
        client = await client_of(cluster)
        start_s = cluster.loop.time()
        revision = await client.table(TABLE).put("k", b"", ttl_s=10)
        expiry = asyncio.create_task(expiry_of(cluster, client, revision))
        while not (await asyncio.wait([expiry], timeout=6.0))[0]:
            assert cluster.loop.time() - start_s < 30
            for node in cluster.nodes.values():
                cluster.crash(node)
                cluster.restart(node, 0.1)
        assert expiry.result() - start_s >= 10

    MovingCluster(3, QUIET).run(scenario)


def test_a_watch_behind_compaction_is_told_where_to_continue() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        client = await client_of(cluster, min_compaction_lag_ms=0, max_compaction_lag_ms=500)
        table = client.table(TABLE)
        revisions = [await table.put("k", b"%d" % number) for number in range(3)]
        while len([change async for change in table.history("k")]) > 1:
            await asyncio.sleep(0.2)
        later = await table.put("later", b"")
        with pytest.raises(RevisionCompacted) as caught:
            await table.watch(start_revision=revisions[0]).poll()
        assert caught.value.revision == revisions[0]
        changes = await table.watch(start_revision=caught.value.resume_revision).poll()
        assert [change.revision for change in changes] == [later]

    MovingCluster(3, QUIET).run(scenario)


@pytest.mark.long
def test_a_target_that_is_down_holds_up_neither_readers_nor_other_targets() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        client = await client_of(cluster, "n3")
        table, other = client.table(TABLE), client.table("other")
        await other.put("receipt", b"none")
        await table.transaction().append(TOPIC, b"before").commit()
        cluster.crash(cluster.nodes["n3"])
        await asyncio.sleep(2.0)
        watch = other.watch(start_revision=(await other.list()).revision + 1)
        start_s, commits = cluster.loop.time(), []
        for value in (b"one", b"two"):
            transaction = table.transaction().put("k", value).put_in(other, "receipt", value)
            commits.append(asyncio.create_task(transaction.append(TOPIC, value).commit()))
            assert (await anext(watch)).value == value
            assert (await table.get("k")).value == value
        assert cluster.loop.time() - start_s < 0.5
        assert [each.is_delivered for each in await asyncio.gather(*commits)] == [False, False]
        cluster.restart(cluster.nodes["n3"])
        await cluster.until(lambda: not table_of(cluster.nodes["n1"]).state.parts)
        records = cluster.checker.history(cluster.group).records
        assert records[RECORDS:] == [b"before", b"one", b"two"]

    MovingCluster(3).run(scenario)


@pytest.mark.long
def test_calls_that_wait_survive_the_failure_of_their_leader() -> None:
    """The time for which the old leader has held the call is not available again."""

    async def scenario(cluster: MovingCluster) -> None:
        client = await client_of(cluster)
        table = client.table(TABLE)
        held = await table.lock("lock", ttl_s=60).acquire()
        waiter = asyncio.create_task(table.lock("lock", ttl_s=60).acquire())
        change = asyncio.ensure_future(anext(table.watch()))
        await asyncio.sleep(HOLD_S - 0.1)
        cluster.crash(leader_of(cluster))
        await asyncio.sleep(2 * HOLD_S)
        revision = await table.put("k", b"")
        await held.release()
        assert (await change).revision == revision
        assert (await waiter).is_valid

    MovingCluster(3, QUIET).run(scenario)
