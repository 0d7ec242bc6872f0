"""Changes a view of PostgreSQL, and keeps what the users of the database have added to it.

``CREATE OR REPLACE VIEW`` keeps privileges and dependent views, but can only add columns at the
end. Otherwise the view is renamed, a new one gets its name and its properties, and each dependent
view is changed in the same way, so that it reads the new one. All of this is one transaction.

PostgreSQL binds a view to the objects that it reads, and not to their names. So a user's view
``report`` follows ``orders`` through the renaming, and has to be defined again. An arrow means
"reads"::

    at first               report -> orders -> table of version 1
    rename, and create     report -> spare name -> table of version 1;  orders -> table of version 2
    define report again    report -> orders -> table of version 2;  the spare view is dropped

Each name is SQL here: PostgreSQL has quoted it where that is necessary.

:mod:`.views` calls this when a version of a projection takes over, or is dropped. Readers see a
read model through views, so these have to move to the tables of the new version.
"""

from typing import Final, NamedTuple

from quorumlog._base.runtime.sql_drivers import sqlstate
from quorumlog.projections.databases import Database

# SQLSTATEs: the view would get other columns; other objects depend on the object.
_OTHER_COLUMNS: Final = "42P16"
_HAS_DEPENDENTS: Final = "2BP01"

_OID: Final = "CAST(CAST(? AS text) AS regclass)"
"""SQL for the id of the table or view whose name is the parameter."""
_ROLE: Final = "CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END"
"""SQL for the name of the role in a row of ``aclexplode``."""
_COLUMNS: Final = f"pg_attribute WHERE attrelid = {_OID} AND attnum > 0 AND NOT attisdropped"
"""SQL after ``FROM`` for the columns of the table or view whose name is the parameter."""


class _View(NamedTuple):
    """A view or a materialized view, as PostgreSQL's catalog describes it.

    Attributes:
        name: with its schema.
        spare_name: the name that it has while it is being replaced.
        kind: ``VIEW`` or ``MATERIALIZED VIEW``.
        options: a clause ``WITH``, or empty.
        is_populated: False for a materialized view that has no data yet.
    """

    name: str
    spare_name: str
    schema: str
    kind: str
    owner: str
    options: str
    is_populated: bool


class _Grant(NamedTuple):
    """A privilege of a role. ``column`` is None if it is for the whole table or view."""

    role: str
    privilege: str
    is_grantable: bool
    column: str | None


def show(database: Database, name: str, table: str) -> None:
    """Let the view ``name`` of the present schema show ``table``."""
    query = f"SELECT * FROM {table}"
    view = _own_view(database, name)
    if view is None:
        database.execute(f"CREATE VIEW {name} AS {query}")
        return
    # A view reads with the privileges of its owner, who may not be the user of this runner.
    database.execute(f"GRANT SELECT ON {table} TO {view.owner}")
    _replace(database, view, query)


def drop(database: Database, name: str) -> None:
    if (view := _own_view(database, name)) is not None:
        database.execute(f"DROP VIEW {view.name}")


def clear(database: Database, name: str) -> None:
    """Drop the view. If it has privileges or dependent views, keep it without rows instead.

    The caller uses this instead of :func:`drop` if the projection is going to be rebuilt."""
    view = _own_view(database, name)
    if view is None:
        return
    is_shared = any(grant.role != view.owner for grant in _grants(database, view.name))
    if is_shared or not _try(database, f"DROP VIEW {view.name}", _HAS_DEPENDENTS):
        # A query with the same columns and no rows, such as `SELECT CAST(NULL AS integer) AS id
        # WHERE false`. It reads no table, so the view no longer keeps one from being dropped.
        columns = database.execute(
            "SELECT 'CAST(NULL AS ' || format_type(atttypid, atttypmod) || ') AS ' || "
            f"quote_ident(attname) FROM {_COLUMNS} ORDER BY attnum",
            view.name,
        )
        _replace(database, view, f"SELECT {', '.join(column for (column,) in columns)} WHERE false")


def drop_tables_if_unused(database: Database, tables: str) -> bool:
    """False: another object depends on one of ``tables``. Then all of them remain."""
    return _try(database, f"DROP TABLE IF EXISTS {tables}", _HAS_DEPENDENTS)


def copy_grants(database: Database, source: str, target: str) -> None:
    """Grant on ``target`` what is granted on ``source``, and on the columns that both have."""
    columns = _column_names(database, target)
    for role, privilege, is_grantable, column in _grants(database, source):
        if column is None or column in columns:
            what = privilege if column is None else f"{privilege} ({column})"
            option = " WITH GRANT OPTION" if is_grantable else ""
            database.execute(f"GRANT {what} ON {target} TO {role}{option}")


def _replace(database: Database, view: _View, query: str) -> None:
    """Give ``view`` the new ``query``, and keep its properties and the views that read it."""
    definition = f"{view.kind} {view.name} {view.options} AS {query}"
    if view.kind == "VIEW" and _try(database, f"CREATE OR REPLACE {definition}", _OTHER_COLUMNS):
        return
    # Read these definitions before the renaming. Afterwards they would have the spare name.
    dependents = _dependents(database, view)
    # The statements that create its indexes, triggers and rules. Rule type 1 is its own query.
    additions = database.execute(
        f"SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = {_OID} UNION ALL "
        f"SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgrelid = {_OID} UNION ALL "
        f"SELECT pg_get_ruledef(oid) FROM pg_rewrite WHERE ev_class = {_OID} AND ev_type <> '1'",
        *[view.name] * 3,
    )
    earlier = f"{view.schema}.{view.spare_name}"
    database.execute(f"ALTER {view.kind} {view.name} RENAME TO {view.spare_name}")
    database.execute(f"CREATE {definition}{'' if view.is_populated else ' WITH NO DATA'}")
    # Default privileges may grant more than the earlier view did.
    for role in {grant.role for grant in _grants(database, view.name)}:
        database.execute(f"REVOKE ALL ON {view.name} FROM {role}")
    database.execute(f"ALTER {view.kind} {view.name} OWNER TO {view.owner}")
    copy_grants(database, earlier, view.name)
    _copy_comments(database, earlier, view)
    for name, dependent_query in dependents:
        _replace(database, _views(database, f"oid = {_OID}", name)[0], dependent_query)
    database.execute(f"DROP {view.kind} {earlier}")
    # Only now, because the indexes of the earlier view had the same names.
    for (statement,) in additions:
        database.execute(statement)


def _own_view(database: Database, name: str) -> _View | None:
    """The view ``name`` in the present schema, or None.

    A later schema of the ``search_path`` may have a view of the same name, which must not count.
    """
    condition = "relkind = 'v' AND oid = to_regclass(quote_ident(current_schema()) || '.' || ?)"
    return next(iter(_views(database, condition, name)), None)


def _views(database: Database, condition: str, value: str) -> list[_View]:
    """The views in ``pg_class`` that meet ``condition``, whose one parameter is ``value``."""
    schema = "CAST(CAST(relnamespace AS regnamespace) AS text)"
    rows = database.execute(
        f"SELECT {schema} || '.' || quote_ident(relname), 'quorumlog_replaced_' || oid, {schema}, "
        "CASE relkind WHEN 'm' THEN 'MATERIALIZED VIEW' ELSE 'VIEW' END, "
        "quote_ident(pg_get_userbyid(relowner)), "
        "coalesce('WITH (' || array_to_string(reloptions, ', ') || ')', ''), relispopulated "
        f"FROM pg_class WHERE {condition}",
        value,
    )
    return [_View(*row) for row in rows]


def _dependents(database: Database, view: _View) -> list[tuple[str, str]]:
    """The names and queries of the views that read ``view`` directly."""
    # The query of a view is a rule of type 1 in `pg_rewrite`, and `pg_depend` lists what each rule
    # uses. That can include the rule's own view, which is left out.
    rows = database.execute(
        "SELECT DISTINCT CAST(CAST(ev_class AS regclass) AS text), pg_get_viewdef(ev_class) "
        "FROM pg_depend JOIN pg_rewrite ON pg_rewrite.oid = objid "
        "WHERE classid = CAST('pg_rewrite' AS regclass) AND ev_type = '1' AND ev_class <> refobjid "
        f"AND refclassid = CAST('pg_class' AS regclass) AND refobjid = {_OID} ORDER BY 1",
        view.name,
    )
    return [(name, query.removesuffix(";")) for name, query in rows]


def _grants(database: Database, name: str) -> list[_Grant]:
    """All privileges on the table or view ``name``, and on its columns."""
    # `aclexplode` makes a row of each privilege in an access list. A table whose list is NULL has
    # the default privileges of its owner, which `acldefault` returns.
    rows = database.execute(
        f"SELECT {_ROLE}, privilege_type, is_grantable, name FROM ("
        "SELECT coalesce(relacl, acldefault('r', relowner)) AS acl, NULL AS name "
        f"FROM pg_class WHERE oid = {_OID} UNION ALL "
        f"SELECT attacl, quote_ident(attname) FROM {_COLUMNS}) AS lists, aclexplode(acl)",
        *[name] * 2,
    )
    return [_Grant(*row) for row in rows]


def _copy_comments(database: Database, source: str, target: _View) -> None:
    columns = _column_names(database, target.name)
    for column, comment in database.execute(
        "SELECT quote_ident(attname), quote_literal(description) FROM pg_description "
        "LEFT JOIN pg_attribute ON attrelid = objoid AND attnum = objsubid "
        f"WHERE classoid = CAST('pg_class' AS regclass) AND objoid = {_OID}",
        source,
    ):
        if column is None:
            database.execute(f"COMMENT ON {target.kind} {target.name} IS {comment}")
        elif column in columns:
            database.execute(f"COMMENT ON COLUMN {target.name}.{column} IS {comment}")


def _column_names(database: Database, name: str) -> set[str]:
    rows = database.execute(f"SELECT quote_ident(attname) FROM {_COLUMNS}", name)
    return {column for (column,) in rows}


def _try(database: Database, statement: str, refusal: str) -> bool:
    """False: ``statement`` failed with the SQLSTATE ``refusal``. The transaction continues."""
    # Without a savepoint, PostgreSQL refuses all statements of a transaction after an error.
    database.execute("SAVEPOINT quorumlog")
    try:
        database.execute(statement)
    except Exception as error:
        if sqlstate(error) != refusal:
            raise
        database.execute("ROLLBACK TO SAVEPOINT quorumlog")
        return False
    database.execute("RELEASE SAVEPOINT quorumlog")
    return True
