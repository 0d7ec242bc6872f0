"""The SQL statements of a relay. None of them waits for a row that a transaction has locked.

A relay (:mod:`.work`) lists the oldest rows of the outbox, reads them in batches, and deletes
them after they were appended to their topics. A row is identified by its id and its uuid, because a
database can use an id again, for example after TRUNCATE.

The relay *marks* a row that has failed with its error. Such a row *waits* if its topic or partition
may accept it later. Otherwise it is *refused*, and stays until the program retries or discards it.
The later rows of its topic and key are *held*: their error names the refused row, and they are not
listed while that is refused.
"""

import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, NamedTuple

import sqlalchemy as sql
from sqlalchemy.exc import DBAPIError, IntegrityError

from quorumlog._base.runtime.sql_drivers import sqlstate
from quorumlog.outbox import by_id
from quorumlog.outbox.database import Database
from quorumlog.outbox.outbox import Outbox
from quorumlog.protocol.table_limits import MAX_COMMAND_BYTES

_LISTED_ROWS: Final = 10_000
"""The most rows that ``oldest`` lists. Its query has to skip all failed rows each time, so one
result serves many batches."""
_BATCH_BYTES: Final = MAX_COMMAND_BYTES // 2
_MARKED_ROWS: Final = 200
"""Of one statement, which has four parameters for each row."""
_ERROR_CHARACTERS: Final = 2000
_INSUFFICIENT_PRIVILEGE: Final = "42501"
_HELD_BY: Final = "an earlier row of its key is refused: retry or discard row "
"""The error of a held row, before the id of the refused one."""
_KEY_BYTES: Final = 1024
"""Keys that agree in this many bytes count as one, because a listing has all refused keys."""

RowId = tuple[int, str]
"""The columns ``id`` and ``uuid``."""
Key = tuple[str, bytes]
"""A topic, and the start of a record's key."""


class Row(NamedTuple):
    """A row of the outbox. The fields are the columns that make its record."""

    id: int
    uuid: str
    topic: str
    record_key: bytes | None
    record_value: bytes | None
    record_headers: bytes | None

    @property
    def row_id(self) -> RowId:
        return self.id, self.uuid

    @property
    def key(self) -> Key | None:
        return None if self.record_key is None else _key_of(self.topic, self.record_key)


class Listing(NamedTuple):
    """The oldest rows, as one statement has seen them.

    Attributes:
        rows: those that are neither refused nor held, with their topics.
        refused: the id of the first refused row of each key, as far as ``rows`` reach.
    """

    rows: list[tuple[RowId, str]]
    refused: dict[Key, int]


class Batch(NamedTuple):
    """The rows that were read for one transaction of the cluster.

    Attributes:
        covered: the number of the requested ids that were looked up. Some rows may be gone.
        identity: the outbox's identity after the rows were read. If it has changed, the SQL tables
            were created again.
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
        self._refused_count = 0
        """The refused rows in the last listing. The next one leaves room for as many."""

    async def identity(self) -> str:
        """Return the random name of this outbox. The first call chooses it."""
        identity = await self._run(self._identity_in)
        if identity is None:
            insert = self._identity.insert().values(id=1, uuid=uuid.uuid4().hex)
            with suppress(IntegrityError):  # another relay was first
                await self._run(lambda connection: connection.execute(insert).close())
            query = self._identity_query()
            identity = await self._run(lambda connection: connection.execute(query).scalar_one())
        return str(identity)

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
    ) -> Listing:
        """List rows in the order of the ids, up to ``last_id``.

        It always begins at the lowest id, because a row can commit after one with a higher id. It
        is one statement, so that it lists no row without the earlier ones of its transaction, and
        misses no refused row that is retried meanwhile.

        Args:
            without_topics: the topics that wait.
            without_errors: the errors with which the rows of waiting partitions are marked. Each
                names its topic and partition.
        """
        columns = self._table.c

        def work(connection: sql.Connection) -> Listing:
            conditions = [self._is_not_held]
            if last_id is not None:
                conditions.append(columns.id <= last_id)
            if without_topics:
                conditions.append(columns.topic.not_in(_literals(without_topics)))
            if without_errors:
                error: sql.ColumnElement[Any] = columns.error
                if connection.dialect.name in by_id.MYSQL:
                    error = sql.cast(error, sql.LargeBinary)  # it would ignore the case of topics
                conditions.append(columns.error.is_(None) | error.not_in(_literals(without_errors)))
            return self._listing(connection, conditions)

        return await self._run(work)

    @cached_property
    def _is_not_held(self) -> sql.ColumnElement[bool]:
        """The refused row is looked up by its id, because the table has no index of keys."""
        error, other = self._table.c.error, self._table.alias("refused")
        named_id = sql.cast(sql.func.substr(error, len(_HELD_BY) + 1), sql.BigInteger)
        refused = sql.select(other.c.id).where(other.c.id == named_id, other.c.is_refused)
        return sql.case((error.like(f"{_HELD_BY}%"), refused.scalar_subquery())).is_(None)

    def _listing(
        self, connection: sql.Connection, conditions: Sequence[sql.ColumnElement[bool]]
    ) -> Listing:
        columns = self._table.c
        if self._refused_count:
            # An idle relay must not load the refused keys at each poll.
            any_row = sql.select(columns.id).where(*conditions, ~columns.is_refused).limit(1)
            if connection.scalar(any_row) is None:
                return Listing([], {})
        start = sql.func.substr(columns.record_key, 1, _KEY_BYTES, type_=columns.record_key.type)
        refused_key = sql.case((columns.is_refused, start))
        query = sql.select(columns.id, columns.uuid, columns.topic, columns.is_refused, refused_key)
        query = query.where(*conditions, ~columns.is_refused | columns.record_key.is_not(None))
        while True:
            limit = _LISTED_ROWS + self._refused_count
            found = connection.execute(query.order_by(columns.id).limit(limit)).all()
            listing = Listing([], {})
            for id, row_uuid, topic, is_refused, key in found:
                if is_refused:
                    # SQLite gives NULL for the start of an empty key.
                    listing.refused.setdefault(_key_of(topic, key or b""), id)
                else:
                    listing.rows.append(((id, row_uuid), topic))
            self._refused_count = len(found) - len(listing.rows)
            if listing.rows or len(found) < limit:
                return listing

    async def unmarked(self, topics: Collection[str], limit: int) -> list[tuple[RowId, str]]:
        """List the oldest rows of ``topics`` that have no error."""
        columns = self._table.c
        query = sql.select(columns.id, columns.uuid, columns.topic).order_by(columns.id)
        query = query.where(columns.topic.in_(_literals(topics)), columns.error.is_(None))
        found = await self._run(lambda connection: connection.execute(query.limit(limit)).all())
        return [((id, row_uuid), topic) for id, row_uuid, topic in found]

    async def read(self, rows: Sequence[RowId]) -> Batch:
        """Return as many of ``rows`` as fit into one batch. The caller continues with the rows
        after the first ``covered`` ones."""
        columns = self._table.c
        key, value, headers = (
            sql.func.coalesce(sql.func.length(column), 0)
            for column in (columns.record_key, columns.record_value, columns.record_headers)
        )
        ids = [id for id, _ in rows]
        sizes = sql.select(columns.id, key + value + headers).where(self._has_id_in(ids))

        def work(connection: sql.Connection) -> Batch:
            # The sizes come first, so that no more values are loaded than fit. The first row always
            # counts, however large it is.
            size_of = {id: size_bytes for id, size_bytes in connection.execute(sizes).all()}
            covered = batch_bytes = 0
            for id in ids:
                batch_bytes += size_of.get(id, 0)
                if covered and batch_bytes > _BATCH_BYTES:
                    break
                covered += 1
            query = sql.select(*(columns[name] for name in Row._fields)).order_by(columns.id)
            # A row that another relay has refused since the listing is read too, and fails again.
            # Without it, the later rows of its key would overtake it.
            query = query.where(self._has_id_in(ids[:covered]))
            wanted = set(rows)
            selected = (Row(*row) for row in connection.execute(query).all())
            found = [row for row in selected if (row.id, row.uuid) in wanted]
            return Batch(found, covered, self._identity_in(connection))

        return await self._run(work)

    def _has_id_in(self, ids: Sequence[int]) -> sql.ColumnElement[bool]:
        """The condition for the increasing ``ids``.

        It is a range if they have no holes, which is cheaper for the driver than a parameter for
        each.
        """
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
        query = by_id.select(self._table, [id for id, _ in rows])
        wanted = set(rows)

        def present(connection: sql.Connection, query: Any) -> list[RowId]:
            found = connection.execute(query).all()
            return [(id, row_uuid) for id, row_uuid in found if (id, row_uuid) in wanted]

        def work(connection: sql.Connection) -> list[RowId]:
            skips = self._may_lock and _can_skip_locked(connection.dialect)
            free = present(connection, query.with_for_update(skip_locked=True) if skips else query)
            if free:
                ids, uuids = zip(*free, strict=True)
                statement = change(ids)
                if not (skips and self._has_transactions):
                    # The rows are not locked, so the table can be emptied and use the ids again.
                    statement = statement.where(self._table.c.uuid.in_(uuids))
                connection.execute(statement).close()
            # A row that was skipped is either locked or gone. A read without a lock tells which.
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


def held_by(refused_id: int) -> str:
    """Return the error of the rows that wait behind a refused row."""
    return f"{_HELD_BY}{refused_id}"


def _key_of(topic: str, key: object) -> Key:
    # In SQLite, a row that another program has written can have any type in the column.
    return topic, (key if isinstance(key, bytes) else str(key).encode())[:_KEY_BYTES]


def _can_skip_locked(dialect: sql.Dialect) -> bool:
    """Whether the database has ``FOR UPDATE SKIP LOCKED``."""
    if dialect.name not in by_id.MYSQL:
        return dialect.name == "postgresql"
    first_release = (10, 6) if getattr(dialect, "is_mariadb", False) else (8, 0)
    return (dialect.server_version_info or ()) >= first_release


def _literals(texts: Collection[str]) -> "sql.BindParameter[Any]":
    """``texts`` as quoted literals of the statement, because databases limit the parameters."""
    return sql.bindparam(None, list(texts), sql.String(), expanding=True, literal_execute=True)
