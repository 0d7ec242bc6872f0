"""Who can use the API: origins, addresses, tokens, certificates, permissions and quotas."""

import asyncio
import ssl
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from quorumlog import AsyncClient, ConfigError, NodeConfig, Rule, Unauthenticated
from quorumlog._base.runtime.pool import Pool
from quorumlog._shared.net.http_server.messages import Refusal, Request
from quorumlog.server.access.call_rules import RULES
from quorumlog.server.access.gate import Gate
from quorumlog.server.http.routes import ROUTES
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.node.ports.http_access import HttpAccess
from quorumlog.testing.ports import reserve_port, text_of
from support.certificates import Issuer, settings_of
from support.http_calls import Api
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import get, node_in, three_nodes

in_module = pytest.mark.asyncio(loop_scope="module")
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")


@shared
async def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    settings = token_settings(directory)
    async with node_in(directory / "data", http_hosts=("Log.Example",), **settings) as node:
        yield node


@shared
async def operator(node):
    async with AsyncClient(node.address, token="") as client:
        await client.create_topic("t", config={"key_index": True})
        await client.append_keyed("t", [(b"k", b"v")])
        await client.create_topic("gone")
        await client.delete_topic("gone")
        await client.table("x").put("k", b"v")
        async with client.queue("t", "g") as queue:
            await (await anext(aiter(queue))).reject("bad")
            await client.append_keyed("t", [(b"other", b"v")])
            await (await anext(aiter(queue))).reject("bad")
        async with client.consumer("t", group="c") as consumer:
            await consumer.open()
        token = await turn_on(client)
    async with AsyncClient(node.address, token=token) as client:
        yield client


READ_T, WRITE_T, DESCRIBE_T = ((each, "topic:t") for each in ("read", "write", "describe"))
READ_X, WRITE_X = ("read", "table:x"), ("write", "table:x")
READ_G, WRITE_G = ("read", "group:g"), ("write", "group:g")
DEAD = "topic:t.g.dead-letters"
NEEDS = {
    "append": ("POST /topics/t/records", b"", WRITE_T),
    "append_batch": ("POST /topics/t/batches", {"value": ""}, WRITE_T),
    "read": ("GET /topics/t/records?from=latest", b"", READ_T),
    "search": ("GET /topics/t/search?text=v", b"", READ_T),
    "follow": ("GET /topics/t/follow", b"", READ_T),
    "get_record": ("GET /topics/t/partitions/0/records/0", b"", READ_T),
    "find_offsets": ("GET /topics/t/offsets", b"", DESCRIBE_T),
    "list_keys": ("GET /topics/t/keys", b"", READ_T),
    "read_key": ("GET /topics/t/keys/k", b"", READ_T),
    "append_to_key": ("POST /topics/t/keys/k", b"", WRITE_T),
    "list_topics": ("GET /topics", b""),
    "list_topic_summaries": ("GET /topic-summaries", b""),
    "describe_topic": ("GET /topics/t", b"", DESCRIBE_T),
    "create_topic": ("PUT /topics/new", b"", ("create", "topic:new")),
    "alter_topic": ("PATCH /topics/new", {"partitions": 2}, ("manage", "topic:new")),
    "delete_topic": ("DELETE /topics/new", b"", ("manage", "topic:new")),
    "list_deleted_topics": ("GET /deleted-topics", b""),
    "undelete_topic": (
        "POST /deleted-topics/new/undelete",
        {"new_name": "back"},
        *(("manage", "topic:new"), ("read", "topic:new"), ("create", "topic:back")),
    ),
    "purge_topic": ("DELETE /deleted-topics/gone", b"", ("manage", "topic:gone")),
    "list_consumers": ("GET /topics/t/consumers", b"", DESCRIBE_T),
    "list_tables": ("GET /tables", b""),
    "list_entries": ("GET /tables/x/keys", b"", READ_X),
    "get_entry": ("GET /tables/x/keys/k", b"", READ_X),
    "put_entry": ("PUT /tables/x/keys/k", b"", WRITE_X),
    "delete_entry": ("DELETE /tables/x/keys/k", b"", WRITE_X),
    "list_changes": ("GET /tables/x/history/k", b"", READ_X),
    "watch": ("GET /tables/x/watch", b"", READ_X),
    "list_locks": ("GET /tables/x/locks", b"", READ_X),
    "revoke_lock": ("DELETE /tables/x/locks/a?token={token}", b"", READ_X, WRITE_X),
    "list_groups": ("GET /groups", b""),
    "describe_group": ("GET /groups/g", b"", READ_G, READ_T, ("describe", DEAD)),
    "list_dead_letters": ("GET /groups/g/dead-letters?topic=t", b"", READ_G, ("read", DEAD)),
    "redrive": (
        *("POST /groups/g/redrive", {"topic": "t", "count": 1}),
        *(READ_G, WRITE_G, ("describe", DEAD)),
    ),
    "discard_dead_letters": (
        *("POST /groups/g/discard", {"topic": "t"}),
        *(READ_G, WRITE_G, ("describe", DEAD)),
    ),
    "skip_record": (
        *("POST /groups/c/skip", {"topic": "t", "partition": 0, "offset": 0}),
        *(("read", "group:c"), ("write", "group:c"), DESCRIBE_T),
    ),
    "reset_group": ("POST /groups/g/reset", {"topic": "t", "to": 0}, READ_G, WRITE_G, DESCRIBE_T),
    "drop_topic": ("DELETE /groups/g/topics/t", b"", READ_G, WRITE_G),
    "delete_group": ("DELETE /groups/g", b"", READ_G, WRITE_G, ("manage", "group:g")),
    "cluster_status": ("GET /cluster", b"", ("describe", "cluster")),
    "list_members": ("GET /cluster/members", b"", ("describe", "cluster")),
    "plan_balance": ("GET /cluster/balance", b"", ("describe", "cluster")),
    "set_quota": ("PATCH /quotas/prefix:q.", {"groups": 1}, ("manage", "cluster")),
    "list_quotas": ("GET /quotas", b"", ("describe", "cluster")),
    "delete_quota": ("DELETE /quotas/prefix:q.", b"", ("manage", "cluster")),
    "list_clients": ("GET /cluster/clients", b"", ("manage", "cluster")),
    "whoami": ("GET /whoami", b""),
    "can_i": ("GET /can-i?operation=read&resource=topic:t", b""),
    "can_i_all": ("POST /can-i", [{"operation": "read", "resource": "topic:t"}]),
    "describe_api": ("GET /openapi.json", b""),
}
"""By route: a request, its body, and the permissions that it needs. They run in this order."""


@in_module
async def test_a_precondition_needs_the_permission_to_write_and_no_other(node, operator):
    for name, operation, statuses in (
        ("may-only-read", "read", [403] * 2),
        ("may-only-write", "write", [412, 200]),
    ):
        api = Api(node.http_address, token=await token_for(operator, name, (operation, "table:x")))
        answers = [
            await api.send("PUT /tables/x/keys/k", b"v", {header: '"other"'})
            for header in ("If-Match", "If-None-Match")
        ]
        assert [each.status for each in answers] == statuses


def test_each_route_names_calls_that_have_a_rule():
    assert sorted(NEEDS) == sorted(each.handler.__name__ for each in ROUTES)
    for route in ROUTES:
        assert all(any(name.endswith(f".{each}") for name in RULES) for each in route.needs)
        assert route.needs or route.path == "/v1/openapi.json"


@pytest.mark.slow
@in_module
async def test_each_route_needs_its_permissions_and_no_others(node, operator):
    async def status(api, name):
        line, body, *_ = NEEDS[name]
        async with api.open(line.format(token=held.token), body) as exchange:
            return exchange.status

    permissions, routes = operator.permissions, {each.handler.__name__: each for each in ROUTES}
    token = await permissions.create_token("user")
    user, anonymous, forged = (Api(node.http_address, token=t) for t in (token, "", token + "0"))
    held = await operator.table("x").lock("a").acquire()
    while (await operator.group("g").describe()).dead_letters["t"] < 2:
        pass
    for name, (_, _, *needs) in NEEDS.items():
        assert await status(forged, name) == 401, name
        assert await status(anonymous, name) == (200 if routes[name].is_for_anyone else 401), name
        for missing in needs:
            # Everything else is allowed.
            rules = *Rule.operator("user"), Rule("user", *missing, effect="deny")
            await permissions.add(*rules)
            assert await status(user, name) == 403, (name, missing)
            await permissions.remove(*rules)
        rules = [Rule("user", *each) for each in needs] or [Rule("user", "read", "topic:other")]
        await permissions.add(*rules)
        assert await status(user, name) == 200, name
        await permissions.remove(*rules)
    await held.release()


@in_module
async def test_the_consumers_of_a_topic_are_those_that_the_caller_may_read(node, operator):
    async with operator.queue("t", "hidden"), operator.queue("t", "shown"):
        token = await token_for(operator, "owner", DESCRIBE_T, ("read", "group:shown"))
        found = await Api(node.http_address, token=token)("GET /topics/t/consumers")
    assert [each["name"] for each in found["consumers"]] == ["shown"]
    assert found["has_all_consumers"]


@in_module
async def test_a_caller_learns_who_it_is_and_why_it_is_refused(node, operator):
    api = Api(node.http_address, token=await token_for(operator, "billing", WRITE_T))
    assert (await api("GET /whoami"))["principal"] == "billing"
    assert [each["name"] for each in await api("GET /topics")] == ["t"]
    questions = [{"operation": each, "resource": "topic:t"} for each in ("read", "write")]
    assert [each["allowed"] for each in await api("POST /can-i", questions)] == [False, True]
    await api("POST /topics/t/records", b"once", {"Idempotency-Key": "1"})
    status, _, body = await api.send("GET /topics/t/records")
    details = {"principal": "billing", "operation": "read", "resource": "topic:t"}
    assert (status, body["details"]) == (403, details)
    # The body is not even read.
    status, headers, _ = await Api(node.http_address).send(
        "POST /topics/t/records", b"a", {"Expect": "100-continue"}
    )
    assert (status, headers["www-authenticate"]) == (401, "Bearer")


@in_module
async def test_streams_end_when_their_caller_loses_the_permission(node, operator):
    permissions = operator.permissions
    api = Api(node.http_address, token=await token_for(operator, "reader", READ_T, READ_X))
    async with api.open("GET /topics/t/follow") as records, api.open("GET /tables/x/watch") as keys:
        await permissions.remove(Rule("reader", *READ_T))
        assert (await records.event()).data["error"] == "PERMISSION_DENIED"
        await operator.table("x").put("still", b"")
        assert (await keys.event()).data["key"] == "still"
        await permissions.revoke_token("reader")
        assert (await keys.event()).data["error"] == "UNAUTHENTICATED"
        assert [await records.block(), await keys.block()] == [None, None]


@in_module
async def test_metrics_need_a_permission_and_probes_do_not(node, operator):
    prometheus = await token_for(operator, "prometheus", ("describe", "cluster"))
    other = await token_for(operator, "other", READ_T)

    async def status(path, *headers):
        return (await get(node.http_address, path, headers=headers))[0]

    bearer = "Authorization: Bearer "
    assert [await status("/metrics", bearer + each) for each in (prometheus, other)] == [200, 403]
    assert [await status("/metrics"), await status("/readyz", "Host: a.example")] == [401, 200]
    assert await status("/metrics", bearer + prometheus, "Host: a.example") == 403


@in_module
async def test_a_page_of_another_site_is_refused(node):
    own = node.http_address
    for status, headers in [
        (200, {}),
        (200, {"Host": "localhost:1"}),
        (200, {"Host": "[::1]:1"}),
        (200, {"Host": "log.example."}),
        (200, {"Origin": f"http://{own}"}),
        (200, {"Sec-Fetch-Site": "none"}),
        (200, {"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example"}),
        (403, {"Origin": "http://a.example"}),
        (403, {"Origin": "http://127.0.0.1:1"}),
        (403, {"Origin": "null"}),
        (403, {"Sec-Fetch-Site": "cross-site"}),
        (403, {"Sec-Fetch-Site": "same-site"}),
        # DNS rebinding: for the browser, it is the same origin.
        (403, {"Host": "a.example", "Origin": "http://a.example"}),
        (403, {"Host": "localhost.a.example", "Sec-Fetch-Site": "same-origin"}),
        (403, {"Host": "127.0.0.1.a.example"}),
    ]:
        answer = await Api(own).send("GET /whoami", headers=headers)
        assert answer.status == status, headers
        assert not any(name.startswith("access-control") for name in answer.headers)
        assert answer.headers["cross-origin-resource-policy"] == "same-origin"


@pytest.mark.parametrize(
    ("address", "http_api", "has_tls", "shown", "admitted"),
    [
        ("127.0.0.1:1", "auto", False, None, True),
        ("[::1]:1", "off", False, None, False),
        ("0.0.0.0:1", "auto", False, None, False),
        ("10.0.0.1:1", "auto", False, None, False),
        ("10.0.0.1:1", "on", False, None, True),
        ("10.0.0.1:1", "auto", True, {"subject": ()}, True),
        ("10.0.0.1:1", "auto", True, None, False),
        ("10.0.0.1:1", "on", True, None, True),
    ],
)
async def test_beyond_loopback_the_default_admits_only_known_callers(
    tmp_path, address, http_api, has_tls, shown, admitted
):
    """Permissions are off, and with these settings gRPC needs no certificate. No port is opened."""
    config = NodeConfig(http_api=http_api, **token_settings(tmp_path))
    access = HttpAccess(config, address, Gate(), has_tls=has_tls)
    request = Request("GET", "/v1/topics", "", {}, shown, "127.0.0.1", "127.0.0.1", None)
    if admitted:
        access.admit_to_api(request, "GET /v1/topics", False)
    else:
        with pytest.raises((Refusal, Unauthenticated), match=r"--http-api on|certificate"):
            access.admit_to_api(request, "GET /v1/topics", False)
    assert access.is_exposed is (http_api == "on" and not has_tls)


@pytest.mark.parametrize("setting", [{"http_api": "yes"}, {"http_hosts": ("a:7480",)}])
def test_a_wrong_setting_is_refused(setting):
    with pytest.raises(ConfigError, match=next(iter(setting))):
        NodeConfig(**setting)


async def test_with_tls_a_certificate_or_a_token_names_the_caller(tmp_path):
    issuer = Issuer(tmp_path / "tls")
    without, shown = (ssl.create_default_context(cafile=issuer.client.ca) for _ in range(2))
    shown.load_cert_chain(issuer.client.cert, issuer.client.key)
    async with node_in(tmp_path / "data", **settings_of(issuer.node)) as node:
        client, stranger = Api(node.http_address, shown), Api(node.http_address, without)
        await client("PUT /topics/t")
        assert (await stranger.error("GET /topics"))[0] == 401
        async with AsyncClient(node.address, tls=issuer.node) as operator:
            token = await turn_on(operator)
        assert (await client("GET /whoami"))["subject"] == "CN=client"
        # The gateway connects with the certificate of the node, which may do everything.
        assert (await client.error("DELETE /topics/t"))[0] == 403
        assert (await stranger.error("DELETE /topics/t"))[0] == 401
        await Api(node.http_address, without, token)("DELETE /topics/t")


async def test_streams_leave_room_for_other_requests(tmp_path, monkeypatch):
    """This node also cannot reach its advertised address, as in a container."""
    monkeypatch.setattr(PartitionCapacity, "http_connections", 4)
    async with AsyncExitStack() as stack:
        unreachable = text_of(stack.enter_context(reserve_port()).getsockname())
        node = await stack.enter_async_context(node_in(tmp_path, advertise=unreachable))
        api = Api(node.http_address)
        await api("PUT /topics/t")
        streams = [await stack.enter_async_context(api.open("GET /topics/t/follow")) for _ in "ab"]
        assert "allows 2 event streams" in (await api.error("GET /topics/t/follow"))[1]
        await api("POST /topics/t/records", b"a")
        assert [(await each.event()).data["value"] for each in streams] == ["a", "a"]
        await node.close()


def test_a_pool_closes_only_what_is_idle_and_was_used_least_recently():
    closed = []
    pool = Pool(str.upper, closed.append, max_idle=2)
    with pool.use("a") as kept:
        for key in "bcbd":
            with pool.use(key):
                pass
        assert (kept, closed) == ("A", ["C"])
    assert closed == ["C", "A"]


@pytest.mark.slow
async def test_any_node_serves_while_the_leader_stops(tmp_path):
    async with three_nodes(tmp_path) as nodes:
        leader = (await Api(nodes[0].http_address)("PUT /topics/t"))["partitions"][0]["replicas"][0]
        stopping, *others = sorted(nodes, key=lambda each: each.node_id != leader)
        writer, reader = (Api(each.http_address) for each in others)
        async with reader.open("GET /topics/t/follow") as stream:
            for number in range(40):
                if number == 10:
                    closing = asyncio.create_task(stopping.close())
                elif number == 30:
                    await closing
                await writer("POST /topics/t/records", b"%d" % number)
            assert [int((await stream.event()).data["value"]) for _ in range(40)] == [*range(40)]
