"""What Kafka's admin clients see and do in groups of the new protocol. In virtual time."""

import asyncio
from datetime import timedelta

import pytest

from quorumlog.protocol import group_keys as keys
from quorumlog.server.kafka.groups.timing import HEARTBEAT, SESSION
from quorumlog.server.kafka.wire.codes import Code
from server.kafka.test_new_protocol import ALL, ClassicMember, joined, on_one_node, settle
from support.coordinators import in_cluster
from support.kafka_groups import (
    NewMember,
    alter_settings,
    become_member,
    commit,
    delete,
    delete_offset,
    describe,
    describe_new,
    leave,
    settings_of,
    wire_to,
)
from support.kafka_wire import schema

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("either_store")]

DEFAULT, GIVEN = 5, 8
"""The sources of a setting."""


def numbers(assignment):
    return {number for topic in assignment.topic_partitions for number in topic.partitions}


async def listed(wire, states=(), types=()):
    request = schema("list_groups", 5).ListGroupsRequest(states_filter=states, types_filter=types)
    groups = (await wire.call(request)).groups
    return {each.group_id: (each.group_type, each.group_state) for each in groups}


@on_one_node
async def test_a_description_has_the_assignments_and_their_targets(wire, client):
    (a,) = await joined(wire, "a", instance_id="pod", rack_id="r1", subscribed_topic_regex="x.*")
    group = await describe_new(wire)
    assert (group.group_state, group.assignor_name) == ("Stable", "uniform")
    assert group.group_epoch == group.assignment_epoch == a.epoch
    (shown,) = group.members
    assert (shown.member_id, shown.instance_id, shown.rack_id) == ("a", "pod", "r1")
    assert (shown.member_epoch, shown.member_type) == (a.epoch, 1)
    assert (shown.subscribed_topic_names, shown.subscribed_topic_regex) == (("orders",), "x.*")
    (topic,) = shown.assignment.topic_partitions
    assert (topic.topic_name, {(topic.topic_id, n) for n in topic.partitions}) == (
        "orders",
        a.owned,
    )

    b = NewMember(wire, "b")
    await b.beat()
    group = await describe_new(wire)
    assert group.group_state == "Reconciling"
    assert await listed(wire) == {"g": ("consumer", "Reconciling")}
    assert [numbers(each.assignment) for each in group.members] == [ALL, set()]
    targets = [numbers(each.target_assignment) for each in group.members]
    await settle(a, b)
    group = await describe_new(wire)
    assert group.group_state == "Stable"
    assert [numbers(each.assignment) for each in group.members] == targets
    assert targets == [a.partitions, b.partitions]


@on_one_node
async def test_a_group_has_the_type_of_its_last_members(wire, client):
    assert (await describe_new(wire)).error_code == Code.GROUP_ID_NOT_FOUND
    assert (await describe_new(wire, "")).error_code == Code.INVALID_GROUP_ID
    (a,) = await joined(wire, "a")
    await become_member(wire, group="old")
    assert (await describe_new(wire, "old")).error_code == Code.GROUP_ID_NOT_FOUND
    assert await listed(wire, types=("Consumer",)) == {"g": ("consumer", "Stable")}
    assert await listed(wire, types=("classic",)) == {"old": ("classic", "Stable")}
    assert await listed(wire, types=("share",)) == {}
    assert (await describe(wire)).group_state == "Dead"
    pb = schema("describe_groups", 6)
    request = pb.DescribeGroupsRequest(groups=("g",), include_authorized_operations=False)
    assert (await wire.call(request)).groups[0].error_code == Code.GROUP_ID_NOT_FOUND

    await a.beat(epoch=-1)
    assert await listed(wire, states=("empty",)) == {"g": ("consumer", "Empty")}
    assert (await describe_new(wire)).group_state == "Empty"
    await leave(wire, await become_member(wire))
    assert await listed(wire, states=("empty",)) == {"g": ("classic", "Empty")}
    assert (await describe_new(wire)).error_code == Code.GROUP_ID_NOT_FOUND


@on_one_node
async def test_classic_and_native_members_are_described_too(wire, client):
    old, new = ClassicMember(wire), NewMember(wire, "new")
    await old.rejoin()
    await new.beat()
    async with client.consumer("orders", group="g", instance="pod", auto_commit_s=5) as native:
        for _ in range(3):
            await native.getmany(1)
            await old.rejoin()
            await settle(new)
        group = await describe_new(wire)
    shown = {each.member_type: each for each in group.members}
    assert group.group_state == "Stable"
    assert (numbers(shown[0].assignment), numbers(shown[1].assignment)) == (
        old.partitions,
        new.partitions,
    )
    assert numbers(shown[-1].assignment) == ALL - old.partitions - new.partitions != set()
    assert shown[-1].instance_id == "pod"
    assert {each.subscribed_topic_names for each in group.members} == {("orders",)}


def test_each_node_gives_the_same_description():
    async def scenario(cluster, client):
        await client.create_topic("orders", 4)
        a, b = NewMember(None, "a"), NewMember(None, "b")
        for node in [*cluster.nodes.values()] * 2:
            async with wire_to(cluster, node) as wire:
                a.wire = b.wire = wire
                if await a.beat() == Code.NONE:
                    await b.beat()
                    break
        groups = []
        for node in cluster.nodes.values():
            async with wire_to(cluster, node) as wire:
                groups.append(await describe_new(wire))
                assert (await describe(wire)).group_state == "Dead"
                assert (await describe_new(wire, "other")).error_code == Code.GROUP_ID_NOT_FOUND
        assert groups[0] == groups[1] == groups[2]
        assert (groups[0].group_state, len(groups[0].members)) == ("Reconciling", 2)

    in_cluster(scenario)


@on_one_node
async def test_an_operator_deletes_only_what_no_member_uses(wire, client):
    await client.create_topic("other", 1)
    (a,) = await joined(wire, "a", subscribed_topic_names=(), subscribed_topic_regex="ord.*")
    assert await commit(wire, 0, 1, (a.epoch, "a"), version=9) == Code.NONE
    assert await delete(wire) == Code.NON_EMPTY_GROUP
    assert await delete_offset(wire, 0) == Code.GROUP_SUBSCRIBED_TO_TOPIC
    a.fields["subscribed_topic_regex"] = "other"
    await settle(a)
    assert await delete_offset(wire, 0) == Code.NONE
    await a.beat(epoch=-1)
    assert await delete(wire) == Code.NONE
    assert (await describe_new(wire)).error_code == Code.GROUP_ID_NOT_FOUND


@on_one_node
async def test_an_operator_removes_members_by_their_instance_or_id(wire, client):
    a, b, c = NewMember(wire, "a", instance_id="pod"), NewMember(wire, "b"), NewMember(wire, "c")
    await settle(a, b, c)
    await a.beat(epoch=-2)
    assert (await describe_new(wire)).members[0].member_epoch == -2
    pb = schema("leave_group", 5)
    named = [("", "pod"), ("b", None), ("", "missing")]
    members = tuple(pb.MemberIdentity(member_id=id, group_instance_id=name) for id, name in named)
    response = await wire.call(pb.LeaveGroupRequest(group_id="g", members=members))
    assert [each.error_code for each in response.members] == [0, 0, Code.UNKNOWN_MEMBER_ID]
    await settle(c)
    assert (c.partitions, await b.beat()) == (ALL, Code.UNKNOWN_MEMBER_ID)


# -- settings --------------------------------------------------------------------------------------


@on_one_node
async def test_the_settings_of_a_group_apply_to_its_later_members(wire, client):
    assert await settings_of(wire) == {SESSION: ("45000", DEFAULT), HEARTBEAT: ("1000", DEFAULT)}
    assert await alter_settings(wire, {SESSION: None}) == Code.NONE
    assert await alter_settings(wire, {SESSION: "6000"}, validate_only=True) == Code.NONE
    assert await listed(wire) == {}
    assert await alter_settings(wire, {SESSION: "6000", HEARTBEAT: " 500"}) == Code.NONE
    assert await settings_of(wire) == {SESSION: ("6000", GIVEN), HEARTBEAT: ("500", GIVEN)}
    (a,) = await joined(wire, "a")
    assert a.interval == timedelta(milliseconds=500)
    await asyncio.sleep(5)
    assert await a.beat() == Code.NONE
    await asyncio.sleep(6.5)
    assert await a.beat() == Code.UNKNOWN_MEMBER_ID
    assert await alter_settings(wire, {SESSION: None}) == Code.NONE
    assert await settings_of(wire) == {SESSION: ("45000", DEFAULT), HEARTBEAT: ("500", GIVEN)}


@on_one_node
async def test_a_shorter_session_begins_with_the_next_heartbeat(wire, client):
    assert await alter_settings(wire, {HEARTBEAT: "15000"}) == Code.NONE
    (a,) = await joined(wire, "a")
    assert await alter_settings(wire, {SESSION: "2000", HEARTBEAT: "100"}) == Code.NONE
    await asyncio.sleep(15)
    assert (await a.beat(), a.interval) == (Code.NONE, timedelta(milliseconds=100))
    await asyncio.sleep(3)
    assert await a.beat() == Code.UNKNOWN_MEMBER_ID


@on_one_node
async def test_invalid_settings_are_refused_or_ignored(wire, client):
    assert await alter_settings(wire, {SESSION: "5000"}) == Code.NONE
    for values in (
        {SESSION: "60001"},
        {SESSION: "-1"},
        {SESSION: "soon"},
        {HEARTBEAT: "49"},
        {HEARTBEAT: "5000"},
        {"share.session.timeout.ms": "50000"},
    ):
        assert await alter_settings(wire, values) == Code.INVALID_CONFIG
    assert await settings_of(wire) == {SESSION: ("5000", GIVEN), HEARTBEAT: ("1000", DEFAULT)}
    _, table = await client.group("g")._table()
    await table.put(keys.KAFKA_SETTING + HEARTBEAT, b"0")
    (a,) = await joined(wire, "a")
    assert a.interval == timedelta(seconds=1)


def test_each_node_reads_and_changes_the_settings():
    async def scenario(cluster, client):
        before = "45000", DEFAULT
        for number, node in enumerate(cluster.nodes.values()):
            async with wire_to(cluster, node) as wire:
                assert (await settings_of(wire))[SESSION] == before
                before = f"{number + 5}000", GIVEN
                assert await alter_settings(wire, {SESSION: before[0]}) == Code.NONE

    in_cluster(scenario)
