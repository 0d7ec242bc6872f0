"""Compresses the bodies of batches with zstd (RFC 8878). The library is imported on first use.

A compressed body is exactly one zstd frame. ``body_crc`` and ``body_length`` in the header are
those of the frame. So batches can be stored and forwarded without decompression.

Producers call :func:`shrink`, and so does the log when it builds a batch from some records of a
compressed one. A *codec* is the number in the header of a batch that says how its body is
compressed. A frame may come from any client, so :func:`decompress` limits its memory.
"""

import sys
from collections.abc import Iterable
from contextlib import suppress
from types import ModuleType
from typing import Final

from quorumlog.errors import CodecUnavailable, InvalidArgument, InvalidBatch
from quorumlog.log.format.batch import CODEC_NONE, CODEC_ZSTD, MAX_BODY_BYTES, Batch
from quorumlog.types import Buffer

CODECS: Final = {"zstd": CODEC_ZSTD}
"""The codecs by the names that producers use."""

DEFAULT_LEVEL: Final = 3
_MAX_EXPANDED_BYTES: Final = 16 * 1024 * 1024
""":func:`first_batches` stops when the compressed batches have this size after decompression."""

MAX_LEVEL: Final = 22
"""Levels are 1 (fastest) to 22 (smallest, with many times the memory and time)."""

WINDOW_LOG_MAX: Final = 23
"""The largest accepted window is 8 MiB, which RFC 8878 §3.1.1.1.2 expects every decoder to
support."""


def require_codec(codec: int) -> None:
    """Check whether bodies with ``codec`` can be written and read in this process.

    Raises:
        InvalidBatch: the codec is unknown.
        CodecUnavailable: its library is not installed.
    """
    if codec == CODEC_ZSTD:
        zstd_library()
    elif codec != CODEC_NONE:
        raise InvalidBatch(f"unknown codec {codec}: this release supports 0 (none) and 1 (zstd)")


def check_level(level: int) -> None:
    """Raise InvalidArgument unless ``level`` is one of zstd's levels, 1 to 22."""
    if not isinstance(level, int) or not 1 <= level <= MAX_LEVEL:
        raise InvalidArgument(f"the compression level must be 1 to {MAX_LEVEL}, not {level!r}")


def compress(body: Buffer, level: int = DEFAULT_LEVEL) -> bytes:
    """``body`` as one zstd frame. Takes about 3 ms for 1 MiB of JSON at level 3.

    Raises:
        CodecUnavailable: the library is not installed.
        InvalidArgument: the level does not exist.
    """
    check_level(level)
    frame: bytes = zstd_library().compress(body, level)
    return frame


def shrink(body: bytes, level: int = DEFAULT_LEVEL) -> tuple[bytes, int]:
    """The body to store and its codec: compressed if that is smaller. Errors as
    :func:`compress`."""
    frame = compress(body, level)
    if len(frame) < len(body):
        return frame, CODEC_ZSTD
    return body, CODEC_NONE


def decompress(body: Buffer, codec: int, limit_bytes: int = MAX_BODY_BYTES) -> Buffer:
    """Decompress ``body``. Without a codec, ``body`` itself is returned.

    Uses memory for at most ``limit_bytes`` and a window of 8 MiB, whatever the frame says.

    Raises:
        InvalidBatch: the codec is unknown, the frame is damaged or truncated, data follows it, or
            it contains more than ``limit_bytes``.
        CodecUnavailable: the library is not installed.
    """
    if codec == CODEC_NONE:
        return body
    require_codec(codec)
    zstd = zstd_library()
    bounds = {zstd.DecompressionParameter.window_log_max: WINDOW_LOG_MAX}
    decompressor = zstd.ZstdDecompressor(options=bounds)
    try:
        # One byte more tells a body that is too large from one that has exactly the limit.
        plain: bytes = decompressor.decompress(body, limit_bytes + 1)
    except zstd.ZstdError as error:
        raise InvalidBatch(f"the body is not a zstd frame: {error}") from error
    if len(plain) > limit_bytes:
        raise InvalidBatch(f"the decompressed body is larger than {limit_bytes} bytes")
    if not decompressor.eof:
        raise InvalidBatch("the body's zstd frame is truncated")
    if decompressor.unused_data:
        raise InvalidBatch(f"{len(decompressor.unused_data)} bytes follow the zstd frame")
    return plain


def first_batches(batches: Iterable[Batch]) -> list[Batch]:
    """Return as many of the first ``batches`` as a reader can decode at once, and at least one
    if there is any.

    A limit on the stored bytes is not enough, because one MiB of compressed batches can have
    gigabytes of records. Errors as :func:`decompress`.
    """
    taken, size_bytes = [], 0
    for batch in batches:
        taken.append(batch)
        if batch.header.codec != CODEC_NONE:
            size_bytes += _plain_size(batch)
            if size_bytes >= _MAX_EXPANDED_BYTES:
                break
    return taken


def _plain_size(batch: Batch) -> int:
    """Return the size of the body after decompression. A frame need not state its size, and is
    then decompressed to find out."""
    zstd = zstd_library()
    with suppress(zstd.ZstdError):
        if size_bytes := zstd.get_frame_info(batch.body).decompressed_size:
            return int(size_bytes)
    return len(decompress(batch.body, batch.header.codec))


def zstd_library() -> ModuleType:
    """Return the module for zstd, which Python has from 3.14 on. Raises CodecUnavailable."""
    try:
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd
    except ImportError as error:
        raise CodecUnavailable(
            "the zstd library is not installed: run `pip install 'quorumlog[zstd]'`"
        ) from error
    return zstd
