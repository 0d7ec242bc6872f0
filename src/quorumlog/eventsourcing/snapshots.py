"""Stores the snapshots of aggregates in a log."""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final
from uuid import UUID

from eventsourcing.persistence import AggregateRecorder, IntegrityError, StoredEvent

from quorumlog.eventsourcing.event_records import event_record, key_of, stored_event
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventsourcing.recorders import QuorumlogAggregateRecorder
from quorumlog.eventstore.ports import EventLog
from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.types import ABSENT, KeyState, VersionedRecord

_DIGITS: Final = 19
_MAX_VERSION: Final = 10**_DIGITS - 1


class QuorumlogSnapshotRecorder(AggregateRecorder):
    """Stores events in any order of their versions.

    Threads that save an aggregate one after the other may take their snapshots in another order. So
    each snapshot has a key of its own: the id of the aggregate, and the difference between the
    highest possible version and its version. The index lists the newest snapshot first.
    """

    def __init__(
        self,
        log: EventLog,
        codec: str = "json",
        *,
        _events: QuorumlogAggregateRecorder | None = None,
    ) -> None:
        """``codec`` names how the states of events are encoded, for other readers of the log.
        Snapshots of events that ``_events`` has lost count as absent."""
        self._events = _events
        self._log = log
        self._reads = KeyReads(log._read_page)
        self._codec = codec.encode()

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> None:
        if not stored_events:
            return
        records = [
            event_record(event, _key_of(event.originator_id, event.originator_version), self._codec)
            for event in stored_events
        ]
        if len({record.key for record in records}) < len(records):
            raise IntegrityError("two of the snapshots have the same version")
        with LIBRARY_ERRORS:
            expected = {
                record.key: self._replaceable(event.originator_id, record.key)
                for event, record in zip(stored_events, records, strict=True)
            }
            self._log._append_events([record.data for record in records], expected)

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        with LIBRARY_ERRORS:
            keys = self._newest_first(originator_id, gt, lte)
            records = map(self._reads.newest, keys if desc else [*keys][::-1])
            valid = (each for each in records if each and not self._is_lost(originator_id, each))
            return [stored_event(record, originator_id) for record in islice(valid, limit)]

    def _is_lost(self, originator_id: UUID | str, snapshot: VersionedRecord) -> bool:
        return self._events is not None and self._events._has_lost(originator_id, snapshot)

    def _replaceable(self, originator_id: UUID | str, key: bytes) -> int | KeyState:
        """What a new snapshot expects of its key: no record, or a snapshot of lost events."""
        known = self._reads.newest(key)
        return known.version if known and self._is_lost(originator_id, known) else ABSENT

    def _newest_first(
        self, originator_id: UUID | str, gt: int | None, lte: int | None
    ) -> Iterator[bytes]:
        """The keys of the snapshots with versions above ``gt`` up to ``lte``."""
        prefix = key_of(originator_id) + b"/"
        for key in self._log.list_keys(prefix):
            if len(key) != len(prefix) + _DIGITS:
                # The id of another aggregate begins with the same characters.
                continue
            version = _MAX_VERSION - int(key[len(prefix) :])
            if gt is not None and version <= gt:
                return
            if lte is None or version <= lte:
                yield key


def _key_of(originator_id: UUID | str, version: int) -> bytes:
    return b"%b/%0*d" % (key_of(originator_id), _DIGITS, _MAX_VERSION - version)
