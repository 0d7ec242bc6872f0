"""A group changes from Kafka's clients to native members, and back. In virtual time."""

import asyncio
import json
from datetime import UTC, datetime

import pytest

from quorumlog.errors import OffsetOutOfRange
from quorumlog.server.kafka.wire.codes import Code
from support.coordinators import in_cluster, new_client
from support.group_members import send
from support.kafka_groups import (
    TABLE,
    NewMember,
    become_member,
    commit,
    committed,
    delete_offset,
    leave,
    wire_to,
)

pytestmark = pytest.mark.usefixtures("either_store")

OLD = 3
"""The number of records that each partition has before the group exists."""
QUIET_S = 3.0
"""A member has got all records if none has come for this time."""


class Scene:
    """The topic ``orders`` with three partitions, a native client and a connection of Kafka."""

    def __init__(self, cluster, client, wire):
        self.cluster, self.client, self.wire = cluster, client, wire

    async def create(self):
        await self.client.create_topic("orders", 3)
        await self.send(b"old", 0, 1, 2, count=OLD)

    async def send(self, value, *partitions, count=1):
        """The records get a time of their own. The client is new, so it knows all partitions."""
        await asyncio.sleep(0.1)
        async with new_client(self.cluster, "producer") as client:
            for partition in partitions:
                await send(client, "orders", [value] * count, partition)
        await asyncio.sleep(0.1)

    async def commit(self, partition, offset=OLD):
        assert await commit(self.wire, partition, offset) == Code.NONE

    async def offsets(self, partitions=3):
        found = await committed(self.wire, *range(partitions))
        return [offset for offset, _, _ in found.values()]

    async def read(self, start):
        """Run a native member until it has got all records."""
        async with self.client.consumer(
            "orders", group="g", start=start, auto_commit_s=5
        ) as consumer:
            return await drain(consumer)

    async def remove_times(self):
        """Make the notes those of release 0.3."""
        table = self.client.table(TABLE)
        transaction = table.transaction()
        for entry in await table.list("position/"):
            transaction.put(entry.key, entry.value)
        for entry in await table.list("kafka/commit/"):
            note = json.loads(entry.value)
            del note["time_ms"]
            transaction.put(entry.key, json.dumps(note).encode())
        await transaction.commit()


async def drain(consumer):
    found = []
    while records := await consumer.getmany(QUIET_S):
        found += [(record.partition, record.value) for record in records]
    return sorted(found)


def run(test):
    async def scenario(cluster, client):
        async with wire_to(cluster, cluster.nodes["n1"]) as wire:
            scene = Scene(cluster, client, wire)
            await scene.create()
            await test(scene)

    in_cluster(scenario, size=1)


def in_scene(test):
    def run_test():
        run(test)

    return run_test


@pytest.mark.parametrize("partition", [0, 1])
@pytest.mark.parametrize("is_of_release_0_3", [False, True])
def test_start_latest_skips_the_old_records_of_partitions_without_a_commit(
    partition, is_of_release_0_3
):
    async def test(scene):
        await scene.commit(partition, OLD - 1)
        if is_of_release_0_3:
            await scene.remove_times()
        assert await scene.read("latest") == [(partition, b"old")]
        assert await scene.offsets() == [OLD] * 3

    run(test)


@in_scene
async def test_start_earliest_reads_the_partitions_without_a_commit(scene):
    await scene.commit(1)
    assert await scene.read("earliest") == [(0, b"old")] * OLD + [(2, b"old")] * OLD


@in_scene
async def test_an_offset_as_start_applies_to_the_partitions_without_a_commit(scene):
    await scene.commit(1)
    assert await scene.read(OLD - 1) == [(0, b"old"), (2, b"old")]


@pytest.mark.parametrize("start", ["latest", 1000, datetime(9000, 1, 1, tzinfo=UTC)])
def test_no_start_skips_a_record_from_between_the_two_kinds_of_members(start):
    async def test(scene):
        await scene.commit(1)
        await scene.send(b"between", 0, 1, 2)
        assert await scene.read(start) == [(0, b"between"), (1, b"between"), (2, b"between")]

    run(test)


@in_scene
async def test_two_members_begin_their_partitions_alike(scene):
    await scene.commit(1)
    await scene.send(b"between", 0, 2)
    first, second = await asyncio.gather(scene.read("latest"), scene.read("latest"))
    assert sorted(first + second) == [(0, b"between"), (2, b"between")]


@pytest.mark.parametrize("is_of_release_0_3", [False, True])
def test_a_partition_that_is_added_after_the_change_is_read_from_its_first_record(
    is_of_release_0_3,
):
    async def test(scene):
        await scene.commit(1)
        if is_of_release_0_3:
            await scene.remove_times()
        assert await scene.read("latest") == []
        await scene.client.alter_topic("orders", 4)
        await scene.send(b"added", 3)
        assert await scene.read("latest") == [(3, b"added")]

    run(test)


@in_scene
async def test_in_added_partitions_only_what_came_before_the_last_commit_is_skipped(scene):
    assert await scene.read("latest") == []
    await scene.client.alter_topic("orders", 5)
    await scene.send(b"skipped", 3)
    member = await become_member(scene.wire)
    assert await commit(scene.wire, 1, OLD, member) == Code.NONE
    await leave(scene.wire, member)
    await scene.send(b"between", 3, 4)
    assert await scene.read("latest") == [(3, b"between"), (4, b"between")]


@in_scene
async def test_a_tool_that_moves_one_position_makes_native_members_skip_no_added_partition(scene):
    assert await scene.read("latest") == []
    await scene.client.alter_topic("orders", 4)
    await scene.send(b"added", 3)
    await scene.commit(1)
    assert await scene.read("latest") == [(3, b"added")]


@in_scene
async def test_kafkas_members_continue_in_an_added_partition_that_was_empty(scene):
    await scene.read("latest")
    await scene.client.alter_topic("orders", 4)
    assert await scene.read("latest") == []
    await scene.send(b"between", 3)
    assert await scene.offsets(4) == [OLD, OLD, OLD, 0]


@in_scene
async def test_a_native_member_that_waits_does_not_give_its_start_to_kafkas_members(scene):
    member = await become_member(scene.wire)
    async with scene.client.consumer(
        "orders", group="g", start="latest", auto_commit_s=5
    ) as consumer:
        assert await scene.offsets() == [-1] * 3
        await scene.send(b"new", 0, 1)
        assert await commit(scene.wire, 1, OLD + 1, member) == Code.NONE
        await scene.send(b"between", 2)
        await leave(scene.wire, member)
        assert await drain(consumer) == [(2, b"between")]


@in_scene
async def test_a_native_member_follows_kafkas_members_that_have_never_committed(scene):
    member = await become_member(scene.wire)
    async with scene.client.consumer(
        "orders", group="g", start="latest", auto_commit_s=5
    ) as consumer:
        await scene.send(b"new", 0, 2)
        await leave(scene.wire, member)
        assert await drain(consumer) == [(0, b"new"), (2, b"new")]


@pytest.mark.long
@pytest.mark.parametrize("partition", [0, 1])
def test_start_applies_to_a_partition_whose_commit_was_deleted(partition):
    async def test(scene):
        await scene.read("latest")
        assert await delete_offset(scene.wire, partition) == Code.NONE
        assert (await scene.offsets())[partition] == -1
        assert await scene.read("latest") == []

    run(test)


@in_scene
async def test_deleted_records_are_no_error_in_a_partition_without_a_commit(scene):
    await scene.commit(1)
    for partition in (0, 2):
        await scene.client.delete_before("orders", partition, OLD - 1)
    assert await scene.read("earliest") == [(0, b"old"), (2, b"old")]


@in_scene
async def test_a_commit_whose_records_are_deleted_is_an_error_for_native_members(scene):
    await scene.commit(1, 1)
    await scene.client.delete_before("orders", 1, 2)
    with pytest.raises(OffsetOutOfRange):
        await scene.read("latest")
    assert (await scene.offsets())[1] == 1


@in_scene
async def test_a_topic_that_is_created_again_begins_again_for_both_kinds(scene):
    await scene.commit(1, 0)
    await scene.client.delete_topic("orders")
    await scene.create()
    assert await scene.offsets() == [-1] * 3
    assert await scene.read("latest") == []
    assert await scene.offsets() == [OLD] * 3


@in_scene
async def test_dropping_a_topic_removes_the_notes_of_its_commits(scene):
    await scene.commit(1)
    await scene.client.group("g").drop_topic("orders")
    assert await scene.client.table(TABLE).list("kafka/commit/") == []


@pytest.mark.parametrize("commits_elsewhere", [False, True])
def test_a_native_member_skips_nothing_that_a_running_kafka_member_has_left(commits_elsewhere):
    """Its commits in other partitions say nothing about those that it gives up."""

    async def test(scene):
        await scene.client.create_topic("other", 1)
        member = NewMember(scene.wire, "a")
        await member.beat()
        await scene.send(b"unread", 0, 1, 2)
        await send(scene.client, "other", [b"old"], 0)
        await asyncio.sleep(0.1)
        async with scene.client.consumer(
            ["orders", "other"], group="g", start="latest", auto_commit_s=5
        ) as native:
            found = await drain(native)
            while await member.beat() or len(member.partitions) == 3:
                await asyncio.sleep(0.1)
            if commits_elsewhere:
                kept, who = min(member.partitions), (member.epoch, "a")
                assert await commit(scene.wire, kept, OLD, who, version=9) == Code.NONE
            assert await member.beat(epoch=-1) == Code.NONE
            found += await drain(native)
        assert found == [(partition, b"unread") for partition in range(3)]

    run(test)
