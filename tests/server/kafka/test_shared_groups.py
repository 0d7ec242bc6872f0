"""Groups in the shared table: their ids, their move to a table of their own, and the expiry of
groups. In virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import InvalidArgument, NotFound, Unavailable, UnknownGroup, UnsafeChange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import table_limits
from quorumlog.protocol.names import QUEUE_TABLE, SHARED_GROUP, SHARED_GROUPS
from quorumlog.server.admin.topic_guard import TopicGuard
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.groups.stores import shared
from quorumlog.server.groups.stores.moving import Arrival
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.state import MetadataState
from support.coordinators import in_cluster
from support.group_members import fail_leader, send
from support.kafka_groups import (
    TABLE,
    become_member,
    commit,
    committed,
    delete,
    delete_offset,
    describe,
    find,
    heartbeat,
    join,
    leave,
    listed,
    wire_to,
)
from support.kafka_wire import schema

pytestmark = pytest.mark.long

IDS = ("$Default", "team/app", "billing:v2", " a b ", "заказы 🙂", "a*", "a%2A", "..", "x" * 32_767)
ELECTION_S = 5.0
EXPIRY_S = 60
LEASE_S = 70
"""The lease of Kafka's members outlives them by less than this."""


@pytest.fixture
def always_shared(monkeypatch):
    monkeypatch.setattr(limits, "MAX_OWN_TABLES", 0)


def run(test, size=1):
    """Run ``test(cluster, client, wire)`` with nine records in both partitions of ``orders``."""

    async def scenario(cluster, client):
        await client.create_topic("orders", 2)
        for partition in range(2):
            await send(client, "orders", [b"%d" % number for number in range(9)], partition)
        async with wire_to(cluster, cluster.nodes["n1"]) as wire:
            await test(cluster, client, wire)

    in_cluster(scenario, size)


def leader_of(cluster, table):
    return cluster.leader(cluster.metadata.partition(table, 0).group)


@asynccontextmanager
async def at_leader(cluster, table):
    await asyncio.sleep(ELECTION_S)
    async with wire_to(cluster, leader_of(cluster, table)) as wire:
        yield wire


def tables_of(cluster):
    return [topic.name for topic in cluster.metadata.topics() if topic.config.table]


def part_of(client, group):
    """The keys of a shared group."""
    port = client._groups.port(SHARED_GROUP + group)
    port.bind(client._routes.topic_id(SHARED_GROUPS))
    return AsyncTable(port, None)


# -- ids ---------------------------------------------------------------------------------------


def test_each_id_is_a_group_of_its_own_for_kafka_and_for_operators():
    async def test(cluster, client, wire):
        for offset, group in enumerate(IDS):
            assert (await find(wire, group)).error_code == Code.NONE
            member = await become_member(wire, group=group)
            assert await commit(wire, 0, offset, member, group=group) == Code.NONE
            assert await delete(wire, group) == Code.NON_EMPTY_GROUP
            assert await leave(wire, member, group) == Code.NONE
        assert await listed(wire) == dict.fromkeys(IDS, "Empty")
        assert await client.list_groups() == dict.fromkeys(IDS, "consumer")
        assert tables_of(cluster) == [SHARED_GROUPS]
        for offset, group in enumerate(IDS):
            assert (await describe(wire, group)).group_id == group
            info = await client.group(group).describe()
            assert (info.name, info.partitions[0].position) == (group, offset)
            await client.group(group).reset("orders", "latest", partitions=[1])
            assert await committed(wire, group=group) == {0: (offset, -1, ""), 1: (9, -1, "")}
            await client.group(group).delete()
            with pytest.raises(UnknownGroup):
                await client.group(group).describe()
            assert await delete(wire, group) == Code.GROUP_ID_NOT_FOUND
        assert [entry.key for entry in await client.table(SHARED_GROUPS).list()] == [
            keys.METADATA_INDEX
        ]

    run(test)


def test_the_empty_id_has_positions_but_no_members():
    async def test(cluster, client, wire):
        assert (await join(wire, "")).error_code == Code.INVALID_GROUP_ID
        assert await heartbeat(wire, (1, "m"), "") == Code.INVALID_GROUP_ID
        assert await commit(wire, 0, 3, group="") == Code.NONE
        assert await committed(wire, group="") == {0: (3, -1, "")}
        assert await delete_offset(wire, 0, "") == Code.INVALID_GROUP_ID
        assert await client.list_groups() == {"": "consumer"}
        assert await delete(wire, "") == Code.NONE

    run(test)


def test_one_request_can_name_several_groups():
    async def test(cluster, client, wire):
        await client.table("quorumlog-queue.jobs").put("reset", b"")
        await commit(wire, 0, 1)
        await commit(wire, 1, 2, group="a/b")
        names = ("g", "a/b", "missing", "jobs")
        codes = [Code.NONE] * 3 + [Code.INVALID_GROUP_ID]
        request = schema("find_coordinator", 4).FindCoordinatorRequest(coordinator_keys=names)
        found = (await wire.call(request)).coordinators
        assert [(it.key, it.error_code) for it in found] == list(zip(names, codes, strict=True))
        pb = schema("offset_fetch", 8)
        groups = tuple(pb.OffsetFetchRequestGroup(group_id=name, topics=None) for name in names)
        fetched = (await wire.call(pb.OffsetFetchRequest(groups=groups))).groups
        assert [group.error_code for group in fetched] == codes
        offsets = [
            [it.committed_offset for topic in group.topics for it in topic.partitions]
            for group in fetched
        ]
        assert offsets == [[1], [2], [], []]
        for types, expected in {(): 2, ("Classic",): 2, ("consumer", "share"): 0}.items():
            pb = schema("list_groups", 5)
            response = await wire.call(pb.ListGroupsRequest(states_filter=(), types_filter=types))
            assert [group.group_type for group in response.groups] == ["classic"] * expected

    run(test)


# -- many groups -------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [100, pytest.param(10_000, marks=pytest.mark.slow)])
def test_groups_that_commit_once_take_few_partitions_and_keep_their_positions(count, monkeypatch):
    if count < 1000:
        monkeypatch.setattr(limits, "MAX_OWN_TABLES", 3)
    names = [f"console-consumer-{number}" for number in range(count)]
    connections = 50

    async def test(cluster, client, wire):
        cluster.loop.end_s += 600
        # A walk over all groups takes about two turns for each, and no virtual time.
        cluster.loop.max_turns_at_once += 2 * count

        async def commit_some(first):
            async with wire_to(cluster, cluster.nodes["n1"]) as own:
                for number in range(first, count, connections):
                    assert await commit(own, 0, number % 9, group=names[number]) == Code.NONE

        await asyncio.gather(*map(commit_some, range(connections)))
        assert len(tables_of(cluster)) == limits.MAX_OWN_TABLES + 1
        await fail_leader(cluster, SHARED_GROUPS)
        async with at_leader(cluster, SHARED_GROUPS) as later:
            assert sorted(await listed(later)) == sorted(names) == list(await client.list_groups())
            for number in range(0, count, count // 50 + 1):
                assert await committed(later, group=names[number]) == {0: (number % 9, -1, "")}

    run(test)


def test_a_quota_follows_all_changes_and_a_new_group_reads_no_others(monkeypatch, always_shared):
    async def test(cluster, client, wire):
        async def creates(*groups, at=wire):
            codes = [await commit(at, 0, 1, group=group) for group in groups]
            assert set(codes) <= {Code.NONE, Code.POLICY_VIOLATION}
            return codes.count(Code.NONE)

        assert await creates("a1", "b1") == 2
        await client.set_quota("prefix:a", groups=3)
        assert await creates("a2") == 1
        with monkeypatch.context() as patch:
            patch.delattr(shared, "scopes_of")
            assert await creates("a3", "a4", "b2") == 2
            assert await delete(wire, "a1") == Code.NONE
            assert await creates("a4", "a5") == 1
        await client.set_quota("prefix:b", groups=3)
        assert await creates("b3", "b4") == 1
        await fail_leader(cluster, SHARED_GROUPS)
        async with at_leader(cluster, SHARED_GROUPS) as later:
            assert await creates("a5", "b4", at=later) == 0

    run(test)


def test_a_partition_without_a_leader_delays_the_check_of_other_positions_once(
    monkeypatch, always_shared
):
    find_offset = NodeTables.find_offset

    async def without_partition_0(tables, source, timestamp_ms):
        if source.partition == 0:
            await asyncio.sleep(ELECTION_S)
            raise Unavailable("no leader")
        return await find_offset(tables, source, timestamp_ms)

    async def test(cluster, client, wire):
        for number in range(20):
            assert await commit(wire, 0, 1, group=f"g{number}") == Code.NONE
        assert await commit(wire, 1, 99, group="ahead") == Code.NONE
        monkeypatch.setattr(NodeTables, "find_offset", without_partition_0)
        await fail_leader(cluster, SHARED_GROUPS)
        await asyncio.sleep(2 * ELECTION_S)
        async with at_leader(cluster, SHARED_GROUPS) as later:
            assert await committed(later, group="ahead") == {1: (9, -1, "")}

    run(test)


def test_a_full_table_refuses_new_groups_and_a_large_group_new_keys(monkeypatch, always_shared):
    async def test(cluster, client, wire):
        assert await commit(wire, 0, 1) == Code.NONE
        monkeypatch.setattr(shared, "ROOM_FOR_NEW_GROUPS", 1000 / table_limits.MAX_TABLE_BYTES)
        monkeypatch.setattr(shared, "MAX_GROUP_BYTES", 1000)
        assert await commit(wire, 0, 1, group="new") == Code.INVALID_COMMIT_OFFSET_SIZE
        assert await commit(wire, 1, 1) == Code.INVALID_COMMIT_OFFSET_SIZE
        assert await commit(wire, 0, 2) == Code.NONE

    run(test)


def test_the_part_of_a_group_gives_no_access_to_the_rest_of_the_table(always_shared):
    async def test(cluster, client, wire):
        await become_member(wire)
        await commit(wire, 0, 1, group="other")
        lease = (await part_of(client, "g").get(keys.KAFKA_MEMBERS)).lease
        other = part_of(client, "other")
        for attempt in (
            lambda: other.revoke(lease),
            lambda: other.put("key", b"", lease=lease),
            lambda: other.delete(keys.SHARED_ID),
            lambda: other.transaction().append("orders", b"x").commit(),
            lambda: other.watch().poll(0),
        ):
            with pytest.raises(InvalidArgument, match="shared table"):
                await attempt()
        with pytest.raises(UnsafeChange, match="many groups"):
            await client.delete_topic(SHARED_GROUPS)
        with pytest.raises(InvalidArgument, match="is a consumer group"):
            async with client.queue("orders", "other"):
                pass
        with pytest.raises(InvalidArgument, match="is a consumer group"):
            await client.create_topic("quorumlog-queue.other", config={"table": True})
        assert "orders.other.dead-letters" not in [it.name for it in cluster.metadata.topics()]

    run(test)


def test_a_group_and_a_queue_that_get_a_name_at_the_same_moment_both_work(
    either_store, monkeypatch
):
    async def test(cluster, client, wire):
        is_checked, has_group = asyncio.Event(), asyncio.Event()
        check = TopicGuard.check_creation

        async def check_and_wait(guard, name):
            await check(guard, name)
            if name == QUEUE_TABLE + "g":
                is_checked.set()
                await has_group.wait()

        async def first_job():
            async with client.queue("orders", "g", start="earliest") as queue:
                return await queue.get()

        monkeypatch.setattr(TopicGuard, "check_creation", check_and_wait)
        opening = asyncio.create_task(first_job())
        await is_checked.wait()
        assert await commit(wire, 0, 3) == Code.NONE
        has_group.set()
        assert await opening is not None

        assert (await find(wire)).error_code == Code.NONE
        assert await committed(wire) == {0: (3, -1, "")}
        member = await become_member(wire)
        assert await commit(wire, 0, 4, member) == Code.NONE
        assert await leave(wire, member) == Code.NONE
        assert await first_job() is not None
        if TABLE in tables_of(cluster):
            async with client.consumer("orders", group="g"):
                pass
        assert await client.list_groups() == {"g": (await client.group("g").describe()).kind}

        assert await delete(wire) == Code.NONE
        assert await client.list_groups() == {"g": "queue"}
        assert (await find(wire)).error_code == Code.INVALID_GROUP_ID
        assert (await join(wire)).error_code == Code.INVALID_GROUP_ID
        assert await commit(wire, 0, 5) == Code.INVALID_GROUP_ID
        with pytest.raises(InvalidArgument, match="is a queue"):
            async with client.consumer("orders", group="g"):
                pass

    run(test)


def test_a_member_continues_at_the_next_leader_which_checks_the_positions(always_shared):
    async def test(cluster, client, wire):
        assert await commit(wire, 0, 99, group="ahead") == Code.NONE
        async with at_leader(cluster, SHARED_GROUPS) as first:
            member = await become_member(first)
            assert await commit(first, 0, 4, member) == Code.NONE
        await fail_leader(cluster, SHARED_GROUPS)
        async with at_leader(cluster, SHARED_GROUPS) as second:
            assert await heartbeat(second, member) == Code.NONE
            assert await committed(second) == {0: (4, -1, "")}
            assert await committed(second, group="ahead") == {0: (9, -1, "")}

    run(test, size=3)


# -- moves -------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", [TABLE, SHARED_GROUPS])
@pytest.mark.parametrize("step", ["before the copy", "after the copy", "after the deletion"])
def test_a_move_survives_a_crash_without_a_rebalance(always_shared, monkeypatch, victim, step):
    async def test(cluster, client, wire):
        await commit(wire, 1, 2, metadata="of a tool")
        async with at_leader(cluster, SHARED_GROUPS) as first:
            member = await become_member(first)
            await commit(first, 0, 4, member, metadata="of a member")
        has_arrived, has_crashed = asyncio.Event(), asyncio.Event()
        create = Arrival.__init__

        def with_a_pause(arrival, *arguments):
            *others, ask = arguments

            async def pause_at(moment):
                if moment == step and not has_arrived.is_set():
                    has_arrived.set()
                    await has_crashed.wait()

            async def slowly(request):
                await pause_at("after the copy" if request.copied_end else "before the copy")
                response = await ask(request)
                if request.copied_end:
                    await pause_at("after the deletion")
                return response

            create(arrival, *others, slowly)

        monkeypatch.setattr(Arrival, "__init__", with_a_pause)
        await client.create_topic(TABLE, config={"table": True})
        await has_arrived.wait()
        await fail_leader(cluster, victim)
        has_crashed.set()
        async with at_leader(cluster, SHARED_GROUPS):
            with pytest.raises(NotFound, match="has moved"):
                await part_of(client, "g").get(keys.SHARED_ID)
        async with at_leader(cluster, TABLE) as second:
            assert await heartbeat(second, member) == Code.NONE
            assert await committed(second) == {0: (4, -1, "of a member"), 1: (2, -1, "of a tool")}
            await leave(second, member)
            await client.group("g").delete()
            await asyncio.sleep(1)
            assert await committed(second) == {}
        assert await client.list_groups() == {}

    async def with_known_table(cluster, client, wire):
        await client.table(SHARED_GROUPS)._port.open()
        await test(cluster, client, wire)

    run(with_known_table, size=3)


def test_a_leader_with_older_metadata_than_its_predecessor_serves_no_group(always_shared):
    async def test(cluster, client, wire):
        await commit(wire, 0, 1)
        node = cluster.nodes["n1"]
        server = node.broker.tables.table(SHARED_GROUPS, 0)
        shared.SharedGroups(server, node.metadata).group("g").check_exists()
        with pytest.raises(Unavailable):
            shared.SharedGroups(server, MetadataState()).group("g").check_exists()

    run(test)


# -- expiry ------------------------------------------------------------------------------------


def test_only_unused_consumer_groups_expire_and_only_if_the_cluster_is_set_so(either_store):
    async def test(cluster, client, wire):
        cluster.loop.end_s += 1000
        for group in ("idle", "committing", "pending", "left"):
            await commit(wire, 0, 1, group=group)
        await leave(wire, await become_member(wire, group="left"), "left")
        _, pending = await client.group("pending")._table()
        await pending.put(keys.KAFKA_PENDING + "1", b"")
        await client.table("quorumlog-queue.jobs").put("reset", b"")
        async with client.consumer("orders", group="former"):
            pass
        member = await become_member(wire)

        async def use_for(seconds):
            for _ in range(seconds // 10):
                assert await heartbeat(wire, member) == Code.NONE
                assert await commit(wire, 0, 2, group="committing") == Code.NONE
                await asyncio.sleep(10)
            return set(await client.list_groups())

        async with client.consumer("orders", group="native"):
            used = {"g", "native", "committing", "pending", "jobs"}
            unused = {"idle", "left", "former"}
            assert await use_for(LEASE_S) == used | unused
            with pytest.raises(InvalidArgument, match="must be 60 or more"):
                await client.alter_cluster(expire_groups_after_s=59)
            await client.alter_cluster(expire_groups_after_s=EXPIRY_S)
            assert await use_for(EXPIRY_S - 10) == used | unused
            assert await use_for(30) == used
        with pytest.raises(UnsafeChange, match="open transaction"):
            await client.group("pending").delete()
        assert await committed(wire, group="idle") == {}
        assert (
            await commit(wire, 0, 3, await become_member(wire, group="idle"), group="idle")
            == Code.NONE
        )

    run(test)


def test_the_time_of_an_unused_group_continues_after_a_restart(either_store):
    async def test(cluster, client, wire):
        cluster.loop.end_s += 1000
        await commit(wire, 0, 1)
        await client.alter_cluster(expire_groups_after_s=EXPIRY_S)
        await asyncio.sleep(EXPIRY_S - 15)
        await fail_leader(cluster, "orders")
        await asyncio.sleep(ELECTION_S)
        assert await client.list_groups() == {"g": "consumer"}
        await asyncio.sleep(30)
        assert await client.list_groups() == {}

    run(test)


def test_a_member_that_joins_during_the_deletion_begins_a_new_group():
    async def test(cluster, client, wire):
        cluster.loop.end_s += 1000
        await commit(wire, 0, 5)
        await client.alter_cluster(expire_groups_after_s=EXPIRY_S)
        log = cluster.nodes["n1"].broker.tables.table(TABLE, 0).replica.log
        await asyncio.sleep(EXPIRY_S)
        await cluster.until(lambda: log.is_sealed)
        async with client.consumer("orders", group="g", auto_commit_s=5) as consumer:
            record = await anext(consumer)
            assert record.offset == 0
            await consumer.commit()
        assert (await committed(wire))[record.partition] == (1, -1, "")

    run(test)
