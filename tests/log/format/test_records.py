"""Every way of reading a body gives the same records, and damage is an error."""

import pickle
import tracemalloc
from array import array
from collections.abc import Sequence
from dataclasses import replace
from operator import length_hint
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import InvalidArgument, InvalidBatch, RecordTooLarge
from quorumlog.log._pb.record_pb2 import Header, RecordBatch
from quorumlog.log._pb.record_pb2 import Record as RecordMessage
from quorumlog.log.format import loops
from quorumlog.log.format.batch import CODEC_NONE, CODEC_ZSTD, SPARSE, BatchHeader, Draft
from quorumlog.log.format.compression import compress
from quorumlog.log.format.loops.plain import decoding, scanning
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.log.format.record_forms import RecordForm, records_of
from quorumlog.log.format.records import (
    check_records,
    decode_records,
    encode_body,
    encode_record,
    encode_sparse_body,
    encode_versions,
    iterate_keyed,
    parse_records,
)
from quorumlog.types import MAX_RECORD_BYTES, Offset, Record, RecordData

SIZES = [0, 1, 127, 128, 129, 16_383, 16_384, 20_000]
CONTENTS = st.one_of(
    st.none(), st.binary(max_size=200), st.sampled_from([b"x" * size for size in SIZES])
)
RECORDS = st.builds(
    RecordData,
    value=CONTENTS,
    key=CONTENTS,
    headers=st.one_of(
        st.none(), st.dictionaries(st.text(max_size=10), st.binary(max_size=10), max_size=3)
    ),
)


BASE = 40


def header_of(
    body: bytes, record_count: int, base_offset: int = BASE, flags: int = 0, codec: int = CODEC_NONE
) -> BatchHeader:
    header = Draft.of(body, record_count).stamp(1, 1, base_offset, 77).header
    return replace(header, flags=flags, codec=codec)


def expected_of(kept: Sequence[tuple[int, RecordData]]) -> list[Record]:
    return [
        Record(Offset(BASE + delta), each.value, each.key, dict(each.headers or {}), 77)
        for delta, each in kept
    ]


@pytest.mark.long
@given(st.lists(RECORDS, min_size=1, max_size=6), st.integers(30, 50))
def test_records_are_decoded_from_any_offset(records: list[RecordData], start: int) -> None:
    body = encode_body(records)
    expected = expected_of(list(enumerate(records)))
    decoded = list(decode_records(header_of(body, len(records)), body, start))
    assert decoded == [record for record in expected if record.offset >= start]


@given(
    st.one_of(
        st.binary(max_size=60),
        st.lists(
            st.sampled_from([0x0A, 0x12, 0x1A, 0, 1, 2, 3, 5, 0x80, 0x81, 0xFF]), max_size=20
        ).map(bytes),
    )
)
def test_any_body_is_decoded_as_by_protobuf_or_refused(body: bytes) -> None:
    try:
        message = RecordBatch.FromString(body)
    except Exception:
        message = None
    count = 1 if message is None else len(message.records)
    header = header_of(body, max(count, 1), base_offset=0)
    try:
        decoded = list(decode_records(header, body))
    except InvalidBatch:
        assert message is None or count == 0
        return
    assert message is not None
    assert [(record.key, record.value) for record in decoded] == [
        (
            each.key if each.HasField("key") else None,
            each.value if each.HasField("value") else None,
        )
        for each in message.records
    ]


@given(st.lists(st.integers(0, 2**63 - 1), max_size=200))
def test_versions_are_encoded_as_by_protobuf(versions: list[int]) -> None:
    assert encode_versions(versions) == RecordBatch(key_versions=versions).SerializeToString()


def columns_of(header: BatchHeader, body: bytes, start: int, end: int) -> list[Record]:
    columns = RecordColumns.of_batch(header, body, start, end)
    assert columns.values() == columns.fields()[0]
    fields = zip(columns.offsets, *columns.fields()[:3], strict=True)
    return [Record(Offset(offset), value, key, named, 77) for offset, value, key, named in fields]


@pytest.mark.parametrize("step", [1, 3], ids=["dense", "sparse"])
@pytest.mark.parametrize("key", [None, b"", b"key"])
@pytest.mark.parametrize(
    "other",
    [
        RecordData(b""),
        RecordData(b"value", b"other"),
        RecordData(None),
        RecordData(None, b"other"),
        RecordData(b"value", None, {"name": b"1"}),
        RecordData(b"value", b"other", {"name": b"1"}),
    ],
)
def test_columns_keep_the_fields_of_each_record_together(
    step: int, key: bytes | None, other: RecordData
) -> None:
    for place in (0, 20, 39):
        records = [RecordData(b"%d" % n, key and key + b"%d" % n) for n in range(40)]
        records[place] = other
        kept = [(step * number, each) for number, each in enumerate(records)]
        body = encode_body(records)
        if step > 1:
            body = encode_sparse_body([(delta, encode_record(each)) for delta, each in kept])
        body += encode_versions([1, 2])
        header = header_of(body, 40 * step, flags=SPARSE if step > 1 else 0)
        for start, end in ((0, 1000), (BASE + 2, BASE + 37 * step), (BASE + 19, BASE + 22)):
            expected = [each for each in expected_of(kept) if start <= each.offset < end]
            assert columns_of(header, body, start, end) == expected


def test_a_repeated_field_does_not_shift_the_columns() -> None:
    twice = b"\x0a\x06\x12\x01a\x12\x01b"
    body = twice + encode_body([RecordData(b"c")] * 30 + [RecordData(None)])
    records = columns_of(header_of(body, 32), body, 0, 1000)
    assert [record.value for record in records] == [b"b", *[b"c"] * 30, None]


def test_a_record_may_have_many_headers_and_long_names() -> None:
    headers = {f"name-{number}": b"x" for number in range(3000)} | {"long" * 100: b"x"}
    (record,) = RecordBatch.FromString(encode_body([RecordData(b"", None, headers)])).records
    assert {each.key: each.value for each in record.headers} == headers


def test_a_wrong_count_is_an_error() -> None:
    body = encode_body([RecordData(b"a"), RecordData(b"b", headers={"h": b"1"})])
    for count in (1, 3):
        with pytest.raises(InvalidBatch, match=f"says {count} records"):
            list(decode_records(header_of(body, count), body))


# ------------------------------------------------------------------------------------- all shapes


@st.composite
def sparse_bodies(draw: st.DrawFn) -> tuple[list[tuple[int, RecordData]], int]:
    """Records that are left with their deltas, and of how many."""
    count = draw(st.sampled_from([1, 5, 6, 200, 70_000]))
    deltas = sorted(draw(st.sets(st.integers(0, count - 1), max_size=6)))
    return [(delta, draw(RECORDS)) for delta in deltas], count


@pytest.mark.long
@given(
    sparse_bodies(), st.booleans(), st.sampled_from([0, BASE, BASE + 3, BASE + 100, BASE + 70_000])
)
def test_all_decoders_return_the_remaining_records_of_a_sparse_body(
    sparse: tuple[list[tuple[int, RecordData]], int], is_compressed: bool, start: int
) -> None:
    kept, count = sparse
    body = encode_sparse_body([(delta, encode_record(each)) for delta, each in kept])
    codec = CODEC_ZSTD if is_compressed else CODEC_NONE
    body = compress(body) if is_compressed else body
    header = header_of(body, count, flags=SPARSE, codec=codec)
    expected = expected_of(kept)
    decoded = list(decode_records(header, memoryview(body), start))
    assert decoded == [record for record in expected if record.offset >= start]
    assert list(iterate_keyed(header, body)) == [
        (delta, each.key, each.value is None, encode_record(each)) for delta, each in kept
    ]
    deltas, messages = parse_records(header, body)
    assert list(deltas) == [delta for delta, _ in kept]
    assert [message.value for message in messages] == [each.value or b"" for _, each in kept]


@pytest.mark.long
@given(st.lists(RECORDS, min_size=1, max_size=6), st.integers(30, 50))
def test_all_decoders_return_the_records_of_a_compressed_body(
    records: list[RecordData], start: int
) -> None:
    body = compress(encode_body(records))
    header = header_of(body, len(records), codec=CODEC_ZSTD)
    check_records(body, len(records), codec=CODEC_ZSTD)
    expected = expected_of(list(enumerate(records)))
    decoded = list(decode_records(header, body, start))
    assert decoded == [record for record in expected if record.offset >= start]
    assert list(iterate_keyed(header, body)) == [
        (delta, each.key, each.value is None, encode_record(each))
        for delta, each in enumerate(records)
    ]
    assert list(parse_records(header, body)[0]) == list(range(len(records)))


@given(
    st.lists(
        st.sampled_from([0x0A, 0x12, 0x1A, 0, 1, 2, 3, 4, 5, 0x80, 0x81, 0xFF]), max_size=24
    ).map(bytes),
    st.integers(1, 6),
    st.booleans(),
)
def test_all_decoders_agree_on_any_body(body: bytes, count: int, is_sparse: bool) -> None:
    header = header_of(body, count, base_offset=0, flags=SPARSE if is_sparse else 0)
    try:
        deltas, messages = parse_records(header, body)
    except InvalidBatch:
        for read in (decode_records, iterate_keyed):
            with pytest.raises(InvalidBatch):
                list(read(header, body))
        return
    decoded = list(decode_records(header, body))
    keyed = list(iterate_keyed(header, body))
    whole = list(zip(deltas, messages, strict=True))
    assert [(each.offset, each.key) for each in decoded] == [
        (delta, each.key if each.HasField("key") else None) for delta, each in whole
    ]
    assert [(delta, key, gone) for delta, key, gone, _ in keyed] == [
        (each.offset, each.key, each.value is None) for each in decoded
    ]
    again = encode_sparse_body([(delta, field) for delta, _, _, field in keyed])
    assert list(parse_records(header_of(again, count, 0, SPARSE), again)[1]) == list(messages)


def test_other_valid_encodings_are_kept_unchanged() -> None:
    backwards = (
        RecordMessage(headers=[Header(key="h", value=b"1")]).SerializeToString()
        + RecordMessage(value=b"v").SerializeToString()
        + RecordMessage(key=b"k").SerializeToString()
    )
    field = b"\x0a" + bytes([len(backwards)]) + backwards
    unknown = b"\x78\x01"
    plain = encode_record(RecordData(b"plain"))
    for body in (field + plain, field + unknown + plain, unknown + field + plain):
        check_records(body, 2)
        header = header_of(body, 2)
        assert [each[:3] for each in iterate_keyed(header, body)] == [
            (0, b"k", False),
            (1, None, False),
        ]
        fields = [(delta, each) for delta, _, _, each in iterate_keyed(header, body)]
        again = encode_sparse_body(fields)
        assert list(decode_records(header_of(again, 2, flags=SPARSE), again)) == list(
            decode_records(header, body)
        )
    assert [each[3] for each in iterate_keyed(header_of(field, 1), field)] == [field]


def test_a_length_of_three_bytes_is_not_read_as_one_of_two() -> None:
    size_bytes = 0x12 << 14
    unknown = b"\xfd\x7f" + bytes(4)
    value = bytes(size_bytes - len(unknown) - 4)
    # Read as two bytes the length is that of a value which the next bytes seem to begin.
    body = b"\x0a\x80\x80\x12" + unknown + RecordMessage(value=value).SerializeToString()
    check_records(body, 1)
    header = header_of(body, 1)
    assert [record.value for record in decode_records(header, body)] == [value]
    assert list(iterate_keyed(header, body)) == [(0, None, False, body)]


# ------------------------------------------------------------------------------------- refused


@pytest.mark.parametrize("is_sparse", [False, True])
def test_a_body_truncated_anywhere_is_an_error_for_every_decoder(is_sparse: bool) -> None:
    records = [RecordData(b"value"), RecordData(b"v", b"k"), RecordData(bytes(200))]
    fields = [(delta, encode_record(record)) for delta, record in enumerate(records)]
    body = encode_sparse_body(fields) if is_sparse else encode_body(records)
    header = header_of(body, 3, flags=SPARSE if is_sparse else 0)
    # Of a sparse body nothing at all is one without records.
    for end in range(1, len(body)):
        for read in (decode_records, iterate_keyed):
            with pytest.raises(InvalidBatch):
                list(read(header, body[:end]))


def deltas_field(*deltas: int) -> bytes:
    return RecordBatch(offset_deltas=deltas).SerializeToString()


A = encode_record(RecordData(b"a"))
SPARSE_DAMAGE = [
    pytest.param(A, "begin with the offset deltas", id="no deltas"),
    pytest.param(A + deltas_field(0), "begin with the offset deltas", id="deltas last"),
    pytest.param(deltas_field(0)[:-1], "begin with the offset deltas", id="deltas cut off"),
    pytest.param(deltas_field(0, 1) + A, "says 2 records, but the body has 1", id="too few"),
    pytest.param(deltas_field(0) + A + A, "says 1 records, but the body has 2", id="too many"),
    pytest.param(deltas_field(0) + A + deltas_field(1) + A, "is not sparse", id="twice"),
    pytest.param(deltas_field(1, 1) + A + A, "must increase", id="equal"),
    pytest.param(deltas_field(2, 1) + A + A, "must increase", id="falling"),
    pytest.param(deltas_field(4) + A, "delta 4 in a batch of 4", id="beyond the end"),
    pytest.param(b"\x12\x01\xff" + A, "not an encoded RecordBatch", id="no number"),
]


@pytest.mark.parametrize(("body", "message"), SPARSE_DAMAGE)
def test_an_invalid_sparse_body_is_an_error_for_every_decoder(body: bytes, message: str) -> None:
    header = header_of(body, 4, flags=SPARSE)
    for read in (decode_records, iterate_keyed):
        with pytest.raises(InvalidBatch, match=message):
            list(read(header, body))
    with pytest.raises(InvalidBatch, match=message):
        parse_records(header, body)


def test_a_sparse_batch_without_records_is_empty() -> None:
    assert encode_sparse_body([]) == b""
    header = header_of(b"", 4, flags=SPARSE)
    assert list(decode_records(header, b"")) == []
    assert list(iterate_keyed(header, b"")) == []
    assert len(parse_records(header, b"")[1]) == 0


def test_a_dense_body_lists_no_offsets() -> None:
    body = deltas_field(0) + A
    header = header_of(body, 1)
    for read in (decode_records, iterate_keyed):
        with pytest.raises(InvalidBatch, match="not sparse"):
            list(read(header, body))
    with pytest.raises(InvalidBatch, match="not sparse"):
        parse_records(header, body)
    with pytest.raises(InvalidBatch, match="not sparse"):
        check_records(body, 1)


def test_a_damaged_frame_is_an_error_for_every_decoder() -> None:
    body = compress(encode_body([RecordData(b"a" * 100)] * 9))[:-1]
    header = header_of(body, 9, codec=CODEC_ZSTD)
    for read in (decode_records, iterate_keyed):
        with pytest.raises(InvalidBatch, match="truncated"):
            list(read(header, body))
    with pytest.raises(InvalidBatch, match="truncated"):
        parse_records(header, body)
    with pytest.raises(InvalidBatch, match="truncated"):
        check_records(body, 9, codec=CODEC_ZSTD)


def test_the_limits_apply_to_the_decompressed_body() -> None:
    large = compress(encode_body([RecordData(bytes(MAX_RECORD_BYTES))]))
    check_records(large, 1, codec=CODEC_ZSTD)
    with pytest.raises(RecordTooLarge):
        check_records(large, 1, limit_bytes=MAX_RECORD_BYTES - 100, codec=CODEC_ZSTD)
    with pytest.raises(InvalidBatch, match="larger than 1000 bytes"):
        check_records(large, 1, codec=CODEC_ZSTD, body_limit_bytes=1000)
    four = compress(encode_body([RecordData(bytes(MAX_RECORD_BYTES))] * 4))
    for read in (decode_records, iterate_keyed):
        with pytest.raises(InvalidBatch, match="the decompressed body is larger than"):
            list(read(header_of(four, 4, codec=CODEC_ZSTD), four))


@pytest.mark.parametrize("headers", [{}, {"trace": b"1"}])
def test_a_record_can_be_pickled(headers: dict[str, bytes]) -> None:
    body = encode_body([RecordData(b"value", b"key", headers)])
    [record] = decode_records(header_of(body, 1), body)
    consumed = ConsumedRecord(*record, topic="orders", partition=3)
    for each in (record, consumed, RecordData(record.value, record.key, record.headers)):
        back = pickle.loads(pickle.dumps(each))
        assert type(back) is type(each)
        assert back == each


def test_a_record_cannot_be_changed() -> None:
    record = Record(1, b"value")
    with pytest.raises(AttributeError):
        record.value = b"other"
    with pytest.raises(TypeError):
        record.headers["x"] = b""


@pytest.mark.parametrize("part", ["value", "key", "header"])
@pytest.mark.parametrize("wide", [array("I", [1, 2, 3]), memoryview(array("I", [1, 2, 3]))])
def test_a_buffer_of_larger_items_is_refused(part: str, wide: Any) -> None:
    data = {
        "value": RecordData(wide),
        "key": RecordData(b"v", wide),
        "header": RecordData(b"v", None, {"h": wide}),
    }[part]
    try:
        body = encode_record(data)
    except InvalidArgument:
        return
    record = RecordBatch.FromString(body).records[0]
    stored = {"value": record.value, "key": record.key, "header": record.headers[0:1]}[part]
    assert (stored[0].value if part == "header" else stored) == wide.tobytes()


def test_bytes_of_other_types_are_stored_as_bytes() -> None:
    expected = encode_record(RecordData(b"value", b"key", {"h": b"content"}))
    for kind in (bytearray, memoryview, type("Own", (bytes,), {})):
        given = RecordData(kind(b"value"), kind(b"key"), {"h": kind(b"content")})
        assert encode_record(given) == expected
    assert encode_record(RecordData(b"value", "key", {"h": "content"})) == expected
    with pytest.raises(InvalidArgument, match="bytes"):
        encode_record(RecordData("text"))
    for wrong in (3, [1, 2], object()):
        for data in (
            RecordData(wrong),
            RecordData(b"", wrong),
            RecordData(b"", None, {"h": wrong}),
        ):
            with pytest.raises(InvalidArgument, match="bytes"):
                encode_record(data)


def test_compaction_encodes_records_again_only_after_a_field_that_is_no_record() -> None:
    backwards, usual = b"\x0a\x06\x12\x01v\x0a\x01k", b"\x0a\x06\x0a\x01k\x12\x01v"
    for between in (b"\x78\x01", b"\x1a\x01\x00"):
        body = backwards + between + backwards
        assert [each[3] for each in iterate_keyed(header_of(body, 2), body)] == [backwards, usual]


def test_the_plain_loops_decode_a_large_batch_on_demand(monkeypatch):
    """A node takes only the first record of a batch, in its event loop."""
    monkeypatch.setattr(loops, "decoding", decoding)
    monkeypatch.setattr(loops, "scanning", scanning)
    count = 50_000
    body = encode_record(RecordData(b"", timestamp=7)) * count
    header = header_of(body, count)
    tracemalloc.start()
    try:
        first = next(decode_records(header, body))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (first.offset, first.event_time_ms) == (BASE, 7)
    assert peak_bytes < 40 * count


def test_the_plain_loops_create_records_with_event_times_on_demand():
    """A consumer gets the first record without waiting for the objects of all."""
    count = 50_000
    fields = [b""] * count, [None] * count, [{}] * count, [7] * count
    timestamps_ms = [77] * count
    tracemalloc.start()
    try:
        records = records_of(fields, range(count), timestamps_ms, RecordForm(Record))
        first = next(records)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (first.offset, first.event_time_ms, length_hint(records)) == (0, 7, count - 1)
    assert peak_bytes < count


@pytest.mark.parametrize("step", [1, 3])
@pytest.mark.parametrize("skipped", [-5, 0, 1, 1000, 2499, 2500, 9000])
def test_a_large_batch_has_each_record_once(step, skipped):
    deltas = range(0, 2500 * step, step)
    fields = [(delta, encode_record(RecordData(b"%d" % delta))) for delta in deltas]
    body = encode_sparse_body(fields) if step > 1 else b"".join(field for _, field in fields)
    header = header_of(body, deltas.stop, flags=SPARSE if step > 1 else 0)
    found = [(it.offset, it.value) for it in decode_records(header, body, BASE + skipped)]
    assert found == [(BASE + delta, b"%d" % delta) for delta in deltas if delta >= skipped]


@pytest.mark.parametrize("more", [b"\x0a\x00", b"\x12\x01\x00", b"\x0a"])
def test_a_large_batch_that_does_not_match_its_header_is_invalid(more):
    body = b"\x0a\x00" * 2500 + more
    with pytest.raises(InvalidBatch):
        list(decode_records(header_of(body, 2500), body))
