"""The shortcuts are enough for real programs, and the tables behind them cannot be misused."""

import asyncio
from functools import partial

import pytest

from quorumlog import AsyncClient, Client, PermissionDenied, Rule, Unauthenticated, UnknownTopic
from quorumlog.client.consuming import topic_finder
from quorumlog.eventsourcing.places import place_of
from support.group_members import fill, send
from support.renewer import is_renewed_externally


def client_of(secured, *rules):
    return AsyncClient(secured.address, token=secured.token_of(*rules))


@pytest.mark.long
async def test_a_producer_a_consumer_and_a_worker_need_only_their_shortcuts(secured, operator):
    await operator.create_topic("orders")
    async with client_of(secured, *Rule.producer("shop", "orders")) as shop:
        async with shop.producer("orders") as producer:
            await producer.send(b"one")
        assert (await shop.append_once("orders", {"id": b"two"}, window_s=60)).appended == ("id",)
        with pytest.raises(PermissionDenied, match="shop may not read topic:orders"):
            await shop.fetch("orders", 0, 0)
    async with client_of(secured, *Rule.consumer("billing", "orders", "billing*")) as billing:
        async with billing.consumer("orders", group="billing", auto_commit_s=5) as consumer:
            assert (await anext(consumer)).value == b"one"
            await consumer.commit()
        async with billing.consumer(
            "orders", checkpoint="billing-report", auto_commit_s=None
        ) as reader:
            assert (await anext(reader)).value == b"one"
            await reader.commit()
        assert (await billing.group("billing").describe()).partitions[0].position == 1
        with pytest.raises(PermissionDenied, match="billing may not manage group:billing"):
            await billing.group("billing").delete()
    async with client_of(secured, *Rule.worker("mail", "orders", "mail")) as mail:
        async with mail.queue("orders", group="mail") as queue:
            await (await anext(queue)).reject("invalid")
            await (await anext(queue)).accept()
        async with mail.consumer("orders.mail.dead-letters") as dead_letters:
            assert (await anext(dead_letters)).value == b"one"
        assert await mail.group("mail").redrive("orders") == 1
        assert await mail.list_groups() == {"mail": "queue"}


@pytest.mark.long
async def test_a_member_that_may_only_write_its_dead_letters_works_on(secured, operator):
    await fill(operator, "scans", 1)
    await fill(operator, "bad-scans", 1, 1)
    rules = [*Rule.consumer("scan", "scans", "tracker"), Rule("scan", "write", "topic:bad-scans")]
    got = []

    async def handle(record):
        got.append(record.offset)
        raise ValueError

    async with client_of(secured, *rules) as client:
        for redriven in range(2):
            await send(operator, "scans", [b""])
            async with client.consumer("scans", group="tracker", follow=False) as consumer:
                await consumer.work(handle, dead_letter_topic="bad-scans")
            info = await client.group("tracker").describe()
            assert (info.dead_letters, info.lag) == ({"scans": 1}, redriven)
            with pytest.raises(PermissionDenied, match="may not read topic:bad-scans"):
                await client.group("tracker").redrive("scans")
            assert await operator.group("tracker").redrive("scans") == 1
    assert got == [0, 1]


async def test_a_lock_needs_its_table(secured, operator):
    rules = [Rule("cron", each, "table:quorumlog-locks") for each in ("read", "write", "create")]
    async with client_of(secured, *rules) as cron, cron.lock("nightly"):
        with pytest.raises(PermissionDenied, match="cron may not describe"):
            await cron.table("settings").put("key", b"value")


async def test_no_permission_on_topics_reaches_a_table_or_a_group(secured, operator):
    await operator.table("secrets").put("key", b"value")
    await operator.table("quorumlog-group.private").put("key", b"value")
    async with client_of(secured, Rule("topics", "all", "topic:*")) as client:
        for name in ("secrets", "quorumlog-group.private"):
            assert name not in [topic.name for topic in await client.list_topics()]
            for call in (
                partial(client.fetch, partition=0, start=0),
                client.delete_topic,
                client.describe_topic,
            ):
                with pytest.raises(PermissionDenied):
                    await call(name)
        with pytest.raises(PermissionDenied, match="may not manage group:later"):
            await client.create_topic("quorumlog-queue.later")
        with pytest.raises(UnknownTopic):
            await client.delete_topic("missing")


async def test_no_permission_on_tables_reaches_a_topic_or_a_group(secured, operator):
    await operator.create_topic("plain")
    async with client_of(
        secured, Rule("tables", "all", "table:*"), Rule("tables", "describe", "*")
    ) as client:
        with pytest.raises(PermissionDenied, match="may not write topic:plain"):
            await client.table("own").transaction().append("plain", b"value").commit()
        with pytest.raises(PermissionDenied, match="may not read topic:plain"):
            await client.fetch("plain", 0, 0)
        with pytest.raises(PermissionDenied, match="group:foreign"):
            await client.table("quorumlog-group.foreign").put("key", b"value")


async def test_a_worker_cannot_make_a_node_copy_records_of_another_topic(secured):
    async with client_of(secured, Rule("thief", "all", "group:own")) as client:
        queue, other = client.table("quorumlog-queue.own"), client.table("quorumlog-group.own")
        await queue.put("reset", b"")
        for transaction in (
            queue.transaction().put("dead/private/1/0/0", b"{}"),
            other.transaction().put_in(queue, "dead/private/1/0/0", b"{}"),
        ):
            with pytest.raises(PermissionDenied, match="only nodes write them"):
                await transaction.commit()


async def test_a_refused_topic_does_not_disturb_the_others_of_a_stream(secured, operator):
    for topic in ("allowed", "visible"):
        await operator.create_topic(topic)
    rules = Rule("app", "write", "topic:allowed"), Rule("app", "describe", "topic:visible")
    async with client_of(secured, *rules) as client:
        producers = [client.producer(topic) for topic in ("visible", "allowed")]
        refused, sent = await asyncio.gather(
            *(each.send(b"value") for each in producers), return_exceptions=True
        )
        assert (type(refused), sent.offset) == (PermissionDenied, 0)
        assert [topic.name for topic in await client.list_topics()] == ["allowed", "visible"]


def test_the_client_for_threads_says_who_it_is_and_what_it_may_do(secured, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_TOKEN", secured.token_of(Rule("report", "read", "topic:eu.*")))
    with Client(secured.address) as client:
        identity = client.whoami()
        assert (identity.principal, identity.method, identity.permissions) == (
            "report",
            "token",
            True,
        )
        assert client.can_i("read", "topic:eu.orders").reason == (
            "the rule `allow report read topic:eu.*` allows it"
        )
        assert not client.can_i("write", "topic:eu.orders")
    with Client(secured.address, token="") as client:
        assert client.whoami().principal == "anonymous"


async def test_anonymous_gets_only_what_a_rule_names_it_for(secured, operator):
    await operator.create_topic("public")
    rules = Rule("anonymous", "read", "topic:public"), Rule("*", "write", "topic:public")
    await operator.permissions.add(*rules)
    async with AsyncClient(secured.address, token="") as client:
        assert await client.fetch("public", 0, 0) == []
        with pytest.raises(Unauthenticated, match=r"may not write .* pass a token"):
            await client.append_once("public", {"id": b"value"}, window_s=60)
        await operator.permissions.remove(*rules)
        with pytest.raises(Unauthenticated):
            await client.list_topics()


def test_applications_of_eventsourcing_use_their_own_tokens(secured):
    tokens = [secured.token_of(Rule(name, "all", f"topic:{name}*")) for name in ("bank", "shop")]
    bank, shop = (place_of(None, secured.address, {"QUORUMLOG_TOKEN": each}) for each in tokens)
    assert bank.name != shop.name
    assert tokens[0] not in bank.name
    log = bank.open("bank", None)
    try:
        assert list(log.list_keys()) == []
    finally:
        log.close()


@pytest.mark.slow
def test_the_renewer_of_leases_has_the_token_of_its_client(secured):
    with Client(secured.address, token=secured.token) as client:
        assert is_renewed_externally(client)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "group"])
async def test_a_prefix_selects_the_topics_that_may_be_read(secured, operator, monkeypatch, kind):
    monkeypatch.setattr(topic_finder, "SEARCH_S", 0.02)
    monkeypatch.setattr(topic_finder, "_DENIED_S", 0.1)
    for name in "abc":
        await fill(operator, f"{kind}.{name}", 1, 1)
    writing, reading = (Rule(kind, each, f"topic:{kind}.b") for each in ("write", "read"))
    async with client_of(secured, *Rule.consumer(kind, f"{kind}.a", kind), writing) as client:
        if kind == "group":
            consumer = client.consumer("group.*", group=kind, auto_commit_s=5)
        else:
            consumer = client.consumer(["plain.*"], checkpoint=kind, auto_commit_s=None)
            with pytest.raises(PermissionDenied, match="group:other"):
                await client.consumer(["plain.*"], checkpoint="other").commit()
        assert (await anext(consumer)).topic == f"{kind}.a"
        for offset in range(2):
            await operator.permissions.add(reading)
            record = await anext(consumer)
            assert (record.topic, record.offset) == (f"{kind}.b", offset)
            await consumer.commit()
            await operator.permissions.remove(reading)
            while len({each.topic for each in consumer.assignment}) > 1:
                assert await consumer.getmany(0.02) == []
            await send(operator, f"{kind}.b", [b""])
