"""Translates fetched batches for a reader that cannot decode them as they are stored.

From feature level 0.4 on, a batch can have Kafka's body, or one that a node has compressed
(``log/format/compression.py``). A client names the methods of compression that it can read in the
field ``methods`` of its request. Clients of earlier releases and of other languages name none. So
do the readers inside a node, because the translation here lets heartbeats pass, and theirs would
not.
"""

import struct
from dataclasses import replace
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.broker.values import Fetch
from quorumlog.errors import CodecUnavailable
from quorumlog.log.format.batch import (
    CODEC_ZSTD,
    HEADER_SIZE,
    Batch,
    decode_header,
    join_batches,
)
from quorumlog.log.format.compression import for_any_reader
from quorumlog.log.format.kafka.work import BATCH, Work
from quorumlog.log.format.libraries import METHOD_MASK, NAMES
from quorumlog.runtime.time_slices import TimeSlices

NO_METHODS: Final = 0
ALL_METHODS: Final = (1 << len(NAMES)) - 1

_LENGTH_AND_CODEC: Final = struct.Struct("<8xI57xB")
"""``body_length`` and ``codec`` of a header, which the log has checked."""


def needs_translation(fetch: Fetch, methods: int) -> bool:
    """Whether ``fetch`` has a batch that a reader of ``methods`` cannot decode."""
    if methods == ALL_METHODS or fetch.is_plain:
        return False
    data, at = fetch.data, 0
    while at + HEADER_SIZE <= len(data):
        body_length, codec = _LENGTH_AND_CODEC.unpack_from(data, at)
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
    slices, work = TimeSlices(), Work()
    batches: list[Batch] = []
    at = size_bytes = 0
    while at < len(data):
        header = decode_header(data, at)
        body_at = at + HEADER_SIZE
        batch = Batch(header, data[at:body_at], data[body_at : at + header.size_bytes])
        # A damaged batch stays as it is, so that the reader finds its checksum wrong.
        if not _can_read(header.codec, methods) and crc32c(batch.body) == header.body_crc:
            batch = await _in_slices(batch, work, slices)
        size_bytes += batch.size_bytes
        if batches and size_bytes > max_bytes:
            break
        batches.append(batch)
        at += header.size_bytes
        if size_bytes + batch.size_bytes > max_bytes:
            break  # the next batch would probably be translated in vain
    next_offset = fetch.next_offset if at >= len(data) else batches[-1].header.next_offset
    return replace(fetch, data=join_batches(batches), next_offset=next_offset)


def _can_read(codec: int, methods: int) -> bool:
    return codec <= CODEC_ZSTD or bool(methods >> (codec & METHOD_MASK) & 1)


async def _in_slices(batch: Batch, work: Work, slices: TimeSlices) -> Batch:
    if work.ends_slice(BATCH):
        await slices.pause_if_due()
    steps = for_any_reader(batch, work)
    try:
        while True:
            next(steps)
            await slices.pause_if_due()
    except StopIteration as end:
        result: Batch = end.value
        return result
    except CodecUnavailable as error:
        raise CodecUnavailable(f"the node cannot translate a batch: {error}") from error
