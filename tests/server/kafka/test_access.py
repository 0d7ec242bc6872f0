"""TLS, SASL and permissions on the Kafka port."""

import asyncio
import json
import ssl
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import uvloop

from quorumlog import AsyncClient, Node, NodeConfig, Rule
from quorumlog.errors import PermissionDenied
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.server.kafka import session
from quorumlog.server.kafka.apis import APIS
from quorumlog.server.kafka.call import CHECKED
from quorumlog.server.kafka.wire.codes import Code
from support.certificates import Issuer, settings_of
from support.kafka_groups import find
from support.kafka_sessions import ClientSession, partitions_in
from support.kafka_transactions import TRANSACTION_KEY, WireProducer, transactional_batch
from support.kafka_wire import batch_of, connected, fetch_request, frame_of, records_in, schema
from support.permissions import token_for, token_settings, turn_on

DENIED = Code.TOPIC_AUTHORIZATION_FAILED


def node_with(directory, **settings):
    free = "127.0.0.1:0"
    return Node(
        NodeConfig(
            data_dir=directory / "data",
            listen=free,
            gossip=free,
            kafka=free,
            disk_reserve_bytes=0,
            audit_log=directory / "audit",
            **settings,
        )
    )


@pytest.fixture
async def secured(tmp_path):
    """A node with permissions and the topics mine and other, and the client of its operator."""
    async with node_with(tmp_path, **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            for topic in ("mine", "other"):
                await first.create_topic(topic)
                await first.offset(topic, 0, "latest")  # waits for the leader
            token = await turn_on(first)
        async with AsyncClient(node.address, token=token) as operator:
            yield node, operator


@asynccontextmanager
async def signed_in(node, token):
    async with connected(node.kafka_address) as wire:
        assert (await wire.authenticate(f"\0anyone\0{token}")).error_code == Code.NONE
        yield wire


def test_only_the_requests_that_lead_to_authentication_lack_a_rule():
    unchecked = {api.request.NAME for api in APIS.values() if api.rule is not CHECKED}
    assert unchecked == {"ApiVersions", "SaslHandshake", "SaslAuthenticate"}


async def test_a_caller_reaches_only_what_its_rules_allow(secured, tmp_path):
    node, operator = secured
    token = await token_for(operator, "app", ("write", "topic:mine"), ("read", "topic:mine"))
    async with signed_in(node, token) as wire:
        assert [each.name for each in (await wire.metadata()).topics] == ["mine"]
        assert (await wire.produce("mine", batch_of(b"x"))).base_offset == 0
        assert records_in((await wire.fetch("mine", 0))[0]) == [(0, b"x")]
        for name in ("other", "missing"):
            results = [
                (await wire.metadata([name], create=True)).topics[0],
                await wire.produce(name, batch_of(b"x")),
                (await wire.fetch(name, 0))[0],
                await wire.offset_at(name, -1),
                await wire.end_of_epoch(name, 1),
            ]
            assert [each.error_code for each in results] == [DENIED] * 5
    await node.close()
    lines = map(json.loads, (tmp_path / "audit").read_text().splitlines())
    denials = {(it["call"], it["principal"]) for it in lines if it["event"] == "audit_denial"}
    assert ("/kafka/Produce", "app") in denials


@pytest.mark.long
async def test_an_id_gives_neither_access_to_a_topic_nor_its_name(secured):
    node, operator = secured
    async with signed_in(node, await token_for(operator, "all", ("read", "topic:*"))) as wire:
        mine, other = await wire.topic_id("mine"), await wire.topic_id("other")
    async with signed_in(node, await token_for(operator, "app", ("read", "topic:mine"))) as wire:
        assert (await wire.fetch(mine, 0, version=13))[0].error_code == Code.NONE
        assert (await wire.fetch(other, 0, version=13))[0].error_code == DENIED
        pb = schema("metadata", 12)
        asked = (pb.MetadataRequestTopic(topic_id=other, name=None),)
        request = pb.MetadataRequest(topics=asked, include_topic_authorized_operations=False)
        results = [*(await wire.call(request)).topics, *await wire.delete_topics((None, other))]
        assert [(each.error_code, each.name) for each in results] == [(DENIED, None)] * 2
        assert "other" not in results[1].error_message
        assert (await wire.delete_topics((None, mine)))[0].error_code == DENIED
        assert [each.name for each in (await wire.page_of_topics()).topics] == ["mine"]
        assert (await wire.page_of_topics("other")).topics[0].error_code == DENIED


@pytest.mark.long
async def test_the_sizes_of_topics_need_the_permission_for_the_cluster_and_for_each(secured):
    node, operator = secured
    reads = ("read", "topic:mine")
    async with signed_in(node, await token_for(operator, "app", reads)) as wire:
        response = await wire.log_dirs()
        assert (response.error_code, response.results) == (Code.CLUSTER_AUTHORIZATION_FAILED, ())
    token = await token_for(operator, "console", reads, ("describe", "cluster"))
    async with signed_in(node, token) as wire:
        [directory] = (await wire.log_dirs()).results
    assert directory.log_dir == str(node.config.data_dir)
    assert [each.name for each in directory.topics] == ["mine"]


async def test_metadata_lists_the_operations_that_the_caller_may_do(secured):
    node, operator = secured
    pb = schema("metadata", 10)
    request = pb.MetadataRequest(
        topics=None,
        include_cluster_authorized_operations=True,
        include_topic_authorized_operations=True,
    )
    async with signed_in(node, await token_for(operator, "app", ("read", "topic:mine"))) as wire:
        response = await wire.call(request)
    read, describe, describe_configs = 1 << 3, 1 << 8, 1 << 10
    assert response.topics[0].topic_authorized_operations == read | describe | describe_configs
    assert response.cluster_authorized_operations == 0


async def test_a_reader_can_neither_write_nor_create(secured):
    node, operator = secured
    async with signed_in(node, await token_for(operator, "app", ("read", "topic:*"))) as wire:
        assert (await wire.produce("mine", batch_of(b"x"))).error_code == DENIED
        assert (await wire.metadata(["new"], create=True)).topics[0].error_code == DENIED
        request = schema("init_producer_id", 4).InitProducerIdRequest(
            transactional_id=None, transaction_timeout=timedelta(0)
        )
        assert (await wire.call(request)).error_code == Code.CLUSTER_AUTHORIZATION_FAILED


@pytest.mark.long
async def test_a_transactional_id_needs_a_rule_of_its_own(secured):
    node, operator = secured
    rules = ("write", "topic:*"), ("write", "transactional-id:mine"), ("read", "table:*")
    token = await token_for(operator, "app", *rules)
    denied = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    async with signed_in(node, token) as wire:
        for name, code in (("mine", Code.NONE), ("other", denied)):
            assert (await find(wire, name, TRANSACTION_KEY)).error_code == code
        other = WireProducer(None, 2, "other")
        other.id, other.epoch, other.call = 1, 0, lambda request, *where: wire.call(request)
        assert await other.add("mine", 0) == [denied]
        assert await other.send("mine", 0, b"x") == await other.end(commits=True) == denied
        assert (await other.describe()).error_code == denied
        batch = transactional_batch([b"x"], (1, 0, 0))
        assert (await wire.produce("mine", batch)).error_code == denied
    async with AsyncClient(node.address, token=token) as client:
        with pytest.raises(PermissionDenied, match="manage cluster"):
            await client.table(KAFKA_TRANSACTIONS).list()


async def test_a_waiting_fetch_gets_no_record_after_its_rule_is_removed(secured):
    node, operator = secured
    token = await token_for(operator, "app", ("read", "topic:mine"))
    writer = await token_for(operator, "writer", ("write", "topic:mine"))
    async with signed_in(node, token) as wire, signed_in(node, writer) as other:
        fetching = asyncio.create_task(wire.fetch("mine", 0, wait_s=30))
        await operator.permissions.remove(Rule("app", "read", "topic:mine"))
        await other.produce("mine", batch_of(b"secret"))
        (result,) = await fetching
        assert (result.error_code, records_in(result)) == (DENIED, [])


async def test_a_quiet_partition_of_a_session_reports_each_change_of_its_rule(secured):
    node, operator = secured
    token = await token_for(operator, "app", ("read", "topic:mine"))
    rule, session = Rule("app", "read", "topic:mine"), ClientSession()
    async with signed_in(node, token) as wire:

        async def codes():
            response = await session.call(wire, fetch_request("mine", 0))
            return [each.error_code for each in partitions_in(response)]

        assert [await codes(), await codes()] == [[Code.NONE], []]
        await operator.permissions.remove(rule)
        assert await codes() == [DENIED]
        await operator.permissions.add(rule)
        assert await codes() == [Code.NONE]


async def test_a_bearer_token_works_until_it_is_revoked(secured):
    node, operator = secured
    token = await token_for(operator, "app", ("read", "topic:mine"))
    async with connected(node.kafka_address) as wire:
        await wire.authenticate(f"n,,\1auth=Bearer {token}\1\1", "OAUTHBEARER")
        assert len((await wire.metadata()).topics) == 1
        await operator.permissions.revoke_token("app")
        with pytest.raises(EOFError):
            await wire.metadata()


@pytest.mark.long
@pytest.mark.parametrize("message", ["\0app\0wrong", "\0app\0", "nothing", "\0app\0é"])
async def test_a_wrong_password_is_refused_and_ends_the_connection(secured, message):
    async with connected(secured[0].kafka_address) as wire:
        assert (await wire.authenticate(message)).error_code == Code.SASL_AUTHENTICATION_FAILED
        assert await wire.reader.read() == b""


@pytest.mark.long
@pytest.mark.parametrize(
    ("mechanism", "message"), [("PLAIN", "\0app\0{}"), ("OAUTHBEARER", "n,,\1auth=Bearer {}\1\1")]
)
async def test_after_the_oldest_handshake_the_token_has_no_header(secured, mechanism, message):
    node, operator = secured
    token = await token_for(operator, "app", ("read", "topic:mine"))
    handshake = schema("sasl_handshake", 0).SaslHandshakeRequest(mechanism=mechanism)
    for sent in (token, "wrong"):
        async with connected(node.kafka_address) as wire:
            assert (await wire.call(handshake)).error_code == Code.NONE
            frame = message.format(sent).encode()
            wire.write(len(frame).to_bytes(4) + frame)
            if sent == token:
                assert await wire.reader.readexactly(4) == bytes(4)
                assert [each.name for each in (await wire.metadata()).topics] == ["mine"]
            else:
                assert await wire.reader.read() == b""


@pytest.mark.long
async def test_only_a_connection_with_credentials_outlasts_the_time_to_authenticate(
    secured, monkeypatch
):
    node, operator = secured
    token = await token_for(operator, "app", ("read", "topic:mine"))
    monkeypatch.setattr(session, "ADMISSION_S", 2.0)
    async with signed_in(node, token) as wire, connected(node.kafka_address) as later:
        assert await later.reader.read() == b""
        assert len((await wire.metadata()).topics) == 1


async def test_without_credentials_a_caller_learns_nothing_and_can_send_little(secured):
    async with connected(secured[0].kafka_address) as wire:
        with pytest.raises(EOFError):
            await wire.metadata()
    async with connected(secured[0].kafka_address) as wire, asyncio.timeout(8):
        wire.write((1 << 20).to_bytes(4))
        assert await wire.reader.read() == b""


@pytest.mark.long
async def test_with_tls_a_certificate_is_needed_and_gives_the_principal(tmp_path):
    issuer = Issuer(tmp_path / "certs")
    bare, shown = (ssl.create_default_context(cafile=issuer.client.ca) for _ in range(2))
    shown.load_cert_chain(issuer.client.cert, issuer.client.key)
    async with (
        node_with(tmp_path, **settings_of(issuer.node)) as node,
        AsyncClient(node.address, tls=issuer.node) as operator,
    ):
        await operator.create_topic("mine")
        await operator.create_topic("other")
        for context in (None, bare):
            async with connected(node.kafka_address, ssl=context) as wire:
                with pytest.raises((EOFError, OSError)):
                    await wire.metadata()
        await operator.permissions.add(Rule("client", "read", "topic:mine"))
        token = await token_for(operator, "app", ("read", "topic:other"))
        await turn_on(operator)
        async with connected(node.kafka_address, ssl=shown) as wire:
            assert [each.name for each in (await wire.metadata()).topics] == ["mine"]
        async with connected(node.kafka_address, ssl=bare) as wire:
            await wire.authenticate(f"\0app\0{token}")
            assert [each.name for each in (await wire.metadata()).topics] == ["other"]


@pytest.mark.parametrize("mode", ["accept", "prefer"])
async def test_while_tls_is_turned_on_clients_can_change_one_by_one(tmp_path, mode):
    issuer = Issuer(tmp_path / "certs")
    shown = ssl.create_default_context(cafile=issuer.client.ca)
    shown.load_cert_chain(issuer.client.cert, issuer.client.key)
    async with node_with(tmp_path, **settings_of(issuer.node), tls_mode=mode) as node:
        for context in (None, shown):
            async with connected(node.kafka_address, ssl=context) as wire:
                assert (await wire.metadata()).topics == ()


@pytest.mark.long
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_large_responses_arrive_whole_with_and_without_tls(tmp_path, new_loop):
    """They reach the transport in parts, and are larger than it wants to keep."""
    issuer = Issuer(tmp_path / "certs")
    shown = ssl.create_default_context(cafile=issuer.client.ca)
    shown.load_cert_chain(issuer.client.cert, issuer.client.key)
    values = [bytes([number]) * 300_000 for number in range(3)]
    request, repeats = fetch_request("t", 0), 10

    async def write_and_read():
        async with node_with(tmp_path, **settings_of(issuer.node), tls_mode="accept") as node:
            async with AsyncClient(node.address, tls=issuer.node) as operator:
                await operator.create_topic("t")
                await operator.offset("t", 0, "latest")  # waits for the leader
            async with connected(node.kafka_address, ssl=shown) as wire:
                for value in values:
                    assert (await wire.produce("t", batch_of(value))).error_code == Code.NONE
            for context in (None, shown):
                async with connected(node.kafka_address, ssl=context) as wire:
                    wire.write(frame_of(request) * repeats)
                    for _ in range(repeats):
                        (partition,) = partitions_in(await wire.receive(request))
                        assert records_in(partition) == [*enumerate(values)]

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(write_and_read())
