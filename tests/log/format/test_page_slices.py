"""The slices of pages have the records of their batches, and stay within their limits."""

import random

import pytest

from quorumlog.client.consuming.consumed import consumed_records
from quorumlog.errors import InvalidBatch
from quorumlog.log.format import page_slices
from quorumlog.log.format.batch import join_batches
from quorumlog.log.format.page import pages_of
from support.compacted_batches import compacted
from support.mixed_batches import decoded_singly, fields_of, mixed_drafts, stamped, with_body


def read(batches, start, end, max_bytes):
    for page in pages_of(join_batches(batches), start):
        for each in page_slices.slices_of(page, max_bytes, end):
            count = len(each.offsets)
            assert 0 < count <= page_slices.SLICE_RECORDS
            assert count == 1 or len(each.body) <= max_bytes + 3 * count  # with tags and lengths
            yield from consumed_records(each.columns(), "t", 0)


def test_any_range_of_mixed_batches_has_the_records_of_each_batch(monkeypatch):
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 10)
    monkeypatch.setattr(page_slices, "SLICE_RECORDS", 15)
    for seed in range(30):
        rng = random.Random(seed)
        batches = stamped(mixed_drafts(rng, 25))
        offsets = range(batches[-1].header.next_offset)
        batches = compacted(batches, rng.sample(offsets, rng.choice([0, 3, 20])))
        start, end = sorted(rng.sample(offsets, 2))
        records = read(batches, start, end, rng.choice([1, 500, 1 << 20]))
        assert fields_of(records) == fields_of(decoded_singly(batches, start, end)), seed


@pytest.mark.parametrize("max_bytes", [1, 1 << 20])
@pytest.mark.parametrize("body", [b"\x0a\x00" * 30, b"\x0a\x05", b"\x0a\x01\x12"])
def test_an_invalid_batch_costs_no_earlier_record(body, max_bytes):
    batches = stamped(mixed_drafts(random.Random(2), 10))
    batches[6] = with_body(batches[6], body)
    with pytest.raises(InvalidBatch) as expected:
        decoded_singly(batches)
    records = []
    with pytest.raises(InvalidBatch) as raised:
        records.extend(read(batches, 0, 1000, max_bytes))
    assert str(raised.value) == str(expected.value)
    assert fields_of(records) == fields_of(decoded_singly(batches[:6]))
