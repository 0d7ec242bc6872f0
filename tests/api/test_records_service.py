"""``quorumlog.v1.Records``: appends and reads at any node."""

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from quorumlog.api.records_service import RecordsService
from quorumlog.errors import (
    InvalidArgument,
    OffsetOutOfRange,
    OutcomeUnknown,
    PartitionOutOfRange,
    ProducerFenced,
    QuorumlogError,
    StaleFencingToken,
    Unavailable,
    UnknownTopic,
)
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.broker import leader_relay
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.handler_calls import aborted, failure, settle


@pytest.fixture
def service(cluster: Brokers) -> RecordsService:
    return RecordsService(
        cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]), Limits(heartbeat_s=0.01)
    )


def request(*values: bytes, partition: int | None = 0, **fields: int) -> pb.AppendRequest:
    records = [pb.Record(value=value) for value in values]
    return pb.AppendRequest(topic="t", records=records, partition=partition, **fields)


async def append(service: RecordsService, *values: bytes, **fields: int) -> list[tuple[int, int]]:
    answer = await service.Append(request(*values, **fields), LOCAL_CALLER)
    return [(each.partition, each.offset) for each in answer.positions]


def read(service: RecordsService, **fields: object) -> AsyncIterator[pb.ReadResponse]:
    return service.Read(pb.ReadRequest(topic="t", **fields), LOCAL_CALLER)


async def values(responses: AsyncIterator[pb.ReadResponse]) -> list[bytes]:
    return [record.value async for response in responses for record in response.records]


async def test_appended_records_are_read_unchanged(service: RecordsService, caller: Caller) -> None:
    sent = [
        pb.Record(key=b"k", value=b"v", headers={"trace": b"1", "empty": b""}),
        pb.Record(key=b"k", event_time_ms=0),
        # As read from another topic. Its position there is ignored.
        pb.Record(key=b"k", value=b"", partition=7, offset=99, timestamp_ms=5, event_time_ms=-9),
    ]
    answer = await service.Append(pb.AppendRequest(topic="t", records=sent), caller)
    chosen = partition_of_key(b"k", 2)
    assert [(each.partition, each.offset) for each in answer.positions] == [
        (chosen, 0),
        (chosen, 1),
        (chosen, 2),
    ]
    got = [record async for response in read(service) for record in response.records]
    assert [(each.partition, each.offset, each.timestamp_ms) for each in got] == [
        (chosen, 0, 1001),
        (chosen, 1, 1001),
        (chosen, 2, 1001),
    ]
    for before, after in zip(sent, got, strict=True):
        for field in ("offset", "partition", "timestamp_ms"):
            before.ClearField(field)
            after.ClearField(field)
        assert before == after
    assert answer.keeps_event_times
    sent[0].event_time_ms = 1_372_636_800_000_000
    with pytest.raises(InvalidArgument, match="years 1 to 9999"):
        await service.Append(pb.AppendRequest(topic="t", records=sent), caller)


async def test_records_with_keys_use_the_public_partitioning(
    service: RecordsService, caller: Caller
) -> None:
    keys = [b"%d" % at for at in range(20)]
    records = [pb.Record(key=key, value=b"") for key in keys]
    answer = await service.Append(pb.AppendRequest(topic="t", records=records), caller)
    assert [each.partition for each in answer.positions] == [partition_of_key(k, 2) for k in keys]
    for partition in (0, 1):
        offsets = [each.offset for each in answer.positions if each.partition == partition]
        assert offsets == list(range(len(offsets)))


async def test_records_without_a_key_use_every_partition(service: RecordsService) -> None:
    found = [await append(service, b"a", b"b", partition=None) for _ in range(4)]
    assert [first for first, _ in found] == [(0, 0), (1, 0), (0, 2), (1, 2)]


async def test_a_follower_forwards_requests_to_the_leader(
    cluster: Brokers, service: RecordsService
) -> None:
    await cluster.lead("t", "c")
    assert await append(service, b"a", b"b") == [(0, 0), (0, 1)]
    assert await values(read(service, partition=0, offset=1)) == [b"b"]
    assert {address for address, _ in cluster.forwarded} == {"c:7400"}


async def test_a_lost_response_of_the_leader_does_not_duplicate_records(
    cluster: Brokers, service: RecordsService
) -> None:
    await cluster.lead("t", "c")
    cluster.lose_response("c", OutcomeUnknown("deposed"))
    cluster.lose_response("c", Unavailable("Connection reset by peer"))
    assert await append(service, b"a") == [(0, 0)]
    assert await append(service, b"b") == [(0, 1)]
    assert await values(read(service)) == [b"a", b"b"]


async def test_a_request_skips_a_failed_node_that_is_cached_as_leader(
    cluster: Brokers, service: RecordsService
) -> None:
    await cluster.lead("t", "c")
    cluster.down = {"c"}

    async def elect() -> None:
        while len(cluster.forwarded) < 3:
            await settle()
        await cluster.lead("t", "b")

    electing = asyncio.create_task(elect())
    assert await append(service, b"a") == [(0, 0)]
    await electing


async def test_a_request_without_leader_is_an_error_that_names_the_partition(
    cluster: Brokers, service: RecordsService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_relay, "RETRY_BUDGET_S", 0.0)
    await cluster.lead("t", "c")
    cluster.down = {"c"}
    unknown = await failure(service.Append(request(b"a"), LOCAL_CALLER))
    assert isinstance(unknown, OutcomeUnknown)
    assert "t/0" in str(unknown)
    reading = await failure(read(service, partition=0))
    assert type(reading) is Unavailable
    assert "t/0" in str(reading)


async def test_a_request_with_the_last_number_is_acknowledged_again(
    cluster: Brokers, service: RecordsService, caller: Caller
) -> None:
    producer = (await service.NewProducer(pb.NewProducerRequest(), caller)).producer_id
    first = request(b"a", b"b", partition=None, producer_id=producer, request_number=1)
    answer = await service.Append(first, caller)
    # Another node, which has not chosen a partition before.
    other = RecordsService(cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]))
    assert await other.Append(first, caller) == answer
    # Numbers can have gaps. An old number is refused.
    await service.Append(request(b"c", producer_id=producer, request_number=7), caller)
    await service.Append(request(b"d", producer_id=producer, request_number=8), caller)
    late = request(b"c", producer_id=producer, request_number=7)
    assert isinstance(await failure(service.Append(late, caller)), ProducerFenced)
    assert sorted(await values(read(service))) == [b"a", b"b", b"c", b"d"]


async def test_a_producer_of_the_node_is_replaced_if_a_partition_has_forgotten_it(
    cluster: Brokers, service: RecordsService
) -> None:
    await append(service, b"a")
    cluster.nodes["a"].controller.partitions[cluster.group("t")].producers.forget_before(1, 5)
    for _ in range(5):
        await cluster.broker.allocate_producer()
    assert await append(service, b"b") == [(0, 1)]


async def test_a_producer_of_the_node_is_replaced_after_its_last_number(
    cluster: Brokers, service: RecordsService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_relay, "_LAST_NUMBER", 2)
    for _ in range(4):
        await append(service, b"a")
    drafts = cluster.submitted
    first, last = drafts[0].producer_id, drafts[-1].producer_id
    assert [(each.producer_id, each.producer_epoch) for each in drafts] == [
        (first, 1),
        (first, 2),
        (last, 1),
        (last, 2),
    ]
    assert first != last


async def test_an_append_to_only_some_partitions_is_outcome_unknown(
    cluster: Brokers, service: RecordsService, caller: Caller
) -> None:
    records = [pb.Record(key=b"%d" % at) for at in range(20)]
    cluster.refuse_next_batch(InvalidArgument("no"))
    error = await failure(service.Append(pb.AppendRequest(topic="t", records=records), caller))
    assert isinstance(error, OutcomeUnknown)
    assert "partitions [1] of t were appended, those for [0]" in str(error)


async def test_a_following_stream_continues_at_the_new_leader(
    cluster: Brokers, service: RecordsService
) -> None:
    await append(service, b"a")
    responses = read(service, partition=0, follow=True)

    async def next_value() -> bytes:
        async for response in responses:
            if response.records:
                return response.records[0].value
        raise AssertionError("the stream ended")

    assert await next_value() == b"a"
    for leader, value in (("c", b"b"), ("b", b"c"), ("a", b"d")):
        await cluster.lead("t", leader)
        await append(service, value)
        assert await next_value() == value
    await responses.aclose()


async def test_a_following_stream_reads_added_partitions(
    cluster: Brokers, service: RecordsService
) -> None:
    responses = read(service, latest=True, follow=True)
    assert not (await anext(responses)).records
    more = metadata_pb2.AlterTopic(name="t", partitions=3, candidates=cluster.broker.alive_nodes())
    await cluster.propose(alter_topic=more)
    await append(service, b"new", partition=2)
    async for response in responses:
        if response.records:
            assert response.records[0].partition == 2
            break
    await responses.aclose()


async def test_a_read_continues_from_the_next_offsets(service: RecordsService) -> None:
    for partition in (0, 1):
        await append(service, b"%d a" % partition, b"%d b" % partition, partition=partition)
    assert await values(read(service, next_offsets={1: 1}, partition=1)) == [b"1 b"]
    assert sorted(await values(read(service, next_offsets={1: 1}))) == [b"0 a", b"0 b", b"1 b"]
    assert await values(read(service, latest=True, next_offsets={0: 1})) == [b"0 b"]


async def test_responses_respect_the_default_limit_of_grpc_clients(
    cluster: Brokers, service: RecordsService
) -> None:
    record = RecordData(bytes(100_000))
    body = encode_body([record] * 41)
    assert len(body) > 4_000_000
    await cluster.broker.produce("t", 0, Draft.of(body, 41))
    responses = [each async for each in read(service, partition=0)]
    assert sum(len(each.records) for each in responses) == 41
    assert max(each.ByteSize() for each in responses) < 1 << 21


@pytest.mark.long
@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        (pb.AppendRequest(topic="t"), InvalidArgument),
        (request(b"a", partition=2), PartitionOutOfRange),
        (request(b"a", producer_id=3), InvalidArgument),
        (request(b"a", request_number=3), InvalidArgument),
        (pb.ReadRequest(topic="t", partition=2), PartitionOutOfRange),
        (pb.ReadRequest(topic="t", next_offsets={2: 0}), PartitionOutOfRange),
        (pb.ReadRequest(topic="t", offset=0), InvalidArgument),
        (pb.ReadRequest(topic="t", partition=0, offset=9), OffsetOutOfRange),
    ],
)
async def test_contradictory_read_requests_are_refused(
    service: RecordsService, wrong: pb.AppendRequest | pb.ReadRequest, error: type[QuorumlogError]
) -> None:
    call = service.Append if isinstance(wrong, pb.AppendRequest) else service.Read
    assert type(await failure(call(wrong, LOCAL_CALLER))) is error


async def test_a_request_waits_for_a_topic_that_another_node_has_just_created(
    cluster: Brokers, service: RecordsService, caller: Caller
) -> None:
    cluster.hold("a")
    await cluster.create("new")
    wanted = pb.AppendRequest(topic="new", records=[pb.Record(value=b"a")])
    appending = asyncio.create_task(service.Append(wanted, caller))
    await settle()
    cluster.release()
    assert (await appending).positions[0].offset == 0


async def test_the_trailing_metadata_has_the_reason_as_text(
    cluster: Brokers, service: RecordsService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.api.records_service._NEW_TOPIC_S", 0.0)
    missing = pb.ReadRequest(topic="missing")
    error = await aborted(service.Read(missing, LOCAL_CALLER))
    assert error.code() is grpc.StatusCode.NOT_FOUND
    assert ("quorumlog-reason", UnknownTopic.reason) in error.trailing_metadata()


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_an_append_with_a_stale_fencing_token_is_refused(
    cluster: Brokers, service: RecordsService, is_forwarded: bool
) -> None:
    if is_forwarded:
        await cluster.lead("t", "c")
    await append(service, b"by 2", fencing_token=2)
    for producer in ({}, {"producer_id": 77, "request_number": 1}):
        with pytest.raises(QuorumlogError) as caught:
            await append(service, b"late", fencing_token=1, **producer)
        assert isinstance(caught.value, StaleFencingToken)
    await append(service, b"unchecked")
    assert await values(read(service)) == [b"by 2", b"unchecked"]


async def test_a_reader_from_latest_resumes_from_its_first_response(
    service: RecordsService,
) -> None:
    await append(service, b"old")
    responses = read(service, latest=True, follow=True)
    first = await anext(responses)
    await responses.aclose()
    cursor = dict(first.next_offsets)
    assert cursor == {0: 1, 1: 0}
    for partition in (0, 1):
        await append(service, b"new", partition=partition)
    assert await values(read(service, next_offsets=cursor)) == [b"new", b"new"]
    async for response in read(service, next_offsets=cursor, topic_id=first.topic_id):
        cursor.update(response.next_offsets)
    assert cursor == {0: 2, 1: 1}


@pytest.mark.parametrize(
    "start", [{}, {"timestamp_ms": 0}, {"latest": True, "next_offsets": {0: 0, 1: 0}}]
)
async def test_a_follower_with_a_backlog_begins_with_records(service, start) -> None:
    await append(service, b"a")
    responses = read(service, follow=True, **start)
    first = await anext(responses)
    await responses.aclose()
    assert [record.value for record in first.records] == [b"a"]


async def test_a_replay_begins_with_records_and_the_whole_cursor(service: RecordsService) -> None:
    assert [each async for each in read(service)] == []
    await append(service, b"a")
    (only,) = [each async for each in read(service, timestamp_ms=0)]
    assert (only.records[0].value, only.next_offsets) == (b"a", {0: 1, 1: 0})


async def test_followers_share_fetches_and_each_gets_every_record(cluster: Brokers) -> None:
    service = RecordsService(cluster.broker, LeaderRelay(cluster.broker, cluster.nodes["a"]))
    await cluster.lead("t", "c")
    followers = [read(service, partition=0, follow=True) for _ in range(10)]
    await asyncio.gather(*map(anext, followers))

    async def calls_for(value: bytes) -> int:
        before = len(cluster.forwarded)
        await append(service, value)
        for response in await asyncio.gather(*map(anext, followers)):
            assert [each.value for each in response.records] == [value]
        return len(cluster.forwarded) - before

    for value in (b"a", b"b", bytes(200_000), b"c", b"d"):
        await calls_for(value)
    await followers.pop(0).aclose()
    assert await calls_for(b"e") <= 3
    for follower in followers:
        await follower.aclose()
    assert cluster.broker.response_memory.used_bytes == 0


async def test_a_partial_append_that_no_retry_can_complete_is_not_retryable(
    service: RecordsService, caller: Caller
) -> None:
    await append(service, b"a", partition=1, fencing_token=2)
    records = [pb.Record(key=b"%d" % at) for at in range(20)]
    stale = pb.AppendRequest(topic="t", records=records, fencing_token=1)
    error = await aborted(service.Append(stale, caller))
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert ("quorumlog-partition", "1") in error.trailing_metadata()


@pytest.mark.parametrize("name", "abc")
async def test_a_producer_that_one_partition_has_forgotten_appends_to_none(
    cluster: Brokers, caller: Caller, name: str
) -> None:
    await cluster.create("single", partitions=2, replicas=1)
    for node in cluster.nodes.values():
        if machine := node.controller.partitions.get(cluster.group("single")):
            machine.producers.forget_before(1, 5)
    node = cluster.nodes[name]
    service = RecordsService(node.broker, LeaderRelay(node.broker, node))
    records = [pb.Record(key=b"%d" % at) for at in range(20)]
    forgotten = pb.AppendRequest(topic="single", records=records, producer_id=5, request_number=1)
    error = await aborted(service.Append(forgotten, caller))
    assert error.code() is grpc.StatusCode.ABORTED
    assert "single/0" in error.details()
    assert await values(service.Read(pb.ReadRequest(topic="single"), caller)) == []
