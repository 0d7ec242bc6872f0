"""Queries and conditions whose events are only in the bucket. A cluster in virtual time."""

import asyncio

import pytest

from quorumlog import QueryConflict
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.server.partition.key_index import PartitionKeyIndex
from support.cluster_backups import at_a_site
from support.key_indexes import discard

pytestmark = pytest.mark.long

RARE = Query(tags=["rare"])


@pytest.fixture
def indexes(monkeypatch):
    """Those of all nodes."""
    found, open_index = [], PartitionKeyIndex.open

    def note_and_open(self):
        found.append(self._index)
        return open_index(self)

    monkeypatch.setattr(PartitionKeyIndex, "open", note_and_open)
    return found


async def uploaded_store(site, **config):
    config |= {"key_index": True, "local_retention_ms": 1}
    await site.client.create_topic("events", config=config)
    store = site.client.event_store("events")
    for number in range(30):
        stream = {3: "gone", 12: None, 21: "kept"}.get(number, "other")
        tags = ["all"] if stream == "other" else ["all", "rare"]
        await store.append(stream, NewEvent(f"event of {stream}", "noted", tags=tags))
    await asyncio.sleep(5)
    assert all(log.start_offset > 21 for log in site.logs("events"))
    return store


async def check(store, expected):
    with pytest.raises(QueryConflict) as raised:
        await store.append(None, NewEvent("", "refused"), unless=RARE)
    assert (raised.value.cause, raised.value.position) == ("appended", expected[0])
    loaded = await store.load(RARE)
    assert [each.position for each in loaded] == expected
    assert [each.position async for each in store.read(RARE, reverse=True)] == expected[::-1]
    assert [each.position for each in await store.load(Query()) if "rare" in each.tags] == expected
    await store.append(None, NewEvent("", "accepted"), unless=loaded)
    await store.append(None, NewEvent("", "accepted"), unless=Query(tags=["free"]))


@at_a_site(has_bucket=True)
async def test_uploaded_events_count_until_they_are_deleted_also_after_a_rebuild(site, indexes):
    def is_in_bucket():
        return any(b"event of gone" in each for each in site.objects.objects.values())

    async def check_and_rebuild(expected):
        await check(store, expected)
        for index in indexes:
            discard(index)
        await check(store, expected)

    store = await uploaded_store(site, cleanup="scavenge")
    await check_and_rebuild([3, 12, 21])
    outdated = await store.load(RARE)
    await store.delete("gone")
    await check_and_rebuild([12, 21])
    assert is_in_bucket()
    await store.scavenge()
    assert not is_in_bucket()
    await check_and_rebuild([12, 21])
    with pytest.raises(QueryConflict, match="position 3 in stream 'gone' was deleted"):
        await store.append(None, NewEvent("", "refused"), unless=outdated)


@at_a_site(has_bucket=True)
async def test_a_restored_topic_has_the_tags_of_uploaded_events(site):
    await uploaded_store(site)
    await site.back_up()
    await site.restore_topic("events", "copy")
    await check(site.client.event_store("copy"), [3, 12, 21])


@at_a_site(has_bucket=True)
async def test_tags_that_an_earlier_release_has_indexed_are_found_in_the_bucket(
    site, indexes, monkeypatch
):
    def write_without_labels(self, changes, covered):
        changes.labels.clear()
        write(self, changes, covered)

    write = RunKeyStore.write
    with monkeypatch.context() as patch:
        patch.setattr(RunKeyStore, "write", write_without_labels)
        store = await uploaded_store(site)
    for index in indexes:
        index._store._unchecked = range(1, index.covered_index + 1)
    await check(store, [3, 12, 21])
    assert any(index.discards for index in indexes)
