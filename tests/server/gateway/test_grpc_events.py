"""``EventService`` and Python see the same events."""

from uuid import uuid4

import grpc
import pytest

from quorumlog.eventstore import NewEvent
from quorumlog.log.key_index.key_reads import AsyncKeyReads
from quorumlog.server.broker.response_memory import Hold
from support.group_members import send
from support.plain_calls import reason_of
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]


def event(**fields):
    return {"id": str(uuid4()), "type": "moved", "data": b"1", **fields}


async def test_both_sides_read_the_events_of_the_other(client, topic, calls):
    store = client.event_store(topic)
    shared = {"metadata": {"by": "é"}, "correlation_id": "c", "causation_id": "d"}
    await store.append("a", NewEvent(1, "moved", timestamp=10**12, **shared))
    sent = event(event_time_ms=10**12, **shared)
    await calls("AppendEvents", topic=topic, stream="a", events=[sent], expected_version=0)
    page = await calls("ReadStream", topic=topic, stream="a")
    assert (page.version, page.has_more, page.events[1].id) == (1, False, sent["id"])
    for ours, theirs in zip(await store.load("a"), page.events, strict=True):
        assert (ours.data, theirs.data, str(ours.id)) == (1, b"1", theirs.id)
        assert (ours.version, ours.position) == (theirs.version, theirs.position)
        for name in (*shared, "type", "event_time_ms"):
            assert getattr(ours, name) == getattr(theirs, name) == sent[name]


async def test_a_retry_succeeds_and_a_rival_fails(calls):
    first = {"topic": "created", "stream": "a", "expected_version": -1, "events": [event()]}
    assert not (await calls("AppendEvents", **first)).is_duplicate
    assert (await calls("AppendEvents", **first)).is_duplicate
    rival = calls("AppendEvents", **first | {"events": [event()]})
    assert await reason_of(rival) == "WRONG_EXPECTED_VERSION"


async def test_an_event_that_python_could_not_read_is_refused(topic, calls):
    for wrong in (
        event(id=""),
        event(type=""),
        event(data=b"{"),
        event(subject="ann"),
        event(event_time_ms=10**17),
    ):
        call = calls("AppendEvents", topic=topic, stream="a", events=[event(), wrong])
        assert await reason_of(call) == "INVALID_ARGUMENT"
    assert (await calls("ReadStream", topic=topic, stream="a")).version == -1


async def test_a_long_stream_comes_in_pages(client, topic, calls):
    store = client.event_store(topic)
    await store.append("a", *(NewEvent(number, "moved") for number in range(1001)))
    for start, expected in {
        0: (1000, 999, True),
        1000: (1, 1000, False),
        5000: (0, 1000, False),
    }.items():
        page = await calls("ReadStream", topic=topic, stream="a", from_version=start)
        assert (len(page.events), page.version, page.has_more) == expected
    cursors = [each.next_position async for each in calls("ReadEvents", topic=topic)]
    assert cursors == [0, 1000, 1001]
    await store.delete("a")
    page = await calls("ReadStream", topic=topic, stream="a")
    assert (len(page.events), page.version) == (0, -1)


async def test_a_page_that_a_truncation_overtakes_is_read_again(client, topic, calls, monkeypatch):
    async def read_and_truncate(reads, cursor):
        monkeypatch.undo()
        records = await reads.next_records(cursor)
        await store.truncate("a", 298)
        return records

    store = client.event_store(topic)
    await store.append("a", *(NewEvent(number, "moved") for number in range(300)))
    monkeypatch.setattr(AsyncKeyReads, "next_records", read_and_truncate)
    page = await calls("ReadStream", topic=topic, stream="a")
    assert ([each.version for each in page.events], page.version) == ([298, 299], 299)


@pytest.mark.parametrize("chosen", [{"stream": "a"}, {"prefix": "a"}, {"types": ["a"]}])
async def test_a_subscription_resumes_from_its_first_response(client, topic, calls, chosen):
    async def append():
        await client.event_store(topic).append_batch([(each, NewEvent(0, each)) for each in "ba"])

    async def next_positions():
        while not (events := (await call.read()).events):
            pass
        return [each.position for each in events]

    await append()
    call = calls("ReadEvents", topic=topic, latest=True, follow=True, **chosen)
    first = await call.read()
    call.cancel()
    await append()
    cursor = {"position": first.next_position, "topic_id": first.topic_id}
    call = calls("ReadEvents", topic=topic, follow=True, **cursor, **chosen)
    assert await next_positions() == [3]
    await append()
    assert await next_positions() == [5]


async def test_a_store_that_was_created_again_refuses_only_old_cursors(client, topic, calls):
    await calls("AppendEvents", topic=topic, stream="a", events=[event()])
    old_id = (await calls("ReadEvents", topic=topic).read()).topic_id
    await client.delete_topic(topic, force=True)
    await client.event_store(topic).append("b", NewEvent(0, "moved"))
    assert (
        await reason_of(calls("ReadEvents", topic=topic, topic_id=old_id).read())
        == "TOPIC_RECREATED"
    )
    assert (await calls("AppendEvents", topic=topic, stream="a", events=[event()])).version == 0


async def test_a_checkpoint_is_shared_with_python(client, topic, calls):
    await send(client, topic, [b"v"] * 3)
    named = {"topic": topic, "name": "billing"}
    assert not (await calls("GetCheckpoint", **named)).next_offsets
    for offset in (2, 1):
        await calls("CommitCheckpoint", **named, next_offsets={0: offset})
    assert (await calls("GetCheckpoint", **named)).next_offsets == {0: 2}
    assert await client.checkpoints(topic) == {"billing": {0: 2}}
    assert (
        await reason_of(calls("CommitCheckpoint", **named, next_offsets={0: 4}))
        == "OFFSET_OUT_OF_RANGE"
    )


async def test_a_subscription_with_much_to_read_waits_for_memory(topic, node, calls):
    async def append():
        large = event(data=bytes(200_000), codec="bytes")
        await calls("AppendEvents", topic=topic, stream="a", events=[large])

    async def next_positions():
        while not (events := (await call.read()).events):
            pass
        return [each.position for each in events]

    memory = node._broker.response_memory
    call = calls("ReadEvents", topic=topic, follow=True)
    await call.read()
    with Hold(memory) as others:
        others.keep(memory.limit_bytes)
        await append()
        await until(lambda: (memory.waiting, memory.used_bytes) == (1, memory.limit_bytes))
    assert await next_positions() == [0]


async def test_a_read_by_correlation_id_ends_with_the_position_of_the_store(client, topic, calls):
    store = client.event_store(topic)
    for _ in range(3):
        await store.append("a", *(NewEvent(0, "t", correlation_id=str(n)) for n in range(50)))
    assert [name async for name in store.list_streams()]  # waits for the index
    for wanted, positions in {"7": [7, 57, 107], "missing": []}.items():
        responses = [each async for each in calls("ReadEvents", topic=topic, correlation_id=wanted)]
        assert [event.position for each in responses for event in each.events] == positions
        assert (responses[-1].next_position, responses[-1].is_caught_up) == (150, True)


async def test_errors_spell_versions_and_ids_as_the_request_does(topic, calls):
    first = event()
    await calls("AppendEvents", topic=topic, stream="a", events=[first])
    for message, fields in {
        "or -1 for a new stream, not -2": {"events": [event()], "expected_version": -2},
        f"has the id {first['id']}, at position 0": {"events": [first | {"data": b"2"}]},
    }.items():
        with pytest.raises(grpc.aio.AioRpcError, match=message):
            await calls("AppendEvents", topic=topic, stream="a", **fields)
