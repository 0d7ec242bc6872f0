import asyncio
from collections.abc import AsyncIterator

import pytest
from fastcrc.crc32 import iscsi as crc32c

from quorumlog.api.convert import draft_of
from quorumlog.api.log_service import LogService
from quorumlog.errors import (
    CodecUnavailable,
    ConfigError,
    InvalidArgument,
    InvalidBatch,
    NotLeader,
    OffsetOutOfRange,
    PartitionOutOfRange,
    QuorumlogError,
    RecordTooLarge,
    StaleFencingToken,
    UnknownTopic,
    WrongExpectedOffset,
)
from quorumlog.log.format.batch import CODEC_ZSTD, Draft, iterate_batches
from quorumlog.log.format.compression import compress
from quorumlog.log.format.messages import parse_body
from quorumlog.log.format.records import encode_body, encode_record, encode_sparse_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.broker.limits import Limits
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.handler_calls import duplex_of, failure, settle
from support.libraries import without_zstd
from support.requests import batch, produce, values_of


@pytest.fixture
def service(cluster: Brokers) -> LogService:
    return LogService(cluster.broker)


def damaged(batch: pb.Batch, **fields: object) -> pb.Batch:
    copy = pb.Batch()
    copy.CopyFrom(batch)
    for name, value in fields.items():
        setattr(copy, name, value)
    return copy


def compressed(body: bytes, record_count: int) -> pb.Batch:
    frame = compress(body)
    return pb.Batch(body=frame, record_count=record_count, body_crc=crc32c(frame), codec=CODEC_ZSTD)


# ------------------------------------------------------------------------------------- produce


async def test_produce_returns_offset_and_timestamp(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    first = await service.Produce(produce(b"a", b"b", request_id=9), caller)
    cluster.now_ms += 1
    second = await service.Produce(produce(b"c"), caller)
    assert (first.base_offset, first.timestamp_ms, first.request_id) == (0, 1001, 9)
    assert (second.base_offset, second.timestamp_ms) == (2, 1002)
    assert not first.HasField("error")


BAD_BATCHES = [
    pytest.param(pb.Batch(), InvalidBatch, "1 to 1000000 records, not 0", id="empty"),
    pytest.param(
        damaged(batch(b"a"), body_crc=1),
        InvalidBatch,
        "checksum of the body is .* must be",
        id="crc",
    ),
    pytest.param(damaged(batch(b"a"), record_count=2), InvalidBatch, "says 2 records", id="count"),
    pytest.param(damaged(batch(b"a"), codec=2), InvalidBatch, "unknown codec 2", id="codec"),
    pytest.param(damaged(batch(b"a"), codec=1), InvalidBatch, "not a zstd frame", id="no frame"),
    pytest.param(
        compressed(encode_body([RecordData(b"a" * 100)] * 9), 8),
        InvalidBatch,
        "says 8 records, but the body has 9",
        id="count in a frame",
    ),
    pytest.param(
        compressed(encode_body([RecordData(bytes(1000))] * 5000), 5000),
        InvalidBatch,
        "larger than 4194304 bytes",
        id="frame size",
    ),
    pytest.param(
        compressed(encode_body([RecordData(bytes(2 << 20))], 4 << 20), 1),
        RecordTooLarge,
        "1048576",
        id="record in a frame",
    ),
    pytest.param(
        compressed(encode_sparse_body([(0, encode_record(RecordData(b"a" * 100)))]), 1),
        InvalidBatch,
        "not sparse",
        id="sparse",
    ),
    pytest.param(
        damaged(batch(b"a"), record_count=2_000_000), InvalidBatch, "1 to 1000000", id="too many"
    ),
    pytest.param(
        damaged(batch(b"a"), producer_id=1, sequence=(1 << 64) - 1),
        InvalidArgument,
        "out of range",
        id="sequence",
    ),
    pytest.param(
        batch(b"x" * (4 * 1024 * 1024 + 1)), InvalidBatch, "the limit is 4194304", id="batch size"
    ),
]


@pytest.mark.long
@pytest.mark.parametrize(("bad", "kind", "message"), BAD_BATCHES)
async def test_an_invalid_batch_is_a_typed_error_and_is_not_submitted(
    cluster: Brokers,
    service: LogService,
    caller: Caller,
    bad: pb.Batch,
    kind: type[QuorumlogError],
    message: str,
) -> None:
    with pytest.raises(kind, match=message):
        draft_of(bad, Limits())
    error = await failure(service.Produce(pb.ProduceRequest(topic="t", batch=bad), caller))
    assert type(error) is kind
    assert cluster.submitted == []


async def test_a_compressed_batch_is_submitted_unchanged(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    sent = compressed(encode_body([RecordData(b"a" * 100)] * 9), 9)
    answer = await service.Produce(pb.ProduceRequest(topic="t", batch=sent), caller)
    assert answer.base_offset == 0
    fetched = await service.Fetch(pb.FetchRequest(topic="t"), caller)
    assert values_of(fetched) == [b"a" * 100] * 9
    (stored,) = iterate_batches(fetched.batches)
    assert (bytes(stored.body), stored.header.codec) == (sent.body, CODEC_ZSTD)
    assert stored.header.body_crc == sent.body_crc


async def test_the_limit_of_a_batch_applies_to_its_decompressed_body(
    cluster: Brokers, caller: Caller
) -> None:
    service = LogService(cluster.broker, Limits(max_record_bytes=1000, max_batch_bytes=5000))
    for count, refused in ((4, False), (5, True)):
        sent = compressed(encode_body([RecordData(bytes(1000))] * count), count)
        call = service.Produce(pb.ProduceRequest(topic="t", batch=sent), caller)
        if refused:
            assert "larger than 5000 bytes" in str(await failure(call))
        else:
            await call
    assert len(cluster.submitted) == 1


async def test_a_node_without_the_codec_refuses_a_compressed_batch(
    cluster: Brokers, service: LogService, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = compressed(encode_body([RecordData(b"a" * 100)] * 9), 9)
    without_zstd(monkeypatch)
    error = await failure(service.Produce(pb.ProduceRequest(topic="t", batch=sent), caller))
    assert type(error) is CodecUnavailable
    assert "the server cannot check" in str(error)
    assert "pip install 'quorumlog[zstd]'" in str(error)
    assert not error.retryable
    assert cluster.submitted == []


async def test_a_body_that_is_no_record_batch_is_refused(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    garbage = b"\x0a\xff\xff\xff"
    bad = pb.Batch(body=garbage, record_count=1, body_crc=crc32c(garbage))
    error = await failure(service.Produce(pb.ProduceRequest(topic="t", batch=bad), caller))
    assert type(error) is InvalidBatch
    assert cluster.submitted == []


async def test_a_record_over_the_limit_is_an_error_with_its_size(
    cluster: Brokers, caller: Caller
) -> None:
    service = LogService(cluster.broker, Limits(max_record_bytes=1000))
    await service.Produce(produce(b"x" * 900, b"y" * 900), caller)
    error = await failure(service.Produce(produce(b"x", b"y" * 1100), caller))
    assert isinstance(error, RecordTooLarge)
    assert error.limit_bytes == 1000
    assert "1000" in str(error)


async def test_produce_to_an_unknown_partition_or_a_follower_is_an_error(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    unknown = await failure(service.Produce(produce(b"a", topic="nope"), caller))
    assert type(unknown) is UnknownTopic
    missing = await failure(service.Produce(produce(b"a", partition=2), caller))
    assert type(missing) is PartitionOutOfRange
    await cluster.lead("t", "b")
    moved = await failure(service.Produce(produce(b"a"), caller))
    assert isinstance(moved, NotLeader)
    assert moved.leader == "b:7400"


async def test_a_cancelled_call_does_not_cancel_its_batch(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    cluster.hold("a", cluster.group("t"))
    request = produce(b"a", producer_id=5)
    first = asyncio.create_task(service.Produce(request, caller))
    await settle()
    first.cancel()
    await asyncio.wait([first])
    second = asyncio.create_task(service.Produce(request, caller))
    await settle()
    cluster.release()
    assert (await second).base_offset == 0
    assert cluster.end("t") == 1


# -------------------------------------------------------------------------------- produce stream


class Stream:
    """The client's side of a ProduceStream: sends requests and collects the responses."""

    def __init__(self, service: LogService) -> None:
        self.answers: list[pb.ProduceResponse] = []
        self.read = 0
        self._queue: asyncio.Queue[pb.ProduceRequest | None] = asyncio.Queue()
        self._task = asyncio.create_task(self._run(service))

    async def _requests(self) -> AsyncIterator[pb.ProduceRequest]:
        while (request := await self._queue.get()) is not None:
            self.read += 1
            yield request

    async def _run(self, service: LogService) -> None:
        async for answer in service.ProduceStream(duplex_of(self._requests()), LOCAL_CALLER):
            self.answers.append(answer)

    async def send(self, *requests: pb.ProduceRequest) -> None:
        for request in requests:
            self._queue.put_nowait(request)
        await settle()

    async def finish(self) -> list[pb.ProduceResponse]:
        self._queue.put_nowait(None)
        await self._task
        return self.answers

    async def cancel(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    @property
    def ids(self) -> list[int]:
        return [answer.request_id for answer in self.answers]


async def test_requests_are_submitted_without_waiting_for_earlier_ones(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    await stream.send(*(produce(b"%d" % at, request_id=at) for at in range(5)))
    assert [draft.record_count for draft in cluster.submitted] == [1] * 5
    assert stream.answers == []
    cluster.acknowledge(batches=2)
    await settle()
    assert stream.ids == [0, 1]
    cluster.acknowledge()
    answers = await stream.finish()
    assert [(each.request_id, each.base_offset) for each in answers] == [(n, n) for n in range(5)]


async def test_a_slow_partition_does_not_delay_another(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    await stream.send(produce(b"a", request_id=1), produce(b"b", request_id=2, partition=1))
    cluster.acknowledge(partition=1)
    await settle()
    assert stream.ids == [2]
    cluster.acknowledge(partition=0)
    await stream.finish()
    assert stream.ids == [2, 1]


async def test_an_error_is_returned_in_order_and_the_stream_continues(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    bad = produce(b"b", request_id=2)
    bad.batch.body_crc ^= 1
    await stream.send(
        produce(b"a", request_id=1),
        bad,
        produce(b"c", request_id=3, topic="nope"),
        produce(b"d", request_id=4),
    )
    assert stream.ids == [3]
    cluster.acknowledge()
    await stream.finish()
    assert stream.ids == [3, 1, 2, 4]
    by_id = {answer.request_id: answer for answer in stream.answers}
    assert by_id[2].error.reason == "INVALID_BATCH"
    assert not by_id[2].error.retryable
    assert by_id[3].error.reason == "UNKNOWN_TOPIC"
    assert dict(by_id[3].error.metadata) == {"topic": "nope"}
    assert by_id[4].base_offset == 1


async def test_a_failed_commit_is_an_error_in_the_response(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    await stream.send(produce(b"a", request_id=1), produce(b"b", request_id=2))
    pending = cluster.held_acks[0]
    pending[0][1].set_exception(NotLeader("deposed", "c:7400"))
    pending[1][1].cancel()
    await settle()
    await stream.finish()
    assert [answer.error.reason for answer in stream.answers] == ["NOT_LEADER", "OUTCOME_UNKNOWN"]
    assert stream.answers[0].error.metadata["leader"] == "c:7400"
    assert stream.answers[0].error.retryable


async def test_a_bug_in_the_broker_ends_the_stream(cluster: Brokers, service: LogService) -> None:
    cluster.refuse_next_batch(ZeroDivisionError("a bug"))
    stream = Stream(service)
    await stream.send(produce(b"a", request_id=1))
    with pytest.raises(ZeroDivisionError):
        await stream.finish()


async def test_reading_stops_at_the_limit_of_unanswered_requests(cluster: Brokers) -> None:
    cluster.holds_acks = True
    stream = Stream(LogService(cluster.broker, Limits(max_unanswered_requests=3)))
    await stream.send(*(produce(b"a", request_id=at) for at in range(8)))
    assert (len(cluster.submitted), stream.read) == (3, 3)
    cluster.acknowledge(batches=1)
    await settle()
    assert len(cluster.submitted) == 4
    cluster.holds_acks = False
    cluster.acknowledge()
    assert len(await stream.finish()) == 8


async def test_reading_stops_when_the_largest_message_could_exceed_the_limit(
    cluster: Brokers,
) -> None:
    cluster.holds_acks = True
    mebibyte = 1024 * 1024
    stream = Stream(LogService(cluster.broker, Limits(max_unanswered_bytes=18 * mebibyte)))
    large = b"x" * (mebibyte - 100)
    await stream.send(*(produce(large, request_id=at) for at in range(5)))
    # With 2 MiB in flight, a message of 16 MiB still fits into the limit. With 3 MiB, it does not.
    assert len(cluster.submitted) == 3
    cluster.acknowledge(batches=1)
    await settle()
    assert len(cluster.submitted) == 4
    cluster.holds_acks = False
    cluster.acknowledge()
    assert len(await stream.finish()) == 5


async def test_reading_stops_if_the_client_does_not_read_responses(cluster: Brokers) -> None:
    service = LogService(cluster.broker, Limits(max_unanswered_requests=4))
    sent = 0

    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        nonlocal sent
        while True:
            sent += 1
            yield produce(b"a")

    responses = service.ProduceStream(duplex_of(requests()), LOCAL_CALLER)
    await anext(aiter(responses))
    await settle()
    # One response was read, but not the next one, so it still counts.
    assert sent == 4
    await responses.aclose()


async def test_a_cancelled_stream_leaves_no_task(cluster: Brokers, service: LogService) -> None:
    cluster.hold("a", cluster.group("t"))
    before = asyncio.all_tasks()
    stream = Stream(service)
    await stream.send(produce(b"a"))
    await stream.cancel()
    assert asyncio.all_tasks() == before
    # The submitted batch is in the log, and its late outcome has no effect.
    cluster.release()
    await settle()
    assert cluster.end("t") == 1


async def test_a_retry_in_a_new_stream_gets_the_same_response(
    cluster: Brokers, service: LogService
) -> None:
    requests = [produce(b"a", producer_id=7, sequence=at, request_id=at) for at in range(3)]
    first = Stream(service)
    await first.send(requests[0])
    cluster.hold("a", cluster.group("t"))
    await first.send(*requests[1:])
    await first.cancel()
    second = Stream(service)
    await second.send(*requests)
    cluster.release()
    answers = await second.finish()
    assert [(each.request_id, each.base_offset) for each in answers] == [(0, 0), (1, 1), (2, 2)]
    assert cluster.end("t") == 3


# --------------------------------------------------------------------------- fetch and consume


async def fill(cluster: Brokers, *batches: tuple[bytes, ...]) -> None:
    for values in batches:
        await LogService(cluster.broker).Produce(produce(*values), LOCAL_CALLER)
        cluster.now_ms += 1


async def test_fetch_returns_complete_batches_and_the_next_offset(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await fill(cluster, (b"a", b"b"), (b"c",))
    answer = await service.Fetch(pb.FetchRequest(topic="t", start=pb.Start(offset=1)), caller)
    assert values_of(answer) == [b"a", b"b", b"c"]
    assert (answer.next_offset, answer.log_start_offset, answer.high_watermark) == (3, 0, 3)
    small = await service.Fetch(pb.FetchRequest(topic="t", max_bytes=1), caller)
    assert values_of(small) == [b"a", b"b"]
    assert small.next_offset == 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "values"),
    [
        (pb.Start(), [b"a", b"b", b"c"]),
        (pb.Start(earliest=True), [b"a", b"b", b"c"]),
        (pb.Start(offset=2), [b"c"]),
        (pb.Start(timestamp_ms=1003), [b"c"]),
        (pb.Start(timestamp_ms=0), [b"a", b"b", b"c"]),
        (pb.Start(timestamp_ms=9999), []),
        (pb.Start(latest=True), []),
    ],
)
async def test_fetch_begins_at_the_requested_position(
    cluster: Brokers, service: LogService, caller: Caller, start: pb.Start, values: list[bytes]
) -> None:
    await fill(cluster, (b"a",), (b"b",), (b"c",))
    answer = await service.Fetch(pb.FetchRequest(topic="t", start=start), caller)
    assert values_of(answer) == values
    consumed = [
        value
        async for each in service.Consume(pb.ConsumeRequest(topic="t", start=start), caller)
        for value in values_of(each)
    ]
    assert consumed == values


async def test_fetch_waits_for_a_record_at_the_end(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    request = pb.FetchRequest(topic="t", max_wait_ms=20_000)
    waiting = asyncio.create_task(service.Fetch(request, caller))
    await settle()
    assert not waiting.done()
    await fill(cluster, (b"a",))
    assert values_of(await waiting) == [b"a"]
    at_once = await service.Fetch(pb.FetchRequest(topic="t", start=pb.Start(offset=1)), caller)
    assert at_once.batches == b""


async def test_fetch_applies_the_limits(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await fill(cluster, (b"a",))
    for request in (
        pb.FetchRequest(topic="t"),
        pb.FetchRequest(topic="t", max_bytes=4_000_000_000, max_wait_ms=4_000_000_000),
        pb.FetchRequest(topic="t", max_bytes=77, max_wait_ms=1500),
    ):
        await service.Fetch(request, caller)
    assert cluster.fetches == [(1024 * 1024, 0.0), (8 * 1024 * 1024, 30.0), (77, 1.5)]


async def test_an_offset_out_of_range_is_an_error_with_the_range(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await fill(cluster, (b"a",), (b"b",), (b"c",))
    await cluster.broker.delete_before("t", 0, 1)
    for offset in (0, 4):
        start = pb.Start(offset=offset)
        for call in (
            service.Fetch(pb.FetchRequest(topic="t", start=start), caller),
            service.ListOffsets(pb.ListOffsetsRequest(topic="t", start=start), caller),
            service.Consume(pb.ConsumeRequest(topic="t", start=start, follow=True), caller),
        ):
            error = await failure(call)
            assert isinstance(error, OffsetOutOfRange)
            assert (error.offset, error.start, error.end) == (offset, 1, 3)


async def test_consume_without_follow_ends_at_the_end_of_the_log(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await fill(cluster, (b"a",), (b"b",))
    request = pb.ConsumeRequest(topic="t", max_bytes=1)
    answers = [each async for each in service.Consume(request, caller)]
    assert [values_of(each) for each in answers] == [[b"a"], [b"b"]]
    assert answers[-1].next_offset == answers[-1].high_watermark == 2


async def test_consume_sends_no_more_than_its_allowance(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    async def consume(allowance_bytes):
        request = pb.ConsumeRequest(topic="t", max_bytes=1, allowance_bytes=allowance_bytes)
        encoded = [each.SerializeToString() async for each in service.Consume(request, caller)]
        responses = map(pb.FetchResponse.FromString, encoded)
        return [(each.next_offset, len(each.batches), each.withheld_bytes) for each in responses]

    await fill(cluster, (b"a",), (b"b",), (bytes(1000),))
    first, second, third = await consume(0)
    small, large = first[1], third[1]
    assert await consume(small - 1) == [(0, 0, small)]
    assert await consume(2 * small - 1) == [first]
    assert await consume(2 * small + large - 1) == [first, second, (2, 0, large)]
    assert await consume(2 * small + large) == [first, second, third]


async def test_consume_of_an_empty_log_returns_an_empty_response(
    service: LogService, caller: Caller
) -> None:
    answers = [each async for each in service.Consume(pb.ConsumeRequest(topic="t"), caller)]
    assert [(each.batches, each.high_watermark) for each in answers] == [(b"", 0)]


async def test_a_following_consume_waits_without_polling(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    request = pb.ConsumeRequest(topic="t", start=pb.Start(latest=True), follow=True)
    responses = aiter(service.Consume(request, caller))
    for value in (b"a", b"b", b"c"):
        coming = asyncio.ensure_future(anext(responses))
        await settle()
        assert not coming.done()
        await fill(cluster, (value,))
        assert values_of(await coming) == [value]
    assert len(cluster.fetches) == 3


async def test_an_idle_consumer_gets_heartbeats(cluster: Brokers, caller: Caller) -> None:
    service = LogService(cluster.broker, Limits(heartbeat_s=0.001))
    await fill(cluster, (b"a",))
    responses = aiter(service.Consume(pb.ConsumeRequest(topic="t", follow=True), caller))
    assert values_of(await anext(responses)) == [b"a"]
    for _ in range(3):
        heartbeat = await anext(responses)
        assert (heartbeat.batches, heartbeat.next_offset, heartbeat.high_watermark) == (b"", 1, 1)


async def test_a_consume_stream_ends_with_not_leader_after_a_leader_change(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await fill(cluster, (b"a",), (b"b",))
    request = pb.ConsumeRequest(topic="t", follow=True, max_bytes=1)
    responses = aiter(service.Consume(request, caller))
    await anext(responses)
    await cluster.lead("t", "c")
    with pytest.raises(QuorumlogError) as caught:
        await anext(responses)
    error = caught.value
    assert isinstance(error, NotLeader)
    assert error.leader == "c:7400"


async def test_list_offsets_and_init_producer(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await fill(cluster, (b"a",), (b"b",))
    request = pb.ListOffsetsRequest(topic="t", start=pb.Start(timestamp_ms=1002))
    answer = await service.ListOffsets(request, caller)
    assert (answer.offset, answer.log_start_offset, answer.high_watermark) == (1, 0, 2)
    ids = [await service.InitProducer(pb.InitProducerRequest(), caller) for _ in range(2)]
    assert [(each.producer_id, each.producer_epoch) for each in ids] == [(1, 0), (2, 0)]


@pytest.mark.parametrize(
    "settings",
    [
        {"max_record_bytes": 0},
        {"max_record_bytes": 2000, "max_batch_bytes": 1000},
        {"max_batch_bytes": 8 * 1024 * 1024},
        {"fetch_bytes": 2000, "max_fetch_bytes": 1000},
        {"max_fetch_bytes": 16 * 1024 * 1024},
        {"max_unanswered_requests": 0},
        {"max_unanswered_bytes": 1000},
        {"heartbeat_s": 0.0},
        {"max_wait_s": -1.0},
    ],
)
def test_invalid_limits_are_refused(settings: dict[str, int]) -> None:
    with pytest.raises(ConfigError):
        Limits(**settings)


# --------------------------------------------------------------------------------------- notes


async def test_client_state_is_stored_and_returned_by_partition(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await service.Produce(produce(b"a", b"b"), caller)
    at = {"topic": "t", "partition": 0}
    fenced = await service.Fence(pb.FenceRequest(token=7, **at), caller)
    assert fenced.token == 7
    noted = pb.SetCheckpointRequest(name="billing", offset=2, **at)
    assert (await service.SetCheckpoint(noted, caller)).offset == 2
    back = pb.SetCheckpointRequest(name="billing", offset=1, **at)
    assert (await service.SetCheckpoint(back, caller)).offset == 2
    notes = await service.GetNotes(pb.NotesRequest(**at), caller)
    assert (notes.fencing_token, dict(notes.checkpoints)) == (7, {"billing": 2})
    await service.ForgetCheckpoint(pb.ForgetCheckpointRequest(name="billing", **at), caller)
    assert not (await service.GetNotes(pb.NotesRequest(**at), caller)).checkpoints


async def test_produce_at_succeeds_only_at_the_end_of_the_partition(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    batch = produce(b"a", b"b").batch
    request = pb.ProduceAtRequest(topic="t", partition=0, batch=batch, expected_end=0)
    assert (await service.ProduceAt(request, caller)).base_offset == 0
    error = await failure(service.ProduceAt(request, caller))
    assert isinstance(error, WrongExpectedOffset)
    assert (error.expected, error.end) == (0, 2)


async def test_a_batch_with_a_stale_fencing_token_is_refused(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await service.Fence(pb.FenceRequest(topic="t", partition=0, token=7), caller)
    stale = produce(b"late", request_id=4)
    stale.batch.fencing_token = 6
    error = await failure(service.Produce(stale, caller))
    assert isinstance(error, StaleFencingToken)
    assert (error.token, error.newest) == (6, 7)

    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        yield stale
        stale.batch.fencing_token = 7
        yield stale

    answers = [each async for each in service.ProduceStream(duplex_of(requests()), caller)]
    assert [each.error.reason for each in answers] == ["STALE_FENCING_TOKEN", ""]


async def test_records_are_appended_and_read_by_key(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await cluster.propose(alter_topic={"name": "t", "config": {"key_index": True}})
    await asyncio.sleep(1)  # until the key index is open
    records = [RecordData(b"1", b"a"), RecordData(b"2", b"b"), RecordData(None, b"a", {"h": b"x"})]
    body = encode_body(records)
    message = pb.Batch(body=body, record_count=3, body_crc=crc32c(body))
    appended = await service.AppendKeyed(pb.AppendKeyedRequest(topic="t", batch=message), caller)
    assert (appended.base_offset, appended.versions) == (0, [0, 0, 1])
    request = pb.ReadKeyRequest(topic="t", key=b"a", reverse=True, max_records=1)
    read = await service.ReadKey(request, caller)
    assert [(each.offset, each.version) for each in read.records] == [(2, 1)]
    assert (
        read.records[0].record
        == parse_body(encode_record(records[2])).records[0].SerializeToString()
    )
    assert read.has_more
    # A key whose newest record is a tombstone is not listed.
    await cluster.broker.produce("t", 0, Draft.of(encode_body(records[:1]), 1))
    listed = await service.ListKeys(pb.ListKeysRequest(topic="t", max_keys=1), caller)
    assert (listed.keys, listed.next_after) == ([b"a"], b"a")
    listed = await service.ListKeys(pb.ListKeysRequest(topic="t", after=b"a"), caller)
    assert (listed.keys, listed.HasField("next_after")) == ([b"b"], False)


async def test_a_read_after_an_append_does_not_write_the_key_index(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    await cluster.propose(alter_topic={"name": "t", "config": {"key_index": True}})
    await asyncio.sleep(1)  # until the key index is open
    index = cluster.nodes["a"].controller.key_indexes[cluster.group("t")]
    covered = index.covered_index
    for count in range(1, 4):
        await cluster.broker.produce("t", 0, Draft.of(encode_body([RecordData(b"1", b"a")]), 1))
        read = await service.ReadKey(pb.ReadKeyRequest(topic="t", key=b"a"), caller)
        assert [each.version for each in read.records] == [*range(count)]
    assert index.covered_index == covered
