"""Compares the key index of a log with its records. Changes nothing.

One pass through the log looks up each record with a key. One pass through the runs verifies their
checksums, and counts their entries and record ids. If it counts more than the lookups have matched,
the others have no record.

The index omits deleted records, although the log has them until compaction. So a record that it
does not find is only *suspect*, until a later batch deletes it.

An index that ends before or after the log is not wrong: the next open continues or discards it. The
SQLite file of an earlier release is not checked, because the next open replaces it.
"""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from itertools import zip_longest
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.system import SystemClock
from quorumlog.errors import QuorumlogError
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.following.read_only import ReadOnlyDisk
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.examined import Progress
from quorumlog.log.inspection.find_logs import is_locked
from quorumlog.log.inspection.log_report import LogReport
from quorumlog.log.journal.beside_node import is_in_data_directory, place_of
from quorumlog.log.key_index.files import IndexFiles
from quorumlog.log.key_index.runs.blocks import LockedRun
from quorumlog.log.key_index.runs.inspected import InspectedStore
from quorumlog.log.key_index.store import DamagedIndex, Entry
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.key_index.versions import versions_of
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import KEY_INDEXES, flushes_of, parent_of

_MAX_SUSPECTS: Final = 100_000
"""The most keys with a suspect record. Those of further keys count as deleted."""


def index_files_of(disk: Disk, directory: str) -> IndexFiles:
    """The index of the log in ``directory``, which is an embedded one or a replica."""
    place = place_of(disk, directory)
    if place is None or not is_in_data_directory(disk, place.groups):
        return IndexFiles(disk, directory)
    return IndexFiles(disk, parent_of(place.groups), f"{KEY_INDEXES}/{place.group}")


def check_key_index(
    disk: Disk,
    report: LogReport,
    ring: KeyRing | None,
    *,
    with_records: bool = True,
    progress: Progress = lambda size_bytes: None,
) -> list[Finding]:
    """At most one finding about the key index of the log that ``report`` describes.

    Args:
        with_records: False: check only the checksums of the index, as beside a damaged log.
    """
    files = index_files_of(disk, report.directory)
    is_damaged = any(each.severity is Severity.DAMAGE for each in report.findings)
    compares = with_records and report.segments and not (is_damaged or report.counts.unchecked)
    try:
        stamps = _stamps_of(disk, files)
        if not stamps or files.has_sqlite():
            return []
        try:
            with closing(InspectedStore(ReadOnlyDisk(disk), files.runs, files.runs)) as store:
                store.open(ring)
                if compares:
                    _compare(disk, report, ring, store, progress)
                else:
                    store.census(range(0))
        except LockedRun as error:
            return _not_checked(files, str(error))
        except DamagedIndex as error:
            wrong = _Mismatch("intact files", f"corruption: {error}")
        except _Mismatch as mismatch:
            wrong = mismatch
        else:
            return []
        # Compaction writes a run before it changes a segment.
        if stamps != _stamps_of(disk, files):
            return _not_checked(files, "it has changed meanwhile, because the log is in use")
    except (QuorumlogError, OSError) as error:
        return _not_checked(files, str(error))
    expected = f"a key index with {wrong.expected}"
    fields = files.runs, 0, expected, wrong.found, None, wrong.offsets
    return [Finding(Severity.REPAIRABLE, Flaw.KEY_INDEX, *fields)]


def _stamps_of(disk: Disk, files: IndexFiles) -> dict[str, list[int]]:
    names = disk.list_directory(files.runs) if disk.exists(files.runs) else []
    return {name: disk.file_stamps([f"{files.runs}/{name}"]) for name in filter(flushes_of, names)}


def _not_checked(files: IndexFiles, reason: str) -> list[Finding]:
    expected, found = "a key index that can be checked", f"one that cannot: {reason}"
    return [Finding(Severity.NOTE, Flaw.NOT_CHECKED, files.runs, 0, expected, found)]


class _Mismatch(Exception):
    """The first difference. It names no key, because keys can be personal data."""

    def __init__(self, expected: str, found: str, offset: int | None = None) -> None:
        super().__init__(expected, found)
        self.expected = expected
        self.found = found
        self.offsets = None if offset is None else Span(offset, offset + 1)


def _compare(
    disk: Disk, report: LogReport, ring: KeyRing | None, store: InspectedStore, progress: Progress
) -> None:
    """Raises _Mismatch."""
    directory, covered_index = report.directory, store.covered().last_index
    is_stopped = not is_locked(disk, directory)
    with closing(FollowedLog(disk, directory, SystemClock(), ring, is_stopped=is_stopped)) as log:
        comparison = _Comparison(store, max(log.start_offset, store.start_offset()))
        for batches in log.stream(log.readable().start_index):
            comparison.add([each for each in batches if each.header.index <= covered_index])
            progress(sum(each.size_bytes for each in batches))
            if batches[-1].header.last_index >= covered_index:
                break
        has_all = covered_index <= log.readable().last_index
        comparison.finish(has_all=has_all, is_start_known=report.was_closed)


class _Record(NamedTuple):
    """``version`` is None if the batch has none, so that the index has counted it."""

    version: int | None
    offset: int
    is_tombstone: bool
    record_id: bytes


class _Comparison:
    """The lookups for the records of one log from ``start_offset`` on. Methods raise _Mismatch."""

    def __init__(self, store: InspectedStore, start_offset: int) -> None:
        self._store = store
        self._start_offset = self._end_offset = start_offset
        self._was_compacted = store.was_compacted()
        """Then the index may be ahead of a compaction, which is running or was interrupted."""
        self._entries = self._record_ids = 0
        """How many of these have their record."""
        self._suspects: dict[bytes, _Record] = {}
        """The newest one of each key. What deletes it also deletes the earlier ones."""

    def add(self, batches: Sequence[Batch]) -> None:
        """Look up the next records, with one query for all those of a key."""
        by_key: dict[bytes, list[_Record]] = defaultdict(list)
        truncations = []
        for batch in batches:
            header = batch.header
            self._end_offset = max(self._end_offset, header.next_offset)
            if header.kind is Kind.COMMAND:
                truncations.append(truncation_of(batch.body))
            elif header.kind is Kind.RECORDS:
                for keyed, version in zip_longest(*versions_of(batch)):
                    offset = header.base_offset + keyed.delta
                    if offset >= self._start_offset:
                        record = _Record(version, offset, keyed.is_tombstone, keyed.record_id)
                        by_key[keyed.key].append(record)
        for key, records in by_key.items():
            self._look_up(key, records)
        for key, before_offset in filter(None, truncations):
            if key in self._suspects and self._suspects[key].offset < before_offset:
                del self._suspects[key]

    def _look_up(self, key: bytes, records: list[_Record]) -> None:
        found = self._store.entries(key, records[0].offset, 0, len(records), reverse=False)
        entries: dict[int, Entry] = {entry.offset: entry for entry in found}
        for record in records:
            if key in self._suspects and self._deletes(record, self._suspects[key]):
                del self._suspects[key]
            entry = entries.pop(record.offset, None)
            if record.record_id:
                self._look_up_id(record, is_needed=entry is not None)
            if entry is not None:
                self._match(record, entry)
            elif record.is_tombstone and self._was_compacted:
                continue
            elif key in self._suspects or len(self._suspects) < _MAX_SUSPECTS:
                self._suspects[key] = record
        if entries and min(entries) < records[-1].offset:
            raise _Mismatch("a record for each entry", "an entry without one", min(entries))

    def _deletes(self, record: _Record, earlier: _Record) -> bool:
        if record.is_tombstone or self._was_compacted:
            return True
        if record.version is None:
            return False
        # The key has begun again, or the leader has counted in another way than this replica.
        return earlier.version is None or record.version <= earlier.version

    def _match(self, record: _Record, entry: Entry) -> None:
        if record.version not in (None, entry.version) or record.is_tombstone != entry.is_tombstone:
            raise _Mismatch("the version of each record", "another one", record.offset)
        self._entries += 1

    def _look_up_id(self, record: _Record, *, is_needed: bool) -> None:
        """Without conditions, a later record may have the same id, and compaction may remove it."""
        offset = self._store.offset_of(record.record_id)
        self._record_ids += offset == record.offset
        is_missing = not self._was_compacted if offset is None else offset < record.offset
        if is_needed and is_missing:
            raise _Mismatch("the id of each record", "a record without its id", record.offset)

    def finish(self, *, has_all: bool, is_start_known: bool) -> None:
        """
        Args:
            has_all: the log has had all batches of the index, and so all its deletions.
            is_start_known: False: the start of the log may have moved since the mark was written.
        """
        census = self._store.census(range(self._start_offset, self._end_offset))
        if (surplus := census.entries - self._entries) > 0:
            raise _Mismatch("a record for each entry", f"entries without one: {surplus:,}")
        if (surplus := census.record_ids - self._record_ids) > 0:
            raise _Mismatch("a record for each record id", f"ids without one: {surplus:,}")
        start_offset = self._start_offset if is_start_known else census.first_offset
        missing = [each.offset for each in self._suspects.values() if each.offset >= start_offset]
        if missing and has_all:
            raise _Mismatch("an entry for each record", "a record without one", min(missing))
