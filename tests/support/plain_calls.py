"""Calls the services of ``plain.proto`` as a generated stub does."""

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from quorumlog.protocol._pb import plain_pb2 as pb

_METHODS = {
    method.name: method
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


class PlainCalls:
    """``calls("Read", topic="t")`` returns gRPC's object for that call."""

    def __init__(self, channel, metadata=()):
        self._channel = channel
        self._options = {"metadata": metadata, "timeout": 120}

    def __call__(self, name, /, **fields):
        method = _METHODS[name]
        request, response = map(GetMessageClass, (method.input_type, method.output_type))
        path = f"/{method.containing_service.full_name}/{name}"
        arguments = path, request.SerializeToString, response.FromString
        if method.client_streaming:
            return self._channel.stream_stream(*arguments)(**self._options)
        kind = self._channel.unary_stream if method.server_streaming else self._channel.unary_unary
        return kind(*arguments)(request(**fields), **self._options)

    async def join(self, topic, group, **fields):
        member = PlainMember(self("JoinGroup"))
        await member.send(join={"topic": topic, "group": group, **fields})
        assert not (await member.call.read()).records
        return member


class PlainMember:
    """One call of JoinGroup."""

    def __init__(self, call):
        self.call = call
        self.attempts = []

    async def send(self, **fields):
        await self.call.write(pb.JoinGroupRequest(**fields))

    async def take(self, count):
        """Return at least ``count`` records, by their ids."""
        records = {}
        while len(records) < count:
            response = await self.call.read()
            records.update(enumerate(response.records, response.first_id))
            self.attempts += response.attempts
        return records

    async def until_stopped(self):
        """Return the records that arrive before the node confirms a stop."""
        records = []
        while not (response := await self.call.read()).is_stopped:
            records += response.records
        return records

    async def end(self):
        while await self.call.read() is not grpc.aio.EOF:
            pass

    async def leave(self):
        await self.call.done_writing()
        await self.end()


async def reason_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return raised.value.trailing_metadata()["quorumlog-reason"]
