"""Adding rows, relaying them, and rows that fail."""

import asyncio
import json
from datetime import UTC, datetime

import pytest
import sqlalchemy as sql
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from structlog.testing import capture_logs

from quorumlog import JSON, Client, InvalidArgument, RecordTooLarge
from quorumlog.cli.main import run
from quorumlog.outbox import AsyncRelay, Relay
from quorumlog.outbox.rows import Rows
from support.waiting import until


async def test_only_rows_of_committed_transactions_are_appended(shop, address) -> None:
    with Session(shop.engine) as session:
        shop.outbox.add(session, shop.topic, b"rolled back")
        session.rollback()
        shop.outbox.add(session, shop.topic, [1], key=b"k", headers={"h": b"\xff"}, codec=JSON)
        shop.outbox.add(session, shop.topic, None, key=b"")
        session.commit()
    shop.add(b"")
    with Client(address) as client, Relay(shop.outbox, shop.engine, client):
        await shop.until_empty()
    assert [(each.key, each.value, each.headers) for each in await shop.records()] == [
        (b"k", b"[1]", {"h": b"\xff"}),
        (b"", None, {}),
        (None, b"", {}),
    ]


async def test_sessions_and_relays_work_with_asyncio(shop) -> None:
    engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(engine) as session, session.begin():
        await shop.outbox.add_async(session, shop.topic, b"session")
        with pytest.raises(InvalidArgument, match="add_async"):
            shop.outbox.add(session, shop.topic, b"not awaited")
        assert await session.run_sync(shop.outbox.failed) == []
    async with engine.begin() as connection:
        await shop.outbox.add_async(connection, shop.topic, b"connection")
    assert await AsyncRelay(shop.outbox, engine, shop.client).drain() == 2
    await engine.dispose()
    assert await shop.values() == [b"session", b"connection"]


async def test_drain_works_with_one_shared_connection_in_memory(shop) -> None:
    options = {"poolclass": sql.StaticPool, "connect_args": {"check_same_thread": False}}
    shop.engine = sql.create_engine("sqlite://", **options)
    shop.outbox.table.metadata.create_all(shop.engine)
    shop.add(b"1")
    assert (await shop.relay().drain(), shop.row_count()) == (1, 0)
    shop.engine.dispose()


@pytest.mark.long
async def test_many_and_large_rows_keep_their_order(shop) -> None:
    values = [b"%d" % n for n in range(410)] + [bytes([n]) * 550_000 for n in range(4)]
    shop.add(*values)
    assert await shop.relay().drain() == len(values)
    assert await shop.values() == values


async def test_keys_and_header_values_may_be_text(shop) -> None:
    with shop.engine.begin() as connection:
        shop.outbox.add(connection, shop.topic, b"", key="é", headers={"h": "ü"})
    await shop.relay().drain()
    (record,) = await shop.records()
    assert (record.key, record.headers) == ("é".encode(), {"h": "ü".encode()})


async def test_records_get_the_event_times_of_their_rows(shop) -> None:
    headers = {"h": b"1"}
    with shop.engine.begin() as connection:
        july = datetime(2013, 7, 1, tzinfo=UTC)
        shop.outbox.add(connection, shop.topic, b"", headers=headers, timestamp=july)
        shop.outbox.add(connection.connection, shop.topic, b"", timestamp=0)
    engine = create_async_engine(shop.engine.url.set(drivername="sqlite+aiosqlite"))
    async with engine.begin() as connection:
        await shop.outbox.add_async(connection, shop.topic, b"", timestamp=-1)
    await engine.dispose()
    shop.add(b"")
    await shop.relay().drain()
    records = await shop.records()
    times = [1_372_636_800_000, 0, -1, records[-1].timestamp_ms]
    assert [each.event_time_ms for each in records] == times
    assert [headers, *(each.headers for each in records)] == 2 * [{"h": b"1"}] + 3 * [{}]


async def test_wrong_arguments_add_no_row(shop) -> None:
    with shop.engine.begin() as connection:
        for topic, value, options in [
            ("no spaces", b"v", {}),
            ("t", "text", {}),
            ("t", b"v", {"key": 7}),
            ("t", b"v", {"headers": {"h": 1}}),
            ("t", object(), {"codec": JSON}),
            ("t", b"v", {"timestamp": datetime.fromisoformat("2013-07-01")}),
            ("t", b"v", {"timestamp": 1.5}),
            ("t", b"v", {"timestamp": 1, "headers": [1]}),
            ("t", b"v", {"headers": {"quorumlog-event-time-ms": "today"}}),
        ]:
            with pytest.raises(InvalidArgument):
                shop.outbox.add(connection, topic, value, **options)
        with pytest.raises(RecordTooLarge):
            shop.outbox.add(connection, "t", bytes(2 << 20))
        with pytest.raises(InvalidArgument, match="use `add`"):
            await shop.outbox.add_async(connection, "t", b"v")
        with pytest.raises(InvalidArgument, match="Engine"):
            AsyncRelay(shop.outbox, connection, shop.client)
    for limit_s in (0, float("inf"), None):
        with pytest.raises(InvalidArgument, match="database_timeout_s"):
            shop.relay(database_timeout_s=limit_s)
    with pytest.raises(InvalidArgument, match="Session"):
        shop.outbox.add(shop.engine, "t", b"v")
    assert shop.row_count() == 0


async def test_refused_rows_are_reported_and_kept_while_the_others_continue(shop) -> None:
    await shop.client.table("a-table").put("k", b"v")
    shop.add(b"1", bytes(700_000), b"2")
    shop.add(b"for a table", topic="a-table")
    shop.add(b"damaged", b"3")
    table = shop.outbox.table
    with shop.engine.begin() as connection:
        connection.execute(table.update().where(table.c.id == 5).values(record_headers=b"\xc1"))
    with capture_logs() as logs:
        assert await shop.relay().drain() == 3
    assert sorted(each["id"] for each in logs if each["event"] == "outbox_row_refused") == [2, 4, 5]
    assert [(row.id, row.is_refused) for row in shop.failed()] == [(2, True), (4, True), (5, True)]
    assert "600000" in shop.failed()[0].error
    shop.add(b"4")
    with shop.engine.begin() as connection:
        connection.execute(table.update().values(record_headers=None))
        shop.outbox.retry(connection, [5])
        shop.outbox.discard(connection, [2, 7])
    await shop.relay().drain()
    assert await shop.values() == [b"1", b"2", b"3", b"damaged", b"4"]
    assert [row.id for row in shop.failed()] == [4]


@pytest.mark.parametrize("fault", [{"record_headers": b"\xc1"}, {"record_value": bytes(700_000)}])
async def test_no_row_of_the_same_batch_overtakes_a_refused_one(shop, fault) -> None:
    await shop.client.create_topic(other := f"{shop.topic}-other")
    shop.add(b"1", b"2", b"3", b"4", key="k")
    shop.add(b"other topic", topic=other, key="k")
    shop.add(b"other key", key="l")
    table = shop.outbox.table
    with shop.engine.begin() as connection:
        connection.execute(table.update().where(table.c.id == 2).values(fault))
    assert await shop.relay().drain() == 3
    assert await shop.values() == [b"1", b"other key"]
    assert [(row.id, row.is_refused) for row in shop.failed()] == [
        (2, True),
        (3, False),
        (4, False),
    ]


@pytest.mark.parametrize("is_refused", [True, False], ids=["retried", "refused by another relay"])
async def test_a_row_that_changes_after_the_listing_is_not_overtaken(shop, monkeypatch, is_refused):
    table, oldest = shop.outbox.table, Rows.oldest

    def change(is_refused):
        values = {"is_refused": is_refused, "error": "no" if is_refused else None}
        with shop.engine.begin() as connection:
            connection.execute(table.update().where(table.c.id == 1).values(values))

    async def list_and_change(*arguments):
        listing = await oldest(*arguments)
        change(not is_refused)
        return listing

    shop.add(b"1", b"2", key="k")
    change(is_refused)
    monkeypatch.setattr(Rows, "oldest", list_and_change)
    await shop.relay().drain()
    assert await shop.values() == [b"1", b"2"]


@pytest.mark.long
async def test_rows_wait_in_order_for_a_missing_topic(shop, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.outbox.waiting.CHECK_S", 0.1)
    shop.add(b"1", b"2", topic="later")
    shop.add(b"other")
    async with shop.relay():
        await until(lambda: shop.row_count() <= 2)
        assert [(row.topic, row.is_refused) for row in shop.failed()] == 2 * [("later", False)]
        await shop.client.create_topic("later")
        shop.add(b"3", topic="later")
        await shop.until_empty()
    assert await shop.values("later") == [b"1", b"2", b"3"]


async def test_the_command_relays_and_reports(shop, address, capsys) -> None:
    async def relay(url, *options):
        arguments = ["outbox", "relay", "--database", url, "--server", address, "--once", *options]
        return await asyncio.to_thread(run, arguments), *capsys.readouterr()

    shop.add(b"1")
    shop.add(b"2", topic="missing")
    code, output, _ = await relay(str(shop.engine.url), "--json")
    result = json.loads(output)
    assert (code, result["appended"], result["failed"][0]["topic"]) == (1, 1, "missing")
    code, _, errors = await relay(str(shop.engine.url), "--table", "other")
    assert (code, "no such table" in errors) == (1, True)
    for url in ("user:secret", "sqlite+aiosqlite://"):
        code, _, errors = await relay(url)
        assert (code, "--database" in errors, "secret" in errors) == (2, True, False)


@pytest.mark.long
async def test_a_relay_continues_with_tables_that_were_created_again(shop, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.outbox.relay._RETRY_S", 0.01)
    async with shop.relay():
        shop.add(b"1")
        await shop.until_empty()
        with shop.engine.begin() as connection:
            connection.execute(sql.text("DELETE FROM sqlite_sequence"))
            connection.execute(shop.outbox._identity.delete())
        shop.add(b"2")
        await shop.relay().drain()
    assert await shop.values() == [b"1", b"2"]
