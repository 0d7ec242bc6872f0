"""The statements of a program in plain SQL, for Django and for DB-API drivers (PEP 249).

``Outbox`` uses this module unless the program passes an object of SQLAlchemy;
:mod:`.with_sqlalchemy` has the same statements for that case.

A relay appends the rows to their topics, and deletes them. If it cannot append a row, it sets the
column ``error``. If it also sets ``is_refused``, it does not try again before ``Outbox.retry``. It
knows a row by ``id`` and ``uuid``, because a database can use an id again. The table
``<name>_identity`` holds a random name for the outbox, under which the relay keeps its state in the
cluster.

PEP 249 leaves two things to each driver: the *dialect* of SQL, and the ``paramstyle``, which is the
form of placeholders. Both are found from the class of the cursor.
"""

import inspect
import re
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from typing import Any, Final, NamedTuple, Protocol

from quorumlog._base.runtime.sql_drivers import (
    commits_alone,
    mysql_error_number,
    mysql_may_have_changes,
)
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.names import MAX_NAME_CHARACTERS

_DIALECTS: Final = {
    **dict.fromkeys(("sqlite3", "pysqlite3"), "sqlite"),
    **dict.fromkeys(("psycopg", "psycopg2", "pg8000"), "postgresql"),
    **dict.fromkeys(("pymysql", "MySQLdb", "mysql", "mariadb"), "mysql"),
}
"""By the package of the driver. The values are those of ``vendor`` in Django."""
_PLACEHOLDERS: Final = {
    "qmark": "?",
    "numeric": ":{number}",
    "named": ":{name}",
    "format": "%s",
    "pyformat": "%({name})s",
    "numeric_dollar": "${number}",
}
"""The form of a placeholder, by ``paramstyle``."""


class _Types(NamedTuple):
    """The SQL for the columns that differ between dialects. ``collation`` is that of topics."""

    id: str
    collation: str
    binary: str
    time: str


_TYPES: Final = {
    "sqlite": _Types("INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT", "", "BLOB", "DATETIME"),
    "postgresql": _Types("BIGSERIAL PRIMARY KEY", "", "BYTEA", "TIMESTAMP WITH TIME ZONE"),
    "mysql": _Types(
        "BIGINT AUTO_INCREMENT PRIMARY KEY", " COLLATE ascii_bin", "MEDIUMBLOB", "DATETIME"
    ),
}
"""By dialect. They must be the types that ``with_sqlalchemy`` defines."""
_NAME: Final = re.compile(r"[\w .-]+")
"""Drivers disagree on how other characters are kept apart from placeholders."""
_IDS: Final = 400
"""The number of ids in one statement."""
_MYSQL_NO_SUCH_TABLE: Final = 1146


class Connection(Protocol):
    """A connection of Django, of a DB-API driver or of a pool."""

    def cursor(self) -> Any: ...


class Cursor(Protocol):
    """A cursor of Django or of a DB-API driver."""

    def fetchall(self) -> Any: ...


class CursorStatements:
    """The SQL behind the methods of ``Outbox``, in the present transaction of the program."""

    def __init__(self, database: Any, name: str, schema: str | None) -> None:
        self._database = database
        self._name = name
        self._schema = schema

    def create_tables(self) -> None:
        with self._driver() as driver:
            if driver.dialect not in _TYPES:
                raise InvalidArgument(
                    f"create_tables does not know the SQL of {driver.dialect}: call it with a "
                    "SQLAlchemy Connection"
                )
            if driver.dialect == "mysql" and mysql_may_have_changes(driver.query):
                # Even with IF NOT EXISTS, and even if the table exists, CREATE TABLE would commit.
                for table in (self._table(driver), self._table(driver, "_identity")):
                    if not driver.has_mysql_table(table):
                        raise creating_would_commit(table)
                return
            id, collation, binary, time = _TYPES[driver.dialect]
            driver.execute(
                f"CREATE TABLE IF NOT EXISTS {self._table(driver)} (id {id}, "
                "uuid VARCHAR(32) NOT NULL, "
                f"topic VARCHAR({MAX_NAME_CHARACTERS}){collation} NOT NULL, "
                f"record_key {binary}, record_value {binary}, record_headers {binary}, "
                f"created_at {time} NOT NULL DEFAULT CURRENT_TIMESTAMP, "
                "error TEXT, is_refused BOOLEAN NOT NULL DEFAULT FALSE)"
            )
            driver.execute(
                f"CREATE TABLE IF NOT EXISTS {self._table(driver, '_identity')} "
                "(id INTEGER NOT NULL PRIMARY KEY, uuid VARCHAR(32) NOT NULL)"
            )

    def insert(self, row: Mapping[str, object]) -> None:
        # Some drivers give NULL the type of a text, which a binary column refuses.
        values = {name: value for name, value in row.items() if value is not None}
        values["uuid"] = uuid.uuid4().hex
        with self._driver() as driver:
            self._require_transaction(driver)
            form = _PLACEHOLDERS[driver.paramstyle]
            marks = (form.format(name=name, number=number) for number, name in enumerate(values, 1))
            driver.execute(
                f"INSERT INTO {self._table(driver)} ({', '.join(values)}) "
                f"VALUES ({', '.join(marks)})",
                values if "{name}" in form else tuple(values.values()),
            )

    def _require_transaction(self, driver: "_Driver") -> None:
        connection = driver.connection() or self._database
        if driver.dialect == "sqlite":
            no_change = f"DELETE FROM {self._table(driver)} WHERE 0"
            is_alone = sqlite_commits_alone(connection, lambda: driver.execute(no_change))
        else:
            is_alone = commits_alone(driver.dialect, connection, driver.query)
        if not is_alone:
            return
        if driver.package == "django":
            raise outside_transaction(
                f"in `with transaction.atomic(using={driver.django_alias()!r}):`"
            )
        if driver.package == "psycopg":
            raise outside_transaction("in `with connection.transaction():`")
        raise outside_transaction("between BEGIN and COMMIT, or with autocommit off")

    def failed(self, limit: int) -> Sequence[Sequence[Any]]:
        with self._driver() as driver:
            return driver.select(
                ("id", "topic", "error", "is_refused"),
                f"{self._table(driver)} WHERE error IS NOT NULL ORDER BY id "
                f"LIMIT {_literal('limit', limit)}",
            )

    def retry(self, ids: Sequence[int] | None) -> None:
        """Clear the error of the refused rows, so that the relay tries them again. ``ids``
        limits this to some rows."""
        with self._driver() as driver:
            table = self._table(driver)
            if driver.dialect == "mysql":
                table += " FORCE INDEX (PRIMARY)"
            update = f"UPDATE {table} SET error = NULL, is_refused = FALSE"
            self._change(driver, update, "is_refused", ids)

    def discard(self, ids: Sequence[int]) -> None:
        """Delete the rows among ``ids`` that have an error."""
        with self._driver() as driver:
            table = self._table(driver)
            if driver.dialect == "mysql":
                table += f" USING {table} FORCE INDEX (PRIMARY)"
            self._change(driver, f"DELETE FROM {table}", "error IS NOT NULL", ids)

    def _change(
        self, driver: "_Driver", change: str, condition: str, ids: Sequence[int] | None
    ) -> None:
        """Find the rows first, and change them by their ids: MySQL locks each row that a change
        reads, which would block ``add`` and the relay."""
        searches = [condition] if ids is None else _among(condition, ids)
        for where in searches:
            found = driver.select(["id"], f"{self._table(driver)} WHERE {where} ORDER BY id")
            for part in _among(condition, [id for (id,) in found]):
                driver.execute(f"{change} WHERE {part}")

    def _table(self, driver: "_Driver", suffix: str = "") -> str:
        return ".".join(driver.quoted(part) for part in (self._schema, self._name + suffix) if part)

    @contextmanager
    def _driver(self) -> Iterator["_Driver"]:
        """Yield the program's cursor, or a new one of its connection, which is closed
        afterwards."""
        database = self._database
        methods = (getattr(database, name, None) for name in ("execute", "commit", "fetchall"))
        if any(map(inspect.iscoroutinefunction, methods)):
            raise unsupported(database)
        is_cursor = hasattr(database, "fetchall")
        with nullcontext(database) if is_cursor else closing(database.cursor()) as cursor:
            yield _Driver(cursor)


class _Driver:
    """A cursor, with the SQL dialect and the ``paramstyle`` of its driver."""

    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor
        self.package, self.dialect, self.paramstyle = _conventions_of(cursor)

    def connection(self) -> Any:
        """The driver's own connection, or None. pg8000 warns if a cursor is asked for it."""
        return None if self.package == "pg8000" else getattr(self._cursor, "connection", None)

    def django_alias(self) -> str:
        return str(self._cursor.db.alias)

    def execute(self, statement: str, *values: object) -> None:
        result = self._cursor.execute(statement, *values)
        if inspect.iscoroutine(result):  # a wrapper has hidden that the driver needs asyncio
            result.close()
            raise unsupported(self._cursor)

    def select(self, columns: Sequence[str], source: str) -> list[Sequence[Any]]:
        """Return the rows as sequences, even if the cursor of the program returns mappings."""
        self.execute(f"SELECT {', '.join(columns)} FROM {source}")
        return [
            [row[name] for name in columns] if isinstance(row, Mapping) else row
            for row in self._cursor.fetchall()
        ]

    def query(self, statement: str) -> Sequence[object]:
        """Run a statement, and read its rows: until then, some drivers run no further one."""
        self.execute(statement)
        return list(self._cursor.fetchall()) if self._cursor.description else []

    def has_mysql_table(self, quoted_name: str) -> bool:
        try:
            self.query(f"DESCRIBE {quoted_name}")
        except Exception as error:
            if mysql_error_number(error) == _MYSQL_NO_SUCH_TABLE:
                return False
            raise
        return True

    def quoted(self, name: str) -> str:
        if not _NAME.fullmatch(name):
            raise InvalidArgument(
                "without SQLAlchemy, the name and the schema of an outbox must be letters, digits, "
                f"spaces and the characters _ . -, not {name!r}"
            )
        if self.dialect not in _TYPES and name.isidentifier() and name.islower():
            return name  # the database may have either kind of quotes
        return f"`{name}`" if self.dialect == "mysql" else f'"{name}"'


def sqlite_commits_alone(connection: Any, change_nothing: Callable[[], object]) -> bool:
    """Whether SQLite would commit an INSERT at once.

    In its default mode, sqlite3 begins a transaction only before a change. So ``change_nothing``
    runs one that affects no row, which shows the result of all modes and wrappers.
    """
    if getattr(connection, "in_transaction", True):
        return False
    change_nothing()
    return not connection.in_transaction


def outside_transaction(place: str) -> InvalidArgument:
    return InvalidArgument(
        "the connection is in autocommit mode and has no open transaction, so the record would "
        f"commit without your other changes: make them and add the record {place}"
    )


def creating_would_commit(table: str) -> InvalidArgument:
    return InvalidArgument(
        f"the table {table} does not exist, and MySQL and MariaDB would commit the open "
        "transaction to create it: commit or roll back first, or call `create_tables` before the "
        "transaction begins"
    )


def unsupported(database: object) -> InvalidArgument:
    return InvalidArgument(
        "database must be a SQLAlchemy Session or Connection, or a Django or DB-API connection or "
        f"cursor, not {type(database).__name__}: with SQLAlchemy and asyncio, use `add_async`, or "
        "`run_sync` for the other methods"
    )


def _conventions_of(cursor: Any) -> tuple[str, str, str]:
    """Return the package of the driver, its dialect, and its ``paramstyle``. The dialect of an
    unknown driver is the name of its package."""
    if vendor := getattr(getattr(cursor, "db", None), "vendor", None):
        return "django", vendor, "format"  # Django translates it for each driver
    for kind in _classes_behind(cursor):
        module, package = kind.__module__, kind.__module__.partition(".")[0]
        if (package, kind.__name__) == ("psycopg", "RawCursor"):
            return package, "postgresql", "numeric_dollar"
        # The `paramstyle` is an attribute of the class's module, or of a package above it.
        while module:
            style = getattr(sys.modules.get(module), "paramstyle", "")
            if style in _PLACEHOLDERS:
                # A cursor of pg8000 can have its own.
                style = getattr(cursor, "paramstyle", None) or style
                return package, _DIALECTS.get(package, package), style
            module = module.rpartition(".")[0]
    raise InvalidArgument(
        f"{type(cursor).__name__} is no cursor of a module with a `paramstyle`: pass a connection "
        "of a DB-API driver"
    )


def _classes_behind(cursor: Any) -> Iterator[type]:
    """The classes that may belong to the driver of ``cursor``, the most likely first.

    Pools and tracers wrap cursors, and forward their methods or their ``connection``.
    """
    yield from cursor.__class__.__mro__
    yield from type(getattr(cursor.fetchall, "__self__", None)).__mro__
    yield from type(getattr(cursor, "connection", None)).__mro__


def _among(condition: str, ids: Sequence[int]) -> list[str]:
    """``condition``, limited to ``ids``: one text for each statement that is needed."""
    literals = [_literal("the id of a row", id) for id in ids]
    parts = (literals[start : start + _IDS] for start in range(0, len(ids), _IDS))
    return [f"{condition} AND id IN ({', '.join(part)})" for part in parts]


def _literal(what: str, number: object) -> str:
    """``number`` as SQL. It is checked, because it becomes a part of the statement's text."""
    if not isinstance(number, int) or number < 0:
        raise InvalidArgument(f"{what} must be an int of at least 0, not {number!r:.80}")
    return f"{number:d}"
