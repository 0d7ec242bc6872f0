"""Kafka's transactions in one partition of real brokers, in virtual time."""

import asyncio
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OffsetOutOfRange,
    OutOfOrderSequence,
    ProducerFenced,
    Unavailable,
    WrongExpectedOffset,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Draft, Kind, iterate_batches
from quorumlog.log.format.libraries import UNCOMPRESSED
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.admin import scavenging
from quorumlog.server.kafka.batches import incoming
from quorumlog.server.partition.producer_states import producer_states
from quorumlog.server.partition.transactions import (
    Confirmation,
    EarlierTransactionOpen,
    WrongTransactionState,
)
from quorumlog.server.partition.values import At, Latest
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.kafka_batches import batches_in
from support.kafka_wire import batch_of, records_in, schema, session_of
from support.partition_transactions import Writer
from support.virtual_time import simulated

COMMIT, ABORT = Outcome.COMMIT, Outcome.ABORT
PLAIN = Draft.of(encode_body([RecordData(b"plain")]), 1)


@asynccontextmanager
async def writing(nodes="a", **config):
    """Yields the brokers, and two producers."""
    async with Brokers(nodes) as brokers:
        await brokers.create("t", 1, len(nodes), leader="a", **config)
        yield brokers, Writer(brokers.broker, 1), Writer(brokers.broker, 2)


def values_in(data):
    batches = [each for each in iterate_batches(data) if each.header.kind is Kind.RECORDS]
    return [record.value for it in batches for record in decode_records(it.header, it.body)]


async def read(broker, offset=0, wait_s=0, **options):
    """The values up to the end."""
    values = []
    while True:
        fetch = await broker.fetch("t", 0, offset, 1 << 20, wait_s, **options)
        values += values_in(fetch.data)
        offset = fetch.next_offset
        if offset >= fetch.high_watermark:
            return values


@pytest.mark.parametrize("config", [{}, {"compression": "gzip"}])
@simulated
async def test_readers_wait_at_an_open_transaction_and_get_no_aborted_record(config):
    async with writing(**config) as (brokers, one, two):
        broker = brokers.broker
        translated = incoming.Form(keeps_body=False, method=UNCOMPRESSED)
        assert await one.send(b"x1", b"y" * 100, form=translated) == 0
        assert await two.send(b"x2") == 2
        await broker.produce("t", 0, PLAIN)
        await two.end(COMMIT)
        assert (await broker.find_offset("t", 0, Latest())).offset == brokers.end("t") == 0
        assert (await broker.find_offset("t", 0, At(3))).offset == 3
        with pytest.raises(OffsetOutOfRange):
            await read(broker, 5)
        waiting = [asyncio.create_task(read(broker, offset, wait_s=20)) for offset in (0, 3)]
        await one.send(b"x3")
        await asyncio.sleep(1)
        assert not any(each.done() for each in waiting)
        await one.end(ABORT)
        async with asyncio.timeout(0.1):
            assert await asyncio.gather(*waiting) == [[b"x2", b"plain"], [b"plain"]]
        assert await read(broker, wanted=ReadFilter(contains=b"x")) == [b"x2"]
        assert await read(broker, methods=0) == [b"x2", b"plain"]
        assert brokers.end("t") == 5


@simulated
async def test_a_selecting_reader_is_told_when_a_transaction_releases_its_records():
    async def requests():
        selector = pb.Selector(value=b"x", is_prefix=True)
        yield pb.ConsumeSelectedRequest(topic="t", offset=0, add=[selector])
        await asyncio.Event().wait()

    async with writing() as (brokers, one, two):
        stream = LogService(brokers.broker).ConsumeSelected(requests(), LOCAL_CALLER)
        async with aclosing(stream):
            await anext(stream)
            following = asyncio.ensure_future(anext(stream))
            await one.send(b"x1")
            await two.send(b"x2")
            await two.end(COMMIT)
            await asyncio.sleep(1)
            assert not following.done()
            await one.end(ABORT)
            response = await asyncio.wait_for(following, 0.1)
        assert (values_in(response.batches), response.next_offset) == ([b"x2"], 2)


@simulated
async def test_transactions_and_their_ends_survive_changes_of_the_leader():
    async with writing("abc") as (brokers, one, two):
        await one.send(b"aborted")
        late = await one.end(ABORT)
        await one.send(b"first")
        with two.transactions.guard(2) as guard:
            for name in "ba":
                await brokers.lead("t", name)
            with pytest.raises(NotLeader):
                two.broker.produce_in_transaction("t", 0, two.draft(b"z"), Confirmation(guard, 0))
        await brokers.lead("t", "c")
        one.broker = brokers.nodes["c"].broker
        await one.broker.end_transaction("t", 0, late)
        await one.send(b"second")
        assert await read(brokers.broker, allow_follower=True) == []
        await one.end(COMMIT)
        await asyncio.sleep(1)
        for node in brokers.nodes.values():
            assert await read(node.broker, allow_follower=True) == [b"first", b"second"]


@simulated
async def test_a_batch_opens_a_transaction_only_if_it_is_confirmed_and_has_not_ended():
    async with writing() as (brokers, one, _):
        produce, draft = brokers.broker.produce_in_transaction, one.draft(b"late")
        with pytest.raises(WrongTransactionState):
            produce("t", 0, draft)
        with pytest.raises(WrongTransactionState):
            brokers.broker.produce_for_kafka("t", 0, draft)
        with one.transactions.guard(1) as guard:
            await one.end(ABORT)
            one.transactions.latest.last_ends.clear()  # as after the ends of many other producers
            with pytest.raises(WrongTransactionState):
                produce("t", 0, draft, Confirmation(guard, 0))
        await one.send(b"x")
        assert (await produce("t", 0, draft)).base_offset == 0  # a retry
        with pytest.raises(WrongTransactionState):
            brokers.broker.produce_for_kafka("t", 0, replace(one.draft(b"y"), flags=0))


@simulated
async def test_a_new_epoch_fences_the_old_one_and_begins_at_sequence_0():
    async with writing() as (brokers, one, two):
        produce, zombie = brokers.broker.produce_in_transaction, two.draft(b"zombie")
        two.epoch = 1
        await two.end(ABORT)
        with pytest.raises(ProducerFenced):
            produce("t", 0, zombie)
        two.sequence = 7
        with two.transactions.guard(2) as guard, pytest.raises(OutOfOrderSequence):
            await produce("t", 0, two.draft(b"x"), Confirmation(guard, two.after_revision, True))
        await two.send(b"an old client may begin anywhere")
        await one.send(b"x")
        one.epoch, one.sequence = 1, 0
        end = one.decide(COMMIT)
        with pytest.raises(EarlierTransactionOpen):
            await one.send(b"early")
        await brokers.broker.end_transaction("t", 0, end)
        states = producer_states(brokers.broker.led("t", 0).machine)
        assert states == [(1, 1, None, brokers.now_ms, None), (2, 1, 7, brokers.now_ms, 0)]


@simulated
async def test_deletions_and_conditional_appends_do_not_pass_an_open_transaction():
    async with writing() as (brokers, one, _):
        broker = brokers.broker
        await one.send(b"x")
        await one.send(b"y")
        with pytest.raises(Unavailable, match="open in t/0 from offset 0"):
            await broker.delete_before("t", 0, 1)
        with pytest.raises(Unavailable, match="open in t/0 from offset 0"):
            await broker.append_at("t", 0, PLAIN, 2)
        appending = asyncio.create_task(broker.append_at("t", 0, PLAIN, 0))
        await asyncio.sleep(1)
        await one.end(ABORT)
        with pytest.raises(WrongExpectedOffset, match="ends at offset 2"):
            await appending
        assert await broker.delete_before("t", 0, 1) == 1
        await broker.append_at("t", 0, PLAIN, 2)
        await brokers.restart("a")
        await asyncio.sleep(5)
        assert await read(brokers.broker, 1) == [b"plain"]


@simulated
async def test_a_key_index_and_transactions_exclude_each_other():
    async with writing() as (brokers, one, _):
        await brokers.create("keyed", key_index=True)
        keyed = Writer(brokers.broker, 3, "keyed")
        with pytest.raises(InvalidArgument, match="has a key index"):
            await keyed.send(b"x")
        await keyed.end(ABORT)
        assert not keyed.transactions.is_used
        await one.send(b"x")
        request = pb.AlterTopicRequest(name="t", config={"key_index": True}, force=True)
        with pytest.raises(InvalidArgument, match="has had Kafka transactions"):
            await brokers.admin().AlterTopic(request, LOCAL_CALLER)
        await brokers.propose(alter_topic={"name": "t", "config": {"key_index": True}})
        await asyncio.sleep(2)
        with pytest.raises(InvalidArgument, match="has had transactions"):
            await brokers.broker.keyed.find("t", 0).read(KeyRead(b"x", 0))


async def listed(wire, isolation_level, timestamp=-1):
    messages = schema("list_offsets", 6)
    partition = messages.ListOffsetsPartition(partition_index=0, timestamp=timestamp)
    topics = (messages.ListOffsetsTopic(name="t", partitions=(partition,)),)
    request = messages.ListOffsetsRequest(
        replica_id=-1, isolation_level=isolation_level, topics=topics
    )
    return (await wire.call(request)).topics[0].partitions[0].offset


@pytest.mark.parametrize("version", [4, 12])
@simulated
async def test_kafka_consumers_get_their_isolation_level_and_reach_the_end(version):
    async with writing() as (brokers, one, _), session_of(brokers) as wire:

        async def fetch(offset, isolation_level, **options):
            options |= {"version": version, "isolation_level": isolation_level}
            (found,) = await wire.fetch("t", offset, **options)
            assert found.error_code == 0
            return found

        await wire.produce("t", batch_of(b"plain"))
        for _ in range(20):
            await one.send(b"x" * 10_000)
        for level, count in ((0, 21), (1, 1)):
            found = await fetch(0, level)
            assert (found.last_stable_offset, found.high_watermark) == (1, 21)
            assert len(records_in(found)) == await listed(wire, level) == count
        assert not (await fetch(5, 1)).records
        waiting = asyncio.create_task(fetch(1, 1, wait_s=20, max_bytes=1))
        await asyncio.sleep(1)
        await one.end(ABORT)
        found = await asyncio.wait_for(waiting, 0.1)
        (marker,) = batches_in(found.records)
        assert marker.is_control_batch
        assert marker.next_offset == found.last_stable_offset == await listed(wire, 1) == 21
        assert one.transactions.aborted.end_of_hole(1) == 21
        assert len(records_in(await fetch(1, 0))) == 20
        assert [await listed(wire, level, timestamp=2000) for level in (0, 1)] == [1, -1]


@simulated
async def test_a_request_to_scavenge_does_not_omit_a_deletion_behind_an_open_transaction():
    async with writing(cleanup="compact") as (brokers, one, _):
        led = brokers.broker.led("t", 0)
        await one.send(b"x")
        await led.append(Draft.of(encode_body([RecordData(None, b"k")]), 1))
        with pytest.raises(Unavailable, match="transaction is open in t/0 from offset 0"):
            await scavenging.begin(brokers.broker, "t", 0, ANY_TOPIC)
        await one.end(COMMIT)
        assert (await scavenging.begin(brokers.broker, "t", 0, ANY_TOPIC)).before_offset >= 2
