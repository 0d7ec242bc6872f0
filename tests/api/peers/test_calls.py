"""Calls between nodes: the errors distinguish whether a failed request may have succeeded."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest

from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.api.peers.reports import ReportService
from quorumlog.api.peers.service import PeerPort, PeerService
from quorumlog.api.serving.grpc_handlers import abort
from quorumlog.errors import (
    InvariantViolation,
    NotLeader,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    Unavailable,
)
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.status.reports.led_groups import LedGroup, led_groups_of
from quorumlog.types import NodeId, RaftGroupId
from support.grpc_servers import stop_server
from support.grpc_stubs import peer_pb2_grpc

LEADER = NodeId("leader")


class Leader(peer_pb2_grpc.PeerServicer):
    """Counts the commands that it applies. Then it responds, raises an error, or loses the
    connection."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []
        self.error: QuorumlogError | None = None
        self.cut_off = False

    async def Propose(self, request: peer_pb2.ProposeRequest, context) -> peer_pb2.ProposeReply:
        if self.error is not None:
            await abort(context, self.error)
        self.applied.append(request.command)
        if self.cut_off:
            # The status of gRPC for a broken connection, without our details.
            await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
        return peer_pb2.ProposeReply(result=b"done")


@asynccontextmanager
async def calls_to(leader: Leader) -> AsyncIterator[GrpcPeerCalls]:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    peer_pb2_grpc.add_PeerServicer_to_server(leader, server)
    await server.start()
    calls = GrpcPeerCalls(lambda node: f"127.0.0.1:{port}")
    try:
        yield calls
    finally:
        await calls.close()
        await stop_server(server)


async def test_a_command_returns_its_result() -> None:
    leader = Leader()
    async with calls_to(leader) as calls:
        assert await calls.propose(LEADER, b"command") == b"done"
    assert leader.applied == [b"command"]


async def test_a_connection_that_breaks_after_a_command_was_sent_is_outcome_unknown() -> None:
    leader = Leader()
    leader.cut_off = True
    async with calls_to(leader) as calls:
        with pytest.raises(OutcomeUnknown):
            await calls.propose(LEADER, b"command")
    assert leader.applied == [b"command"]


@pytest.mark.parametrize("error", [NotLeader(), Unavailable("no cluster here yet")])
async def test_an_error_of_the_leader_keeps_its_type(
    error: QuorumlogError,
) -> None:
    leader = Leader()
    leader.error = error
    async with calls_to(leader) as calls:
        with pytest.raises(type(error)):
            await calls.propose(LEADER, b"command")
    assert leader.applied == []


@asynccontextmanager
async def another_program(answer: bytes) -> AsyncIterator[str]:
    """Return the address of a server that sends ``answer`` as the response to every call."""

    class Handler(grpc.GenericRpcHandler):
        def service(self, details: grpc.HandlerCallDetails) -> Any:
            async def respond(request: bytes, context: object) -> bytes:
                return answer

            return grpc.unary_unary_rpc_method_handler(respond)

    server = grpc.aio.server()
    server.add_generic_rpc_handlers((Handler(),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await stop_server(server)


async def test_led_groups_are_returned_as_their_leader_knows_them() -> None:
    led = {
        RaftGroupId(0): LedGroup(7, (NodeId("a"), NodeId("b"))),
        RaftGroupId(1 << 40): LedGroup(9, (NodeId("a"),), (NodeId("b"),), frozenset({NodeId("c")})),
    }

    def here(groups: Sequence[RaftGroupId]) -> Mapping[RaftGroupId, LedGroup]:
        return {group: led[group] for group in groups if group in led}

    controller: Any = SimpleNamespace(survey=SimpleNamespace(here=here))
    reports = ReportService(controller, cast(Any, None))
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    service = PeerService(cast(PeerPort, SimpleNamespace(reports=reports)))
    peer_pb2_grpc.add_PeerServicer_to_server(service, server)
    await server.start()
    calls = GrpcPeerCalls(lambda node: f"127.0.0.1:{port}" if node == LEADER else None)
    request = peer_pb2.LedGroupsRequest(groups=[*led, 5])
    assert led_groups_of(await calls.ask_node("LedGroups", request, LEADER)) == led
    failures: dict[NodeId, QuorumlogError] = {}
    nodes = [NodeId("unknown"), LEADER]
    replies = await calls.ask_nodes("LedGroups", request, nodes, 60, failures.__setitem__)
    assert {node: led_groups_of(reply) for node, reply in replies.items()} == {LEADER: led}
    assert {node: type(error) for node, error in failures.items()} == {"unknown": Unavailable}
    with pytest.raises(InvariantViolation, match="no method Usage that takes LedGroupsRequest"):
        await calls.ask_node("Usage", request, LEADER)
    with pytest.raises(InvariantViolation, match="no method Usage that takes LedGroupsRequest"):
        await calls.ask_nodes("Usage", request, nodes)
    await calls.close()
    await stop_server(server)


async def test_an_older_node_refuses_an_unknown_call_with_protocol_error() -> None:
    async with calls_to(Leader()) as calls:
        with pytest.raises(QuorumlogError):
            await calls.ask_node("LedGroups", peer_pb2.LedGroupsRequest(groups=[1]), LEADER)


async def test_identify_returns_the_node_at_an_address() -> None:
    introduction = peer_pb2.Introduction(node_id="n", cluster_id="c", address="n:1")
    calls = GrpcPeerCalls(lambda node: None)
    async with another_program(introduction.SerializeToString()) as address:
        assert await calls.identify(address) == Introduction(NodeId("n"), "c", "n:1")
    with pytest.raises(Unavailable):
        await calls.identify(address)
    await calls.close()


async def test_a_response_that_cannot_be_decoded_is_a_protocol_error() -> None:
    """gRPC returns None instead of a response that it cannot decode."""
    async with another_program(b"\xff\xff\xff") as address:
        calls = GrpcPeerCalls(lambda node: address)
        with pytest.raises(ProtocolError, match=address):
            await calls.identify(address)
        with pytest.raises(ProtocolError, match=address):
            await calls.call(address, "BootstrapStatus", peer_pb2.BootstrapQuery())
        with pytest.raises(OutcomeUnknown):
            await calls.propose(LEADER, b"command")
        await calls.close()


@pytest.mark.long
async def test_a_command_to_an_unreachable_leader_is_unavailable() -> None:
    calls = GrpcPeerCalls(lambda node: "127.0.0.1:1")
    with pytest.raises(Unavailable, match="cannot be reached"):
        await calls.propose(LEADER, b"command")
    await calls.close()


async def test_a_node_without_partitions_responds_with_empty_reports() -> None:
    service: Any = PeerService(cast(PeerPort, SimpleNamespace(reports=None)))
    assert await service.Usage(peer_pb2.UsageRequest(), None) == peer_pb2.UsageReply()
    assert await service.LedGroups(peer_pb2.LedGroupsRequest(), None) == peer_pb2.LedGroupsReply()
