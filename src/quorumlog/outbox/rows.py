"""The SQL statements of a relay.

Each statement commits by itself. So a relay that is paused holds no lock in the database, and each
query sees all that was committed before it.
"""

import asyncio
import uuid
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import sqlalchemy as sql
from sqlalchemy.exc import IntegrityError

from quorumlog.errors import InvalidArgument
from quorumlog.outbox.outbox import Outbox
from quorumlog.tables.limits import MAX_COMMAND_BYTES

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

BATCH_ROWS: Final = 400
"""Two parameters for each row stay below the 999 of old releases of SQLite."""
_BATCH_BYTES: Final = MAX_COMMAND_BYTES // 2

RowId = tuple[int, str]
"""The columns ``id`` and ``uuid``."""


class Row(NamedTuple):
    id: int
    uuid: str
    topic: str
    record_key: bytes | None
    record_value: bytes | None
    record_headers: bytes | None


class Rows:
    """The rows of one outbox. All methods raise the errors of SQLAlchemy."""

    def __init__(self, outbox: Outbox, engine: "sql.Engine | AsyncEngine") -> None:
        if not isinstance(getattr(engine, "sync_engine", engine), sql.Engine):
            raise InvalidArgument(
                f"engine must be an Engine or an AsyncEngine, not {type(engine).__name__}"
            )
        self._table = outbox.table
        self._identity = outbox.identity
        self._engine = engine.execution_options(isolation_level="AUTOCOMMIT")

    async def identity(self) -> str:
        """Return the random name of this outbox. The first call chooses it."""

        def work(connection: sql.Connection) -> str:
            query = sql.select(self._identity.c.uuid).where(self._identity.c.id == 1)
            if (found := connection.scalar(query)) is None:
                with suppress(IntegrityError):  # another relay was first
                    connection.execute(self._identity.insert().values(id=1, uuid=uuid.uuid4().hex))
                found = connection.execute(query).scalar_one()
            return str(found)

        return await self._run(work)

    async def highest_id(self) -> int:
        query = sql.select(sql.func.max(self._table.c.id))
        return await self._run(lambda connection: connection.scalar(query)) or 0

    async def oldest(self, without_topics: Collection[str], last_id: int | None) -> list[Row]:
        """Return the next batch in the order of the ids, up to ``last_id`` and without refused
        rows.

        It always begins at the lowest id, because a row can commit after one with a higher id.
        """
        columns = self._table.c
        key, value, headers = (
            sql.func.coalesce(sql.func.length(each), 0)
            for each in (columns.record_key, columns.record_value, columns.record_headers)
        )
        sizes = sql.select(columns.id, key + value + headers).where(~columns.is_refused)
        if last_id is not None:
            sizes = sizes.where(columns.id <= last_id)
        if without_topics:
            sizes = sizes.where(columns.topic.not_in(list(without_topics)))

        def work(connection: sql.Connection) -> list[Row]:
            ids: list[int] = []
            batch_bytes = 0
            found = connection.execute(sizes.order_by(columns.id).limit(BATCH_ROWS)).all()
            for id, size_bytes in found:
                batch_bytes += size_bytes
                if ids and batch_bytes > _BATCH_BYTES:
                    break
                ids.append(id)
            if not ids:
                return []
            query = sql.select(*(columns[name] for name in Row._fields)).where(columns.id.in_(ids))
            return [Row(*row) for row in connection.execute(query.order_by(columns.id))]

        return await self._run(work)

    async def delete(self, rows: Sequence[RowId]) -> None:
        await self._execute(self._table.delete().where(self._is_one_of(rows)))

    async def refuse(self, row: Row, error: str) -> None:
        update = self._table.update().where(self._is_one_of([(row.id, row.uuid)]))
        await self._execute(update.values(error=error, is_refused=True))

    async def mark_waiting(self, topic: str, error: str) -> None:
        """Store ``error`` in the oldest rows of ``topic`` that have none."""
        columns = self._table.c
        query = sql.select(columns.id, columns.uuid).order_by(columns.id).limit(BATCH_ROWS)
        query = query.where(columns.topic == topic, columns.error.is_(None))
        # By id, because an update that searches would wait for open transactions in MySQL.
        found = await self._run(lambda connection: connection.execute(query).all())
        if found:
            update = self._table.update().where(
                self._is_one_of([(row[0], row[1]) for row in found])
            )
            await self._execute(update.values(error=error))

    def _is_one_of(self, rows: Sequence[RowId]) -> sql.ColumnElement[bool]:
        ids, uuids = zip(*rows, strict=True)
        return self._table.c.id.in_(ids) & self._table.c.uuid.in_(uuids)

    async def _execute(self, statement: Any) -> None:
        await self._run(lambda connection: connection.execute(statement).close())

    async def _run(self, work: Callable[[sql.Connection], T]) -> T:
        engine = self._engine
        if not isinstance(engine, sql.Engine):
            async with engine.begin() as connection:
                return await connection.run_sync(work)

        def in_thread() -> T:
            with engine.begin() as connection:
                return work(connection)

        return await asyncio.to_thread(in_thread)
