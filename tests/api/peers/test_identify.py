"""The probe of a node's address tells a busy node from one that accepts no connection."""

import asyncio

import grpc
import pytest

from quorumlog.api.peers import calls as peer_calls
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.testing.ports import reserve_port, text_of
from support.grpc_servers import stop_server
from support.grpc_stubs import peer_pb2_grpc


class Busy(peer_pb2_grpc.PeerServicer):
    async def Identify(self, request, context):
        await asyncio.sleep(peer_calls._IDENTIFY_TIMEOUT_S + 0.5)
        return peer_pb2.Introduction(node_id="busy")


@pytest.mark.long
async def test_a_node_that_has_accepted_the_connection_may_answer_late():
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    peer_pb2_grpc.add_PeerServicer_to_server(Busy(), server)
    await server.start()
    try:
        found = await peer_calls.GrpcPeerCalls(lambda _: None).identify(f"127.0.0.1:{port}")
    finally:
        await stop_server(server)
    assert found.node == "busy"


async def test_a_stopped_process_gets_only_the_time_for_a_connection(monkeypatch):
    """Its kernel accepts the TCP connection, but nothing completes the handshake."""
    monkeypatch.setattr(peer_calls, "_IDENTIFY_TIMEOUT_S", 0.05)
    with reserve_port() as port:
        port.listen()
        with pytest.raises(Unavailable, match=r"no answer within 0\.05 s"):
            await peer_calls.GrpcPeerCalls(lambda _: None).identify(text_of(port.getsockname()))
