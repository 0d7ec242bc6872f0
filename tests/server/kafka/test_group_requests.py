"""Single requests about groups, to a node in this process."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog import AsyncClient, Node, NodeConfig
from quorumlog.errors import UnsafeChange
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.groups.coordinator import Coordinator
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.node.metrics import problems
from support.kafka_groups import (
    ORDERS,
    become_member,
    commit,
    committed,
    delete,
    delete_offset,
    describe,
    fetch,
    find,
    heartbeat,
    join,
    leave,
    listed,
)
from support.kafka_wire import Wire, batch_of, connected, schema
from support.permissions import token_for, token_settings, turn_on
from support.waiting import until

pytestmark = pytest.mark.usefixtures("either_store")

READ, DELETE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE = 3, 6, 8, 10, 12
CREATE, ALTER, CLUSTER_ACTION, ALTER_CONFIGS = 5, 7, 9, 11
"""Kafka's numbers of operations."""


def node_with(directory, **settings):
    ports = dict.fromkeys(("listen", "gossip", "kafka"), "127.0.0.1:0")
    return Node(NodeConfig(data_dir=directory / "data", disk_reserve_bytes=0, **ports, **settings))


@pytest.fixture
async def node(tmp_path):
    async with node_with(tmp_path) as node:
        yield node


@pytest.fixture
async def client(node):
    async with AsyncClient(node.address) as client:
        await client.create_topic("orders", 2)
        await client.offsets("orders")
        yield client


@pytest.fixture
async def wire(node, client):
    async with connected(node.kafka_address) as wire:
        yield wire


async def fill(wire):
    for partition in range(2):
        await wire.produce("orders", batch_of(*[b"x"] * 9), partition=partition)


async def test_looking_at_a_group_does_not_create_it(wire, client):
    assert (await find(wire)).error_code == Code.NONE
    assert await committed(wire, 0, 9) == {0: (-1, -1, ""), 9: (-1, -1, "")}
    assert (await describe(wire)).group_state == "Dead"
    assert await commit(wire, 0, 1, (1, "gone")) == Code.UNKNOWN_MEMBER_ID
    assert await commit(wire, 9, 1) == Code.UNKNOWN_TOPIC_OR_PARTITION
    assert (await join(wire, member_id="gone")).error_code == Code.UNKNOWN_MEMBER_ID
    assert await delete(wire) == await delete_offset(wire, 0) == Code.GROUP_ID_NOT_FOUND
    assert await client.list_groups() == {}


async def test_queues_are_refused(wire, client):
    await client.table("quorumlog-queue.jobs").put("reset", b"")
    assert (await find(wire, "jobs")).error_code == Code.INVALID_GROUP_ID
    assert (await join(wire, "jobs")).error_code == Code.INVALID_GROUP_ID


async def test_metadata_and_epoch_last_until_the_position_changes(wire, client):
    await fill(wire)
    assert await commit(wire, 0, 5, metadata="x" * 4097) == Code.OFFSET_METADATA_TOO_LARGE
    assert await commit(wire, 0, 5, metadata="é", epoch=3) == Code.NONE
    assert await committed(wire) == {0: (5, 3, "é")}
    await client.group("g").reset("orders", "earliest", partitions=[0])
    assert await committed(wire) == {0: (0, -1, "")}


@pytest.mark.long
async def test_a_commit_in_a_later_partition_alone_counts_for_native_members(wire, client):
    await wire.produce("orders", batch_of(b"a", b"b", b"c"), partition=1)
    assert await commit(wire, 1, 2) == Code.NONE
    assert await committed(wire, 0, 1) == {0: (-1, -1, ""), 1: (2, -1, "")}
    assert [each.lag for each in (await client.group("g").describe()).partitions] == [0, 1]
    async with client.consumer("orders", group="g", auto_commit_s=5) as consumer:
        assert (await anext(consumer)).value == b"c"


async def test_positions_do_not_apply_to_a_topic_that_was_created_again(wire, client):
    await fill(wire)
    await commit(wire, 0, 5)
    await client.delete_topic("orders")
    assert await committed(wire, 0) == {0: (-1, -1, "")}
    await client.create_topic("orders")
    assert await committed(wire, 0) == {0: (-1, -1, "")}
    assert await committed(wire) == {}


@pytest.mark.long
async def test_deleted_offsets_leave_the_others(wire, client):
    await fill(wire)
    await commit(wire, 0, 5)
    await commit(wire, 1, 6)
    assert await delete_offset(wire, 0) == Code.NONE
    assert await committed(wire) == {1: (6, -1, "")}
    assert [each.position for each in (await client.group("g").describe()).partitions] == [0, 6]
    assert await delete_offset(wire, 1) == Code.NONE
    assert (await client.group("g").describe()).partitions == ()


@pytest.mark.long
async def test_only_members_change_a_group_that_has_members(wire, client):
    member = await become_member(wire)
    assert await commit(wire, 0, 0, member) == Code.NONE
    assert await commit(wire, 0, 1, (member[0] - 1, member[1])) == Code.ILLEGAL_GENERATION
    assert await commit(wire, 0, 1) == Code.UNKNOWN_MEMBER_ID
    assert await delete_offset(wire, 0) == Code.GROUP_SUBSCRIBED_TO_TOPIC
    assert await delete(wire) == Code.NON_EMPTY_GROUP
    with pytest.raises(UnsafeChange, match="has members"):
        await client.group("g").reset("orders", "earliest")
    [shown] = (await client.group("g").describe()).members
    assert (shown.client, shown.topics) == ("127.0.0.1:test", ("orders",))
    assert [each.member_metadata for each in (await describe(wire)).members] == [ORDERS]
    assert await listed(wire) == {"g": "Stable"}
    assert await leave(wire, member) == Code.NONE
    assert await listed(wire) == {"g": "Empty"}
    assert await delete(wire) == Code.NONE
    assert await commit(wire, 0, 1, member) == Code.UNKNOWN_MEMBER_ID
    assert await listed(wire) == {}
    assert await commit(wire, 0, 0, await become_member(wire)) == Code.NONE


async def test_the_table_refuses_the_commit_of_a_generation_that_it_has_replaced(wire, client):
    member = await become_member(wire)
    await client.table("quorumlog-group.g").put("kafka/generation", b"9")
    assert await commit(wire, 0, 1, member) == Code.ILLEGAL_GENERATION
    assert await committed(wire) == {}


async def test_only_a_committed_offset_is_out_of_range(wire, client, monkeypatch):
    """The first commit of a group also stores a placeholder for partition 0."""

    async def found():
        status = await client.cluster_status()
        groups = [each.group for each in status.problems if each.name == "GroupOutOfRange"]
        return groups, (await client.group("g").describe()).partitions[0].deleted

    monkeypatch.setattr(problems, "RECENT_S", 0)
    monkeypatch.setattr(problems, "ASKED_REST_FACTOR", 0)
    await wire.produce("orders", batch_of(b"a", b"b", b"c"))
    assert await commit(wire, 1, 0) == Code.NONE
    await client.delete_before("orders", 0, 3)
    assert await found() == ([], 0)
    assert await commit(wire, 0, 1) == Code.NONE

    async def is_reported():
        return await found() == (["g"], 2)

    await until(is_reported)


async def test_members_are_forgotten_when_their_lease_ends(wire, client):
    member = await become_member(wire)
    [table] = [topic.name for topic in await client.list_topics() if topic.config.table]
    [lease] = {entry.lease for entry in await client.table(table).list() if entry.lease}
    await client.table(table).revoke(lease)
    assert await commit(wire, 0, 1, member) == Code.UNKNOWN_MEMBER_ID
    assert (await become_member(wire))[0] > member[0]


async def test_a_native_member_waits_for_kafkas_members_and_then_keeps_them_out(wire, client):
    await wire.produce("orders", batch_of(b"a", b"b"))
    member = await become_member(wire)
    async with client.consumer("orders", group="g", auto_commit_s=5) as consumer:
        assert await commit(wire, 0, 1, member) == Code.NONE
        await leave(wire, member)
        assert (await anext(consumer)).value == b"b"
        assert (await join(wire)).error_code == Code.INCONSISTENT_GROUP_PROTOCOL
        assert await commit(wire, 0, 0) == Code.UNKNOWN_MEMBER_ID
        assert len((await describe(wire)).members) == 1


@asynccontextmanager
async def abandoned(node, monkeypatch, send):
    """librdkafka sends a request that waits for the group's table, and closes its connection
    because it has heard of another coordinator. The request continues after the block."""
    find, has_arrived, may_continue = Coordinator.find, asyncio.Future(), asyncio.Event()

    async def slowly(coordinator, table):
        if not has_arrived.done():
            has_arrived.set_result(asyncio.current_task())
            await may_continue.wait()
        return await find(coordinator, table)

    monkeypatch.setattr(Coordinator, "find", slowly)
    async with connected(node.kafka_address) as wire:
        sending = asyncio.create_task(send(wire))
        session = await has_arrived
        sending.cancel()
    yield
    may_continue.set()
    await asyncio.wait([session])


@pytest.mark.parametrize("instance", [None, "one"])
async def test_an_abandoned_join_does_not_disturb_the_next_one(node, wire, monkeypatch, instance):
    async with abandoned(node, monkeypatch, lambda first: join(first, instance=instance)):
        member = await become_member(wire, instance)
    group = await describe(wire)
    assert (group.group_state, [it.member_id for it in group.members]) == ("Stable", [member[1]])


async def test_an_abandoned_commit_does_not_replace_the_next_one(node, wire, monkeypatch):
    async with abandoned(node, monkeypatch, lambda first: commit(first, 0, 1)):
        assert await commit(wire, 0, 2) == Code.NONE
    assert await committed(wire) == {0: (2, -1, "")}


async def test_an_abandoned_commit_of_a_member_does_not_replace_its_next_one(
    node, wire, monkeypatch
):
    member = await become_member(wire)
    async with abandoned(node, monkeypatch, lambda first: commit(first, 0, 1, member)):
        assert await commit(wire, 0, 2, member) == Code.NONE
    assert await committed(wire) == {0: (2, -1, "")}


async def test_a_commit_that_arrives_late_on_an_open_connection_replaces_a_later_one(node, wire):
    """So does Kafka. The network may deliver a request long after its client has given it up."""
    member = await become_member(wire)
    async with connected(node.kafka_address) as slow:
        in_network = asyncio.Queue()
        late = asyncio.create_task(commit(Wire(in_network.put_nowait, slow.reader), 0, 1, member))
        frame = await in_network.get()
        assert await commit(wire, 0, 2, member) == Code.NONE
        slow.write(frame)
        assert await late == Code.NONE
    assert await committed(wire) == {0: (1, -1, "")}


async def test_a_commit_without_a_generation_may_name_a_member_that_has_left(wire):
    member = await become_member(wire)
    assert await commit(wire, 0, 1, (-1, member[1])) == Code.ILLEGAL_GENERATION
    await leave(wire, member)
    assert await commit(wire, 0, 1, (-1, member[1])) == Code.NONE


async def test_each_member_that_leaves_a_missing_group_gets_its_own_error(wire):
    pb = schema("leave_group", 3)
    members = (pb.MemberIdentity(member_id="gone", group_instance_id=None),)
    response = await wire.call(pb.LeaveGroupRequest(group_id="g", members=members))
    assert response.error_code == Code.NONE
    assert [each.error_code for each in response.members] == [Code.UNKNOWN_MEMBER_ID]
    assert await leave(wire, (1, "gone")) == Code.UNKNOWN_MEMBER_ID


@pytest.mark.long
async def test_a_request_for_too_many_groups_gets_an_error_for_each(wire, monkeypatch):
    monkeypatch.setattr(limits, "MAX_NAMED_GROUPS", 3)
    names = tuple("abcd")
    described = await wire.call(schema("describe_groups", 2).DescribeGroupsRequest(groups=names))
    deleted = await wire.call(schema("delete_groups", 2).DeleteGroupsRequest(groups_names=names))
    for results in (described.groups, deleted.results):
        assert [each.error_code for each in results] == [Code.INVALID_REQUEST] * len(names)


@pytest.mark.long
@pytest.mark.parametrize("version", [5, 8, 9])
async def test_a_static_leader_that_restarts_is_told_what_its_version_understands(
    tmp_path, version
):
    async with node_with(tmp_path) as node, connected(node.kafka_address) as wire:
        generation, former_id = await become_member(wire, "one")
    # The next coordinator has only what the table has.
    async with node_with(tmp_path) as node, connected(node.kafka_address) as wire:

        async def is_loaded():
            return await listed(wire) == {"g": "Stable"}

        await until(is_loaded)
        joined = await join(wire, instance="one", version=version)
    assert (joined.error_code, joined.generation_id) == (Code.NONE, generation)
    if version < 9:
        assert (joined.leader, joined.members) == (former_id, ())
    else:
        assert (joined.leader, joined.skip_assignment) == (joined.member_id, True)
        assert [each.metadata for each in joined.members] == [ORDERS]


@pytest.mark.long
async def test_a_member_continues_after_a_restart_of_the_node(tmp_path):
    async with node_with(tmp_path) as node, connected(node.kafka_address) as wire:
        async with AsyncClient(node.address) as client:
            await client.create_topic("orders")
        member = await become_member(wire)
    async with node_with(tmp_path) as node, connected(node.kafka_address) as wire:

        async def commits():
            code = await commit(wire, 0, 0, member)
            assert code in (Code.NONE, Code.NOT_COORDINATOR, Code.NOT_LEADER_OR_FOLLOWER)
            return code == Code.NONE

        await until(commits)


async def authorized_operations(wire):
    pb = schema("describe_groups", 3)
    request = pb.DescribeGroupsRequest(groups=("g",), include_authorized_operations=True)
    on_group = (await wire.call(request)).groups[0].authorized_operations
    pb = schema("describe_cluster", 0)
    request = pb.DescribeClusterRequest(include_cluster_authorized_operations=True)
    on_cluster = (await wire.call(request)).cluster_authorized_operations
    found = {"group": on_group, "cluster": on_cluster}
    return {name: {bit for bit in range(32) if bits >> bit & 1} for name, bits in found.items()}


async def test_without_permissions_all_operations_that_exist_are_authorized(wire):
    assert await authorized_operations(wire) == {
        "group": {READ, DELETE, DESCRIBE},
        "cluster": {
            CREATE,
            ALTER,
            DESCRIBE,
            CLUSTER_ACTION,
            DESCRIBE_CONFIGS,
            ALTER_CONFIGS,
            IDEMPOTENT_WRITE,
        },
    }


async def test_the_rules_of_a_native_consumer_apply(tmp_path):
    async with node_with(tmp_path, **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            await first.create_topic("orders")
            await first.create_topic("other")
            token = await turn_on(first)
        async with AsyncClient(node.address, token=token) as operator:
            reads, writes = ("read", "topic:orders"), ("write", "group:g")
            in_group = ("read", "group:g"), writes, ("create", "group:g")
            tokens = [
                await token_for(operator, "writer", reads, writes),
                await token_for(operator, "app", reads, *in_group),
                await token_for(operator, "stranger", reads),
            ]
        denied, address = Code.GROUP_AUTHORIZATION_FAILED, node.kafka_address
        async with connected(address) as writer, connected(address) as app:
            await writer.authenticate(f"\0\0{tokens[0]}")
            assert (await join(writer)).error_code == await commit(writer, 0, 0) == denied
            await app.authenticate(f"\0\0{tokens[1]}")
            assert (await find(app)).error_code == Code.NONE
            member = await become_member(app)
            assert await commit(app, 0, 0, member) == Code.NONE
            assert await commit(app, 0, 0, member, "other") == Code.TOPIC_AUTHORIZATION_FAILED
            assert await committed(app) == {0: (0, -1, "")}
            assert await listed(app) == {"g": "Stable"}
            assert await delete(app) == denied
            assert await authorized_operations(app) == {"group": {READ, DESCRIBE}, "cluster": set()}
        async with connected(address) as stranger:
            await stranger.authenticate(f"\0\0{tokens[2]}")
            for ask in (find, join, fetch, describe):
                assert (await ask(stranger)).error_code == denied
            assert await commit(stranger, 0, 0, member) == await leave(stranger, member) == denied
            assert await delete_offset(stranger, 0) == denied
            assert await listed(stranger) == {}


def assignment_of(*partitions):
    return ORDERS + b"".join(each.to_bytes(4) for each in (len(partitions), *partitions))


@pytest.mark.parametrize(
    ("second", "owner"),
    [(assignment_of(0), "ben"), (assignment_of(0)[:-1], None), (b"\xff" * 40, None)],
    ids=["valid", "truncated", "garbage"],
)
async def test_the_native_description_names_the_member_of_each_partition(
    node, client, wire, second, owner
):
    async def instances():
        group = await client.group("g").describe()
        by_id = {member.id: member.instance for member in group.members}
        return [by_id.get(each.member) for each in group.partitions]

    assert await commit(wire, 0, 0) == await commit(wire, 1, 0) == Code.NONE
    member = await become_member(wire, "anna")
    async with connected(node.kafka_address) as other:
        joining = asyncio.create_task(join(other, instance="ben"))
        while await heartbeat(wire, member) == Code.NONE:
            await asyncio.sleep(0.01)
        anna, ben = await join(wire, instance="anna", member_id=member[1]), await joining
        assert await instances() == [None, None]
        pb = schema("sync_group", 3)
        assignments = (
            pb.SyncGroupRequestAssignment(member_id=anna.member_id, assignment=assignment_of(1)),
            pb.SyncGroupRequestAssignment(member_id=ben.member_id, assignment=second),
        )
        request = pb.SyncGroupRequest(
            group_id="g",
            group_instance_id=None,
            generation_id=anna.generation_id,
            member_id=anna.member_id,
            assignments=assignments,
        )
        assert (await wire.call(request)).error_code == Code.NONE
        assert await instances() == [owner, "anna"]
