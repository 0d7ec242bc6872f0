"""What an event store needs of the log that holds its events.

An embedded log with a key index has these methods. A topic of a cluster can have them through a
client. Streams are keys, positions are offsets, and versions are those of the keys.

``EmbeddedLog`` and ``AsyncLog`` implement the two log protocols, and so do ``TopicLog`` and
``AsyncTopicLog`` in the client. The methods with a leading underscore belong to the protocols: they
are only hidden from the users of these classes. A *version* is the number of a record among those
of its key. A ``Selector`` names records by a key, a prefix of keys, or a header.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from typing import Protocol

from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryCondition, QueryPage, QueryRead, SearchCondition
from quorumlog.log.key_index.selectors import AnySelector
from quorumlog.types import (
    ExpectedVersions,
    Offset,
    Receipt,
    RecordData,
    Start,
    VersionedRecord,
)


class RecordReader(Protocol):
    """A reader that returns the records of a log in order, and then waits for new ones.

    Attributes:
        offset: all records before it were read, or are not to be read.
        end_offset: the end of the log when the reader was opened.
        losses: the offsets that recoveries and repairs have given up (``lost_history.py``).
    """

    @property
    def offset(self) -> int: ...
    @property
    def end_offset(self) -> int: ...
    @property
    def losses(self) -> Sequence[range]: ...

    def wait_only_for(self, selectors: Collection[AnySelector]) -> None:
        """Let ``read`` with ``wait`` skip the records that none of ``selectors`` selects, without
        being woken for them. Empty: skip none."""
        ...

    def filter_by(self, wanted: ReadFilter) -> None:
        """Read only the matching records, and end at ``end_offset``."""
        ...

    def _search_for(self, conditions: Sequence[SearchCondition], end: int) -> None:
        """Let ``read`` omit records before the offset ``end`` that fail any of ``conditions``
        (``log/key_index/search.py``). It may still return them."""
        ...

    def _end_at(self, offset: int) -> None:
        """Lower ``end_offset`` to ``offset``, and search no records beyond it. The last result of
        ``read`` may still have some. Call this before ``filter_by``."""
        ...

    def read(self, *, wait: bool, timeout_s: float | None = None) -> Sequence[VersionedRecord]:
        """The next records. Empty at the end of the log.

        With ``wait``, wait there for new records. Then empty means that the reader was stopped, or
        that the log was closed.

        Raises:
            TimedOut: there were no such records for ``timeout_s``. The next call continues.
            HistoryLost: records that the reader has passed are lost.
        """
        ...

    def _rewind(self, offset: int) -> None:
        """Let the next ``read`` begin at ``offset``, if the reader has passed it. An exception of a
        signal handler may have kept the last records from the caller."""
        ...

    def stop(self) -> None:
        """Let the present and all further calls of ``read`` return nothing. Any thread and any
        signal handler may call this."""
        ...


OpenReader = Callable[[Start], RecordReader]
"""As :meth:`EventLog._open_reader`."""
PermissionCheck = Callable[[], None]
"""Raises PermissionDenied. Only a log in a cluster has permissions."""
CopyFinder = Callable[[bytes], list[str]]
"""Returns a warning for each place that still has deleted events of this stream."""


class EventLog(Protocol):
    """A log for threads. All methods block. :class:`quorumlog.EmbeddedLog` describes them."""

    def _append_events(
        self,
        records: Sequence[RecordData],
        conditions: ExpectedVersions,
        unless: QueryCondition | None = None,
    ) -> Receipt:
        """As ``append_keyed``, with ``conditions`` that are valid already. Also raises
        QueryConflict."""
        ...

    def _read_page(self, read: KeyRead) -> RecordPage:
        """Return some records of one key. ``KeyReads`` derives all reads of a stream from this."""
        ...

    def _read_query(self, read: QueryRead) -> QueryPage:
        """Return some records that match a query."""
        ...

    def _read_id(self, record_id: bytes) -> RecordPage:
        """Return the record with this id, unless there is none or it is deleted."""
        ...

    def list_keys(self, prefix: bytes = b"") -> Iterator[bytes]: ...

    def truncate_key(self, key: bytes, before_version: int) -> None: ...

    def _scavenge(self) -> None: ...

    def offset_for_time(self, timestamp_ms: int) -> Offset: ...

    def _open_reader(self, start: Start) -> RecordReader:
        """Raises HistoryLost."""
        ...

    def close(self) -> None: ...


class AsyncRecordReader(Protocol):
    """As :class:`RecordReader`, for one task. A cancelled ``read`` has read nothing."""

    @property
    def offset(self) -> int: ...
    @property
    def end_offset(self) -> int: ...
    @property
    def losses(self) -> Sequence[range]: ...

    def wait_only_for(self, selectors: Collection[AnySelector]) -> None: ...

    def filter_by(self, wanted: ReadFilter) -> None: ...

    def _search_for(self, conditions: Sequence[SearchCondition], end: int) -> None: ...

    def _end_at(self, offset: int) -> None: ...

    def release(self) -> None:
        """Give up what the reader keeps between two reads. It can still be used."""
        ...

    async def read(
        self, *, wait: bool, timeout_s: float | None = None
    ) -> Sequence[VersionedRecord]: ...


AsyncOpenReader = Callable[[Start], Awaitable[AsyncRecordReader]]
"""As :meth:`AsyncEventLog._open_reader`."""
AsyncCopyFinder = Callable[[bytes], Awaitable[list[str]]]
AsyncPermissionCheck = Callable[[], Awaitable[None]]


class AsyncEventLog(Protocol):
    """A log for asyncio. :class:`quorumlog.AsyncLog` describes the methods."""

    async def _append_events(
        self,
        records: Sequence[RecordData],
        conditions: ExpectedVersions,
        unless: QueryCondition | None = None,
    ) -> Receipt: ...

    async def _read_page(self, read: KeyRead) -> RecordPage: ...

    async def _read_query(self, read: QueryRead) -> QueryPage: ...

    async def _read_id(self, record_id: bytes) -> RecordPage: ...

    def list_keys(self, prefix: bytes = b"") -> AsyncIterator[bytes]: ...

    async def truncate_key(self, key: bytes, before_version: int) -> None: ...

    async def _scavenge(self) -> None: ...

    async def offset_for_time(self, timestamp_ms: int) -> Offset: ...

    async def _open_reader(self, start: Start) -> AsyncRecordReader: ...

    async def close(self) -> None: ...


class SnapshotStore(Protocol):
    """A place for the newest snapshot of each stream and name. It may lose them at any time,
    because a snapshot is only a state that an aggregate can compute from the events again."""

    def get(self, stream: bytes, name: str) -> bytes | None: ...

    def put(self, stream: bytes, name: str, data: bytes) -> None: ...

    def drop(self, stream: bytes) -> None: ...


class AsyncSnapshotStore(Protocol):
    """As :class:`SnapshotStore`, for asyncio."""

    async def get(self, stream: bytes, name: str) -> bytes | None: ...

    async def put(self, stream: bytes, name: str, data: bytes) -> None: ...

    async def drop(self, stream: bytes) -> None: ...
