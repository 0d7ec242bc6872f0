"""The views through which readers see a version, and the deletion of its tables.

The name of a view is quoted, because it can be a word of SQL, such as ``order``. The name of a
stored table ends with its version, so it never is one.

For example, version 2 of a projection writes to the table ``orders_v2``, and readers query the view
``orders``. :mod:`.stored_state` moves the view when a version takes over.

The *readers* of a read model are the programs that query it. A new version is built beside the live
one, and takes over when it has caught up.
"""

from collections.abc import Sequence
from contextlib import suppress

from quorumlog.projections import postgresql_views
from quorumlog.projections.databases import Database
from quorumlog.projections.failures import failure_code


def show(database: Database, name: str, table: str) -> None:
    """Let the view ``name`` show ``table``. Readers never find it missing."""
    view = _quoted(database, name)
    if database.dialect == "postgresql":
        postgresql_views.show(database, view, table)
    elif database.dialect == "mysql":
        # Privileges and dependent views refer to the name, so they remain.
        found = database.execute(
            "SELECT 1 FROM information_schema.views WHERE table_schema = DATABASE() "
            "AND table_name = ? AND security_type = 'INVOKER'",
            name,
        )
        security = "SQL SECURITY INVOKER " if found else ""
        database.execute(f"CREATE OR REPLACE {security}VIEW {view} AS SELECT * FROM {table}")
    else:
        hide(database, name)
        database.execute(f"CREATE VIEW {view} AS SELECT * FROM {table}")


def hide(database: Database, name: str, *, until_rebuilt: bool = False) -> None:
    """Drop the view ``name``. With ``until_rebuilt``, keep its privileges and dependent views."""
    view = _quoted(database, name)
    if database.dialect != "postgresql":
        database.execute(f"DROP VIEW IF EXISTS {view}")
    elif until_rebuilt:
        postgresql_views.clear(database, view)
    else:
        postgresql_views.drop(database, view)


def drop_tables(database: Database, tables: Sequence[str]) -> None:
    """Drop ``tables``, which may have foreign keys to each other."""
    if not tables:
        return
    if database.dialect == "sqlite":
        database.execute("PRAGMA defer_foreign_keys = ON")
        for table in tables:
            database.execute(f"DROP TABLE IF EXISTS {table}")
        return
    statement = f"DROP TABLE IF EXISTS {', '.join(tables)}"
    if database.dialect == "mysql":
        # Each time, MariaDB only drops the tables to which no other one refers any more.
        for _ in tables[1:]:
            with suppress(Exception):
                database.execute(statement)
    database.execute(statement)


def drop_tables_if_unused(database: Database, tables: Sequence[str]) -> bool:
    """Drop the ``tables`` of a replaced version.

    False: a view or foreign key of the program needs one of them, so some remain. The caller then
    only logs a warning.
    """
    if tables and database.dialect == "postgresql":
        return postgresql_views.drop_tables_if_unused(database, ", ".join(tables))
    if database.dialect == "sqlite" and _is_referred_to(database, tables):
        # SQLite would only object at the commit, or delete the rows that refer to them.
        return False
    try:
        drop_tables(database, tables)
    except Exception as error:
        # A code means that the database itself has failed, for example its connection.
        if failure_code(error) is not None:
            raise
        return False
    return True


def _is_referred_to(database: Database, tables: Sequence[str]) -> bool:
    """Whether another table of SQLite has a foreign key to one of ``tables``."""
    own = {table.lower() for table in tables}
    keys = database.execute(
        'SELECT lower(name), lower("table") FROM sqlite_master, pragma_foreign_key_list(name) '
        "WHERE type = 'table'"
    )
    return any(target in own and source not in own for source, target in keys)


def _quoted(database: Database, name: str) -> str:
    if database.dialect == "mysql":
        return f"`{name}`"
    # PostgreSQL reads a name without quotes in lower case, and readers write it without them.
    return f'"{name.lower() if database.dialect == "postgresql" else name}"'
