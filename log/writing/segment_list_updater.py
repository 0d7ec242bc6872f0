"""Updates the list of segments while a log is open."""

from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.log.memory.state import LogState
from quorumlog.log.opening.segment_list import (
    MIN_LISTED,
    entries_of,
    save_durable_index,
    save_list,
    split,
)
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.segment import Segment
from quorumlog.log.writing.segment_maintenance import SegmentMaintenance
from quorumlog.log.writing.writer import SegmentWriter

SEGMENTS_BETWEEN: Final = 64
"""The list is written again after this many new segments. After a crash, an open has to read the
segments that are not in the list."""


class SegmentListUpdater:
    """Is notified after the close, and after each flush while ``noted`` is not the last segment,
    on the same thread."""

    def __init__(
        self,
        disk: Disk,
        state: LogState,
        maintenance: SegmentMaintenance,
        writer: SegmentWriter,
        entries: bytes,
    ) -> None:
        """``entries`` are those of the sealed segments when the log was opened."""
        self._disk = disk
        self._state = state
        self._maintenance = maintenance
        self._writer = writer
        self.noted: Segment = state.layout.segments[-1]
        """According to the list, this segment has batches on disk."""
        self._listed = state.layout.segments
        """The segments when the log was opened. They are in the list."""
        self._entries = dict(zip(self._listed[:-1], split(entries), strict=False))
        """The entries of known segments. They are not read again. Otherwise the next open would not
        notice that another process overwrote a segment while the log was open."""
        self._unlisted = 0
        self._is_closed = False

    def flushed(self) -> None:
        """Record a new segment in the list, once it has batches that must not be lost."""
        last = self._state.layout.segments[-1]
        if self._writer.synced_index < last.first_index:
            return
        durable_index = self._durable_index()
        if durable_index < last.first_index:
            return
        self.noted = last
        self._unlisted += 1
        if self._unlisted < SEGMENTS_BETWEEN or not self._save():
            save_durable_index(self._disk, self._state.directory, durable_index)

    def closed(self) -> None:
        """Write the whole list."""
        if self._is_closed:
            return
        self._is_closed = True
        segments = self._state.layout.segments
        if len(segments) > 1 and (segments is self._listed or not self._save()):
            save_durable_index(self._disk, self._state.directory, self._durable_index())

    def _durable_index(self) -> int:
        """The last batch that is committed and on disk. A truncation that arrived during the flush
        will still remove synced batches."""
        with self._state.lock:
            floor, kept = self._state.commit_floor, self._state.layout.last_kept()
        if kept is not None:
            floor = min(floor, kept.last_index)
        return min(floor, self._writer.synced_index)

    def _save(self) -> bool:
        """Write the whole list, if it has entries. Return whether it was written.

        Not while files are being replaced, because then their names do not match the segments in
        memory.
        """
        with self._maintenance.without_changes() as is_unchanging:
            segments = self._state.layout.segments
            if not is_unchanging or len(segments) <= MIN_LISTED:
                return False
            new = [each for each in segments[:-1] if each not in self._entries]
            paths, firsts = [each.path for each in new], [each.first_index for each in new]
            try:
                added = split(entries_of(self._disk, paths, firsts))
            except OSError as error:
                if is_interruption(error):
                    raise
                # A segment is not written yet, or the disk has an error.
                return False
            known = {**self._entries, **dict(zip(new, added, strict=True))}
            self._entries = {each: known[each] for each in segments[:-1]}
            entries, end_offset = b"".join(self._entries.values()), segments[-1].base_offset
            save_list(self._disk, self._state.directory, self._durable_index(), end_offset, entries)
            self._unlisted = 0
            return True
