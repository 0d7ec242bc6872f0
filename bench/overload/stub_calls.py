"""The calls of gRPC stubs. Each has a deadline, and none waits in the client or is retried."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Final
from uuid import uuid4

import grpc
from google.protobuf.message import Message

from bench.overload.cluster import KEYS, SHORT_STORE, STORE, TABLE, VALUE, WRITTEN, Node
from bench.overload.load import Call, Failed, Kind
from quorumlog import Overloaded
from quorumlog.protocol._pb import plain_pb2, table_pb2

_DEADLINE_S: Final = 5.0
_OPTIONS: Final = (("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0))


def _append(_: int) -> Message:
    return plain_pb2.AppendRequest(topic=WRITTEN, records=[plain_pb2.Record(value=VALUE)])


def _append_events(number: int) -> Message:
    event = plain_pb2.Event(id=str(uuid4()), type="paid", data=b'"%s"' % VALUE)
    return plain_pb2.AppendEventsRequest(topic=STORE, stream=f"new-{number}", events=[event])


def _read_events(_: int) -> Message:
    return plain_pb2.ReadEventsRequest(topic=SHORT_STORE, position=0)


def _get(number: int) -> Message:
    return table_pb2.GetRequest(table=TABLE, keys=[f"key-{number % KEYS}"])


def kind_of(
    name: str,
    path: str,
    request_of: Callable[[int], Message],
    *,
    is_stream: bool = False,
    has_curve: bool = False,
) -> Kind:
    async def connect(stack: AsyncExitStack, nodes: list[Node], _: int) -> Call:
        channel = grpc.aio.insecure_channel(nodes[0].grpc, _OPTIONS)  # noqa: TID251 (as a stub's)
        stack.push_async_callback(channel.close)
        unary, stream = channel.unary_unary(path), channel.unary_stream(path)

        async def call(number: int) -> None:
            request = request_of(number).SerializeToString()
            try:
                if is_stream:
                    async for _ in stream(request, timeout=_DEADLINE_S):
                        pass
                else:
                    await unary(request, timeout=_DEADLINE_S)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                    raise Overloaded(error.details() or "") from None
                raise Failed(error.code().name) from None

        return call

    return Kind("stub", name, connect, has_curve)


KINDS: Final = (
    kind_of("append", "/quorumlog.v1.Records/Append", _append, has_curve=True),
    kind_of("append-events", "/quorumlog.v1.EventService/AppendEvents", _append_events),
    kind_of("read-events", "/quorumlog.v1.EventService/ReadEvents", _read_events, is_stream=True),
    kind_of("get", "/quorumlog.tables.v1.Tables/Get", _get),
)
