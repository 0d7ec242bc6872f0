"""A read beside a truncation or a deletion returns a state that the stream once had."""

import asyncio

import pytest

import quorumlog
from quorumlog import Closed, OffsetOutOfRange
from quorumlog.eventstore import NewEvent
from quorumlog.eventstore.aggregates.calls import finish
from support.cluster_backups import at_a_site
from support.overtaken_reads import CHANGES, READS, changing, check_all_reads, check_read, noted

ADDRESSES = ["memory:", "file:{}?exclusive=1", "file:{}"]


def numbered(count):
    return [NewEvent(number, "counted") for number in range(count)]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("read", READS)
def test_a_bare_store(read, change, tmp_path):
    with quorumlog.open_event_store(tmp_path) as store:
        finish(check_read(store, read, change))


@pytest.mark.long
async def test_a_bare_store_for_asyncio(tmp_path):
    async with await quorumlog.open_event_store_async(tmp_path) as store:
        await check_all_reads(store)


@pytest.mark.slow
@pytest.mark.parametrize("address", ADDRESSES)
def test_the_store_of_a_client(address, tmp_path):
    with quorumlog.connect(address.format(tmp_path)) as client:
        finish(check_all_reads(client.event_store("events")))


@pytest.mark.long
async def test_the_store_of_a_client_for_asyncio():
    async with quorumlog.connect_async("memory:") as client:
        await check_all_reads(client.event_store("events"))


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
@at_a_site(has_bucket=True)
async def test_a_short_stream_in_slow_object_storage_has_several_pages(site, change):
    async def get_slowly(*arguments, **options):
        await asyncio.sleep(1.1)  # a node ends a page after a second
        return await get(*arguments, **options)

    get, site.objects.get = site.objects.get, get_slowly
    await site.client.create_topic("events", config={"key_index": True, "local_retention_ms": 1})
    await check_read(site.client.event_store("events"), "load", change, lambda: asyncio.sleep(5))


def test_an_overtaken_read_says_where_the_stream_begins_and_stays_failed(store):
    store.append("a", *numbered(300))
    events = store.read("a")
    assert next(events).version == 0
    store.truncate("a", 290)
    read = []
    with pytest.raises(OffsetOutOfRange, match="read the stream again") as raised:
        read.extend(event.version for event in events)
    assert read == list(range(1, raised.value.offset))
    assert (raised.value.start, raised.value.end) == (290, 300)
    with pytest.raises(Closed):
        next(events)


def test_a_read_ends_where_the_stream_ended_at_its_first_page(store):
    store.append("a", *numbered(300))
    events = store.read("a")
    next(events)
    store.truncate("a", 20)
    store.append("a", *numbered(1))
    assert [event.version for event in events] == list(range(1, 300))


def test_a_reverse_read_ends_with_what_remains(store):
    store.append("a", *numbered(300))
    events = store.read("a", reverse=True)
    next(events)
    store.truncate("a", 150)
    assert [event.version for event in events] == list(range(298, 149, -1))


def test_an_overtaken_state_of_the_past_is_not_found():
    async def truncate():
        store.truncate("a", 6)

    with quorumlog.open_event_store(None) as store:
        store.append("a", *numbered(7))
        with changing(store, 1, truncate), pytest.raises(quorumlog.NotFound):
            store.aggregates(list, noted).load("a", as_of=4)


def test_an_aggregate_folds_the_events_on_both_sides_of_a_lost_one():
    def without_lost(read):
        page = store._log._read_page(read)
        page.records = [record for record in page.records if record[-1] != 3]
        return page

    with quorumlog.open_event_store(None) as store:
        store.append("a", *numbered(6))
        store._reads._read_page = without_lost
        assert store.aggregates(list, noted).load("a").state == [0, 1, 2, 4, 5]


def test_the_read_of_a_key_in_a_log_omits_what_was_deleted_meanwhile():
    with quorumlog.open(None, key_index=True) as log:
        log.append_keyed([(b"a", b"")] * 300)
        records = log.read_key(b"a")
        next(records)
        log.truncate_key(b"a", 298)
        assert [record.version for record in records] == [*range(1, 32), 298, 299]


async def test_the_read_of_a_key_in_a_topic_omits_what_was_deleted_meanwhile():
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("keys", config={"key_index": True})
        await client.append_keyed("keys", [(b"a", b"")] * 300)
        records = client.read_key("keys", b"a")
        await anext(records)
        await client.truncate_key("keys", b"a", 298)
        assert [record.version async for record in records] == [*range(1, 100), 298, 299]
