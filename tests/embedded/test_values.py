"""Embedded logs take the codecs, keys, starts and limits that topics take."""

from contextlib import aclosing, closing
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pytest

import quorumlog
from quorumlog import ABSENT, JSON, ConfigError, InvalidArgument, RecordData, UndecodableValue
from quorumlog.embedded.options import retention_of

NOW = datetime.now(UTC)
STARTS = [
    ("earliest", [1, 2]),
    ("latest", []),
    (NOW - timedelta(days=1), [1, 2]),
    (NOW + timedelta(days=1), []),
]


def values(records):
    return [record.value for record in records]


async def async_values(records):
    return [record.value async for record in records]


def test_every_append_encodes_and_every_read_decodes(tmp_path):
    with quorumlog.open(tmp_path, codec=JSON, key_index=True) as log:
        log.append({"a": 1}, key="k")
        log.append_batch([[2], ("gone", None)])
        log.append_keyed([RecordData("three", "k")], expected={"k": 0})
        with pytest.raises(InvalidArgument, match="cannot encode"):
            log.append_batch([1, object()])
        written = [{"a": 1}, [2], None, "three"]
        assert values(log.read()) == values(log.read_versioned()) == written
        assert values(log.read(reverse=True)) == written[::-1]
        assert values(log.read_key("k")) == [{"a": 1}, "three"]
        assert (log.newest("k").value, log.newest("other")) == ("three", None)
    with quorumlog.follow(tmp_path, codec=JSON) as follower:
        assert values(follower.read()) == written


async def test_a_log_for_asyncio_has_a_codec():
    async with quorumlog.open_async(None, codec=JSON, key_index=True) as log:
        await log.append(1, key="k")
        await log.append_batch([("k", 2)])
        await log.append_keyed([("k", 3)], expected={"k": 1})
        for records in (log.read(), log.read_versioned(), log.read_key("k")):
            assert await async_values(records) == [1, 2, 3]
        assert (await log.newest("k")).value == 3


async def test_a_read_continues_after_an_undecodable_value(tmp_path):
    with quorumlog.open(tmp_path) as log:
        log.append_batch([b"{", b"1"])
    with quorumlog.open(tmp_path, codec=JSON) as log:
        records = log.read()
        with pytest.raises(UndecodableValue, match="at offset 0: JSONDecodeError") as caught:
            next(records)
        assert (caught.value.record.value, values(records)) == (b"{", [1])
    async with quorumlog.open_async(tmp_path, codec=JSON) as log:
        records = log.read()
        with pytest.raises(UndecodableValue):
            await anext(records)
        assert await async_values(records) == [1]


class Item(NamedTuple):
    name: str
    price: int


@pytest.mark.parametrize("records", [[Item("tea", 3)], {"a": 1}, "text", 7])
def test_a_value_is_not_taken_for_records_or_for_a_key(records):
    with quorumlog.open(None, codec=JSON) as log, pytest.raises(InvalidArgument):
        log.append_batch(records)


def test_text_is_stored_as_utf_8():
    with quorumlog.open(None, key_index=True) as log:
        log.append_keyed([("é", b"")], expected={"é": ABSENT})
        log.append(b"", key="é", headers={"by": "ü"})
        log.truncate_key("é", 1)
        (record,) = log.read_key("é")
        assert (record.key, record.headers) == ("é".encode(), {"by": "ü".encode()})
        assert (list(log.list_keys("é")), log.version_at("é", 2)) == ([record.key], 2)
        with pytest.raises(quorumlog.Conflict):
            log.append_keyed([("é", b"")], expected={"é": 0})
        with pytest.raises(InvalidArgument, match="as str and as bytes"):
            log.append_keyed([("k", b"")], expected={"k": 0, b"k": ABSENT})
        with pytest.raises(InvalidArgument, match="UTF-8"):
            log.append(b"", key="\ud800")


async def test_a_read_starts_at_a_word_or_a_time(tmp_path):
    with quorumlog.open(tmp_path, codec=JSON, key_index=True) as log:
        log.append_batch([0, 1, 2])
        log.delete_before(1)
        with quorumlog.follow(tmp_path, codec=JSON) as follower:
            for read in (log.read, log.read_versioned, follower.read):
                assert [(start, values(read(start))) for start, _ in STARTS] == STARTS
                with pytest.raises(InvalidArgument, match="'earliest'"):
                    read("first")
    async with quorumlog.open_async(tmp_path, codec=JSON, key_index=True) as log:
        for read in (log.read, log.read_versioned):
            assert [(start, await async_values(read(start))) for start, _ in STARTS] == STARTS


def test_retention_has_the_arguments_of_a_topic():
    assert retention_of(None, 1500, 4096, -1) == quorumlog.Retention(1.5, 4096)
    with quorumlog.open(None, segment_bytes=1024, retention_records=5) as log:
        for _ in range(20):
            log.append(bytes(1000))
        log.housekeep()
        assert 10 < log.start_offset <= 15


@pytest.mark.parametrize(
    "settings",
    [
        {"codec": "json"},
        {"retention_ms": 0},
        {"retention_bytes": "1"},
        {"retention_ms": 1, "retention": quorumlog.Retention(bytes=1)},
    ],
)
def test_wrong_settings_create_nothing(tmp_path, settings):
    with pytest.raises(ConfigError, match=next(iter(settings))):
        quorumlog.open(tmp_path / "log", **settings)
    assert not (tmp_path / "log").exists()


@pytest.mark.parametrize("codec", [None, JSON])
async def test_a_read_can_be_closed(tmp_path, codec):
    with quorumlog.open(tmp_path) as log:
        log.append(b"1")
        log.append(b"2")
    with quorumlog.open(tmp_path, codec=codec) as log:
        for reverse in (False, True):
            with closing(log.read(reverse=reverse)) as records:
                next(records)
            assert list(records) == []
    async with quorumlog.open_async(tmp_path, codec=codec) as log:
        async with aclosing(log.read()) as records:
            await anext(records)
        assert [record async for record in records] == []
