"""The services that send single records give the same for pages as for each batch alone."""

import random
from bisect import bisect_right
from dataclasses import replace

import pytest
from google.protobuf.unknown_fields import UnknownFieldSet

from quorumlog.api.proglog_service import ProglogService
from quorumlog.api.records_service import RecordsService
from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import Draft, Kind, join_batches
from quorumlog.protocol._pb import plain_pb2, proglog_pb2
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.types import DEFAULT_TOPIC, given_time_ms
from support.brokers import Brokers
from support.call_counts import counted_calls
from support.compacted_batches import compacted
from support.mixed_batches import decoded_singly, mixed_drafts, stamped

EMPTY_RECORD = b"\x0a\x00"


@pytest.fixture
async def serving():
    """Returns the arguments of a service whose fetches find the given batches."""
    async with Brokers() as cluster:
        await cluster.create(DEFAULT_TOPIC, replicas=3, leader="a")
        broker = cluster.broker

        async def serve(batches):
            end = batches[-1].header.next_offset
            await broker.produce(DEFAULT_TOPIC, 0, Draft.of(EMPTY_RECORD * end, end))
            kept = [each for each in batches if each.header.kind is Kind.RECORDS]
            ends = [each.header.next_offset for each in kept]
            real_fetch = broker.fetch

            async def fetch(topic, partition, offset, *arguments, **options):
                found = await real_fetch(topic, partition, offset, *arguments, **options)
                data = join_batches(kept[bisect_right(ends, offset) :])
                return replace(found, data=data, is_plain=False)

            broker.fetch = fetch
            return broker, LeaderRelay(broker, cluster.nodes["a"])

        yield serve


@pytest.fixture
def batches(monkeypatch):
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 15)
    rng = random.Random(1)
    whole = stamped(mixed_drafts(rng, 80))
    end = whole[-1].header.next_offset
    return compacted(whole, rng.sample(range(end // 2, end), end // 4))


def message_of(record):
    return plain_pb2.Record(
        key=record.key,
        value=record.value,
        headers=record.headers,
        offset=record.offset,
        timestamp_ms=record.timestamp_ms,
        event_time_ms=given_time_ms(record),
    )


async def read(service, caller, start, records):
    request = plain_pb2.ReadRequest(topic=DEFAULT_TOPIC, offset=start)
    async for response in service.Read(request, caller):
        assert not UnknownFieldSet(response)
        records += response.records
    return records


async def test_read_returns_the_records_of_mixed_batches(serving, batches, caller):
    service = RecordsService(*await serving(batches))
    for start in range(0, batches[-1].header.next_offset, 37):
        expected = list(map(message_of, decoded_singly(batches, start)))
        assert await read(service, caller, start, []) == expected


async def test_a_producer_cannot_set_other_fields_of_a_response(serving, caller):
    # The record has a partition, an offset and field 15, and the body has an empty field 2.
    forged = Draft.of(b"\x0a\x06\x20\x07\x28\x07\x78\x01\x12\x00", 1)
    batches = stamped([forged])
    records = await read(RecordsService(*await serving(batches)), caller, 0, [])
    assert records == [plain_pb2.Record(timestamp_ms=batches[0].header.timestamp_ms)]


async def test_the_records_before_a_corrupt_batch_arrive(serving, caller):
    batches = stamped([Draft.of(EMPTY_RECORD, 1)] * 9)
    batches[5] = replace(batches[5], body=b"\x0a\x01")
    records = []
    with pytest.raises(ProtocolError):
        await read(RecordsService(*await serving(batches)), caller, 0, records)
    assert [each.offset for each in records] == list(range(5))


async def test_read_calls_no_function_for_each_batch(serving, caller):
    service = RecordsService(*await serving(stamped([Draft.of(EMPTY_RECORD, 1)] * 1000)))
    with counted_calls() as calls:
        assert len(await read(service, caller, 0, [])) == 1000
    assert max(calls.values()) < 500


async def test_proglog_returns_the_values_of_mixed_batches(serving, batches, caller):
    service = ProglogService(*await serving(batches))
    records = decoded_singly(batches)
    expected = [proglog_pb2.Record(value=each.value, offset=each.offset) for each in records]
    stream = service.ConsumeStream(proglog_pb2.ConsumeRequest(offset=3), caller)
    assert [(await anext(stream)).record for _ in expected[3:]] == expected[3:]
    await stream.aclose()
    for offset in range(0, expected[-1].offset, 11):
        response = await service.Consume(proglog_pb2.ConsumeRequest(offset=offset), caller)
        assert response.record == next(each for each in expected if each.offset >= offset)
