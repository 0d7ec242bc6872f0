"""A new version keeps what the users of PostgreSQL have added to its views."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from projections.server_models import empty
from quorumlog import ConfigError
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.projections import Projection, ProjectionRunner, ReadModel
from support.database_servers import DatabaseServer, postgresql, server_directory

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FIRST = "n INTEGER, note TEXT"
CHANGES = {
    "same columns": FIRST,
    "one more": f"{FIRST}, more TEXT",
    "other order": "note TEXT, n INTEGER",
    "other type": "n BIGINT, note TEXT",
}


@pytest.fixture(scope="module")
def started() -> Iterator[DatabaseServer]:
    with server_directory() as directory, postgresql(directory) as server:
        server.execute("CREATE ROLE web LOGIN", 'CREATE ROLE "the 100% analyst?" LOGIN')
        yield server


@pytest.fixture
def server(started: DatabaseServer, store: EventStore) -> DatabaseServer:
    store.append("order", NewEvent({}, "placed"))
    empty(started).execute("GRANT ALL ON SCHEMA public TO PUBLIC")
    return started


def sales(version: int, columns: str = FIRST) -> Projection:
    """Its only row has the number of the version."""
    projection = Projection("sales", version=version)
    table = projection.table("sales", columns)
    projection.on("placed")(lambda _, db: db.execute(f"INSERT INTO {table} (n) VALUES ({version})"))
    return projection


def properties(server: DatabaseServer) -> list[Any]:
    """Those of all views."""
    return server.execute(
        "SELECT relname, relowner, reloptions, relispopulated, obj_description(c.oid), "
        "ARRAY(SELECT unnest(coalesce(relacl, acldefault('r', relowner)))::text ORDER BY 1), "
        "ARRAY(SELECT concat(attname, attacl, col_description(c.oid, attnum)) FROM pg_attribute "
        "  WHERE attrelid = c.oid AND attname IN ('n', 'note') ORDER BY attname), "
        "ARRAY(SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = c.oid), "
        "ARRAY(SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE tgrelid = c.oid), "
        "ARRAY(SELECT rulename FROM pg_rewrite WHERE ev_class = c.oid ORDER BY 1) "
        "FROM pg_class c WHERE relnamespace = 'public'::regnamespace AND relkind IN ('v', 'm') "
        "ORDER BY 1"
    )


def add_to_the_view(server: DatabaseServer) -> None:
    server.execute(
        "GRANT SELECT ON sales TO web WITH GRANT OPTION",
        'GRANT SELECT (n) ON sales TO "the 100% analyst?"',
        "ALTER VIEW sales SET (security_barrier = true)",
        "COMMENT ON VIEW sales IS 'It''s 100% of :n?'",
        "COMMENT ON COLUMN sales.n IS 'The number'",
        "CREATE FUNCTION ignore() RETURNS trigger AS 'BEGIN RETURN NULL; END' LANGUAGE plpgsql",
        "CREATE TRIGGER ignore INSTEAD OF INSERT ON sales FOR EACH ROW EXECUTE FUNCTION ignore()",
        "CREATE RULE keep AS ON DELETE TO sales DO INSTEAD NOTHING",
        """CREATE VIEW "Total?" AS SELECT sum(n) AS n FROM sales WHERE '%:a' LIKE '%'""",
        'GRANT SELECT ON "Total?" TO PUBLIC',
        'ALTER VIEW "Total?" OWNER TO web',
        'CREATE VIEW both_of_them AS SELECT sales.n, t.n AS total FROM sales, "Total?" t',
        'CREATE MATERIALIZED VIEW stored AS SELECT n FROM "Total?"',
        "CREATE UNIQUE INDEX ON stored (n)",
        "CREATE MATERIALIZED VIEW unfilled AS SELECT n FROM sales WITH NO DATA",
        # A view that is created again must not get this.
        'ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO "the 100% analyst?"',
    )


@pytest.mark.parametrize("columns", CHANGES.values(), ids=CHANGES)
def test_privileges_and_dependent_views_remain(
    store: EventStore, server: DatabaseServer, columns: str
) -> None:
    ProjectionRunner(sales(1), store, server.connect).catch_up()
    add_to_the_view(server)
    before = properties(server)
    ProjectionRunner(sales(2, columns), store, server.connect).catch_up()
    assert properties(server) == before
    with server.connect(user="web") as web:
        assert web.execute("SELECT n FROM sales").fetchall() == [(2,)]
    assert server.execute("SELECT * FROM both_of_them") == [(2, 2)]
    assert server.execute("REFRESH MATERIALIZED VIEW stored", "SELECT * FROM stored") == [(2,)]
    assert server.execute("SELECT to_regclass('sales_v1')") == [(None,)]


def test_they_also_remain_when_a_version_is_dropped_and_built_again(
    store: EventStore, server: DatabaseServer
) -> None:
    ProjectionRunner(sales(1), store, server.connect).catch_up()
    add_to_the_view(server)
    before = properties(server)
    with ReadModel(sales(1), server.connect) as model:
        model.drop_version(1)
    assert server.execute("SELECT * FROM sales") == []
    ProjectionRunner(sales(1), store, server.connect).catch_up()
    assert properties(server) == before
    assert server.execute("SELECT * FROM both_of_them") == [(1, 1)]


def test_a_view_that_needs_a_removed_column_is_named_and_nothing_changes(
    store: EventStore, server: DatabaseServer
) -> None:
    ProjectionRunner(sales(1), store, server.connect).catch_up()
    server.execute("CREATE VIEW notes AS SELECT note FROM sales")
    with pytest.raises(ConfigError, match=r"(?s)cannot replace the views.*public\.notes"):
        ProjectionRunner(sales(2, "n INTEGER"), store, server.connect).catch_up()
    assert server.execute("SELECT n FROM sales") == [(1,)]
    server.execute("DROP VIEW notes")
    ProjectionRunner(sales(2, "n INTEGER"), store, server.connect).catch_up()
    assert server.execute("SELECT * FROM sales") == [(2,)]


@pytest.mark.parametrize("columns", [FIRST, "n BIGINT"])
def test_a_view_still_works_after_another_user_has_built_the_new_version(
    store: EventStore, server: DatabaseServer, columns: str
) -> None:
    ProjectionRunner(sales(1), store, partial(server.connect, user="web")).catch_up()
    ProjectionRunner(sales(2, columns), store, server.connect).catch_up()
    with server.connect(user="web") as web:
        assert web.execute("SELECT n FROM sales").fetchall() == [(2,)]


def test_each_schema_of_a_search_path_has_its_own_views_and_locks(
    store: EventStore, server: DatabaseServer
) -> None:
    server.execute("CREATE SCHEMA tenant")
    ProjectionRunner(
        sales(1), store, partial(server.connect, options="-csearch_path=tenant")
    ).catch_up()
    # As release 0.2 has left it.
    server.execute("DROP TABLE tenant.quorumlog_projection_locks", "DROP VIEW tenant.sales")
    both = partial(server.connect, options="-csearch_path=tenant,public")
    with ProjectionRunner(sales(1), store, server.connect) as runner:
        runner.wait_for(0)
        for version in (1, 2):
            ProjectionRunner(sales(version), store, both, wait_for_lock=False).catch_up()
    assert server.execute("SELECT a.n, b.n FROM public.sales a, tenant.sales b") == [(1, 2)]


def test_a_user_without_special_privileges_can_change_the_columns(
    store: EventStore, server: DatabaseServer
) -> None:
    connect = partial(server.connect, user="web")
    ProjectionRunner(sales(1), store, connect).catch_up()
    server.execute("SET ROLE web", "CREATE MATERIALIZED VIEW own AS SELECT n FROM sales")
    server.execute("CREATE VIEW of_another_user AS SELECT n FROM sales")
    with pytest.raises(ConfigError, match="must be owner of view of_another_user"):
        ProjectionRunner(sales(2, "n BIGINT"), store, connect).catch_up()
    server.execute("DROP VIEW of_another_user")
    ProjectionRunner(sales(2, "n BIGINT"), store, connect).catch_up()
    assert server.execute("SELECT * FROM own") == [(2,)]
