"""Which member of a consumer group reads which partition."""

import asyncio

import pytest

from quorumlog import AssignmentLost, InvalidArgument, TopicRecreated, Unavailable, UnknownTopic
from quorumlog.client.groups import member
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.names import GROUP_TABLE
from sim.clock import SimClock
from support.coordinators import new_client, on_nodes
from support.group_members import Reader, fail_leader, fill, in_process, positions, send
from support.thorough import times
from support.waiting import until


@on_nodes(1)
async def test_only_the_partitions_that_move_are_revoked_and_no_record_is_repeated(cluster, client):
    await fill(client, "in", 6, 2)
    async with Reader(client) as a, Reader(client) as b:
        await until(lambda: (a.count, b.count, len(a.seen + b.seen)) == (3, 3, 12))
        a.events.clear()
        async with Reader(client) as c:
            await until(lambda: c.count == 2)
            kept = a.consumer.assignment
        await until(lambda: a.count == b.count == 3)
        assert [(kind, len(moved)) for kind, moved in a.events] == [("revoked", 1), ("assigned", 1)]
        assert set(kept) < set(a.consumer.assignment)
    assert len(a.seen + b.seen + c.seen) == 12


@on_nodes(1)
async def test_a_member_without_partitions_gets_some_later(cluster, client):
    await fill(client, "in", 1)
    async with Reader(client) as a, Reader(client) as b:
        await asyncio.sleep(2)
        assert (a.count, b.events) == (1, [])
        await client.alter_topic("in", partitions=2)
        await until(lambda: b.count == 1)


@on_nodes(1)
async def test_a_handler_of_an_hour_keeps_its_partition(cluster, client):
    cluster.loop.end_s += 3600
    await fill(client, "in", 2, 1)
    async with client.consumer("in", group="g", ttl_s=times(1, 10), auto_commit_s=5) as slow:
        await anext(slow)
        async with Reader(client) as other:
            await asyncio.sleep(times(10, 3600))
            assert other.events == []
            assert len(await slow.commit()) == 1
            await slow.getmany()
            await until(lambda: other.count == 1)


@on_nodes(1)
async def test_joining_without_a_cluster_fails_instead_of_hanging(cluster, client):
    await fill(client, "in", 1)
    consumer, queue = client.consumer("in", group="g"), client.queue("in", "q")
    cluster.crash(cluster.nodes["n1"])
    await asyncio.sleep(0.1)
    for opening in (consumer, queue):
        with pytest.raises(Unavailable):
            await opening.open()
    cluster.restart(cluster.nodes["n1"])
    async with consumer, queue:
        assert await client.list_groups() == {"g": "consumer", "q": "queue"}


@on_nodes(1)
async def test_members_get_only_partitions_of_their_own_topics(cluster, client):
    await fill(client, "in", 2, 1)
    await fill(client, "more", 2, 1)
    async with Reader(client, ["in", "more"]) as a:
        await until(lambda: len(a.seen) == 4)
        async with Reader(client, "more") as b:
            await until(lambda: b.count == 2)
            assert a.consumer.assignment == [("in", 0), ("in", 1)]


@on_nodes(1)
async def test_latest_applies_once_and_not_to_added_partitions(cluster, client):
    await fill(client, "in", 1, 3)
    async with Reader(client, start="latest") as first:
        pass
    await client.alter_topic("in", partitions=2)
    async with new_client(cluster, "producer") as other:
        await send(other, "in", [b""], 0)
        await send(other, "in", [b""], 1)
    async with Reader(client, start="latest") as second:
        await until(lambda: len(second.seen) == 2)
    assert sorted(first.seen + second.seen) == [("in", 0, 3), ("in", 1, 0)]


@on_nodes(1)
async def test_positions_do_not_apply_to_a_topic_that_was_created_again(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.consumer("in", group="g", auto_commit_s=5) as old:
        await old.next_batch()
        await old.commit()
        await client.delete_topic("in")
        assert await positions(client) == []
        await fill(client, "in", 2, 1)
        with pytest.raises((TopicRecreated, UnknownTopic)):
            await old.next_batch(10)
    async with Reader(client) as new:
        await until(lambda: len(new.seen) == 2)
    assert await positions(client) == [1, 1]


@on_nodes(1)
async def test_the_partitions_of_a_dead_member_move_within_its_time_to_live(cluster, client):
    await fill(client, "in", 2)
    async with Reader(client) as survivor:
        await until(lambda: survivor.count == 2)
        async with in_process(cluster, lambda own: Reader(own, ttl_s=2).start()):
            await until(lambda: survivor.count == 1)
            await asyncio.sleep(1)
        await until(lambda: survivor.count == 2, timeout_s=2.2)
        assert [kind for kind, _ in survivor.events] == ["assigned", "revoked", "assigned"]


@on_nodes(1)
async def test_a_paused_member_cannot_move_positions_and_joins_again(cluster, client):
    events = []

    async def read(own):
        options = {"auto_commit_s": None, "ttl_s": 1, "on_lost": events.append}
        consumer = own.consumer("in", group="g", **options)
        events.append((await anext(consumer)).offset)
        await asyncio.sleep(0.5)
        with pytest.raises(AssignmentLost):
            await consumer.commit()
        events.append((await anext(consumer)).offset)

    await fill(client, "in", 1, 3)
    async with in_process(cluster, read) as process:
        await until(lambda: events)
        process.pause()
        async with Reader(client) as other:
            await until(lambda: len(other.seen) == 3)
        cluster.loop.resume(process)
        await send(client, "in", [b""])
        await until(lambda: len(events) == 3)
    assert events == [0, [("in", 0)], 3]
    assert await positions(client) == [3]


@on_nodes(1)
async def test_a_member_returns_no_record_after_the_shortest_lease_has_ended(cluster, client):
    """The clock advances without the event loop, as when a handler blocks it."""
    lost, clock, blocked_s = [], SimClock(cluster.loop), 0.0
    clock.monotonic_s = lambda: cluster.loop.time() + blocked_s
    await fill(client, "in", 1, 3)
    async with (
        new_client(cluster, "member", clock=clock) as own,
        own.consumer("in", group="g", ttl_s=0.2, on_lost=lost.append, auto_commit_s=5) as consumer,
    ):
        await anext(consumer)
        lease = consumer._member._lease
        blocked_s += lease.remaining_s - 0.26 * lease.ttl_s - member._RENEWAL_S
        await anext(consumer)
        assert not lost
        blocked_s += lease.remaining_s
        await anext(consumer)
        assert lost


@on_nodes(3)
async def test_no_member_is_fenced_when_the_leader_of_its_group_fails(cluster, client):
    await fill(client, "in", 1, 1)
    async with Reader(client, auto_commit_s=0.1) as reader:
        await until(lambda: reader.seen)
        await fail_leader(cluster, "quorumlog-group.g")
        await send(client, "in", [b""])
        await asyncio.sleep(2)
        assert await positions(client) == [2]
        assert reader.events == [("assigned", [0])]


@on_nodes(1)
async def test_no_member_is_fenced_by_an_outage_that_its_lease_outlasts(cluster, client):
    await fill(client, "in", 1)
    async with new_client(cluster, "member", timeout_s=1) as own, Reader(own, ttl_s=60) as reader:
        await until(lambda: reader.count)
        cluster.crash(cluster.nodes["n1"])
        cluster.restart(cluster.nodes["n1"], 8)
        await asyncio.sleep(9)
        await send(client, "in", [b""])
        await until(lambda: reader.seen)
        assert reader.events == [("assigned", [0])]


@on_nodes(1)
async def test_partitions_wait_for_a_static_member_until_its_time_is_over(cluster, client):
    await fill(client, "in", 2)
    async with Reader(client) as other:
        async with Reader(client, instance="a", rejoin_s=3) as first:
            await until(lambda: first.count == other.count == 1)
            own = first.consumer.assignment
        other.events.clear()
        await asyncio.sleep(2)
        async with Reader(client, instance="a", rejoin_s=3) as second:
            await asyncio.sleep(4)
            assert (second.consumer.assignment, other.events) == (own, [])
        await asyncio.sleep(2.9)
        assert other.count == 1
        await until(lambda: other.count == 2, timeout_s=1)


@on_nodes(1)
async def test_a_second_member_with_the_same_name_waits_until_the_first_has_died(cluster, client):
    readers = []

    async def read(own):
        readers.append(await Reader(own, instance="a", ttl_s=1).start())

    await fill(client, "in", 2)
    async with in_process(cluster, read) as process:
        await until(lambda: readers and readers[0].count == 2)
        async with Reader(client, instance="a") as second:
            await asyncio.sleep(2)
            assert second.events == []
            process.kill()
            await until(lambda: second.count == 2, timeout_s=1.5)


async def replayed(member):
    await member.seek_to_beginning()
    return sorted([(each.partition, each.offset) async for each in member])


@pytest.mark.parametrize(("partitions", "instance"), [(2, None), (1, "a")])
@on_nodes(1)
async def test_a_replay_waits_for_the_partitions_of_a_killed_member(
    cluster, client, partitions, instance
):
    async def read(own):
        await Reader(own, instance=instance, ttl_s=3, auto_commit_s=0.1).start()

    await fill(client, "in", partitions, 1)
    async with in_process(cluster, read) as process:
        await asyncio.sleep(2)
        assert await positions(client) == [1] * partitions
        process.kill()
        async with client.consumer(
            "in", group="g", instance=instance, follow=False, auto_commit_s=5
        ) as member:
            assert await replayed(member) == [(each, 0) for each in range(partitions)]


@on_nodes(1)
async def test_a_replay_waits_for_its_share_of_the_partitions_of_a_running_member(cluster, client):
    await fill(client, "in", 4, 1)
    async with Reader(client) as other:
        await until(lambda: len(other.seen) == 4)
        async with client.consumer("in", group="g", auto_commit_s=5) as member:
            await member.seek_to_beginning()
            assert len(member.assignment) == 2
            assert [(await anext(member)).offset for _ in range(2)] == [0, 0]


@pytest.mark.parametrize("partitions", [1, 2])
@on_nodes(1)
async def test_a_replay_without_any_partition_is_refused(cluster, client, partitions):
    """The other member needs the only partition, or keeps both while it handles a record."""
    await fill(client, "in", partitions, 1)
    async with client.consumer("in", group="g", auto_commit_s=5) as other:
        for _ in range(partitions):
            await anext(other)
        async with client.consumer("in", group="g") as member:
            with pytest.raises(InvalidArgument, match=r"other members have.*on_assigned"):
                await member.seek_to_beginning()


@on_nodes(1)
async def test_a_member_that_joins_later_with_an_older_lease_does_not_take_a_seat(cluster, client):
    await fill(client, "in", 2)
    table = client.table(GROUP_TABLE + "g")
    async with table.lease(10) as lease, Reader(client, instance="a") as first:
        await until(lambda: first.count == 2)
        owners = list(await table.list(keys.SEAT))
        late = keys.encode(keys.Member("@a", ["in"], "host:1", 1000))
        await table.put(f"{keys.MEMBER}{lease.id}", late, lease=lease)
        await asyncio.sleep(2)
        assert list(await table.list(keys.SEAT)) == owners


@on_nodes(1)
async def test_a_partition_moves_after_a_slow_callback_has_committed(cluster, client):
    async def finish(partitions):
        await asyncio.sleep(3)
        await a.consumer.commit()

    await fill(client, "in", 2, 2)
    async with Reader(client, auto_commit_s=None, ttl_s=1, on_revoked=finish) as a:
        await until(lambda: len(a.seen) == 4)
        async with Reader(client) as b:
            await asyncio.sleep(2.9)
            assert b.count == 0
            await until(lambda: b.count == 1)
            await asyncio.sleep(0.2)
            assert b.seen == []


@on_nodes(1)
async def test_a_callback_that_raises_or_is_cancelled_is_called_again(cluster, client):
    async def assigned(partitions):
        calls.append(partitions)
        if len(calls) == 1:
            raise TimeoutError("of the callback")
        await asyncio.sleep(1)

    calls = []
    await fill(client, "in", 1, 1)
    async with client.consumer("in", group="g", on_assigned=assigned, auto_commit_s=5) as consumer:
        with pytest.raises(TimeoutError, match="of the callback"):
            await consumer.getmany(5)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(consumer), 0.5)
        assert (await anext(consumer)).offset == 0
    assert calls == [[("in", 0)]] * 3


@on_nodes(1)
async def test_a_member_that_does_not_iterate_yet_holds_up_no_other(cluster, client):
    await fill(client, "in", 2)
    async with client.consumer("in", group="g"):
        await asyncio.sleep(0.5)
        async with Reader(client) as other:
            await until(lambda: other.count == 1)


def test_a_group_has_more_partitions_than_fit_into_one_write(monkeypatch):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", count, 1)
        async with Reader(client) as a:
            await until(lambda: len(a.seen) == count)
            async with Reader(client) as b:
                await until(lambda: b.count == count // 2)
        assert (await positions(client), b.seen) == ([1] * count, [])
        await client.group("g").reset("in", "earliest")
        assert await positions(client) == [0] * count

    count = times(8, 1024)
    for module in ("member", "joining", "admin"):
        size = times(1, member.PARTITIONS_PER_WRITE)
        monkeypatch.setattr(f"quorumlog.client.groups.{module}.PARTITIONS_PER_WRITE", size)
    test()


@on_nodes(1)
async def test_wrong_arguments_are_refused_and_create_nothing(cluster, client):
    for wrong in (
        {"group": "a/b"},
        {"group": "x" * 101},
        {"topic": []},
        {"topic": [1]},
        {"start": "first"},
        {"auto_commit_s": 0},
        {"auto_commit_s": "1"},
        {"ttl_s": 0},
        {"ttl_s": float("nan")},
        {"instance": ""},
        {"instance": "a", "rejoin_s": -1},
        {"on_lost": 1},
        {"codec": "json"},
    ):
        with pytest.raises(InvalidArgument):
            client.consumer(**{"topic": "t", "group": "g"} | wrong)
    with pytest.raises(InvalidArgument, match="omit"):
        client.consumer("t", group="g", checkpoint="c")
    for opening in (client.consumer("missing", group="g"), client.queue("missing", "g")):
        with pytest.raises(UnknownTopic):
            await opening.open()
    assert await client.list_groups() == {}
