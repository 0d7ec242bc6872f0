"""Kafka's four *methods* of compression: gzip, snappy, lz4 and zstd.

gzip needs only the standard library. snappy and lz4 need cramjam, and zstd needs cramjam or the
zstd library. lz4, zstd and raw snappy are decompressed in one step, which takes up to 8 ms for
4 MiB.

A few bytes can expand to gigabytes, so the limit applies during the work and not after it. The
functions are generators: they yield when ``work`` says that other tasks should run, and return the
bytes. ``work`` adds up the estimated time, and ``ends_slice`` is True when a pause is due.
"""

import zlib
from collections.abc import Generator, Iterator
from types import ModuleType
from typing import Final

from quorumlog.errors import InvalidBatch
from quorumlog.log.format.kafka.errors import BatchTooLarge, InvalidRecord
from quorumlog.log.format.kafka.layout import FIELDS
from quorumlog.log.format.kafka.work import WorkMeter
from quorumlog.log.format.libraries import (
    GZIP,
    LZ4,
    METHOD_MASK,
    NAMES,
    SNAPPY,
    UNCOMPRESSED,
    ZSTD,
    ZSTD_MODULE,
    cramjam_library,
    has_cramjam,
    has_library,
    zstd_library,
)
from quorumlog.types import Buffer

_GZIP_WINDOW: Final = 16 + zlib.MAX_WBITS
"""With 16 added, zlib expects the header of gzip."""
_GZIP_FLAGS_AT: Final = 3
_GZIP_TEXTS: Final = 0x18
"""The flags for a file name and a comment (RFC 1952 §2.3.1). Go refuses long ones."""
_GZIP_INPUT_BYTES: Final = 64 * 1024
_GZIP_OUTPUT_BYTES: Final = 256 * 1024
_GZIP_LEVEL: Final = 3
"""zlib's fastest strategy at its best level, because nodes compress in the event loop."""
_ZSTD_LEVEL: Final = 3

_XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
_XERIAL_HEADER: Final = _XERIAL_MAGIC + (1).to_bytes(4) + (1).to_bytes(4)
"""With the version of the framing, and the oldest version that can read it."""

_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"
_LZ4_INDEPENDENT_BLOCKS: Final = 0x20
_LZ4_BLOCK_CHECKSUMS: Final = 0x10
_LZ4_CONTENT_SIZE: Final = 0x08
_LZ4_CONTENT_CHECKSUM: Final = 0x04
_LZ4_DICTIONARY: Final = 0x01
"""The bits of the byte after the magic of an lz4 frame."""
_LZ4_BLOCK_SIZE_MASK: Final = 0x7FFF_FFFF
_LZ4_EMPTY_BLOCKS: Final = (0x8000_0000, 1)
"""The size field of a block without content, uncompressed and compressed. Java takes either for
the end of the frame."""

_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_ZSTD_SINGLE_SEGMENT: Final = 0x20
_ZSTD_CONTENT_CHECKSUM: Final = 0x04
_ZSTD_DICTIONARY: Final = 0x03
"""The bits of the byte after the magic of a zstd frame (RFC 8878 §3.1.1.1.1)."""
_ZSTD_REPEATED_BYTE: Final = 1
"""The type of a block whose content is one byte, whatever its size is."""

RECHECKED_METHODS: Final = (GZIP, LZ4)
"""The methods for which :func:`is_portable_body` can be false."""
_METHOD_AT: Final = 1
"""The lower byte of the attributes, with which a body begins."""

_MAX_BLOCKS: Final = 1024
"""Of one frame of lz4 or zstd. A body of 4 MiB has at most 64 blocks of the usual sizes."""

_PIECE_BYTES: Final = 32 * 1024
"""One step of compression takes this much. It is also the size of a block of snappy-java."""

_BYTE_COST: Final = 3
_GZIP_BYTE_COST: Final = 20
_BLOCK_COST: Final = 3_000
"""The estimated nanoseconds for a byte, for a byte that gzip compresses, and for a block of
snappy."""


def compress(plain: bytes, method: int, work: WorkMeter) -> Generator[None, None, bytes]:
    """Compress in a form that all of Kafka's clients read. Raises CodecUnavailable."""
    if method == UNCOMPRESSED:
        return plain
    cost = min(len(plain), _PIECE_BYTES) * (_GZIP_BYTE_COST if method == GZIP else _BYTE_COST)
    parts = []
    for part in _compressed_parts(plain, method):
        parts.append(part)
        if work.ends_slice(cost):
            yield
    return b"".join(parts)


def decompress(
    data: Buffer, method: int, limit_bytes: int, work: WorkMeter
) -> Generator[None, None, bytes]:
    """Return the plain bytes of ``data``.

    Raises:
        BatchTooLarge: the output would have more than ``limit_bytes``.
        InvalidBatch: the method is unknown, or the data is damaged.
        CodecUnavailable: the library is not installed.
    """
    data = bytes(data)
    if method == UNCOMPRESSED:
        return data
    if method == GZIP:
        return (yield from _gzip(data, limit_bytes, work))
    if method > ZSTD:
        raise InvalidRecord(f"unknown codec {method}: use gzip, snappy, lz4 or zstd")
    if _needs_zstd_library(method):
        return (yield from _zstd_frames(data, limit_bytes, work))
    name = NAMES[method]
    cramjam = cramjam_library(name)
    try:
        if method != SNAPPY:
            plain = bytes(getattr(cramjam, name).decompress(data, max_output_size=limit_bytes))
        elif data.startswith(_XERIAL_MAGIC):
            return (yield from _xerial(cramjam, data, limit_bytes, work))
        else:
            plain = _snappy(cramjam, data, limit_bytes, limit_bytes)
    except cramjam.OutputLimitExceededError as error:
        raise BatchTooLarge(limit_bytes) from error
    except cramjam.DecompressionError as error:
        raise _damaged(name, str(error)) from error
    if work.ends_slice(len(plain) * _BYTE_COST):
        yield
    return plain


def is_portable(data: Buffer, method: int) -> bool:
    """Whether Kafka's consumers can read ``data``, which :func:`decompress` has accepted. Our
    libraries accept more than theirs, and a consumer cannot get past a batch that it cannot read.
    """
    if method == LZ4:
        return _is_one_lz4_frame(data)
    if method == GZIP:
        return not data[_GZIP_FLAGS_AT] & _GZIP_TEXTS
    if method == ZSTD:
        return _is_one_zstd_frame(data)
    if method == SNAPPY and data[: len(_XERIAL_MAGIC)] == _XERIAL_MAGIC:
        return data[: len(_XERIAL_HEADER)] == _XERIAL_HEADER
    return True


def is_portable_body(body: Buffer) -> bool:
    """As :func:`is_portable`, for the stored body of a Kafka batch. Release 0.4 has stored some
    forms of lz4 and gzip that are not."""
    method = body[_METHOD_AT] & METHOD_MASK
    return method not in RECHECKED_METHODS or is_portable(body[FIELDS.size :], method)


def _is_one_lz4_frame(data: Buffer) -> bool:
    """Whether ``data`` is exactly one lz4 frame whose blocks are independent and not empty, as Java
    requires."""
    at = len(_LZ4_MAGIC)
    if len(data) <= at or data[:at] != _LZ4_MAGIC:
        return False
    flags = data[at]
    if not flags & _LZ4_INDEPENDENT_BLOCKS or flags & _LZ4_DICTIONARY:
        return False
    # The flags, the size of blocks and the checksum of the header have one byte each.
    at += 3 + (8 if flags & _LZ4_CONTENT_SIZE else 0)
    for _ in range(_MAX_BLOCKS):
        size = int.from_bytes(data[at : at + 4], "little")
        at += 4
        if not size:
            return len(data) == at + (4 if flags & _LZ4_CONTENT_CHECKSUM else 0)
        if size in _LZ4_EMPTY_BLOCKS:
            return False
        at += (size & _LZ4_BLOCK_SIZE_MASK) + (4 if flags & _LZ4_BLOCK_CHECKSUMS else 0)
    return False


def _is_one_zstd_frame(data: Buffer) -> bool:
    """Whether ``data`` is exactly one zstd frame. Some consumers read only the first."""
    at = len(_ZSTD_MAGIC)
    if len(data) <= at or data[:at] != _ZSTD_MAGIC or data[at] & _ZSTD_DICTIONARY:
        return False
    flags = data[at]
    # The two highest bits say how wide the size of the content is. A frame of one segment always
    # has that size, and any other frame has a byte for its window.
    widths = (1, 2, 4, 8) if flags & _ZSTD_SINGLE_SEGMENT else (1, 3, 5, 9)
    at += 1 + widths[flags >> 6]
    for _ in range(_MAX_BLOCKS):
        # From the lowest bit on: whether the block is the last, two bits for its type, its size.
        block = int.from_bytes(data[at : at + 3], "little")
        at += 3 + (1 if block >> 1 & 3 == _ZSTD_REPEATED_BYTE else block >> 3)
        if block & 1:
            return len(data) == at + (4 if flags & _ZSTD_CONTENT_CHECKSUM else 0)
    return False


def _needs_zstd_library(method: int) -> bool:
    return method == ZSTD and not has_cramjam() and has_library(ZSTD_MODULE)


def _compressed_parts(plain: bytes, method: int) -> Iterator[bytes]:
    """Iterate over the parts of the compressed data. Each takes little time, but zstd has only one,
    because some clients need the size of the content in its frame."""
    pieces = (plain[at : at + _PIECE_BYTES] for at in range(0, len(plain), _PIECE_BYTES))
    if method == GZIP:
        stream = zlib.compressobj(_GZIP_LEVEL, wbits=_GZIP_WINDOW)
        yield from map(stream.compress, pieces)
        yield stream.flush()
    elif method == SNAPPY:
        snappy = cramjam_library("snappy").snappy
        yield _XERIAL_HEADER
        for block in map(snappy.compress_raw, pieces):
            yield len(block).to_bytes(4) + bytes(block)
    elif method == LZ4:
        lz4 = cramjam_library("lz4").lz4
        frame = lz4.Compressor(level=0, content_checksum=False, block_linked=False)
        for piece in pieces:
            frame.compress(piece)
            yield b""
        yield bytes(frame.finish())
    elif has_library(ZSTD_MODULE):
        yield zstd_library().compress(plain, _ZSTD_LEVEL)
    else:
        yield bytes(cramjam_library("zstd").zstd.compress(plain, _ZSTD_LEVEL))


def _zstd_frames(data: bytes, limit_bytes: int, work: WorkMeter) -> Generator[None, None, bytes]:
    """Decompress zstd without cramjam. As there, ``data`` may have several frames."""
    zstd = zstd_library()
    plain = bytearray()
    while data:
        frame = zstd.ZstdDecompressor()
        try:
            part = frame.decompress(data, limit_bytes - len(plain) + 1)
        except zstd.ZstdError as error:
            raise _damaged("zstd", str(error)) from error
        plain += part
        if len(plain) > limit_bytes:
            raise BatchTooLarge(limit_bytes)
        if not frame.eof:
            raise _damaged("zstd", "the frame is truncated")
        data = frame.unused_data
        if work.ends_slice(_BLOCK_COST + len(data) + len(part) * _BYTE_COST):
            yield
    return bytes(plain)


def _gzip(data: bytes, limit_bytes: int, work: WorkMeter) -> Generator[None, None, bytes]:
    stream = zlib.decompressobj(_GZIP_WINDOW)
    parts, room_bytes, at = [], limit_bytes, 0
    while not stream.eof:
        piece = stream.unconsumed_tail
        if not piece:
            piece = data[at : at + _GZIP_INPUT_BYTES]
            at += len(piece)
        try:
            # One byte more than there is room for shows that the output is too large.
            part = stream.decompress(piece, min(room_bytes + 1, _GZIP_OUTPUT_BYTES))
        except zlib.error as error:
            raise _damaged("gzip", str(error)) from error
        if not piece and not part:
            raise _damaged("gzip", "the stream is truncated")
        room_bytes -= len(part)
        if room_bytes < 0:
            raise BatchTooLarge(limit_bytes)
        parts.append(part)
        if work.ends_slice((len(piece) + len(part)) * _BYTE_COST):
            yield
    if stream.unused_data or at < len(data):
        raise _damaged("gzip", "bytes follow the stream")
    return b"".join(parts)


def _xerial(
    cramjam: ModuleType, data: bytes, limit_bytes: int, work: WorkMeter
) -> Generator[None, None, bytes]:
    """The framing of snappy-java: a header, then raw blocks that each follow their length."""
    plain, at = bytearray(), len(_XERIAL_HEADER)
    while at < len(data):
        begin = at + 4
        at = begin + int.from_bytes(data[at:begin])
        if at > len(data):
            raise _damaged("snappy", "a block is truncated")
        block = _snappy(cramjam, data[begin:at], limit_bytes - len(plain), limit_bytes)
        plain += block
        if work.ends_slice(_BLOCK_COST + len(block) * _BYTE_COST):
            yield
    return bytes(plain)


def _snappy(cramjam: ModuleType, block: bytes, room_bytes: int, limit_bytes: int) -> bytes:
    """Decompress one raw block, which states its own size. ``room_bytes`` is what is left of
    ``limit_bytes``, the limit that the error names."""
    if cramjam.snappy.decompress_raw_len(block) > room_bytes:
        raise BatchTooLarge(limit_bytes)
    return bytes(cramjam.snappy.decompress_raw(block))


def _damaged(name: str, detail: str) -> InvalidBatch:
    return InvalidBatch(f"the records are not valid {name} data: {detail}")
