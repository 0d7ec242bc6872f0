"""Builds and parses Kafka's record batches with other projects' code."""

import gzip
from functools import partial
from typing import NamedTuple

import cramjam
from aiokafka import codec
from fastcrc.crc32 import iscsi as crc32c
from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder

TIME_MS = 1_700_000_000_000

CODECS = {
    "none": (0, bytes),
    "gzip": (1, partial(gzip.compress, mtime=0)),
    "xerial": (2, codec.snappy_encode),
    "snappy": (2, cramjam.snappy.compress_raw),
    "lz4": (3, codec.lz4_encode),
    "zstd": (4, codec.zstd_encode),
}
_DECODERS = {2: codec.snappy_decode, 3: codec.lz4_decode, 4: codec.zstd_decode}


class Sent(NamedTuple):
    value: bytes | None = b"v"
    key: bytes | None = None
    headers: tuple = ()
    time_ms: int = TIME_MS


def built(records, compression="none", producer=(-1, -1, -1)) -> bytes:
    builder = DefaultRecordBatchBuilder(2, 0, False, *producer, 1 << 30)
    for delta, record in enumerate(records):
        builder.append(delta, record.time_ms, record.key, record.value, list(record.headers))
    plain = bytes(builder.build())
    number, compress = CODECS[compression]
    return repaired(plain[:22] + bytes([number]) + plain[23:61] + bytes(compress(plain[61:])))


def repaired(batch: bytes) -> bytes:
    """Correct the length, the magic and the checksum."""
    if len(batch) < 61:
        return batch
    length, rest = (len(batch) - 12).to_bytes(4), batch[21:]
    return batch[:8] + length + batch[12:16] + b"\x02" + crc32c(rest).to_bytes(4) + rest


def methods_in(data: bytes) -> list[int]:
    """The number of the compression of each batch."""
    return [batch[22] & 7 for batch in _split(data)]


def readable(data: bytes) -> bytes:
    """``data`` for kafka-python, which has only gzip without further packages."""
    batches = []
    for batch in _split(data):
        decode = _DECODERS.get(batch[22] & 7)
        if decode is None:
            batches.append(batch)
            continue
        assert repaired(batch) == batch
        attributes = bytes([batch[22] & ~7])
        batches.append(repaired(batch[:22] + attributes + batch[23:61] + decode(batch[61:])))
    return b"".join(batches)


def _split(data: bytes):
    at = 0
    while at < len(data):
        end = at + 12 + int.from_bytes(data[at + 8 : at + 12])
        yield bytes(data[at:end])
        at = end


def batches_in(data: bytes) -> list:
    batches = list(MemoryRecords(readable(data)))
    assert all(batch.validate_crc() for batch in batches)
    return batches


def records_in(data: bytes) -> dict[int, Sent]:
    return {
        record.offset: Sent(record.value, record.key, tuple(record.headers), record.timestamp)
        for batch in batches_in(data)
        for record in batch
    }


def finished(translation):
    try:
        while True:
            next(translation)
    except StopIteration as end:
        return end.value
