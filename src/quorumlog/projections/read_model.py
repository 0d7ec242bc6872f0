"""Administration of a read model: its versions, and the events that were set aside."""

import sys
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

from quorumlog._base.scalars import argument
from quorumlog.errors import NotFound
from quorumlog.eventstore.models import Event
from quorumlog.projections.database_source import database_source
from quorumlog.projections.databases import refuse_uncommitted_work, transaction
from quorumlog.projections.failures import failure_code
from quorumlog.projections.projection import Projection
from quorumlog.projections.stored_state import (
    FailedEvent,
    StoredState,
    StoredVersion,
    create_tables,
)


class ReadModel:
    """The stored state of a projection. Runners can work on it at the same time.

    One thread at a time may use an object. All methods block. They raise ConfigError if the
    program has uncommitted changes on the same connection. With MySQL, they warn and commit them.
    """

    def __init__(self, projection: Projection, database: Any) -> None:
        """``database`` is as for :class:`ProjectionRunner`, but a connection or session must not be
        that of a runner."""
        self._projection = projection
        self._database = database_source(database).open()
        try:
            refuse_uncommitted_work(self._database)
            create_tables(self._database)
        except BaseException:
            self._database.close()
            raise
        self._state = StoredState(self._database, projection.name)

    def versions(self) -> list[StoredVersion]:
        """All stored versions of the projection, oldest first."""
        with self._transaction():
            return self._state.versions()

    def drop_version(self, version: int) -> None:
        """Delete the tables, the position and the failed events of ``version``.

        If readers see this version, its runner builds it again from the first event. Until then,
        the tables are missing or incomplete.

        Raises:
            NotFound: it is not stored.
        """
        with self._transaction():
            found = self._state.version(argument(version), lock=True)
            if found is None:
                raise NotFound(f"the database has no version {version} of {self._projection.name}")
            self._state.drop_version(found)

    def failed_events(self) -> list[FailedEvent]:
        """The events that this version has set aside, oldest first."""
        with self._transaction():
            return self._state.failed_events(self._projection.version)

    def retry(self, event: Event) -> None:
        """Call the handler of an event that was set aside, and delete it from the failed events.

        Later events are already applied.

        Raises:
            NotFound: the event is not one of the failed events.
            Exception: that of the handler or of the database. Then the event remains one of the
                failed events. A failure of the database does not count as an attempt.
        """
        version, database, outer = self._projection.version, self._database, sys.exception()
        attempt = self._transaction()  # a refusal is no failure of the handler
        try:
            with attempt:
                # Until the end of this transaction, the runner applies no events.
                self._state.version(version, lock=True)
                self._delete(event.position)
                # An earlier attempt may have changed the data of `event`.
                self._projection.apply(event._unread(), database.handle)
        except NotFound:
            raise
        except Exception as error:
            if failure_code(error, outer) is None:
                with self._transaction():
                    self._state.failed_again(version, event, error)
            raise

    def delete_failed(self, position: int) -> None:
        """Delete an event from the failed events. It will not be applied.

        Raises:
            NotFound: it is not one of them.
        """
        with self._transaction():
            self._delete(argument(position))

    def close(self) -> None:
        self._database.close()

    def __enter__(self) -> "ReadModel":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _transaction(self) -> AbstractContextManager[None]:
        """The program may have used its connection since the last call."""
        refuse_uncommitted_work(self._database)
        return transaction(self._database)

    def _delete(self, position: int) -> None:
        if not self._state.delete_failed(self._projection.version, position):
            raise NotFound(f"the event at position {position} is not one of the failed events")
