"""Statements that lock only the rows with the given ids.

InnoDB locks each row that a statement reads, and waits for rows that are not committed yet. If the
ids are a large part of the table, its optimizer reads all rows, unless it has to use the index.

A relay would then wait for the open transactions of the program, and block them in turn. So for
MySQL and MariaDB, these statements name the primary key's index.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeVar

import sqlalchemy as sql
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler

T = TypeVar("T")

MYSQL: Final = ("mysql", "mariadb")

_IDS: Final = 400
"""Two parameters for each row stay below the 999 of old releases of SQLite."""
_HINT: Final = "FORCE INDEX (PRIMARY)"


def chunks(items: Sequence[T], size: int = _IDS) -> Iterator[Sequence[T]]:
    """Split ``items`` into parts that fit into one statement."""
    return (items[start : start + size] for start in range(0, len(items), size))


def select(table: sql.Table, ids: Sequence[int]) -> "sql.Select[Any]":
    statement: Any = sql.select(table.c.id, table.c.uuid).where(table.c.id.in_(ids))
    for dialect in MYSQL:
        statement = statement.with_hint(table, _HINT, dialect)
    return statement  # type: ignore[no-any-return]  # its type differs between 2.0 and 2.1


def update(table: sql.Table, ids: Sequence[int]) -> sql.Update:
    statement = table.update().where(table.c.id.in_(ids))
    for dialect in MYSQL:
        statement = statement.with_hint(_HINT, dialect_name=dialect)
    return statement


def delete(table: sql.Table, ids: Sequence[int]) -> sql.Delete:
    return _Delete(table).where(table.c.id.in_(ids))


class _Delete(sql.Delete):
    """A DELETE that is compiled with the index hint for MySQL, and as usual for other databases."""

    inherit_cache = True


@compiles(_Delete, *MYSQL)
def _delete_in_mysql(delete: _Delete, compiler: SQLCompiler, **options: Any) -> str:
    """Only the form of DELETE for several tables takes a hint."""
    table = compiler.process(delete.table, asfrom=True)
    text: str = compiler.visit_delete(delete, **options)  # type: ignore[no-untyped-call]  # SQLAlchemy
    return text.replace(f"FROM {table}", f"FROM {table} USING {table} {_HINT}", 1)
