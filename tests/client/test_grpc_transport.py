"""The gRPC transport with a small server on the loopback interface."""

import asyncio
import gc
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any

import grpc
import grpc.aio
import pytest
from grpc._cython import cygrpc

from quorumlog._shared.net.rpc_status import status_of
from quorumlog.client import grpc_transport
from quorumlog.client.client import AsyncClient
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.transport import LOG_SERVICE, Connection, deliver_responses
from quorumlog.errors import Closed, NotLeader, OutcomeUnknown, ProtocolError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.grpc_servers import stop_server
from support.grpc_stubs import quorumlog_pb2_grpc as pb_grpc
from support.waiting import until


class Servicer(pb_grpc.LogServicer):
    """A server with the responses that the tests need."""

    async def InitProducer(self, request: Any, context: Any) -> pb.InitProducerResponse:
        return pb.InitProducerResponse(producer_id=42)

    async def Fetch(self, request: Any, context: Any) -> pb.FetchResponse:
        if request.topic == "slow":
            await asyncio.Event().wait()
        code, message, metadata = status_of(NotLeader(leader="other:7400"))
        await context.abort(code, message, metadata)
        raise AssertionError

    async def Consume(self, request: Any, context: Any) -> AsyncIterator[pb.FetchResponse]:
        for number in range(3):
            yield pb.FetchResponse(next_offset=number)
        if request.follow:
            await asyncio.Event().wait()

    async def ProduceStream(
        self, requests: AsyncIterator[pb.ProduceRequest], context: Any
    ) -> AsyncIterator[pb.ProduceResponse]:
        async for request in requests:
            yield pb.ProduceResponse(request_id=request.request_id)
            if request.request_id == 13:
                return


@pytest.fixture
async def server() -> AsyncIterator[tuple[grpc.aio.Server, str]]:
    server = grpc.aio.server()
    pb_grpc.add_LogServicer_to_server(Servicer(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield server, f"127.0.0.1:{port}"
    await stop_server(server)


@pytest.fixture
async def connection(server: tuple[grpc.aio.Server, str]) -> AsyncIterator[Connection]:
    connection = GrpcConnector().connect(server[1])
    yield connection
    await connection.close()


async def test_a_unary_call_returns_its_response_or_a_typed_error(connection: Connection) -> None:
    response = await connection.unary(
        LOG_SERVICE + "InitProducer", pb.InitProducerRequest(), pb.InitProducerResponse, 5.0
    )
    assert response.producer_id == 42
    with pytest.raises(NotLeader) as caught:
        await connection.unary(LOG_SERVICE + "Fetch", pb.FetchRequest(), pb.FetchResponse, 5.0)
    assert caught.value.leader == "other:7400"


async def test_a_call_without_response_is_outcome_unknown(connection: Connection) -> None:
    with pytest.raises(OutcomeUnknown):
        await connection.unary(
            LOG_SERVICE + "Fetch", pb.FetchRequest(topic="slow"), pb.FetchResponse, 0.05
        )


async def test_a_refused_connection_is_unavailable() -> None:
    connection = GrpcConnector().connect("127.0.0.1:1")
    with pytest.raises(Unavailable):
        await connection.unary(LOG_SERVICE + "Fetch", pb.FetchRequest(), pb.FetchResponse, 5.0)
    stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
    with pytest.raises(Unavailable):
        await stream.receive()
    await connection.close()


async def test_a_duplex_stream_ends_when_the_server_closes_it(
    connection: Connection,
) -> None:
    stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
    for number in (1, 2, 13):
        await stream.send(pb.ProduceRequest(request_id=number))
        response = await stream.receive()
        assert response is not None
        assert response.request_id == number
    assert await stream.receive() is None
    with pytest.raises(Unavailable):
        await stream.send(pb.ProduceRequest(request_id=14))


async def test_a_handler_gets_all_responses_of_a_duplex_stream(connection: Connection) -> None:
    stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
    responses: list[pb.ProduceResponse] = []
    delivering = asyncio.ensure_future(deliver_responses(stream, responses.append))
    for number in range(1, 14):
        await stream.send(pb.ProduceRequest(request_id=number))
    await delivering
    assert [each.request_id for each in responses] == [*range(1, 14)]


async def test_a_server_stream_is_read_to_its_end(connection: Connection) -> None:
    stream = connection.stream(LOG_SERVICE + "Consume", pb.FetchResponse, pb.ConsumeRequest())
    offsets = []
    while (response := await stream.receive()) is not None:
        offsets.append(response.next_offset)
    assert offsets == [0, 1, 2]


async def test_cancelling_a_stream_raises_an_error_in_a_pending_receive(
    connection: Connection,
) -> None:
    request = pb.ConsumeRequest(follow=True)
    stream = connection.stream(LOG_SERVICE + "Consume", pb.FetchResponse, request)
    for _ in range(3):
        await stream.receive()
    pending = asyncio.ensure_future(stream.receive())
    await asyncio.sleep(0)
    stream.cancel()
    with pytest.raises(Unavailable):
        await pending
    with pytest.raises(Unavailable):
        await stream.receive()


async def test_a_cancelled_task_stays_cancelled(connection: Connection) -> None:
    request = pb.ConsumeRequest(follow=True)
    stream = connection.stream(LOG_SERVICE + "Consume", pb.FetchResponse, request)
    for _ in range(3):
        await stream.receive()
    pending = asyncio.ensure_future(stream.receive())
    await asyncio.sleep(0)
    pending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await pending
    stream.cancel()


async def test_a_stopped_server_breaks_the_stream(
    server: tuple[grpc.aio.Server, str], connection: Connection
) -> None:
    stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
    await stream.send(pb.ProduceRequest(request_id=1))
    await stream.receive()
    await stop_server(server[0])
    with pytest.raises((Unavailable, OutcomeUnknown)):
        await stream.receive()


async def test_a_call_on_a_closed_connection_is_an_error() -> None:
    connection = GrpcConnector().connect("127.0.0.1:1")
    await connection.close()
    await connection.close()
    with pytest.raises(Unavailable):
        await connection.unary(LOG_SERVICE + "Fetch", pb.FetchRequest(), pb.FetchResponse, 5.0)


async def test_a_response_that_cannot_be_decoded_is_an_error() -> None:
    """gRPC returns None instead of a response that it cannot decode."""

    async def answer(request: bytes, context: object) -> bytes:
        return b"\xff\xff\xff"

    async def answers(request: bytes, context: object) -> AsyncIterator[bytes]:
        yield b"\xff\xff\xff"

    handlers = {
        "InitProducer": grpc.unary_unary_rpc_method_handler(answer),
        "Consume": grpc.unary_stream_rpc_method_handler(answers),
    }
    server = grpc.aio.server()
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler(LOG_SERVICE.strip("/"), handlers),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    connection = GrpcConnector().connect(f"127.0.0.1:{port}")
    with pytest.raises(OutcomeUnknown, match="InitProducer cannot be decoded"):
        await connection.unary(
            f"{LOG_SERVICE}InitProducer", pb.InitProducerRequest(), pb.InitProducerResponse, 5.0
        )
    stream = connection.stream(f"{LOG_SERVICE}Consume", pb.FetchResponse, pb.ConsumeRequest())
    with pytest.raises(ProtocolError, match="cannot be decoded"):
        await stream.receive()
    await connection.close()
    await stop_server(server)


async def test_closing_a_connection_does_not_cancel_the_task_of_a_call(
    server: tuple[grpc.aio.Server, str],
) -> None:
    connection = GrpcConnector().connect(server[1])
    request = pb.FetchRequest(topic="slow")
    pending = asyncio.ensure_future(
        connection.unary(LOG_SERVICE + "Fetch", request, pb.FetchResponse, 30.0)
    )
    await connection.unary(
        LOG_SERVICE + "InitProducer", pb.InitProducerRequest(), pb.InitProducerResponse, 5.0
    )
    await connection.close()
    with pytest.raises(Closed):
        await pending


class Silent:
    """Accepts every call and never responds."""

    def __init__(self) -> None:
        self.called = asyncio.Event()

    def service(self, handler_call_details: Any) -> Any:
        return grpc.unary_unary_rpc_method_handler(self._wait)

    async def _wait(self, request: Any, context: Any) -> None:
        self.called.set()
        await asyncio.Event().wait()


async def test_closing_a_client_ends_the_calls_of_other_tasks_with_closed() -> None:
    server, silent = grpc.aio.server(), Silent()
    server.add_generic_rpc_handlers((silent,))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    client = AsyncClient(f"127.0.0.1:{port}")
    calls = [
        asyncio.ensure_future(call)
        for call in (
            client.offsets("t"),
            client.create_topic("t"),
            client.append_at("t", 0, 0, [b"v"]),
            client.producer("t").send(b"v"),
            client.consumer("t").next_batch(),
        )
    ]
    await silent.called.wait()
    await client.close()
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} == {Closed}
    await stop_server(server)


def count_pending_operations() -> int:
    """Count the operations that gRPC has yet to complete in the running event loop."""
    loop = asyncio.get_running_loop()
    operations = [each for each in gc.get_objects() if type(each) is cygrpc.CallbackWrapper]
    parts = gc.get_referents(*operations)
    ours = [each for each in parts if isinstance(each, asyncio.Future) and each.get_loop() is loop]
    # A future with a result is complete, even if the thread that passed it on still refers to it.
    return sum(each.cancelled() or not each.done() for each in ours)


@pytest.mark.parametrize("use", ["running", "cancelled", "unread"])
@pytest.mark.parametrize("kind", ["unary", "server stream", "duplex stream"])
async def test_a_closing_connection_lets_grpc_complete_its_operations(
    server: tuple[grpc.aio.Server, str], kind: str, use: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next event loop of the process would get their completions, and log an error."""
    monkeypatch.setattr(grpc_transport, "_COMPLETION_S", 3600)

    async def start(connection: Connection) -> Callable[[], Coroutine[Any, Any, object]]:
        if kind == "unary":
            slow = pb.FetchRequest(topic="slow")
            return partial(connection.unary, LOG_SERVICE + "Fetch", slow, pb.FetchResponse, 30.0)
        if kind == "duplex stream":
            return connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse).receive
        request = pb.ConsumeRequest(follow=True)
        stream = connection.stream(LOG_SERVICE + "Consume", pb.FetchResponse, request)
        for _ in range(3):
            await stream.receive()
        return stream.receive

    async def program() -> None:
        connection = GrpcConnector().connect(server[1])
        receive = await start(connection)
        tasks = [] if use == "unread" else [asyncio.create_task(receive())]
        await init_producer(connection)
        has_call = (kind, use) != ("unary", "unread")
        assert count_pending_operations() > 0 or not has_call
        if use == "cancelled":
            tasks[0].cancel()
        closing = asyncio.create_task(connection.close())
        await until(lambda: count_pending_operations() == 0)
        assert closing.cancel() or not has_call
        await asyncio.gather(closing, *tasks, return_exceptions=True)

    # In another event loop than the server, which has operations of its own.
    await asyncio.to_thread(asyncio.run, program())


async def test_a_connection_without_cancelled_calls_closes_without_a_pause(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_transport, "_COMPLETION_S", 3600)
    await init_producer(connection)
    done, _ = await asyncio.wait([asyncio.create_task(connection.close())], timeout=60)
    assert done


class MethodRecorder(grpc.aio.UnaryUnaryClientInterceptor):
    def __init__(self) -> None:
        self.methods: list[bytes] = []

    async def intercept_unary_unary(self, proceed: Any, details: Any, request: Any) -> Any:
        self.methods.append(details.method)
        return await proceed(details, request)


async def test_a_tool_that_wraps_the_channel_functions_of_grpc_sees_the_calls(
    server: tuple[grpc.aio.Server, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gRPC instrumentation of OpenTelemetry works like this."""
    recorder = MethodRecorder()
    wrapped = partial(grpc.aio.insecure_channel, interceptors=[recorder])  # noqa: TID251 - a tool
    monkeypatch.setattr(grpc.aio, "insecure_channel", wrapped)
    connection = GrpcConnector().connect(server[1])
    await init_producer(connection)
    await connection.close()
    assert recorder.methods == [f"{LOG_SERVICE}InitProducer".encode()]


async def init_producer(connection: Connection) -> pb.InitProducerResponse:
    return await connection.unary(
        LOG_SERVICE + "InitProducer", pb.InitProducerRequest(), pb.InitProducerResponse, 5.0
    )
