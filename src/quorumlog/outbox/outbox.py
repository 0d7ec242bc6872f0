"""What a program does with an outbox. This module works without SQLAlchemy.

A program cannot commit to its database and append to a topic in one step. So it inserts the record
into an SQL table, the *outbox*, within its own transaction. A *relay* (:mod:`.relay`) later appends
the committed rows to their topics, and deletes them.

A second SQL table has the outbox's random *identity*, by which the relay finds its state in the
cluster. The statements are in ``with_sqlalchemy.py``, and for Django and DB-API drivers in
``with_cursor.py``.
"""

import inspect
import re
import sys
from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import cache, cached_property
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar, overload

import msgpack

from quorumlog._base.runtime import checks
from quorumlog._base.scalars import argument, as_bytes, event_time_in_ms, known_ms
from quorumlog.codec import Codec, encoded
from quorumlog.coordination import arguments
from quorumlog.errors import InvalidArgument, RecordTooLarge
from quorumlog.log.format.records import encode_record
from quorumlog.outbox.with_cursor import Connection, Cursor, CursorStatements, unsupported
from quorumlog.protocol.names import check_topic_name
from quorumlog.protocol.table_limits import MAX_COMMAND_BYTES
from quorumlog.tracing import hooks
from quorumlog.types import RecordData

if TYPE_CHECKING:
    from sqlalchemy import Connection as SqlConnection
    from sqlalchemy import MetaData
    from sqlalchemy import Table as SqlTable
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session

    from quorumlog.outbox.with_sqlalchemy import SqlAlchemyStatements

AsyncDatabase: TypeAlias = "AsyncConnection | AsyncSession | async_scoped_session[Any]"
Database: TypeAlias = "SqlConnection | Session | scoped_session[Any] | Connection | Cursor"

T = TypeVar("T")

DEFAULT_NAME: Final = "quorumlog_outbox"

MAX_ROW_BYTES: Final = MAX_COMMAND_BYTES - 4096
"""A record has to fit into one transaction of the cluster. Nodes may have a lower limit."""

_EVENT_TIME: Final = "quorumlog-event-time-ms"
"""The entry of ``record_headers`` with the event time, as decimal digits. A column would need a
migration. A relay of release 0.2 appends the entry as a header."""
_MILLISECONDS: Final = re.compile(rb"-?[0-9]{1,18}")


class FailedRow(NamedTuple):
    """A row that the relay could not append.

    Attributes:
        is_refused: the relay does not try it again before ``Outbox.retry``. False: the row waits
            for its topic, its partition, a permission, the feature level, or a refused row of its
            key.
    """

    id: int
    topic: str
    error: str
    is_refused: bool


class Outbox:
    """The SQL tables ``name`` and ``<name>_identity``.

    The argument ``database`` of the methods is a ``Session`` or a ``Connection`` of SQLAlchemy, or
    a connection or a cursor of Django or of a DB-API driver. No method commits.

    Args:
        metadata: gets both tables, so that SQLAlchemy or Alembic creates them. Without it, use
            :meth:`create_tables`, or the Django app ``quorumlog.django``.
    """

    def __init__(
        self,
        metadata: "MetaData | None" = None,
        name: str = DEFAULT_NAME,
        *,
        schema: str | None = None,
    ) -> None:
        if isinstance(metadata, str):
            raise InvalidArgument(f"metadata must be a MetaData, not str: write name={metadata!r}")
        self._name = name
        self._schema = schema
        if metadata is not None:
            self._tables = _with_sqlalchemy().define(metadata, name, schema)
            self._schema = self.table.schema

    @cached_property
    def table(self) -> "SqlTable":
        """The records that are not in the log yet, as a table of SQLAlchemy."""
        return self._tables[0]

    @cached_property
    def _identity(self) -> "SqlTable":
        return self._tables[1]

    @cached_property
    def _tables(self) -> "tuple[SqlTable, SqlTable]":
        tables: tuple[SqlTable, SqlTable] = _with_sqlalchemy().define(
            None, self._name, self._schema
        )
        return tables

    def create_tables(self, database: Database) -> None:
        """Create both tables, unless they exist. The caller commits.

        Raises:
            InvalidArgument: a table is missing in MySQL or MariaDB, and the open transaction may
                have changes, which these servers would commit. It stays as it is.
        """
        self._statements(database).create_tables()

    @overload
    def add(
        self,
        database: Database,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        timestamp: datetime | int | None = None,
    ) -> None: ...

    @overload
    def add(
        self,
        database: Database,
        topic: str,
        value: T | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        timestamp: datetime | int | None = None,
        codec: Codec[T],
    ) -> None: ...

    def add(
        self,
        database: Database,
        topic: str,
        value: Any,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        timestamp: datetime | int | None = None,
        codec: Codec[Any] | None = None,
    ) -> None:
        """Add a record in the present transaction of a session or connection. It reaches ``topic``
        if, and only if, this transaction commits.

        Args:
            timestamp: the time of the event, as in ``Producer.send``.
            codec: encodes the value, for example ``quorumlog.JSON``.

        Raises:
            InvalidArgument, RecordTooLarge: no row was added. That includes a connection in
                autocommit mode without an open transaction, such as Django's outside ``atomic``.
        """
        with hooks.tracer.create(topic, headers) as span:
            row = _row(topic, value, key, span.stamp(headers), timestamp, codec)
            self._statements(database).insert(row)

    @overload
    async def add_async(
        self,
        database: AsyncDatabase,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        timestamp: datetime | int | None = None,
    ) -> None: ...

    @overload
    async def add_async(
        self,
        database: AsyncDatabase,
        topic: str,
        value: T | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        timestamp: datetime | int | None = None,
        codec: Codec[T],
    ) -> None: ...

    async def add_async(
        self,
        database: AsyncDatabase,
        topic: str,
        value: Any,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        timestamp: datetime | int | None = None,
        codec: Codec[Any] | None = None,
    ) -> None:
        """As :meth:`add`, for an ``AsyncSession`` or an ``AsyncConnection``."""
        with hooks.tracer.create(topic, headers) as span:
            row = _row(topic, value, key, span.stamp(headers), timestamp, codec)
            is_async = inspect.iscoroutinefunction(getattr(database, "execute", None))
            if not is_async or _is_of_driver(type(database)):
                raise InvalidArgument(
                    "database must be a SQLAlchemy AsyncSession or AsyncConnection, not "
                    f"{type(database).__name__}: without asyncio, use `add`"
                )
            # An `async_scoped_session` has no `run_sync`, and returns its session when called.
            target = database() if callable(database) else database
            await target.run_sync(lambda each: self._statements(each).insert(row))

    def failed(self, database: Database, limit: int = 1000) -> list[FailedRow]:
        """Return the oldest rows that the relay could not append."""
        rows = self._statements(database).failed(argument(limit))
        return [FailedRow(id, topic, error, bool(refused)) for id, topic, error, refused in rows]

    def retry(self, database: Database, ids: Iterable[int] | None = None) -> None:
        """Let the relay try these refused rows again, or all of them, and then the rows that wait
        behind them. The caller commits."""
        self._statements(database).retry(None if ids is None else [*map(argument, ids)])

    def discard(self, database: Database, ids: Iterable[int]) -> None:
        """Delete these rows, as far as they have failed. The caller commits."""
        self._statements(database).discard([*map(argument, ids)])

    def _statements(self, database: Any) -> "CursorStatements | SqlAlchemyStatements":
        if _is_of_driver(database):
            return CursorStatements(database, self._name, self._schema)
        if not (
            sys.modules.get("sqlalchemy") and isinstance(database, _with_sqlalchemy().DATABASES)
        ):
            raise unsupported(database)
        statements: type[SqlAlchemyStatements] = _with_sqlalchemy().SqlAlchemyStatements
        return statements(database, self.table, self._identity)


def headers_and_time(data: bytes | None) -> tuple[Any, int | None]:
    """Decode the column ``record_headers`` for the relay: return the headers and the event time.
    The relay's transaction in the cluster checks the types of the headers. Raises
    InvalidArgument."""
    try:
        headers = msgpack.unpackb(data) if data else None
    except (ValueError, TypeError) as error:
        raise InvalidArgument("record_headers must be a map in MessagePack, or NULL") from error
    if not isinstance(headers, dict) or _EVENT_TIME not in headers:
        return headers, None
    time_ms = _time_in(headers.pop(_EVENT_TIME))
    return headers, time_ms


def _time_in(entry: object) -> int:
    """The event time in the entry ``_EVENT_TIME`` of a row's headers. Raises InvalidArgument."""
    name = f"the header {_EVENT_TIME}"
    digits = as_bytes(name, entry)
    if not _MILLISECONDS.fullmatch(digits):
        raise InvalidArgument(
            f"{name} must be milliseconds since 1970 as decimal digits, not {entry!r:.80}"
        )
    return event_time_in_ms(known_ms(int(digits)), name)


def _row(
    topic: str,
    value: Any,
    key: bytes | str | None,
    headers: Mapping[str, bytes | str] | None,
    timestamp: datetime | int | None,
    codec: Codec[Any] | None,
) -> dict[str, object]:
    """Check the arguments of ``add``, and return the values of the columns."""
    check_topic_name(checks.text("topic", topic))
    if codec is not None:
        value = encoded(codec, value)
    if value is not None:
        value = arguments.raw("the value of a record", value)
    if timestamp is not None:
        if headers is not None and not isinstance(headers, Mapping):
            raise checks.wrong_type("headers", "a dict", headers)
        headers = {**(headers or {}), _EVENT_TIME: b"%d" % event_time_in_ms(timestamp)}
    # This checks the types of the key and the headers, too.
    size_bytes = len(encode_record(RecordData(value, key, headers), MAX_ROW_BYTES))
    if size_bytes > MAX_ROW_BYTES:
        raise RecordTooLarge(size_bytes, MAX_ROW_BYTES)
    # As bytes, because the relay may be of an earlier release.
    stored = {name: as_bytes("a header value", each) for name, each in (headers or {}).items()}
    if _EVENT_TIME in stored:
        _time_in(stored[_EVENT_TIME])  # the relay would refuse the row
    return {
        "topic": topic,
        "record_key": None if key is None else as_bytes("a key", key),
        "record_value": value,
        "record_headers": msgpack.packb(stored) if headers else None,
    }


def _is_of_driver(database: object) -> bool:
    """Whether ``database`` is a connection or a cursor of Django or of a DB-API driver."""
    return hasattr(database, "cursor") or hasattr(database, "fetchall")


@cache
def _with_sqlalchemy() -> ModuleType:
    """The module that needs SQLAlchemy, which is imported only at its first use."""
    from quorumlog.outbox import with_sqlalchemy

    return with_sqlalchemy
