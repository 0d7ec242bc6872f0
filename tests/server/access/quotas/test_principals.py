"""Quotas of principals, and the list of clients, at real nodes."""

import asyncio
import json
import socket
from contextlib import ExitStack
from unittest.mock import patch

import pytest
import pytest_asyncio

from quorumlog import AsyncClient, PermissionDenied, QuotaExceeded
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.server.access.callers import FORWARDED, ON_BEHALF, RELAYED_FOR
from quorumlog.server.access.quotas.connections import LINGER_S, Connections, Peer
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.metadata.state import MetadataState
from sim.clock import SimClock
from support.group_members import send
from support.http_calls import Api
from support.kafka_wire import connected
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import Scrape, get, node_in, three_nodes
from support.virtual_time import simulated

in_module = pytest.mark.asyncio(loop_scope="module")
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")

ALL = ("all", "topic:*"), ("all", "table:*"), ("all", "group:*")


@shared
async def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("nodes")
    settings = token_settings(directory) | {"audit_log": str(directory / "audit")}
    async with three_nodes(directory, kafka="127.0.0.1:0", **settings) as started:
        yield started


@shared
async def token(nodes):
    async with AsyncClient(nodes[0].address, token="") as client:
        await client.create_topic("t", partitions=3)
        return await turn_on(client)


@shared
async def operator(nodes, token):
    async with AsyncClient(nodes[0].address, token=token) as client:
        yield client


async def set_everywhere(operator, subject, **limits):
    await operator.set_quota(subject, **limits)
    await operator.permissions.enable()  # returns when all nodes have applied it


async def quota_of(operator, subject):
    return next(each for each in await operator.list_quotas() if each.subject == subject)


@pytest.mark.long
@in_module
async def test_each_principal_has_the_default_for_itself_and_operators_have_none(nodes, operator):
    await operator.set_quota("principal:*", partitions=1, groups=5)
    await operator.set_quota("principal:large", partitions=-1)
    for name in ("one", "two", "large"):
        async with AsyncClient(nodes[1].address, token=await token_for(operator, name, *ALL)) as it:
            await it.create_topic(name)
            async with it.lock(name):  # all share its table
                pass
    await operator.alter_topic("large", partitions=2)
    await operator.create_topic("of-operator", partitions=2)
    with pytest.raises(QuotaExceeded, match="principal:one has 1 of its 1 partitions"):
        await operator.alter_topic("one", partitions=2)
    listed = {
        it.subject: (it.limits, it.used, it.is_default) for it in await operator.list_quotas()
    }
    assert listed["principal:two"] == (
        {"partitions": 1, "groups": 5},
        {"partitions": 1, "groups": 0},
        True,
    )
    assert listed["principal:large"] == ({"partitions": -1, "groups": 5}, {"groups": 0}, False)
    assert "principal:ops" not in listed
    await operator.delete_quota("principal:*")


@in_module
async def test_writes_of_http_count_for_their_principal_at_each_leader(nodes, operator, token):
    api = Api(nodes[0].http_address, token=await token_for(operator, "web", *ALL))
    await set_everywhere(operator, "principal:web", write_bytes_s=1_000_000, stored_bytes=0)
    await api("PUT /topics/of-web", {"partitions": 3})
    for partition in range(3):
        await api(f"POST /topics/t/records?partition={partition}", bytes(50_000))
    assert (await quota_of(operator, "principal:web")).used["write_bytes_s"] > 0
    status, text = await api.error("POST /topics/of-web/records?partition=0", b"v")
    assert (status, text[:36]) == (429, "QUOTA_EXCEEDED: principal:web stores")
    header = [f"Authorization: Bearer {token}"]
    for node in nodes:
        metrics = Scrape((await get(node.http_address, "/metrics", headers=header))[1])
        labels = {"subject": "principal:web", "limit": "write_bytes_s"}
        assert metrics("quota_limit", **labels) == 1_000_000
        assert metrics("quota_used", **labels) > 0


@in_module
async def test_a_client_cannot_escape_its_read_rate_by_posing_as_a_node(nodes, operator):
    token = await token_for(operator, "reader", *ALL)
    await set_everywhere(operator, "principal:reader", read_bytes_s=1_000_000)
    await operator.create_topic("read")
    await send(operator, "read", [bytes(50_000)])
    connector = GrpcConnector(None, lambda: (*bearer(token), (FORWARDED, "1")))
    async with AsyncClient(nodes[0].address, connector=connector) as client:
        await client.fetch("read", 0)
    assert (await quota_of(operator, "principal:reader")).used["read_bytes_s"] > 0


@in_module
async def test_a_caller_without_the_permission_does_not_use_up_a_prefix(nodes, operator):
    await operator.create_topic("theirs")
    await set_everywhere(operator, "prefix:theirs", write_bytes_s=1024)
    token = await token_for(operator, "other", ("write", "topic:t"), ("read", "topic:theirs"))
    async with AsyncClient(nodes[0].address, token=token) as client:
        with pytest.raises(PermissionDenied):
            await client.producer("theirs").send(bytes(100_000))
    assert (await quota_of(operator, "prefix:theirs")).used == {"write_bytes_s": 0}


@pytest.mark.long
@in_module
async def test_an_exhausted_read_rate_shows_only_to_callers_that_may_read(nodes, operator):
    await operator.create_topic("slow.t")
    await send(operator, "slow.t", [bytes(200_000)])
    await operator.table("slow.table").put("k", b"v")
    await set_everywhere(operator, "prefix:slow.", read_bytes_s=1024)
    rules = ("read", "topic:slow.t"), ("read", "table:slow.table")
    reader = Api(nodes[0].http_address, token=await token_for(operator, "slow", *rules))
    stranger = Api(nodes[0].http_address, token=await token_for(operator, "not", ALL[2]))
    await reader("GET /topics/slow.t/records")
    for request in ("GET /topics/slow.t/records", "GET /tables/slow.table/keys/k"):
        assert (await reader.error(request))[0] == 503
        assert (await stranger.error(request))[0] == 403


@in_module
async def test_the_protocols_share_the_connections_of_a_principal(nodes, operator):
    node, token = nodes[0], await token_for(operator, "few", *ALL, ("describe", "cluster"))
    await set_everywhere(operator, "principal:few", connections=1)
    api = Api(node.http_address, token=token)
    async with connected(node.kafka_address) as first, connected(node.kafka_address) as second:
        for wire in (first, second):
            await wire.authenticate(f"\0\0{token}")
        await first.metadata()
        with pytest.raises(EOFError):
            await second.metadata()
        assert (await api.error("GET /topics"))[0] == 429
        for claim in (
            (),
            ((FORWARDED, "1"),),
            ((RELAYED_FOR, "x"),),
            ((ON_BEHALF, json.dumps([token, None, False, "x"])),),
        ):
            connector = GrpcConnector(None, lambda claim=claim: (*bearer(token), *claim))
            async with AsyncClient(node.address, connector=connector) as client:
                with pytest.raises(QuotaExceeded, match="1 of its 1 connections"):
                    await client.list_topics()
                assert (await quota_of(client, "principal:few")).used["connections"] >= 1
    while (await api.send("GET /topics")).status == 429:
        await asyncio.sleep(0.01)
    await operator.set_quota("principal:few", connections=2)
    with open(node.config.audit_log) as file:  # noqa: ASYNC230
        lines = [json.loads(line) for line in file if "principal:few" in line]
    assert (lines[0]["principal"], lines[0]["request"]["limits"]) == ("ops", {"connections": "1"})
    assert {"event": "audit_denial", "principal": "few", "limit": "connections"}.items() <= lines[
        1
    ].items()


@in_module
async def test_clients_are_listed_where_they_connect_and_not_where_nodes_forward(nodes, operator):
    token = await token_for(operator, "seen", *ALL, ("describe", "cluster"))
    for partition in range(3):
        await Api(nodes[0].http_address, token=token)(
            f"POST /topics/t/records?partition={partition}"
        )
    async with (
        connected(nodes[1].kafka_address) as wire,
        AsyncClient(nodes[2].address, token=token) as client,
    ):
        await wire.authenticate(f"\0\0{token}")
        await wire.metadata([])
        with pytest.raises(PermissionDenied):
            await client.list_clients()
        assert (await client.list_clients(limit=0)).total >= 5
        found = await operator.list_clients(principal="seen")
    assert {(it.node, it.protocol) for it in found.clients} == {
        ("a", "http"),
        ("b", "kafka"),
        ("c", "grpc"),
    }
    assert all(parse_address("address", each.address)[1] for each in found.clients)
    oldest = await operator.list_clients(principal="seen", limit=1)
    assert (oldest.clients, oldest.silent_nodes) == (found.clients[:1], ())


async def test_the_grpc_port_closes_connections_beyond_its_limit_before_any_request(tmp_path):
    loop = asyncio.get_running_loop()
    with patch.object(PartitionCapacity, "grpc_connections", 3), ExitStack() as stack:
        async with node_in(tmp_path) as node:
            greetings = []
            for _ in range(5):
                silent = stack.enter_context(socket.socket())
                silent.setblocking(False)
                await loop.sock_connect(silent, parse_address("address", node.address))
                greetings.append(await loop.sock_recv(silent, 1))
    assert greetings[0]
    assert not greetings[-1]


@pytest.mark.long
@simulated
async def test_an_idle_connection_is_listed_for_a_time_and_keeps_its_beginning():
    connections = Connections(MetadataState(), SimClock(asyncio.get_running_loop()))
    peer = Peer("grpc", "10.0.0.1:1", "")
    connections.enter(peer)
    listed = connections.all()
    for _ in range(2):
        connections.leave(peer)
        await asyncio.sleep(LINGER_S - 1)
        connections.enter(peer)
        await asyncio.sleep(LINGER_S + 1)
        assert connections.all() == listed
    connections.leave(peer)
    await asyncio.sleep(LINGER_S + 1)
    assert connections.all() == []
