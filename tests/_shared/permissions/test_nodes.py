"""Permissions in clusters of complete nodes in this process, and with TLS."""

import asyncio
import os
import ssl
from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from structlog.testing import capture_logs

from quorumlog import (
    AsyncClient,
    ConfigError,
    Node,
    NodeConfig,
    PermissionDenied,
    Rule,
    SubjectRule,
    Tls,
    Unauthenticated,
    Unavailable,
    UnsafeChange,
)
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog._shared.permissions.tokens import bearer, node_token
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.protocol._pb import plain_pb2
from quorumlog.server.access.callers import Credentials, NodeTokens, credentials_of_http
from quorumlog.testing import MemoryNode
from support.certificates import Issuer, settings_of
from support.grpc_stubs import plain_pb2_grpc
from support.permissions import token_for, token_settings, turn_on, write_gossip_keys
from support.waiting import until


def node_in(directory, **settings):
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0", "name": directory.name}
    quick = {"election_timeout_ms": 150, "heartbeat_ms": 20, "disk_reserve_bytes": 0}
    return Node(NodeConfig(data_dir=directory, **addresses | quick | settings))


async def started(stack, directory, *settings):
    """Start a cluster with a node for each of ``settings``."""
    nodes = []
    for number, own in enumerate(settings):
        joins = {"join": (nodes[0].gossip_address,)} if nodes else {}
        node = node_in(directory / f"n{number}", bootstrap_expect=len(settings), **own, **joins)
        nodes.append(await stack.enter_async_context(node))
    for node in nodes:
        await node.wait_ready(30)
        await until(lambda node=node: len(node._broker.metadata.nodes()) == len(nodes))
    return nodes


async def append_at(node, token):
    """Append with the service that forwards to the leader."""
    request = plain_pb2.AppendRequest(topic="orders", records=[{"value": b"relayed"}])
    async with open_channel(node.address) as channel:
        try:
            await plain_pb2_grpc.RecordsStub(channel).Append(request, metadata=bearer(token))
        except grpc.aio.AioRpcError as error:
            raise error_from_rpc(error) from None


@pytest.mark.slow
async def test_a_withdrawal_under_load_holds_on_all_nodes_when_it_returns(tmp_path):
    async with AsyncExitStack() as stack:
        nodes = await started(stack, tmp_path, *[token_settings(tmp_path)] * 3)
        servers = [node.address for node in nodes]
        async with AsyncClient(*servers) as first:
            secret = await turn_on(first)
        await until(lambda: all(node._gate.is_on for node in nodes))
        operator = await stack.enter_async_context(AsyncClient(*servers, token=secret))
        await operator.create_topic("orders", partitions=3)
        shop = await token_for(operator, "shop", ("write", "topic:orders"))
        billing = await token_for(operator, "billing", ("read", "topic:orders"))
        await until(lambda: all(len(node._broker.metadata.policy.tokens) == 3 for node in nodes))
        for node in nodes:
            await append_at(node, shop)
        acknowledged, received = [], []

        async def produce():
            async with AsyncClient(*servers, token=shop) as client:
                producer = client.producer("orders")
                while True:
                    acknowledged.append(await producer.send(b"value", key=os.urandom(4)))

        async def consume():
            async with AsyncClient(*servers, token=billing) as client:
                async for record in client.consumer("orders"):
                    received.append(record)

        tasks = [asyncio.create_task(work()) for work in (produce, consume)]
        await until(lambda: len(received) > 60)
        await operator.permissions.revoke_token("billing")
        await operator.permissions.remove(*Rule.producer("shop", "orders"))
        # On a machine that stalls, a node may need more than the second for which the call waits.
        for node in nodes:
            if node.name not in operator.permissions.unconfirmed_nodes:
                with pytest.raises(PermissionDenied, match="shop may not write topic:orders"):
                    await append_at(node, shop)
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(error) for error in errors] == [PermissionDenied, Unauthenticated]
        ends = [each.end for each in (await operator.offsets("orders")).values()]
        assert sum(ends) == len(acknowledged) + len(nodes)


@pytest.mark.slow
async def test_a_restarted_node_serves_no_client_until_it_knows_the_rules(tmp_path):
    settings = token_settings(tmp_path)
    async with AsyncExitStack() as stack:
        nodes = await started(stack, tmp_path, settings, settings)
        async with AsyncClient(nodes[0].address) as first:
            await first.create_topic("orders", replicas=1)
            secret = await turn_on(first)
    async with node_in(tmp_path / "n0", bootstrap_expect=2, **settings) as alone:
        for token in ("", secret):
            with pytest.raises(Unavailable):
                await append_at(alone, token)
        with pytest.raises(Unavailable):
            alone._gate.check(Credentials(), "read", "topic:orders", "GET /")
        await until(lambda: alone._gate.is_on)
        async with AsyncClient(alone.address, token=secret) as operator:
            assert not (await operator.cluster_status()).has_majority
        async with AsyncClient(alone.address) as anonymous:
            with pytest.raises(Unauthenticated):
                await anonymous.cluster_status()
    assert not any(
        secret.encode() in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()
    )


@pytest.mark.slow
async def test_permissions_need_all_nodes_to_tell_nodes_from_clients(tmp_path):
    settings = token_settings(tmp_path)
    async with AsyncExitStack() as stack:
        # This is the cluster during its change to tokens.
        nodes = await started(stack, tmp_path, settings, settings | {"auth_mode": "certificates"})
        client = await stack.enter_async_context(AsyncClient(nodes[0].address))
        with pytest.raises(UnsafeChange, match=r"n1 cannot tell nodes from clients.*--auth-mode"):
            await turn_on(client)


@pytest.mark.slow
async def test_a_node_that_cannot_enforce_permissions_stops(tmp_path):
    async with (
        node_in(tmp_path / "a", **token_settings(tmp_path)) as node,
        AsyncClient(node.address) as client,
    ):
        await turn_on(client)
    with pytest.raises(ConfigError, match="permissions are on in this cluster, but this node"):
        await node_in(tmp_path / "a").__aenter__()


@pytest.mark.parametrize("settings", [{}, {"gossip_keys": "keys", "gossip_verify": "outgoing"}])
def test_tokens_need_gossip_that_cannot_be_forged(settings):
    with pytest.raises(ConfigError, match="set gossip_keys"):
        NodeConfig(auth_mode="tokens", **settings)


async def test_the_token_of_the_nodes_follows_their_gossip_keys(tmp_path):
    old, new, path = os.urandom(32), os.urandom(32), tmp_path / "gossip-keys.json"
    write_gossip_keys(path, old)
    async with MemoryNode(**token_settings(tmp_path)) as node:
        tokens = node._node._gate.node_tokens
        for keys in ((old,), (old, new), (new, old), (new,)):
            write_gossip_keys(path, *keys)
            node._node._gossip._keys.refresh()
            assert tokens.metadata() == bearer(node_token(keys[0]))
            assert [tokens.accepts(node_token(key)) for key in (old, new)] == [
                old in keys,
                new in keys,
            ]


def with_subject(issuer, subject):
    """Return the files of a client whose certificate has ``subject``."""
    tls = issuer.issue("odd")
    authority = serialization.load_pem_private_key(
        Path(tls.ca).with_suffix(".key").read_bytes(), None
    )
    old = x509.load_pem_x509_certificate(Path(tls.cert).read_bytes())
    builder = x509.CertificateBuilder(
        old.issuer,
        x509.Name.from_rfc4514_string(subject),
        old.public_key(),
        1,
        old.not_valid_before_utc,
        old.not_valid_after_utc,
        list(old.extensions),
    )
    signed = builder.sign(authority, hashes.SHA256())
    Path(tls.cert).write_bytes(signed.public_bytes(serialization.Encoding.PEM))
    return tls


async def test_certificates_get_their_principals_by_the_subject_rules(tmp_path):
    issuer = Issuer(tmp_path)
    odd = with_subject(issuer, r"CN=Jörg\, \"Jr.\",OU=a+UID=7,O=\#Shop\ ,L=x,ST=y,C=DE,DC=org")
    async with (
        MemoryNode(**settings_of(issuer.node)) as node,
        AsyncClient(node.address, tls=issuer.client) as client,
        AsyncClient(node.address, tls=odd) as other,
    ):
        await client.permissions.add(*Rule.operator("client"))
        await client.permissions.enable()
        assert (await client.whoami()).method == "certificate"
        with pytest.raises(PermissionDenied, match="may not describe cluster"):
            await other.cluster_status()
        # The HTTP port reads the subject with the module ssl.
        decoded = ssl._ssl._test_decode_cert(odd.cert)
        assert credentials_of_http("", decoded).subject == (await other.whoami()).subject
        token = await token_for(client, "reader", ("read", "topic:a"))
        async with AsyncClient(node.address, tls=issuer.node, token=token) as with_both:
            assert (await with_both.whoami()).principal == "reader"
        with pytest.raises(UnsafeChange):
            await client.permissions.set_subject_rules(SubjectRule("CN=*", "team-$1"))
        await client.permissions.set_subject_rules(SubjectRule("CN=*", "$1"))
        with pytest.raises(Unauthenticated, match="has no principal: no subject rule matches"):
            await other.whoami()
        async with AsyncClient(
            node.address, tls=Tls(ca=issuer.node.ca), connect_timeout_s=0.1
        ) as bare:
            with pytest.raises(Unavailable, match=r"this client has none.*--auth-mode tokens"):
                await bare.whoami()


@pytest.mark.slow
async def test_with_tokens_a_client_needs_tls_but_no_certificate(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.server.node.ports.access.is_loopback", lambda host: False)
    issuer = Issuer(tmp_path)
    tls, settings = Tls(ca=issuer.node.ca), settings_of(issuer.node) | token_settings(tmp_path)
    async with AsyncExitStack() as stack:
        logs = stack.enter_context(capture_logs())
        node, other = await started(stack, tmp_path, settings, settings)
        assert "callers_not_authenticated" in [each["event"] for each in logs]
        async with AsyncClient(node.address, tls=tls) as first:
            assert all(each.unauthenticated for each in (await first.cluster_status()).nodes)
            secret = await turn_on(first)
        await until(lambda: other._gate.is_on)
        client = await stack.enter_async_context(AsyncClient(node.address, tls=tls, token=secret))
        status = await client.cluster_status()
        assert status.permissions
        assert not any(each.unauthenticated or each.exposed for each in status.nodes)
        await client.create_topic("orders")
        producer = await stack.enter_async_context(client.producer("orders"))

        async def has_switched():
            await producer.send(b"value")
            return any(each["event"] == "stream_switched" for each in logs)

        await until(has_switched)


async def test_only_a_node_can_call_on_behalf_of_another_caller(tmp_path):
    issuer = Issuer(tmp_path)
    async with MemoryNode(**settings_of(issuer.node)) as node:
        async with AsyncClient(node.address, tls=issuer.node) as operator:
            secret = await turn_on(operator)

        async def principal(connector):
            async with AsyncClient(node.address, connector=connector) as client:
                return (await client.whoami()).principal

        callers = Credentials(), Credentials(secret), Credentials(subject="CN=ops")
        found = [await principal(node._node._connector_for(each)) for each in callers]
        assert found == ["anonymous", "ops", "ops"]
        for claimed in (Credentials(subject="CN=ops"), Credentials(is_node=True)):
            forged = NodeTokens().on_behalf_of(claimed)
            connector = GrpcConnector(issuer.client, lambda forged=forged: forged)
            assert await principal(connector) == "anonymous"


@pytest.mark.slow
async def test_parts_outlive_the_permission_of_their_writer_and_each_node_guards_them(tmp_path):
    async def refuse(request):
        raise Unavailable("the target has no leader")

    async with AsyncExitStack() as stack:
        nodes = await started(stack, tmp_path, *[token_settings(tmp_path)] * 3)
        async with AsyncClient(nodes[0].address) as first:
            secret = await turn_on(first)
        await until(lambda: all(node._gate.is_on for node in nodes))
        operator = await stack.enter_async_context(AsyncClient(nodes[0].address, token=secret))
        await operator.create_topic("orders")
        await operator.table("t").put("k", b"")
        shop = await token_for(operator, "shop", ("write", "topic:orders"), ("write", "table:t"))
        for node in nodes:
            node._broker.tables.deliver = refuse
        async with AsyncClient(nodes[0].address, token=shop, request_timeout_s=3) as client:
            committed = await client.table("t").transaction().append("orders", b"1").commit()
        assert not committed.is_delivered
        await operator.permissions.revoke_token("shop")
        for node in nodes:
            async with AsyncClient(node.address, token=secret) as client:
                with pytest.raises(UnsafeChange, match="orders/0"):
                    await client.delete_topic("t")
        for node in nodes:
            del node._broker.tables.deliver
        await until(lambda: operator.fetch("orders", 0, 0))
        await operator.delete_topic("t")
