"""Translates fetched batches for a reader that cannot decode them as they are stored.

A batch can have Kafka's body, or one that a node has compressed
(``log/format/compression.py``). A client names the methods of compression that it can read in the
field ``methods`` of its request. Clients of earlier releases and of other languages name none. So
do the readers inside a node, because the translation here lets heartbeats pass, and theirs would
not.
"""

import struct
from dataclasses import replace
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import CodecUnavailable
from quorumlog.log.format.batch import (
    CODEC_ZSTD,
    HEADER_SIZE,
    decode_header,
)
from quorumlog.log.format.compression import plain_head, plain_in_steps
from quorumlog.log.format.kafka.work import BATCH, WorkMeter
from quorumlog.log.format.libraries import METHOD_MASK, NAMES
from quorumlog.server.partition.values import Fetch
from quorumlog.types import Buffer

NO_METHODS: Final = 0
ALL_METHODS: Final = (1 << len(NAMES)) - 1

_BODY: Final = struct.Struct("<4xII57xB")
"""``body_crc``, ``body_length`` and ``codec`` of a header, which the log has checked."""


def needs_translation(fetch: Fetch, methods: int) -> bool:
    """Whether ``fetch`` has a batch that a reader of ``methods`` cannot decode."""
    if methods == ALL_METHODS or fetch.is_plain:
        return False
    data, at = fetch.data, 0
    while at + HEADER_SIZE <= len(data):
        _, body_length, codec = _BODY.unpack_from(data, at)
        if codec > CODEC_ZSTD and not _can_read(codec, methods):
            return True
        at += HEADER_SIZE + body_length
    return False


async def translated(fetch: Fetch, methods: int, max_bytes: int) -> Fetch:
    """Return ``fetch`` with batches that a reader of ``methods`` can decode.

    Translated batches are not compressed. So the result may end earlier: it has at most
    ``max_bytes``, unless its first batch is larger.

    Raises:
        CodecUnavailable: this node lacks the library too.
        ProtocolError, InvalidBatch: a batch is damaged.
    """
    if not needs_translation(fetch, methods):
        return fetch
    data = memoryview(fetch.data)
    work = WorkMeter()
    parts: list[Buffer] = []
    at = size_bytes = 0
    next_offset = fetch.next_offset
    while at + HEADER_SIZE <= len(data):
        body_crc, body_length, codec = _BODY.unpack_from(data, at)
        body_at = at + HEADER_SIZE
        head: Buffer = data[at:body_at]
        body: Buffer = data[body_at : body_at + body_length]
        # A damaged batch stays as it is, so that the reader finds its checksum wrong.
        if not _can_read(codec, methods) and crc32c(body) == body_crc:
            body = await _in_steps(body, codec, work)
            head = plain_head(head, body)
        batch_bytes = HEADER_SIZE + len(body)
        size_bytes += batch_bytes
        if parts and size_bytes > max_bytes:
            break
        parts += head, body
        at = body_at + body_length
        if size_bytes + batch_bytes > max_bytes:
            break  # the next batch would probably be translated in vain
    if at < len(data):
        next_offset = decode_header(parts[-2]).next_offset
    return replace(fetch, data=b"".join(parts), next_offset=next_offset)


def _can_read(codec: int, methods: int) -> bool:
    return codec <= CODEC_ZSTD or bool(methods >> (codec & METHOD_MASK) & 1)


async def _in_steps(body: Buffer, codec: int, work: WorkMeter) -> bytes:
    if work.ends_slice(BATCH):
        await defer_if_long(Work.READ)
    steps = plain_in_steps(body, codec, work)
    try:
        while True:
            next(steps)
            await defer_if_long(Work.READ)
    except StopIteration as end:
        result: bytes = end.value
        return result
    except CodecUnavailable as error:
        raise CodecUnavailable(f"the node cannot translate a batch: {error}") from error
