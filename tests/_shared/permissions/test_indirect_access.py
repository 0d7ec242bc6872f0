"""What a principal could reach through names, logs and fields that belong to something else."""

import json
import ssl
from types import SimpleNamespace

import grpc
import pytest

from quorumlog import AsyncClient, InvalidArgument, PermissionDenied, Rule, SubjectRule
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.api.serving.grpc_caller import CALL_DETAILS
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol._pb import table_pb2
from quorumlog.protocol._pb.plain_pb2 import AppendRequest
from quorumlog.server.access import gate as gates
from quorumlog.server.access.call_rules import RULES
from quorumlog.testing import MemoryNode
from support.certificates import Issuer, settings_of
from support.http_calls import Api
from support.permissions import token_settings, turn_on
from support.scrapes import node_in

ADMIN = "/quorumlog.v1.Admin/"


def client_of(secured, *rules):
    return AsyncClient(secured.address, token=secured.token_of(*rules))


async def call(address, method, encoded, metadata=()):
    async with open_channel(address) as channel:
        try:
            return await channel.unary_unary(method)(encoded, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            raise error_from_rpc(error) from None


async def new_producer_id(address, token):
    encoded = await call(address, "/quorumlog.v1.Log/InitProducer", b"", bearer(token))
    return pb.InitProducerResponse.FromString(encoded).producer_id


async def log_of(client, table):
    return b"".join(
        each.value or b"" for batch in await client.fetch(table, 0, 0) for each in batch
    )


async def test_the_log_of_a_table_does_not_show_records_for_other_topics(secured, operator):
    await operator.create_topic("salaries")
    await operator.append_once("salaries", {"id": b"private"}, window_s=60)
    shared = operator.table("shared")
    await shared.transaction().put("key", b"").append("salaries", b"private").commit()
    all_but_one = Rule("most", "read", "*"), Rule("most", "read", "topic:salaries", "deny")
    for table, rules in [
        ("quorumlog-ids.salaries", Rule.producer("payroll", "salaries")),
        ("shared", [Rule("owner", "all", "table:*")]),
        ("shared", all_but_one),
    ]:
        assert b"private" in await log_of(operator, table)
        async with client_of(secured, *rules) as client:
            assert await client.table(table).get("missing") is None
            with pytest.raises(PermissionDenied, match=f"may not read the log of {table}"):
                await client.fetch(table, 0, 0)
    async with client_of(secured, Rule("auditor", "read", "*")) as client:
        assert b"private" in await log_of(client, "shared")


@pytest.mark.parametrize("name", ["quorumlog-locks", "quorumlog-outbox.shop"])
async def test_no_rule_on_topics_blocks_a_table_of_quorumlog(secured, name):
    async with client_of(secured, Rule("topics", "all", "topic:*")) as client:
        with pytest.raises(PermissionDenied, match=f"may not manage table:{name}"):
            await client.create_topic(name)


async def test_a_principal_whose_writes_are_all_denied_gets_no_producer_id(secured):
    token = secured.token_of(
        Rule("old", "write", "topic:a*"), Rule("old", "all", "topic:a", "deny")
    )
    assert await new_producer_id(secured.address, token)
    secured.operator.permissions.add(Rule("old", "all", "*", "deny"))
    with pytest.raises(PermissionDenied, match="old may not write any topic"):
        await new_producer_id(secured.address, token)


def test_the_first_need_of_a_request_is_known_without_reading_its_lists():
    class Request:
        table = topic = "first"

    for method in ("tables.v1.Tables/Write", "v1.Log/AppendKeyedGroup"):
        assert next(iter(RULES[f"/quorumlog.{method}"].needs(Request())))[2] == "first"


async def test_one_request_cannot_make_a_node_decide_without_end(secured, monkeypatch):
    monkeypatch.setattr(gates, "MAX_DECISIONS", 5)
    token = secured.token_of(Rule("many", "all", "*"))
    names = [f"name-{number}" for number in range(20)]
    parts = {"transaction": {"parts": [{"topic": name} for name in names]}}
    for method, request in {
        ADMIN + "GetMetadata": pb.MetadataRequest(topics=names),
        "/quorumlog.tables.v1.Tables/Write": table_pb2.WriteRequest(table="x", commands=[parts]),
    }.items():
        with pytest.raises(InvalidArgument, match="must name at most 5"):
            await call(secured.address, method, request.SerializeToString(), bearer(token))


async def test_a_node_does_not_remember_the_padding_of_a_token(tmp_path):
    async with MemoryNode(**token_settings(tmp_path)) as node, AsyncClient(node.address) as first:
        token = await turn_on(first)
        await call(node.address, ADMIN + "ListTopics", b"", bearer(" " * 4000 + token))
        assert max(map(len, node._node._gate.permits)) < 100


async def test_a_large_request_does_not_hide_itself_from_the_audit_log(tmp_path):
    path = tmp_path / "audit.log"
    subjects = [SubjectRule(f"CN={number:0990}", "\U0001f600" * 128) for number in range(100)]
    unknown_field = b"\xc2\x3e\xc0\x84\x3d" + b"x" * 1_000_000  # number 1000, which nodes ignore
    async with MemoryNode(audit_log=path) as node, AsyncClient(node.address) as client:
        await client.create_topic("orders")
        padded = pb.DeleteTopicRequest(name="orders").SerializeToString() + unknown_field
        await call(node.address, ADMIN + "DeleteTopic", padded)
        await client.permissions.set_subject_rules(*subjects)
    _, deleted, changed = (json.loads(line) for line in path.read_text().splitlines())
    assert (deleted["request"], deleted["outcome"]) == ({"name": "orders"}, "OK")
    assert len(changed["request"]["rules"]) == 100


@pytest.mark.slow
async def test_a_node_that_cannot_enforce_permissions_takes_no_caller_for_a_node(tmp_path):
    async with (
        node_in(tmp_path / "data", **token_settings(tmp_path)) as node,
        AsyncClient(node.address) as client,
    ):
        await turn_on(client)
    node = node_in(tmp_path / "data")
    try:
        await node.start()
        await node.failed.wait()
        with pytest.raises(PermissionDenied, match="only nodes may call"):
            await call(node.address, "/quorumlog.peer.v1.Peer/Propose", b"")
    finally:
        await node.close()


@pytest.mark.slow
async def test_with_tokens_a_certificate_has_no_principal_at_the_http_port(tmp_path):
    issuer = Issuer(tmp_path / "tls")
    shown = ssl.create_default_context(cafile=issuer.client.ca)
    shown.load_cert_chain(issuer.client.cert, issuer.client.key)
    settings = settings_of(issuer.node) | token_settings(tmp_path)
    async with (
        node_in(tmp_path / "data", **settings) as node,
        AsyncClient(node.address, tls=issuer.client) as client,
    ):
        await turn_on(client)
        assert (await client.whoami()).principal == "anonymous"
        assert (await Api(node.http_address, shown)("GET /whoami"))["principal"] == "anonymous"


async def test_an_invented_producer_id_does_not_lock_other_producers_out(secured, operator):
    await operator.create_topic("events")
    token = secured.token_of(*Rule.producer("careless", "events"))
    request = AppendRequest(topic="events", records=[{}], producer_id=2**63, request_number=1)
    method = "/quorumlog.v1.Records/Append"
    await call(secured.address, method, request.SerializeToString(), bearer(token))
    await operator.delete_before("events", 0, 1)
    request.producer_id = await new_producer_id(secured.address, token)
    await call(secured.address, method, request.SerializeToString(), bearer(token))
    assert (await operator.offsets("events"))[0].end == 2


async def test_an_open_call_is_never_decided_with_the_token_of_another_call(tmp_path):
    """Tasks and timers inherit the context of the call that has started them."""
    method = "/quorumlog.v1.Log/Consume"
    async with (
        MemoryNode(**token_settings(tmp_path)) as node,
        AsyncClient(node.address, token=node.token) as client,
        open_channel(node.address) as channel,
    ):
        token = await turn_on(client)
        await client.create_topic("orders")
        await client.producer("orders").send(b"first")
        request = pb.ConsumeRequest(topic="orders", start={"offset": 0}, follow=True)
        stream = channel.unary_stream(method)(request.SerializeToString(), metadata=bearer(token))
        await stream.read()
        CALL_DETAILS.set(SimpleNamespace(method=method, invocation_metadata=bearer("qlt_other")))
        node._node._gate._decide_again()
        await client.producer("orders").send(b"second")
        while b"second" not in await stream.read():
            pass
        stream.cancel()
