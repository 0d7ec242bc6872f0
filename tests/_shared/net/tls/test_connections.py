"""gRPC with TLS: which connections and calls are refused, and with which message."""

import asyncio
import shutil
import socket
from contextlib import asynccontextmanager, closing

import grpc
import pytest
from structlog.testing import capture_logs

from examples.local_cluster import free_address
from quorumlog import AsyncClient, PermissionDenied, Tls, Unavailable
from quorumlog._shared.net.channels import SERVER_OPTIONS, diagnosis_of, listen_at, open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog._shared.net.tls import shared_port
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates
from quorumlog._shared.net.tls.settings import NODE_NAME
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.api.serving.grpc_caller import certificate_of
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.testing import MemoryNode
from support.certificates import EXPIRED, replace_certificate, settings_of, trusting
from support.waiting import until

WHO = "/test.Test/Who"


def add_who(server) -> None:
    """The response has the caller as its ``leader``."""

    async def who(request, context):
        return pb.TransferLeadershipResponse(
            leader=repr(certificate_of(context))
        ).SerializeToString()

    methods = {"Who": grpc.unary_unary_rpc_method_handler(who)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Test", methods)])


@asynccontextmanager
async def serving(tls, mode="", address="127.0.0.1:0"):
    endpoint = listen_at(address, "listen", tls and NodeCertificates(tls, mode))
    add_who(endpoint.server)
    await endpoint.start()
    try:
        yield f"{address.rpartition(':')[0]}:{endpoint.port}"
    finally:
        await endpoint.stop(0)


@asynccontextmanager
async def serving_unchecked(tls):
    """A server whose certificate a node would not start with."""
    ca, cert, key = Certificates(tls).current().pem
    server = grpc.aio.server(options=SERVER_OPTIONS)
    port = server.add_secure_port(
        "127.0.0.1:0", grpc.ssl_server_credentials([(key, cert)], ca, True)
    )
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


@asynccontextmanager
async def connected(address, tls):
    connection = GrpcConnector(tls).connect(address)
    try:
        yield connection
    finally:
        await connection.close()


async def ask(connection) -> str:
    request = pb.TransferLeadershipRequest()
    return (await connection.unary(WHO, request, pb.TransferLeadershipResponse, 10)).leader


async def who(address, tls) -> str:
    async with connected(address, tls) as connection:
        return await ask(connection)


async def refusal(address, tls) -> str:
    with pytest.raises(Unavailable) as raised:
        await who(address, tls)
    assert raised.value.is_tls_failure, raised.value
    return str(raised.value)


@pytest.mark.both_loops
@pytest.mark.parametrize("mode", ["accept", "require"])
async def test_a_handler_knows_the_subject_and_whether_it_is_a_node(ours, mode):
    async with serving(ours.node, mode) as address:
        assert await who(address, ours.client) == "Certificate(subject='CN=client', is_node=False)"
        assert await who(address, ours.node) == "Certificate(subject='CN=node', is_node=True)"
        assert "is_node=False" in await who(address, ours.issue(NODE_NAME))
        if mode == "accept":
            assert await who(address, None) == "None"


@pytest.mark.long
@pytest.mark.both_loops
@pytest.mark.parametrize("mode", ["prefer", "require"])
async def test_a_client_learns_why_its_certificate_was_refused(ours, foreign, mode):
    both = foreign.authority.path
    both.write_bytes(both.read_bytes() + ours.authority.path.read_bytes())
    async with serving(ours.node, mode) as address:
        for tls, cause in [
            (ours.issue("old", lifetime=EXPIRED), "old.pem has expired"),
            (trusting(foreign.client, ours.client), "was not issued by an authority in"),
            (foreign.client, "check that tls_ca of that node has the authority of"),
        ]:
            message = await refusal(address, tls)
            assert message.startswith(f"{address} has refused the certificate: ")
            assert cause in message


async def test_a_client_learns_what_is_wrong_with_the_certificate_of_a_node(ours, foreign):
    for tls, cause in [
        (ours.issue("old", "127.0.0.1", lifetime=EXPIRED), "has expired"),
        (foreign.node, f"was not issued by an authority in {ours.client.ca}"),
        (ours.issue("other", "other.example"), "is not valid for the host 127.0.0.1"),
    ]:
        async with serving_unchecked(tls) as address:
            message = await refusal(address, ours.client)
            assert message.startswith(f"the certificate of {address} {cause}")


@pytest.mark.both_loops
async def test_a_client_learns_that_only_one_side_uses_tls(ours):
    async with serving(ours.node) as secure, serving(None) as clear:
        assert f"{secure} accepts only TLS" in await refusal(secure, None)
        assert f"{clear} does not use TLS" in await refusal(clear, ours.client)


async def test_a_client_verifies_the_host_that_it_has_connected_to(ours):
    async with serving(ours.issue("named", "localhost")) as address:
        assert "CN=client" in await who(address.replace("127.0.0.1", "localhost"), ours.client)
    async with serving(ours.node) as address:
        message = await refusal(address.replace("127.0.0.1", "localhost"), ours.client)
    assert message.endswith("is not valid for the host localhost")


@pytest.mark.parametrize("mode", ["accept", "require"])
async def test_a_node_can_have_an_address_of_ipv6(ours, mode):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("loopback has no IPv6 address")
    async with serving(ours.issue("six", "::1"), mode, "[::1]:0") as address:
        assert "CN=client" in await who(address, ours.client)


async def test_streams_name_the_cause_as_well(ours):
    async with serving(ours.node) as address, connected(address, None) as connection:
        for request in (pb.ConsumeRequest(), None):
            with pytest.raises(Unavailable, match="accepts only TLS"):
                await connection.stream(WHO, pb.FetchResponse, request).receive()


async def test_the_cause_is_reported_although_another_server_is_down(ours):
    async with (
        serving(ours.node) as address,
        AsyncClient(address, free_address(), connect_timeout_s=0.3) as client,
    ):
        with pytest.raises(Unavailable, match=f"^{address} accepts only TLS"):
            await client.list_topics()


async def test_a_node_that_is_down_is_not_a_failure_of_tls(ours):
    with pytest.raises(Unavailable) as raised:
        await who(free_address(), ours.client)
    assert not raised.value.is_tls_failure


async def test_a_failure_that_has_passed_is_not_blamed_on_a_good_certificate(ours):
    async with serving(ours.node) as address:
        diagnosis = diagnosis_of(address, Certificates(ours.client))
        assert await diagnosis.check("failed to connect to all addresses; Socket closed") is None


async def test_a_node_does_not_take_a_server_without_the_name_of_nodes_for_a_node(
    ours, monkeypatch
):
    """Some authorities issue certificates for clients that are valid for their hosts too."""
    calls = GrpcPeerCalls(lambda node: None, NodeCertificates(ours.node))
    monkeypatch.setattr("quorumlog._shared.net.tls.authority.NODE_NAME", "client.example")
    async with serving_unchecked(ours.issue("both", "127.0.0.1")) as address:
        with capture_logs() as logs:
            with pytest.raises(Unavailable, match="is not a node certificate"):
                await calls.identify(address)
            with pytest.raises(Unavailable, match="is not a node certificate"):
                await calls.call(address, "Announce", peer_pb2.Hello())
    await calls.close()
    assert [each["event"] for each in logs] == ["tls_failed"]


@pytest.mark.parametrize("mode", ["accept", "require"])
async def test_the_certificate_of_a_client_is_refused_for_every_call_of_nodes(ours, mode):
    peer = peer_pb2.DESCRIPTOR.services_by_name["Peer"]
    methods = [
        *(f"/{peer.full_name}/{method.name}" for method in peer.methods),
        "/quorumlog.peer.v1.Replication/Stream",
        "/quorumlog.tables.v1.Tables/Deliver",
        "/quorumlog.tables.v1.Tables/Seal",
    ]
    async with (
        MemoryNode(tls_mode=mode, **settings_of(ours.node)) as node,
        open_channel(node.address, certificates=Certificates(ours.client)) as channel,
    ):
        for method in methods:
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await channel.unary_unary(method)(b"", timeout=10)
            error = error_from_rpc(raised.value)
            assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED
            assert type(error) is PermissionDenied
            assert f"only nodes may call {method}, and the certificate CN=client" in str(error)


async def test_new_connections_use_new_files_and_old_ones_stay(ours, foreign, tmp_path):
    old_ca = shutil.copy(ours.node.ca, tmp_path)
    old_client = Tls(ca=old_ca, cert=ours.client.cert, key=ours.client.key)

    async def is_replaced():
        try:
            return await who(address, foreign.client) == before
        except Unavailable:
            return False

    async with serving(ours.node) as address, connected(address, old_client) as old:
        before = await ask(old)
        replace_certificate(ours.node, foreign.node)
        shutil.copyfile(foreign.node.ca, ours.node.ca)
        await until(is_replaced)
        assert "refused the certificate" in await refusal(
            address, trusting(old_client, foreign.client)
        )
        replace_certificate(old_client, foreign.issue("next"))
        assert await ask(old) == before


async def test_a_client_connects_again_with_the_files_that_it_has_then(ours):
    address = free_address()

    async def is_renewed():
        try:
            return "CN=renewed" in await ask(connection)
        except Unavailable:
            return False

    async with connected(address, ours.client) as connection:
        async with serving(ours.node, address=address):
            assert "CN=client" in await ask(connection)
        replace_certificate(ours.client, ours.issue("renewed"))
        async with serving(ours.node, address=address):
            await until(is_renewed)


async def test_a_client_without_a_certificate_is_refused(ours):
    credentials = grpc.ssl_channel_credentials(ours.authority.path.read_bytes())
    async with (
        serving(ours.node) as address,
        grpc.aio.secure_channel(  # noqa: TID251
            address, credentials, [("grpc.enable_http_proxy", 0)]
        ) as channel,
    ):
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await channel.unary_unary(WHO)(b"", timeout=10)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.both_loops
async def test_silent_connections_to_a_shared_port_do_not_keep_callers_out(ours, monkeypatch):
    monkeypatch.setattr(shared_port, "MAX_SILENT", 1)
    async with serving(ours.node, "accept") as address:
        reader, writer = await asyncio.open_connection(*address.split(":"))
        with closing(writer):
            assert await who(address, None) == "None"
            assert await reader.read() == b""
