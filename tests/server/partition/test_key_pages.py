"""A repeated read of a key parses only the new records, and sees every kind of deletion."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quorumlog.log.format.batch import Batch, Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index.page_read import EarlierPage
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.server.partition.key_pages import (
    KEPT_S,
    MAX_BYTES,
    MAX_PAGE_BYTES,
    KeyPages,
    KnownPage,
)
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.virtual_time import simulated

INDEXED_S = 2.0
"""Time for the key index to catch up with the log."""


class Stream:
    """One key of a topic with a key index."""

    def __init__(self, cluster: Brokers) -> None:
        self.broker = cluster.broker

    async def append(self, value: bytes | None = b"value") -> None:
        draft = Draft.of(encode_body([RecordData(value, b"key")]), 1)
        await self.broker.keyed.find("t", 0).append(draft, {})

    async def versions(self, first: int = 0, **options: Any) -> list[int]:
        page = await self.broker.keyed.find("t", 0).read(KeyRead(b"key", first, **options))
        return [version for _, _, _, version in page.records]


@asynccontextmanager
async def stream_that_was_read() -> AsyncIterator[Stream]:
    async with Brokers("a") as cluster:
        await cluster.create("t", key_index=True)
        await asyncio.sleep(INDEXED_S)
        stream = Stream(cluster)
        for _ in range(3):
            await stream.append()
        assert await stream.versions() == [0, 1, 2]
        yield stream


@pytest.fixture
def offsets(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The offsets whose batches were read from a log."""
    read, batches_at = [], ReadableLog.batches_at

    def noted(log: ReadableLog, offsets: list[int]) -> dict[int, Batch]:
        found = batches_at(log, offsets)
        read.extend(found)
        return found

    monkeypatch.setattr(ReadableLog, "batches_at", noted)
    return read


def test_only_new_records_are_read_from_the_log(offsets: list[int]) -> None:
    async def scenario() -> None:
        async with stream_that_was_read() as stream:
            offsets.clear()
            await stream.append()
            assert await stream.versions() == [0, 1, 2, 3]
            await stream.append()
            await asyncio.sleep(INDEXED_S)
            assert await stream.versions() == [0, 1, 2, 3, 4]
            assert offsets == [3, 4]

    simulated(scenario)()


def test_a_read_of_later_versions_does_not_read_the_earlier_ones(offsets: list[int]) -> None:
    async def scenario() -> None:
        async with stream_that_was_read() as stream:
            for _ in range(3):
                await stream.append()
            offsets.clear()
            assert await stream.versions(5) == [5]
            assert offsets == [5]

    simulated(scenario)()


def test_an_idle_node_keeps_no_records(offsets: list[int]) -> None:
    async def scenario() -> None:
        async with stream_that_was_read() as stream:
            for _ in range(2):
                await asyncio.sleep(KEPT_S + 1)
                offsets.clear()
                assert await stream.versions() == [0, 1, 2]
                assert offsets == [0, 1, 2]

    simulated(scenario)()


@pytest.mark.parametrize("pause_s", [0.0, INDEXED_S])
@pytest.mark.parametrize(
    ("delete", "remaining"),
    [
        pytest.param(lambda stream: stream.append(None), [3], id="tombstone"),
        pytest.param(
            lambda it: it.broker.keyed.find("t", 0).truncate(b"key", 2), [2], id="truncation"
        ),
        pytest.param(lambda it: it.broker.delete_before("t", 0, 1), [1, 2], id="start of the log"),
    ],
)
def test_deleted_records_are_not_returned_again(
    delete: Callable[[Stream], Coroutine[Any, Any, object]], remaining: list[int], pause_s: float
) -> None:
    async def scenario() -> None:
        async with stream_that_was_read() as stream:
            await delete(stream)
            await asyncio.sleep(pause_s)
            assert await stream.versions() == remaining

    simulated(scenario)()


@simulated
async def test_a_read_with_other_arguments_gets_its_own_result() -> None:
    async with stream_that_was_read() as stream:
        for options, expected in (
            ({"first": 1}, [1, 2]),
            ({"min_offset": 2}, [2]),
            ({"max_records": 2}, [0, 1]),
            ({"max_records": 3}, [0, 1, 2]),
            ({"first": 1, "reverse": True}, [1, 0]),
        ):
            assert await stream.versions(**options) == expected
            assert await stream.versions() == [0, 1, 2]


def page_of(size_bytes: int) -> KnownPage:
    return KnownPage("start", EarlierPage([], "stamp"), size_bytes + 200)


@simulated
async def test_the_pages_that_were_stored_first_are_dropped() -> None:
    pages, page = KeyPages(), page_of(MAX_PAGE_BYTES // 2)
    for name in range(100):
        pages.put(name, page)
        pages.put("often", page)
    assert MAX_BYTES - page.size_bytes < pages.size_bytes <= MAX_BYTES
    assert (pages.get(0), pages.get(99), pages.get("often")) == (None, page, page)


@simulated
async def test_a_page_that_becomes_too_large_is_dropped() -> None:
    pages = KeyPages()
    pages.put("key", page_of(1))
    pages.put("key", page_of(MAX_PAGE_BYTES))
    assert (pages.get("key"), pages.size_bytes) == (None, 0)
