"""What a connection remembers between fetches, with and without a session, in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from quorumlog.server.broker.fetcher import Fetcher
from quorumlog.server.kafka import fetch_session
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.fetch import FetchPartition, PartitionData
from support.brokers import Brokers
from support.kafka_sessions import ClientSession, partitions_in
from support.kafka_wire import batch_of, fetch_request, records_in, session_of
from support.virtual_time import simulated


class Reader:
    """Fetches the topic t in a session, or with full requests."""

    def __init__(self, wire, has_session=True):
        self.wire = wire
        self.session = ClientSession() if has_session else None

    async def fetch(self, *offsets, **options):
        """By partition: the offsets of its records, or its error."""
        request = fetch_request("t", *offsets, **options)
        call = self.session.call(self.wire, request) if self.session else self.wire.call(request)
        self.results = partitions_in(await call)
        return {
            it.partition_index: it.error_code or [offset for offset, _ in records_in(it)]
            for it in self.results
        }


@asynccontextmanager
async def reading(partitions, has_session=True, nodes="a"):
    """Yields the brokers, a reader whose partitions are all quiet, and a connection to write."""
    async with Brokers(nodes) as brokers, session_of(brokers) as wire, session_of(brokers) as other:
        await brokers.create("t", partitions, len(nodes), leader="a")
        reader = Reader(wire, has_session)
        assert await reader.fetch(*[0] * partitions) == {at: [] for at in range(partitions)}
        yield brokers, reader, other


with_and_without = pytest.mark.parametrize("has_session", [True, False])


@with_and_without
@simulated
async def test_a_fetch_reads_only_the_partitions_with_news_and_starts_no_task(
    has_session, monkeypatch
):
    async with reading(20, has_session) as (_, reader, writer):
        read, read_local = [], Fetcher.read_local
        monkeypatch.setattr(
            Fetcher, "read_local", lambda *it: read.append(it[1].group) or read_local(*it)
        )
        offsets = [0] * 20
        for at in (7, 3, 7):
            tasks = len(asyncio.all_tasks())
            fetching = asyncio.create_task(reader.fetch(*offsets, wait_s=20))
            await asyncio.sleep(0.1)
            assert len(asyncio.all_tasks()) <= tasks + 1
            await writer.produce("t", batch_of(b"x"), partition=at)
            async with asyncio.timeout(0.01):
                found = await fetching
            quiet = {} if has_session else {each: [] for each in range(20)}
            assert found == quiet | {at: [offsets[at]]}
            offsets[at] += 1
        assert len(read) == 3
        if not has_session:
            assert [it.high_watermark for it in reader.results] == offsets


@with_and_without
@simulated
async def test_records_come_again_until_the_offset_moves_and_after_it_moves_back(has_session):
    async with reading(1, has_session) as (_, reader, writer):
        await writer.produce("t", batch_of(b"x"))
        found = [(await reader.fetch(offset)).get(0, []) for offset in (0, 0, 1, 1, 0)]
        assert found == [[0], [0], [], [], [0]]


@simulated
async def test_partitions_take_turns_in_full_responses():
    async with reading(3) as (_, reader, writer):
        for at in [0, 1, 2] * 2:
            await writer.produce("t", batch_of(bytes(500)), partition=at)
        offsets, served = [0, 0, 0], []
        for _ in range(6):
            found = await reader.fetch(*offsets, max_bytes=100)
            (at,) = (at for at, records in found.items() if records)
            served.append(at)
            offsets[at] += 1
        assert served == [0, 1, 2] * 2


@simulated
async def test_a_full_response_reads_one_batch_in_vain_and_not_one_of_each_partition():
    async with reading(6) as (brokers, reader, writer):
        for at in range(6):
            await writer.produce("t", batch_of(bytes(1000)), partition=at)
        found = await reader.fetch(*[0] * 6, max_bytes=2500)
        assert [*map(len, found.values())] == [1, 1, 0, 0, 0, 0]
        counts = [brokers.broker.led("t", at).machine.traffic.fetched_records for at in range(6)]
        assert counts == [1, 1, 1, 0, 0, 0]


@simulated
async def test_a_session_reports_a_new_start_and_nothing_of_a_forgotten_partition():
    async with reading(2) as (brokers, reader, writer):
        for at in (0, 1):
            await writer.produce("t", batch_of(b"x"), partition=at)
        assert await reader.fetch(1) == {0: []}
        await brokers.broker.delete_before("t", 0, 1)
        assert await reader.fetch(1) == {0: []}
        assert reader.results[0].log_start_offset == 1
        assert await reader.fetch(1) == {}
        assert await reader.fetch(1, 0) == {1: [0]}


@with_and_without
@simulated
async def test_a_quiet_partition_reports_each_change_of_its_leader(has_session):
    async with reading(1, has_session, "abc") as (brokers, reader, _):
        epoch = brokers.broker.partition_status(brokers.group("t")).term
        await reader.fetch(0, epoch=epoch)
        assert await reader.fetch(0, epoch=epoch + 1) == {0: Code.UNKNOWN_LEADER_EPOCH}
        assert await reader.fetch(0, epoch=epoch) == {0: []}
        fetching = asyncio.create_task(reader.fetch(0, epoch=epoch, wait_s=20))
        await brokers.lead("t", "b")
        async with asyncio.timeout(1):
            assert await fetching == {0: Code.NOT_LEADER_OR_FOLLOWER}
        assert await reader.fetch(0, epoch=epoch) == {0: Code.NOT_LEADER_OR_FOLLOWER}
        await brokers.lead("t", "a")
        assert await reader.fetch(0, epoch=epoch) == {0: Code.FENCED_LEADER_EPOCH}
        assert await reader.fetch(0, epoch=epoch + 2) == {0: []}


@with_and_without
@simulated
async def test_a_quiet_partition_reports_its_deletion_and_follows_the_next_topic(has_session):
    async with reading(1, has_session) as (brokers, reader, writer):
        await brokers.delete("t")
        assert await reader.fetch(0) == {0: Code.UNKNOWN_TOPIC_OR_PARTITION}
        await brokers.create("t", leader="a")
        assert await reader.fetch(0) == {0: []}
        await writer.produce("t", batch_of(b"x"))
        assert await reader.fetch(0) == {0: [0]}


@simulated
async def test_a_wrong_epoch_or_id_is_refused_and_leaves_the_session():
    async with reading(1) as (_, reader, other):
        next_one = fetch_request("t", 0, session_id=reader.session.id, session_epoch=1)
        responses = [
            await reader.wire.call(replace(next_one, session_epoch=2)),
            await reader.wire.call(replace(next_one, session_id=77)),
            await other.call(next_one),
            await reader.wire.call(next_one),
            await reader.wire.call(replace(next_one, session_epoch=-1)),
            await reader.wire.call(replace(next_one, session_epoch=2)),
        ]
        assert [(it.error_code, it.session_id) for it in responses] == [
            (Code.INVALID_FETCH_SESSION_EPOCH, 0),
            *[(Code.FETCH_SESSION_ID_NOT_FOUND, 0)] * 2,
            (Code.NONE, reader.session.id),
            (Code.NONE, 0),
            (Code.FETCH_SESSION_ID_NOT_FOUND, 0),
        ]


@pytest.mark.parametrize("limit", ["MAX_PARTITIONS", "MAX_PARTITIONS_OF_NODE"])
@simulated
async def test_a_consumer_beyond_a_limit_is_served_without_a_session(limit, monkeypatch):
    monkeypatch.setattr(fetch_session, limit, 2)
    async with reading(3) as (brokers, reader, writer):
        await writer.produce("t", batch_of(b"x"), partition=2)
        ids = []
        for count in (3, 2, 3):
            assert (await reader.fetch(*[0] * count)).get(2) == ([0] if count == 3 else None)
            ids.append(reader.session.id)
        assert ids == [0, 1, 0]
        assert not any(len(brokers.broker.led("t", at).machine.watchers) for at in range(3))


@simulated
async def test_a_session_ends_with_its_connection():
    async with Brokers("a") as brokers:
        await brokers.create("t", leader="a")
        watchers = brokers.broker.led("t", 0).machine.watchers
        async with session_of(brokers) as wire:
            await Reader(wire).fetch(0)
            assert (len(watchers), wire.node.fetch_sessions.partitions) == (1, 1)
        assert (len(watchers), wire.node.fetch_sessions.partitions) == (0, 0)


@simulated
async def test_a_partition_that_is_named_twice_is_answered_once():
    async with reading(1, has_session=False) as (_, reader, writer):
        await writer.produce("t", batch_of(b"x"), partition=0)
        request = fetch_request("t", 0)
        response = await reader.wire.call(replace(request, topics=request.topics * 3))
        assert [*map(records_in, partitions_in(response))] == [[(0, b"x")]]


@simulated
async def test_a_full_request_decodes_and_encodes_only_the_partitions_that_changed(monkeypatch):
    async with reading(20, has_session=False) as (_, reader, writer):
        offsets = [0] * 20
        await reader.fetch(*offsets)
        await writer.produce("t", batch_of(b"x"), partition=7)
        await reader.fetch(*offsets)
        offsets[7] = 1
        decoded, decode = [], FetchPartition.decode
        encoded, write = [], PartitionData.write
        monkeypatch.setattr(FetchPartition, "decode", lambda *it: decoded.append(it) or decode(*it))
        monkeypatch.setattr(PartitionData, "write", lambda *it: encoded.append(it) or write(*it))
        # librdkafka begins each request with another partition.
        for first in range(3):
            request = fetch_request("t", *offsets)
            (topic,) = request.topics
            rotated = replace(topic, partitions=topic.partitions[first:] + topic.partitions[:first])
            results = partitions_in(await reader.wire.call(replace(request, topics=(rotated,))))
            assert [(it.partition_index, it.high_watermark) for it in results] == [
                (it.partition, it.fetch_offset) for it in rotated.partitions
            ]
        assert (len(decoded), len(encoded)) == (1, 1)


@simulated
async def test_of_two_rows_for_a_partition_the_last_counts_even_if_it_is_unchanged():
    async with reading(1, has_session=False) as (_, reader, writer):
        await writer.produce("t", batch_of(b"x"))
        await reader.fetch(1)
        for offsets, records in (((0, 1), []), ((1, 0), [(0, b"x")])):
            topics = tuple(fetch_request("t", offset).topics[0] for offset in offsets)
            response = await reader.wire.call(replace(fetch_request("t"), topics=topics))
            assert [*map(records_in, partitions_in(response))] == [records]


@simulated
async def test_a_partition_that_a_full_request_omits_is_read_anew_when_it_returns():
    async with reading(2, has_session=False) as (_, reader, writer):
        assert await reader.fetch(0) == {0: []}
        await writer.produce("t", batch_of(b"x"), partition=1)
        assert await reader.fetch(0) == {0: []}
        assert await reader.fetch(0, 0) == {0: [], 1: [0]}


@simulated
async def test_full_requests_for_many_partitions_collect_the_records_of_a_pause(monkeypatch):
    monkeypatch.setattr("quorumlog.server.kafka.requests.fetch._PAUSE_PER_PARTITION_S", 0.005)
    async with reading(2, has_session=False) as (_, reader, writer):
        await writer.produce("t", batch_of(b"x"))
        await reader.fetch(0, 0, wait_s=20)
        fetching = asyncio.create_task(reader.fetch(1, 0, wait_s=20))
        for at in (0, 1):
            await asyncio.sleep(0.002)
            await writer.produce("t", batch_of(b"x"), partition=at)
        async with asyncio.timeout(0.01):
            assert await fetching == {0: [1], 1: [0]}


@simulated
async def test_a_pause_without_records_starts_no_timer(monkeypatch):
    monkeypatch.setattr("quorumlog.server.kafka.requests.fetch._PAUSE_PER_PARTITION_S", 0.005)
    async with reading(2, has_session=False) as (_, reader, writer):
        await writer.produce("t", batch_of(b"x"))
        await reader.fetch(0, 0, wait_s=20)
        waits, wait = [], fetch_session.FetchSession.wait
        monkeypatch.setattr(
            fetch_session.FetchSession, "wait", lambda *it: waits.append(it[1]) or wait(*it)
        )
        assert await reader.fetch(1, 0, wait_s=1) == {0: [], 1: []}
        assert waits[0] == pytest.approx(1, abs=0.001)
