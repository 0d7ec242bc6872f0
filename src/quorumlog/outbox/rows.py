"""The SQL statements of a relay. None of them waits for a row that a transaction has locked."""

import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import sqlalchemy as sql
from sqlalchemy.exc import DBAPIError, IntegrityError

from quorumlog.outbox import by_id
from quorumlog.outbox.database import Database
from quorumlog.outbox.outbox import Outbox
from quorumlog.protocol.table_limits import MAX_COMMAND_BYTES
from quorumlog.runtime.sql_drivers import sqlstate

_LISTED_ROWS: Final = 10_000
"""A search passes all failed rows. So one search serves many batches."""
_BATCH_BYTES: Final = MAX_COMMAND_BYTES // 2
_MARKED_ROWS: Final = 200
"""Of one statement, which has four parameters for each row."""
_ERROR_CHARACTERS: Final = 2000
_INSUFFICIENT_PRIVILEGE: Final = "42501"

RowId = tuple[int, str]
"""The columns ``id`` and ``uuid``."""


class Row(NamedTuple):
    id: int
    uuid: str
    topic: str
    record_key: bytes | None
    record_value: bytes | None
    record_headers: bytes | None

    @property
    def row_id(self) -> RowId:
        return self.id, self.uuid


class Batch(NamedTuple):
    """
    Attributes:
        covered: the number of the requested ids that were looked up. Some rows may be gone.
        identity: that of the outbox, after the rows were read.
    """

    rows: list[Row]
    covered: int
    identity: str | None


class Rows:
    """The rows of one outbox. All methods raise the errors of SQLAlchemy."""

    def __init__(self, outbox: Outbox, database: Database) -> None:
        self._table = outbox.table
        self._identity = outbox._identity
        self._run = database.run
        self._has_transactions = database.has_transactions
        self._may_lock = True

    async def identity(self) -> str:
        """Return the random name of this outbox. The first call chooses it."""
        if (found := await self._run(self._identity_in)) is None:
            insert = self._identity.insert().values(id=1, uuid=uuid.uuid4().hex)
            with suppress(IntegrityError):  # another relay was first
                await self._run(lambda connection: connection.execute(insert).close())
            query = self._identity_query()
            found = await self._run(lambda connection: connection.execute(query).scalar_one())
        return str(found)

    def _identity_in(self, connection: sql.Connection) -> str | None:
        found: str | None = connection.scalar(self._identity_query())
        return found

    def _identity_query(self) -> Any:
        return sql.select(self._identity.c.uuid).where(self._identity.c.id == 1)

    async def highest_id(self) -> int:
        query = sql.select(sql.func.max(self._table.c.id))
        return await self._run(lambda connection: connection.scalar(query)) or 0

    async def oldest(
        self, without_topics: Collection[str], without_errors: Collection[str], last_id: int | None
    ) -> list[tuple[RowId, str]]:
        """List rows with their topics, in the order of the ids, up to ``last_id`` and without
        refused rows.

        It always begins at the lowest id, because a row can commit after one with a higher id. It
        is one statement, so that it lists no row without the earlier ones of its transaction.
        """
        columns = self._table.c

        def work(connection: sql.Connection) -> list[tuple[RowId, str]]:
            query = sql.select(columns.id, columns.uuid, columns.topic).where(~columns.is_refused)
            if last_id is not None:
                query = query.where(columns.id <= last_id)
            if without_topics:
                query = query.where(columns.topic.not_in(_literals(without_topics)))
            if without_errors:
                error: sql.ColumnElement[Any] = columns.error
                if connection.dialect.name in by_id.MYSQL:
                    error = sql.cast(error, sql.LargeBinary)  # it would ignore the case of topics
                query = query.where(
                    columns.error.is_(None) | error.not_in(_literals(without_errors))
                )
            found = connection.execute(query.order_by(columns.id).limit(_LISTED_ROWS)).all()
            return [((id, name), topic) for id, name, topic in found]

        return await self._run(work)

    async def unmarked(self, topics: Collection[str], limit: int) -> list[tuple[RowId, str]]:
        """List the oldest rows of ``topics`` that have no error."""
        columns = self._table.c
        query = sql.select(columns.id, columns.uuid, columns.topic).order_by(columns.id)
        query = query.where(columns.topic.in_(_literals(topics)), columns.error.is_(None))
        found = await self._run(lambda connection: connection.execute(query.limit(limit)).all())
        return [((id, name), topic) for id, name, topic in found]

    async def read(self, rows: Sequence[RowId]) -> Batch:
        """Return as many of ``rows`` as fit into one batch."""
        columns = self._table.c
        key, value, headers = (
            sql.func.coalesce(sql.func.length(each), 0)
            for each in (columns.record_key, columns.record_value, columns.record_headers)
        )
        ids = [id for id, _ in rows]
        sizes = sql.select(columns.id, key + value + headers).where(self._has_id_in(ids))

        def work(connection: sql.Connection) -> Batch:
            size_of = {id: size_bytes for id, size_bytes in connection.execute(sizes).all()}
            covered = batch_bytes = 0
            for id in ids:
                batch_bytes += size_of.get(id, 0)
                if covered and batch_bytes > _BATCH_BYTES:
                    break
                covered += 1
            query = sql.select(*(columns[name] for name in Row._fields)).order_by(columns.id)
            query = query.where(self._has_id_in(ids[:covered]), ~columns.is_refused)
            wanted = set(rows)
            found = [Row(*row) for row in connection.execute(query).all() if row[:2] in wanted]
            return Batch(found, covered, self._identity_in(connection))

        return await self._run(work)

    def _has_id_in(self, ids: Sequence[int]) -> sql.ColumnElement[bool]:
        """``ids`` increase. A range is cheaper for the driver than a parameter for each row."""
        if ids and ids[-1] - ids[0] == len(ids) - 1:
            return self._table.c.id.between(ids[0], ids[-1])
        return self._table.c.id.in_(ids)

    async def delete(self, rows: Sequence[RowId]) -> list[RowId]:
        """Delete ``rows``, and return those that remain because they are locked."""
        remaining = []
        for part in by_id.chunks(rows):
            remaining += await self._change(part, lambda ids: by_id.delete(self._table, ids))
        return remaining

    async def mark(self, errors: Mapping[RowId, str], *, is_refused: bool = False) -> list[RowId]:
        """Store ``errors`` in their rows, and return the rows that are locked."""
        # In ASCII, which every character set of a table has.
        texts = {
            id: error[:_ERROR_CHARACTERS].encode("ascii", "backslashreplace").decode()
            for (id, _), error in errors.items()
        }

        def update(ids: Sequence[int]) -> sql.Update:
            error = sql.case({id: texts[id] for id in ids}, value=self._table.c.id)
            return by_id.update(self._table, ids).values(error=error, is_refused=is_refused)

        locked = []
        for part in by_id.chunks(list(errors), _MARKED_ROWS):
            locked += await self._change(part, update)
        return locked

    async def _change(
        self, rows: Sequence[RowId], change: Callable[[Sequence[int]], sql.Update | sql.Delete]
    ) -> list[RowId]:
        """Apply ``change`` to those of ``rows`` that are not locked, and return the others."""
        query, wanted = by_id.select(self._table, [id for id, _ in rows]), set(rows)

        def present(connection: sql.Connection, query: Any) -> list[RowId]:
            found = connection.execute(query).all()
            return [(id, name) for id, name in found if (id, name) in wanted]

        def work(connection: sql.Connection) -> list[RowId]:
            skips = self._may_lock and _can_skip_locked(connection.dialect)
            free = present(connection, query.with_for_update(skip_locked=True) if skips else query)
            if free:
                ids, names = zip(*free, strict=True)
                statement = change(ids)
                if not (skips and self._has_transactions):
                    # The rows are not locked, so the table can be emptied and use the ids again.
                    statement = statement.where(self._table.c.uuid.in_(names))
                connection.execute(statement).close()
            wanted.difference_update(free)
            return present(connection, query) if wanted and skips else []

        try:
            return await self._run(work)
        except DBAPIError as error:
            # PostgreSQL lets a user delete rows without UPDATE, but not lock them.
            if sqlstate(error) != _INSUFFICIENT_PRIVILEGE or not self._may_lock:
                raise
        self._may_lock = False
        return await self._run(work)


def _can_skip_locked(dialect: sql.Dialect) -> bool:
    if dialect.name not in by_id.MYSQL:
        return dialect.name == "postgresql"
    first_release = (10, 6) if getattr(dialect, "is_mariadb", False) else (8, 0)
    return (dialect.server_version_info or ()) >= first_release


def _literals(texts: Collection[str]) -> "sql.BindParameter[Any]":
    """Not as parameters, whose number databases limit. SQLAlchemy quotes the texts."""
    return sql.bindparam(None, list(texts), sql.String(), expanding=True, literal_execute=True)
