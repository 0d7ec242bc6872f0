"""What queries and conditions read and write, in counts."""

import asyncio
from collections import Counter

import pytest

import quorumlog
from quorumlog import QueryConflict
from quorumlog._base.runtime import system
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index import query_read
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


def event(kind, *tags):
    return NewEvent(0, kind, tags=tags)


RARE = [
    Query(["common"], ["a-common", "rare", "z-common"]),
    Query(["rare"], ["z-common", "a-common"], stream="common"),
    Query(["common"], ["a-common"], stream="rare"),
]


def costs_with(path, common_events):
    """The records and bytes that each rare query reads from a store that was just opened."""
    with quorumlog.open_event_store(path) as store:
        store.append("common", event("common", "a-common", "rare", "z-common"))
        store.append("common", event("rare", "a-common", "z-common"))
        store.append("rare", event("common", "a-common"))
        for _ in range(common_events // 500):
            store.append("common", *(event("common", "a-common", "z-common") for _ in range(500)))
        list(store.list_streams())  # which fills the index
    costs, decoded, read_at = Counter(), query_read.decoded, system.SystemFile.read_at

    def counted_record(*stored):
        costs["records"] += 1
        return decoded(*stored)

    def counted_read(self, position, size):
        costs["bytes"] += size
        return read_at(self, position, size)

    with quorumlog.open_event_store(path) as store, pytest.MonkeyPatch.context() as patch:
        patch.setattr(query_read, "decoded", counted_record)
        patch.setattr(system.SystemFile, "read_at", counted_read)
        for position, query in enumerate(RARE):
            assert [each.position for each in store.load(query)] == [position]
            assert [each.position for each in store.read(query, reverse=True)] == [position]
            store.append(None, event("other"), unless=query, after=position)
    return costs


@pytest.mark.long
def test_a_query_costs_what_its_rarest_condition_finds(tmp_path):
    small, large = costs_with(tmp_path / "small", 2000), costs_with(tmp_path / "large", 20_000)
    assert small["records"] == large["records"] == 2 * len(RARE)
    assert 0 < large["bytes"] < 2 * small["bytes"]


async def append_together(store, tags):
    """Returns the positions, or None after a conflict."""
    appends = [store.append(None, event("a", tag), unless=Query(["a"], [tag])) for tag in tags]
    results = await asyncio.gather(*appends, return_exceptions=True)
    return [None if isinstance(each, QueryConflict) else each.position for each in results]


async def test_unrelated_conditions_share_a_batch_of_an_embedded_log(tmp_path):
    async with await quorumlog.open_event_store_async(tmp_path) as store:
        assert await append_together(store, "abcdefgh") == [*range(8)]
        assert await append_together(store, "xyxa") == [8, 9, None, None]
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert log._source.batch_at(7).header.record_count >= 7


@simulated
async def test_unrelated_conditions_share_a_batch_of_a_partition():
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = client.event_store("t")
        await append_together(store, "0")
        assert await append_together(store, "abcdefgh") == [*range(1, 9)]
        assert await append_together(store, "xyxa") == [9, 10, None, None]
    assert cluster.topics["t"][0].replica.log.batch_at(8).header.record_count >= 7
