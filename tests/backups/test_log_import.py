"""Embedded logs and event stores that become topics of a new cluster."""

import asyncio
import shutil
from contextlib import AsyncExitStack, suppress
from datetime import date
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import quorumlog
from quorumlog import Compaction
from quorumlog.backups import back_up_node, restore_partition
from quorumlog.coordination import embedded
from quorumlog.errors import (
    Corrupt,
    InvalidArgument,
    KeyMissing,
    LogLocked,
    NotLeader,
    OwnedByNode,
    Unavailable,
    UnusableDirectory,
    WrongExpectedVersion,
)
from quorumlog.eventstore import NewEvent
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.log.segments.segment import DATA_START
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from support.key_indexes import contents_of, entries_in
from support.waiting import until

COMPACTION = Compaction(min_dirty_ratio=0, max_lag_s=0, tombstone_delay_s=0, keeps_history=True)


def config_in(directory: Path, **settings: Any) -> NodeConfig:
    return NodeConfig(
        data_dir=str(directory), listen="127.0.0.1:0", gossip="127.0.0.1:0", **settings
    )


def described(event: Any) -> tuple[object, ...]:
    return event.stream, event.version, event.position, event.id, event.time, event.data


async def contents(store: quorumlog.AsyncEventStore) -> tuple[dict[str, Any], list[Any]]:
    """The events of each stream, and all events in their order."""
    streams = {
        name: [*map(described, await store.load(name))] async for name in store.list_streams()
    }
    return streams, [described(event) async for event in store.read_all()]


@pytest.mark.slow
async def test_an_event_store_continues_as_a_replicated_topic(tmp_path: Path) -> None:
    data = tmp_path / "data"
    last = NewEvent({}, "closed", id=uuid4())
    async with quorumlog.open_event_store_async(data, segment_bytes=2048) as store:
        for number in range(120):
            await store.append(f"account-{number % 4}", NewEvent({"number": number}, "moved"))
        await store.truncate("account-1", 20)
        await store.delete("account-2")
        await store.delete("account-3")
        await store.append("account-3", NewEvent({}, "opened"))
        appended = await store.append("account-0", last)
    with quorumlog.open(data, key_index=True, compaction=COMPACTION) as log:
        log.housekeep()
    async with quorumlog.open_event_store_async(data) as store:
        expected = await contents(store)
    assert len(expected[1]) < 80
    files = contents_of(data)
    (topic,) = quorumlog.import_logs({"accounts": data}, tmp_path / "0").topics
    assert (topic.start_offset, topic.end_offset, topic.key_index) == (0, 124, True)
    assert files == contents_of(data)
    for segment in data.glob("*.log"):
        copy = (tmp_path / "0/groups/1" / segment.name).read_bytes()
        assert copy[DATA_START:] == segment.read_bytes()[DATA_START:]
    assert entries_in(tmp_path / "0/key-indexes/1.runs") == entries_in(data) > 0

    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config_in(tmp_path / "0")))]
        client = await stack.enter_async_context(quorumlog.AsyncClient(nodes[0].address))
        topic_store = client.event_store("accounts")
        assert await contents(topic_store) == expected
        for name in "12":
            joined = config_in(tmp_path / name, bootstrap_expect=0, join=(nodes[0].gossip_address,))
            nodes.append(await stack.enter_async_context(Node(joined)))
        async with asyncio.timeout(60):
            in_sync: list[str] = []
            while len(in_sync) < 3:
                await asyncio.sleep(0.1)
                (partition,) = (await client.describe_topic("accounts")).partitions
                in_sync = [
                    each.node for each in partition.replica_states if each.state == "in_sync"
                ]
            for node in nodes[1:]:
                while partition.leader != node.node_id:
                    # Refused until the leader knows that the node has a replica.
                    with suppress(NotLeader, Unavailable, InvalidArgument):
                        await client.transfer_leadership("accounts", 0, node.node_id)
                    (partition,) = (await client.describe_topic("accounts")).partitions
                assert await contents(topic_store) == expected
        assert (await topic_store.append("account-0", last)).position == appended.position
        with pytest.raises(WrongExpectedVersion):
            await topic_store.append("account-0", NewEvent({}, "opened"), expected=29)
        versions = [
            (await topic_store.append(name, NewEvent({}, "opened"), expected=version)).versions
            for name, version in (("account-0", 30), ("account-2", quorumlog.ABSENT))
        ]
        assert versions == [(31,), (31,)]


@pytest.mark.slow
async def test_logs_in_any_state_keep_their_offsets(tmp_path: Path) -> None:
    write_new_key(str(tmp_path / "keys"), None, date(2026, 12, 1))
    with quorumlog.open(tmp_path / "shortened", segment_bytes=1024) as log:
        log.append_batch(b"%d" % number for number in range(100))
        for number in range(100, 200):
            log.append(b"%d" % number)
        log.delete_before(150)
        shortened = list(log.read())
    with quorumlog.open(tmp_path / "emptied") as log:
        log.append_batch([b"a", b"b"])
        log.delete_before(2)
    quorumlog.open(tmp_path / "new").close()
    with quorumlog.open(tmp_path / "encrypted", keys=tmp_path / "keys") as log:
        log.append(b"secret")
    with quorumlog.open(tmp_path / "source", fsync="never", key_index=True) as log:
        log.append(b"value", key=b"key")
        log.backup(tmp_path / "backup")
        log.append(b"more", key=b"key")
        # As after the end of the process.
        shutil.copytree(tmp_path / "source", tmp_path / "killed")
    names = ("shortened", "emptied", "new", "encrypted", "backup", "killed")
    sources = {name: tmp_path / name for name in names}
    with pytest.raises(KeyMissing):
        quorumlog.import_logs(sources, tmp_path / "node")
    imported = quorumlog.import_logs(sources, tmp_path / "node", keys=tmp_path / "keys")
    found = {
        topic.name: (topic.start_offset, topic.end_offset, topic.key_index)
        for topic in imported.topics
    }
    assert found == {
        "shortened": (150, 200, False),
        "emptied": (2, 2, False),
        "new": (0, 0, False),
        "encrypted": (0, 1, False),
        "backup": (0, 1, True),
        "killed": (0, 2, True),
    }
    async with (
        Node(config_in(tmp_path / "node", keys=str(tmp_path / "keys"))) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        for name, (start, end, _) in found.items():
            offsets = (await client.offsets(name))[0]
            assert (offsets.start, offsets.end) == (start, end)
            assert (await client.append_at(name, 0, end, [b"next"])).offset == end
        async with client.consumer("shortened", follow=False) as consumer:
            records = [(each.offset, each.value, each.timestamp_ms) async for each in consumer]
        assert records[:-1] == [(each.offset, each.value, each.timestamp_ms) for each in shortened]
        assert (await client.append_keyed("killed", [(b"key", b"new")])).versions == (2,)
        async with client.producer("shortened") as producer:
            assert (await producer.send(b"last")).offset == 201

        async with Node(
            config_in(tmp_path / "second", bootstrap_expect=0, join=(node.gossip_address,))
        ):

            async def is_replicated() -> bool:
                with suppress(InvalidArgument):
                    await client.alter_topic("shortened", replicas=2)
                return len((await client.describe_topic("shortened")).partitions[0].replicas) == 2

            await until(is_replicated)
            await client.append_at("shortened", 0, 202, [b"on both"])
    with quorumlog.follow(next((tmp_path / "second/groups").glob("[1-9]"))) as replica:
        assert [record.offset for record in replica.read()] == [*range(150, 203)]

    # This log has the members and a producer of that cluster. The new one assigns the same id.
    # The backup of an encrypted node has its partitions by group, and this one is the last.
    back_up_node(tmp_path / "node", tmp_path / "node-backup")
    restore_partition(tmp_path / "node-backup", str(len(names)), tmp_path / "restored")
    quorumlog.import_logs(
        {"again": tmp_path / "restored"}, tmp_path / "new-node", keys=tmp_path / "keys"
    )
    async with (
        Node(config_in(tmp_path / "new-node", keys=str(tmp_path / "keys"))) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        for offset in range(203, 211):
            async with client.producer("again") as producer:
                assert (await producer.send(b"new")).offset == offset
        async with client.consumer("again", follow=False) as consumer:
            assert [record.offset async for record in consumer] == [*range(150, 211)]


def test_what_cannot_be_imported_is_refused(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path / "log") as log:
        log.append(b"value")
        with pytest.raises(LogLocked, match="import a backup"):
            quorumlog.import_logs({"events": tmp_path / "log"}, tmp_path / "node")
    with pytest.raises(UnusableDirectory, match="not empty"):
        quorumlog.import_logs({"events": tmp_path / "log"}, tmp_path / "log")
    with pytest.raises(UnusableDirectory, match="missing"):
        quorumlog.import_logs({"events": tmp_path / "missing"}, tmp_path / "node")
    with pytest.raises(InvalidArgument, match="topic name"):
        quorumlog.import_logs({"a/b": tmp_path / "log"}, tmp_path / "node")
    quorumlog.import_logs({"events": tmp_path / "log"}, tmp_path / "node")
    for source in (tmp_path / "node", tmp_path / "node" / "groups" / "1"):
        with pytest.raises(OwnedByNode, match="quorumlog restore"):
            quorumlog.import_logs({"events": source}, tmp_path / "other")
    (segment,) = (tmp_path / "log").glob("*.log")
    damaged = bytearray(segment.read_bytes())
    damaged[-1] ^= 1
    segment.write_bytes(damaged)
    with pytest.raises(Corrupt, match="quorumlog log repair"):
        quorumlog.import_logs({"events": tmp_path / "log"}, tmp_path / "other")
    assert not (tmp_path / "other").exists()


@pytest.mark.slow
async def test_compacted_tables_continue_on_three_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(embedded, "SEGMENT_BYTES", 1024)
    data = tmp_path / "tables"
    async with quorumlog.open_tables_async(data) as tables:
        table = tables.table("t")
        await table.put("expiring", b"", ttl_s=3600)
        async with tables.lock("job") as held:
            await table.put("fenced", b"", fencing_token=held.token)
        for _ in range(20):
            revision = await table.put("a", bytes(300))
        async with tables.table("removed").lock("job") as removed:
            pass
    shutil.rmtree(data / "3-removed")
    with quorumlog.open(data / "1-t", compaction=Compaction(min_dirty_ratio=0)) as log:
        log.housekeep()
    imported = quorumlog.import_logs({}, tmp_path / "0", tables=data)
    assert imported.tables == ("quorumlog-locks", "t")
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        first = await stack.enter_async_context(Node(config_in(tmp_path / "0")))
        client = await stack.enter_async_context(quorumlog.AsyncClient(first.address))
        table = client.table("t")
        assert 3500 < (await table.get("expiring")).expires_in_s < 3610
        with pytest.raises(quorumlog.StaleFencingToken):
            await table.put("fenced", b"", fencing_token=held.token - 1)
        async with client.lock("job") as one, client.table("removed").lock("job") as other:
            assert (one.token > held.token, other.token > removed.token) == (True, True)
        await table.put("a", b"new", if_revision=revision)
        with pytest.raises(quorumlog.RevisionCompacted) as caught:
            await table.watch(start_revision=1).poll()
        assert await table.watch(start_revision=caught.value.resume_revision).poll()
        for name in "12":
            joined = config_in(tmp_path / name, bootstrap_expect=0, join=(first.gossip_address,))
            node = await stack.enter_async_context(Node(joined))
        while (await client.describe_topic("t")).partitions[0].leader != node.node_id:
            with suppress(Unavailable, InvalidArgument):
                await client.transfer_leadership("t", 0, node.node_id)
            await asyncio.sleep(0.1)
        # A follower serves reads only if it knows why rows are missing.
        follower = first._broker.tables.server_of(1).replica
        await until(lambda: not follower.term and follower.is_whole)
        assert (await table.get("a")).value == b"new"


async def write_unfinished_transaction(directory, monkeypatch):
    """One target gets its part and changes the key again. The other one does not get its part."""
    deliver, arrived = embedded._Store.deliver, asyncio.Event()

    async def deliver_one(store, request):
        if request.parts[0].topic.endswith("reached"):
            await deliver(store, request)
            arrived.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(embedded._Store, "deliver", deliver_one)
        async with quorumlog.open_tables_async(directory) as tables:
            source, reached, missed = tables_of(tables, directory.name)
            parts = source.transaction().put_in(reached, "k", b"part").put_in(missed, "k", b"part")
            commit = asyncio.create_task(parts.commit())
            await arrived.wait()
            commit.cancel()
            await reached.put("k", b"later")
            async with tables.lock("job") as held:
                return held.token


def tables_of(owner, prefix):
    return [owner.table(f"{prefix}-{name}") for name in ("source", "reached", "missed")]


@pytest.mark.long
async def test_transactions_of_several_directories_are_completed_once(tmp_path, monkeypatch):
    directories = [tmp_path / "a", tmp_path / "b"]
    tokens = [await write_unfinished_transaction(each, monkeypatch) for each in directories]
    quorumlog.import_logs({}, tmp_path / "node", tables=directories)
    async with (
        Node(config_in(tmp_path / "node")) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        for prefix in "ab":
            source, *targets = tables_of(client, prefix)
            for target in targets:
                # Parts arrive in order.
                await source.transaction().put_in(target, "next", b"").commit()
                assert await target.get("next")
            assert [(await each.get("k")).value for each in targets] == [b"later", b"part"]
        async with client.lock("job") as held:
            assert held.token > max(tokens)


def test_tables_that_cannot_be_imported_are_refused(tmp_path):
    data, log, node = tmp_path / "tables", tmp_path / "log", tmp_path / "node"
    quorumlog.open(log).close()
    with quorumlog.open_tables(data) as tables:
        tables.table("t").put("k", b"")
        with pytest.raises(LogLocked):
            quorumlog.import_logs({}, node, tables=data)
    for logs, directories in (({"t": log}, data), ({}, [data, data])):
        with pytest.raises(InvalidArgument, match="a name of its own"):
            quorumlog.import_logs(logs, node, tables=directories)
    for wrong in (log, tmp_path / "missing"):
        with pytest.raises(UnusableDirectory, match=wrong.name):
            quorumlog.import_logs({}, node, tables=wrong)
    assert not node.exists()
