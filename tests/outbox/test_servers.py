"""An outbox in PostgreSQL and MariaDB, where transactions run at the same time."""

import asyncio

import pytest
import sqlalchemy as sql

from quorumlog.testing import MemoryNode
from support.database_servers import mariadb, postgresql, server_directory

pytestmark = pytest.mark.cluster

_URLS = {postgresql: "postgresql+psycopg://", mariadb: "mariadb+pymysql://"}


@pytest.fixture(params=_URLS, ids=lambda server: server.__name__)
def engine(request):
    with server_directory() as directory, request.param(directory) as connect:
        engine = sql.create_engine(_URLS[request.param], creator=connect)
        yield engine
        engine.dispose()


@pytest.fixture
def address(engine):
    """The node starts after the server, because a fork does not go well with its threads."""
    with MemoryNode(max_record_bytes=600_000) as node:
        yield node.address


async def test_a_row_that_commits_after_a_higher_id_is_not_skipped(shop) -> None:
    large = bytes(range(256)) * 1000
    with shop.engine.begin() as slow:
        shop.outbox.add(slow, shop.topic, b"slow")
        shop.add(b"fast", large)
        shop.add(b"missing", topic=shop.topic.upper())
        shop.add(bytes(700_000), b"last")
        assert sum(await asyncio.gather(*(shop.relay().drain() for _ in range(3)))) == 3
    assert await shop.relay().drain() == 1
    assert await shop.values() == [b"fast", large, b"last", b"slow"]
    assert [row.is_refused for row in shop.failed()] == [False, True]
