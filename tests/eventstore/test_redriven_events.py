"""A redrive brings back no deleted event, in queues and in consumer groups."""

import asyncio
from operator import attrgetter

import pytest

from quorumlog import Reject
from quorumlog.client.keyed_reads import ReadCalls
from quorumlog.eventstore import STREAM_DELETED, NewEvent
from support.coordinators import on_nodes
from support.group_members import records_of
from support.waiting import until

pytestmark = pytest.mark.filterwarnings("ignore:topic .* still has deleted events")


async def work(store, kind, *, fails=False, fields=("stream", "version", "type")):
    """Return these fields of each event that is delivered."""
    got = []

    async def handle(delivered):
        got.append(attrgetter(*fields)(delivered.value))
        if fails:
            raise Reject("no")

    options = {} if kind == "queue" else {"dead_letter_topic": "dead"}
    async with getattr(store, kind)("g") as consumer:
        working = asyncio.create_task(consumer.work(handle, **options))
        await asyncio.sleep(4)
        consumer.stop()
        await working
    return got


@pytest.mark.parametrize("is_scavenged", [False, True])
@pytest.mark.parametrize("kind", ["queue", "group_consumer"])
@on_nodes(3)
async def test_only_the_events_that_nobody_has_deleted_return(cluster, client, kind, is_scavenged):
    store = client.event_store("s")
    for stream in ("expired", "both", "deleted", "again", "truncated", "truncated", "kept", "both"):
        await store.append(stream, NewEvent({}, "e"))
    await store.delete("deleted")
    assert len(await work(store, kind, fails=True)) == 9
    await client.delete_before("s", 0, 2, force=True)
    await store.delete("both")
    await store.delete("again")
    await store.append("again", NewEvent({}, "e"))
    await work(store, kind)
    assert await client.group("g").redrive("s") == 9
    await store.truncate("truncated", 1)

    async def is_clean():
        return (await records_of(client, "s"))[0].offset > 3

    if is_scavenged:
        soon = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
        await client.alter_topic("s", config={"cleanup": "scavenge", **soon})
        await until(is_clean, timeout_s=20)
    assert sorted(await work(store, kind)) == [
        ("deleted", 1, STREAM_DELETED),
        ("expired", 0, "e"),
        ("kept", 0, "e"),
        ("truncated", 1, "e"),
    ]
    info = await client.group("g").describe()
    assert (info.lag, info.dead_letters) == (0, {"s": 0})


@on_nodes(1)
async def test_a_deletion_does_not_overtake_the_check_of_an_event(cluster, client, monkeypatch):
    store, read = client.event_store("s"), ReadCalls.read
    await store.append("a", NewEvent({}, "e"))
    await work(store, "group_consumer", fails=True)
    await client.group("g").redrive("s")

    async def read_and_delete(*arguments, **options):
        monkeypatch.undo()
        page = await read(*arguments, **options)
        await store.delete("a")
        await asyncio.sleep(1)
        return page

    monkeypatch.setattr(ReadCalls, "read", read_and_delete)
    assert await work(store, "group_consumer") == [("a", 1, STREAM_DELETED)]


@pytest.mark.parametrize("kind", ["queue", "group_consumer"])
@on_nodes(1)
async def test_events_without_a_stream_return_with_their_tags(cluster, client, kind):
    store, fields = client.event_store("s"), ("record.key", "position", "version", "tags")
    await store.append("a", NewEvent({}, "e"))
    await store.append(None, *(NewEvent({}, "e", tags=["x", tag]) for tag in "yz"))
    expected = [(b"", 1, 0, {"x", "y"}), (b"", 2, 1, {"x", "z"}), (b"a", 0, 0, set())]
    assert sorted(await work(store, kind, fails=True, fields=fields)) == expected
    assert await client.group("g").redrive("s") == 3
    assert sorted(await work(store, kind, fields=fields)) == expected
