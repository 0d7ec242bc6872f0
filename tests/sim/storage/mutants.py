"""Known bugs of storage engines, and the check that must find each of them."""

import struct
from dataclasses import fields, replace
from typing import Any, Final
from unittest.mock import patch

from quorumlog.errors import Corrupt
from quorumlog.log.opening import recovery
from quorumlog.log.segments import index_files, scan
from quorumlog.log.segments.paths import index_path_of
from quorumlog.log.segments.scan import end_of_data
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.slots import SlotPair
from quorumlog.log.segments.sparse_index import Seal
from quorumlog.log.writing import segment_maintenance
from quorumlog.log.writing.compacted_file import CompactedFile
from quorumlog.log.writing.writer import SegmentWriter
from sim.mutant import Mutant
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
        # Increased twice, so that it always selects the same slot.
        self._number += 1
        store(self, file, payload)

    return mutant


# -- opening -------------------------------------------------------------------------------------


def _later_batch_means_corruption(read_last: Any) -> Any:
    def mutant(disk: Any, file: Any, segment: Any, *rest: Any) -> Any:
        raw_end = end_of_data(file, DATA_START)
        before = file.size_bytes()
        found = read_last(disk, file, segment, *rest)
        if found[2].cut_bytes and raw_end <= before and found[2].cut_batches:
            raise Corrupt(segment.path, segment.end, "a batch", "damage before a good one")
        return found

    return mutant


def _mark_not_asked(read_last: Any) -> Any:
    def mutant(disk: Any, file: Any, segment: Any, header: Any, mark: Any, config: Any) -> Any:
        if not (mark.is_closed and mark.byte_position == file.size_bytes()):
            mark = replace(mark, byte_position=DATA_START)
        return read_last(disk, file, segment, header, mark, config)

    return mutant


def _not_written_again(write_again: Any) -> Any:
    return lambda file, position, end: None


def _closed_flag_trusted(load: Any) -> Any:
    """If the mark says that the log was closed, drop all data after it."""

    def mutant(disk: Any, file: Any, segment: Any, header: Any, mark: Any, config: Any) -> Any:
        if mark is not None and mark.is_closed:
            file.truncate(mark.byte_position)
        return load(disk, file, segment, header, mark, config)

    return mutant


def _unfinished_stays(remove_unfinished: Any) -> Any:
    return lambda disk, directory, firsts: ""


def _tail_not_cut(read_last: Any) -> Any:
    def mutant(disk: Any, file: Any, *rest: Any) -> Any:
        with patch.object(type(file), "truncate", lambda file, size: None):
            return read_last(disk, file, *rest)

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
    Mutant("no fdatasync", SegmentWriter, "_sync", _no_fdatasync, check=power_cuts("sizes")),
    Mutant(
        "fdatasync repeated after an error",
        SegmentWriter,
        "_sync",
        _sync_again,
        check=errors("group"),
    ),
    Mutant("mark before fdatasync", SegmentWriter, "sync", _mark_first, check=power_cuts("group")),
    Mutant(
        "new segment before the old one is synced",
        SegmentWriter,
        "_seal",
        _header_before_old_is_synced,
        check=power_cuts("group"),
    ),
    Mutant(
        "no directory sync",
        SegmentWriter,
        "_sync_directory",
        _no_directory_sync,
        check=power_cuts("group"),
    ),
    Mutant(
        "incomplete write not removed",
        SegmentWriter,
        "append",
        _failed_write_stays,
        check=unfilled(half_writes),
    ),
    Mutant(
        "mark not lowered before a truncation",
        SegmentWriter,
        "_cut",
        _mark_not_lowered,
        check=power_cuts("truncations"),
    ),
    Mutant(
        "truncation removes the first segments first",
        SegmentWriter,
        "_cut",
        _cut_from_the_front,
        check=power_cuts("truncations"),
    ),
    Mutant("one slot for the mark", SlotPair, "store", _one_slot, check=torn_marks),
    Mutant(
        "torn tail with a valid batch refused",
        recovery,
        "_read_last",
        _later_batch_means_corruption,
        check=power_cuts("group"),
    ),
    Mutant(
        "corruption truncated like a torn tail",
        recovery,
        "_read_last",
        _mark_not_asked,
        check=corruption,
    ),
    Mutant(
        "recovered batches not written again",
        recovery,
        "_write_again",
        _not_written_again,
        check=errors("sizes"),
    ),
    Mutant(
        "the closed flag is trusted",
        recovery,
        "_read_last",
        _closed_flag_trusted,
        check=power_cuts("clean stops"),
    ),
    Mutant(
        "segment without a header not removed",
        recovery,
        "_remove_unfinished",
        _unfinished_stays,
        check=power_cuts("group"),
    ),
    Mutant(
        "torn tail not truncated",
        recovery,
        "_read_last",
        _tail_not_cut,
        check=unfilled(power_cuts("group")),
    ),
    Mutant(
        "newest deleted segment removed first",
        segment_maintenance.SegmentMaintenance,
        "remove_deleted",
        _newest_removed_first,
        check=power_cuts("retention"),
    ),
    Mutant(
        "partly deleted segment removed",
        segment_maintenance.SegmentMaintenance,
        "remove_deleted",
        _half_deleted_is_removed,
        check=power_cuts("retention"),
    ),
    Mutant(
        "compacted file renamed before it is synced",
        CompactedFile,
        "finish",
        _renamed_before_synced,
        check=compaction_cuts,
    ),
    Mutant("body not checked", scan, "check_body", _body_not_checked, check=corruption),
    Mutant(
        "index of an older segment used",
        index_files,
        "decode_index",
        _seal_not_checked,
        check=stale_index,
    ),
)
