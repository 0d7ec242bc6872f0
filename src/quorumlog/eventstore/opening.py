"""``quorumlog.open_event_store`` and ``quorumlog.open_event_store_async``.

They put an embedded event store together: a log with a key index, the keys of subjects, and the
files for the snapshots of aggregates. A store in a topic comes from ``client.event_store``.
"""

from collections.abc import Callable, Generator
from dataclasses import replace
from functools import partial
from os import PathLike
from types import TracebackType
from typing import Unpack

from quorumlog._base.runtime.system import PathArgument, real_path, refuse_address
from quorumlog._base.runtime.threads import to_thread
from quorumlog.embedded.aio_opening import Opening, open_async
from quorumlog.embedded.directory import is_backup
from quorumlog.embedded.opening import Settings
from quorumlog.embedded.opening import open as open_log
from quorumlog.embedded.options import key_ring
from quorumlog.eventstore.aggregates.files import AsyncSnapshotFiles, SnapshotFiles
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.store import EventStore
from quorumlog.eventstore.subject_keys import SubjectKeys, key_file_path
from quorumlog.eventstore.subjects import opened_keys
from quorumlog.log.segments.paths import AGGREGATES_NAME


def open_event_store(
    path: PathArgument | None,
    *,
    types: EventTypes | None = None,
    subject_keys: SubjectKeys | PathArgument | None = None,
    **settings: Unpack[Settings],
) -> EventStore:
    """Open the event store in directory ``path``. Create it if it does not exist.

    Choose it for a store that only this process uses, without a client. Most programs should prefer
    ``event_store`` of a client from ``connect``, which also has queues and consumer groups, and
    moves to a cluster with a change of the address.

    Args:
        path: a directory that contains only this store. None: keep the events in memory, for tests.
        types: the classes of the events. None: events have plain data, such as dicts.
        subject_keys: the keys of subjects, see :meth:`EventStore.forget`: the path of a SQLite
            file, which must not be in ``path``, or another store for keys. None: events cannot
            have a subject.
        settings: those of :func:`quorumlog.open`, except ``key_index`` and ``codec``.
            ``compaction`` frees the space of truncated and deleted streams, and keeps all other
            events. That function also describes the errors.
    """
    log = open_log(path, **_of_log(settings))
    try:
        snapshots = _snapshot_files(path, settings)
        store = EventStore(log, types, opened_keys(subject_keys, path))
        store._snapshots = snapshots
        return store
    except BaseException:
        log.close()
        raise


def open_event_store_async(
    path: PathArgument | None,
    *,
    types: EventTypes | None = None,
    subject_keys: SubjectKeys | PathArgument | None = None,
    **settings: Unpack[Settings],
) -> "OpeningStore":
    """Open the event store in directory ``path``, for asyncio. The arguments are those of
    ``open_event_store``.

    Choose it for a store that only this process uses. Most programs should prefer ``event_store``
    of a client from ``connect_async``, which also works with several processes and on a cluster.

    With ``async with quorumlog.open_event_store_async(path) as store`` the store is closed at the
    end of the block. With ``store = await quorumlog.open_event_store_async(path)`` the program has
    to close it.
    """
    if path is not None:
        refuse_address("path", path)
    # Resolved now, because the working directory may change before the store is opened.
    directory = None if path is None else real_path("path", path)
    if isinstance(subject_keys, str | PathLike):
        subject_keys = key_file_path(subject_keys)
    log = open_async(directory, **_of_log(settings))
    return OpeningStore(
        log,
        types,
        partial(opened_keys, subject_keys, directory),
        partial(_snapshot_files, directory, settings),
    )


class OpeningStore:
    """An event store that is not open yet: use ``await`` or ``async with``."""

    def __init__(
        self,
        log: Opening,
        types: EventTypes | None,
        open_keys: Callable[[], SubjectKeys | None],
        open_snapshots: Callable[[], SnapshotFiles | None],
    ) -> None:
        """Both functions block."""
        self._log = log
        self._types = types
        self._open_keys = open_keys
        self._open_snapshots = open_snapshots
        self._store: AsyncEventStore | None = None

    def __await__(self) -> Generator[object, None, AsyncEventStore]:
        return self._open().__await__()

    async def _open(self) -> AsyncEventStore:
        log = await self._log
        try:
            files = await to_thread(self._open_snapshots)
            store = AsyncEventStore(log, self._types, await to_thread(self._open_keys))
            store._snapshots = None if files is None else AsyncSnapshotFiles(files)
            return store
        except BaseException:
            await log.close()
            raise

    async def __aenter__(self) -> AsyncEventStore:
        self._store = await self._open()
        return self._store

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._store is not None:
            await self._store.close()


def _snapshot_files(path: PathArgument | None, settings: Settings) -> SnapshotFiles | None:
    """Return the place for snapshots, encrypted if the log is. A store in memory has none, and
    neither has a backup, which must not change."""
    if path is None or is_backup(real_path("path", path)):
        return None
    ring = key_ring(settings.get("keys"))
    secret = None if ring is None else ring.key(ring.active)
    return SnapshotFiles(f"{real_path('path', path)}/{AGGREGATES_NAME}", secret or b"")


def _of_log(settings: Settings) -> Settings:
    """Return the settings of the store's log. Compaction must keep the older events of a stream."""
    if "codec" in settings:
        raise TypeError("an event store has no argument 'codec': pass `types`")
    settings = {**settings, "key_index": True}
    compaction = settings.get("compaction")
    if compaction is not None:
        settings["compaction"] = replace(compaction, keeps_history=True)
    return settings
