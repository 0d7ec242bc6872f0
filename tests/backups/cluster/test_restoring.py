"""Restores from the backups of a cluster: to a time, onto several nodes, and of one topic."""

import asyncio
import random
from dataclasses import replace
from unittest.mock import patch

import pytest

from quorumlog._shared.tables.commands import TOKENS_PER_TABLE
from quorumlog.backups.cluster.restoring.fencing import TokenLimit
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.errors import (
    ConfigError,
    Corrupt,
    InvalidArgument,
    InvariantViolation,
    NotFound,
    QuorumlogError,
    StaleFencingToken,
    TopicExists,
)
from quorumlog.log.format.batch import Draft, join_batches
from quorumlog.log.state_snapshot import load_newest
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.server.broker.backups import staging
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.client_state_commands import RaiseFence, client_state_draft
from quorumlog.types import RecordData
from support.cluster_backups import at_a_site, restore_node, stored_values

COMPACTED = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}


def metadata_on(disk):
    return metadata_snapshot.decode(load_newest(disk, "data/groups/0", 1 << 60).snapshot.state)


# -- to a time ---------------------------------------------------------------------------------


@pytest.mark.long
@at_a_site
async def test_each_time_has_the_records_and_topics_from_before_it(site):
    await site.client.create_topic("orders")
    times = []
    for number in range(5):
        await site.send("orders", b"%d" % number)
        await site.client.create_topic(f"topic-{number}", replicas=1)
        times.append(await site.moment())
        if number in (1, 3):
            await site.back_up()
    ids = await site.archive.ids()
    for count, time_ms in zip((1, 2, 3, 4, 4), times, strict=True):
        values = await stored_values(site.archive, "orders", time_ms=time_ms)
        assert values == [b"%d" % each for each in range(count)]
        restored, _ = await restore_node(site.archive, Plan(ids[-1], time_ms, time_ms, 0, 1, 1))
        assert (restored.topics, restored.notes) == (1 + count, ())


@pytest.mark.long
@at_a_site
async def test_a_time_after_a_backup_has_all_of_it_also_if_a_clock_was_ahead(site):
    await site.client.create_topic("orders")

    async def set_clocks(skew_ms):
        for node in site.cluster.nodes.values():
            node.clock.skew_ms = skew_ms
        await asyncio.sleep(30)  # until the nodes have compared their clocks

    await set_clocks(600_000)
    await site.send("orders", b"one")
    await set_clocks(0)
    await site.back_up()
    time_ms = await site.moment()
    await site.send("orders", b"two")
    await site.back_up()
    assert (await site.records("orders"))[0].timestamp_ms > time_ms
    assert await stored_values(site.archive, "orders", time_ms=time_ms) == [b"one"]


@pytest.mark.parametrize(
    ("keep_s", "expected"), [(3600, [b"one", b"two"]), (0, [b"one"])], ids=["kept", "purged"]
)
@at_a_site
async def test_a_topic_comes_back_from_before_its_deletion(site, keep_s, expected):
    await site.client.alter_cluster(keep_deleted_s=keep_s)
    await site.client.create_topic("orders")
    await site.send("orders", b"one")
    await site.back_up()
    await site.send("orders", b"two")
    time_ms = await site.moment()
    await site.send("orders", b"three")
    await site.client.delete_topic("orders")
    await site.back_up()
    restored = await site.restore_topic("orders", "orders", time_ms)
    assert await site.values("orders") == expected
    assert ["orders/0: goes back to" in note for note in restored.notes] == [True] * (not keep_s)


@pytest.mark.long
@at_a_site
async def test_records_come_back_from_before_they_were_trimmed(site):
    values = [bytes([number]) * 2000 for number in range(3)]
    await site.client.create_topic("orders")
    await site.send("orders", *values[:2])
    await site.back_up()
    await site.send("orders", values[2])
    time_ms = await site.moment()
    await site.client.delete_before("orders", 0, 2)
    await site.cluster.until(lambda: all(it.origin.base_offset == 2 for it in site.logs("orders")))
    await site.back_up()
    assert (await site.restore_topic("orders", "before", time_ms)).notes == []
    assert await site.values("before") == values
    await site.restore_topic("orders", "after")
    assert [(it.offset, it.value) for it in await site.records("after")] == [(2, values[2])]


@pytest.mark.long
@pytest.mark.parametrize("has_earlier", [True, False])
@at_a_site
async def test_a_time_that_compaction_has_passed_gets_an_earlier_state_or_none(site, has_earlier):
    await site.client.create_topic("users", config=COMPACTED)
    await site.client.append_at("users", 0, 0, [RecordData(b"first", b"a")])
    if has_earlier:
        await site.back_up()
    await site.client.append_at("users", 0, 1, [RecordData(b"second", b"a")])
    await site.client.append_at("users", 0, 2, [RecordData(b"other", b"b")])
    time_ms = await site.moment()
    await site.client.append_at("users", 0, 3, [RecordData(b"third", b"a")])
    while len(await site.records("users")) > 2:
        await asyncio.sleep(0.5)
    await site.back_up()
    if not has_earlier:
        with pytest.raises(NotFound, match=r"users/0 was compacted.* or later"):
            await site.restore_topic("users", "then", time_ms)
        return
    (note,) = (await site.restore_topic("users", "then", time_ms)).notes
    assert note.startswith("users/0: goes back to ")
    assert site.announced == [note]
    assert await site.values("then") == [b"first"]


# -- a cluster ---------------------------------------------------------------------------------


@pytest.mark.long
@at_a_site
async def test_metadata_that_goes_back_names_the_topics_that_are_left_out(site):
    await site.client.create_topic("old")
    await site.back_up()
    await site.client.create_topic("new")
    await site.send("new", b"one")
    time_ms = await site.moment()
    logs = [node.host.replicas[0].log for node in site.cluster.nodes.values()]
    index_then = logs[0].next_index
    while any(each.start_index <= index_then for each in logs):
        await site.client.alter_cluster(keep_deleted_s=logs[0].next_index)
        await asyncio.sleep(0.1)
    last = (await site.back_up()).manifest
    restored, _ = await restore_node(
        site.archive, Plan(last.id, time_ms, 1_800_000_000_000, 1, 1, 1)
    )
    assert [each.partition(":")[0] for each in restored.notes] == ["new", "the metadata"]
    assert restored.topics == 1
    await site.restore_topic("new", "again")
    assert await site.values("again") == [b"one"]


@at_a_site
async def test_the_nodes_of_a_plan_form_one_cluster_with_the_replicas_of_each_topic(site):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.create_topic("single", partitions=3, replicas=1)
    await site.client.create_topic("gone")
    await site.client.table("settings").put("colour", b"red")
    await site.client.delete_topic("gone")
    backup = (await site.back_up()).manifest
    first = Plan.new(backup.id, 0, backup.point_ms + 86_400_000, 3, random.Random(0))
    nodes = [await restore_node(site.archive, plan) for plan in first.of_all_nodes]
    assert len({restored.cluster_id for restored, _ in nodes}) == 1
    for restored, disk in nodes:
        metadata = metadata_on(disk)
        (deleted,) = metadata.deleted
        assert deleted.kept_until_ms > first.restore_ms + 3_500_000
        topics = (*metadata.topics, deleted.topic)
        assert {it.name: it.replicas for it in topics} == {"single": 1, "settings": 3, "gone": 3}
        own = [it.group for at in topics for it in at.partitions if restored.node_id in it.replicas]
        assert sorted(map(int, disk.list_directory("data/groups"))) == sorted([0, *own])
        assert len(own) == 3
        assert "download" not in disk.list_directory("data")

    # A node that gets other batches from the same plan must not join the others.
    table = site.cluster.metadata.partition("settings", 0).group
    logs = {group: entry for group, entry in backup.logs.items() if group != table}
    site.bucket.objects[f"backups/{backup.id}.json.gz"] = replace(backup, logs=logs).encode()
    assert (await restore_node(site.archive, first))[0].cluster_id != nodes[0][0].cluster_id


def test_a_plan_with_a_typing_error_is_refused():
    text = str(Plan("20261228T084950Z-77cefc", 0, 1_800_000_000_000, 77, 3, 2))
    assert str(Plan.parse(text)) == text
    for wrong in ("", "é\ud800", text[:-1], text.replace(".3.2.", ".3.3."), f"{text}.1"):
        with pytest.raises(ConfigError, match="plan is not valid"):
            Plan.parse(wrong)


# -- one topic ---------------------------------------------------------------------------------


@at_a_site
async def test_a_topic_keeps_its_settings_offsets_times_versions_and_checkpoints(site):
    client = site.client
    await client.create_topic("events", config={"key_index": True, **COMPACTED})
    for number in range(6):
        await client.append_keyed("events", [RecordData(b"%d" % number, b"ab"[number % 2 :][:1])])
    await client.commit_checkpoint("events", "reader", {0: 5})
    await client.fence("events", 0, 7)
    while len(await site.records("events")) > 2:
        await asyncio.sleep(0.5)
    await site.back_up()
    assert (await site.restore_topic("events", "copy")).end_offsets == [6]

    assert [it[:5] for it in await site.records("copy")] == [
        it[:5] for it in await site.records("events")
    ]
    old, new = map(site.cluster.metadata.topic, ("events", "copy"))
    assert (new.config, new.replicas) == (old.config, 3)
    assert await client.checkpoints("copy") == {"reader": {0: 5}}
    assert await client.fencing_token("copy", 0) == 7
    await client.append_keyed("copy", [RecordData(b"next", b"a")], expected={b"a": 2})
    versions = [(it.offset, it.version) async for it in client.read_key("copy", b"a")]
    assert versions[-1] == (6, 3)


async def back_up_a_fenced_topic(site, token, *, is_trimmed):
    """A trim repeats the token in its command, and the backup then has it in a state too."""
    await site.client.create_topic("orders")
    await site.client.fence("orders", 0, token)
    await site.send("orders", *[b"x" * 600] * 6)
    if is_trimmed:
        await site.client.delete_before("orders", 0, 5)
        while site.logs("orders")[0].start_index == 1:
            await asyncio.sleep(0.5)
    await site.back_up()


async def pretend_another_cluster_made_the_backup(site):
    backup = await site.archive.load((await site.archive.ids())[-1])
    foreign = replace(backup, cluster_id="f" * 32)
    site.bucket.objects[f"backups/{backup.id}.json.gz"] = foreign.encode()


async def write_under_the_lock(client, topic):
    async with (
        client.lock("writer") as held,
        client.producer(topic, fencing_token=held.token) as producer,
    ):
        await producer.send(b"mine")
    return held.token


@pytest.mark.parametrize("is_trimmed", [False, True])
@at_a_site
async def test_the_locks_of_another_cluster_can_write_to_a_restored_topic(site, is_trimmed):
    await back_up_a_fenced_topic(site, 900 * TOKENS_PER_TABLE + 1, is_trimmed=is_trimmed)
    await pretend_another_cluster_made_the_backup(site)
    (note,) = (await site.restore_topic("orders", "copy")).notes
    assert "lowered the fencing tokens" in note

    first = await write_under_the_lock(site.client, "copy")
    await write_under_the_lock(site.client, "copy")
    assert (await site.values("copy"))[-2:] == [b"mine", b"mine"]
    with pytest.raises(StaleFencingToken):
        await site.client.fence("copy", 0, first)


@at_a_site
async def test_a_small_token_of_another_lock_service_is_kept_in_another_cluster(site):
    await back_up_a_fenced_topic(site, 34, is_trimmed=True)
    await pretend_another_cluster_made_the_backup(site)
    assert (await site.restore_topic("orders", "copy")).notes == []
    assert await site.client.fencing_token("copy", 0) == 34


@pytest.mark.long
@at_a_site
async def test_a_topic_that_is_restored_into_its_own_cluster_refuses_stale_holders(site):
    await site.client.create_topic("orders")
    stale = await write_under_the_lock(site.client, "orders")
    await write_under_the_lock(site.client, "orders")
    await site.back_up()
    assert (await site.restore_topic("orders", "copy")).notes == []
    with pytest.raises(StaleFencingToken):
        await site.client.fence("copy", 0, stale)
    await write_under_the_lock(site.client, "copy")


def test_a_cluster_that_was_restored_from_the_backed_up_one_keeps_the_tokens():
    fence = client_state_draft(RaiseFence(900 * TOKENS_PER_TABLE)).stamp(1, 1, 0, 0)
    target = MetadataState()
    target.cluster_id, target.restored = "new", RestoreInfo("origin", 0, 0)
    assert TokenLimit("origin", target).of_batch(fence) is fence
    assert TokenLimit("stranger", target).of_batch(fence).body != fence.body


@at_a_site
async def test_no_producer_is_taken_for_one_in_the_backup(site):
    await site.client.create_topic("orders")
    # The first producer remains only in the command that deletes its record.
    await site.send("orders", b"zero")
    await site.send("orders", b"one", b"two")
    await site.client.delete_before("orders", 0, 2)
    await site.back_up()
    assert len(site.cluster.leader(1).controller.partitions[1].producers) == 2
    await site.restore_topic("orders", "copy")
    assert await site.values("copy") == [b"two"]
    group = site.cluster.metadata.partition("copy", 0).group
    producers = site.cluster.leader(group).controller.partitions[group].producers
    assert (len(producers), producers.forgotten_through) == (0, 0)
    assert not any(each.producer_id for log in site.logs("copy") for each in log.headers(1))


@at_a_site
async def test_a_restore_that_cannot_work_changes_nothing(site):
    await site.client.create_topic("orders")
    await site.send("orders", b"one")
    await site.client.table("settings").put("colour", b"red")
    manifest = (await site.back_up()).manifest
    with pytest.raises(TopicExists):
        await site.restore_topic("orders", "orders")
    with pytest.raises(InvalidArgument, match="is a table"):
        await site.restore_topic("settings", "copy")
    with pytest.raises(InvalidArgument, match="name"):
        await site.restore_topic("orders", "no name")
    with pytest.raises(NotFound, match="has no topic 'other'"):
        await site.restore_topic("other", "copy")
    del site.bucket.objects[manifest.logs[1].state.name]
    with pytest.raises(Corrupt):
        await site.restore_topic("orders", "copy")
    await asyncio.sleep(1)
    assert [each.name for each in site.cluster.metadata.topics()] == ["orders", "settings"]
    assert not site.cluster.metadata.deleted_topics()
    for node in site.cluster.nodes.values():
        assert await node.host.stored_groups() == [0, 1, 2]


@at_a_site
async def test_only_a_staged_topic_can_be_written_and_only_its_restore_activates_it(site):
    await site.client.alter_cluster(keep_deleted_s=3600)
    await site.client.create_topic("deleted")
    await site.client.create_topic("live")
    await site.client.delete_topic("deleted")
    calls = site.calls()
    await calls.describe()
    await calls.call("StageTopic", pb.StageTopicRequest(name="new", replicas=3), pb.StagedTopic)
    await asyncio.sleep(0.5)

    async def write(group, batches):
        request = pb.WriteLogRequest(cluster_id=calls.cluster_id, group=group, batches=batches)
        request.origin.start_index = 1
        await calls.call("WriteLog", request, pb.Done)

    for group in (0, 1, 2):
        with pytest.raises(NotFound, match="is not being restored"):
            await write(group, b"")
    with pytest.raises(InvalidArgument, match="damaged"):
        await write(3, b"no batch")
    # The second batch has a wrong index, a wrong offset, an earlier term, or an earlier time.
    first = Draft.of(b"", 1).stamp(1, 2, 0, 5)
    for index, term, offset, time_ms in ((3, 2, 1, 5), (2, 2, 2, 5), (2, 1, 1, 5), (2, 2, 1, 4)):
        second = Draft.of(b"", 1).stamp(index, term, offset, time_ms)
        with pytest.raises(InvalidArgument, match="do not continue"):
            await write(3, join_batches([first, second]))
    bug = InvariantViolation("a bug of the node")
    with (
        patch.object(staging, "extend_log", side_effect=bug),
        pytest.raises(QuorumlogError, match="a bug of the node") as raised,
    ):
        await write(3, join_batches([first]))
    assert not isinstance(raised.value, InvalidArgument)
    with pytest.raises(InvalidArgument, match="unfinished restore"):
        await site.client.undelete_topic("quorumlog-restoring.new", new_name="new")
    with pytest.raises(NotFound):
        await calls.call("ActivateTopic", pb.ActivateTopicRequest(name="x", first_group=1), pb.Done)
    assert set((await site.back_up()).manifest.logs) == {0, 1, 2}
