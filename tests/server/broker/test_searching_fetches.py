"""Fetches with a search, beside uploads, retention and recoveries."""

import asyncio

import pytest

from quorumlog.errors import HistoryLost, OffsetOutOfRange
from quorumlog.eventstore import NewEvent
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.page import pages_of
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index.reading import records_in
from quorumlog.log.key_index.search import Search
from quorumlog.log.key_index.selectors import Selector
from quorumlog.types import RecordData
from server.broker.test_lost_history import doomed_store, losing, next_data, run
from server.tiering.test_reads import Tiered
from support.virtual_time import simulated

pytestmark = pytest.mark.long

COUNT = 6000


def search_for(name):
    return Search([[Selector(name, header="type")]], COUNT)


class Typed(Tiered):
    async def append(self, start, end):
        for first in range(start, end + 1, 50):
            records = [
                RecordData(
                    bytes(40), b"k", {"type": b"usual" if (at + 1) % 500 else b"rare"}, timestamp=at
                )
                for at in range(first, first + 50)
            ]
            await self.broker.produce("t", 0, Draft.of(encode_body(records), 50))
        await asyncio.sleep(5)

    async def found(self, search, node="a", wanted=None):
        offset, found, broker = 0, [], self.nodes[node].broker
        while offset < COUNT:
            fetch = await broker.fetch("t", 0, offset, 10**6, 0, True, wanted=wanted, search=search)
            records, offset = records_in(pages_of(fetch.without_holes(offset), offset), offset)
            found += records
        return found


@simulated
async def test_every_replica_finds_records_in_the_bucket_and_in_its_log():
    async with Typed() as cluster:
        await cluster.filled(COUNT, key_index=True)
        assert 1000 < cluster.replica().log.start_offset < COUNT - 100
        expected = (await cluster.found(None))[499::500]
        for node in "abc":
            assert await cluster.found(search_for(b"rare"), node) == expected
        in_time = await cluster.found(search_for(b"rare"), wanted=ReadFilter(500, 5500))
        assert in_time == expected[1:-1]
        assert await cluster.found(search_for(b"rare"), wanted=ReadFilter(key=b"other")) == []


@simulated
async def test_common_records_come_in_their_stored_batches():
    async with Typed() as cluster:
        await cluster.filled(COUNT, key_index=True)
        offset = cluster.replica().log.start_offset
        plain = await cluster.broker.fetch("t", 0, offset, 1000, 0)
        fetch = await cluster.broker.fetch("t", 0, offset, 1000, 0, search=search_for(b"usual"))
        assert fetch.data == plain.data
        assert fetch.scan_end > fetch.next_offset


@simulated
async def test_records_that_are_deleted_during_a_search_are_out_of_range():
    async with Typed() as cluster:
        await cluster.filled(COUNT, key_index=True)
        async with cluster.broker.fetcher._scans._turn:
            finding = asyncio.create_task(cluster.found(search_for(b"missing")))
            await asyncio.sleep(0.1)
            await cluster.broker.delete_before("t", 0, 1000)
        with pytest.raises(OffsetOutOfRange):
            await finding


def test_a_search_passes_a_loss_unless_its_reader_has_seen_lost_events():
    async def scenario(cluster, client):
        async def append(data):
            await store.append("a", NewEvent(data, "paid"))
            for _ in range(2):
                await store.append("b", *(NewEvent(0, "other") for _ in range(100)))
            await asyncio.sleep(2)

        store = await doomed_store(client)
        await append(2)
        async with losing(cluster):
            await append(100)
            ahead = store.subscribe(prefix="a")
            assert [await next_data(ahead) for _ in range(3)] == [1, 2, 100]
        await append(3)
        with pytest.raises(HistoryLost):
            await next_data(ahead)
        for filters in ({"prefix": "a"}, {"types": ["paid"], "allow_follower": True}):
            assert [each.data async for each in store.read_all(**filters)] == [1, 2, 3]
            backwards = store.read_all(reverse=True, **filters)
            assert [each.data async for each in backwards] == [3, 2, 1]

    run(scenario)
