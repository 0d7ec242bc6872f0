"""Pages return the records of their batches, as the decoder of single batches does."""

import random
from dataclasses import replace
from itertools import product

import pytest

from quorumlog.errors import InvalidBatch, ProtocolError
from quorumlog.log.format import loops
from quorumlog.log.format.batch import (
    CODEC_ZSTD,
    MAX_RECORDS_PER_BATCH,
    SPARSE,
    Draft,
    Kind,
    gap_batch,
    iterate_batches,
    join_batches,
)
from quorumlog.log.format.compression import MAX_DECODED_BYTES, compress, plain_head
from quorumlog.log.format.page import pages_of
from quorumlog.log.format.record_columns import RecordColumns
from quorumlog.log.format.records import decode_records, encode_record, encode_sparse_body
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming
from quorumlog.types import RecordData
from support.call_counts import counted_calls
from support.kafka_batches import Sent, built, finished


def random_batch(rng, kind, offset):
    count = rng.choice([1, 1, 1, 4])
    if kind == "gap":
        return gap_batch(1, 1, offset, count, 1, offset)
    records = [
        encode_record(RecordData(rng.randbytes(3), rng.choice([None, b"key"])))
        for _ in range(count)
    ]
    draft = Draft.of(b"".join(records), count)
    if kind == "sparse":
        kept = [each for each in enumerate(records) if rng.random() < 0.5]
        draft = replace(Draft.of(encode_sparse_body(kept), count), flags=SPARSE)
    elif kind == "zstd":
        draft = replace(Draft.of(compress(draft.body), count), codec=CODEC_ZSTD)
    elif kind == "kafka":
        data = built([Sent(value=each) for each in records])
        draft = finished(incoming.draft_of(data, Limits(), incoming.AS_SENT))
    return draft.stamp(1, 1, offset, offset)


def read(data, start=0, end=None):
    for page in pages_of(data, start, end):
        offset = page.start
        while offset < page.next_offset:
            columns = RecordColumns.of_page(page, offset)
            assert columns.offsets
            yield from zip(
                columns.offsets, *columns.fields()[:3], columns.timestamps_ms, strict=True
            )
            offset = columns.end


def test_any_range_of_mixed_batches_has_the_records_of_each_batch(monkeypatch):
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 20)
    for seed in range(100):
        rng, batches, expected, offset = random.Random(seed), [], [], 0
        kinds = rng.sample(["plain", "gap", "sparse", "zstd", "kafka"], rng.randint(1, 5))
        for kind in rng.choices(kinds, k=25):
            batches.append(batch := random_batch(rng, kind, offset))
            offset = batch.header.next_offset
            if batch.header.kind is Kind.RECORDS:
                expected += map(tuple, decode_records(batch.header, batch.body))
        start, end = sorted(rng.sample(range(offset + 1), 2))
        wanted = [each for each in expected if start <= each[0] < end]
        assert list(read(join_batches(batches), start, end)) == wanted, seed


def test_a_corrupt_or_truncated_batch_is_refused_after_the_intact_ones():
    draft = Draft.of(encode_record(RecordData(b"value")), 1)
    first, second = (join_batches([draft.stamp(1, 1, offset, 0)]) for offset in (0, 1))
    for at, byte in enumerate(second):
        for rest in (second[:at] + bytes([byte ^ 1]) + second[at + 1 :], second[: at or 1]):
            records = read(first + rest)
            assert next(records)[0] == 0
            with pytest.raises(ProtocolError):
                next(records)


def test_a_wrong_record_count_costs_no_earlier_batch():
    body = encode_record(RecordData(b"value"))
    records = read(join_batches([Draft.of(body, at + 1).stamp(1, 1, at, 0) for at in (0, 1)]))
    assert next(records)[0] == 0
    with pytest.raises(InvalidBatch, match="says 2 records"):
        next(records)


def test_a_page_refuses_the_same_headers_as_the_decoder_of_single_batches():
    def is_refused(items):
        try:
            list(items)
        except ProtocolError:
            return True
        return False

    bodies = [b"", encode_record(RecordData(b"value"))]
    counts = [0, 1, MAX_RECORDS_PER_BATCH + 1]
    for body, count, kind, codec, flags, index_count in product(
        bodies, counts, range(6), [0, CODEC_ZSTD], [0, 2, 8, 256], [0, 1, 2]
    ):
        header = Draft.of(body, count).stamp(1, 1, 0, 0).header
        header = replace(header, kind=kind, codec=codec, flags=flags, index_count=index_count)
        data = header.encode() + body
        assert is_refused(pages_of(data, 0)) == is_refused(iterate_batches(data)), header


def test_compressed_batches_are_decoded_in_parts_of_limited_size():
    value = bytes(1024 * 1024)
    draft = replace(Draft.of(compress(encode_record(RecordData(value))), 1), codec=CODEC_ZSTD)
    data = join_batches([draft.stamp(1, 1, offset, 0) for offset in range(10)])
    (page,) = pages_of(data, 0)
    assert len(page.joined(0).body) < MAX_DECODED_BYTES + len(value)
    assert [record[0] for record in read(data)] == list(range(10))


# The plain twin has a call for each varint of Kafka's records.
KAFKA_CALLS = 0 if loops.in_use() == "compiled" else 12


@pytest.mark.parametrize(
    ("kinds", "calls_per_batch"),
    [(["plain"], 0), (["plain", "gap"], 0.5), (["kafka"], KAFKA_CALLS)],
)
def test_a_batch_costs_few_calls(kinds, calls_per_batch):
    rng, batches, offset = random.Random(1), [], 0
    for kind in kinds * 400:
        batches.append(random_batch(rng, kind, offset))
        offset = batches[-1].header.next_offset
    data = join_batches(batches)
    next(read(data))  # imports
    with counted_calls() as calls:
        for page in pages_of(data, 0):
            RecordColumns.of_page(page, page.start)
    assert calls.total() <= calls_per_batch * len(batches) + 100


def test_a_translated_header_is_intact_only_if_the_stored_one_was():
    batch, plain = random_batch(random.Random(1), "kafka", 7), b"plain"
    expected = Draft.of(plain, batch.header.record_count).stamp(1, 1, 7, 7)
    assert plain_head(batch.head, plain) == expected.head
    with pytest.raises(ProtocolError, match="header checksum"):
        list(iterate_batches(plain_head(batch.head[:40] + b"?" + batch.head[41:], plain) + plain))
