"""The services behind a real gRPC server on the loopback interface."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.rpc.error_details_pb2 import LocalizedMessage
from google.rpc.status_pb2 import Status

from quorumlog._shared.net.channels import SERVER_OPTIONS, open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog.api.serving.grpc_handlers import GrpcHandlers
from quorumlog.api.serving.reflected_symbols import ReflectedSymbols
from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OffsetOutOfRange,
    QuorumlogError,
    UnknownTopic,
)
from quorumlog.protocol._pb import plain_pb2, proglog_pb2, quorumlog_pb2
from quorumlog.server.broker.limits import Limits
from quorumlog.types import MAX_MESSAGE_BYTES
from support.brokers import Brokers
from support.grpc_servers import stop_server
from support.grpc_stubs import plain_pb2_grpc, proglog_pb2_grpc, quorumlog_pb2_grpc
from support.requests import produce, values_of


@pytest.fixture
async def cluster():
    """One node, because in real time a busy machine could cause elections."""
    async with Brokers("a") as cluster:
        await cluster.create("t", partitions=2)
        yield cluster


@pytest.fixture
async def channel(cluster: Brokers) -> AsyncIterator[grpc.aio.Channel]:
    server = grpc.aio.server(options=SERVER_OPTIONS)
    server.add_generic_rpc_handlers([GrpcHandlers(cluster.services)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with open_channel(f"127.0.0.1:{port}") as channel:
        yield channel
    await stop_server(server)


def log_stub(channel: grpc.aio.Channel) -> Any:
    return quorumlog_pb2_grpc.LogStub(channel)


async def rpc_failure(call: Any) -> QuorumlogError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return error_from_rpc(caught.value)


async def test_typed_errors_survive_the_wire(cluster: Brokers, channel: grpc.aio.Channel) -> None:
    log = log_stub(channel)
    unknown = await rpc_failure(log.Produce(produce(b"a", topic="nö")))
    assert isinstance(unknown, UnknownTopic)
    assert unknown.topic == "nö"
    request = quorumlog_pb2.FetchRequest(topic="t", start=quorumlog_pb2.Start(offset=5))
    outside = await rpc_failure(log.Fetch(request))
    assert isinstance(outside, OffsetOutOfRange)
    assert (outside.offset, outside.start, outside.end) == (5, 0, 0)
    cluster.refuse_next_batch(NotLeader(leader="b:7400"))
    moved = await rpc_failure(log.Produce(produce(b"a")))
    assert isinstance(moved, NotLeader)
    assert moved.leader == "b:7400"
    huge = await rpc_failure(log.Produce(produce(b"a", topic="x" * 100_000)))
    assert type(huge) is UnknownTopic


async def test_a_message_over_the_limit_is_not_retryable(channel: grpc.aio.Channel) -> None:
    big = produce(b"x" * (MAX_MESSAGE_BYTES + 1))
    error = await rpc_failure(log_stub(channel).Produce(big))
    assert type(error) is InvalidArgument


async def test_a_pack_of_millions_of_requests_is_refused_before_parsing(
    cluster: Brokers, channel: grpc.aio.Channel
) -> None:
    hostile = b"\x2a\x00" * 1_000_000
    kind = quorumlog_pb2.ProduceResponse.FromString
    single = channel.unary_unary("/quorumlog.v1.Log/Produce", response_deserializer=kind)
    await rpc_failure(single(hostile))
    stream = channel.stream_stream("/quorumlog.v1.Log/ProduceStream", response_deserializer=kind)()
    await stream.write(hostile)
    assert type(await rpc_failure(stream.read())) is InvalidArgument
    assert cluster.submitted == []


async def test_a_produce_stream_continues_after_an_error(
    cluster: Brokers, channel: grpc.aio.Channel
) -> None:
    stream = log_stub(channel).ProduceStream()
    requests = [
        produce(b"a", request_id=1),
        produce(b"b", request_id=2, topic="nope"),
        produce(b"c", request_id=3, partition=1),
    ]
    for request in requests:
        await stream.write(request)
    answers = [await stream.read() for _ in requests]
    await stream.write(produce(b"d", request_id=4))
    answers.append(await stream.read())
    await stream.done_writing()
    assert await stream.read() is grpc.aio.EOF
    assert {each.request_id: each.error.reason for each in answers} == {
        1: "",
        2: "UNKNOWN_TOPIC",
        3: "",
        4: "",
    }
    assert await stream.code() is grpc.StatusCode.OK


async def test_a_cancelled_consume_stream_ends_its_handler(
    cluster: Brokers, channel: grpc.aio.Channel
) -> None:
    before = len(asyncio.all_tasks())
    consumer = log_stub(channel).Consume(quorumlog_pb2.ConsumeRequest(topic="t", follow=True))
    for value in (b"a", b"b"):
        await log_stub(channel).Produce(produce(value))
        assert values_of(await consumer.read()) == [value]
    consumer.cancel()
    async with asyncio.timeout(5):
        while len(asyncio.all_tasks()) > before:
            await asyncio.sleep(0)


async def test_an_abandoned_produce_stream_leaves_no_task(
    cluster: Brokers, channel: grpc.aio.Channel
) -> None:
    before = len(asyncio.all_tasks())
    cluster.holds_acks = True
    stream = log_stub(channel).ProduceStream()
    await stream.write(produce(b"a"))
    async with asyncio.timeout(5):
        while not cluster.submitted:
            await asyncio.sleep(0)
        stream.cancel()
        while len(asyncio.all_tasks()) > before:
            await asyncio.sleep(0)


@pytest.mark.long
async def test_batches_of_one_mebibyte_are_read_back(
    cluster: Brokers, channel: grpc.aio.Channel
) -> None:
    limits = Limits()
    value = b"x" * (limits.max_record_bytes - 1)

    async def requests() -> AsyncIterator[quorumlog_pb2.ProduceRequest]:
        for at in range(20):
            yield produce(value, request_id=at)

    answers = [each.request_id async for each in log_stub(channel).ProduceStream(requests())]
    assert answers == list(range(20))
    request = quorumlog_pb2.ConsumeRequest(topic="t", max_bytes=limits.max_fetch_bytes)
    read = [each async for each in log_stub(channel).Consume(request)]
    assert sum(len(values_of(each)) for each in read) == 20


async def test_a_proglog_client_works_unchanged(channel: grpc.aio.Channel) -> None:
    log: Any = proglog_pb2_grpc.LogStub(channel)
    record = proglog_pb2.Record(value=b"hello world")
    produced = await log.Produce(proglog_pb2.ProduceRequest(record=record))
    assert produced.offset == 0
    consumed = await log.Consume(proglog_pb2.ConsumeRequest(offset=produced.offset))
    assert consumed.record.value == b"hello world"
    error = await rpc_failure(log.Consume(proglog_pb2.ConsumeRequest(offset=1)))
    assert isinstance(error, OffsetOutOfRange)
    servers = await log.GetServers(proglog_pb2.GetServersRequest())
    assert [each.id for each in servers.servers if each.is_leader] == ["a"]


def localized(error: grpc.aio.AioRpcError) -> list[tuple[str, str]]:
    status = Status.FromString(error.trailing_metadata()["grpc-status-details-bin"])
    messages = []
    for detail in status.details:
        message = LocalizedMessage()
        if detail.Unpack(message):
            messages.append((message.locale, message.message))
    return messages


async def test_proglog_gets_a_localized_message_for_an_offset_beyond_the_end(channel):
    log: Any = proglog_pb2_grpc.LogStub(channel)
    await log.Produce(proglog_pb2.ProduceRequest())
    for offset in (1, 2, 1 << 60):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await log.Consume(proglog_pb2.ConsumeRequest(offset=offset))
        assert caught.value.code() is grpc.StatusCode.OUT_OF_RANGE
        assert localized(caught.value) == [
            ("en-US", f"The requested offset is outside the log's range: {offset}")
        ]


async def test_the_records_service_works_with_the_default_limits_of_grpc(
    cluster: Brokers, channel: grpc.aio.Channel
) -> None:
    records: Any = plain_pb2_grpc.RecordsStub(channel)
    almost = [plain_pb2.Record(value=bytes(1_000_000), headers={"n": b"1"})] * 4
    request = plain_pb2.AppendRequest(topic="t", partition=0, records=almost)
    answer = await records.Append(request)
    assert [each.offset for each in answer.positions] == [0, 1, 2, 3]
    read = [each async for each in records.Read(plain_pb2.ReadRequest(topic="t"))]
    assert [record.offset for each in read for record in each.records] == [0, 1, 2, 3]
    assert max(each.ByteSize() for each in read) < 4 * 1024 * 1024
    request.records.extend(almost)
    assert isinstance(await rpc_failure(records.Append(request)), InvalidArgument)


def test_reflection_finds_services_and_methods() -> None:
    symbols = ReflectedSymbols()
    for name in ("Log", "Log.Produce", "Records.Append", "AppendRequest", "AppendRequest.topic"):
        assert symbols.FindFileContainingSymbol(f"quorumlog.v1.{name}").package == "quorumlog.v1"
    for name in ("quorumlog.v1.Log.Missing", "quorumlog.v1.Missing.Produce", "missing", ""):
        with pytest.raises(KeyError):
            symbols.FindFileContainingSymbol(name)


@pytest.mark.usefixtures("channel")  # for real time, and for our handlers, which filter the log
async def test_a_send_to_a_caller_that_has_gone_logs_no_error(caplog) -> None:
    """The final status can fail like this too, but only in a race that no test can force."""
    path = "/quorumlog.v1.Log/Consume"
    tasks = asyncio.Queue()

    async def write_too_much(request, context):
        await context.write(b"")
        tasks.put_nowait(asyncio.current_task())
        await context.write(bytes(MAX_MESSAGE_BYTES))

    _, service, name = path.split("/")
    handlers = {name: grpc.unary_stream_rpc_method_handler(write_too_much)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(service, handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with open_channel(f"127.0.0.1:{port}") as channel:
        for _ in range(20):
            call = channel.unary_stream(path)(b"")
            task = await tasks.get()
            call.cancel()
            await asyncio.wait([task])
    await stop_server(server)
    assert "ExecuteBatchError" not in caplog.text
    of_the_program = "ExecuteBatchError raised in core by servicer method [/shop.Orders/List]"
    logging.getLogger("grpc._cython.cygrpc").error(of_the_program)
    assert of_the_program in caplog.text
