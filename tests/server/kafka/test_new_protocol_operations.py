"""Members of the new protocol in quorumlog's own calls, at limits, and when their group expires or
moves. In virtual time."""

import asyncio

import pytest

from quorumlog.errors import UnsafeChange
from quorumlog.protocol import group_keys as keys
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.groups.coordinator import LEASE_MS
from quorumlog.server.kafka.groups.timing import SESSION
from quorumlog.server.kafka.wire.codes import Code
from server.kafka.test_new_protocol import ALL, ClassicMember, joined, on_one_node, settle
from support.coordinators import in_cluster
from support.group_members import send
from support.kafka_groups import (
    NewMember,
    alter_settings,
    commit,
    describe_new,
    settings_of,
    wire_to,
)

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("either_store")]


async def owners(client):
    """The instance and the partitions of each member."""
    info = await client.group("g").describe()
    assert {each.member for each in info.partitions} <= {None, *(it.id for it in info.members)}
    return {
        member.instance: {each.partition for each in info.partitions if each.member == member.id}
        for member in info.members
    }


async def commit_as(member, partition=0, offset=0):
    who = member.epoch, member.fields["member_id"]
    assert await commit(member.wire, partition, offset, who, version=9) == Code.NONE


@on_one_node
async def test_members_are_shown_with_their_partitions_unless_they_are_away(wire, client):
    a, b = NewMember(wire, "a", instance_id="pod"), NewMember(wire, "b")
    await settle(a)
    await commit_as(a)
    await b.beat()
    assert await owners(client) == {"pod": ALL, None: set()}
    await settle(a, b)
    assert await owners(client) == {"pod": a.partitions, None: b.partitions}
    await a.beat(epoch=-2)
    assert await owners(client) == {"pod": set(), None: b.partitions}


@on_one_node
async def test_all_kinds_of_members_are_shown_together(wire, client):
    old, new = ClassicMember(wire), NewMember(wire, "new", instance_id="java")
    await old.rejoin()
    await new.beat()
    async with client.consumer("orders", group="g", instance="python", auto_commit_s=5) as native:
        for _ in range(3):
            await native.getmany(1)
            await old.rejoin()
            await settle(new)
        rest = ALL - old.partitions - new.partitions
        assert rest
        assert await owners(client) == {
            None: old.partitions,
            "java": new.partitions,
            "python": rest,
        }


@on_one_node
async def test_a_native_member_does_not_wait_for_the_partitions_that_others_keep(wire, client):
    (new,) = await joined(wire, "new")
    async with client.consumer("orders", group="g") as native:
        await settle(new)
        async with asyncio.timeout(1):
            await native.end_offsets()
        assert {each.partition for each in native.assignment} == ALL - new.partitions


@on_one_node
async def test_an_operator_changes_no_position_that_a_member_uses(wire, client):
    await client.create_topic("other", 1)
    await send(client, "orders", [b"x"], 0)
    (a,) = await joined(wire, "a", instance_id="pod")
    await commit_as(a, 0, 1)
    group = client.group("g")
    for epoch in (a.epoch, -2):
        await a.beat(epoch=epoch)
        for change in (group.delete(), group.reset("orders", 0), group.drop_topic("orders")):
            with pytest.raises(UnsafeChange, match="stop them first"):
                await change
    (a,) = await joined(wire, "a", instance_id="pod", subscribed_topic_names=("other",))
    await group.drop_topic("orders")
    await a.beat(epoch=-1)
    await group.reset("orders", 0)
    await group.delete()
    assert await client.list_groups() == {}


@pytest.mark.parametrize("successor", ["new", "native"])
def test_the_seats_of_an_ended_lease_have_no_owner_and_block_nobody(successor):
    async def scenario(cluster, client):
        await client.create_topic("orders", 4)
        node = cluster.nodes["n1"]
        async with wire_to(cluster, node) as wire:
            (a,) = await joined(wire, "a")
            await commit_as(a)
        cluster.crash(node)
        cluster.restart(node, 1)
        await asyncio.sleep(LEASE_MS / 1000 + 10)
        info = await client.group("g").describe()
        assert (info.members, {each.member for each in info.partitions}) == ((), {None})
        async with wire_to(cluster, node) as wire:
            group = await describe_new(wire)
            assert (group.group_state, group.members) == ("Empty", ())
            if successor == "new":
                assert (await joined(wire, "b"))[0].partitions == ALL
                return
        async with client.consumer("orders", group="g", auto_commit_s=5) as native:
            await native.getmany(2)
            assert await owners(client) == {None: ALL}

    in_cluster(scenario, size=1)


def test_a_group_expires_with_its_settings_after_its_last_member():
    async def scenario(cluster, client):
        cluster.loop.end_s += 1000
        await client.create_topic("orders", 4)
        await client.alter_cluster(expire_groups_after_s=60)
        async with wire_to(cluster, cluster.nodes["n1"]) as wire:
            defaults = await settings_of(wire)
            await alter_settings(wire, {SESSION: "30000"})
            (a,) = await joined(wire, "a")
            for _ in range(9):
                await asyncio.sleep(10)
                assert await a.beat() == Code.NONE
            await asyncio.sleep(80)
            assert await client.list_groups() == {"g": "consumer"}
            await asyncio.sleep(90)
            assert (await client.list_groups(), await settings_of(wire)) == ({}, defaults)
            assert await a.beat() == Code.UNKNOWN_MEMBER_ID
            assert (await joined(wire, "a"))[0].partitions == ALL

    in_cluster(scenario, size=1)


@on_one_node
async def test_the_table_of_a_native_member_takes_over_the_seats_and_the_settings(wire, client):
    await alter_settings(wire, {SESSION: "30000"})
    a, b = await joined(wire, "a", "b")
    before = [(each.epoch, set(each.owned)) for each in (a, b)]
    await client.table("quorumlog-group.g").put(keys.GENERATION, b"")
    await settle(a, b)
    assert [(each.epoch, each.owned) for each in (a, b)] == before
    assert (await settings_of(wire))[SESSION][0] == "30000"
    async with client.consumer("orders", group="g", auto_commit_s=5) as native:
        await native.getmany(2)
        assert not native.assignment
        await settle(a, b)
        await native.getmany(2)
        assert {each.partition for each in native.assignment} == ALL - a.partitions - b.partitions
        assert len(native.assignment) == 1
        assert all(each.owned <= owned for each, (_, owned) in zip((a, b), before, strict=True))
    for _ in range(LEASE_MS // 10_000 + 1):  # the new lease is renewed too
        await asyncio.sleep(10)
        assert (await a.beat(), await b.beat()) == (Code.NONE, Code.NONE)


# -- limits ----------------------------------------------------------------------------------------


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(limits, "MAX_MEMBERS", 2)
    monkeypatch.setattr(limits, "MAX_TOPICS", 4)


@pytest.mark.usefixtures("small_limits")
@on_one_node
async def test_the_members_and_the_topics_of_each_are_limited(wire, client):
    a, _ = await joined(wire, "a", "b")
    assert await NewMember(wire, "c").beat() == Code.GROUP_MAX_SIZE_REACHED
    a.fields["subscribed_topic_names"] = tuple("abcde")
    assert await a.beat() == Code.INVALID_REQUEST
    a.fields |= {"subscribed_topic_names": tuple("abcd"), "subscribed_topic_regex": "o.*"}
    assert await a.beat() == Code.GROUP_MAX_SIZE_REACHED
    assert (await describe_new(wire)).members[0].subscribed_topic_names == ("orders",)


@pytest.mark.parametrize(
    "larger",
    [{"subscribed_topic_names": ("orders", "x" * 200)}, {"subscribed_topic_regex": "x" * 200}],
    ids=["names", "pattern"],
)
@pytest.mark.parametrize(
    ("limit", "code"),
    [
        ("MAX_MEMBER_BYTES", Code.GROUP_MAX_SIZE_REACHED),
        ("MAX_GROUP_BYTES", Code.GROUP_MAX_SIZE_REACHED),
        ("MAX_NODE_BYTES", Code.COORDINATOR_NOT_AVAILABLE),
    ],
)
def test_neither_a_new_nor_a_known_member_exceeds_the_bytes(monkeypatch, limit, code, larger):
    @on_one_node
    async def run(wire, client):
        (a,) = await joined(wire, "a")
        monkeypatch.setattr(limits, limit, 150)
        assert await NewMember(wire, "b", **larger).beat() == code
        fields, a.fields = a.fields, a.fields | larger
        assert await a.beat() == code
        monkeypatch.setattr(limits, "MAX_NODE_BYTES", 1)
        a.fields = fields
        assert (await a.beat(), await a.beat(epoch=-1)) == (Code.NONE, Code.NONE)

    run()
