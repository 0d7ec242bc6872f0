"""Every decoder returns the event time of a record, and every copy of the record has it."""

import copy
import pickle
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta, timezone
from operator import length_hint

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog import ConsumedBatch, ConsumedRecord, InvalidArgument, RecordTooLarge
from quorumlog._base.scalars import known_ms
from quorumlog.errors import InvalidBatch
from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.log.format import records as codec
from quorumlog.log.format.batch import SPARSE, Draft
from quorumlog.log.format.messages import parse_body, time_of
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.types import (
    MAX_CONFIGURED_RECORD_BYTES,
    NO_HEADERS,
    Record,
    RecordData,
    VersionedRecord,
    given_time_ms,
    with_event_time,
)

FIRST_MS, LAST_MS, JULY_MS = -62_135_596_800_000, 253_402_300_799_999, 1_372_636_800_000
JULY = datetime(2013, 7, 1, tzinfo=UTC)
EDGES = [sign * (1 << bits) + step for sign in (1, -1) for bits in (0, 34, 41) for step in (-1, 0)]
TIMES = st.integers(FIRST_MS, LAST_MS) | st.sampled_from([FIRST_MS, LAST_MS, JULY_MS, *EDGES])
RECORDS = st.builds(
    RecordData,
    value=st.sampled_from([b"H", b"", None, b"x" * 20_000]),
    key=st.sampled_from([None, b"k"]),
    headers=st.sampled_from([None, {"h": b"1"}]),
    timestamp=TIMES.map(known_ms) | st.none(),
)


def batch_of(body, count):
    return Draft.of(body, count).stamp(1, 1, 0, 77)


def times_of(batch, start=0):
    decoded = list(codec.decode_records(batch.header, batch.body, start))
    times = list(map(given_time_ms, decoded))
    assert [each.event_time_ms for each in decoded] == [77 if t is None else t for t in times]
    for others in (
        ConsumedBatch("t", 0, start, batch).records(),
        decode_versioned(batch.header, batch.body, start),
    ):
        assert [each[:5] for each in others] == decoded
        assert list(map(given_time_ms, others)) == times
    return times


@pytest.mark.long
@given(st.lists(RECORDS, min_size=1, max_size=3), st.sampled_from([1, 18]), st.integers(0, 1))
@example([RecordData(b"v", timestamp=each) for each in EDGES], 2, 1)
def test_all_decoders_return_the_times_also_after_compaction(records, repetitions, start):
    records = records * repetitions
    body, times = codec.encode_body(records), [each.timestamp for each in records]
    assert RecordBatch.FromString(body).SerializeToString() == body
    batch = batch_of(body, len(records))
    assert times_of(batch, start) == times[start:]
    kept = [(delta, field) for delta, _, _, field in codec.iterate_keyed(batch.header, body)]
    sparse = batch_of(codec.encode_sparse_body(kept[::2]), len(records))
    assert times_of(replace(sparse, header=replace(sparse.header, flags=SPARSE))) == times[::2]


@pytest.mark.long
@given(st.lists(st.sampled_from([0x48, 0x4A, 0, 1, 0x7F, 0x80, 0xFF]), max_size=12).map(bytes))
@example(b"\x4a\x01\x02")  # looks like packed times
@example(b"\x4a\x01\x80")
@example(b"\x48\x01\x48\x02")
@example(b"\x48" + b"\xff" * 9 + b"\x01")
def test_any_bytes_after_a_value_are_decoded_as_by_protobuf_or_refused(rest):
    for tail in rest, b"\x48" + rest:
        body = (bytes([0x0A, 3 + len(tail)]) + b"\x12\x01v" + tail) * 16
        batch = batch_of(body, 16)
        try:
            messages = parse_body(body).records
        except InvalidBatch:
            with pytest.raises(InvalidBatch):
                list(codec.decode_records(batch.header, body))
        else:
            assert times_of(batch) == list(map(time_of, messages))
            assert next(codec.decode_records(batch.header, body)).event_time.tzinfo is UTC


def test_an_iterator_over_records_with_times_knows_its_length():
    body = codec.encode_body([RecordData(b"v", b"k", timestamp=JULY)] * 20)
    records = iter(ConsumedBatch("t", 0, 0, batch_of(body, 20)))
    assert (next(records).event_time, length_hint(records)) == (JULY, 19)


def test_a_node_accepts_the_largest_record_that_a_client_encodes():
    limit, key = MAX_CONFIGURED_RECORD_BYTES, b"k" * 20_000
    value = b"v" * (limit - len(key) - 8)
    codec.check_records(codec.encode_fields(value, key, None, limit, LAST_MS), 1, limit)
    with pytest.raises(RecordTooLarge):
        codec.encode_fields(value + b"v", key, None, limit, LAST_MS)


@pytest.mark.parametrize(
    ("kind", "rest"), [(Record, ()), (VersionedRecord, (3,)), (ConsumedRecord, ("t", 0))]
)
def test_a_record_with_a_time_is_the_same_tuple_and_its_copies_have_the_time(kind, rest):
    plain = kind(1, b"v", None, NO_HEADERS, 77, *rest)
    timed = with_event_time(plain, JULY_MS)
    assert repr(timed) == f"{repr(plain)[:-1]}, event_time_ms={JULY_MS})"
    for each in (
        timed,
        pickle.loads(pickle.dumps(timed)),
        copy.deepcopy(timed),
        timed._replace(headers={}),
    ):
        assert isinstance(each, kind)
        assert (tuple(each), each.event_time) == (tuple(plain), JULY)
    for each in type(timed)(*timed), timed._make(timed):
        assert (given_time_ms(each), each.event_time_ms) == (None, 77)


def test_copies_of_a_record_to_write_have_its_time():
    data = RecordData(b"v", timestamp=0)
    assert pickle.loads(pickle.dumps(data)) == replace(data) == data != RecordData(b"v")


@pytest.mark.parametrize(
    ("time", "time_ms"),
    [
        (JULY.astimezone(timezone(timedelta(hours=-4))), JULY_MS),
        (JULY + timedelta(microseconds=999), JULY_MS),
        (datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC), -1),
        (datetime.min.replace(tzinfo=UTC), FIRST_MS),
        (datetime.max.replace(tzinfo=UTC), LAST_MS),
    ],
)
def test_a_time_is_rounded_down_to_milliseconds(time, time_ms):
    assert RecordData(b"", timestamp=time).timestamp == time_ms


@pytest.mark.parametrize(
    "time",
    [JULY.replace(tzinfo=None), date(2013, 7, 1), "2013", 1.5e9, True, FIRST_MS - 1, LAST_MS + 1],
)
def test_a_time_that_could_be_misread_is_refused(time):
    with pytest.raises(InvalidArgument, match=r"^timestamp must"):
        codec.encode_fields(b"", None, None, timestamp=time)
