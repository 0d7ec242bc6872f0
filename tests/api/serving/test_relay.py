"""Real nodes relay the calls of clients that reach only one of them."""

import json
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import pytest_asyncio

from quorumlog import AsyncClient, PermissionDenied, QuotaExceeded, Rule, Unauthenticated
from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.api.serving import grpc_relay
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.routing.one_cluster import GET_METADATA, ask_cluster
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.broker.response_memory import Hold
from quorumlog.testing.ports import reserve_port, text_of
from support.certificates import Issuer, settings_of
from support.group_members import records_of, send
from support.permissions import token_settings, turn_on
from support.proxies import unreachable
from support.scrapes import three_nodes
from support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["tokens", "certificates"])
async def site(request, tmp_path_factory):
    """Only ``target`` has the topic ``t``. ``login`` returns the options of a new principal."""
    directory = tmp_path_factory.mktemp("nodes")
    issuer = Issuer(directory / "ca") if request.param == "certificates" else None
    settings = settings_of(issuer.node) if issuer else token_settings(directory)
    tls = issuer and issuer.client

    async def login(name, operation="all"):
        await operator.permissions.add(Rule(name, operation, "topic:t"))
        if issuer:
            return {"tls": issuer.issue(name), "token": ""}
        return {"tls": None, "token": await operator.permissions.create_token(name)}

    async with three_nodes(directory, audit_log=str(directory / "audit"), **settings) as nodes:
        servers = [node.address for node in nodes]
        async with AsyncClient(*servers, tls=tls, token="") as first:
            await first.create_topic("t", replicas=1)
            await send(first, "t", [bytes(50_000)])
            token = await turn_on(first)
        (holder,) = nodes[0]._broker.metadata.partition("t", 0).replicas
        entry, _, target = sorted(nodes, key=lambda node: node.node_id == holder)
        async with AsyncClient(*servers, tls=tls, token=token) as operator:
            for server in servers:
                operator._nodes.connection(server)  # before `unreachable` applies
            site = SimpleNamespace(entry=entry, target=target, operator=operator, login=login)
            async with through(site, await login("first")) as connection:
                await ask_cluster(connection, 10)  # the relay is in this process too
            yield site


@asynccontextmanager
async def through(site, options, address=None):
    """A connection to the entry whose calls are for ``address``, by default the target."""
    connector = GrpcConnector(options["tls"], lambda: bearer(options["token"]))
    connection = connector.connect_through(site.entry.address, address or site.target.address)
    try:
        yield connection
    finally:
        await connection.close()


def fetch(connection):
    request = pb.FetchRequest(topic="t", start={"offset": 0})
    return connection.unary(LOG_SERVICE + "Fetch", request, pb.FetchResponse, 10)


async def follow(connection):
    request = pb.ConsumeRequest(topic="t", start={"offset": 0}, follow=True)
    stream = connection.stream(LOG_SERVICE + "Consume", pb.FetchResponse, request)
    await stream.receive()
    return stream


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_client_uses_the_relay_until_it_reaches_the_leader(site, is_silent):
    options = await site.login(f"app-{is_silent}")
    calls = site.entry._server._relay._budget._calls
    async with AsyncClient(site.entry.address, **options) as client:
        with unreachable([site.target.address], is_silent=is_silent):
            await send(client, "t", [b"relayed"])
            assert calls.total
            assert client._nodes.seeds() == [site.entry.address]
        await until(lambda: not calls.total)
        await send(client, "t", [b"direct"])
        assert not calls.total
        assert [each.value for each in await records_of(client, "t")][-2:] == [
            b"relayed",
            b"direct",
        ]


async def test_the_target_checks_and_audits_the_client_and_not_the_relay(site):
    async with through(site, await site.login("writer", "write")) as connection:
        with pytest.raises(PermissionDenied, match="writer"):
            await fetch(connection)
    (listed,) = (await site.operator.list_clients(principal="writer")).clients
    assert listed.node == site.target.name

    def denials():
        lines = map(json.loads, Path(site.target.config.audit_log).read_text().splitlines())
        return [line for line in lines if line.get("principal") == "writer"]

    await until(denials)
    assert [listed.address in str(line) for line in denials()] == [True]


async def test_a_wrong_token_does_not_become_the_identity_of_the_relay(site):
    async with through(site, await site.login("wrong") | {"token": "wrong"}) as connection:
        with pytest.raises(Unauthenticated):
            await fetch(connection)
        with pytest.raises(Unauthenticated):
            await connection.stream(LOG_SERVICE + "Tail", pb.TailResponse).send(pb.TailRequest())


async def test_the_calls_of_nodes_are_not_relayed(site):
    method, request = "/quorumlog.peer.v1.Peer/Identify", peer_pb2.IdentifyRequest()
    async with through(site, await site.login("peer")) as connection:
        with pytest.raises(PermissionDenied, match="only nodes"):
            await connection.unary(method, request, peer_pb2.Introduction, 10)


async def test_reads_and_connections_count_against_the_quotas_of_the_client(site):
    options = await site.login("few")
    await site.operator.set_quota("principal:few", connections=1, read_bytes_s=1_000_000)
    await site.operator.permissions.enable()  # returns when all nodes have the quota
    async with through(site, options) as first, through(site, options) as second:
        stream = await follow(first)
        await fetch(first)
        with pytest.raises(QuotaExceeded, match="1 of its 1 connections"):
            await fetch(second)
        stream.cancel()
    (quota,) = await site.operator.list_quotas()
    assert quota.used["read_bytes_s"] > 0


async def test_each_relayed_connection_is_a_client_for_memory_and_scheduling(site):
    options = await site.login("apart")
    method = site.target._server.services.methods[GET_METADATA]
    handler, clients = method.handler, []

    def noting(request, caller):
        clients.append(CLIENT.get())
        return handler(request, caller)

    async with through(site, options) as first, through(site, options) as second:
        with patch.object(method, "handler", noting):
            for connection in (first, second, first):
                await ask_cluster(connection, 10)
    assert clients[0] == clients[2] != clients[1]


async def test_only_members_get_calls_and_a_refusal_leaves_no_doubt(site):
    with reserve_port() as other:
        other.listen()
        other.setblocking(False)
        address = text_of(other.getsockname())
        async with through(site, await site.login("lost"), address) as connection:
            stream = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse)
            for call in (fetch(connection), stream.send(pb.ProduceRequest())):
                with pytest.raises(Unavailable, match="no member") as refused:
                    await call
                assert refused.value.is_definite
                assert not refused.value.is_answer
        with pytest.raises(BlockingIOError):
            other.accept()


async def test_a_response_beyond_the_budget_ends_its_call_with_an_open_outcome(site, monkeypatch):
    monkeypatch.setattr("quorumlog.server.broker.response_memory.UNCOUNTED_BYTES", 40_000)
    monkeypatch.setattr(grpc_relay, "STALL_S", 0.01)
    memory = site.entry._broker.response_memory
    async with through(site, await site.login("large")) as connection:
        with Hold(memory) as others:
            others.keep(memory.limit_bytes)
            with pytest.raises(Unavailable, match="unread") as ended:
                await fetch(connection)
    assert not ended.value.is_definite
