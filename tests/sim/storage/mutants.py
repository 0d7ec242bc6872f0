"""Known bugs of storage engines, and the check that must find each of them."""

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog.errors import Corrupt
from quorumlog.log.opening import recovery
from quorumlog.log.reading import reader
from quorumlog.log.segments import index_files
from quorumlog.log.segments.paths import index_path_of
from quorumlog.log.segments.scan import end_of_data
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.slots import SlotPair
from quorumlog.log.segments.sparse_index import Seal
from quorumlog.log.writing import segment_maintenance
from quorumlog.log.writing.compacted_file import CompactedFile
from quorumlog.log.writing.writer import SegmentWriter
from sim.storage import interruptions
from sim.storage.checks import (
    compaction_cuts,
    corruption,
    errors,
    half_writes,
    power_cuts,
    stale_index,
    torn_marks,
    unfilled,
)


@dataclass(frozen=True, slots=True)
class StorageMutant:
    """Replaces a function of the log. ``make`` returns the wrong function for the right one, and
    ``check`` must raise an error with it."""

    name: str
    target: Any
    """The class or module that has the function."""
    attribute: str
    make: Callable[[Any], Any]
    check: Callable[[], None]

    @contextmanager
    def applied(self) -> Iterator[None]:
        right = self.target.__dict__[self.attribute]
        wrong = patch.object(self.target, self.attribute, self.make(right))
        # Logs that worked with the right function may fail with the wrong one.
        with wrong, patch.object(interruptions, "CHECKED_LOGS", set()):
            yield


# -- writing -------------------------------------------------------------------------------------


def _no_fdatasync(sync: Any) -> Any:
    return lambda self, file: None


def _sync_again(sync: Any) -> Any:
    def mutant(self: SegmentWriter, file: Any) -> None:
        try:
            file.sync()
        except OSError:
            file.sync()

    return mutant


def _mark_first(sync: Any) -> Any:
    def mutant(self: SegmentWriter, limits: Any) -> None:
        if not self.is_synced:
            self._limits = limits
            self._store_mark()
        sync(self, limits)

    return mutant


def _header_before_old_is_synced(seal: Any) -> Any:
    def mutant(self: SegmentWriter, work: Any) -> None:
        self._file.truncate(work.end)
        self._allocated_bytes = work.end
        work.sealed.mark = self._mark()

    return mutant


def _no_directory_sync(sync_directory: Any) -> Any:
    return lambda self: None


def _failed_write_stays(append_work: Any) -> Any:
    def mutant(self: SegmentWriter, work: Any) -> None:
        with patch.object(type(self._file), "truncate", lambda file, size: None):
            append_work(self, work)

    return mutant


def _mark_not_lowered(cut: Any) -> Any:
    def mutant(self: SegmentWriter, work: Any, file: Any, marks: Any) -> None:
        for segment in reversed(work.removed):
            self._remove(index_path_of(segment.path))
            self._remove(segment.path)
            self._sync_directory()
        file.truncate(work.byte_position)
        self._sync(file)
        marks.store(file, self._mark_behind(work.before, work.byte_position))

    return mutant


def _cut_from_the_front(cut: Any) -> Any:
    def mutant(self: SegmentWriter, work: Any, file: Any, marks: Any) -> None:
        cut(self, replace(work, removed=tuple(reversed(work.removed))), file, marks)

    return mutant


def _one_slot(store: Any) -> Any:
    def mutant(self: SlotPair, file: Any, payload: bytes) -> None:
        # Increased by two, so that it always selects the same slot.
        self._number += 2
        self._write(file, payload)

    return mutant


# -- opening -------------------------------------------------------------------------------------


def _later_batch_means_corruption(scan_last: Any) -> Any:
    def mutant(file: Any, segment: Any, *rest: Any) -> Any:
        raw_end = end_of_data(file, DATA_START)
        before = file.size_bytes()
        found = scan_last(file, segment, *rest)
        if found[2].cut_bytes and raw_end <= before and found[2].cut_batches:
            raise Corrupt(segment.path, segment.end, "a batch", "damage before a good one")
        return found

    return mutant


def _mark_not_asked(scan_last: Any) -> Any:
    def mutant(file: Any, segment: Any, header: Any, mark: Any, config: Any) -> Any:
        return scan_last(file, segment, header, replace(mark, byte_position=DATA_START), config)

    return mutant


def _not_written_again(write_again: Any) -> Any:
    return lambda file, position, end: None


def _closed_flag_trusted(load: Any) -> Any:
    """If the mark says that the log was closed, drop all data after it."""

    def mutant(file: Any, segment: Any, header: Any, mark: Any, config: Any) -> Any:
        if mark is not None and mark.is_closed:
            file.truncate(mark.byte_position)
        return load(file, segment, header, mark, config)

    return mutant


def _unfinished_stays(remove_unfinished: Any) -> Any:
    return lambda disk, directory, firsts: ""


def _tail_not_cut(scan_last: Any) -> Any:
    def mutant(file: Any, *rest: Any) -> Any:
        with patch.object(type(file), "truncate", lambda file, size: None):
            return scan_last(file, *rest)

    return mutant


# -- segment maintenance -------------------------------------------------------------------------


def _newest_removed_first(remove_deleted: Any) -> Any:
    def mutant(
        self: segment_maintenance.SegmentMaintenance, through_index: int | None = None
    ) -> int:
        infos = self.segments()
        start_offset = self._state.start_offset
        deleted = [each for each in infos[:-1] if each.next_offset <= start_offset]
        with self._state.lock:
            self._layout.remove_first(len(deleted))
        for each in reversed(deleted):
            self._remove(each.path)
        return len(deleted)

    return mutant


def _half_deleted_is_removed(remove_deleted: Any) -> Any:
    def mutant(
        self: segment_maintenance.SegmentMaintenance, through_index: int | None = None
    ) -> int:
        infos = self.segments()
        start_offset = self._state.start_offset
        deleted = [each for each in infos[:-1] if each.base_offset < start_offset]
        with self._state.lock:
            self._layout.remove_first(len(deleted))
        for each in deleted:
            self._remove(each.path)
        return len(deleted)

    return mutant


def _renamed_before_synced(finish: Any) -> Any:
    def mutant(self: CompactedFile, mark: Any) -> None:
        with patch.object(type(self._file), "sync", lambda file: None):
            finish(self, mark)

    return mutant


# -- reading -------------------------------------------------------------------------------------


def _body_not_checked(check_body: Any) -> Any:
    return lambda header, body: None


def _seal_not_checked(decode_index: Any) -> Any:
    def mutant(raw: bytes, seal: Seal, interval_bytes: int) -> Any:
        own = Seal(*struct.unpack_from(f"<{len(fields(Seal))}Q", raw, 8))
        return decode_index(raw, own, interval_bytes)

    return mutant


STORAGE_MUTANTS: Final = (
    StorageMutant("no fdatasync", SegmentWriter, "_sync", _no_fdatasync, power_cuts("sizes")),
    StorageMutant(
        "fdatasync repeated after an error", SegmentWriter, "_sync", _sync_again, errors("group")
    ),
    StorageMutant("mark before fdatasync", SegmentWriter, "sync", _mark_first, power_cuts("group")),
    StorageMutant(
        "new segment before the old one is synced",
        SegmentWriter,
        "_seal",
        _header_before_old_is_synced,
        power_cuts("group"),
    ),
    StorageMutant(
        "no directory sync",
        SegmentWriter,
        "_sync_directory",
        _no_directory_sync,
        power_cuts("group"),
    ),
    StorageMutant(
        "incomplete write not removed",
        SegmentWriter,
        "append",
        _failed_write_stays,
        unfilled(half_writes),
    ),
    StorageMutant(
        "mark not lowered before a truncation",
        SegmentWriter,
        "_cut",
        _mark_not_lowered,
        power_cuts("truncations"),
    ),
    StorageMutant(
        "truncation removes the first segments first",
        SegmentWriter,
        "_cut",
        _cut_from_the_front,
        power_cuts("truncations"),
    ),
    StorageMutant("one slot for the mark", SlotPair, "store", _one_slot, torn_marks),
    StorageMutant(
        "torn tail with a valid batch refused",
        recovery,
        "_scan_last",
        _later_batch_means_corruption,
        power_cuts("group"),
    ),
    StorageMutant(
        "corruption truncated like a torn tail", recovery, "_scan_last", _mark_not_asked, corruption
    ),
    StorageMutant(
        "recovered batches not written again",
        recovery,
        "_write_again",
        _not_written_again,
        errors("sizes"),
    ),
    StorageMutant(
        "the closed flag is trusted",
        recovery,
        "_scan_last",
        _closed_flag_trusted,
        power_cuts("clean stops"),
    ),
    StorageMutant(
        "segment without a header not removed",
        recovery,
        "_remove_unfinished",
        _unfinished_stays,
        power_cuts("group"),
    ),
    StorageMutant(
        "torn tail not truncated",
        recovery,
        "_scan_last",
        _tail_not_cut,
        unfilled(power_cuts("group")),
    ),
    StorageMutant(
        "newest deleted segment removed first",
        segment_maintenance.SegmentMaintenance,
        "remove_deleted",
        _newest_removed_first,
        power_cuts("retention"),
    ),
    StorageMutant(
        "partly deleted segment removed",
        segment_maintenance.SegmentMaintenance,
        "remove_deleted",
        _half_deleted_is_removed,
        power_cuts("retention"),
    ),
    StorageMutant(
        "compacted file renamed before it is synced",
        CompactedFile,
        "finish",
        _renamed_before_synced,
        compaction_cuts,
    ),
    StorageMutant("body not checked", reader, "check_body", _body_not_checked, corruption),
    StorageMutant(
        "index of an older segment used",
        index_files,
        "decode_index",
        _seal_not_checked,
        stale_index,
    ),
)
