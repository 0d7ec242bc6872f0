"""Decompresses the records of a Kafka batch, with a limit on the output.

gzip needs only the standard library. The other codecs need cramjam, which is imported on first use.
It decompresses lz4, zstd and raw snappy in one step, which takes up to 8 ms for 4 MiB.

A few bytes can expand to gigabytes, so the limit applies during the work and not after it. The
functions are generators: they yield when ``work`` says that other tasks should run, and return the
bytes. ``incoming.py`` calls :func:`decompress` for a batch of a Produce request, in the event loop.
``work`` adds up the estimated time, and ``ends_slice`` is True when a pause is due.
"""

import zlib
from collections.abc import Generator
from types import ModuleType
from typing import Final

from quorumlog.errors import CodecUnavailable, InvalidBatch
from quorumlog.kafka.batches.errors import BatchTooLarge, InvalidRecord
from quorumlog.kafka.batches.work import Work

_NAMES: Final = {1: "gzip", 2: "snappy", 3: "lz4", 4: "zstd"}

_GZIP_WINDOW: Final = 16 + zlib.MAX_WBITS
"""With 16 added, zlib expects the header of gzip."""
_GZIP_INPUT_BYTES: Final = 64 * 1024
_GZIP_OUTPUT_BYTES: Final = 256 * 1024

_XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
_XERIAL_HEADER_SIZE: Final = 16

_BYTE_COST: Final = 3
_BLOCK_COST: Final = 3_000
"""The estimated nanoseconds for a byte, and for a block of snappy."""


def decompress(
    data: bytes, codec: int, limit_bytes: int, work: Work
) -> Generator[None, None, bytes]:
    """Return the plain records. ``codec`` is the number in the attributes of the batch, and not 0.

    Raises:
        BatchTooLarge: the output would have more than ``limit_bytes``.
        InvalidBatch: the codec is unknown, or the data is damaged.
        CodecUnavailable: cramjam is not installed.
    """
    name = _NAMES.get(codec)
    if name is None:
        raise InvalidRecord(f"unknown codec {codec}: use gzip, snappy, lz4 or zstd")
    if name == "gzip":
        return (yield from _gzip(data, limit_bytes, work))
    cramjam = _library(name)
    try:
        if name != "snappy":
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


def _gzip(data: bytes, limit_bytes: int, work: Work) -> Generator[None, None, bytes]:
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
    cramjam: ModuleType, data: bytes, limit_bytes: int, work: Work
) -> Generator[None, None, bytes]:
    """The framing of snappy-java: a header, then raw blocks that each follow their length."""
    plain, at = bytearray(), _XERIAL_HEADER_SIZE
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


def _library(name: str) -> ModuleType:
    try:
        import cramjam
    except ImportError as error:
        raise CodecUnavailable(
            f"this node cannot decompress {name}: run `pip install 'quorumlog[kafka]'` on it, or "
            "let the producer use gzip"
        ) from error
    return cramjam
