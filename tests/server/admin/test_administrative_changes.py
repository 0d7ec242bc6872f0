"""Each administrative change, against each kind of topic and what depends on it.

A change is refused, or everything continues to work. docs/guides/topics.md has the same matrix.
"""

import asyncio
from contextlib import suppress

import pytest

from quorumlog import (
    ABSENT,
    DiskFull,
    InvalidArgument,
    OffsetOutOfRange,
    OutcomeUnknown,
    RecordData,
    TopicRecreated,
    UnknownTopic,
    UnsafeChange,
)
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.names import LOCKS_TABLE, OUTBOX_TABLE
from quorumlog.server.metadata.proposer import MetadataProposer
from support.coordinators import in_cluster, new_client, on_nodes
from support.group_members import Reader, drain, fill, letters, records_of, send
from support.waiting import until

KEYS = [b"key-%d" % number for number in range(6)]


async def values_of(client, topic):
    return {record.value for record in await records_of(client, topic)}


async def fill_store(client, topic, **config):
    if config:
        await client.create_topic(topic, config={"key_index": True, **config})
    store = client.event_store(topic)
    for key in KEYS:
        await store.append(key.decode(), NewEvent(1, "e"), NewEvent(2, "e"), expected=ABSENT)
    return store


async def check_store(store):
    for stream in map(bytes.decode, KEYS):
        loaded = await store.load(stream)
        assert [event.data for event in loaded.events][:2] == [1, 2]
        await store.append(stream, NewEvent(3, "e"), expected=loaded.version)


# Each kind creates its topic, and returns its name and a check of all that depends on it.
# No check needs the record at offset 0, unless a trim is refused.


async def plain(client):
    async def check():
        await send(client, "plain", [b"new"])
        assert await values_of(client, "plain") >= {b"1", b"new"}

    await fill(client, "plain", 1, 2)
    return "plain", check


async def keyed(client, topic="keyed", **config):
    async def check():
        await client.alter_topic(topic, config={"key_index": True})
        for key in KEYS:
            assert (await client.newest(topic, key)).value == key

    await client.create_topic(topic, config={"key_index": True, **config})
    await client.append_keyed(topic, [(key, key) for key in (b"first", *KEYS)])
    return topic, check


async def compacted(client):
    async def check():
        async with client.producer("compacted") as producer:
            await producer.send_many([(key, None) for key in KEYS])
        records = await records_of(client, "compacted")
        assert len({(each.key, each.partition) for each in records if each.key in KEYS}) == 6

    await fill(client, "compacted", 1, 1, cleanup="compact")
    await send(client, "compacted", [(key, key) for key in KEYS])
    return "compacted", check


async def event_store(client):
    async def check():
        await check_store(store)
        await check_store(client.event_store("store"))
        # As a projection reads it.
        assert len([event async for event in store.read_all()]) == 4 * len(KEYS)

    store = await fill_store(client, "store")
    return "store", check


async def table(client):
    async def check():
        assert [(each.key, each.value) for each in await keys.list()] == [("a", b"2")]
        await keys.put("a", b"3", if_revision=revision)

    keys = client.table("table")
    await keys.transaction().put("a", b"1").put("b", b"").commit()
    await keys.delete("b")
    revision = await keys.put("a", b"2")
    return "table", check


async def locks(client):
    async def check():
        assert held.is_valid
        assert await client.lock("l").try_acquire() is None

    held = await client.lock("l", ttl_s=2).acquire()
    return LOCKS_TABLE, check


async def group(client, topic="quorumlog-group.g", source="of-group"):
    async def check():
        await send(client, source, [b"new"])
        await until(lambda: len(reader.seen) >= 3)
        await reader.consumer.commit()
        await reader.__aexit__()
        assert [offset for _, _, offset in reader.seen] == list(range(len(reader.seen)))

    await fill(client, source, 1, 2)
    reader = await Reader(client, source).start()
    await until(lambda: len(reader.seen) == 2)
    return topic, check


async def input_of_a_group(client):
    return await group(client, "read-by-group", "read-by-group")


async def queue(client, name="q", topic="quorumlog-queue.q"):
    async def check():
        await held.accept()
        assert await client.group(name).redrive(f"of-{name}", 2) >= 1
        assert {offset for offset, _ in await drain(worker, 1.0)} >= {1, 3}
        await worker.close()

    await fill(client, f"of-{name}", 1, 4)
    worker = client.queue(f"of-{name}", name)
    await worker.open()
    *dead, held, released = [await worker.get() for _ in range(4)]
    for job in dead:
        await job.reject("")
    await released.release(0.5)
    await asyncio.sleep(0.3)
    return topic, check


async def input_of_a_queue(client):
    return await queue(client, "i", "of-i")


async def dead_letters(client):
    return await queue(client, "d", "of-d.d.dead-letters")


async def message_ids(client):
    async def check():
        assert (await client.append_once("once", {"a": b""}, window_s=600)).duplicates

    await fill(client, "once", 1)
    await client.append_once("once", {"a": b"", "b": b""}, window_s=600)
    return "quorumlog-ids.once", check


async def outbox(client):
    async def check():
        assert await client.table(f"{OUTBOX_TABLE}o").get("marker")

    await client.table(f"{OUTBOX_TABLE}o").put("marker", b"[]")
    return f"{OUTBOX_TABLE}o", check


async def target_of_transactions(client):
    async def check():
        assert (await source.transaction().append("target", b"new").commit()).is_delivered
        values = [each.value for each in await records_of(client, "target")]
        assert (values.count(b"2"), values.count(b"new")) == (1, 1)

    await fill(client, "target", 1)
    source = client.table("source")
    await source.transaction().append("target", b"1").append("target", b"2").commit()
    return "target", check


TABLES = {table, locks, group, queue, message_ids, outbox}
KINDS = (
    plain,
    keyed,
    compacted,
    event_store,
    table,
    locks,
    group,
    input_of_a_group,
    queue,
    input_of_a_queue,
    dead_letters,
    message_ids,
    outbox,
    target_of_transactions,
)


def alter(**config):
    return lambda client, topic: client.alter_topic(topic, config=config)


async def append(client, topic):
    async with client.producer(topic) as producer:
        await producer.send(b"foreign", key=b"foreign")


async def change_checkpoints(client, topic):
    await client.commit_checkpoint(topic, "c", {0: 1})
    for name in await client.checkpoints(topic):
        await client.forget_checkpoint(topic, name)


async def truncate_key(client, topic):
    await client.alter_topic(topic, config={"key_index": True})
    await client.truncate_key(topic, b"a", 1)


HARMS_EVENTS = {event_store: UnsafeChange} | dict.fromkeys(TABLES, InvalidArgument)

CHANGES = {
    "add partitions": (
        lambda client, topic: client.alter_topic(topic, partitions=4),
        HARMS_EVENTS | {keyed: UnsafeChange, compacted: UnsafeChange},
    ),
    "trim": (lambda client, topic: client.delete_before(topic, 0, 1), HARMS_EVENTS),
    "cleanup compact": (
        alter(cleanup="compact"),
        {event_store: UnsafeChange, input_of_a_queue: UnsafeChange},
    ),
    "retention_ms": (alter(retention_ms=600_000), HARMS_EVENTS),
    "retention_bytes": (alter(retention_bytes=1 << 20), HARMS_EVENTS),
    "retention_records": (alter(retention_records=100), HARMS_EVENTS),
    "cleanup delete": (alter(cleanup="delete"), dict.fromkeys(TABLES, InvalidArgument)),
    "cleanup scavenge": (
        alter(cleanup="scavenge", key_index=True, min_compaction_lag_ms=0, max_compaction_lag_ms=0),
        dict.fromkeys(TABLES, InvalidArgument),
    ),
    "key_index on": (alter(key_index=True), {}),
    "key_index off": (alter(key_index=False), {event_store: UnsafeChange}),
    "table on": (alter(table=True), dict.fromkeys(set(KINDS) - TABLES, InvalidArgument)),
    "table off": (alter(table=False), dict.fromkeys(TABLES, InvalidArgument)),
    "compact at once": (
        alter(
            min_compaction_lag_ms=0,
            max_compaction_lag_ms=0,
            tombstone_retention_ms=0,
            max_tombstone_retention_ms=0,
        ),
        {},
    ),
    "segment_bytes and fsync": (alter(segment_bytes=1 << 17, fsync="interval"), {}),
    "fence": (lambda client, topic: client.fence(topic, 0, 1 << 62), {}),
    "append": (append, dict.fromkeys(TABLES, InvalidArgument)),
    "checkpoints": (change_checkpoints, {}),
    "truncate_key": (truncate_key, {}),
}
IN_EVERY_RUN = ("add partitions", "trim")


async def refusal_of(change):
    try:
        await change
    except (UnsafeChange, InvalidArgument) as error:
        return type(error)
    return None


async def check_matrix(client, change, refusals, kinds=KINDS):
    made = {kind: await kind(client) for kind in kinds}
    found = {kind: await refusal_of(change(client, topic)) for kind, (topic, _) in made.items()}
    assert {kind: error for kind, error in found.items() if error} == refusals
    await asyncio.sleep(3)  # compaction and retention run
    for _, check in made.values():
        await check()


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in IN_EVERY_RUN else pytest.mark.slow)
        for name in CHANGES
    ],
)
def test_a_change_is_refused_or_harmless(name):
    in_cluster(lambda cluster, client: check_matrix(client, *CHANGES[name]), size=1)


@pytest.mark.slow
@on_nodes(3)
async def test_moving_replicas_and_leaders_is_harmless(cluster, client):
    async def move(client, topic):
        leader = (await client.describe_topic(topic)).partitions[0].leader
        other = next(name for name in cluster.names if name != leader)
        await client.assign_replicas(topic, 0, [other])
        await cluster.until(lambda: cluster.metadata.partition(topic, 0).replicas == (other,))

    await check_matrix(client, move, {})


@on_nodes(1)
async def test_a_table_is_not_deleted_while_something_depends_on_it(cluster, client):
    kinds = locks, group, queue, outbox
    refusals = dict.fromkeys(kinds, UnsafeChange)
    await check_matrix(client, lambda client, topic: client.delete_topic(topic), refusals, kinds)
    for topic in ("quorumlog-group.g", "quorumlog-queue.q"):
        await client.delete_topic(topic)
    for topic in (LOCKS_TABLE, f"{OUTBOX_TABLE}o"):
        await client.delete_topic(topic, force=True)
    assert not [topic.name for topic in await client.list_topics() if topic.config.table]


@on_nodes(1)
async def test_what_used_a_deleted_topic_does_not_continue_in_its_successor(cluster, client):
    store, keys = await fill_store(client, "store"), client.table("table")
    await keys.put("a", b"", lease=await keys.lease())
    await message_ids(client)
    for topic in ("store", "table", "quorumlog-ids.once"):
        await client.delete_topic(topic)
    async with new_client(cluster, "other") as other:
        await fill_store(other, "store")
        await other.table("table").put("a", b"")
    for call in (store.load("key-0"), store.append("key-0", NewEvent(1, "e")), keys.get("a")):
        with pytest.raises(TopicRecreated):
            await call
    assert (await client.append_once("once", {"a": b""}, window_s=600)).appended


@on_nodes(1)
async def test_a_queue_is_not_deleted_before_its_dead_letters_have_their_topic(cluster, client):
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as worker:
        await client.delete_topic("in.g.dead-letters")
        await (await worker.get()).reject("")
    with pytest.raises(UnsafeChange, match="dead letters"):
        await client.delete_topic("quorumlog-queue.g")
    await client.create_topic("in.g.dead-letters")
    await until(lambda: letters(client))
    await client.delete_topic("quorumlog-queue.g")


# -- event stores ----------------------------------------------------------------------------------


@on_nodes(1)
async def test_a_store_that_got_partitions_has_all_its_streams(cluster, client):
    store = await fill_store(client, "store")
    await client.alter_topic("store", partitions=4, force=True)
    for each in (store, client.event_store("store")):
        await check_store(each)
    for stream in map(bytes.decode, KEYS):
        await store.truncate(stream, 1)
        async with store.subscribe(stream=stream) as events:
            assert (await anext(events)).stream == stream
        assert [event.data for event in (await store.load(stream)).events] == [2, 3, 3]
    with pytest.raises(UnsafeChange, match="event store"):
        await client.alter_topic("store", cleanup="compact")
    await send(client, "store", [b""], partition=3)
    with pytest.raises(InvalidArgument, match="one partition"):
        await client.event_store("store").load("key-0")


@on_nodes(1)
async def test_a_store_is_recognized_among_other_records_and_before_its_first_event(
    cluster, client
):
    store = client.event_store("store")
    await store.load("key-0")
    with pytest.raises(UnsafeChange, match="is empty"):
        await client.alter_topic("store", cleanup="compact")
    foreign = [RecordData(bytes(100_000), b"foreign", {"type": b"t"})] * 3
    await client.append_keyed("store", foreign)
    await client.alter_topic("store", retention_records=1000)
    await fill_store(client, "store")
    await send(client, "store", [(key, b"foreign") for key in KEYS])
    with pytest.raises(UnsafeChange, match="retention_records 999"):
        await client.alter_topic("store", retention_records=999)
    await client.alter_topic("store", retention_records=1001)
    assert await client.delete_before("store", 0, 0) == 0
    await check_store(store)


@on_nodes(1)
async def test_with_force_a_store_loses_its_oldest_events(cluster, client):
    store = await fill_store(client, "store")
    await client.alter_topic("store", retention_ms=600_000, force=True)
    assert await client.delete_before("store", 0, 1, force=True) == 1
    assert [event.data for event in (await store.load("key-0")).events] == [2]
    with pytest.raises(OffsetOutOfRange):
        await anext(store.read_all(0))


# -- transactions with pending parts ---------------------------------------------------------------


async def pending_transfer(cluster, client):
    """Commit a transaction whose credit waits for the node ``n3``."""
    await client.create_topic("source", config={"table": True})
    for topic, node in (("debits", "n1"), ("credits", "n3")):
        await client.create_topic(topic, replicas=1)
        await client.assign_replicas(topic, 0, [node])
    await cluster.until(lambda: not any(t.partitions[0].pending_replicas for t in topics(cluster)))
    cluster.crash(cluster.nodes["n3"])
    await asyncio.sleep(1)
    transaction = client.table("source").transaction().append("debits", b"-5")
    assert not (await transaction.append("credits", b"+5").commit()).is_delivered


def topics(cluster):
    return cluster.metadata.topics()


@pytest.mark.long
def test_a_table_is_not_deleted_before_its_parts_are_delivered():
    async def test(cluster, client):
        await pending_transfer(cluster, client)
        with pytest.raises(UnsafeChange, match=r"credits/0.*--force"):
            await client.delete_topic("source")
        await client.table("source").put("still", b"writable")
        cluster.restart(cluster.nodes["n3"])
        await until(lambda: records_of(client, "credits"))
        await client.delete_topic("source")
        assert [each.value for each in await records_of(client, "credits")] == [b"+5"]

    in_cluster(test)


@pytest.mark.slow
@on_nodes(3)
async def test_a_table_can_be_deleted_after_the_target_of_its_parts(cluster, client):
    await pending_transfer(cluster, client)
    await client.delete_topic("credits")
    await asyncio.sleep(11)  # an attempt to deliver is under way
    await client.delete_topic("source")


@pytest.mark.slow
@on_nodes(3)
async def test_what_has_no_leader_is_changed_only_with_force(cluster, client):
    await client.create_topic("table", config={"table": True})
    await fill_store(client, "store")
    for topic in ("table", "store"):
        await client.assign_replicas(topic, 0, ["n3"])
    await cluster.until(lambda: not any(t.partitions[0].pending_replicas for t in topics(cluster)))
    cluster.crash(cluster.nodes["n3"])
    await asyncio.sleep(2)
    for change in (client.delete_topic("table"), client.alter_topic("store", cleanup="compact")):
        with pytest.raises(UnsafeChange, match=r"0 of its 1 replicas are up.*--force"):
            await change
    await client.delete_topic("table", force=True)


@pytest.mark.long
@pytest.mark.parametrize("crashes", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_no_transaction_loses_a_part_while_its_table_is_being_deleted(crashes):
    async def transfer(table, number):
        value = b"%d" % number
        with suppress(UnknownTopic, TopicRecreated, OutcomeUnknown):
            await table.transaction().append("debits", value).append("credits", value).commit()
            committed.add(value)

    async def delete(client, name):
        await asyncio.sleep(0.01)
        while await refusal_of(client.delete_topic(name)):
            pass

    async def test(cluster, client):
        for topic in ("debits", "credits"):
            await client.create_topic(topic)
        for round_ in range(3):
            table, number = client.table(f"source-{round_}"), 1000 * round_
            await table.put("k", b"")
            leader = cluster.leader(cluster.metadata.partition(table.name, 0).group)
            deleting, transfers = asyncio.create_task(delete(client, table.name)), []
            for step in range(40):
                if crashes and step == 8 + 4 * round_:
                    cluster.crash(leader)
                    cluster.restart(leader, 1.0)
                if step % 3 == 0 or not crashes:
                    transfers.append(asyncio.create_task(transfer(table, number + step)))
                await asyncio.sleep(0.002)
            await asyncio.gather(deleting, *transfers)
            await cluster.until(lambda: all(node.ready for node in cluster.nodes.values()))
        assert await values_of(client, "debits") == await values_of(client, "credits") >= committed
        assert committed

    committed = set()
    in_cluster(test)


@on_nodes(3)
async def test_a_sealed_table_takes_no_write_and_is_deleted_although_its_nodes_fail(
    cluster, client
):
    table = client.table("table")
    await table.put("k", b"")
    leader = cluster.leader(cluster.metadata.partition("table", 0).group)
    await cluster.loop.spawn(leader.process, leader.broker.tables.seal("table", 0), "seal")
    writing = asyncio.create_task(table.put("k", b"late"))
    for node in cluster.nodes.values():
        cluster.crash(node)
        cluster.restart(node, 0.5)
    with pytest.raises((UnknownTopic, OutcomeUnknown)):
        await writing
    assert not cluster.metadata.has_topic("table")


@on_nodes(1)
async def test_a_deletion_that_fails_after_the_seal_is_not_reported_as_refused(cluster, client):
    async def refusing(proposer, command):
        if command.HasField("delete_topic"):
            raise DiskFull("no space is left for the metadata")
        return await propose(proposer, command)

    await client.table("table").put("k", b"")
    propose = MetadataProposer.propose
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MetadataProposer, "propose", refusing)
        with pytest.raises(OutcomeUnknown, match="no space"):
            await client.delete_topic("table")
    await cluster.until(lambda: not cluster.metadata.has_topic("table"))


@pytest.mark.long
@on_nodes(1)
async def test_a_table_is_deleted_while_the_disk_is_full(cluster, client):
    table, disk = client.table("table"), cluster.nodes["n1"].disk
    await table.put("k", b"")
    disk.capacity_bytes = 1 << 40
    disk.capacity_bytes -= disk.space("/").free_bytes - 300_000

    async def fill_the_disk():
        while True:
            await table.put("k", bytes(50_000))

    with pytest.raises((DiskFull, OutcomeUnknown)):
        await fill_the_disk()
    await client.delete_topic("table")
    assert not cluster.metadata.has_topic("table")
