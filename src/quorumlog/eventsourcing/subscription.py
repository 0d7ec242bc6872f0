"""Waits for new events without polling."""

from collections.abc import Callable, Sequence
from typing import Final, Generic, Protocol, TypeVar

from quorumlog._base.runtime.logger import get_logger
from quorumlog.embedded.background import Stop
from quorumlog.errors import Closed, OutcomeUnknown, Unavailable
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventstore.ports import EventLog
from quorumlog.log.key_index.queries import Items, QueryRead
from quorumlog.log.key_index.reading import decoded
from quorumlog.types import VersionedRecord

E = TypeVar("E")

_RETRY_S: Final = 1.0

_log = get_logger(__name__)


class Reader(Protocol):
    """What a follower needs of a ``RecordReader`` (``eventstore/ports.py``)."""

    @property
    def offset(self) -> int: ...

    def read(self, *, wait: bool) -> Sequence[VersionedRecord]: ...

    def _rewind(self, offset: int) -> None: ...

    def stop(self) -> None: ...


class Follower(Generic[E]):
    """Iterates over the events that a reader finds, until it is stopped or its log is closed.

    One thread at a time may iterate, and any thread may call ``stop``.
    """

    def __init__(self, reader: Reader, event_of: Callable[[VersionedRecord], E | None]) -> None:
        """``event_of`` returns None for records that are to be skipped."""
        self._reader = reader
        self._event_of = event_of
        self._records: list[VersionedRecord] = []
        """Those that were read and not returned, the next one last."""
        self._next_offset = reader.offset
        self._stopped = Stop()

    def stop(self) -> None:
        self._stopped.set()
        self._reader.stop()

    def __iter__(self) -> "Follower[E]":
        return self

    def __next__(self) -> E:
        while not self._stopped.is_set():
            if self._records:
                event = self._event_of(self._records[-1])
                del self._records[-1]  # only now, so that an exception does not skip the event
                if event is not None:
                    return event
                continue
            with LIBRARY_ERRORS:
                records = self._read()
            if not records:
                break
            self._records, self._next_offset = list(records)[::-1], self._reader.offset
        raise StopIteration

    def _read(self) -> Sequence[VersionedRecord]:
        """Wait for records, also through an outage. The library's runners iterate in a thread,
        which an error would end while their program runs on."""
        while not self._stopped.is_set():
            self._reader._rewind(self._next_offset)
            try:
                return self._reader.read(wait=True)
            except (Unavailable, OutcomeUnknown) as error:
                _log.warning("subscription_interrupted", error=str(error))
                self._stopped.wait(_RETRY_S)
        return ()


class QueryReader:
    """Reads the stored records that match a query, and then all records of another reader."""

    def __init__(self, log: EventLog, items: Items, start: int, following: Reader) -> None:
        """The query is read from the offset ``start`` up to that of ``following``."""
        self.offset = start
        self._log = log
        self._items = items
        self._following = following
        self._query_end = following.offset
        self._is_stopped = False

    def read(self, *, wait: bool) -> Sequence[VersionedRecord]:
        while self.offset < self._query_end and not self._is_stopped:
            try:
                records = self._read_page()
            except Closed:
                return ()
            if records:
                return records
        if self._is_stopped:
            return ()
        self._following._rewind(self.offset)
        records = self._following.read(wait=wait)
        self.offset = self._following.offset
        return records

    def _read_page(self) -> Sequence[VersionedRecord]:
        page = self._log._read_query(QueryRead(self._items, self.offset, self._query_end))
        # A query skips what retention has removed. A reader reports it.
        if page.start_offset > self.offset:
            self._following, self._query_end = self._log._open_reader(self.offset), self.offset
            return ()
        self.offset = page.next_offset if page.has_more else self._query_end
        return [decoded(*stored) for stored in page.records]

    def _rewind(self, offset: int) -> None:
        self.offset = min(self.offset, offset)

    def stop(self) -> None:
        self._is_stopped = True
        self._following.stop()
