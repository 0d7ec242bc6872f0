"""Rewrites a damaged segment with the batches of another replica, while the log is closed.

This is possible for a sealed segment with a readable header, if the rest of the log is intact. The
batches are written to a compacted file (:mod:`quorumlog.log.writing.compacted_file`). When the file
is complete, the repair is committed, and the next open puts it in place. The damaged file is then
renamed to ``<segment>.damaged-<n>`` and kept. A crash at any point leaves the damaged segment or
the new one.

The first batch of the next segment shows whether the received batches are the right ones: if two
logs have a batch with the same index and term, all batches before it are identical (Raft §5.3, Log
Matching).
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.paths import (
    QUARANTINE_INFIX,
    SEGMENT_SUFFIX,
    first_index_of,
    first_indexes_of,
    parent_of,
    segment_name,
)
from quorumlog.log.segments.segment import header_before
from quorumlog.log.segments.segment_files import first_batch_header
from quorumlog.log.segments.segment_header import SegmentHeader, read_header
from quorumlog.log.throttle import StopSignal, Throttle
from quorumlog.log.writing.compacted_file import CompactedFile
from quorumlog.ports import Clock, Disk
from quorumlog.types import Index

MAX_KEPT: Final = 3
"""At most this many damaged segments are kept next to a log. After that, no more segments are
repaired."""

_UNPACED: Final = 1 << 62
"""No limit in bytes per second, because the sender limits the rate."""


@dataclass(frozen=True, slots=True)
class DamagedSegment:
    """A segment that can be rewritten. ``next_header`` is that of the first batch after it."""

    path: str
    header: SegmentHeader
    next_header: BatchHeader

    @property
    def next_index(self) -> Index:
        return self.next_header.index


def find_damaged(disk: Disk, directory: str, path: str) -> DamagedSegment | None:
    """Check whether the damaged segment at ``path`` of the closed log in ``directory`` can be
    repaired.

    Returns:
        None if it is not a sealed segment, its header or the first batch after it is damaged, or
            too many damaged segments are kept already. Nothing is changed. Blocks.

    Raises:
        OSError: from the disk.
    """
    names = disk.list_directory(directory)
    firsts = first_indexes_of(names)
    first_index = first_index_of(path.rpartition("/")[2])
    if parent_of(path) != directory or first_index not in firsts[:-1]:
        return None
    if sum(f"{SEGMENT_SUFFIX}{QUARANTINE_INFIX}" in name for name in names) >= MAX_KEPT:
        return None
    next_index = firsts[firsts.index(first_index) + 1]
    try:
        header = _header_at(disk, path, first_index)
        next_header = _first_batch(disk, f"{directory}/{segment_name(next_index)}", next_index)
    except Corrupt:
        return None
    return DamagedSegment(path, header, next_header)


class SegmentRepair:
    """Receives the batches of one damaged segment in order. All calls block."""

    def __init__(
        self, disk: Disk, damaged: DamagedSegment, config: LogConfig, clock: Clock, stop: StopSignal
    ) -> None:
        """``config`` is that of the log. It determines the encryption.

        Raises:
            OSError, ConfigError
        """
        self._disk = disk
        self._damaged = damaged
        self._before = header_before(damaged.header)
        header = replace(
            damaged.header, created_ms=clock.wall_ms(), generation=damaged.header.generation + 1
        )
        self._cipher, header = SegmentCipher.create(config.keys, header)
        self._file = CompactedFile(
            disk,
            parent_of(damaged.path),
            header,
            damaged.next_index,
            Throttle(_UNPACED, clock, stop),
        )

    @property
    def next_index(self) -> Index:
        """The index of the next batch that is needed."""
        return self._before.next_index

    def append(self, batches: Iterable[Batch]) -> bool:
        """Add the next batches. Return whether the segment is complete, which needs the first batch
        after it too.

        Raises:
            ProtocolError: these are not the batches of the segment, so it cannot be repaired with
                them.
            OSError: from the disk. Stopped
        """
        for batch in batches:
            header = batch.header
            self._check_order(header)
            if header.index == self._damaged.next_index:
                found = (header.term, header.base_offset)
                expected = (self._damaged.next_header.term, self._damaged.next_header.base_offset)
                if found != expected:
                    raise ProtocolError(f"batch {header.index} is {found}, here it is {expected}")
                return True
            self._file.append(batch if self._cipher is None else self._cipher.encrypt(batch))
            self._before = header
        return False

    def finish(self) -> str | None:
        """Commit the new segment. The next open puts it in place.

        Returns:
            The path of the damaged file. None: it could not be renamed, and will be replaced.

        Raises:
            OSError: from the disk. Call ``abandon``. Stopped
        """
        last = self._before
        last_index = Index(last.next_index - 1)
        header = self._damaged.header
        mark = Mark(
            last_index,
            self._file.next_byte_position,
            last.next_offset,
            last.term,
            last.timestamp_ms,
            last_index,
            header.base_offset,
        )
        self._file.finish(mark)
        # The repair is committed here. Undoing it from now on could leave neither segment.
        try:
            return _quarantine(self._disk, self._damaged.path)
        except OSError:
            return None

    def abandon(self) -> None:
        """Remove the new file. The log is unchanged."""
        self._file.abandon()

    def _check_order(self, header: BatchHeader) -> None:
        before = self._before
        if (
            header.index != before.next_index
            or header.next_index > self._damaged.next_index + 1
            or header.base_offset != before.next_offset
            or header.term < before.term
            or header.timestamp_ms < before.timestamp_ms
        ):
            raise ProtocolError(f"{header} does not follow {before}")


def _quarantine(disk: Disk, path: str) -> str:
    """Rename the damaged file, durably."""
    number = 1
    while disk.exists(target := f"{path}{QUARANTINE_INFIX}{number}"):
        number += 1
    disk.rename(path, target)
    disk.sync_directory(parent_of(path))
    return target


def _header_at(disk: Disk, path: str, first_index: Index) -> SegmentHeader:
    header = read_header(disk, path)
    if header.first_index != first_index:
        raise Corrupt(path, 8, f"first index {first_index}", str(header.first_index))
    return header


def _first_batch(disk: Disk, path: str, first_index: Index) -> BatchHeader:
    file = disk.open(path)
    try:
        return first_batch_header(file, path, first_index)
    finally:
        file.close()
