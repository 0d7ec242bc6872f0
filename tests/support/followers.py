"""Follows partition 0 of a topic from offset 0, by each protocol, and without any retry."""

import asyncio
from contextlib import aclosing
from functools import partial
from uuid import uuid4

import grpc
import h11

from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.protocol._pb import proglog_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import DEFAULT_TOPIC
from support.http_calls import Api
from support.plain_calls import PlainCalls

TOPIC = DEFAULT_TOPIC
"""proglog reads no other."""
KEY = b"k"
"""The protocols with a filter ask for it."""
ENDED = "ENDED"
"""The end of a follower that was told no reason."""

_LOG = "/quorumlog.v1.Log/"


class _Refused(Exception):
    """Has the reason of an HTTP error."""


class Follower:
    """It collects ``offsets`` until ``end`` has the reason of an error."""

    def __init__(self, protocol, node, token):
        self.protocol, self.node = protocol, node
        self.offsets, self.end = [], None
        self._token = token
        self._topic = {"topic": TOPIC, "topic_id": node._broker.metadata.topic_id(TOPIC)}
        self._consume = pb.ConsumeRequest(**self._topic, start={"offset": 0}, follow=True)
        self.task = asyncio.create_task(self._run())

    async def _run(self):
        async with open_channel(self.node.address) as self._channel:
            try:
                async with aclosing(PROTOCOLS[self.protocol](self)) as responses:
                    async for offsets in responses:
                        self.offsets += offsets
                self.end = ENDED
            except grpc.aio.AioRpcError as error:
                reasons = error.trailing_metadata().get_all("quorumlog-reason")
                self.end = reasons[0] if reasons else error.code().name
            except _Refused as error:
                self.end = str(error)
            except (ConnectionError, h11.RemoteProtocolError):
                self.end = ENDED

    async def _stream(self, path, request, response_type):
        method = self._channel.stream_stream(path, response_deserializer=response_type.FromString)
        call = method(metadata=bearer(self._token))
        await call.write(request.SerializeToString())
        return call

    async def fetch(self):
        method, offset = self._channel.unary_unary(_LOG + "Fetch"), 0
        while True:
            request = pb.FetchRequest(**self._topic, start={"offset": offset}, max_wait_ms=30_000)
            encoded = await method(request.SerializeToString(), metadata=bearer(self._token))
            response = pb.FetchResponse.FromString(encoded)
            offset = response.next_offset
            yield _offsets_in(response)

    async def consume(self):
        async for response in await self._stream(_LOG + "Consume", self._consume, pb.FetchResponse):
            yield _offsets_in(response)

    async def tail(self):
        request = pb.TailRequest(id=1, consume=self._consume)
        async for message in await self._stream(_LOG + "Tail", request, pb.TailResponse):
            for delivery in message.deliveries:
                if not delivery.response:
                    return
                yield _offsets_in(pb.FetchResponse.FromString(delivery.response))

    async def selected(self):
        request = pb.ConsumeSelectedRequest(**self._topic, offset=0, add=[{"value": KEY}])
        call = await self._stream(_LOG + "ConsumeSelected", request, pb.ConsumeSelectedResponse)
        async for response in call:
            yield _offsets_in(response)

    async def proglog(self):
        path, request = "/log.v1.Log/ConsumeStream", proglog_pb2.ConsumeRequest()
        async for response in await self._stream(path, request, proglog_pb2.ConsumeResponse):
            yield [response.record.offset]

    async def read(self, method="Read", **fields):
        calls = PlainCalls(self._channel, bearer(self._token))
        async for response in calls(method, topic=TOPIC, offset=0, follow=True, **fields):
            yield [each.offset for each in response.records]

    async def member(self, **fields):
        calls = PlainCalls(self._channel, bearer(self._token))
        member = await calls.join(TOPIC, uuid4().hex, window=100, timeout_ms=300_000, **fields)
        while (response := await member.call.read()) is not grpc.aio.EOF:
            yield [each.offset for each in response.records]

    async def http(self, query=""):
        api = Api(self.node.http_address, token=self._token)
        async with api.open(f"GET /topics/{TOPIC}/follow?from=0{query}") as exchange:
            assert exchange.status == 200, await exchange.answer()
            while (event := await exchange.block()) is not None:
                if event.type == "error":
                    raise _Refused(event.data["error"])
                yield [event.data["offset"]] if event.data else []


AT_LEADER = {
    "Fetch": Follower.fetch,
    "Consume": Follower.consume,
    "Tail": Follower.tail,
    "ConsumeSelected": Follower.selected,
}
AT_ANY_NODE = {
    "proglog": Follower.proglog,
    "Read": Follower.read,
    "ReadFiltered": partial(Follower.read, method="ReadFiltered", filter={"key": KEY}),
    "group": Follower.member,
    "queue": partial(Follower.member, queue={}),
    "http": Follower.http,
    "filtered-http": partial(Follower.http, query="&key=k"),
}
PROTOCOLS = AT_LEADER | AT_ANY_NODE


def _offsets_in(response):
    headers = [each.header for each in iterate_batches(response.batches)]
    spans = [range(it.base_offset, it.next_offset) for it in headers if it.kind is Kind.RECORDS]
    return [offset for span in spans for offset in span]
