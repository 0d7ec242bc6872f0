"""What the scanning loops return. It holds for both twins."""

from random import Random

import pytest

from quorumlog.errors import InvalidBatch
from quorumlog.log._pb.record_pb2 import Header, Record, RecordBatch
from quorumlog.log.format.loops import decoding, loads, scanning
from quorumlog.log.format.messages import headers_by_name
from quorumlog.protocol._pb import plain_pb2 as pb
from twins.bodies import some_body


def test_placed_records_are_those_of_plain_proto():
    for seed in range(100):
        body = some_body(Random(seed))
        stored = RecordBatch.FromString(body).records
        offsets = range(126 * seed, 126 * seed + len(stored))
        expected = [
            pb.Record(
                **{field.name: it for field, it in record.ListFields() if field.name != "headers"},
                headers=headers_by_name(record.headers),
                partition=seed,
                offset=offset,
                timestamp_ms=offset + 7,
            )
            for record, offset in zip(stored, offsets, strict=True)
        ]
        encoded = scanning.placed(body, seed, offsets, [offset + 7 for offset in offsets])
        assert pb.ReadResponse.FromString(encoded) == pb.ReadResponse(records=expected)


def test_each_loop_keeps_all_values_of_a_repeated_header():
    pairs = ("a", b"1"), ("a#2", b"own"), ("a", b"2"), ("a", b"3")
    record = Record(headers=[Header(key=name, value=value) for name, value in pairs])
    body = RecordBatch(records=[record]).SerializeToString()
    expected = {"a": b"3", "a#2": b"own", "a#1": b"1", "a#2#": b"2"}
    assert decoding.parse(body, 1).headers(slice(None)) == [expected]
    assert loads.decoded(record.SerializeToString(), 0, 0, 0).headers == expected
    (placed,) = pb.ReadResponse.FromString(scanning.placed(body, 0, [0], [0])).records
    assert dict(placed.headers) == expected
    assert scanning.columns([body], [1]).header_values[0] == b"".join(expected.values())


def test_a_producer_cannot_set_the_place_of_its_record():
    content = pb.Record(value=b"v", partition=9, offset=9, timestamp_ms=9).SerializeToString()
    encoded = scanning.placed(b"\x0a" + bytes([len(content)]) + content, 0, [0], [0])
    assert pb.ReadResponse.FromString(encoded).records[:] == [pb.Record(value=b"v")]


def test_columns_count_the_records_of_each_body():
    with pytest.raises(InvalidBatch, match="says 1 records, but the body has 2"):
        scanning.columns([b"\x0a\x00" * 2, b"\x0a\x00"], [1, 2])


def test_columns_are_the_same_for_many_small_bodies_and_for_one_large():
    records = [
        Record(value=b"%d" % n, event_time_ms=n if n > 700 else None, headers=[Header()] * (n % 2))
        for n in range(1200)
    ]
    bodies = [RecordBatch(records=[record]).SerializeToString() for record in records]
    assert scanning.columns(bodies, [1] * 1200) == scanning.columns([b"".join(bodies)], [1200])
