"""The translation between Kafka's record batches and stored batches."""

import io
import sys
import tracemalloc
from dataclasses import replace
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace

import cramjam
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kio.records import schema
from kio.records.readers import read_batch
from kio.records.writers import write_batch

from quorumlog._base.runtime.varints import read_varint, varint, zigzag
from quorumlog._base.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.errors import CodecUnavailable, InvalidBatch, ProtocolError, RecordTooLarge
from quorumlog.log.filtering.matching import bounds_of, given_times
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    CODEC_PACKED,
    CODEC_ZSTD,
    Draft,
    Kind,
    join_batches,
)
from quorumlog.log.format.compression import compress, decompress, readable_methods
from quorumlog.log.format.libraries import UNCOMPRESSED, ZSTD_MODULE, zstd_library
from quorumlog.log.format.messages import with_all_values
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.key_index.versions import with_versions
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming, outgoing
from quorumlog.types import MAX_BATCH_BYTES, MAX_RECORD_BYTES, RecordData
from sim.disk import SimDisk
from sim.storage.keyed import KeyedLog
from support.kafka_batches import (
    CODECS,
    TIME_MS,
    Sent,
    batches_in,
    built,
    finished,
    methods_in,
    records_in,
    repaired,
)

TRANSLATED = incoming.Form(keeps_body=False, method=UNCOMPRESSED)

APPEND_MS = TIME_MS + 5_000
EVERY_CODEC = pytest.mark.parametrize("compression", CODECS)
HEADERS = (("a", b"1"), ("a", b"2"), ("null", None), ("empty", b""), ("", None), ("é", b"x"))

CONTENT = st.none() | st.binary(max_size=8) | st.sampled_from([63, 64, 128, 8192, 16384]).map(bytes)
RECORDS = st.builds(
    Sent,
    CONTENT,
    CONTENT,
    st.lists(st.tuples(st.text(max_size=3), CONTENT), max_size=3).map(tuple),
    st.sampled_from([-1, 0, TIME_MS]) | st.integers(MIN_TIME_MS, MAX_TIME_MS),
)


EVERY_FORM = pytest.mark.parametrize("form", [TRANSLATED, incoming.AS_SENT], ids=["plain", "sent"])


def drafting(batch, record_bytes=MAX_RECORD_BYTES, batch_bytes=MAX_BATCH_BYTES, form=TRANSLATED):
    return incoming.draft_of(batch, Limits(record_bytes, batch_bytes), form)


def drafted(batch, record_bytes=MAX_RECORD_BYTES, batch_bytes=MAX_BATCH_BYTES, form=TRANSLATED):
    draft = finished(drafting(batch, record_bytes, batch_bytes, form))
    plain = decompress(draft.body, draft.codec)
    Limits(record_bytes, batch_bytes).checked(Draft.of(plain, draft.record_count))
    return draft


def fetching(data, offset=0, max_bytes=1 << 30):
    work = outgoing.translate(data, offset, max_bytes, log_start=offset, takes_zstd=True)
    parts, end = yield from work
    return b"".join(parts), end


def stored(*drafts):
    batches, offset = [], 0
    for index, draft in enumerate(drafts, 1):
        batches.append(draft.stamp(index, 7, offset, APPEND_MS))
        offset += draft.record_count
    return batches


def fetched(batches, offset=0, max_bytes=1 << 30):
    return finished(fetching(join_batches(batches), offset, max_bytes))


def native(*records):
    return Draft.of(encode_body(records), len(records))


def changed(batch, at, content):
    return repaired(batch[:at] + content + batch[at + len(content) :])


def with_record(content):
    return repaired(built([Sent()])[:61] + varint(2 * len(content)) + content)


@pytest.mark.parametrize(
    ("number", "encoded"),
    [
        (0, "00"),
        (127, "7f"),
        (128, "80 01"),
        (300, "ac 02"),
        (2**14 - 1, "ff 7f"),
        (2**14, "80 80 01"),
        (123_456, "c0 c4 07"),
        (2**21 - 1, "ff ff 7f"),
        (2**21, "80 80 80 01"),
        (0x1234_5678, "f8 ac d1 91 01"),
        (2**64 - 1, "ff ff ff ff ff ff ff ff ff 01"),
    ],
)
def test_varints_have_known_bytes(number, encoded):
    data = bytes.fromhex(encoded)
    assert varint(number) == data
    assert read_varint(data, 0) == (number, len(data))
    with pytest.raises(IndexError):
        read_varint(data[:-1], 0)


@pytest.mark.parametrize(
    ("number", "encoded"),
    [(0, "00"), (-1, "01"), (1, "02"), (-64, "7f"), (64, "80 01"), (-(2**31), "ff ff ff ff 0f")],
)
def test_signed_varints_have_known_bytes(number, encoded):
    assert zigzag(number) == bytes.fromhex(encoded)


@given(st.integers(0, 2**64))
def test_varints(number):
    assert read_varint(b"x" + varint(number) + b"y", 1) == (number, 1 + len(varint(number)))


@pytest.mark.long
@EVERY_FORM
@given(st.lists(RECORDS, min_size=1, max_size=20), st.sampled_from(list(CODECS)), st.data())
def test_kafka_consumers_and_native_readers_get_what_was_sent(form, records, compression, data):
    (batch,) = stored(drafted(built(records, compression), form=form))
    records = [it._replace(time_ms=APPEND_MS) if it.time_ms == -1 else it for it in records]
    start = data.draw(st.integers(0, len(records) - 1))
    result, end = fetched([batch], start)
    assert (records_in(result), end) == (dict(list(enumerate(records))[start:]), len(records))
    assert batches_in(result)[0].max_timestamp == max(it.time_ms for it in records[start:])
    assert [
        (it.value, it.key, dict(it.headers), it.event_time_ms)
        for it in decode_records(batch.header, batch.body)
    ] == [
        (it.value, it.key, with_all_values([(n, v or b"") for n, v in it.headers]), it.time_ms)
        for it in records
    ]


@EVERY_FORM
def test_columns_and_filters_read_null_and_repeated_headers(form):
    (batch,) = stored(drafted(built([Sent(b"v", b"k", HEADERS)] * 20), form=form))
    values, keys, headers, times = RecordColumns.of_batch(batch.header, batch.body, 0, 20).fields()
    assert (values, keys, times) == ([b"v"] * 20, [b"k"] * 20, [TIME_MS] * 20)
    assert headers == [{"a": b"2", "a#1": b"1", "null": b"", "empty": b"", "": b"", "é": b"x"}] * 20
    assert given_times(batch) == ([TIME_MS] * 20, 20)


def test_kio_writes_and_reads_the_same_records():
    time = datetime(2024, 1, 1, tzinfo=UTC)
    headers = (schema.RecordHeader(key=b"a", value=None), schema.RecordHeader(key=b"a", value=b""))
    records = tuple(
        schema.Record(attributes=0, timestamp=time, offset=n, key=key, value=key, headers=headers)
        for n, key in enumerate([None, b"", b"k" * 300])
    )
    buffer = io.BytesIO()
    new = schema.NewRecordBatch(
        producer_id=9, producer_epoch=2, base_sequence=40, records=records, attributes=0
    )
    write_batch(buffer, new)
    draft = finished(drafting(buffer.getvalue(), 1000, 2000))
    assert (draft.producer_id, draft.producer_epoch, draft.sequence) == (9, 2, 40)
    batch, _ = read_batch(fetched(stored(draft))[0], 0)
    assert batch.records == records
    assert (batch.partition_leader_epoch, batch.producer_id, batch.attributes) == (7, -1, 0)


@pytest.mark.long
@EVERY_CODEC
def test_a_large_batch_is_translated_in_slices_and_a_small_one_at_once(compression):
    records = [Sent(b"%100d" % number, time_ms=TIME_MS + number // 99) for number in range(17_000)]
    large, small = built(records, compression), built(records[:100], compression)
    assert len(list(drafting(large, 1000, MAX_BATCH_BYTES))) >= 17
    assert not list(drafting(small, 1000, MAX_BATCH_BYTES))
    batches = stored(drafted(large))
    assert fetched(batches)[0][61:] == built(records)[61:]
    assert len(list(fetching(join_batches(batches), 0, 1))) >= 17
    assert not list(fetching(join_batches(stored(drafted(small))), 0, 1))


def test_many_headers_and_many_batches_are_translated_in_slices():
    batch = built([Sent(headers=(("", None),) * 10_000)])
    assert len(list(drafting(batch, 1000, MAX_BATCH_BYTES))) >= 10
    assert len(list(fetching(join_batches(stored(drafted(batch))), 0, 1))) >= 10
    small = join_batches(stored(*[native(RecordData(b"v"))] * 10_000))
    assert len(list(fetching(small, 0, 1 << 20))) >= 10


@pytest.mark.long
def test_a_body_is_checked_in_slices_and_sent_without_work_for_each_record():
    records = [Sent(b"%100d" % number, time_ms=TIME_MS + number // 99) for number in range(17_000)]
    large, small = built(records, "lz4"), built(records[:100], "lz4")
    assert len(list(drafting(large, form=incoming.AS_SENT))) >= 15
    assert not list(drafting(small, form=incoming.AS_SENT))
    (batch,) = stored(drafted(large, form=incoming.AS_SENT))
    assert batch.body == large[21:]
    assert not list(fetching(join_batches([batch])))
    with_headers = built([Sent(headers=(("a", b"%d" % n),) * 500) for n in range(20)])
    assert len(list(drafting(with_headers, form=incoming.AS_SENT))) >= 10


@pytest.mark.long
@given(st.lists(RECORDS, min_size=1, max_size=5), st.lists(st.integers(0, 10**6), max_size=5))
def test_ordinary_records_keep_their_body_and_have_the_bounds_of_their_times(records, deltas):
    times = [TIME_MS + delta for delta in [*deltas, *[5] * len(records)]][: len(records)]
    sent = built([it._replace(time_ms=ms) for it, ms in zip(records, times, strict=True)])
    (batch,) = stored(drafted(sent, form=incoming.AS_SENT))
    assert batch.body == sent[21:]
    assert bool(batch.header.codec & CODEC_BOUNDED) == (times[0] == min(times))
    assert bounds_of(batch) == (min(times), max(times))


@pytest.mark.parametrize("key", [None, b"", b"key"])
@pytest.mark.parametrize("value_bytes", [0, 55, 70])
def test_no_damage_within_a_run_of_similar_records_is_overlooked(key, value_bytes):
    def outcome(batch, form):
        try:
            draft = finished(drafting(batch, form=form))
        except InvalidBatch as error:
            return repr(error)
        return decompress(draft.body, draft.codec), bounds_of(*stored(draft))

    rng = Random(1)
    records = [Sent(bytes(value_bytes + n % 2), key, (), TIME_MS + n * n // 90) for n in range(99)]
    batch = built(records)
    assert drafted(batch, form=incoming.AS_SENT).body == batch[21:]
    for _ in range(25):
        # The first bytes of a record, and the last one of the record before it.
        at = len(built(records[: rng.randrange(1, 99)])) + rng.randrange(-1, 7)
        damaged = changed(batch, at, bytes([batch[at] ^ rng.choice([1, 2, 0x80])]))
        assert outcome(damaged, incoming.AS_SENT) == outcome(damaged, TRANSLATED)


def test_the_largest_time_and_the_attributes_of_a_broker_are_corrected():
    sent = built([Sent(), Sent(time_ms=TIME_MS + 9), Sent()], "gzip")
    # The largest time is -1. The attributes have the bits for the append time and a delete horizon.
    wrong = changed(changed(sent, 35, b"\xff" * 8), 22, b"\x49")
    assert drafted(wrong, form=incoming.AS_SENT) == drafted(sent, form=incoming.AS_SENT)


def test_what_other_clients_could_not_read_is_not_stored_as_it_is():
    records = [Sent(bytes(100))] * 2000
    plain, lz4, xerial = (built(records, name) for name in ("none", "lz4", "xerial"))
    linked = cramjam.lz4.Compressor(block_linked=True)
    linked.compress(plain[61:])
    zstd = built(records, "zstd")
    two_frames = b"".join(bytes(cramjam.zstd.compress(it)) for it in (plain[61:99], plain[99:]))
    skippable_frame = b"\x50\x2a\x4d\x18" + bytes(4)
    for batch in (
        repaired(lz4[:61] + bytes(linked.finish())),
        changed(xerial, 72, b"\x09"),
        repaired(zstd[:61] + two_frames),
        repaired(zstd[:61] + skippable_frame + zstd[61:]),
    ):
        draft = drafted(batch, form=incoming.AS_SENT)
        assert draft.codec & CODEC_KAFKA
        assert draft.body != batch[21:]
        data, _ = fetched(stored(draft))
        assert (list(records_in(data).values()), methods_in(data)) == (records, methods_in(batch))
    long_varint = with_record(b"\0\0\0\x01" + b"\x80" * 6 + b"\0\0")
    assert not drafted(long_varint, form=incoming.AS_SENT).codec
    untimed = built([Sent(bytes(100), time_ms=-1)], "lz4")
    assert drafted(untimed, form=incoming.AS_SENT).codec == CODEC_PACKED | 3


@pytest.mark.parametrize("size_bytes", [1, 1000, 300_000])
@pytest.mark.parametrize("has_checksum", [False, True])
def test_every_single_zstd_frame_is_stored_as_it_is(size_bytes, has_checksum):
    zstd = zstd_library()
    options = {zstd.CompressionParameter.checksum_flag: has_checksum}
    for value in (bytes(size_bytes), Random(1).randbytes(size_bytes)):
        plain, head = built([Sent(value)])[61:], built([Sent(value)], "zstd")[:61]
        stream = zstd.ZstdCompressor(options=options)  # its frame does not state the size
        streamed = stream.compress(plain) + stream.flush()
        for frame in (zstd.compress(plain, options=options), streamed):
            batch = repaired(head + frame)
            assert drafted(batch, form=incoming.AS_SENT).body == batch[21:]


ONE = built([Sent()])
REFUSED = {
    "nothing": (b"", incoming.InvalidRecord),
    "truncated": (ONE[:-1], InvalidBatch),
    "checksum": (ONE[:-2] + b"w\x00", InvalidBatch),
    "magic 1": (ONE[:16] + b"\x01" + ONE[17:40], incoming.OldFormat),
    "magic 3": (ONE[:16] + b"\x03" + ONE[17:], InvalidBatch),
    "two batches": (ONE + ONE, incoming.InvalidRecord),
    "transaction without a producer": (changed(ONE, 22, b"\x10"), incoming.InvalidRecord),
    "control": (changed(ONE, 22, b"\x20"), incoming.InvalidRecord),
    "unknown codec": (changed(ONE, 22, b"\x05"), incoming.InvalidRecord),
    "last delta": (changed(ONE, 26, b"\x01"), incoming.InvalidRecord),
    "no records": (changed(changed(ONE[:61], 23, b"\xff" * 4), 60, b"\0"), incoming.InvalidRecord),
    "missing record": (changed(changed(ONE, 26, b"\x01"), 60, b"\x02"), incoming.InvalidRecord),
    "further record": (repaired(ONE + ONE[61:]), incoming.InvalidRecord),
    "offset delta": (with_record(b"\0\0\x02\x01\x01\0"), incoming.InvalidRecord),
    "negative key": (with_record(b"\0\0\0\x03k\x01\0"), incoming.InvalidRecord),
    "long value": (with_record(b"\0\0\0\x01" + varint(1 << 69) + b"\0"), incoming.InvalidRecord),
    "many headers": (with_record(b"\0\0\0\x01\x01" + varint(1 << 40)), incoming.InvalidRecord),
    "null name": (with_record(b"\0\0\0\x01\x01\x02\x01\x01"), incoming.InvalidRecord),
    "binary name": (with_record(b"\0\0\0\x01\x01\x02\x02\xff\x01"), incoming.InvalidRecord),
    "after headers": (with_record(b"\0\0\0\x01\x01\0\0"), incoming.InvalidRecord),
    "late": (built([Sent(time_ms=MAX_TIME_MS + 1)]), incoming.InvalidTimestamp),
    "early": (built([Sent(), Sent(time_ms=MIN_TIME_MS - 1)]), incoming.InvalidTimestamp),
}


@pytest.mark.parametrize("name", REFUSED)
@EVERY_FORM
def test_an_invalid_batch_is_refused(form, name):
    batch, kind = REFUSED[name]
    with pytest.raises(InvalidBatch) as raised:
        finished(drafting(batch, 1000, 1000, form))
    assert raised.type is kind


@EVERY_CODEC
@EVERY_FORM
def test_truncated_and_extended_records_are_refused(form, compression):
    batch = built([Sent(b"v" * 100)] * 3, compression)
    for damaged in [batch + b"junk", *(batch[:end] for end in range(61, len(batch)))]:
        with pytest.raises(InvalidBatch):
            finished(drafting(repaired(damaged), 1000, 1000, form))


@pytest.mark.parametrize("limit", [1000, 3 << 20])
@pytest.mark.parametrize(("time_ms", "time_bytes"), [(-1, 0), (MAX_TIME_MS, 8)])
@EVERY_FORM
def test_the_size_of_a_record_counts_as_for_native_producers(form, limit, time_ms, time_bytes):
    record = Sent(bytes(limit - 7 - time_bytes), b"key", (("é", b"ab"),), time_ms)
    drafted(built([record]), limit, form=form)
    with pytest.raises(RecordTooLarge) as raised:
        drafted(built([record._replace(key=b"keys")]), limit, form=form)
    assert raised.value.size_bytes == limit + 1


@pytest.mark.long
@EVERY_CODEC
@EVERY_FORM
def test_the_limit_of_a_batch_applies_to_the_stored_bytes(form, compression):
    batch = built([Sent(bytes(100))] * 2000, compression)
    size_bytes = len(drafted(batch).body)
    drafted(batch, 1000, size_bytes, form)
    for limit in (size_bytes - 1, size_bytes // 2):
        with pytest.raises(incoming.BatchTooLarge):
            drafted(batch, 1000, limit, form)


@pytest.mark.long
@EVERY_CODEC
def test_decompression_stops_at_the_limit(compression):
    batch = built([Sent(bytes(16 << 20))], compression)
    tracemalloc.start()
    try:
        with pytest.raises(incoming.BatchTooLarge):
            drafted(batch, 1000, 1 << 20)
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_without_cramjam_gzip_works_and_zstd_needs_its_own_library(monkeypatch):
    gzip, *others = [built([Sent()], name) for name in ("gzip", "snappy", "lz4", "zstd")]
    monkeypatch.setitem(sys.modules, "cramjam", None)
    assert drafted(others[-1]) == drafted(gzip)
    monkeypatch.setitem(sys.modules, ZSTD_MODULE, None)
    for batch in others:
        with pytest.raises(CodecUnavailable, match=r"pip install 'quorumlog\[kafka\]'"):
            drafted(batch)


def test_an_old_cramjam_that_another_package_has_installed_counts_as_none(monkeypatch):
    lz4, zstd = (built([Sent()], name) for name in ("lz4", "zstd"))
    old = SimpleNamespace(lz4=SimpleNamespace(decompress=lambda data, output_len=None: data))
    monkeypatch.setitem(sys.modules, "cramjam", old)
    assert readable_methods() == 0b10011
    assert drafted(zstd) == drafted(built([Sent()]))
    with pytest.raises(CodecUnavailable, match=r"pip install 'quorumlog\[kafka\]'"):
        drafted(lz4)


def test_small_batches_that_are_compressed_again_let_other_tasks_run():
    batch = drafted(built([Sent(bytes(30_000))], "gzip"), form=incoming.Form(False, None))
    data = join_batches(stored(*[batch] * 20))
    steps = outgoing.translate(data, 0, MAX_BATCH_BYTES, log_start=0, takes_zstd=True)
    assert len(list(steps)) >= 10


def test_a_batch_without_event_times_has_the_append_time():
    plain, timed = RecordData(b"v", headers={"empty": b""}), RecordData(b"v", timestamp=5)
    data, _ = fetched(stored(native(plain), native(plain, timed)))
    assert [batch.timestamp_type for batch in batches_in(data)] == [1, 0]
    untimed = Sent(headers=(("empty", b""),), time_ms=APPEND_MS)
    assert records_in(data) == {0: untimed, 1: untimed, 2: Sent(time_ms=5)}


def test_compressed_batches_and_those_with_versions_are_translated():
    plain = native(RecordData(b"v" * 100, b"k"), RecordData(None, b"k"))
    zstd = replace(Draft.of(compress(plain.body), 2), codec=CODEC_ZSTD)
    versioned = [with_versions(draft, plain.body, [0, 1]) for draft in (plain, zstd)]
    data, _ = fetched(stored(zstd, Draft.of(b"", 0, Kind.NOOP), *versioned))
    assert [it[:2] for it in records_in(data).values()] == [(b"v" * 100, b"k"), (None, b"k")] * 3


def test_the_encodings_of_other_protobuf_libraries_are_translated():
    value_first, unknown = b"\x0a\x06\x12\x01v\x0a\x01k", b"\x78\x01"
    time_first = b"\x0a\x05\x48\x0a\x12\x01w"
    far_future = b"\x0a\x0b\x48" + varint(2**64 - 2)
    body = value_first * 2 + time_first * 2 + unknown + b"\x0a\x00" + far_future + unknown
    data, _ = fetched(stored(Limits().checked(Draft.of(body, 6))))
    assert list(records_in(data).values()) == [
        *[Sent(b"v", b"k", time_ms=APPEND_MS)] * 2,
        *[Sent(b"w", time_ms=5)] * 2,
        Sent(None, time_ms=APPEND_MS),
        Sent(None, time_ms=MAX_TIME_MS),
    ]


def test_a_result_ends_before_the_batch_that_exceeds_the_limit():
    batches = stored(*[native(RecordData(bytes(100)))] * 3)
    size = len(fetched(batches[:1])[0])
    limits = [0, size, 2 * size - 1, 2 * size, 9 * size]
    results = [fetched(batches, 0, limit) for limit in limits]
    assert [(len(data) / size, end) for data, end in results] == [(n, n) for n in (1, 1, 1, 2, 3)]


def test_damaged_batches_are_not_passed_on():
    draft = native(RecordData(b"a"), RecordData(b"b"))
    for each in (draft, drafted(ONE, form=incoming.AS_SENT)):
        with pytest.raises(ProtocolError, match="checksum"):
            fetched(stored(replace(each, body_crc=1)))
    for body, count in [(draft.body, 1), (draft.body, 3), (draft.body[:-1], 2)]:
        with pytest.raises(InvalidBatch):
            fetched(stored(Draft.of(body, count)))


def test_removed_offsets_get_no_batch():
    data = join_batches(stored(*[native(RecordData(b"v"))] * 5)[1::2])
    result, end = finished(fetching(data, 0, 1000))
    ranges = [(it.base_offset, it.next_offset, it.leader_epoch) for it in batches_in(result)]
    assert (ranges, end) == ([(1, 2, 7), (3, 4, 7)], 4)
    assert finished(fetching(data, 6, 1000)) == (b"", 6)


def test_a_marker_is_a_control_batch_that_commits():
    (batch,) = batches_in(outgoing.marker(41))
    assert (batch.is_control_batch, batch.base_offset, batch.next_offset) == (True, 41, 42)
    assert [(it.offset, it.commit) for it in batch] == [(41, True)]


@pytest.mark.parametrize("max_bytes", [1, 1 << 20])
def test_a_consumer_reaches_the_end_of_a_compacted_log_from_every_offset(max_bytes):
    keyed, rng, sent = KeyedLog(SimDisk(Random(1))), Random(1), []
    log = keyed.log
    for _ in range(20):
        records = [Sent(b"v", b"%d" % rng.randrange(9), HEADERS, len(sent) + n) for n in range(3)]
        draft = drafted(built(records))
        batch = draft.stamp(log.next_index, 1, log.end_offset, keyed.clock.wall_ms())
        log.append([batch])
        keyed.note(batch)
        keyed.append()
        sent += records
    keyed.seal()
    keyed.compact()
    assert any(batch.header.kind is Kind.GAP for batch in keyed.stored())
    assert any(batch.header.flags for batch in keyed.stored())
    kept = {record.key: offset for offset, record in enumerate(sent)}.values()
    for start in range(len(sent)):
        offset, found = start, {}
        while offset < len(sent):
            read = log.fetch(offset, max_bytes, len(sent))
            data, end = finished(fetching(bytes(read.data), offset, 500))
            for batch in batches_in(data):
                assert [it.offset for it in batch][-1] == batch.next_offset - 1 < end
            offset = end if data else read.next_offset
            found |= records_in(data)
        assert found == {offset: sent[offset] for offset in kept if offset >= start}
