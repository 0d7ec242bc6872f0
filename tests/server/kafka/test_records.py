"""Produce, Fetch, offsets and leaders, on real brokers in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog import ProtocolError
from quorumlog._base.ports import MemberState
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.server.kafka.departures import LISTED_S
from quorumlog.server.kafka.session import MAX_REQUEST_BYTES
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition import producers
from support.brokers import Brokers
from support.kafka_wire import (
    batch_of,
    fetch_request,
    frame_of,
    produce_request,
    records_in,
    session_of,
)
from support.virtual_time import simulated


@asynccontextmanager
async def leading(partitions=1):
    """Node a leads the topic t, which has three replicas."""
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("t", partitions, 3, leader="a")
        yield brokers, wire


@simulated
async def test_requests_in_flight_are_appended_and_answered_in_their_order():
    async with leading() as (_, wire):
        requests = [produce_request("t", batch_of(b"%d" % n)) for n in range(40)]
        wire.write(b"".join(map(frame_of, requests)))
        responses = [await wire.receive(each) for each in requests]
        offsets = [it.responses[0].partition_responses[0].base_offset for it in responses]
        assert offsets == [*range(40)]
        assert records_in((await wire.fetch("t", 0))[0]) == [(n, b"%d" % n) for n in range(40)]


@simulated
async def test_a_batch_that_is_repeated_at_the_next_leader_keeps_its_offset():
    async with leading() as (brokers, wire), session_of(brokers, "b") as other:
        await wire.produce("t", batch_of(b"x"))
        batch = batch_of(b"y", b"z", producer=(7, 0, 0))
        assert (await wire.produce("t", batch)).base_offset == 1
        await brokers.lead("t", "b")
        refused = await wire.produce("t", batch)
        assert (refused.error_code, refused.base_offset) == (Code.NOT_LEADER_OR_FOLLOWER, -1)
        assert (await other.produce("t", batch)).base_offset == 1
        early = await other.produce("t", batch_of(b"!", producer=(7, 0, 5)))
        assert (early.error_code, early.base_offset) == (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
        assert (await other.offset_at("t", -1)).offset == 3


@simulated
async def test_a_batch_without_a_majority_times_out_and_cannot_be_read():
    async with leading() as (brokers, wire):
        brokers.hold("a", brokers.group("t"))
        result = await wire.produce("t", batch_of(b"x"))
        assert (result.error_code, result.base_offset) == (Code.REQUEST_TIMED_OUT, -1)
        assert records_in((await wire.fetch("t", 0))[0]) == []


@simulated
async def test_sequence_numbers_that_wrap_around_are_no_duplicates():
    async with leading() as (brokers, wire):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(producers, "KAFKA_SEQUENCES", 16)
            for first in range(0, 60, 3):
                batch = batch_of(b"a", b"b", b"c", producer=(7, 0, first % 16))
                assert [(await wire.produce("t", batch)).base_offset for _ in "12"] == [first] * 2
        assert brokers.end("t") == 60


@pytest.mark.long
@pytest.mark.parametrize(
    ("topic", "options", "batch", "code"),
    [
        ("none", {}, batch_of(b"x"), Code.UNKNOWN_TOPIC_OR_PARTITION),
        ("table", {}, batch_of(b"x"), Code.UNKNOWN_TOPIC_OR_PARTITION),
        ("t", {"partition": -1}, batch_of(b"x"), Code.UNKNOWN_TOPIC_OR_PARTITION),
        ("t", {"acks": 2}, batch_of(b"x"), Code.INVALID_REQUIRED_ACKS),
        ("t", {}, batch_of(b"x")[:-1] + b"!", Code.CORRUPT_MESSAGE),
        ("t", {}, b"", Code.INVALID_RECORD),
        ("t", {}, batch_of(bytes(2 << 20)), Code.MESSAGE_TOO_LARGE),
        ("t", {}, batch_of(*[bytes(1_000_000)] * 5), Code.MESSAGE_TOO_LARGE),
    ],
    ids=["topic", "table", "partition", "acks", "checksum", "empty", "record", "batch"],
)
@simulated
async def test_a_refused_batch_has_no_offset_and_changes_nothing(topic, options, batch, code):
    async with leading() as (brokers, wire):
        await brokers.create("table", 1, 3, table=True, leader="a")
        result = await wire.produce(topic, batch, **options)
        assert (result.error_code, result.base_offset, brokers.end("t")) == (code, -1, 0)


@simulated
async def test_without_acknowledgements_only_a_refusal_shows_by_the_end_of_the_connection():
    async with leading() as (_, wire):
        wire.write(frame_of(produce_request("t", batch_of(b"x"), acks=0)))
        assert records_in((await wire.fetch("t", 0, wait_s=5))[0]) == [(0, b"x")]
        wire.write(frame_of(produce_request("none", batch_of(b"x"), acks=0)))
        assert await wire.reader.read() == b""


@simulated
async def test_a_fetch_waits_until_its_partitions_have_enough_bytes():
    async with leading(2) as (brokers, wire), session_of(brokers) as writer:
        fetching = asyncio.create_task(wire.fetch("t", 0, 0, wait_s=20, min_bytes=1000))
        await writer.produce("t", batch_of(b"x"), partition=1)
        await asyncio.sleep(5)
        assert not fetching.done()
        await writer.produce("t", batch_of(bytes(1000)))
        async with asyncio.timeout(1):
            assert [*map(records_in, await fetching)] == [[(0, bytes(1000))], [(0, b"x")]]


@simulated
async def test_a_response_exceeds_its_limit_only_by_its_first_batch():
    async with leading(3) as (_, wire):
        for partition in (1, 1, 2):
            await wire.produce("t", batch_of(bytes(500)), partition=partition)
        found = await wire.fetch("t", 0, 0, 0, max_bytes=100)
        assert [len(records_in(each)) for each in found] == [0, 1, 0]
        assert [each.high_watermark for each in found] == [0, 2, 1]


@pytest.mark.long
@pytest.mark.parametrize("session_id", [-1, 0, 7])
@simulated
async def test_only_the_epoch_tells_whether_a_fetch_needs_a_session(session_id):
    async with leading() as (_, wire):
        await wire.produce("t", batch_of(b"x"))
        for epoch in (-1, 0):
            full = await wire.call(
                fetch_request("t", 0, session_id=session_id, session_epoch=epoch)
            )
            assert bool(full.session_id) == (epoch == 0)
            assert records_in(full.responses[0].partitions[0]) == [(0, b"x")]
        later = await wire.call(fetch_request("t", 0, session_id=session_id, session_epoch=1))
        assert (later.error_code, later.responses) == (Code.FETCH_SESSION_ID_NOT_FOUND, ())


@simulated
async def test_only_a_leader_with_a_majority_says_that_an_offset_is_out_of_range():
    async with leading() as (brokers, wire):
        assert (await wire.fetch("t", 1))[0].error_code == Code.OFFSET_OUT_OF_RANGE
        brokers.hold("a", brokers.group("t"))
        await asyncio.sleep(0.28)  # its lease has ended, but it has not stepped down yet
        assert (await wire.fetch("t", 1))[0].error_code == Code.NOT_LEADER_OR_FOLLOWER


@simulated
async def test_epochs_are_checked_and_end_where_the_next_leader_has_begun():
    async with leading() as (brokers, wire):
        epochs = []
        for _ in range(3):
            epochs.append((await wire.metadata(["t"])).topics[0].partitions[0].leader_epoch)
            await wire.produce("t", batch_of(b"x", b"y"))
            await brokers.lead("t", "b")
            await brokers.lead("t", "a")
        now = epochs[-1] + 2
        asked = [epochs[0], epochs[0] + 1, epochs[1], epochs[2], now, now + 1]
        ends = [await wire.end_of_epoch("t", epoch) for epoch in asked]
        assert [(it.leader_epoch, it.end_offset) for it in ends] == [
            *[(epochs[0], 2), (epochs[0], 2), (epochs[1], 4), (epochs[2], 6)],
            *[(now, 6), (-1, -1)],
        ]
        codes = [(await wire.fetch("t", 0, epoch=now + n))[0].error_code for n in (-1, 0, 1)]
        assert codes == [Code.FENCED_LEADER_EPOCH, Code.NONE, Code.UNKNOWN_LEADER_EPOCH]


@simulated
async def test_a_search_by_time_goes_by_event_times_that_are_out_of_order():
    async with leading() as (_, wire):
        for time_ms in (10, 50, 30, 70):
            await wire.produce("t", batch_of(b"x", time_ms=time_ms))
        found = [await wire.offset_at("t", time_ms) for time_ms in (0, 30, 51, 71, -2, -1)]
        assert [it.offset for it in found] == [0, 1, 3, -1, 0, 4]
        assert [it.timestamp for it in found] == [10, 50, 70, -1, -1, -1]


@simulated
async def test_a_node_without_a_replica_names_the_true_leader():
    async with Brokers("abcde") as brokers:
        await brokers.create("t", 1, 3)
        await brokers.create("table", table=True)
        replicas = brokers.metadata.partition("t", 0).replicas
        async with session_of(brokers, min(set("abcde") - set(replicas))) as wire:
            await brokers.lead("t", replicas[2])
            (topic,) = (await wire.metadata()).topics
            term = brokers.nodes[replicas[2]].broker.partition_status(brokers.group("t")).term
            seen = topic.partitions[0]
            assert (seen.leader_id, seen.leader_epoch) == (broker_id(replicas[2]), term)
            assert seen.replica_nodes == tuple(map(broker_id, replicas))

            brokers.states[replicas[2]] = MemberState.FAILED
            brokers.down.add(replicas[2])
            await asyncio.sleep(1)
            response = await wire.metadata(["t", "none", "no name"])
            assert response.topics[0].partitions[0].error_code == Code.LEADER_NOT_AVAILABLE
            assert [each.error_code for each in response.topics[1:]] == [
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                Code.INVALID_TOPIC_EXCEPTION,
            ]
            await asyncio.sleep(LISTED_S + 1)
            assert len((await wire.metadata(())).brokers) == 4


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n",
        (MAX_REQUEST_BYTES + 1).to_bytes(4),
        bytes(4),
        b"\0\0\0\x0a\0\x44\0\0\0\0\0\1\xff\xff",
        b"\0\0\0\x0e\0\3\0\1\0\0\0\1\xff\xff\x7f\xff\xff\xff",
    ],
    ids=["http", "too large", "empty", "new group protocol", "huge count"],
)
@simulated
async def test_what_is_no_request_of_ours_ends_the_connection_at_once(data):
    async with Brokers("a") as brokers, session_of(brokers) as wire, asyncio.timeout(1):
        wire.write(data)
        assert await wire.reader.read() == b""
        assert isinstance(wire.failure, ProtocolError)


@simulated
async def test_a_newer_client_learns_the_versions_of_api_versions():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        wire.write(b"\0\0\0\x0a\0\x12\0\x63\0\0\0\7\xff\xff")
        assert await wire.reader.read(99) == b"\0\0\0\x10\0\0\0\7\0\x23\0\0\0\1\0\x12\0\0\0\4"
