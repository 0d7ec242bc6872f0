"""What only the tables of a cluster have: topics, several nodes, and calls that get no answer."""

import asyncio

import pytest

import quorumlog
from quorumlog import (
    InvalidArgument,
    LockLost,
    NotLeader,
    OutcomeUnknown,
    PartitionOutOfRange,
    RecordTooLarge,
    TopicRecreated,
    UnknownTopic,
    WrongContext,
)
from quorumlog._shared.tables.courier import Courier
from quorumlog.backups import back_up_node, restore_node
from quorumlog.client.transport import TABLES_SERVICE
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import LOCKS_TABLE
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.node.config import NodeConfig
from sim.process import Process
from support.coordinators import new_client, on_nodes
from support.moving_cluster import TOPIC
from support.table_logs import grant, put

MIB = 1024 * 1024


def leader_of(cluster, table):
    return cluster.leader(cluster.metadata.partition(table, 0).group)


async def records_of(client, topic):
    async with client.consumer(topic, start="earliest", follow=False) as consumer:
        return [record async for record in consumer]


@on_nodes(1)
async def test_a_transaction_appends_to_the_partitions_of_its_keys(cluster, client):
    await client.create_topic("events", partitions=3, config={"key_index": True})
    table = client.table("t1")
    transaction = table.transaction().put("a", b"").append("events", None, partition=2)
    await transaction.append("events", b"1", key=b"k", headers={"h": b"v"}).commit()
    found = {(r.partition, r.key, r.value, *r.headers) for r in await records_of(client, "events")}
    assert found == {(2, None, None), (quorumlog.partition_of_key(b"k", 3), b"k", b"1", "h")}
    assert await client.checkpoints("events") == {}
    await client.table("t2").put("a", b"")
    for error, refused in [
        (UnknownTopic, table.transaction().append("unknown", b"")),
        (PartitionOutOfRange, table.transaction().append("events", b"", partition=3)),
        (RecordTooLarge, table.transaction().append("events", bytes(MIB + 1))),
        (InvalidArgument, table.transaction().append("t2", b"")),
        (InvalidArgument, table.transaction().put_in(client.table("events"), "a", b"")),
    ]:
        with pytest.raises(error):
            await refused.delete("a").commit()
    assert await table.get("a")


@on_nodes(1)
async def test_only_table_calls_write_to_a_table_and_only_to_a_table(cluster, client):
    async def produce():
        async with client.producer("t1") as producer:
            await (await producer.send(b"", key=b"a"))

    await client.table("t1").put("a", b"")
    topic = client.table(TOPIC)
    for call in (
        produce(),
        client.append_at("t1", 0, 1, [b""]),
        client.delete_before("t1", 0, 1),
        client.alter_topic("t1", partitions=2),
        client.alter_topic("t1", retention_ms=1000),
        client.alter_topic("t1", cleanup="delete"),
        client.alter_topic("t1", config={"table": False}),
        client.alter_topic(TOPIC, config={"table": True}),
        client.create_topic("t2", partitions=2, config={"table": True}),
        topic.get("a"),
        topic.put("a", b""),
        topic.watch().poll(),
        topic.lock("l").acquire(),
    ):
        with pytest.raises(InvalidArgument, match="table"):
            await call
    assert len(await records_of(client, "t1")) == 1


@on_nodes(1)
async def test_old_objects_do_not_use_a_table_that_was_created_again(cluster, client):
    old, source = client.table("t1"), client.table("t2")
    held = await old.lock("l", ttl_s=1).acquire()
    async with new_client(cluster, "operator") as operator:
        await operator.delete_topic("t1", force=True)
        await operator.table("t1").put("a", b"")
        assert (await source.transaction().put_in(client.table("t1"), "b", b"").commit()).revision
        for call in (
            old.get("a"),
            old.put("a", b"old"),
            old.watch().poll(),
            source.transaction().put_in(old, "a", b"old").commit(),
        ):
            with pytest.raises(TopicRecreated):
                await call
        await held.lost.wait()
        assert (await client.table("t1").lock("l").acquire()).token > held.token
        await operator.delete_topic("t1", force=True)
    await source.transaction().put_in(client.table("t1"), "c", b"").commit()
    assert [each.key for each in await client.table("t1").list()] == ["c"]
    with pytest.raises((UnknownTopic, TopicRecreated)):
        await old.list()


@pytest.mark.long
@on_nodes(3)
async def test_a_commit_that_is_repeated_at_the_next_leader_takes_effect_once(cluster, client):
    async def lose_response(*args):
        await call(*args)
        raise OutcomeUnknown("no answer")

    table, calls = client.table("t1"), client._table_calls
    await table.put("first", b"")
    transaction = table.transaction().if_absent("a").put("a", b"").append(TOPIC, b"once")
    call, calls.call = calls.call, lose_response
    with pytest.raises(OutcomeUnknown):
        await transaction.commit()
    calls.call = call
    cluster.crash(leader_of(cluster, "t1"))
    await asyncio.sleep(0.1)
    assert (await transaction.commit()).revision == (await table.get("a")).revision
    assert [each.value for each in await records_of(client, TOPIC)].count(b"once") == 1


@on_nodes(3)
async def test_without_a_majority_locks_are_lost_and_only_local_reads_work(cluster, client):
    async def hold():
        async with client.lock("l", ttl_s=1, cancel_on_loss=True):
            leader = leader_of(cluster, LOCKS_TABLE)
            for node in cluster.nodes.values():
                if node is not leader:
                    cluster.crash(node)
            await asyncio.Event().wait()

    async with new_client(cluster, "reader", timeout_s=3) as reader:
        table = reader.table(LOCKS_TABLE)
        await table.put("a", b"")
        with pytest.raises(LockLost):
            await hold()
        assert await table.get("a", local=True)
        with pytest.raises(quorumlog.Unavailable):
            await table.get("a")


@on_nodes(4)
async def test_any_node_forwards_plain_calls_unless_they_are_direct(cluster, client):
    await client.create_topic("t1", config={"table": True})
    connector = cluster.fabric.client(Process("plain"))

    async def call(node, method, **fields):
        request = getattr(pb, f"{method}Request")(table="t1", **fields)
        response = getattr(pb, f"{method}Response")
        return await connector.connect(node.address).unary(
            TABLES_SERVICE + method, request, response, 10
        )

    for name, node in cluster.nodes.items():
        if node is leader_of(cluster, "t1"):
            continue
        with pytest.raises(NotLeader):
            await call(node, "Get", keys=["a"], direct=True)
        watching = asyncio.ensure_future(call(node, "Watch", prefix=name, wait_ms=5000))
        await asyncio.sleep(0.1)
        written = await call(node, "Write", commands=[put(name, b"1"), put(""), grant(name)])
        changed, refused, granted = written.results
        assert refused.error.reason == "INVALID_ARGUMENT"
        assert (await watching).events[0].revision == changed.revision
        assert (await call(node, "Get", keys=[name])).entries[0].value == b"1"
        assert (await call(node, "List", prefix=name)).topic_id == written.topic_id
        assert len((await call(node, "History", key=name)).events) == 1
        assert (await call(node, "ReadLock", lock=name)).holders[0].token == granted.lease
        with pytest.raises(TopicRecreated):
            await call(node, "Write", commands=[put("a")], topic_id=written.topic_id - 1)


@pytest.mark.long
@on_nodes(3)
async def test_large_transactions_lists_and_concurrent_reads_pass_the_nodes(cluster, client):
    table, other = client.table("t1"), client.table("t2")
    keys, value = [str(number) for number in range(9)], bytes(MIB - 100)
    await table.transaction().put_in(other, "a", value).put_in(other, "b", value).commit()
    assert len(await other.list()) == 2
    await asyncio.gather(*(table.put(key, value) for key in keys))
    assert [each.key for each in await table.list()] == keys
    found = await asyncio.gather(*map(table.get, ["absent", *keys]))
    assert [each and each.key for each in found] == [None, *keys]


@pytest.mark.long
async def test_a_restored_node_has_its_tables_and_completes_their_transactions(
    tmp_path, monkeypatch
):
    def node_in(name):
        addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0"}
        return quorumlog.Node(NodeConfig(data_dir=str(tmp_path / name), **addresses))

    def transaction(value):
        changes = client.table("t1").transaction().put("a", value).append("events", value)
        return changes.put_in(client.table("t2"), "b", value)

    async def from_the_future(self, request):
        """As if the target were copied long after the table of the transaction."""
        request.revisions[0] += 1000
        await receive(self, request)

    receive = NodeTables.receive
    async with node_in("old") as node, quorumlog.AsyncClient(node.address) as client:
        await client.create_topic("events")
        with monkeypatch.context() as copied_later:
            copied_later.setattr(NodeTables, "receive", from_the_future)
            await client.table("t1").transaction().put_in(client.table("t3"), "c", b"").commit()
        await transaction(b"delivered").commit()
        held = await client.table("t1").lock("l", ttl_s=1000).acquire()
        with pytest.raises(WrongContext):
            await asyncio.to_thread(asyncio.run, client.table("t1").put("a", b""))
        with monkeypatch.context() as without_deliveries:
            without_deliveries.setattr(Courier, "add", lambda *_: None)
            await transaction(b"pending").commit()
        await asyncio.to_thread(back_up_node, tmp_path / "old", tmp_path / "backup")
    restore_node([tmp_path / "backup"], tmp_path / "new", allow_missing=True)  # t3 is ahead
    async with node_in("new") as node, quorumlog.AsyncClient(node.address) as client:
        await transaction(b"later").delete_in(client.table("t3"), "c").commit()
        assert await client.table("t3").list() == []
        values = [b"delivered", b"pending", b"later"]
        assert [each.value for each in await records_of(client, "events")] == values
        assert [each.value async for each in client.table("t2").history("b")] == values[::-1]
        assert await client.table("t1").lock("l").holders() == [(held.token, "")]
        assert (await client.table("t4").lease()).id > held.token
