"""The dead letters of a consumer group's `work` are listed, counted and redriven."""

import asyncio

import pytest

from quorumlog import InvalidArgument, Reject
from quorumlog.client.groups.letters import counting, redriving
from quorumlog.client.tables import ClusterTable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol.group_letters import Tally
from quorumlog.types import RecordData
from support.coordinators import on_nodes
from support.group_members import Reader, fail_leader, fill, in_process, letters, records_of, send
from support.group_work import figures, places, reject, run, working
from support.waiting import until


@on_nodes(1)
async def test_a_redriven_record_is_the_original_and_can_die_again(cluster, client):
    await fill(client, "in", 2)
    async with client.producer("in") as producer:
        await producer.send(b"v", key=b"k", headers={"h": b"1"}, partition=1, timestamp=5)
    [first], group = await run(client, reject), client.group("g")
    for handler in (reject, None):
        assert [each.record async for each in group.dead_letters("in")] == [first]
        assert await letters(client) == [(0, 1, "no")]
        assert await figures(client) == ({"in": 1}, 0)
        assert (await group.redrive("in"), await group.redrive("in")) == (1, 0)
        assert await figures(client) == ({"in": 0}, 1)
        [again] = await run(client, handler, dead="dead" if handler else None)
        assert (again, again.event_time_ms) == (first, 5)
    assert (await figures(client), await run(client)) == (({"in": 0}, 0), [])
    assert await records_of(client, "in") == [first]
    with pytest.raises(InvalidArgument, match="does not read"):
        await group.redrive("dead")


@on_nodes(1)
async def test_a_group_and_a_queue_make_the_same_dead_letter(cluster, client):
    async def handle(_):
        queue.stop()
        raise Reject("ä" * 500)

    await fill(client, "in", 1, 1)
    async with client.queue("in", "q") as queue:
        await queue.work(handle)
    await run(client, handle)
    await until(lambda: records_of(client, "in.q.dead-letters"))
    [of_queue] = [dict(each.headers) for each in await records_of(client, "in.q.dead-letters")]
    [of_group] = [dict(each.headers) for each in await records_of(client, "dead")]
    assert (of_queue.pop(headers.GROUP), of_group.pop(headers.GROUP)) == (b"q", b"g")
    del of_group[headers.COMMIT]
    assert of_queue == of_group


@on_nodes(1)
async def test_others_that_share_the_topic_keep_their_dead_letters(cluster, client):
    await fill(client, "dead", 3)
    await send(client, "dead", [b"no dead letter"])
    for topic in ("in", "other"):
        await fill(client, topic, 1)
        await send(client, topic, [RecordData(b"", b"%d" % each) for each in range(9)])
    async with client.consumer("in", follow=False) as consumer:
        await consumer.work(reject, dead_letter_topic="dead")
    for group in "gh":
        await run(client, reject, ["in", "other"], group)
    listed = [offset for offset, _, _ in await letters(client)]
    assert listed != sorted(listed) == list(range(9))
    assert await client.group("g").redrive("in", 5) == 5
    assert await figures(client) == ({"in": 4, "other": 9}, 5)
    assert await figures(client, "h") == ({"in": 9, "other": 9}, 0)
    assert await run(client, None, ["in", "other"], "h") == []
    got = await run(client, None, ["in", "other"])
    assert [(each.topic, each.offset) for each in got] == [("in", each) for each in listed[:5]]


@on_nodes(1)
async def test_the_topics_of_earlier_deployments_come_first(cluster, client):
    await fill(client, "in", 1)
    for dead in ("z", "deleted", "a"):
        await send(client, "in", [dead.encode()])
        await run(client, reject, dead=dead)
    await client.delete_topic("deleted")
    assert await figures(client) == ({"in": 2}, 0)
    assert await client.group("g").redrive("in") == 2
    assert [each.value for each in await run(client)] == [b"z", b"a"]


@on_nodes(1)
async def test_a_record_that_an_earlier_release_has_stored_twice_is_redriven_once(cluster, client):
    await fill(client, "in", 1, 3)
    await run(client, reject)
    copies = [
        RecordData(each.value, None, each.headers) for each in await records_of(client, "dead")
    ]
    await send(client, "dead", copies)
    assert len(await records_of(client, "dead")) == 6
    for offset in range(3):
        assert [each[0] for each in await letters(client)] == list(range(offset, 3))
        assert await figures(client) == ({"in": 3 - offset}, 0)
        assert await client.group("g").redrive("in", 1) == 1
        assert places(await run(client)) == [(0, offset)]
    assert (await letters(client), await figures(client)) == ([], ({"in": 0}, 0))


@on_nodes(1)
async def test_dead_letters_that_nobody_has_counted_are_counted_once(cluster, client, monkeypatch):
    monkeypatch.setattr(counting, "_MAX_UNCOUNTED", 2)
    await fill(client, "in", 1, 5)
    await run(client, reject)
    await client.group("g").delete()
    async with client.consumer("in", group="g", start="latest", follow=False) as consumer:
        await consumer.work(reject, dead_letter_topic="dead")
    assert await figures(client) == ({"in": 5}, 0)
    older = {**(await records_of(client, "dead"))[0].headers, headers.ORIGIN_OFFSET: b"9"}
    del older[headers.GROUP]
    await send(client, "dead", [RecordData(b"", None, older)])
    await asyncio.gather(run(client), run(client))
    assert await figures(client) == ({"in": 6}, 0)
    assert await client.group("g").redrive("in") == 6


@on_nodes(1)
async def test_dead_letters_that_are_trimmed_neither_count_nor_hold_up_a_redrive(cluster, client):
    await fill(client, "in", 1, 5)
    await run(client, reject)
    await client.delete_before("dead", 0, 1)
    assert await figures(client) == ({"in": 4}, 0)
    assert await client.group("g").redrive("in") == 4
    await client.delete_before("dead", 0, 3, force=True)
    assert places(await run(client)) == [(0, 3), (0, 4)]
    assert await figures(client) == ({"in": 0}, 0)


@on_nodes(1)
async def test_redrives_go_in_steps_share_the_work_and_have_a_limit(cluster, client, monkeypatch):
    monkeypatch.setattr(redriving, "_STEP_LETTERS", 7)
    monkeypatch.setattr(redriving, "_OFFSETS_PER_KEY", 2)
    await fill(client, "in", 12, 5)
    failed, group = await run(client, reject), client.group("g")
    with monkeypatch.context() as limited:
        limited.setattr(redriving, "MAX_REDRIVEN", 10)
        assert (await group.redrive("in"), await group.redrive("in")) == (10, 0)
    with monkeypatch.context() as limited:
        limited.setattr(redriving, "MAX_KEYS", 5)
        assert await group.redrive("in") == 0
    assert sum(await asyncio.gather(group.redrive("in"), group.redrive("in"))) == 50
    got = sorted(await run(client), key=lambda each: each.partition)
    assert [(each.partition, each.offset) for each in got] == places(failed)


@on_nodes(1)
async def test_a_redriven_record_waits_for_its_key_and_an_idle_member_asks_nothing(
    cluster, client, monkeypatch
):
    await fill(client, "in", 1)
    await send(client, "in", [RecordData(b"dead a", b"a"), RecordData(b"dead b", b"b")])
    await run(client, reject)
    await send(client, "in", [RecordData(b"slow a", b"a")])
    got, may_end, lists, real_list = [], asyncio.Event(), [], ClusterTable.list

    async def handle(record):
        if record.value == b"slow a":
            await may_end.wait()
        got.append(record.value)

    async with working(client, handle, concurrency=4):
        await asyncio.sleep(2)
        monkeypatch.setattr(ClusterTable, "list", lambda *call: lists.append(1) or real_list(*call))
        await asyncio.sleep(20)
        assert not lists
        await client.group("g").redrive("in")
        await asyncio.sleep(2)
        assert (got, await figures(client)) == ([b"dead b"], ({"in": 0}, 2))
        may_end.set()
        await until(lambda: got == [b"dead b", b"slow a", b"dead a"])


@on_nodes(3)
async def test_rebalances_stops_and_an_election_repeat_no_redriven_record(cluster, client):
    await fill(client, "in", 4, 30)
    failed, got = await run(client, reject), []

    async def handle(record):
        await asyncio.sleep(0.1)
        got.append(record)

    async with working(client, handle) as first:
        await client.group("g").redrive("in")
        await until(lambda: len(got) >= 5)
        async with working(client, handle) as second:
            await until(lambda: len(first.assignment) == len(second.assignment) == 2)
            await asyncio.sleep(1)
        await fail_leader(cluster, "dead")
        await asyncio.sleep(2)
    assert len(got) < len(failed)
    await run(client, handle)
    assert places(got) == places(failed)


@on_nodes(1)
async def test_a_transaction_commits_its_redriven_record(cluster, client):
    await fill(client, "in", 1, 4)
    await fill(client, "out", 1)
    await run(client, reject)
    await client.group("g").redrive("in")

    async def main(own):
        consumer = own.consumer("in", group="g", auto_commit_s=60, ttl_s=1)

        async def handle(record):
            async with consumer.transaction() as outputs:
                outputs.append("out", record.value)
            await asyncio.sleep(60 * record.offset)

        await consumer.work(handle)

    async with in_process(cluster, main):
        await asyncio.sleep(3)
    await asyncio.sleep(2)
    assert [each.value for each in await records_of(client, "out")] == [b"0", b"1"]
    assert places(await run(client)) == [(0, 2), (0, 3)]


@on_nodes(1)
async def test_a_redrive_waits_while_a_member_iterates_and_ends_with_its_topic(cluster, client):
    await fill(client, "in", 1, 2)
    await run(client, reject)
    async with Reader(client) as reader:
        await until(lambda: reader.count)
        await client.group("g").redrive("in")
        assert (await run(client), reader.seen) == ([], [])
        assert (await client.group("g").describe()).partitions[0].waiting == 2
    await client.group("g").drop_topic("in")
    assert await figures(client) == ({}, 0)
    assert places(await run(client)) == [(0, 0), (0, 1)]


@on_nodes(1)
async def test_a_bounded_run_delivers_the_redriven_records_of_an_empty_topic(cluster, client):
    await fill(client, "in", 1, 2)
    await run(client, reject)
    await client.delete_before("in", 0, 2)
    await client.group("g").redrive("in")
    assert places(await run(client)) == [(0, 0), (0, 1)]


@on_nodes(1)
async def test_a_redriven_record_that_ends_the_work_is_there_for_the_next_one(cluster, client):
    await fill(client, "in", 1, 3)
    await run(client, reject)
    await client.group("g").redrive("in")
    got = []

    async def handle(record):
        got.append(record.offset)
        if got == [0, 1]:
            raise KeyError

    async with client.consumer("in", group="g", follow=False) as consumer:
        with pytest.raises(KeyError):
            await consumer.work(handle)
        await consumer.work(handle)
    assert got == [0, 1, 1, 2]


@on_nodes(1)
async def test_a_tally_beyond_the_end_of_its_topic_hides_no_new_dead_letter(cluster, client):
    await fill(client, "in", 1, 1)
    await run(client, reject)
    table = client.table("quorumlog-group.g")
    [entry] = await table.list(keys.LETTERS)
    await table.put(entry.key, keys.encode(Tally(7, 9, 2, [])))
    await send(client, "in", [b""])
    await run(client, reject)
    assert (await letters(client), await figures(client)) == ([(1, 1, "no")], ({"in": 1}, 0))


STORED_KEYS = {
    "letter-topic/dead/%(dead)d/0": '{"first_ends":[0],"searched":[]}',
    "letters/in/dead/%(dead)d/0": '{"start":2,"end":4,"letters":1,"copies":[3]}',
    "redriven/in/%(in)d/0/0000000000000000009.000": (
        '{"topic":"dead","number":%(dead)d,"partition":0,"offsets":[1]}'
    ),
}
"""Later releases must read these. Do not change them."""


@on_nodes(1)
async def test_the_stored_keys_keep_their_meaning(cluster, client):
    await fill(client, "in", 1, 4)
    await run(client, reject)
    assert (await records_of(client, "dead"))[0].headers["quorumlog-group"] == b"g"
    numbers = {topic: cluster.metadata.partition(topic, 0).group for topic in ("in", "dead")}
    table = client.table("quorumlog-group.g")
    for entry in await table.list(keys.LETTER_TOPIC):
        await table.delete(entry.key)
    for key, value in STORED_KEYS.items():
        await table.put(key % numbers, (value % numbers).encode())
    assert (await letters(client), await figures(client)) == ([(2, 1, "no")], ({"in": 1}, 1))
    assert places(await run(client)) == [(0, 1)]
