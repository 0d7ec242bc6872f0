"""The decoder of records changes no value at the ends of the ranges of times and lengths."""

import numpy as np
import pytest

from quorumlog import InvalidBatch
from quorumlog._shared.arrow.record_arrays import decode_bodies
from quorumlog.log._pb.record_pb2 import Header, Record, RecordBatch
from quorumlog.log.format.messages import headers_by_name

APPEND_TIME_MS = 7
FIRST_MS, LAST_MS = -62_135_596_800_000, 253_402_300_799_999
"""Of the years 1 to 9999."""


def check(records):
    """Protobuf encodes ``records`` as two bodies, and the decoder must return their fields."""
    body = RecordBatch(records=records).SerializeToString()
    arrays = decode_bodies(
        [body, body], [len(records)] * 2, np.full(2 * len(records), APPEND_TIME_MS)
    )
    for array in (arrays.keys, arrays.headers, arrays.values):
        array.validate(full=True)

    def column(name, default=None):
        return [getattr(it, name) if it.HasField(name) else default for it in records] * 2

    assert arrays.event_times_ms.tolist() == column("event_time_ms", APPEND_TIME_MS)
    assert arrays.keys.to_pylist() == column("key")
    assert arrays.values.to_pylist() == column("value")
    headers = [list(headers_by_name(it.headers).items()) for it in records]
    assert arrays.headers.to_pylist() == headers * 2


def test_times_of_each_length_are_exact():
    times = [0, FIRST_MS, LAST_MS, -(2**63), 2**63 - 1]
    # The varint of a time gets another byte at each of these powers.
    for bits in range(6, 63, 7):
        times += [2**bits - 1, 2**bits, -(2**bits), -(2**bits) - 1]
    records = [Record(event_time_ms=each) for each in times]
    check([*records, Record()])
    for record in records:
        check([record])


@pytest.mark.parametrize("byte", [b"\x0a", b"\xff"], ids=["like tags", "like sizes"])
@pytest.mark.parametrize("limit", [2**7, 2**14, pytest.param(2**21, marks=pytest.mark.long)])
def test_contents_are_whole_where_their_length_gets_another_byte(limit, byte):
    # Below the limit, the length of the header or of the record reaches it first.
    for length in (0, *range(limit - 8, limit + 1)):
        content = byte * length
        check([Record(key=content), Record(value=content)])
        check([Record(headers=[Header(value=content)]), Record(headers=[Header(key="n" * length)])])


def test_values_can_look_like_records():
    value = RecordBatch(records=[Record(value=b"inner")] * 20).SerializeToString()
    check([Record(value=value + b"." * 1000), Record(key=b"\x0a\x00"), Record()])


def test_headers_of_kafka_can_be_null_and_repeated():
    headers = [Header(key="a", value=b"1"), Header(key="b"), Header(key="a", value=b"2")]
    check([Record(headers=headers), Record(headers=headers[:2])])
    check([Record(headers=[Header(key="a", is_null=True)])])


@pytest.mark.parametrize(
    "record",
    [
        b"\x12\x02a",
        b"\x48\x80",
        b"\x48" + b"\xff" * 10 + b"\x01",
        b"\x12" + b"\xff" * 8 + b"\x7f",
        b"\x12" + b"\xff" * 9 + b"\x01",
        b"\x1a\x03\x0a\x01\xff",
    ],
    ids=["short value", "short time", "long time", "length 2^63-1", "length 2^64-1", "not UTF-8"],
)
def test_a_damaged_record_takes_no_bytes_of_the_next_one(record):
    body = b"\x0a" + bytes([len(record)]) + record + b"\x0a\x03\x12\x01a"
    with pytest.raises(InvalidBatch):
        decode_bodies([body], [2], np.zeros(2, np.int64))
