"""Fuzz targets for the bodies of stored batches, encryption, and complete segments."""

import os
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from datetime import date
from functools import cache
from random import Random
from typing import Final

from fuzz.repair import repair_batches, repair_segment_header, repair_slots
from fuzz.target import Target, expect, file_with
from quorumlog._base.runtime.system import SystemClock
from quorumlog.errors import ConfigError, Corrupt, InvalidBatch, OffsetOutOfRange, ProtocolError
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import (
    CODEC_NONE,
    CODEC_ZSTD,
    SPARSE,
    Batch,
    BatchHeader,
    Draft,
    Kind,
    iterate_batches,
    join_batches,
)
from quorumlog.log.format.compression import compress, decompress
from quorumlog.log.format.messages import time_of
from quorumlog.log.format.records import (
    decode_records,
    encode_body,
    encode_record,
    encode_sparse_body,
    iterate_keyed,
    parse_records,
)
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.key_index.store import Changes, Covered, DamagedIndex, Entry
from quorumlog.log.key_index.truncation import Truncation, truncation_of
from quorumlog.log.log import Log
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.key_ring import KeyRing, write_new_key
from quorumlog.log.segments.mark import MARKS_END
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.types import Index, Offset, RecordData, Term, given_time_ms
from sim.disk import SimDisk
from sim.storage.batches import append, open_log

_LIMIT_BYTES: Final = 64 * 1024
_RECORD_COUNT: Final = 9
_MARK_SLOT_BYTES: Final = 16 + 11 * 8
_KEY: Final = b"k" * 32
_SMALL: Final = LogConfig(segment_bytes=2048, index_interval_bytes=256, tail_cache_bytes=0)
_ENTRIES: Final = [Entry(number, Offset(number), False) for number in range(200)]
_FIRST: Final = f"data/{1:020d}.log"


# -- bodies --------------------------------------------------------------------------------------


def _stored_bodies() -> list[bytes]:
    """The first byte replaces the header: bit 0 is the codec, bit 1 is SPARSE."""
    records = [
        RecordData(b"value", b"key"),
        RecordData(None, b"gone", timestamp=-1),
        RecordData(b"x" * 200, timestamp=1_372_636_800_000),
    ]
    dense = encode_body(records * 3)
    fields = [encode_record(record) for record in records]
    sparse = encode_sparse_body(list(zip((0, 3, 8), fields, strict=True)))
    return [
        b"\x00" + dense,
        b"\x01" + compress(dense),
        b"\x02" + sparse,
        b"\x03" + compress(sparse),
    ]


def _check_stored_body(data: bytes) -> None:
    what, body = data[0] if data else 0, data[1:]
    draft = Draft.of(body, _RECORD_COUNT)
    header = replace(
        draft.stamp(1, 1, 100, 7).header,
        codec=CODEC_ZSTD if what & 1 else CODEC_NONE,
        flags=SPARSE if what & 2 else 0,
    )
    deltas, messages = parse_records(header, body)
    records = list(decode_records(header, body))
    keyed = list(iterate_keyed(header, body))
    expect(
        [record.offset - 100 for record in records] == list(deltas) == [each[0] for each in keyed],
        "all decoders of a body return the same offsets",
    )
    expect(
        [record.key for record in records] == [each[1] for each in keyed],
        "all decoders of a body return the same keys",
    )
    expect(
        [record.value is None for record in records] == [each[2] for each in keyed],
        "all decoders of a body return the same tombstones",
    )
    expect(
        len(records) == len(messages), "all decoders of a body return the same number of records"
    )
    expect(
        list(map(given_time_ms, records)) == list(map(time_of, messages)),
        "all decoders of a body return the same event times",
    )
    again = encode_sparse_body([(delta, field) for delta, _, _, field in keyed])
    sparse = replace(header, codec=CODEC_NONE, flags=SPARSE)
    expect(
        list(decode_records(sparse, again)) == records,
        "the records of a compacted batch do not change",
    )


def _check_frame(data: bytes) -> None:
    plain = decompress(data, CODEC_ZSTD, _LIMIT_BYTES)
    expect(len(plain) <= _LIMIT_BYTES, "the size is within the limit")
    expect(
        decompress(compress(plain), CODEC_ZSTD) == plain,
        "compressed data decompresses to the same data",
    )


def _frames() -> list[bytes]:
    return [compress(b""), compress(b"body" * 100), compress(bytes(_LIMIT_BYTES))]


# -- encryption ----------------------------------------------------------------------------------


@cache
def _encrypted() -> tuple[SegmentCipher, bytes, dict[bytes, bytes]]:
    """Return a cipher, encrypted batches, and the plain batch for each encrypted one."""
    ring = KeyRing("one", {"one": _KEY}, Random(1).randbytes)
    header = SegmentHeader(Index(1), Offset(0), Term(0), 0, 1_000)
    cipher, _ = SegmentCipher.create(ring, header)
    if cipher is None:
        raise TypeError("a key ring with a key did not return a cipher")
    gap = BatchHeader(0, 0, 5, Index(4), Term(1), Offset(9), 9, kind=Kind.GAP, index_count=2)
    batches = [
        Draft.of(b"", 0, Kind.NOOP).stamp(1, 1, 0, 9),
        Draft.of(b"body" * 9, 3).stamp(2, 1, 0, 9),
        Batch(gap, gap.encode(), b""),
    ]
    encrypted = [cipher.encrypt(batch) for batch in batches]
    known = {
        join_batches([stored]): join_batches([plain])
        for stored, plain in zip(encrypted, batches, strict=True)
    }
    return cipher, join_batches(encrypted), known


def _check_encrypted(data: bytes) -> None:
    cipher, _, known = _encrypted()
    for stored in iterate_batches(data):
        raw = join_batches([stored])
        plain = join_batches([cipher.decrypt(stored, "file", 0)])
        if stored.header.kind is Kind.GAP:
            expect(plain == raw, "a gap is not encrypted")
        else:
            expect(known.get(raw) == plain, "only encrypted batches can be decrypted")


def _key_files() -> list[bytes]:
    images = []
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "keys.toml")
        for name in ("2026-05", None):
            write_new_key(path, name, date(2026, 11, 1))
            with open(path, "rb") as file:
                images.append(file.read())
    return images


def _check_key_file(data: bytes) -> None:
    ring = KeyRing.load(file_with(data))
    is_off = ring.active == ""
    expect(is_off or ring.key(ring.active) is not None, "the key ring contains the active key")


# -- segments ------------------------------------------------------------------------------------


def _segments() -> Sequence[bytes]:
    images = []
    for closed in (True, False):
        disk = SimDisk(Random(1))
        log = open_log(disk, _SMALL)
        append(log, 3, values=[b"x" * 30, b"y"])
        append(log, 1, values=[])
        log.flush()
        log.advance_commit_floor(2)
        log.advance_start(1)
        log.flush()
        if closed:
            log.close()
        images.append(disk.content(_FIRST)[: MARKS_END + 2000])
    return images


def _check_segment(data: bytes) -> None:
    """Open a log with ``data`` as its only segment.

    ``tests/log/test_corruption.py`` covers segments without their first pages.
    """
    if len(data) < MARKS_END:
        return
    disk = SimDisk(Random(1))
    disk.make_directory("data")
    disk.open(_FIRST, create=True).write_at(0, [data])
    log = Log.open(disk, "data", _SMALL, SystemClock())
    batches = list(log.batches(log.start_index))
    expect(
        [batch.header.index for batch in batches][:1] in ([], [log.start_index]),
        "the first batch of a log has its start index",
    )
    if log.start_offset < log.end_offset:
        log.fetch(log.start_offset, 1000, log.end_offset)
    log.close()
    again = Log.open(disk, "data", _SMALL, SystemClock())
    expect(again.recovery.was_closed, "a closed log is opened as closed")
    found = [bytes(each.head) for each in again.batches(again.start_index)]
    expect(
        found == [bytes(each.head) for each in batches],
        "a log has the same batches after it was opened again",
    )
    again.close()


def _repair_segment(data: bytes) -> bytes:
    data = repair_segment_header(data)
    data = repair_slots(data, b"QLM\x01", 4096, _MARK_SLOT_BYTES)
    return data[:MARKS_END] + repair_batches(data[MARKS_END:])


def _truncations() -> list[bytes]:
    return [bytes(Truncation(key, 7).draft().body) for key in (b"", b"account-1")]


def _check_truncation(data: bytes) -> None:
    found = truncation_of(data)
    expect(found is None or bytes(found.draft().body) == data, "a truncation comes back")


def _run_store(disk: SimDisk) -> RunKeyStore:
    disk.make_directory("data")
    return RunKeyStore(disk, "data", "data")


def _runs() -> list[bytes]:
    disk = SimDisk(Random(1))
    store = _run_store(disk)
    store.write(Changes([(b"a", each) for each in _ENTRIES]), Covered(Index(1), b"id"))
    store.close()
    return [disk.content("data/keys-0-1.run")]


def _check_run(data: bytes) -> None:
    disk = SimDisk(Random(1))
    store = _run_store(disk)
    disk.open("data/keys-0-1.run", create=True).write_at(0, [data])
    store.open(None)
    expect(store.entries(b"a", 0, 0, 1000, reverse=False) == _ENTRIES, "a run has all its entries")


LOG_TARGETS: Final = (
    Target("key-runs", _check_run, (DamagedIndex,), _runs),
    Target("truncations", _check_truncation, (), _truncations),
    Target("stored-bodies", _check_stored_body, (InvalidBatch,), _stored_bodies),
    Target("zstd-frames", _check_frame, (InvalidBatch,), _frames),
    Target(
        "encrypted-batches",
        _check_encrypted,
        (ProtocolError, Corrupt),
        lambda: [_encrypted()[1]],
        repair_batches,
    ),
    Target("key-file", _check_key_file, (ConfigError,), _key_files),
    Target("segment", _check_segment, (Corrupt, OffsetOutOfRange), _segments, _repair_segment),
)
