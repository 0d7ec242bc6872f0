"""Dead letters and transactions whose topic is deleted, but kept."""

import asyncio

from support.coordinators import on_nodes
from support.group_members import fill, letters, records_of

DEAD = "in.g.dead-letters"
TABLE = "quorumlog-queue.g"


async def delete_with_a_waiting_letter(client):
    await client.alter_cluster(keep_deleted_s=3600)
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        await client.delete_topic(DEAD)
        await (await queue.get()).reject("bad")
    await client.delete_topic("in")
    await client.undelete_topic(DEAD)
    await asyncio.sleep(2)


@on_nodes(1)
async def test_a_dead_letter_waits_until_its_topic_is_back(cluster, client):
    await delete_with_a_waiting_letter(client)
    assert await letters(client) == []
    await client.undelete_topic("in")
    await asyncio.sleep(2)
    assert await letters(client) == [(0, 1, "bad")]


@on_nodes(1)
async def test_a_dead_letter_is_read_from_its_topic_under_the_new_name(cluster, client):
    await delete_with_a_waiting_letter(client)
    await client.create_topic("in")
    await client.undelete_topic("in", new_name="old")
    await asyncio.sleep(2)
    assert [each.value for each in await records_of(client, DEAD)] == [b"0"]


@on_nodes(1)
async def test_a_dead_letter_is_dropped_when_its_topic_is_purged(cluster, client):
    await delete_with_a_waiting_letter(client)
    assert len(await client.table(TABLE).list("dead/")) == 1
    await client.purge_topic("in")
    await asyncio.sleep(2)
    assert await client.table(TABLE).list("dead/") == []
    assert await letters(client) == []


@on_nodes(1)
async def test_a_transaction_reaches_a_topic_that_is_back_under_another_name(cluster, client):
    await client.alter_cluster(keep_deleted_s=3600)
    await fill(client, "out", 1)
    is_back = asyncio.Event()
    for tables in (node.broker.tables for node in cluster.nodes.values() if node.broker):

        async def deliver_later(request, deliver=tables.deliver):
            await is_back.wait()
            return await deliver(request)

        tables.deliver = deliver_later
    await client.table("source").put("k", b"")
    transaction = client.table("source").transaction().append("out", b"late")
    committing = asyncio.create_task(transaction.commit())
    await asyncio.sleep(0.5)
    await client.delete_topic("out")
    await client.create_topic("out")
    await client.undelete_topic("out", new_name="old")
    is_back.set()
    await asyncio.wait_for(committing, 5)
    assert [each.value for each in await records_of(client, "old")] == [b"late"]
    assert await records_of(client, "out") == []
