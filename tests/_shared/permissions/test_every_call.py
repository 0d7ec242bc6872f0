"""Every call against every permission, at a real node. The reference page shows the same table."""

import asyncio

import grpc
import pytest
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from quorumlog import PermissionDenied, Rule, Unauthenticated
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog._shared.net.tcp_streams.handshake import METADATA_KEY
from quorumlog._shared.permissions.rules import OPERATIONS
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.protocol._pb.quorumlog_pb2 import ProduceResponse
from quorumlog.protocol.wire_errors import error_from
from quorumlog.server.access.call_rules import MISSING_TOPIC, RULES, SOME_TOPIC, Callers, rule_of
from quorumlog.server.access.denials import UNDENIED
from quorumlog.server.access.needs import permission_of
from quorumlog.server.http.routes import ROUTES
from quorumlog.types import MAX_MESSAGE_BYTES
from support.thorough import share
from tools.permissions_page import examples

RESOURCES = (
    *("topic:T", "topic:default", "topic:T.G.dead-letters", "topic:X"),
    *("table:X", "table:Y", "table:T", "group:G", "transactional-id:I", "cluster"),
)
PERMISSIONS = [
    (operation, resource)
    for resource in RESOURCES
    for operation in OPERATIONS[resource.partition(":")[0]]
]
REPLICATION = "/quorumlog.peer.v1.Replication/Stream"


@pytest.fixture
async def channel(secured):
    async with open_channel(secured.address, (("grpc.max_send_message_length", -1),)) as opened:
        yield opened


@pytest.fixture(scope="module")
def with_data(secured):
    for topic in ("T", "T.G.dead-letters", "default"):
        secured.operator.create_topic(topic)
    for table in ("X", "Y", "quorumlog-queue.G"):
        secured.operator.create_topic(table, config={"table": True})
    with secured.operator.producer("default") as producer:
        producer.send(b"first")


async def refusal(channel, method, encoded, token):
    """Return the PermissionDenied of a call, or None if it got past the check."""
    call = channel.unary_stream(method)(encoded, metadata=bearer(token), timeout=30)
    try:
        response = await call.read()
    except grpc.aio.AioRpcError as failure:
        if failure.code() is grpc.StatusCode.UNIMPLEMENTED:
            raise
        error = error_from_rpc(failure)
    else:
        error = None
        if method == "/quorumlog.v1.Log/ProduceStream":
            found = ProduceResponse.FromString(response).error
            error = error_from(found.reason, found.message, found.metadata)
    finally:
        call.cancel()
    return error if isinstance(error, PermissionDenied) else None


def harmless(example):
    """The request, so that it fails after the check instead of changing the topics."""
    request, known = example.request, example.descriptor.input_type.fields_by_name
    if "topic_id" in known:
        request.topic_id = 1
    if "direct" in known:
        request.direct = True
    if "enabled" in known:
        request.enabled = True
    return request.SerializeToString()


def permissions_of(example):
    needs = [need for need in example.needs if need[1] not in (MISSING_TOPIC, SOME_TOPIC)]
    return {permission_of(*need) for need in needs}


def undenied_of(example):
    """The permissions that the call does not need, and whose denial refuses it nevertheless."""
    needs = RULES[example.method].unless_denied(example.request, lambda need: True)
    return {(operation, name) for operation, kind, name in needs if kind == UNDENIED}


async def test_every_method_of_a_node_has_a_rule(channel):
    stub = reflection_pb2_grpc.ServerReflectionStub(channel)
    asked = iter([reflection_pb2.ServerReflectionRequest(list_services="")])
    (listed,) = [each async for each in stub.ServerReflectionInfo(asked)]
    names = [each.name for each in listed.list_services_response.service]
    methods = {
        f"/{name}/{method.name}"
        for name in [*names, "grpc.reflection.v1alpha.ServerReflection"]
        for method in descriptor_pool.Default().FindServiceByName(name).methods
    }
    # Older releases of the health service have no List.
    others = {REPLICATION, "/grpc.health.v1.Health/List"}
    assert set(RULES) == methods | others, "add the method to access/call_rules.py"


def test_every_route_of_the_json_api_names_calls_that_have_a_rule():
    calls = {method.rpartition(".")[2] for method in RULES}
    assert {call for route in ROUTES for call in route.needs} <= calls
    assert [route.path for route in ROUTES if not route.needs] == ["/v1/openapi.json"]


def test_only_nodes_may_call_a_method_without_a_rule():
    assert rule_of("/quorumlog.v1.Log/Later").callers is Callers.NODES


async def test_a_call_is_allowed_with_only_the_permissions_in_its_row(secured, with_data, channel):
    tokens = {}
    for example in examples():
        needed = frozenset(permissions_of(example) or {("write", "topic:other")})
        if needed not in tokens:
            name = secured.name("exact")
            tokens[needed] = secured.token_of(*(Rule(name, *each) for each in needed))
        error = await refusal(channel, example.method, harmless(example), tokens[needed])
        assert error is None, example


async def test_a_call_is_refused_exactly_if_a_permission_in_its_row_is_denied(
    secured, with_data, channel
):
    found = [(it, harmless(it), permissions_of(it) | undenied_of(it)) for it in examples()]
    assert set().union(*(needed for _, _, needed in found)) <= set(PERMISSIONS)
    for denied in share(PERMISSIONS, every=8):
        name = secured.name("all-but")
        token = secured.token_of(*Rule.operator(name), Rule(name, *denied, "deny"))
        errors = await asyncio.gather(
            *(refusal(channel, each.method, encoded, token) for each, encoded, _ in found)
        )
        for (example, _, needed), error in zip(found, errors, strict=True):
            named = error and (error.principal, error.operation, error.resource)
            assert named == ((name, *denied) if denied in needed else None), (example, denied)
            assert not error or "{} may not {} {}".format(name, *denied) in str(error)


async def test_nothing_is_allowed_by_default(secured, with_data, channel):
    token = secured.operator.permissions.create_token("nothing")
    for example in examples():
        error = await refusal(channel, example.method, harmless(example), token)
        assert (error is not None) == bool(example.needs), example


@pytest.mark.parametrize("token", ["", "qlt_wrong", "qln_wrong", "x" * 4000])
async def test_an_unknown_caller_is_refused_before_its_request_is_decoded(channel, token):
    for method, rule in RULES.items():
        if rule.callers is Callers.KNOWN or (rule.callers is Callers.IDENTIFIED and token):
            error = await refusal(channel, method, b"\xff\xff\xff", token)
            assert type(error) is Unauthenticated, method
            assert not token or token not in str(error)


@pytest.mark.parametrize("is_operator", [False, True])
async def test_no_client_may_call_the_methods_of_nodes(secured, channel, is_operator):
    for method, rule in RULES.items():
        if rule.callers is Callers.NODES:
            error = await refusal(channel, method, b"", secured.token if is_operator else "")
            assert f"only nodes may call {method}" in str(error)


@pytest.mark.slow
async def test_the_requests_of_callers_without_credentials_have_limits(channel):
    for method, size_bytes, text in [
        ("/quorumlog.permissions.v1.Permissions/Decide", 400_000, "must have at most 307200"),
        ("/grpc.health.v1.Health/Check", 400_000, "must have at most 307200"),
        ("/quorumlog.v1.Log/Produce", MAX_MESSAGE_BYTES + 2, "larger than max"),
    ]:
        with pytest.raises(grpc.aio.AioRpcError, match=text):
            await channel.unary_unary(method)(b"\n\x00" * (size_bytes // 2))


@pytest.mark.slow
async def test_a_refused_stream_gets_no_stream_port_and_does_not_stay_open(channel):
    call = channel.stream_stream("/quorumlog.v1.Log/Tail")(metadata=((METADATA_KEY, "1"),))
    assert await call.code() is grpc.StatusCode.UNAUTHENTICATED
    assert METADATA_KEY not in await call.initial_metadata()


async def test_concurrent_calls_of_one_connection_keep_their_callers(secured, channel):
    names = [secured.name("caller") for _ in range(5)]
    tokens = [secured.operator.permissions.create_token(name) for name in names]
    method = "/quorumlog.v1.Admin/Status"
    errors = await asyncio.gather(*(refusal(channel, method, b"", each) for each in tokens * 20))
    assert [error.principal for error in errors] == names * 20


async def test_health_checks_need_no_token(channel):
    for name in ("Check", "Watch"):
        assert await refusal(channel, f"/grpc.health.v1.Health/{name}", b"", "") is None
