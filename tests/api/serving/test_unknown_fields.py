"""A node refuses a request with a field that it does not know, at any depth and in every call."""

from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.descriptor import Descriptor

from quorumlog import AsyncClient, NodeTooOld, __version__
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog.api.serving.unknown_fields import FIRST_HINT, MAX_FIELDS, decode_known
from quorumlog.protocol._pb import backup_pb2, peer_pb2, permissions_pb2, plain_pb2, table_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb

METHODS = [
    method
    for file in (pb, plain_pb2, table_pb2, permissions_pb2, backup_pb2, peer_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
UNKNOWN = FIRST_HINT - 1


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def flag(number: int) -> bytes:
    return varint(number << 3) + b"\x01"


def nested(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


def with_field(kind: Descriptor, number: int, above=()) -> Iterator[tuple[str, bytes]]:
    """For each message within ``kind``: its name, and a request in which it has this field."""
    yield kind.full_name, flag(number)
    for field in kind.fields:
        if field.message_type not in (None, *above):
            for name, content in with_field(field.message_type, number, (kind, *above)):
                yield name, nested(field.number, content)


def decoded(kind, encoded):
    return decode_known(kind.FromString, encoded, "node a")


async def call(channel, method, encoded):
    path = f"/{method.containing_service.full_name}/{method.name}"
    if method.client_streaming:
        stream = channel.stream_stream(path)()
        await stream.write(encoded)
        return await stream.read()
    if method.server_streaming:
        return await channel.unary_stream(path)(encoded).read()
    return await channel.unary_unary(path)(encoded)


async def test_every_call_refuses_an_unknown_field_in_each_of_its_messages(quorumlog_server):
    async with open_channel(quorumlog_server) as channel:
        for method in METHODS:
            for name, encoded in with_field(method.input_type, UNKNOWN):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call(channel, method, encoded)
                error = error_from_rpc(caught.value)
                assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED, (method.name, name)
                assert type(error) is NodeTooOld
                assert f"{__version__}) does not know field {UNKNOWN} of {name}:" in str(error)


async def test_a_topic_with_an_unknown_setting_is_not_created(quorumlog_server):
    create = pb.DESCRIPTOR.services_by_name["Admin"].methods_by_name["CreateTopic"]
    request = pb.CreateTopicRequest(name="later").SerializeToString()
    config = pb.CreateTopicRequest.CONFIG_FIELD_NUMBER
    async with open_channel(quorumlog_server) as channel, AsyncClient(quorumlog_server) as client:
        with pytest.raises(grpc.aio.AioRpcError):
            await call(channel, create, request + nested(config, flag(UNKNOWN)))
        assert "later" not in [topic.name for topic in await client.list_topics()]
        await call(channel, create, request + nested(config, flag(FIRST_HINT)))
        await client.delete_topic("later")


@pytest.mark.parametrize("body_bytes", [10, 140_000, 1_000_000])
@pytest.mark.parametrize("packed", [0, 100])
def test_only_hints_are_ignored_in_requests_of_any_size(body_bytes, packed):
    more = [pb.ProduceRequest(topic="t", batch=pb.Batch(body=b"x"))] * packed
    request = pb.ProduceRequest(topic="t", batch=pb.Batch(body=bytes(body_bytes)), more=more)
    encoded = request.SerializeToString()
    assert decoded(pb.ProduceRequest, encoded) == request
    for name, field in with_field(request.DESCRIPTOR, UNKNOWN):
        with pytest.raises(NodeTooOld, match=f"node a does not know field {UNKNOWN} of {name}"):
            decoded(pb.ProduceRequest, encoded + field)
    for _, hint in with_field(request.DESCRIPTOR, FIRST_HINT):
        assert decoded(pb.ProduceRequest, encoded + hint).batch.body == request.batch.body


def test_other_encodings_of_known_fields_are_accepted_in_any_number():
    empty_value_twice = nested(2, b"") * 2
    encoded = nested(2, empty_value_twice) * MAX_FIELDS + nested(1, b"t") + b"\x20\x00"
    assert len(decoded(plain_pb2.AppendRequest, encoded).records) == MAX_FIELDS


def test_a_shorter_encoding_does_not_hide_an_unknown_field():
    """Some encoders leave out the empty value of a map, which has as many bytes as the field."""
    record = nested(3, nested(1, b"name"))
    with pytest.raises(NodeTooOld, match="field 15 of"):
        decoded(plain_pb2.AppendRequest, nested(2, record) + flag(15))


def test_a_request_with_too_many_fields_to_look_at_can_have_no_unknown_one():
    encoded = nested(2, b"") * MAX_FIELDS + flag(FIRST_HINT)
    with pytest.raises(NodeTooOld, match="some fields"):
        decoded(plain_pb2.AppendRequest, encoded)
