"""The list of the segments of a log, ``segments.list``. It shows which files are missing.

It is written when a log has more than one segment. Reading the log does not need it, and it is
never synced. If the file is missing, damaged or outdated, an open reads more files
(:mod:`quorumlog.log.opening.completeness`). Little-endian:

======  ====  =============  ===================================================================
offset  size  field          meaning
======  ====  =============  ===================================================================
0       4     magic          ``QLC``, 1
4       4     crc            CRC-32C of bytes 8 to 15
8       8     durable_index  every batch through this one was committed and on stable storage
16      4     magic          ``QLC``, 1
20      4     crc            CRC-32C of everything from byte 24 on
24      8     end_offset     the log reached at least this offset
32      24 n  segments       of sealed segments that follow one another: first index, size in bytes,
                             time of the last change; 8 bytes each
======  ====  =============  ===================================================================
"""

import struct
import sys
from array import array
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.log.lock_signature import was_open_in_release_0_1
from quorumlog.log.segments.disk_errors import IgnoredOSErrors, is_interruption
from quorumlog.log.segments.paths import LIST_NAME

__all__ = ["LIST_NAME", "MIN_LISTED", "Listed", "entries_of", "load_list", "save_list"]

MIN_LISTED: Final = 2
"""With at most this many segments there are no entries, because an open reads each of them
anyway."""

_MAGIC = b"QLC\x01"
_HEAD = struct.Struct("<4sIQ")
_NUMBER = struct.Struct("<Q")
_ENTRY_BYTES: Final = 24
_MAX_BYTES: Final = 1 << 30


class Listed(NamedTuple):
    """The contents of the list, see the table above. Missing fields are zero or empty."""

    durable_index: int = 0
    end_offset: int = 0
    entries: bytes = b""

    @property
    def is_kept(self) -> bool:
        """Whether the log was written by a release that updates this list."""
        return bool(self.durable_index or self.entries)

    def before(self, first_index: int) -> int | None:
        """The first index of the last listed segment before the one that begins with
        ``first_index``."""
        firsts = [each[0] for each in struct.iter_unpack("<3Q", self.entries)]
        return max((first for first in firsts if first < first_index), default=None)

    def covers(self, entries: bytes, end_offset: int) -> bool:
        """Whether all of ``entries`` are listed consecutively, and the listed log was not longer
        than this one.

        Segments before them may have been deleted since.
        """
        return self.end_offset <= end_offset and self.entries.endswith(entries)

    def unchanged_of(self, entries: bytes, end_offset: int) -> list[bool]:
        """For each of ``entries``, whether it is listed with the same next entry."""
        ours = split(entries)
        if self.end_offset > end_offset:
            return [False] * len(ours)
        listed = split(self.entries)
        behind = dict(pairwise(listed))
        return [
            *(behind.get(one) == other for one, other in pairwise(ours)),
            False,
        ]


def entries_of(disk: Disk, paths: Sequence[str], firsts: Sequence[int]) -> bytes:
    """The entries for the segments at ``paths``, which begin with ``firsts``. Raises OSError."""
    stamps = disk.file_stamps(paths)
    numbers = [0] * (3 * len(firsts))
    numbers[::3] = firsts
    numbers[1::3], numbers[2::3] = stamps[::2], stamps[1::2]
    packed = array("Q", numbers)
    if sys.byteorder == "big":
        packed.byteswap()
    return packed.tobytes()


def load_list(disk: Disk, directory: str) -> Listed:
    """The readable parts of the list in ``directory``. Empty if release 0.1 has changed the log
    since."""
    if was_open_in_release_0_1(disk, directory):
        return Listed()
    try:
        raw = read_file(disk, f"{directory}/{LIST_NAME}", _MAX_BYTES)
    except OSError as error:
        if is_interruption(error):
            raise
        return Listed()
    durable_index = _checked(raw[: _HEAD.size], _HEAD.size)
    body = raw[_HEAD.size :]
    end_offset = _checked(body, len(body))
    return Listed(
        durable_index or 0,
        end_offset or 0,
        b"" if end_offset is None else body[_HEAD.size :],
    )


def forget_list(disk: Disk, directory: str) -> None:
    """Remove the list durably, if it exists. Raises OSError."""
    with suppress(FileNotFoundError):
        disk.remove(f"{directory}/{LIST_NAME}")
        disk.sync_directory(directory)


def save_list(
    disk: Disk, directory: str, durable_index: int, end_offset: int, entries: bytes
) -> None:
    """Write the list. Errors of the disk are ignored, because the next open then reads more
    files."""
    body = _NUMBER.pack(end_offset) + entries
    raw = _encode(_NUMBER.pack(durable_index)) + _encode(body)
    with IgnoredOSErrors():
        file = disk.open(f"{directory}/{LIST_NAME}", create=True)
        try:
            file.write_at(0, [raw])
            if file.size_bytes() > len(raw):
                file.truncate(len(raw))
        finally:
            file.close()


def save_durable_index(disk: Disk, directory: str, durable_index: int) -> None:
    """Write only the first field of the list. Errors as :func:`save_list`."""
    with IgnoredOSErrors():
        file = disk.open(f"{directory}/{LIST_NAME}", create=True)
        try:
            file.write_at(0, [_encode(_NUMBER.pack(durable_index))])
        finally:
            file.close()


def _encode(checked: bytes) -> bytes:
    return struct.pack("<4sI", _MAGIC, crc32c(checked)) + checked


def _checked(raw: bytes, size_bytes: int) -> int | None:
    """The number after magic and checksum in ``raw``, or None if these are wrong."""
    if len(raw) < _HEAD.size:
        return None
    magic, crc, number = _HEAD.unpack_from(raw)
    is_whole = magic == _MAGIC and crc == crc32c(raw[8:size_bytes])
    return int(number) if is_whole else None


def split(entries: bytes) -> list[bytes]:
    """Split ``entries`` into single ones."""
    return [entries[at : at + _ENTRY_BYTES] for at in range(0, len(entries), _ENTRY_BYTES)]
