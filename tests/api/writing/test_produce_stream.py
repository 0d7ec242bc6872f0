"""Several requests and several responses in one message of a produce stream."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator

import pytest
from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.scheduler import Work
from quorumlog.api.log_service import LogService
from quorumlog.errors import InvalidArgument, Overloaded
from quorumlog.log.format.batch import CODEC_ZSTD
from quorumlog.log.format.compression import compress
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.broker.limits import Limits
from quorumlog.types import MAX_MESSAGE_BYTES, MAX_PACKED_REQUESTS
from support.brokers import Brokers
from support.handler_calls import duplex_of, failure, settle
from support.requests import produce
from support.steps import let_steps_take


class Stream:
    """The client's side of the call: sends requests and collects the response messages."""

    def __init__(self, service: LogService) -> None:
        self.messages: list[pb.ProduceResponse] = []
        self._queue: asyncio.Queue[pb.ProduceRequest | None] = asyncio.Queue()
        self._task = asyncio.create_task(self._run(service))

    async def _requests(self) -> AsyncIterator[pb.ProduceRequest]:
        while (request := await self._queue.get()) is not None:
            yield request

    async def _run(self, service: LogService) -> None:
        async for message in service.ProduceStream(duplex_of(self._requests()), LOCAL_CALLER):
            self.messages.append(pb.ProduceResponse.FromString(message.SerializeToString()))

    async def send(self, *messages: pb.ProduceRequest) -> None:
        for message in messages:
            self._queue.put_nowait(message)
        await settle()

    async def finish(self) -> None:
        self._queue.put_nowait(None)
        await self._task

    @property
    def ids(self) -> list[list[int]]:
        """Return the request ids in each response message."""
        return [[each.request_id for each in [message, *message.more]] for message in self.messages]


def packed(*requests: pb.ProduceRequest, takes_packed: bool = True) -> pb.ProduceRequest:
    """Pack ``requests`` into one message."""
    message = pb.ProduceRequest(takes_packed=takes_packed)
    message.MergeFrom(requests[0])
    message.more.extend(requests[1:])
    return message


@pytest.fixture
def service(cluster: Brokers) -> LogService:
    return LogService(cluster.broker)


async def test_packed_requests_are_submitted_in_order_and_get_one_response_message(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    await stream.send(packed(*(produce(b"%d" % at, request_id=at) for at in range(5))))
    assert len(cluster.submitted) == 5
    cluster.acknowledge(batches=3)
    await settle()
    cluster.acknowledge()
    await stream.finish()
    assert stream.ids == [[0, 1, 2], [3, 4]]
    answers = [each for message in stream.messages for each in [message, *message.more]]
    assert [each.base_offset for each in answers] == [0, 1, 2, 3, 4]
    assert all(message.takes_packed for message in stream.messages)


async def test_responses_of_one_turn_share_a_message(cluster: Brokers, service: LogService) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    await stream.send(*(packed(produce(b"a", request_id=at)) for at in range(4)))
    cluster.acknowledge()
    await stream.finish()
    assert stream.ids == [[0, 1, 2, 3]]


async def test_a_client_without_support_for_packs_gets_one_response_per_message(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    await stream.send(*(produce(b"a", request_id=at) for at in range(4)))
    cluster.acknowledge()
    await stream.finish()
    assert stream.ids == [[0], [1], [2], [3]]


@pytest.mark.parametrize(("size_bytes", "counts"), [(1, [0, 4]), (300_000, [0, 1, 2, 4])])
async def test_other_tasks_run_only_after_a_large_compressed_batch_in_a_pack(
    cluster: Brokers, service: LogService, size_bytes: int, counts: list[int]
) -> None:
    """A hundred bytes can be a megabyte after decompression, so a pack of such batches must not
    block other tasks."""
    requests = [produce(b"a" * size_bytes, request_id=number) for number in range(2)]
    requests += [produce(b"b", request_id=number) for number in (2, 3)]
    for request in requests[:2]:
        frame = compress(request.batch.body)
        request.batch.MergeFrom(pb.Batch(body=frame, body_crc=crc32c(frame), codec=CODEC_ZSTD))
    let_steps_take(0.001)
    assert await submitted_between_turns(cluster, service, requests) == counts


@pytest.mark.parametrize(("size_bytes", "counts"), [(1000, [0, 4]), (150_000, [0, 2, 4])])
async def test_other_tasks_run_between_large_plain_batches(
    cluster: Brokers, service: LogService, size_bytes: int, counts: list[int]
) -> None:
    requests = [produce(b"a" * size_bytes, request_id=number) for number in range(4)]
    let_steps_take(0.001)
    assert await submitted_between_turns(cluster, service, requests) == counts


@pytest.mark.parametrize(("records", "waits"), [(10, False), (1000, True)])
async def test_a_batch_of_many_records_waits_for_a_step_and_keeps_its_place(
    service: LogService, records: int, waits: bool
) -> None:
    scheduler = let_steps_take(0.001)
    stream = Stream(service)
    await stream.send(produce(*[b"a"] * records), produce(b"b", request_id=1))
    await stream.finish()
    assert (scheduler.waited_s[Work.BULK_WRITE] > 0) == waits
    assert [each.base_offset for each in stream.messages] == [0, records]


async def test_small_requests_do_not_overtake_large_ones(
    cluster: Brokers, service: LogService
) -> None:
    let_steps_take(0.001)
    stream = Stream(service)
    sizes = [100_000, 1, 300_000, 1]
    await stream.send(*(produce(b"a" * size, request_id=at) for at, size in enumerate(sizes)))
    await stream.finish()
    answers = [(each.request_id, each.base_offset) for each in stream.messages]
    assert answers == [(0, 0), (1, 1), (2, 2), (3, 3)]


@pytest.mark.parametrize(("size_bytes", "counts"), [(1, [0, 4]), (150_000, [0, 2, 4])])
async def test_other_tasks_run_between_large_batches_that_the_node_compresses(
    cluster: Brokers, service: LogService, size_bytes: int, counts: list[int]
) -> None:
    await cluster.create("packed", 1, len(cluster.names), leader="a", compression="gzip")
    requests = [produce(b"a" * size_bytes, request_id=number) for number in range(4)]
    for request in requests:
        request.topic = "packed"
    let_steps_take(0.001)
    assert await submitted_between_turns(cluster, service, requests) == counts


async def submitted_between_turns(
    cluster: Brokers, service: LogService, requests: list[pb.ProduceRequest]
) -> list[int]:
    """Send ``requests`` in one message. Return how many of them other tasks saw submitted."""
    seen: list[int] = []
    loop = asyncio.get_running_loop()

    def look() -> None:
        seen.append(len(cluster.submitted))
        if len(cluster.submitted) < len(requests):
            loop.call_soon(look)

    stream = Stream(service)
    await settle()
    look()
    await stream.send(packed(*requests))
    await stream.finish()
    return sorted(set(seen))


async def test_an_error_of_a_packed_request_does_not_affect_the_others(
    cluster: Brokers, service: LogService
) -> None:
    bad = produce(b"b", request_id=2)
    bad.batch.body_crc ^= 1
    stream = Stream(service)
    await stream.send(
        packed(
            produce(b"a", request_id=1),
            bad,
            produce(b"c", request_id=3, topic="nope"),
            produce(b"d", request_id=4),
        )
    )
    await stream.finish()
    reasons = {
        each.request_id: each.error.reason
        for message in stream.messages
        for each in [message, *message.more]
    }
    assert reasons == {1: "", 2: "INVALID_BATCH", 3: "UNKNOWN_TOPIC", 4: ""}


async def test_the_largest_pack_is_accepted(service: LogService) -> None:
    stream = Stream(service)
    count = MAX_PACKED_REQUESTS
    await stream.send(packed(*(produce(b"a", request_id=at) for at in range(count))))
    await stream.finish()
    assert stream.ids == [list(range(count))]


async def test_more_responses_than_a_pack_allows_are_several_messages(
    cluster: Brokers, service: LogService
) -> None:
    cluster.holds_acks = True
    stream = Stream(service)
    count = MAX_PACKED_REQUESTS + 2
    await stream.send(*(packed(produce(b"a", request_id=at)) for at in range(count)))
    cluster.acknowledge()
    await stream.finish()
    assert [len(ids) for ids in stream.ids] == [MAX_PACKED_REQUESTS, 2]
    assert [one for ids in stream.ids for one in ids] == list(range(count))


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(packed(*[produce(b"a")] * (MAX_PACKED_REQUESTS + 1)), id="one too many"),
        pytest.param(
            packed(produce(b"a"), packed(produce(b"b"), produce(b"c"))), id="a pack in a pack"
        ),
    ],
)
async def test_an_invalid_pack_ends_the_stream_and_appends_nothing(
    cluster: Brokers, service: LogService, message: pb.ProduceRequest
) -> None:
    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        yield message

    error = await failure(aiter(service.ProduceStream(duplex_of(requests()), LOCAL_CALLER)))
    assert isinstance(error, InvalidArgument)
    assert cluster.submitted == []


async def test_a_single_call_refuses_a_pack(
    cluster: Brokers, service: LogService, caller: Caller
) -> None:
    call = service.Produce(packed(produce(b"a"), produce(b"b")), caller)
    assert isinstance(await failure(call), InvalidArgument)
    assert cluster.submitted == []


async def test_reading_stops_at_the_limit_of_unanswered_packed_requests(cluster: Brokers) -> None:
    cluster.holds_acks = True
    stream = Stream(LogService(cluster.broker, Limits(max_unanswered_requests=3)))
    four = packed(*(produce(b"a", request_id=at) for at in range(4)))
    await stream.send(four, four)
    assert len(cluster.submitted) == 4
    cluster.acknowledge(batches=1)
    await settle()
    assert len(cluster.submitted) == 4, "three are unanswered still"
    cluster.acknowledge(batches=1)
    await settle()
    assert len(cluster.submitted) == 8
    cluster.holds_acks = False
    cluster.acknowledge()
    await stream.finish()


async def test_the_limit_of_unanswered_bytes_includes_topic_names(cluster: Brokers) -> None:
    read = []

    async def requests() -> AsyncIterator[pb.ProduceRequest]:
        for at in range(10):
            read.append(at)
            yield produce(b"a", topic="x" * 1000)

    limits = Limits(max_unanswered_bytes=MAX_MESSAGE_BYTES + 2500)
    answers = LogService(cluster.broker, limits).ProduceStream(duplex_of(requests()), LOCAL_CALLER)
    await anext(answers)
    # The client does not read the next response.
    await settle()
    assert read == [0, 1, 2]
    assert len([answer async for answer in answers]) == 9


@pytest.mark.parametrize("has_cause", [False, True])
async def test_a_refused_request_is_freed_without_the_garbage_collector(
    cluster: Brokers, service: LogService, monkeypatch: pytest.MonkeyPatch, has_cause: bool
) -> None:
    """An overloaded node refuses megabytes at a time, and puts full collections off."""
    errors: weakref.WeakSet[Overloaded] = weakref.WeakSet()

    def noted(error: Overloaded) -> Overloaded:
        errors.add(error)
        return error

    def refuse(*_: object) -> None:
        if not has_cause:
            raise noted(Overloaded("no room"))
        try:
            raise MemoryError
        except MemoryError as cause:
            raise noted(Overloaded("no room")) from cause

    monkeypatch.setattr(cluster.broker, "produce", refuse)
    stream = Stream(service)
    gc.disable()
    try:
        await stream.send(produce(b"a"))
        await stream.finish()
        assert [message.error.reason for message in stream.messages] == [Overloaded.reason]
        assert not errors
    finally:
        gc.enable()
