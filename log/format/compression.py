"""The codecs of stored batches: turns any body into a *plain* one, our uncompressed protobuf.

A *codec* is the number in the header of a batch that says how its body is encoded. A *method* is
one of Kafka's ways to compress (``libraries.py``), 0 for none:

==============  ================================================================================
codec           body
==============  ================================================================================
0               plain
1               one zstd frame (RFC 8878) of a plain body, which a native producer has made
8 + method      *packed*: a plain body that a node has compressed with the method, 1 to 4
16 + method     Kafka's body, whose records are compressed with the method
48 + method     the same, and the two times at its beginning are bounds of those of its records
==============  ================================================================================

All releases read 0 and 1. A node translates the others for a
client that has not named their method in its request (docs/design/kafka.md).

``body_crc`` and ``body_length`` in the header are those of the stored body. So batches can be
stored and forwarded without decompression. A body may come from any client, so :func:`decompress`
limits its memory.

Every client imports this module, and most never meet the codecs of release 0.4. So the modules for
these are imported at their first use.
"""

import struct
from collections.abc import Generator, Iterable
from dataclasses import replace
from functools import cache
from types import ModuleType
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidArgument, InvalidBatch
from quorumlog.log.format import loops
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    CODEC_NONE,
    CODEC_PACKED,
    CODEC_ZSTD,
    MAX_BODY_BYTES,
    Batch,
    Draft,
    verified_header,
)
from quorumlog.log.format.kafka.work import WorkMeter, at_once
from quorumlog.log.format.libraries import NAMES, UNCOMPRESSED, ZSTD, is_available, zstd_library
from quorumlog.types import Buffer

CODECS: Final = {"zstd": CODEC_ZSTD}
"""The codecs by the names that producers use."""

_METHODS: Final = range(len(NAMES))
_METHOD_OF: Final = {
    CODEC_NONE: UNCOMPRESSED,
    CODEC_ZSTD: ZSTD,
    **{CODEC_PACKED | method: method for method in _METHODS[1:]},
    **{CODEC_KAFKA | method: method for method in _METHODS},
    **{CODEC_KAFKA | CODEC_BOUNDED | method: method for method in _METHODS},
}

UNCOMPRESSED_KAFKA: Final = (CODEC_KAFKA | CODEC_BOUNDED, CODEC_KAFKA)

_AROUND_BODY: Final = struct.Struct("<4s8x57sx6sI")
_WITH_BODY: Final = struct.Struct("<4sII57sB6s")
"""A header without ``body_crc``, ``body_length`` and ``codec``, and one with them."""

DEFAULT_LEVEL: Final = 3
MAX_DECODED_BYTES: Final = 4 * 1024 * 1024
"""A reader decodes compressed batches together until their records have this size."""

MAX_LEVEL: Final = 22
"""Levels are 1 (fastest) to 22 (smallest, with many times the memory and time)."""

WINDOW_LOG_MAX: Final = 23
"""The largest accepted window is 8 MiB, which RFC 8878 §3.1.1.1.2 expects every decoder to
support."""


def require_codec(codec: int) -> None:
    """Check whether a native producer may use ``codec``, and whether this process can read it.

    Raises:
        InvalidBatch: the codec is unknown.
        CodecUnavailable: its library is not installed.
    """
    if codec == CODEC_ZSTD:
        zstd_library()
    elif codec != CODEC_NONE:
        raise InvalidBatch(f"unknown codec {codec}: a producer can use 0 (none) and 1 (zstd)")


def method_of(codec: int) -> int:
    """The method of compression in ``codec``. Raises InvalidBatch if the codec is unknown."""
    method = _METHOD_OF.get(codec)
    if method is None:
        raise InvalidBatch(f"unknown codec {codec}: read the batch with a newer release")
    return method


def name_of(codec: int) -> str:
    """The name of ``codec`` for people, or its number if it is unknown."""
    if codec not in _METHOD_OF:
        return str(codec)
    method = _METHOD_OF[codec]
    name = NAMES[method] if method else "none"
    return f"kafka-{name}" if codec & CODEC_KAFKA else name


def readable_methods() -> int:
    """The field ``methods`` of a request: a bit for each method that this process can read."""
    return sum(1 << method for method in _METHODS if is_available(method))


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


def pack(plain: bytes, method: int, work: WorkMeter) -> Generator[None, None, tuple[bytes, int]]:
    """As :func:`shrink`, with any method and with pauses."""
    from quorumlog.log.format.kafka import compression

    packed = yield from compression.compress(plain, method, work)
    if len(packed) < len(plain):
        return packed, CODEC_PACKED | method
    return plain, CODEC_NONE


def shrink_like(plain: bytes, codec: int, level: int = DEFAULT_LEVEL) -> tuple[bytes, int]:
    """As :func:`shrink`, for a body that replaces one with ``codec``. It keeps the method, because
    the readers of the batch may have no other. ``level`` applies only to ``CODEC_ZSTD``."""
    if codec == CODEC_ZSTD:
        return shrink(plain, level)
    return at_once(pack(plain, method_of(codec), WorkMeter()))


def with_method(draft: Draft, name: str) -> Draft:
    """Return ``draft`` compressed with the method ``name``, unless that makes it larger. Errors
    as :func:`decompress`."""
    plain = bytes(decompress(draft.body, draft.codec))
    body, codec = at_once(pack(plain, NAMES.index(name), WorkMeter()))
    return replace(draft, body=body, body_crc=crc32c(body), codec=codec)


def decompress(body: Buffer, codec: int, limit_bytes: int = MAX_BODY_BYTES) -> Buffer:
    """Return the plain body for ``body``. Without a codec, that is ``body`` itself.

    Uses memory for about ``limit_bytes`` and a window, whatever the body says. Kafka's body can
    take microseconds for each record, so the event loop of a node uses :func:`plain_in_steps`.

    Raises:
        InvalidBatch: the codec is unknown, the body is damaged or truncated, data follows it, or
            it contains more than ``limit_bytes``.
        CodecUnavailable: the library is not installed.
    """
    if codec == CODEC_NONE:
        return body
    if codec == CODEC_ZSTD:
        return _from_frame(body, limit_bytes)
    return at_once(plain_in_steps(body, codec, WorkMeter(), limit_bytes))


def plain_in_steps(
    body: Buffer, codec: int, work: WorkMeter, limit_bytes: int = MAX_BODY_BYTES
) -> Generator[None, None, bytes]:
    """As :func:`decompress`, but yields whenever ``work`` says that other tasks should run."""
    data = yield from inflate(body, codec, work, limit_bytes)
    if not codec & CODEC_KAFKA:
        return data
    _, layout = _kafka_modules()
    # The limit of a record was checked by the leader, and can be another one in each cluster.
    no_limit = 2 * limit_bytes
    plain = yield from loops.from_kafka.translate(
        data, layout.fields_of(body), no_limit, limit_bytes, work
    )
    return plain


def inflate(
    body: Buffer, codec: int, work: WorkMeter, limit_bytes: int = MAX_BODY_BYTES
) -> Generator[None, None, bytes]:
    """Only undo the compression: the result is a plain body, or Kafka's records. Errors as
    :func:`decompress`."""
    if codec == CODEC_NONE:
        return bytes(body)
    if codec == CODEC_ZSTD:
        return _from_frame(body, limit_bytes)
    compression, layout = _kafka_modules()
    if codec in UNCOMPRESSED_KAFKA:
        return bytes(body[layout.FIELDS.size :])
    method = method_of(codec)
    if codec & CODEC_KAFKA:
        body = memoryview(body)[layout.FIELDS.size :]
    data: bytes = yield from compression.decompress(body, method, limit_bytes, work)
    return data


def uncompressed_kafka(body: Buffer, codec: int) -> Buffer:
    """Kafka's ``body`` with decompressed records. Errors as :func:`decompress`."""
    if codec in UNCOMPRESSED_KAFKA:
        return body
    _, layout = _kafka_modules()
    layout.fields_of(body)  # raises if it is too short
    return bytes(body[: layout.FIELDS.size]) + at_once(inflate(body, codec, WorkMeter()))


@cache
def _kafka_modules() -> tuple[ModuleType, ModuleType]:
    """An import statement for each batch would cost more than a small batch does."""
    from quorumlog.log.format.kafka import compression, layout

    return compression, layout


def for_any_reader(batch: Batch, work: WorkMeter) -> Generator[None, None, Batch]:
    """Return ``batch`` with a codec that every release reads. Its checksum must have been verified,
    because the result gets a new one. Errors as :func:`decompress`."""
    if batch.header.codec <= CODEC_ZSTD:
        return batch
    body = yield from plain_in_steps(batch.body, batch.header.codec, work)
    head = plain_head(batch.head, body)
    return Batch(verified_header(head), head, body)


def plain_head(head: Buffer, plain: bytes) -> bytes:
    """The encoded header ``head`` for ``plain`` as the body. A wrong checksum remains wrong."""
    magic, place, flags, header_crc = _AROUND_BODY.unpack(head)
    fields: bytes = _WITH_BODY.pack(magic, crc32c(plain), len(plain), place, CODEC_NONE, flags)
    error: int = header_crc ^ crc32c(head[:-4])
    return fields + (crc32c(fields) ^ error).to_bytes(4, "little")


def first_batches(batches: Iterable[Batch]) -> list[Batch]:
    """Return as many of the first ``batches`` as a reader can decode at once, and at least one
    if there is any.

    A limit on the stored bytes is not enough, because one MiB of compressed batches can have
    gigabytes of records. Errors as :func:`decompress`.
    """
    taken, size_bytes = [], 0
    for batch in batches:
        taken.append(batch)
        if method_of(batch.header.codec) != UNCOMPRESSED:
            size_bytes += _plain_size(batch)
            if size_bytes >= MAX_DECODED_BYTES:
                break
    return taken


def _from_frame(body: Buffer, limit_bytes: int) -> bytes:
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


def _plain_size(batch: Batch) -> int:
    """Return the size of the body after decompression. Unless the body states its size, it is
    decompressed to find out."""
    size_bytes = stated_size(batch.body) if batch.header.codec == CODEC_ZSTD else None
    return size_bytes or len(at_once(inflate(batch.body, batch.header.codec, WorkMeter())))


def stated_size(frame: Buffer) -> int | None:
    """Return the size after decompression that a zstd frame states, or None if it states none."""
    zstd = zstd_library()
    try:
        size_bytes: int | None = zstd.get_frame_info(frame).decompressed_size
    except zstd.ZstdError:
        return None
    return size_bytes
