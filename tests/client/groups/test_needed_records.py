"""What a group or queue still needs is not deleted: redriven dead letters, and tombstones."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from quorumlog import TopicConfig, Unavailable, UnsafeChange
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.cleaning import compaction
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.wire.codes import Code
from support.coordinators import on_nodes
from support.group_members import drain, fill, letters, records_of, take
from support.group_work import offsets_of, reject, run
from support.kafka_groups import MINUTE, commit, wire_to
from support.kafka_wire import schema
from support.moving_cluster import SETTINGS

DEAD = "in.g.dead-letters"

COMPACTED = {
    "cleanup": "compact",
    "min_compaction_lag_ms": 0,
    "max_compaction_lag_ms": 500,
    "tombstone_retention_ms": 0,
}
CLEANS_OFTEN = replace(SETTINGS, retention=RetentionConfig(interval_s=0.25))
ENOUGH_S = 5
"""Time for all steps of a deletion, if nothing holds them back."""


async def reject_all(client, kind):
    await fill(client, "in", 1, 5)
    if kind == "group":
        await run(client, reject, dead=DEAD)
    else:
        async with client.queue("in", "g") as queue:
            for job in await take(queue, 5):
                await job.reject("")
    assert len(await letters(client)) == 5


async def finish(client, kind):
    if kind == "group":
        return offsets_of(await run(client, dead=DEAD))
    async with client.queue("in", "g") as queue:
        return [offset for offset, _ in await drain(queue, 5)]


def hide_tables(monkeypatch):
    async def unavailable(relay, tables, request):
        raise Unavailable("no leader")

    monkeypatch.setattr(LeaderRelay, "_list_keys", unavailable)


@pytest.mark.parametrize("kind", ["group", "queue"])
@on_nodes(3)
async def test_redriven_dead_letters_are_not_deleted_until_they_are_finished(cluster, client, kind):
    await reject_all(client, kind)
    await client.group("g").redrive("in")
    changes = [
        partial(client.delete_before, DEAD, 0, 5),
        partial(client.alter_topic, DEAD, config={"retention_ms": 60_000}),
        partial(client.alter_topic, DEAD, config={"cleanup": "compact"}),
        partial(client.delete_topic, DEAD),
    ]
    for change in changes:
        with pytest.raises(UnsafeChange, match=r"'g' has redriven.* 5 of them.* --force"):
            await change()
    await client.alter_topic(DEAD, fsync="interval")
    assert sorted(await finish(client, kind)) == [0, 1, 2, 3, 4]
    for change in changes:
        await change()


@pytest.mark.parametrize("kind", ["group", "queue"])
@on_nodes(1)
async def test_a_trim_is_refused_only_for_the_redriven_letters_that_it_deletes(
    cluster, client, kind
):
    await reject_all(client, kind)
    await client.group("g").discard_dead_letters("in", 1)
    await client.group("g").redrive("in", partition=0, offset=3)
    assert await client.delete_before(DEAD, 0, 3) == 3
    with pytest.raises(UnsafeChange, match="1 of them"):
        await client.delete_before(DEAD, 0, 4)
    assert await client.delete_before(DEAD, 0, 4, force=True) == 4
    await client.delete_topic(DEAD)


@on_nodes(1)
async def test_a_kafka_client_cannot_delete_redriven_dead_letters(cluster, client):
    await reject_all(client, "group")
    await client.group("g").redrive("in")
    pb = schema("delete_records", 1)
    asked = pb.DeleteRecordsPartition(partition_index=0, offset=-1)
    topics = (pb.DeleteRecordsTopic(name=DEAD, partitions=(asked,)),)
    async with wire_to(cluster, cluster.nodes["n1"]) as wire:
        response = await wire.call(pb.DeleteRecordsRequest(topics=topics, timeout=MINUTE))
    assert response.topics[0].partitions[0].error_code == Code.POLICY_VIOLATION
    assert len(await records_of(client, DEAD)) == 5


@on_nodes(1)
async def test_a_group_that_cannot_be_asked_holds_up_only_changes_of_dead_letters(
    cluster, client, monkeypatch
):
    await reject_all(client, "group")
    hide_tables(monkeypatch)
    assert await client.delete_before("in", 0, 5) == 5
    await client.delete_topic("in")
    with pytest.raises(Unavailable, match=r"may have redriven.*quorumlog-group\.g"):
        await client.delete_before(DEAD, 0, 5)


async def put(client, key, value):
    async with client.producer("orders") as producer:
        await producer.send(value, key=key)


async def delete_tea(client):
    await put(client, b"tea", None)
    await put(client, b"rice", b"7")  # the last record always stays


async def has_tombstone(client):
    return any(record.value is None for record in await records_of(client, "orders"))


async def check_is_removed(client):
    await asyncio.sleep(ENOUGH_S)
    assert not await has_tombstone(client)


@pytest.mark.long
@on_nodes(1, CLEANS_OFTEN)
async def test_a_tombstone_waits_for_a_consumer_group(cluster, client):
    await client.create_topic("orders", config=COMPACTED)
    await put(client, b"tea", b"5")
    await run(client, topics="orders", dead=None)
    await delete_tea(client)
    await asyncio.sleep(ENOUGH_S)
    assert [each.value for each in await run(client, topics="orders", dead=None)] == [None, b"7"]
    await check_is_removed(client)


@pytest.mark.long
@on_nodes(1, CLEANS_OFTEN)
async def test_a_tombstone_waits_for_its_job_although_later_ones_are_finished(cluster, client):
    await client.create_topic("orders")
    async with client.queue("orders", "g") as queue:
        await queue.open()
    await client.alter_topic("orders", config=COMPACTED, force=True)
    await delete_tea(client)
    async with client.queue("orders", "g") as queue:
        tombstone, later = await take(queue, 2)
        await later.accept()
        await tombstone.retry_later(1)
    await asyncio.sleep(ENOUGH_S)
    async with client.queue("orders", "g") as queue:
        assert await drain(queue) == [(0, 1)]
    await check_is_removed(client)


@pytest.mark.long
@pytest.mark.parametrize("own_tables", [0, 1], ids=["shared", "own"])
@on_nodes(1, CLEANS_OFTEN)
async def test_a_tombstone_waits_for_a_kafka_group_up_to_the_limit(
    cluster, client, caplog, monkeypatch, own_tables
):
    monkeypatch.setattr(limits, "MAX_OWN_TABLES", own_tables)
    await client.create_topic("orders", config=COMPACTED)
    await put(client, b"tea", b"5")
    async with wire_to(cluster, cluster.nodes["n1"]) as wire:
        assert await commit(wire, 0, 1) == Code.NONE
    await delete_tea(client)
    await asyncio.sleep(ENOUGH_S)
    assert await has_tombstone(client)
    await client.alter_topic("orders", config={"max_tombstone_retention_ms": 1000})
    await check_is_removed(client)
    assert "groups=['g']" in caplog.text


@pytest.mark.long
@on_nodes(1, CLEANS_OFTEN)
async def test_a_tombstone_waits_while_a_group_cannot_be_asked(cluster, client, monkeypatch):
    await fill(client, "in", 1, 1)
    await run(client)
    await client.create_topic("orders", config=COMPACTED)
    with monkeypatch.context() as patches:
        hide_tables(patches)
        await delete_tea(client)
        await asyncio.sleep(ENOUGH_S)
        assert await has_tombstone(client)
    await check_is_removed(client)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["group", "checkpoint"])
@on_nodes(1, CLEANS_OFTEN)
async def test_by_default_a_tombstone_waits_without_a_limit_and_the_log_names_its_reader(
    cluster, client, caplog, monkeypatch, kind
):
    async def read():
        options = {kind: "g", "follow": False}
        values = []

        async def handle(record):
            values.append(record.value)

        async with client.consumer("orders", **options) as consumer:
            await consumer.work(handle)
        return values

    def sooner(setting_ms):
        return 1 if setting_ms == TopicConfig().max_tombstone_retention_ms else seconds(setting_ms)

    seconds = compaction._seconds
    monkeypatch.setattr(compaction, "_seconds", sooner)
    await client.create_topic("orders", config=COMPACTED)
    await put(client, b"tea", b"5")
    await read()
    await delete_tea(client)
    await asyncio.sleep(2 * ENOUGH_S)
    assert await read() == [None, b"7"]
    [report] = [line for line in caplog.text.splitlines() if "tombstones_held_back" in line]
    assert f"{kind}s=['g']" in report
    await check_is_removed(client)
    assert "tombstones_removed_unread" not in caplog.text
