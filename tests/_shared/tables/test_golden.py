"""Later releases must read the tables that release 0.2 has written.

Running this file has created the archive. Do not create it again: add one for a new format.
"""

import asyncio
import tarfile
import tempfile
from pathlib import Path

import pytest

import quorumlog
from quorumlog.coordination import Entry
from quorumlog.errors import StaleFencingToken, Unavailable
from quorumlog.protocol._pb import table_pb2 as pb
from support.coordinators import dead_holder, on_nodes, use_virtual_time
from support.group_members import Reader, drain, fill, letters, send
from support.table_logs import grant, put
from support.virtual_time import run, simulated
from support.waiting import until

GOLDEN = Path(__file__).with_name("tables-0.2.tar.xz")
TOKENS = 10**13

GROUP_KEYS = {
    "generation": b"",
    "member/9": b'{"seat":"@b","topics":["other"],"client":"h:1","rejoin_ms":0}',
    "position/in/{topic}/0": b"68",
    "position/in/{topic}/1": b"0",
    "seat/@a/gives/in/{topic}/1": b"",
    "seat/@a/owns/in/{topic}/1": b'{"token":7,"rejoin_ms":60000}',
}
QUEUE_KEYS = {
    "dead/in/{topic}/0/0000000000000000003": b'{"topic":"in","attempts":2,"reason":"no"}',
    "pending/in/{topic}/0/1": bytes.fromhex(
        "00 00 0100 04000000 05000000 0700000000000000 0100000000000000 0000000000000000"
        "01 01 0000 04000000 03000000 0000000000000000 0000000000000000 0000000000040000"
        "02 00 0000 04000000 03000000 0000000000000000 0000000000000000 0000000000000000"
        "03 02 0200 04000000 00000000 0000000000000000 0100000000000000 0100000000000000"
    ),
    "position/in/{topic}/0": b"69",
    "position/in.g.dead-letters/{dead}/0": b"0",
    "receipt/7": b"1",
    "redrive/in.g.dead-letters/{dead}/0": b"1",
    "reset": b"",
    "settings/in": b'{"max_attempts":3,"ordered":true}',
}
"""Only a cluster has groups, so their keys are not in the archive. Do not change them."""


def once():
    return pb.Command(request_id=b"once", transaction=put("once").transaction)


async def write(directory):
    async def refuse(request):
        raise Unavailable("the transaction remains pending")

    async with quorumlog.open_tables_async(directory) as tables:
        table, other = tables.table("t"), tables.table("u")
        await table.transaction().put("ü", b"1").put("deleted", b"").commit()
        await table.put("ü", b"2", fencing_token=7)
        await table.delete("deleted", fencing_token=8)
        await table.put("leased", b"", lease=await dead_holder(table, 1000))
        await table.put("expired", b"", ttl_s=0.1)
        await table.put("expiring", b"", ttl_s=100)
        for command in (*(grant("s", 10**6, max_holders=2, value=v) for v in "abc"), once()):
            await table._port.write(command)
        await table.transaction().put_in(other, "a", b"delivered").commit()
        await asyncio.sleep(1)
        tables._store.deliver = refuse
        await table.transaction().put_in(other, "a", b"pending").commit()


@simulated
async def test_the_tables_of_release_0_2_can_be_used(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    with tarfile.open(GOLDEN) as archive:
        archive.extractall(tmp_path, filter="data")
    async with quorumlog.open_tables_async(tmp_path, fsync="never") as tables:
        table = tables.table("t")
        expiring, *others = await table.list()
        assert (expiring.key, round(expiring.expires_in_s)) == ("expiring", 68)
        assert others == [
            Entry("leased", b"", 7, 7, lease=TOKENS + 6),
            Entry("once", b"", 13, 13),
            Entry("ü", b"2", 3, 1, fencing_token=7),
        ]
        assert [each.value async for each in table.history("ü")] == [b"2", b"1"]
        assert [each.is_expired async for each in table.history("expired")] == [True, False]
        changes = await table.watch(start_revision=1).poll()
        assert [each.revision for each in changes[:4]] == [1, 1, 3, 4]
        with pytest.raises(StaleFencingToken):
            await table.put("deleted", b"", fencing_token=7)
        assert (await table._port.write(once())).revision == 13
        await table.revoke(TOKENS + 10)
        assert await table.lock("s").holders() == [(TOKENS + 11, "b"), (TOKENS + 12, "c")]
        await asyncio.sleep(1)
        delivered = [each.value async for each in tables.table("u").history("a")]
        assert delivered == [b"pending", b"delivered"]


async def store(cluster, client, name, stored):
    await fill(client, "in", 2)
    await send(client, "in", [b""] * 70)
    await fill(client, "in.g.dead-letters", 1)
    topic, dead = (cluster.metadata.partition(t, 0).group for t in ("in", "in.g.dead-letters"))
    table = client.table(name)
    for key, value in stored.items():
        lease = await dead_holder(table, 60) if key.startswith("member/") else None
        await table.put(key.format(topic=topic, dead=dead), value, lease=lease)


@on_nodes(1)
async def test_the_consumer_groups_of_release_0_2_can_be_used(cluster, client):
    await store(cluster, client, "quorumlog-group.g", GROUP_KEYS)
    assert [each.instance for each in (await client.group("g").describe()).members] == ["b"]
    async with Reader(client) as reader:
        await until(lambda: len(reader.seen) == 2)
        assert (reader.seen[0], reader.count) == (("in", 0, 68), 1)


@on_nodes(1)
async def test_the_queues_of_release_0_2_can_be_used(cluster, client):
    await store(cluster, client, "quorumlog-queue.g", QUEUE_KEYS)
    settings = QUEUE_KEYS["settings/in"]
    async with client.queue("in", "g", max_attempts=3, ordered=True) as queue:
        assert sorted(await drain(queue)) == [(3, 1), (64, 2), (67, 3), (69, 1)]
    assert await letters(client) == []
    assert (await client.table("quorumlog-queue.g").get("settings/in")).value == settings


if __name__ == "__main__":
    use_virtual_time(pytest.MonkeyPatch())
    with tempfile.TemporaryDirectory() as directory, tarfile.open(GOLDEN, "x:xz") as created:
        run(write(directory))
        for path in sorted(Path(directory).glob("[0-9]*")):
            created.add(path, path.name)
