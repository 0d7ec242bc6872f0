"""Waits for new events without polling."""

from collections.abc import Callable, Sequence
from typing import Final, Generic, TypeVar

from quorumlog.embedded.background import Stop
from quorumlog.errors import OutcomeUnknown, Unavailable
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventstore.ports import RecordReader
from quorumlog.runtime.logger import get_logger
from quorumlog.types import VersionedRecord

E = TypeVar("E")

_RETRY_S: Final = 1.0

_log = get_logger(__name__)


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
