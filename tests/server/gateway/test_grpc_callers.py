"""Permissions, quotas and the audit log apply to the caller of a node that does not lead."""

from collections import Counter
from typing import NamedTuple
from uuid import uuid4

import pytest
import pytest_asyncio
from structlog.testing import capture_logs

from quorumlog import AsyncClient, Node, Rule
from quorumlog._shared.net.channels import open_channel
from quorumlog.server.access.quotas.rates import TokenBucket
from support.permissions import token_for, token_settings, turn_on
from support.plain_calls import PlainCalls, reason_of
from support.scrapes import three_nodes
from support.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.long]

DATA = b'"%s"' % (b"x" * 10_000)
ALL = {"items": [{}]}


class Secured(NamedTuple):
    """A cluster with the event store ``t``, and a channel to a node without its replica."""

    nodes: list[Node]
    operator: AsyncClient
    channel: object

    async def calls_of(self, principal, *allowed):
        token = await token_for(self.operator, principal, *allowed)
        return PlainCalls(self.channel, (("authorization", f"Bearer {token}"),))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def secured(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secured")
    async with three_nodes(directory, **token_settings(directory)) as nodes:
        async with AsyncClient(nodes[0].address) as first:
            await first.create_topic("t", replicas=1, config={"key_index": True})
            token = await turn_on(first)
        replicas = nodes[0]._broker.metadata.partition("t", 0).replicas
        node = next(each for each in nodes if each.node_id not in replicas)
        async with (
            AsyncClient(node.address, token=token) as operator,
            open_channel(node.address) as channel,
        ):
            yield Secured(nodes, operator, channel)


def append(calls, topic="t", **fields):
    event = {"id": str(uuid4()), "type": "moved", "data": DATA}
    return calls("AppendEvents", topic=topic, stream="a", events=[event], **fields)


def audited(logs):
    records = [each for each in logs if each["event"].startswith("audit_")]
    assert all("127.0.0.1" in each["address"] for each in records)
    return [
        (each["call"].rpartition("/")[2], each["principal"], each["outcome"]) for each in records
    ]


async def test_each_refusal_is_audited_with_its_caller(secured):
    calls = await secured.calls_of("guest", ("read", "topic:other"))
    attempts = {
        "AppendEvents": lambda: append(calls),
        "ReadStream": lambda: calls("ReadStream", topic="t", stream="a"),
        "ReadQuery": lambda: calls("ReadQuery", topic="t", query=ALL),
        "ReadEvents": lambda: calls("ReadEvents", topic="t").read(),
        "GetCheckpoint": lambda: calls("GetCheckpoint", topic="t", name="g"),
        "CommitCheckpoint": lambda: calls("CommitCheckpoint", topic="t", name="g"),
        "JoinGroup": lambda: calls.join("t", "g"),
    }
    with capture_logs() as logs:
        for attempt in attempts.values():
            assert await reason_of(attempt()) == "PERMISSION_DENIED"
    assert audited(logs) == [(name, "guest", "PERMISSION_DENIED") for name in attempts]


async def test_a_store_is_created_in_the_name_of_the_caller(secured):
    calls = await secured.calls_of("shop", ("write", "topic:new"))
    with capture_logs() as logs:
        assert await reason_of(append(calls, "new")) == "PERMISSION_DENIED"
    assert audited(logs) == [("CreateTopic", "shop", "PERMISSION_DENIED")]
    await secured.operator.permissions.add(Rule("shop", "create", "topic:new"))
    with capture_logs() as logs:
        await append(calls, "new")
    assert audited(logs) == [("CreateTopic", "shop", "OK")]


async def test_the_quota_of_the_caller_counts_each_event_once(secured, monkeypatch):
    calls = await secured.calls_of("app", ("all", "topic:t*"), ("all", "group:*"))
    await secured.operator.set_quota("principal:app", read_bytes_s=1 << 30, write_bytes_s=1 << 30)
    await until(lambda: all(each._broker.metadata.quotas.by_subject for each in secured.nodes))
    await append(calls)  # a client sends its first append twice, to learn the leader's epoch
    booked, book = Counter(), TokenBucket.book

    def counting_book(bucket, amount, now_s):
        booked[bucket.name] += amount
        book(bucket, amount, now_s)

    monkeypatch.setattr(TokenBucket, "book", counting_book)
    await append(calls)
    assert booked.pop("write_bytes_s") // len(DATA) == 1
    await calls("ReadStream", topic="t", stream="a", from_version=1)
    assert booked.pop("read_bytes_s") // len(DATA) == 1
    await calls("ReadQuery", topic="t", query=ALL, position=1)
    assert booked.pop("read_bytes_s") // len(DATA) == 1
    responses = calls("ReadEvents", topic="t", position=1)
    assert sum([len(each.events) async for each in responses]) == 1
    assert booked.pop("read_bytes_s") // len(DATA) == 1
    for member in ({"group": "g"}, {"group": "q", "queue": {}}):
        joined = await calls.join("t", window=1, **member)
        await joined.take(1)
        await joined.leave()
        assert booked.pop("read_bytes_s") // len(DATA) == 1


async def test_a_condition_needs_the_permission_to_read(secured):
    await secured.operator.create_topic("guarded", config={"key_index": True})
    calls = await secured.calls_of("writer", ("write", "topic:guarded"))
    await append(calls, "guarded")
    with capture_logs() as logs:
        assert await reason_of(append(calls, "guarded", unless=ALL)) == "PERMISSION_DENIED"
    assert audited(logs) == [("AppendEvents", "writer", "PERMISSION_DENIED")]
    await secured.operator.permissions.add(Rule("writer", "read", "topic:guarded"))
    assert await reason_of(append(calls, "guarded", unless=ALL)) == "QUERY_CONFLICT"
