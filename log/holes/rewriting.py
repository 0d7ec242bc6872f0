"""Gives a segment of a closed log a new file, with other bytes in its holes. Everything blocks."""

import errno
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from threading import Event
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt
from quorumlog.log.holes.finding import Hole
from quorumlog.log.inspection.survey import SafeReader
from quorumlog.log.segments.cipher import next_generation
from quorumlog.log.segments.mark import MARKS_START, MarkPages
from quorumlog.log.segments.paths import (
    parent_of,
)
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import (
    HEADER_BYTES,
    decode_segment_header,
)
from quorumlog.log.throttle import Throttle
from quorumlog.log.writing.compacted_file import CompactedFile, remove_attempts
from quorumlog.types import Index

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_COPY_BYTES: Final = 1024 * 1024
_UNPACED: Final = 1 << 62

MAX_UNREADABLE_BYTES: Final = 1024 * 1024
"""A segment with more unreadable bytes than this is not copied. The disk may fail only for now, and
the copy would have zeros in their place."""


def rewrite_segment(
    disk: Disk,
    path: str,
    replacements: Sequence[tuple[Hole, bytes]],
    keys: "KeyRing | None",
    clock: Clock,
) -> None:
    """Copy a segment, with bytes of any size in the place of some holes, which are in order.
    The next open puts the copy in place, as it does after an interrupted compaction.

    Raises:
        StorageError, OSError: the segment is unchanged.
    """
    directory = parent_of(path)
    remove_attempts(disk, directory)
    with closing(disk.open_readonly(path)) as source:
        reader = SafeReader(source, lambda size_bytes: None)
        header = decode_segment_header(reader.read_at(0, HEADER_BYTES), path)
        mark = MarkPages().load(reader)
        last, _ = replacements[-1]
        if mark is None or mark.byte_position < last.end:
            raise Corrupt(path, MARKS_START, f"a mark after byte {last.end}", f"{mark}")
        throttle = Throttle(_UNPACED, clock, Event())
        new_header = next_generation(keys, header)
        target = CompactedFile(disk, directory, new_header, Index(mark.index + 1), throttle)
        try:
            copied = DATA_START
            for hole, data in replacements:
                _copy(reader, target, copied, hole.byte_position)
                target.append_bytes(data)
                copied = hole.end
            growth = target.next_byte_position - copied
            _copy(reader, target, copied, max(source.size_bytes(), mark.byte_position))
            target.finish(replace(mark, byte_position=mark.byte_position + growth))
        except BaseException:
            target.abandon()
            raise


def _copy(reader: SafeReader, target: CompactedFile, begin: int, end: int) -> None:
    for byte_position in range(begin, end, _COPY_BYTES):
        size_bytes = min(_COPY_BYTES, end - byte_position)
        target.append_bytes(reader.read_at(byte_position, size_bytes).ljust(size_bytes, b"\0"))
        if sum(size for _, size, _ in reader.unreadable()) > MAX_UNREADABLE_BYTES:
            raise OSError(errno.EIO, "too much of the segment cannot be read")
