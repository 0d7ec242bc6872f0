"""The SQL tables of an outbox, and what a program does with them."""

import inspect
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, overload

import msgpack
import sqlalchemy as sql
from sqlalchemy.orm import Session, scoped_session

from quorumlog.codec import Codec, encoded
from quorumlog.coordination import arguments
from quorumlog.errors import InvalidArgument, RecordTooLarge
from quorumlog.log.records import encode_record
from quorumlog.outbox import by_id
from quorumlog.protocol.names import MAX_NAME_CHARACTERS, check_topic_name
from quorumlog.protocol.table_limits import MAX_COMMAND_BYTES
from quorumlog.runtime import checks
from quorumlog.runtime.former_names import KeepsFormerNames
from quorumlog.scalars import argument, as_bytes
from quorumlog.tracing import hooks
from quorumlog.types import RecordData

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

    AsyncDatabase = AsyncConnection | AsyncSession | async_scoped_session[Any]
    Database = sql.Connection | Session | scoped_session[Any]

T = TypeVar("T")

DEFAULT_NAME: Final = "quorumlog_outbox"

MAX_ROW_BYTES: Final = MAX_COMMAND_BYTES - 4096
"""A record has to fit into one transaction of the cluster. Nodes may have a lower limit."""

_BYTES: Final = sql.LargeBinary(2**24 - 1)  # without a length, MySQL stores at most 64 KiB


class FailedRow(NamedTuple):
    """A row that the relay could not append.

    Attributes:
        is_refused: the relay does not try it again before ``Outbox.retry``. False: the row waits
            for its topic, its partition or a permission.
    """

    id: int
    topic: str
    error: str
    is_refused: bool


class Outbox(KeepsFormerNames):
    """Defines the tables ``name`` and ``<name>_identity`` in ``metadata``.

    Create them like the other tables of the program: with ``metadata.create_all``, or a migration.

    Attributes:
        table: the records that are not in the log yet.
    """

    _former_names = ("identity",)

    def __init__(
        self, metadata: sql.MetaData, name: str = DEFAULT_NAME, *, schema: str | None = None
    ) -> None:
        # MySQL would compare names without regard to case.
        exact = sql.String(MAX_NAME_CHARACTERS, collation="ascii_bin")
        self.table = sql.Table(
            name,
            metadata,
            sql.Column(
                "id", sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True
            ),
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
        self._identity = sql.Table(
            f"{name}_identity",
            metadata,
            sql.Column("id", sql.Integer, primary_key=True, autoincrement=False),
            sql.Column("uuid", sql.String(32), nullable=False),
            schema=schema,
        )

    @overload
    def add(
        self,
        database: "Database",
        topic: str,
        value: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
    ) -> None: ...

    @overload
    def add(
        self,
        database: "Database",
        topic: str,
        value: T | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        codec: Codec[T],
    ) -> None: ...

    def add(
        self,
        database: "Database",
        topic: str,
        value: Any,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        codec: Codec[Any] | None = None,
    ) -> None:
        """Add a record in the present transaction of a session or connection. It reaches ``topic``
        if, and only if, this transaction commits.

        Args:
            codec: encodes the value, for example ``quorumlog.JSON``.

        Raises:
            InvalidArgument, RecordTooLarge: no row was added.
        """
        with hooks.tracer.create(topic, headers) as span:
            row = _row(topic, value, key, span.stamp(headers), codec)
            _check_is_sync(database)
            if isinstance(database, Session | scoped_session) and database.autoflush:
                # The row gets its id after the session has locked what it changes, so that records
                # about one object are in the order of their transactions.
                database.flush()
            database.execute(self.table.insert(), row)

    @overload
    async def add_async(
        self,
        database: "AsyncDatabase",
        topic: str,
        value: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
    ) -> None: ...

    @overload
    async def add_async(
        self,
        database: "AsyncDatabase",
        topic: str,
        value: T | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        codec: Codec[T],
    ) -> None: ...

    async def add_async(
        self,
        database: "AsyncDatabase",
        topic: str,
        value: Any,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        codec: Codec[Any] | None = None,
    ) -> None:
        """As :meth:`add`, for an ``AsyncSession`` or an ``AsyncConnection``."""
        with hooks.tracer.create(topic, headers) as span:
            row = _row(topic, value, key, span.stamp(headers), codec)
            if not inspect.iscoroutinefunction(getattr(database, "execute", None)):
                raise InvalidArgument(
                    f"database must be an AsyncSession or an AsyncConnection, not "
                    f"{type(database).__name__}: without asyncio, use `add`"
                )
            if getattr(database, "autoflush", False):
                await database.flush()  # type: ignore[union-attr]  # only sessions have both
            await database.execute(self.table.insert(), row)

    def failed(self, database: "Database", limit: int = 1000) -> list[FailedRow]:
        """Return the oldest rows that the relay could not append."""
        _check_is_sync(database)
        columns = self.table.c
        query = sql.select(columns.id, columns.topic, columns.error, columns.is_refused)
        query = query.where(columns.error.is_not(None)).order_by(columns.id).limit(argument(limit))
        return [FailedRow(*row) for row in database.execute(query)]

    def retry(self, database: "Database", ids: Iterable[int] | None = None) -> None:
        """Let the relay try these refused rows again, or all of them. The caller commits."""
        _check_is_sync(database)
        is_refused = self.table.c.is_refused
        for part in self._ids_where(database, is_refused, ids):
            update = by_id.update(self.table, part).where(is_refused)
            database.execute(update.values(error=None, is_refused=False))

    def discard(self, database: "Database", ids: Iterable[int]) -> None:
        """Delete these rows, as far as they have failed. The caller commits."""
        _check_is_sync(database)
        has_failed = self.table.c.error.is_not(None)
        for part in self._ids_where(database, has_failed, list(ids)):
            database.execute(by_id.delete(self.table, part).where(has_failed))

    def _ids_where(
        self, database: "Database", condition: sql.ColumnElement[bool], ids: Iterable[int] | None
    ) -> Iterator[Sequence[int]]:
        """Find rows without locking any. In MySQL, a change that searches would lock all rows until
        the commit, and block ``add`` and the relay."""
        column = self.table.c.id
        query = sql.select(column).where(condition).order_by(column)
        queries = [query]
        if ids is not None:
            queries = [
                query.where(column.in_(part)) for part in by_id.chunks([*map(argument, ids)])
            ]
        for each in queries:
            yield from by_id.chunks(database.execute(each).scalars().all())


def decoded_headers(data: bytes | None) -> Any:
    """Return the headers of a row. The transaction checks their types. Raises InvalidArgument."""
    try:
        return msgpack.unpackb(data) if data else None
    except (ValueError, TypeError) as error:
        raise InvalidArgument("record_headers must be a map in MessagePack, or NULL") from error


def _row(
    topic: str,
    value: Any,
    key: bytes | str | None,
    headers: Mapping[str, bytes | str] | None,
    codec: Codec[Any] | None,
) -> dict[str, object]:
    check_topic_name(checks.text("topic", topic))
    if codec is not None:
        value = encoded(codec, value)
    if value is not None:
        value = arguments.raw("the value of a record", value)
    # This checks the types of the key and the headers, too.
    size_bytes = len(encode_record(RecordData(value, key, headers), MAX_ROW_BYTES))
    if size_bytes > MAX_ROW_BYTES:
        raise RecordTooLarge(size_bytes, MAX_ROW_BYTES)
    # As bytes, because the relay may be of an earlier release.
    stored = {name: as_bytes("a header value", each) for name, each in (headers or {}).items()}
    return {
        "topic": topic,
        "record_key": None if key is None else as_bytes("a key", key),
        "record_value": value,
        "record_headers": msgpack.packb(stored) if headers else None,
    }


def _check_is_sync(database: object) -> None:
    if not isinstance(database, sql.Connection | Session | scoped_session):
        raise InvalidArgument(
            f"database must be a Session or a Connection, not {type(database).__name__}: with "
            "asyncio, use `add_async`, or `run_sync` for the other methods"
        )
