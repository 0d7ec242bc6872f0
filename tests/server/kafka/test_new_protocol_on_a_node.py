"""Members of the new protocol at a real node: permissions, quotas, tools, metrics and restores."""

import asyncio

import pytest

from quorumlog import AsyncClient, Rule
from quorumlog.backups import back_up_node, restore_node
from quorumlog.server.kafka.groups.timing import SESSION
from quorumlog.server.kafka.wire.codes import Code
from server.kafka.test_access import signed_in
from server.kafka.test_shared_groups_on_a_node import append, node_with
from support.command_line import succeed, succeed_json
from support.http_calls import Api
from support.kafka_groups import (
    NewMember,
    alter_settings,
    commit,
    committed,
    describe_new,
    settings_of,
)
from support.kafka_wire import connected
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import scrape
from support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("either_store")]

DENIED = Code.GROUP_AUTHORIZATION_FAILED


async def until_owns(member, count):
    async def owns():
        assert await member.beat() == Code.NONE
        return len(member.owned) == count

    await until(owns)


@pytest.fixture
async def secured(tmp_path):
    """A node with permissions and the topics orders and other, and the client of its operator."""
    async with node_with(tmp_path / "data", **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            for topic in ("orders", "other"):
                await first.create_topic(topic)
            token = await turn_on(first)
        async with AsyncClient(node.address, token=token) as operator:
            yield node, operator


async def test_a_member_needs_its_group_and_gets_only_topics_that_it_may_describe(secured):
    node, operator = secured
    rules = ("consume", "group:g"), ("write", "group:missing"), ("read", "topic:orders")
    async with signed_in(node, await token_for(operator, "app", *rules)) as wire:
        for group in ("foreign", "missing"):
            assert await NewMember(wire, "a", group_id=group).beat() == DENIED
        named = NewMember(wire, "a", subscribed_topic_names=("orders", "other"))
        assert await named.beat() == Code.TOPIC_AUTHORIZATION_FAILED
        assert await operator.list_groups() == {}

        a = NewMember(wire, "a", subscribed_topic_names=(), subscribed_topic_regex="o.*")
        await until_owns(a, 1)
        # As a client does, it sends its subscription only once.
        a.fields |= {"subscribed_topic_names": None, "subscribed_topic_regex": None}
        other = Rule("app", "read", "topic:other")
        await operator.permissions.add(other)
        await until_owns(a, 2)
        await operator.permissions.remove(other)
        await until_owns(a, 1)
        await operator.permissions.remove(Rule("app", "consume", "group:g"))
        assert await a.beat() == DENIED
        assert await commit(wire, 0, 0, (a.epoch, "a"), version=9) == DENIED


async def test_describing_a_group_and_changing_its_settings_need_permissions(secured):
    node, operator = secured
    reads, topic = ("read", "group:g"), ("read", "topic:orders")
    async with signed_in(
        node, await token_for(operator, "app", ("consume", "group:g"), topic)
    ) as wire:
        await until_owns(NewMember(wire, "a"), 1)
        assert (await describe_new(wire)).group_state == "Stable"
        assert (await describe_new(wire, "foreign")).error_code == DENIED
        assert await settings_of(wire, "foreign") == DENIED
        assert await alter_settings(wire, {SESSION: "5000"}) == DENIED
    manages = ("manage", "group:*")
    async with signed_in(node, await token_for(operator, "tool", reads, manages)) as wire:
        group = await describe_new(wire)
        assert (group.error_code, group.members) == (Code.TOPIC_AUTHORIZATION_FAILED, ())
        assert await alter_settings(wire, {SESSION: "5000"}) == Code.NONE
        assert (await settings_of(wire))[SESSION][0] == "5000"
        assert await alter_settings(wire, {SESSION: "5000"}, "not-created") == DENIED


async def test_neither_a_member_nor_a_setting_creates_a_group_beyond_the_quota(secured):
    node, operator = secured
    token = await token_for(operator, "app", ("all", "group:*"), ("read", "topic:orders"))
    await operator.set_quota("principal:app", groups=1)
    async with signed_in(node, token) as wire:
        await until_owns(NewMember(wire, "a"), 1)
        assert await NewMember(wire, "a", group_id="more").beat() == Code.POLICY_VIOLATION
        assert await alter_settings(wire, {SESSION: "5000"}, "more") == Code.POLICY_VIOLATION


async def test_the_command_line_the_console_and_the_metrics_show_a_member(tmp_path):
    async with (
        node_with(tmp_path) as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 5)
        a = NewMember(wire, "a", instance_id="pod")
        await until_owns(a, 1)
        assert await commit(wire, 0, 2, (a.epoch, "a"), version=9) == Code.NONE
        command = [node.address], "group", "describe", "g"
        for shown in (
            await Api(node.http_address)("GET /groups/g"),
            await asyncio.to_thread(succeed_json, *command),
        ):
            [member], [partition] = shown["members"], shown["partitions"]
            assert (member["instance"], member["topics"]) == ("pod", ["orders"])
            assert member["client"].startswith("127.0.0.1:")
            assert (partition["member"], partition["lag"]) == (member["id"], 3)
        text = await asyncio.to_thread(succeed, *command)
        assert (text.count(str(member["id"])), text.count("pod")) == (2, 1)
        metrics = await scrape(node)
        assert metrics.by("group", "group_lag_records") == {"g": 3}
        assert metrics.by("group", "group_members") == {"g": 1}


@pytest.mark.slow
@pytest.mark.parametrize("successor", ["new", "native"])
async def test_a_restore_keeps_offsets_and_settings_but_no_member(tmp_path, successor):
    async with (
        node_with(tmp_path / "data") as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 3)
        await alter_settings(wire, {SESSION: "50000"})
        a = NewMember(wire, "a", instance_id="pod")
        await until_owns(a, 1)
        assert await commit(wire, 0, 2, (a.epoch, "a"), version=9) == Code.NONE
    await asyncio.to_thread(back_up_node, tmp_path / "data", tmp_path / "backup")
    await asyncio.to_thread(restore_node, [tmp_path / "backup"], tmp_path / "new")
    async with (
        node_with(tmp_path / "new") as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as a.wire,
    ):
        await client.group("g").describe()  # waits for the table's leader
        assert (await describe_new(a.wire)).group_state == "Empty"
        assert await commit(a.wire, 0, 3, (a.epoch, "a"), version=9) == Code.UNKNOWN_MEMBER_ID
        assert await a.beat() == Code.UNKNOWN_MEMBER_ID
        assert (await committed(a.wire))[0][0] == 2
        assert (await settings_of(a.wire))[SESSION][0] == "50000"
        if successor == "new":
            b = NewMember(a.wire, "b", instance_id="pod")
            assert (await b.beat(), b.partitions) == (Code.NONE, {0})
        else:
            async with client.consumer("orders", group="g", auto_commit_s=5) as native:
                assert [record.offset for record in await native.getmany(30)] == [2]
