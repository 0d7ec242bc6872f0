"""Members of the new group protocol, alone and beside classic and native ones. In virtual time."""

import asyncio
import struct
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import patch

import pytest

from quorumlog.protocol.kafka_assignments import encode_assignment, partitions_at
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.requests import consumer_group_heartbeat
from quorumlog.server.kafka.wire.codes import Code
from support.coordinators import in_cluster
from support.group_members import send
from support.kafka_groups import (
    MINUTE,
    NewMember,
    commit,
    committed,
    describe_new,
    heartbeat,
    leave,
    wire_to,
)
from support.kafka_wire import schema

pytestmark = pytest.mark.usefixtures("either_store")

ALL = {0, 1, 2, 3}


def on_one_node(test):
    def run_test():
        async def scenario(cluster, client):
            await client.create_topic("orders", 4)
            async with wire_to(cluster, cluster.nodes["n1"]) as wire:
                await test(wire, client)

        in_cluster(scenario, size=1)

    return run_test


async def settle(*members):
    """Let them send heartbeats until nothing changes. No partition ever has two owners."""
    for _ in range(6):
        for member in members:
            assert await member.beat() == Code.NONE
            owned = [each for one in members for each in one.owned]
            assert len(owned) == len(set(owned))
        await asyncio.sleep(0.25)


async def joined(wire, *ids, **options):
    members = [NewMember(wire, id, **options) for id in ids]
    await settle(*members)
    return members


@on_one_node
async def test_a_partition_moves_only_after_its_release_and_the_others_stay(wire, client):
    (a,) = await joined(wire, "a")
    assert a.partitions == ALL
    b = NewMember(wire, "b")
    await b.beat()
    assert b.interval == timedelta(milliseconds=limits.MOVING_HEARTBEAT_MS)
    before = set(a.owned)
    await a.beat()
    assert len(a.owned) == 2
    await a.beat(owned=before)  # it is still busy with them
    await b.beat()
    assert not b.owned
    await a.beat()
    await b.beat()
    assert b.partitions == ALL - a.partitions
    assert await b.beat(epoch=-1) == Code.NONE
    await a.beat()
    assert a.partitions == ALL
    assert a.interval == timedelta(milliseconds=limits.HEARTBEAT_MS)


@on_one_node
async def test_only_the_previous_epoch_is_taken_for_a_lost_response(wire, client):
    (a,) = await joined(wire, "a")
    first_epoch, first_owned = a.epoch, set(a.owned)
    await NewMember(wire, "b").beat()
    await a.beat()
    epoch, owned = a.epoch, set(a.owned)
    a.epoch, a.owned = first_epoch, first_owned
    assert await a.beat() == Code.NONE
    assert (a.epoch, a.owned) == (epoch, owned)
    await a.beat()
    assert await a.beat(epoch=first_epoch) == Code.FENCED_MEMBER_EPOCH
    assert await a.beat(epoch=a.epoch + 100) == Code.FENCED_MEMBER_EPOCH
    assert await NewMember(wire, "c").beat(epoch=5) == Code.UNKNOWN_MEMBER_ID
    assert await a.beat(epoch=0, owned=()) == Code.NONE
    assert a.owned == owned


@on_one_node
async def test_a_retried_heartbeat_need_not_name_its_partitions(wire, client):
    (a,) = await joined(wire, "a")
    await NewMember(wire, "b").beat()
    request = schema("consumer_group_heartbeat", 1).ConsumerGroupHeartbeatRequest(
        group_id="g", member_id="a", member_epoch=a.epoch, topic_partitions=None
    )
    lost = await wire.call(request)
    assert lost.member_epoch > a.epoch
    assert await wire.call(request) == lost


@on_one_node
async def test_an_earlier_epoch_commits_only_in_partitions_that_have_stayed(wire, client):
    (a,) = await joined(wire, "a")
    earlier = a.epoch, "a"
    b = NewMember(wire, "b")
    await b.beat()
    await a.beat()
    kept, moved = min(a.partitions), min(ALL - a.partitions)
    revoking = a.epoch, "a"
    assert await commit(wire, moved, 1, earlier, version=9) == Code.NONE
    await settle(a, b)
    assert await commit(wire, kept, 2, earlier, version=9) == Code.NONE
    for member in (earlier, revoking, (a.epoch + 100, "a")):
        assert await commit(wire, moved, 3, member, version=9) == Code.STALE_MEMBER_EPOCH
    assert await commit(wire, kept, 4, (a.epoch, "a")) == Code.UNSUPPORTED_VERSION
    assert await commit(wire, kept, 5) == Code.UNKNOWN_MEMBER_ID
    assert [each[0] for each in (await committed(wire, kept, moved)).values()] == [2, 1]


@on_one_node
async def test_a_member_that_is_silent_or_does_not_release_is_removed(wire, client):
    a, b = await joined(wire, "a", "b", rebalance_timeout=timedelta(seconds=5))
    for _ in range(limits.SESSION_MS // 1000 + 1):
        await asyncio.sleep(1)
        await a.beat()
    assert (a.partitions, await b.beat()) == (ALL, Code.UNKNOWN_MEMBER_ID)
    c, everything = NewMember(wire, "c"), set(a.owned)
    await c.beat()
    for _ in range(4):
        assert await a.beat(owned=everything) == Code.NONE
        await asyncio.sleep(1)
    await asyncio.sleep(2)
    await c.beat()
    assert (c.partitions, await a.beat()) == (ALL, Code.UNKNOWN_MEMBER_ID)


@on_one_node
async def test_a_static_member_returns_to_its_partitions(wire, client):
    first, other = NewMember(wire, "a", instance_id="pod"), NewMember(wire, "b")
    await settle(first, other)
    owned, others = set(first.owned), set(other.owned)
    second = NewMember(wire, "c", instance_id="pod")
    assert await second.beat() == Code.UNRELEASED_INSTANCE_ID
    epoch = first.epoch
    assert await first.beat(epoch=-2) == Code.NONE
    await settle(other)
    await second.beat()
    assert (second.owned, other.owned) == (owned, others)
    assert await first.beat(epoch=epoch) == Code.FENCED_INSTANCE_ID


@on_one_node
async def test_a_changed_subscription_releases_its_partitions_first(wire, client):
    await client.create_topic("other", 1)
    a, b = await joined(wire, "a", "b")
    before = set(a.owned)
    a.fields["subscribed_topic_names"] = ("other",)
    await a.beat()
    await b.beat()
    assert not b.owned & before
    await settle(a, b)
    assert (len(a.owned), b.partitions) == (1, ALL)


@on_one_node
async def test_a_pattern_follows_the_topics(wire, client):
    (a,) = await joined(wire, "a", subscribed_topic_names=(), subscribed_topic_regex="ord.*s|new")
    assert len(a.owned) == 4
    await client.create_topic("newer", 1)
    await client.create_topic("new", 2)
    await settle(a)
    assert len(a.owned) == 6
    await client.delete_topic("orders")
    await settle(a)
    assert len(a.owned) == 2
    a.fields["subscribed_topic_regex"] = "(a"
    assert await a.beat() == Code.INVALID_REGULAR_EXPRESSION


@on_one_node
async def test_a_new_topic_is_shared_by_the_members_with_its_pattern_at_once(wire, client):
    a, b = await joined(wire, "a", "b", subscribed_topic_names=(), subscribed_topic_regex="new.*")
    await client.create_topic("new", 4)
    for member in (a, b, a):
        await member.beat()
        assert len(member.owned) <= 2
    assert len(a.owned) == len(b.owned) == 2


@on_one_node
async def test_topics_that_are_created_between_heartbeats_come_in_one_assignment(wire, client):
    a, b = await joined(wire, "a", "b", subscribed_topic_names=(), subscribed_topic_regex="new.*")
    for topic, member in (("new", a), ("newer", b)):
        await client.create_topic(topic, 2)
        await member.beat()
        assert not member.owned
    for member in (a, b):
        await member.beat()
        assert len(member.owned) == 2


@on_one_node
async def test_a_new_topic_does_not_wait_long_for_a_silent_member(wire, client):
    a, _ = await joined(wire, "a", "b", subscribed_topic_names=(), subscribed_topic_regex="new.*")
    await client.create_topic("new", 4)
    await a.beat()
    await asyncio.sleep(3)
    await a.beat()
    assert a.partitions == ALL


@on_one_node
async def test_names_are_assigned_before_a_pattern_that_is_new_to_the_group(wire, client):
    await client.create_topic("new", 2)
    a = NewMember(wire, "a", subscribed_topic_regex="new")
    await a.beat()
    assert len(a.owned) == 4
    await a.beat()
    assert len(a.owned) == 6


@on_one_node
async def test_a_pattern_that_would_backtrack_is_quick(wire, client):
    await client.create_topic("a" * 100, 1)
    (a,) = await joined(wire, "a", subscribed_topic_names=(), subscribed_topic_regex="(a*)*b")
    assert not a.owned


@on_one_node
async def test_ranges_give_a_member_the_same_partitions_of_each_topic(wire, client):
    await client.create_topic("payments", 4)
    options = {"subscribed_topic_names": ("orders", "payments"), "server_assignor": "range"}
    members = await joined(wire, "a", "b", "c", **options)
    assert [each.partitions for each in members] == [{0, 1}, {2}, {3}]
    assert await NewMember(wire, "d", server_assignor="x").beat() == Code.UNSUPPORTED_ASSIGNOR


def test_the_next_coordinator_changes_nothing():
    @asynccontextmanager
    async def at_coordinator(cluster, member):
        while True:
            for node in [each for each in cluster.nodes.values() if each.up]:
                async with wire_to(cluster, node) as member.wire:
                    if await member.beat() != Code.NOT_COORDINATOR:
                        yield node
                        return
            await asyncio.sleep(0.5)

    async def scenario(cluster, client):
        await client.create_topic("orders", 4)
        a, b = NewMember(None, "a"), NewMember(None, "b")
        async with at_coordinator(cluster, a) as first:
            b.wire = a.wire
            await settle(a, b)
        before = [(each.epoch, set(each.owned)) for each in (a, b)]
        cluster.crash(first)
        await asyncio.sleep(1)
        async with at_coordinator(cluster, a) as second:
            b.wire = a.wire
            await settle(a, b)
        assert second is not first
        assert [(each.epoch, each.owned) for each in (a, b)] == before

    in_cluster(scenario)


# -- classic members -------------------------------------------------------------------------------


class ClassicMember:
    """A cooperative member. As a leader, it gives all partitions to itself."""

    def __init__(self, wire, user_data=b""):
        self.wire, self.user_data = wire, user_data
        self.member, self.partitions, self.leads = (-1, ""), set(), False

    async def rejoin(self):
        await self.sync(await self.join())

    async def join(self):
        pb = schema("join_group", 3)
        owned = encode_assignment(("orders", each) for each in self.partitions)[2:-4]
        subscription = b"\0\1\0\0\0\1\0\6orders\xff\xff\xff\xff" + owned
        result = await self.wire.call(
            pb.JoinGroupRequest(
                group_id="g",
                session_timeout=MINUTE,
                rebalance_timeout=MINUTE,
                member_id=self.member[1],
                protocol_type="consumer",
                protocols=(pb.JoinGroupRequestProtocol(name="sticky", metadata=subscription),),
            )
        )
        assert result.error_code == Code.NONE
        self.member, self.leads = (result.generation_id, result.member_id), bool(result.members)
        return result

    async def sync(self, result):
        pb = schema("sync_group", 2)
        everything = encode_assignment(("orders", each) for each in ALL)[:-4]
        everything += struct.pack(">i", len(self.user_data)) + self.user_data
        own = pb.SyncGroupRequestAssignment(member_id=result.member_id, assignment=everything)
        synced = await self.wire.call(
            pb.SyncGroupRequest(
                group_id="g",
                generation_id=result.generation_id,
                member_id=result.member_id,
                assignments=(own,) if self.leads else (),
            )
        )
        assert synced.error_code == Code.NONE
        self.partitions = {partition for _, partition in partitions_at(synced.assignment, 2)[0]}


@on_one_node
async def test_a_group_moves_to_the_new_protocol_and_back_while_it_runs(wire, client):
    old, new = ClassicMember(wire), NewMember(wire, "new")
    await old.rejoin()
    await settle(new)
    assert not new.owned
    assert await commit(wire, 3, 1, old.member) == Code.NONE
    assert await heartbeat(wire, old.member) == Code.REBALANCE_IN_PROGRESS
    await old.rejoin()
    await settle(new)
    assert (len(old.partitions), old.leads, new.owned) == (2, False, set())
    await old.rejoin()
    await settle(new)
    assert new.partitions == ALL - old.partitions
    assert await heartbeat(wire, old.member) == Code.NONE
    assert await commit(wire, min(new.partitions), 2, old.member) == Code.ILLEGAL_GENERATION
    await new.beat(epoch=-1)
    assert await commit(wire, min(old.partitions), 2, old.member) == Code.NONE
    assert await heartbeat(wire, old.member) == Code.REBALANCE_IN_PROGRESS
    await old.rejoin()
    assert (old.partitions, old.leads) == (ALL, True)


def test_a_join_that_waits_while_the_group_changes_its_protocol_succeeds():
    """librdkafka would report a refusal to its program."""

    async def scenario(cluster, client):
        await client.create_topic("orders", 4)
        node = cluster.nodes["n1"]
        async with wire_to(cluster, node) as wire, wire_to(cluster, node) as other_wire:
            old, waiting, new = ClassicMember(wire), ClassicMember(other_wire), NewMember(wire, "n")
            await old.rejoin()
            joining = asyncio.create_task(waiting.join())
            await asyncio.sleep(1)
            assert not joining.done()
            assert await new.beat() == Code.NONE
            await waiting.sync(await joining)
            assert (waiting.partitions, waiting.leads) == (set(), False)
            for member in (old, old, waiting):
                await member.rejoin()
                await settle(new)
            shares = [old.partitions, waiting.partitions, new.partitions]
            assert all(shares)
            assert sorted(each for share in shares for each in share) == sorted(ALL)

    in_cluster(scenario, size=1)


@on_one_node
async def test_a_classic_member_joins_and_leaves_a_group_of_the_new_protocol(wire, client):
    (new,) = await joined(wire, "new")
    old = ClassicMember(wire)
    await old.rejoin()
    await settle(new)
    assert (old.partitions, await heartbeat(wire, old.member)) == (
        set(),
        Code.REBALANCE_IN_PROGRESS,
    )
    await old.rejoin()
    assert old.partitions == ALL - new.partitions != set()
    assert await leave(wire, old.member) == Code.NONE
    await settle(new)
    assert new.partitions == ALL
    await new.beat(epoch=-1)
    assert (await describe_new(wire)).group_state == "Empty"


@on_one_node
async def test_members_with_an_assignor_of_their_own_are_left_alone(wire, client):
    old = ClassicMember(wire, user_data=b"tasks")
    await old.rejoin()
    assert await NewMember(wire, "new").beat() == Code.GROUP_ID_NOT_FOUND
    assert await heartbeat(wire, old.member) == Code.NONE


@on_one_node
async def test_classic_members_get_seats_only_at_a_node_that_knows_all_topics(wire, client):
    old, new = ClassicMember(wire), NewMember(wire, "new")
    await old.rejoin()
    with patch.object(consumer_group_heartbeat, "catch_up", return_value=False):
        assert await new.beat() == Code.NOT_COORDINATOR
    assert await heartbeat(wire, old.member) == Code.NONE


# -- native members --------------------------------------------------------------------------------


@on_one_node
async def test_a_native_member_takes_partitions_over_at_their_commits_and_gives_them_back(
    wire, client
):
    (new,) = await joined(wire, "new")
    for partition in ALL:
        await send(client, "orders", [b"old", b"new"], partition)
        assert await commit(wire, partition, 1, (new.epoch, "new"), version=9) == Code.NONE
    async with client.consumer("orders", group="g", auto_commit_s=5) as native:
        assert not await native.getmany(2)
        await settle(new)
        records = []
        while some := await native.getmany(2):
            records += some
        moved = ALL - new.partitions
        assert {(each.partition, each.value) for each in records} == {(n, b"new") for n in moved}
        assert len(moved) == 2
        member = new.epoch, "new"
        assert await commit(wire, min(moved), 0, member, version=9) == Code.UNKNOWN_MEMBER_ID
    await settle(new)
    assert new.partitions == ALL
    assert {offset for offset, _, _ in (await committed(wire, *moved)).values()} == {2}


@on_one_node
async def test_a_static_member_changes_its_client_without_a_wait_for_its_return(wire, client):
    other, static = NewMember(wire, "other"), NewMember(wire, "a", instance_id="pod")
    await settle(other, static)
    await static.beat(epoch=-2)
    for partition in ALL:
        await send(client, "orders", [b"x"], partition)
    async with client.consumer("orders", group="g", instance="pod", auto_commit_s=5) as native:
        await settle(other)
        records = []
        while some := await native.getmany(2):
            records += some
        assert {each.partition for each in records} == ALL - other.partitions
    back = NewMember(wire, "b", instance_id="pod")
    await settle(other, back)
    assert back.partitions == ALL - other.partitions != set()
