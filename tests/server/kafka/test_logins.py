"""Logins that are renewed or lost, and the responses that a connection owes when it closes."""

import asyncio
import ssl
from contextlib import asynccontextmanager

import pytest
import uvloop

from quorumlog import AsyncClient, Node, NodeConfig, Rule, Unauthenticated
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.server.access.callers import Credentials, NodeTokens
from quorumlog.server.broker.broker import Broker
from quorumlog.server.kafka.appending import Appender
from quorumlog.server.kafka.closing import Closing
from quorumlog.server.kafka.wire.codes import Code
from support.certificates import Issuer, replace_certificate, settings_of
from support.kafka_groups import become_member, commit, join
from support.kafka_security import (
    SHA_256,
    ScramClient,
    bearer_login,
    log_in,
    set_natively,
)
from support.kafka_wire import batch_of, connected, frame_of, produce_request, records_in, schema
from support.permissions import token_settings, turn_on
from support.waiting import until

pytestmark = pytest.mark.long

REQUEST = produce_request("orders", batch_of(b"x"))
PASSWORD = f"{SHA_256}:app"


def node_with(directory, **settings):
    free = dict.fromkeys(["listen", "gossip", "kafka"], "127.0.0.1:0")
    return Node(NodeConfig(data_dir=directory / "data", disk_reserve_bytes=0, **free, **settings))


async def create_orders(client):
    await client.create_topic("orders")
    await client.offset("orders", 0, "latest")  # waits for the leader


@pytest.fixture
async def secured(tmp_path):
    """A node at which ``app`` may do everything, and the client of its operator."""
    async with node_with(tmp_path, **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            await create_orders(first)
            await first.permissions.add(Rule("app", "all", "*"))
            token = await turn_on(first)
        async with AsyncClient(node.address, token=token) as operator:
            yield node, operator


@asynccontextmanager
async def logged_in(secured, name="app", **options):
    node, operator = secured
    token = await operator.permissions.create_token(name, principal="app", **options)
    async with connected(node.kafka_address) as wire:
        assert (await bearer_login(wire, token)).error_code == Code.NONE
        yield wire


@pytest.fixture
def held(monkeypatch):
    """For each appended batch, a function that lets its commit be known."""
    releases, produce = [], Broker.produce_for_kafka

    def holding(*arguments):
        commit, known = produce(*arguments), asyncio.Future()
        releases.append(
            lambda: commit.add_done_callback(lambda _: known.set_result(commit.result()))
        )
        return known

    monkeypatch.setattr(Broker, "produce_for_kafka", holding)
    return releases


async def offset_in(wire):
    return (await wire.receive(REQUEST)).responses[0].partition_responses[0].base_offset


@pytest.mark.parametrize("cause", ["revocation", "expiry", "stop", "garbage", "refusal at acks=0"])
async def test_a_connection_responds_to_what_it_has_started_and_starts_no_more(
    secured, held, cause, monkeypatch
):
    node, operator = secured
    closings, begin = [], Closing.begin
    monkeypatch.setattr(Closing, "begin", lambda *it: closings.append(begin(*it)))
    async with logged_in(secured, ttl_s=2 if cause == "expiry" else 600) as wire:
        wire.write(frame_of(REQUEST) * 2)
        if cause == "refusal at acks=0":
            wire.write(frame_of(produce_request("missing", batch_of(b"x"), acks=0)))
        wire.write(frame_of(REQUEST))
        await until(lambda: len(held) == 3)
        stopping = None
        match cause:
            case "revocation":
                await operator.permissions.revoke_token("app")
            case "expiry":
                await asyncio.sleep(2)
                wire.write(frame_of(schema("api_versions", 0).ApiVersionsRequest()))
            case "stop":
                stopping = asyncio.create_task(node.close())
            case "garbage":
                wire.write(bytes(4))
            case "refusal at acks=0":
                for _ in range(2):
                    held.pop(0)()
        await until(lambda: closings)
        wire.write(frame_of(REQUEST) * 20_000)
        count = len(held)
        for release in held:
            release()
        assert [await offset_in(wire) for _ in range(3)] == [0, 1, 2]
        assert await wire.reader.read() == b""
        assert len(held) == count
    if stopping:
        await stopping


async def test_a_revocation_ends_a_waiting_fetch_at_once_and_without_an_error(secured):
    async with logged_in(secured) as wire, asyncio.timeout(20):
        fetching = asyncio.create_task(wire.fetch("orders", 0, wait_s=30))
        await asyncio.sleep(0.1)
        await secured[1].permissions.revoke_token("app")
        (result,) = await fetching
        assert (result.error_code, records_in(result)) == (Code.NONE, [])
        assert await wire.reader.read() == b""


async def test_an_expiry_ends_a_waiting_fetch_but_lets_an_idle_connection_reauthenticate(secured):
    async with logged_in(secured, "idle", ttl_s=2) as idle, logged_in(secured, ttl_s=2) as wire:
        (result,) = await asyncio.wait_for(wire.fetch("orders", 0, wait_s=30), 20)
        assert (result.error_code, await wire.reader.read()) == (Code.NONE, b"")
        new = await secured[1].permissions.create_token("new", principal="app")
        assert (await bearer_login(idle, new)).error_code == Code.NONE
        assert (await idle.produce("orders", batch_of(b"x"))).error_code == Code.NONE


async def test_a_revocation_ends_a_waiting_join_with_an_error_that_clients_retry(secured):
    async with logged_in(secured, "stays") as member, logged_in(secured) as wire:
        await become_member(member)
        joining = asyncio.create_task(join(wire))
        await asyncio.sleep(0.1)
        await secured[1].permissions.revoke_token("app")
        assert (await asyncio.wait_for(joining, 20)).error_code == Code.NOT_COORDINATOR


async def test_a_revocation_between_two_batches_of_a_request_refuses_only_the_second(
    secured, monkeypatch
):
    append = Appender.append

    async def revoking(*arguments):
        commit = await append(*arguments)
        await secured[1].permissions.revoke_token("app")
        return commit

    monkeypatch.setattr(Appender, "append", revoking)
    request = type(REQUEST)(acks=-1, timeout=REQUEST.timeout, topic_data=REQUEST.topic_data * 2)
    async with logged_in(secured) as wire:
        results = [each.partition_responses[0] for each in (await wire.call(request)).responses]
        assert [each.error_code for each in results] == [Code.NONE, Code.NOT_LEADER_OR_FOLLOWER]


async def test_a_token_that_another_node_refuses_first_gives_no_authorization_error(
    secured, monkeypatch
):
    async def refuse(*_, **__):
        raise Unauthenticated("the token was revoked")

    async with logged_in(secured) as wire:
        monkeypatch.setattr(AsyncClient, "create_topic", refuse)
        with pytest.raises(EOFError):
            await wire.metadata(["new"], create=True)


async def test_the_session_lifetime_fits_into_a_timer_of_31_bits(secured):
    token = await secured[1].permissions.create_token("app", ttl_s=90 * 24 * 3600)
    async with connected(secured[0].kafka_address) as wire:
        lifetime = (await bearer_login(wire, token)).session_lifetime
    assert round(lifetime.total_seconds() * 1000) == 2**31 - 1


async def test_after_a_reauthentication_only_the_new_token_counts(secured):
    permissions = secured[1].permissions
    async with logged_in(secured, "old") as wire:
        assert await commit(wire, 0, 0, group="first") == Code.NONE
        new = await permissions.create_token("new", principal="app", ttl_s=600)
        assert 500 < (await bearer_login(wire, new)).session_lifetime.total_seconds() <= 600
        await permissions.revoke_token("old")
        # The node creates a group with the caller's token.
        assert await commit(wire, 0, 0, group="second") == Code.NONE
        await permissions.revoke_token("new")
        assert await wire.reader.read() == b""


async def test_a_reauthentication_keeps_the_principal_and_the_mechanism(secured):
    permissions = secured[1].permissions
    async with logged_in(secured, "first") as wire:
        response = await bearer_login(wire, await permissions.create_token("other"))
        assert response.error_code == Code.SASL_AUTHENTICATION_FAILED
        assert await wire.reader.read() == b""
    async with logged_in(secured, "second") as wire:
        with pytest.raises(EOFError):
            await wire.authenticate(f"\0app\0{await permissions.create_token('app')}")


async def test_a_login_lasts_until_its_password_is_deleted(secured):
    node, operator = secured
    await set_natively(operator, "app", "old")
    async with connected(node.kafka_address) as wire:
        assert not (await log_in(wire, "app", "old")).session_lifetime
        await set_natively(operator, "app", "new")
        assert (await wire.produce("orders", batch_of(b"x"))).error_code == Code.NONE
        assert await commit(wire, 0, 0) == Code.NONE
        async with connected(node.kafka_address) as later:
            refusal = await log_in(later, "app", "old")
            assert refusal.error_code == Code.SASL_AUTHENTICATION_FAILED
        await operator.permissions.revoke_token(PASSWORD)
        assert await wire.reader.read() == b""


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_password_is_set_between_the_two_messages_of_a_login(secured, is_deleted):
    node, operator = secured
    await set_natively(operator, "app", "old")
    client = ScramClient("app", "old")
    async with connected(node.kafka_address) as wire:
        challenge = (await wire.authenticate(client.first.decode(), SHA_256)).auth_bytes
        if is_deleted:
            await operator.permissions.revoke_token(PASSWORD)
        await set_natively(operator, "app", "new")
        pb = schema("sasl_authenticate", 2)
        response = await wire.call(pb.SaslAuthenticateRequest(auth_bytes=client.second(challenge)))
    assert response.error_code == (Code.SASL_AUTHENTICATION_FAILED if is_deleted else Code.NONE)


async def test_only_a_node_can_report_a_login_with_a_password(secured):
    node, operator = secured
    await set_natively(operator, "app", "secret")
    claimed = Credentials("qls_replaced", password_name=PASSWORD)
    for_app = GrpcConnector(None, node._access.on_behalf_of(claimed))
    async with AsyncClient(node.address, connector=for_app) as client:
        assert (await client.whoami()).principal == "app"
    stranger = GrpcConnector(None, lambda: NodeTokens().on_behalf_of(claimed))
    async with AsyncClient(node.address, connector=stranger) as client:
        with pytest.raises(Unauthenticated):
            await client.whoami()


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_connection_with_tls_outlasts_new_certificates_and_closes_in_order(tmp_path, new_loop):
    issuer = Issuer(tmp_path / "certs")
    context = ssl.create_default_context(cafile=issuer.client.ca)
    context.load_cert_chain(issuer.client.cert, issuer.client.key)

    async def is_replaced(address):
        host, _, port = address.rpartition(":")
        _, writer = await asyncio.open_connection(host, int(port), ssl=context)
        subject = writer.get_extra_info("peercert")["subject"]
        writer.transport.abort()
        return "renewed" in str(subject)

    async def renew_and_close():
        async with node_with(tmp_path, **settings_of(issuer.node)) as node:
            async with AsyncClient(node.address, tls=issuer.node) as operator:
                await create_orders(operator)
            async with connected(node.kafka_address, ssl=context) as wire:
                replace_certificate(issuer.node, issuer.issue("renewed", "127.0.0.1"))
                await until(lambda: is_replaced(node.kafka_address))
                wire.write(frame_of(REQUEST) * 3 + bytes(4) + frame_of(REQUEST) * 20_000)
                assert [await offset_in(wire) for _ in range(3)] == [0, 1, 2]
                assert await wire.reader.read() == b""

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(renew_and_close())
