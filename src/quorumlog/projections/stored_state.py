"""What a projection stores beside its read model, in the same transactions.

``quorumlog_projections`` has a row for each version, ``quorumlog_failed_events`` one for each event
that was set aside.

Each version of the projection has its own tables, such as ``orders_v2``, and its own position.
Readers use views, such as ``orders``, which show the *live* version. A new version is built beside
it, and takes over the views when it has caught up.
"""

import json
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Final, Literal, NamedTuple, cast

from quorumlog._base.runtime.logger import get_logger, text_of
from quorumlog.errors import ProjectionReplaced
from quorumlog.eventstore.models import Event
from quorumlog.projections import views
from quorumlog.projections.databases import Database, Guard, has_table, transaction
from quorumlog.projections.projection import Projection

_log = get_logger(__name__)

Status = Literal["creating", "building", "live", "replaced"]
"""``creating``: the tables may be incomplete. Only databases that commit after each CREATE TABLE
show this. ``building``: readers see an earlier version. ``live``: readers see this version.
``replaced``: a later version has taken over."""

_MAX_ERROR_CHARACTERS: Final = 2000

_CREATE: Final = (
    "CREATE TABLE IF NOT EXISTS quorumlog_projections ("
    "name VARCHAR(100) NOT NULL, version INTEGER NOT NULL, status VARCHAR(10) NOT NULL, "
    "position BIGINT NOT NULL, event_id VARCHAR(36), tables TEXT NOT NULL, "
    "PRIMARY KEY (name, version))",
    "CREATE TABLE IF NOT EXISTS quorumlog_failed_events ("
    "name VARCHAR(100) NOT NULL, version INTEGER NOT NULL, position BIGINT NOT NULL, "
    "stream TEXT NOT NULL, type TEXT NOT NULL, error TEXT NOT NULL, attempts INTEGER NOT NULL, "
    "PRIMARY KEY (name, version, position))",
)


class StoredVersion(NamedTuple):
    """The stored state of one version of a projection.

    Attributes:
        position: all events before it were applied or set aside.
        event_id: the id of the event before ``position``. None: there is none.
        tables: the names of its tables: that for readers, and that of the stored table.
    """

    version: int
    status: Status
    position: int
    event_id: str | None
    tables: Sequence[tuple[str, str]]


class FailedEvent(NamedTuple):
    """An event that was set aside because its handler failed.

    Attributes:
        error: the type and text of the last exception. Only its type if the event has a subject.
        attempts: how often the handler was called.
    """

    position: int
    stream: str
    type: str
    error: str
    attempts: int


def create_tables(database: Database, guard: Guard = nullcontext) -> None:
    """Create the tables of this module if necessary, in a transaction of their own."""

    def exist() -> bool:
        with guard():
            return has_table(database, "quorumlog_failed_events")

    # The user of the database may be allowed to write to the tables, but not to create any.
    if exist():
        return
    try:
        with guard(), transaction(database):
            for statement in _CREATE:
                database.execute(statement)
    except Exception:
        # In PostgreSQL, this fails if another process creates them at the same time.
        if not exist():
            raise


class StoredState:
    """The rows of one projection. Each method is part of the present transaction."""

    def __init__(self, database: Database, name: str) -> None:
        self._database = database
        self._name = name

    def versions(self, *, lock: bool = False) -> list[StoredVersion]:
        """All versions, oldest first. With ``lock``, no other transaction can lock them until the
        end of this one."""
        return self._select("", lock=lock)

    def version(self, version: int, *, lock: bool = False) -> StoredVersion | None:
        found = self._select(" AND version = ?", version, lock=lock)
        return found[0] if found else None

    def _select(self, condition: str, *values: int, lock: bool) -> list[StoredVersion]:
        # SQLite has one lock for all, which a transaction has from the beginning.
        suffix = " FOR UPDATE" if lock and self._database.dialect != "sqlite" else ""
        rows = self._database.execute(
            "SELECT version, status, position, event_id, tables FROM quorumlog_projections "
            f"WHERE name = ?{condition} ORDER BY version{suffix}",
            self._name,
            *values,
        )
        return [
            StoredVersion(version, status, position, event_id, json.loads(tables))
            for version, status, position, event_id, tables in rows
        ]

    def advance(
        self, version: int, position: int, event_id: str, condition: tuple[str, Sequence[object]]
    ) -> bool:
        """Store that all events before ``position`` were applied or set aside. ``event_id`` is that
        of the last one. False: ``condition``, which is SQL with its values, is not true."""
        sql, values = condition
        count = self._database.change(
            "UPDATE quorumlog_projections SET position = ?, event_id = ? "
            f"WHERE name = ? AND version = ? AND {sql}",
            *(position, event_id, self._name, version, *values),
        )
        return count > 0

    # -- versions ------------------------------------------------------------------------------

    def open_version(self, projection: Projection) -> StoredVersion:
        """The row of ``projection``. Create it, and its tables, if it does not exist.

        Raises:
            ProjectionReplaced: a later version has taken over.
            Exception: any error of the functions that create the tables.
        """
        versions = self.versions(lock=True)
        live = next((row.version for row in versions if row.status == "live"), None)
        if live is not None and live > projection.version:
            raise ProjectionReplaced(self._name, projection.version, live)
        own = next((row for row in versions if row.version == projection.version), None)
        if own is not None and own.status != "creating":
            return own
        if own is None:
            tables = [(table.name, table.stored) for table in projection.tables]
            self._database.execute(
                "INSERT INTO quorumlog_projections (name, version, status, position, tables) "
                "VALUES (?, ?, 'creating', 0, ?)",
                self._name,
                projection.version,
                json.dumps(tables),
            )
        else:
            # The process ended in between, and the database had committed a part.
            views.drop_tables(self._database, _stored_names(own))
        for table in projection.tables:
            if table.columns is not None:
                # The columns may end with a comment.
                self._database.execute(f"CREATE TABLE {table.stored} ({table.columns}\n)")
        projection.create(self._database.handle)
        if live is None:
            self._show(projection)
        self._set_status(projection.version, "building" if live is not None else "live")
        return cast("StoredVersion", self.version(projection.version))

    def take_over(self, projection: Projection, *, keep_tables: bool, always: bool) -> int | None:
        """Let readers see this version instead of the earlier one.

        Args:
            keep_tables: whether to keep the tables of earlier versions.
            always: whether to do it although the earlier version has applied more events.

        Returns:
            None, or the position of the earlier version if that has applied more events. Then this
            changes nothing.
        """
        versions = self.versions(lock=True)
        own = next(row for row in versions if row.version == projection.version)
        earlier = [row for row in versions if row.version < projection.version]
        live = [row for row in earlier if row.status == "live"]
        position = max((row.position for row in live), default=0)
        if position > own.position and not always:
            return position
        self._show(projection)
        # Only MySQL has names that differ in nothing but their case.
        fold = str if self._database.dialect == "mysql" else str.lower
        shown = {fold(table.name) for table in projection.tables}
        # The views of tables that this version no longer has would show outdated rows.
        for row in live:
            for name, _ in row.tables:
                if fold(name) not in shown:
                    views.hide(self._database, name)
        for row in earlier:
            self._set_status(row.version, "replaced")
        self._set_status(projection.version, "live")
        if not keep_tables:
            for row in earlier:
                if not views.drop_tables_if_unused(self._database, _stored_names(row)):
                    _log.warning(
                        "projection_tables_kept", projection=self._name, version=row.version
                    )
        return None

    def drop_version(self, version: StoredVersion) -> None:
        """Delete all that is stored for a version."""
        if version.status == "live":
            for name, _ in version.tables:
                views.hide(self._database, name, until_rebuilt=True)
        views.drop_tables(self._database, _stored_names(version))
        for table in ("quorumlog_failed_events", "quorumlog_projections"):
            self._database.execute(
                f"DELETE FROM {table} WHERE name = ? AND version = ?", self._name, version.version
            )

    def _show(self, projection: Projection) -> None:
        for table in projection.tables:
            views.show(self._database, table.name, table.stored)

    def _set_status(self, version: int, status: Status) -> None:
        self._database.execute(
            "UPDATE quorumlog_projections SET status = ? WHERE name = ? AND version = ?",
            status,
            self._name,
            version,
        )

    # -- events that were set aside ------------------------------------------------------------

    def set_aside(self, version: int, event: Event, error: BaseException, attempts: int) -> None:
        self._database.execute(
            "INSERT INTO quorumlog_failed_events "
            "(name, version, position, stream, type, error, attempts) VALUES (?, ?, ?, ?, ?, ?, ?)",
            self._name,
            version,
            event.position,
            _storable(event.stream),
            _storable(event.type),
            _description(error, event),
            attempts,
        )

    def failed_events(self, version: int) -> list[FailedEvent]:
        rows = self._database.execute(
            "SELECT position, stream, type, error, attempts FROM quorumlog_failed_events "
            "WHERE name = ? AND version = ? ORDER BY position",
            self._name,
            version,
        )
        return [FailedEvent(*row) for row in rows]

    def failed_again(self, version: int, event: Event, error: BaseException) -> None:
        self._database.execute(
            "UPDATE quorumlog_failed_events SET error = ?, attempts = attempts + 1 "
            "WHERE name = ? AND version = ? AND position = ?",
            _description(error, event),
            self._name,
            version,
            event.position,
        )

    def delete_failed(self, version: int, position: int) -> bool:
        """Return whether the event was one of the failed ones."""
        where = "WHERE name = ? AND version = ? AND position = ?"
        key = self._name, version, position
        found = self._database.execute(f"SELECT 1 FROM quorumlog_failed_events {where}", *key)
        self._database.execute(f"DELETE FROM quorumlog_failed_events {where}", *key)
        return bool(found)


def _stored_names(version: StoredVersion) -> list[str]:
    return [stored for _, stored in version.tables]


def failure_text(error: BaseException, event: Event) -> str:
    """Describe a handler's error, without a message that would outlast the event's erasure."""
    name = type(error).__name__
    return f"{name}: {text_of(error)}" if event.subject is None else name


def _description(error: BaseException, event: Event) -> str:
    return _storable(failure_text(error, event))[:_MAX_ERROR_CHARACTERS]


def _storable(text: str) -> str:
    """``text`` without the characters that PostgreSQL cannot store."""
    return text.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode()
