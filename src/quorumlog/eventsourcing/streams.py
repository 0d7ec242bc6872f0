"""Appends events whose versions increase within each aggregate.

The library counts the events of an aggregate from 1, or from another number. The log counts the
records of a key from 0. The newest record of a key has both versions. An append expects it to be
the one that is known here.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from eventsourcing.persistence import IntegrityError

from quorumlog.errors import ConditionFailed
from quorumlog.eventsourcing.event_records import (
    TRACKING_PREFIX,
    NewRecord,
    version_of,
)
from quorumlog.eventstore.ports import EventLog
from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.types import ABSENT, KeyState, Offset, RecordData, VersionedRecord

_MAX_KNOWN: Final = 10_000


class _Newest(NamedTuple):
    """The newest record of a key: its version in the log, and that of the event."""

    key_version: int
    version: int


class Streams:
    """Any thread may call all methods."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._reads = KeyReads(log._read_page)
        self._newest: dict[bytes, _Newest] = {}
        """May be outdated. The log refuses an append that relies on an outdated entry."""

    def append(self, records: Sequence[NewRecord], others: Sequence[RecordData] = ()) -> Offset:
        """Append ``records``, and behind them ``others``, in one atomic batch. Return the offset of
        the first.

        Raises:
            IntegrityError: a version is not higher than the newest one of its key. Nothing was
                appended.
        """
        first: dict[bytes, int] = {}
        last: dict[bytes, int] = {}
        batch = []
        for key, version, data in records:
            if key not in last:
                first[key] = version
            elif version <= last[key]:
                raise _conflict(key, version)
            last[key] = version
            batch.append(data)
        batch += others
        newest = {key: self._find(key, version) for key, version in first.items()}
        while True:
            try:
                appended = self._log._append_events(batch, _expected(first, newest)).appended
                break
            except ConditionFailed as error:
                for failed in error.failed:
                    found = self._read_newest(failed.key)
                    if found == newest[failed.key]:
                        # The event of another thread is not durable yet, so it cannot be read.
                        raise _conflict(failed.key, first[failed.key]) from error
                    newest[failed.key] = found
        for record, key_version in zip(records, appended.versions, strict=False):
            self._remember(record.key, _Newest(key_version, record.version))
        return appended.offset

    def saw_newest(self, record: VersionedRecord) -> None:
        """Remember that ``record`` is the newest of its key, so that an append need not read it."""
        if record.key is not None:
            self._remember(record.key, _newest_of(record))

    def _find(self, key: bytes, version: int) -> _Newest | None:
        """The newest record of ``key`` before an event with ``version``, as far as it is known."""
        newest = self._newest.get(key)
        if newest is None:
            # Most aggregates begin with version 1. Nothing is read for those that are new.
            return self._read_newest(key) if version > 1 else None
        # Only the log can refuse an event: the stream may have been deleted since.
        return newest if version > newest.version else self._read_newest(key)

    def _read_newest(self, key: bytes) -> _Newest | None:
        record = self._reads.newest(key)
        return None if record is None else _newest_of(record)

    def _remember(self, key: bytes, newest: _Newest) -> None:
        if len(self._newest) >= _MAX_KNOWN:
            self._newest.clear()
        self._newest[key] = newest


def _newest_of(record: VersionedRecord) -> _Newest:
    # After a tombstone, the versions of the events begin again.
    return _Newest(record.version, -1 if record.value is None else version_of(record))


def _expected(
    first: Mapping[bytes, int], newest: Mapping[bytes, _Newest | None]
) -> dict[bytes, int | KeyState]:
    """What an append expects whose first version of each key is in ``first``."""
    expected: dict[bytes, int | KeyState] = {}
    for key, found in newest.items():
        if found is None:
            expected[key] = ABSENT
        elif first[key] > found.version:
            expected[key] = found.key_version
        else:
            raise _conflict(key, first[key])
    return expected


def _conflict(key: bytes, version: int) -> IntegrityError:
    if key.startswith(TRACKING_PREFIX):
        name = key.removeprefix(TRACKING_PREFIX).decode()
        return IntegrityError(
            f"notification {version} of {name!r} cannot be tracked, because it or a later one is "
            "tracked already"
        )
    return IntegrityError(
        f"version {version} of {key.decode()!r} cannot be recorded, because it or a later one is "
        "recorded already: get the aggregate again, and retry the command"
    )
