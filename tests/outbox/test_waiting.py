"""Rows for topics and partitions that accept no records, beside rows that do not depend on them."""

import asyncio
import dataclasses
import itertools

import msgpack
import pytest
from structlog.testing import capture_logs

from quorumlog import AsyncClient, PermissionDenied, Rule, Unavailable
from quorumlog.coordination import AsyncTransaction
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.server.broker.tables import NodeTables
from quorumlog.testing import MemoryNode
from support.permissions import token_for, token_settings, turn_on
from support.waiting import until

TABLES = Rule("shop", "all", "table:quorumlog-outbox.*")


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("quorumlog.outbox.waiting.CHECK_S", 0.05)
    monkeypatch.setattr("quorumlog.outbox.work.CHECK_S", 0.05)
    monkeypatch.setattr("quorumlog._shared.tables.server._PARTS_WAIT_S", 0.2)


@pytest.fixture
async def secured(shop, tmp_path):
    """A shop whose client is an operator, and a client that may write only the shop's topic."""
    async with MemoryNode(**token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            token = await turn_on(first)
        async with AsyncClient(node.address, token=token) as operator:
            await operator.create_topic(shop.topic)
            await operator.permissions.add(TABLES)
            token = await token_for(operator, "shop", ("write", f"topic:{shop.topic}"))
            async with AsyncClient(node.address, token=token) as limited:
                yield dataclasses.replace(shop, client=operator), limited


def insert(shop, rows):
    """Add rows as a program without quorumlog would."""
    with shop.engine.begin() as connection:
        connection.execute(shop.outbox.table.insert(), rows)


def keys_of_partitions(count):
    keys = (b"%d" % number for number in itertools.count())
    return [next(key for key in keys if partition_of_key(key, count) == n) for n in range(count)]


async def test_a_row_with_a_damaged_event_time_is_refused(shop) -> None:
    entries = [b"", b"1.5", b"9" * 18, b"9" * 5000, 7, None]
    stored = [msgpack.packb({"quorumlog-event-time-ms": each}) for each in entries]
    insert(shop, [{"topic": shop.topic, "record_headers": each} for each in stored])
    shop.add(b"1")
    assert await shop.relay().drain() == 1
    assert [row.is_refused for row in shop.failed()] == [True] * len(entries)


@pytest.mark.long
async def test_rows_wait_in_order_for_a_permission_while_the_others_continue(secured) -> None:
    shop, limited = secured
    for topic in ("hidden", "readable"):
        await shop.client.create_topic(topic)
    await shop.client.permissions.add(Rule("shop", "read", "topic:readable"))
    for topic in ("mistyped", "hidden", "readable", "quorumlog-group.g", shop.topic):
        shop.add(b"1", topic=topic)
    with capture_logs() as logs:
        async with shop.relay(client=limited):
            await until(shop.values)
            shop.add(b"2", topic="readable")
            await until(lambda: len(shop.failed()) == 5)
            assert {(row.is_refused, "may not" in row.error) for row in shop.failed()} == {
                (False, True)
            }
            await shop.client.permissions.add(Rule("shop", "write", "topic:*"))
            shop.add(b"3", topic="readable")
            await until(lambda: shop.row_count() == 2 and "not exist" in shop.failed()[0].error)
    assert await shop.values("readable") == [b"1", b"2", b"3"]
    assert await shop.values("hidden") == [b"1"]
    assert sum(each["event"] == "outbox_topic_forbidden" for each in logs) >= 4


@pytest.mark.long
async def test_no_row_fails_for_a_missing_permission_on_the_table_of_the_relay(secured) -> None:
    shop, limited = secured
    shop.add(b"1")
    await shop.relay(client=limited).drain()
    await shop.client.permissions.add(dataclasses.replace(TABLES, operation="write", effect="deny"))
    shop.add(b"2")
    with pytest.raises(PermissionDenied, match="quorumlog-outbox"):
        await shop.relay(client=limited).drain()
    assert (shop.failed(), shop.row_count()) == ([], 1)


@pytest.mark.slow
async def test_rows_of_many_missing_topics_wait_and_are_not_refused(shop, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.outbox.waiting._MAX_TOPICS", 120)
    insert(shop, [{"topic": f"missing-{number}"} for number in range(121)])
    shop.add(b"good")
    assert await shop.relay().drain() == 1
    assert sorted(row.is_refused for row in shop.failed()) == [False] * 120 + [True]


@pytest.mark.slow
async def test_many_failed_rows_cost_few_commits(shop, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.outbox.rows._LISTED_ROWS", 500)
    decide, commits = AsyncTransaction._decide, []
    monkeypatch.setattr(AsyncTransaction, "_decide", lambda it: commits.append(it) or decide(it))
    await shop.client.table("keys").put("k", b"v")
    kinds = [("keys", None), ("absent", None), (shop.topic, b"\xc1"), (shop.topic, None)]
    rows = [
        {"topic": topic, "record_headers": headers, "record_value": b"%d" % number}
        for number in range(250)
        for topic, headers in kinds
    ]
    insert(shop, rows)
    commits.clear()
    assert await shop.relay().drain() == 250
    assert await shop.values() == [b"%d" % number for number in range(250)]
    assert shop.row_count() == 750
    assert len(commits) < 40


async def test_damaged_rows_are_refused(shop) -> None:
    headers = [[1], "text", 7, {"h": 1}, {b"h": b""}, {1: b""}, {"h": None}, [[[]]]]
    damaged = [{"record_headers": msgpack.packb(each)} for each in headers]
    damaged += [{"record_headers": each} for each in (b"\x91" * 5000, b"\x81\xa1\xff\xc4\0")]
    damaged += [{"topic": each} for each in ("", "a b", "\0", "ü" * 300)]
    insert(shop, [{"topic": shop.topic, "record_headers": None} | each for each in damaged])
    with shop.engine.begin() as connection:
        wrong = {"record_key": "7", "record_value": "'text'", "record_headers": "'text'"}
        for column, content in wrong.items():
            connection.exec_driver_sql(
                f"INSERT INTO quorumlog_outbox (uuid, topic, {column}) "
                f"VALUES ('', '{shop.topic}', {content})"
            )
    shop.add(b"good")
    assert await shop.relay().drain() == 1
    assert [row.is_refused for row in shop.failed()] == [True] * (len(damaged) + 3)


@pytest.mark.long
async def test_rows_wait_for_a_topic_that_was_deleted(shop, address) -> None:
    await shop.client.create_topic("deleted")
    async with shop.relay():
        shop.add(b"1", topic="deleted")
        await shop.until_empty()
        async with AsyncClient(address) as other:
            await other.delete_topic("deleted")
            shop.add(b"2", topic="deleted")
            shop.add(b"good")
            await until(shop.values)
            await other.create_topic("deleted")
        await shop.until_empty()
    assert await shop.values("deleted") == [b"2"]


async def test_a_row_for_an_event_store_holds_up_no_other(shop) -> None:
    store = shop.client.event_store("events")
    await store.append("stream", NewEvent({}, "happened"))
    shop.add(b"no event", topic="events")
    shop.add(b"good")
    await shop.relay().drain()
    assert await shop.values() == [b"good"]
    assert [event.type async for event in store.read_all()] == ["happened"]


async def test_a_fenced_partition_accepts_rows(shop) -> None:
    await shop.client.fence(shop.topic, 0, 7)
    shop.add(b"1")
    assert await shop.relay().drain() == 1
    assert await shop.values() == [b"1"]


@pytest.fixture
def down(monkeypatch):
    """The partitions that accept no parts of transactions."""
    partitions, receive = set(), NodeTables.receive

    async def unless_down(tables, request):
        if (request.parts[0].topic, request.parts[0].partition) in partitions:
            raise Unavailable("the partition is down")
        await receive(tables, request)

    monkeypatch.setattr(NodeTables, "receive", unless_down)
    return partitions


async def check_that_only_one_partition_waits(shop, topic, keys, repair):
    """``keys`` are one of the partition that is down, and one of another."""

    async def values_of(key):
        return [each.value for each in await shop.records(topic) if each.key == key]

    async with shop.relay():
        for number in (1, 2, 3):
            for key in keys:
                shop.add(b"%d" % number, topic=topic, key=key)
            # The cluster has the first row.
            await until(lambda n=number: shop.row_count() == len(shop.failed()) == n - 1)
        assert {(row.is_refused, "accepts no" in row.error) for row in shop.failed()} == {
            (False, True)
        }
        for _ in range(8):
            shop.add(b"without a key", topic=topic)
            await until(lambda: shop.row_count() == 2)
        await repair()
        shop.add(b"4", topic=topic, key=keys[0])
        await shop.until_empty()
    await until(lambda: _has(values_of(keys[0]), 4))
    assert await values_of(keys[0]) == [b"1", b"2", b"3", b"4"]
    assert await values_of(keys[1]) == [b"1", b"2", b"3"]


async def _has(reading, count):
    return len(await reading) >= count


@pytest.mark.long
async def test_rows_wait_for_their_partition_while_the_others_continue(shop, down) -> None:
    async def repair():
        down.clear()

    await shop.client.create_topic("halves", partitions=2)
    down.add(("halves", 0))
    await check_that_only_one_partition_waits(shop, "halves", keys_of_partitions(2), repair)


@pytest.mark.slow
@pytest.mark.cluster
async def test_rows_wait_for_a_partition_without_a_leader(shop, quorumlog_cluster) -> None:
    cluster = quorumlog_cluster
    async with cluster.async_client() as client:
        shop = dataclasses.replace(shop, client=client)
        await client.create_topic("single", partitions=2, replicas=1)
        await shop.relay().drain()
        node = cluster.leader_of("single", 0)
        assert node is not cluster.leader_of("single", 1)
        node.kill()
        await check_that_only_one_partition_waits(
            shop, "single", keys_of_partitions(2), lambda: asyncio.to_thread(node.restart)
        )


async def test_drain_continues_when_a_delayed_partition_does(shop, down, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.outbox.work._BATCH_ROWS", 1)
    down.add((shop.topic, 0))
    shop.add(b"1", b"2", b"3")
    draining = asyncio.create_task(shop.relay().drain())
    await until(lambda: len(shop.failed()) == 2)
    down.clear()
    assert await draining == 3
    assert await shop.values() == [b"1", b"2", b"3"]


@pytest.mark.slow
async def test_rows_continue_if_the_node_names_no_partitions(shop, down, monkeypatch) -> None:
    """As a node of release 0.2."""
    monkeypatch.setattr("quorumlog._shared.tables.courier.Courier.delayed", lambda *_: [])
    await shop.client.create_topic("unnamed")
    down.add(("unnamed", 0))
    async with shop.relay():
        for value in (b"1", b"2"):
            shop.add(value, topic="unnamed")
            shop.add(value)
            await shop.until_empty()
    assert await shop.values() == [b"1", b"2"]
    down.clear()
    await until(lambda: _has(shop.values("unnamed"), 2))
    assert await shop.values("unnamed") == [b"1", b"2"]
