"""Waits for new events without polling."""

from collections.abc import Callable
from typing import Generic, TypeVar

from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventstore.ports import RecordReader
from quorumlog.types import VersionedRecord

E = TypeVar("E")


class Follower(Generic[E]):
    """Iterates over the events that a reader finds, until it is stopped or its log is closed.

    One thread at a time may iterate, and any thread may call ``stop``.
    """

    def __init__(
        self, reader: RecordReader, event_of: Callable[[VersionedRecord], E | None]
    ) -> None:
        """``event_of`` returns None for records that are to be skipped."""
        self._reader = reader
        self._event_of = event_of
        self._records: list[VersionedRecord] = []
        """Those that were read and not returned, the next one last."""
        self._next_offset = reader.offset
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True
        self._reader.stop()

    def __iter__(self) -> "Follower[E]":
        return self

    def __next__(self) -> E:
        while not self._is_stopped:
            if self._records:
                event = self._event_of(self._records[-1])
                del self._records[-1]  # only now, so that an exception does not skip the event
                if event is not None:
                    return event
                continue
            self._reader._rewind(self._next_offset)
            with LIBRARY_ERRORS:
                records = self._reader.read(wait=True)
            if not records:
                break
            self._records, self._next_offset = list(records)[::-1], self._reader.offset
        raise StopIteration
