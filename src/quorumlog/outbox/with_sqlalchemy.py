"""The tables of an outbox, and the statements of a program, in SQLAlchemy.

A second SQL table holds the outbox's random identity. ``Outbox`` uses this module if the program
passes a session or a connection of SQLAlchemy, and :mod:`.with_cursor` otherwise. Both must define
the same columns.

The relay deletes each row that it has appended. A row has *failed* if the relay has set its
``error``. It is *refused* if ``is_refused`` is set too: the relay then does not try it again before
``retry``. The identity is the name under which the relay keeps its state in the cluster.
"""

import uuid
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from quorumlog.errors import ConfigError

try:
    import sqlalchemy as sql
except ImportError as error:
    raise ConfigError(
        "relays and `Outbox.table` need SQLAlchemy: install quorumlog[sqlalchemy]"
    ) from error
from sqlalchemy.orm import Session, scoped_session

from quorumlog._base.runtime.sql_drivers import commits_alone, mysql_may_have_changes
from quorumlog.outbox import by_id
from quorumlog.outbox.with_cursor import (
    creating_would_commit,
    outside_transaction,
    sqlite_commits_alone,
)
from quorumlog.protocol.names import MAX_NAME_CHARACTERS

DATABASES: Final = (sql.Connection, Session, scoped_session)

_BYTES: Final = sql.LargeBinary(2**24 - 1)  # without a length, MySQL stores at most 64 KiB


def define(
    metadata: sql.MetaData | None, name: str, schema: str | None
) -> tuple[sql.Table, sql.Table]:
    """Return the table of the records and that of the identity. ``with_cursor`` has them in SQL."""
    metadata = sql.MetaData() if metadata is None else metadata
    # MySQL would compare names without regard to case.
    exact = sql.String(MAX_NAME_CHARACTERS, collation="ascii_bin")
    table = sql.Table(
        name,
        metadata,
        sql.Column("id", sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True),
        # A database can use an id again, for example after TRUNCATE.
        sql.Column("uuid", sql.String(32), nullable=False, default=lambda: uuid.uuid4().hex),
        sql.Column(
            "topic",
            sql.String(MAX_NAME_CHARACTERS).with_variant(exact, *by_id.MYSQL),
            nullable=False,
        ),
        sql.Column("record_key", _BYTES),
        sql.Column("record_value", _BYTES),
        sql.Column("record_headers", _BYTES),
        sql.Column(
            "created_at",
            sql.DateTime(timezone=True),
            nullable=False,
            server_default=sql.func.now(),
        ),
        sql.Column("error", sql.Text),
        sql.Column("is_refused", sql.Boolean, nullable=False, server_default=sql.false()),
        schema=schema,
        sqlite_autoincrement=True,
    )
    identity = sql.Table(
        f"{name}_identity",
        metadata,
        sql.Column("id", sql.Integer, primary_key=True, autoincrement=False),
        sql.Column("uuid", sql.String(32), nullable=False),
        schema=schema,
    )
    return table, identity


class SqlAlchemyStatements:
    """The SQL behind the methods of ``Outbox``, in the present transaction of the program."""

    def __init__(
        self,
        database: "sql.Connection | Session | scoped_session[Any]",
        table: sql.Table,
        identity: sql.Table,
    ) -> None:
        self._database = database
        self._table = table
        self._identity = identity

    def create_tables(self) -> None:
        database = self._connection_for(self._table)
        tables = [self._table, self._identity]
        is_mysql = database.dialect.name in by_id.MYSQL
        # In MySQL, CREATE TABLE would commit the program's changes. So only check that they exist.
        if is_mysql and mysql_may_have_changes(partial(_rows_of, database)):
            for table in tables:
                schema = database.schema_for_object(table)
                if not sql.inspect(database).has_table(table.name, schema):
                    raise creating_would_commit(table.name)
            return
        self._table.metadata.create_all(database, tables)

    def insert(self, row: Mapping[str, object]) -> None:
        database, insert = self._database, self._table.insert()
        # Before the flush, which would commit the changes of the session.
        self._require_transaction(self._connection_for(insert))
        if not isinstance(database, sql.Connection) and database.autoflush:
            # The row gets its id after the session has locked what it changes, so that records
            # about one object are in the order of their transactions.
            database.flush()
        database.execute(insert, row)

    def _connection_for(self, clause: sql.ClauseElement) -> sql.Connection:
        if isinstance(self._database, sql.Connection):
            return self._database
        return self._database.connection(bind_arguments={"clause": clause})

    def _require_transaction(self, connection: sql.Connection) -> None:
        """With AUTOCOMMIT, SQLAlchemy reports transactions that the database does not have."""
        dialect, pooled = connection.dialect, connection.connection
        # asyncpg has no such mode. SQLAlchemy's adapter keeps it, and begins the transactions.
        driver = (
            pooled.dbapi_connection if dialect.driver == "asyncpg" else pooled.driver_connection
        )
        if dialect.name == "sqlite":
            is_alone = sqlite_commits_alone(
                driver, lambda: connection.execute(self._table.delete().where(sql.false()))
            )
        else:
            is_alone = commits_alone(dialect.name, driver, partial(_rows_of, connection))
        if is_alone:
            raise outside_transaction("on a connection whose isolation_level is not AUTOCOMMIT")

    def failed(self, limit: int) -> Sequence[Sequence[Any]]:
        columns = self._table.c
        query = sql.select(columns.id, columns.topic, columns.error, columns.is_refused)
        query = query.where(columns.error.is_not(None)).order_by(columns.id).limit(limit)
        return self._database.execute(query).all()

    def retry(self, ids: Sequence[int] | None) -> None:
        is_refused = self._table.c.is_refused
        for part in self._ids_where(is_refused, ids):
            update = by_id.update(self._table, part).where(is_refused)
            self._database.execute(update.values(error=None, is_refused=False))

    def discard(self, ids: Sequence[int]) -> None:
        has_failed = self._table.c.error.is_not(None)
        for part in self._ids_where(has_failed, ids):
            self._database.execute(by_id.delete(self._table, part).where(has_failed))

    def _ids_where(
        self, condition: sql.ColumnElement[bool], ids: Sequence[int] | None
    ) -> Iterator[Sequence[int]]:
        """Yield the ids of the rows that meet ``condition``, among ``ids`` if given, in chunks.

        This locks no row. In MySQL, a change that searches would lock all rows until the commit,
        and block ``add`` and the relay.
        """
        column = self._table.c.id
        query = sql.select(column).where(condition).order_by(column)
        queries = [query]
        if ids is not None:
            queries = [query.where(column.in_(part)) for part in by_id.chunks(ids)]
        for select in queries:
            yield from by_id.chunks(self._database.execute(select).scalars().all())


def _rows_of(connection: sql.Connection, statement: str) -> Sequence[object]:
    result = connection.exec_driver_sql(statement)
    return result.all() if result.returns_rows else []
