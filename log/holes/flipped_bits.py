"""Corrects single flipped bits in the segments of a closed log, by their checksums.

A checksum also "corrects" a few other errors, in a body of 1 MB about one in 500. So this is only
for a log whose bodies have checksums of their own, as those of a journal do. Everything blocks.
"""

from contextlib import closing
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import HEADER_SIZE
from quorumlog.log.holes.finding import Hole, contents_before_mark, with_one_bit_flipped
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header

_STEPS: Final = [crc32c(bytes([byte])) ^ crc32c(b"\0") for byte in range(256)]
_BYTE_OF_STEP: Final = {step >> 24: byte for byte, step in enumerate(_STEPS)}
"""The table of the bytewise algorithm. The highest bytes of its entries all differ."""


class Correction(NamedTuple):
    """The right bytes for a place with one flipped bit."""

    path: str
    byte_position: int
    data: bytes


def find_corrections(disk: Disk, directory: str) -> list[Correction]:
    """One for each flipped bit, or none if there is other damage too. Raises OSError."""
    corrections = []
    names = disk.list_directory(directory) if disk.exists(directory) else []
    for first_index in first_indexes_of(names):
        path = f"{directory}/{segment_name(first_index)}"
        with closing(disk.open_readonly(path)) as file:
            stored, mark = bytes(file.read_at(0, HEADER_BYTES)), MarkPages().load(file)
            header = _corrected_header(stored, path)
            if header is None or mark is None:
                break  # its creation may have been interrupted, which the next read tells
            if header.encode() != stored:
                corrections.append(Correction(path, 0, header.encode()))
            for hole in contents_before_mark(file, header, mark).holes:
                if (correction := _correction_of(file, hole)) is None:
                    return []
                corrections.append(Correction(path, *correction))
    return corrections


def correct_flipped_bits(disk: Disk, directory: str) -> int:
    """Returns how many it has corrected, durably. Raises OSError."""
    corrections = find_corrections(disk, directory)
    for path, byte_position, data in corrections:
        with closing(disk.open(path)) as file:
            file.write_at(byte_position, [data])
            file.sync()
    return len(corrections)


def flipped_bit_in(data: bytes, checksum: int) -> tuple[int, int] | None:
    """The position of a byte and the bit in it whose change gives ``data`` the ``checksum``."""
    # The difference is the checksum of the error alone. It is undone byte by byte from the end.
    error = crc32c(data) ^ checksum
    for position in reversed(range(len(data))):
        byte = _BYTE_OF_STEP[error >> 24]
        error = (error ^ _STEPS[byte]) << 8 | byte
        if error < 256:
            return (position, error) if error.bit_count() == 1 else None
    return None


def _corrected_header(stored: bytes, path: str) -> SegmentHeader | None:
    for candidate in (stored, *with_one_bit_flipped(stored)):
        try:
            return decode_segment_header(candidate, path)
        except Corrupt:
            continue
    return None


def _correction_of(file: File, hole: Hole) -> tuple[int, bytes] | None:
    if hole.header is None or hole.is_unreadable:
        return None
    if hole.has_intact_body:
        return hole.byte_position, hole.header.encode()
    body_at = hole.byte_position + HEADER_SIZE
    body = bytes(file.read_at(body_at, hole.header.body_length))
    if (found := flipped_bit_in(body, hole.header.body_crc)) is None:
        return None
    position, bit = found
    return body_at + position, bytes([body[position] ^ bit])
