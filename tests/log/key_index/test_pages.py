"""Pages give the records, versions and selections that their batches give one by one."""

import random
import weakref
from dataclasses import replace
from itertools import pairwise

import pytest

from quorumlog._base.runtime.cursor import Position
from quorumlog.client.consuming.consumed import (
    ConsumedBatch,
    RecordCodec,
    versions_for,
)
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.codec import Codec
from quorumlog.errors import InvalidBatch
from quorumlog.log.format.batch import Draft, Kind, iterate_batches, join_batches
from quorumlog.log.format.compression import shrink
from quorumlog.log.format.page import pages_of
from quorumlog.log.format.records import decode_records, encode_record
from quorumlog.log.key_index import reading
from quorumlog.log.key_index.reading import records_in
from quorumlog.log.key_index.selectors import Selector, SelectorIndex
from quorumlog.types import RecordData
from support.call_counts import counted_calls
from support.versioned_batches import mixed_batches, records_of_each, single_batches, with_times


def consumer_page(page):
    return RecordPage("t", 0, page, Position(page.start), None)


@pytest.fixture
def logs(monkeypatch):
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 15)
    return [(rng, mixed_batches(rng, 20)) for rng in map(random.Random, range(30))]


def test_any_range_has_the_records_and_versions_of_its_batches(logs):
    for rng, batches in logs:
        start, end = sorted(rng.sample(range(batches[-1].header.next_offset + 1), 2))
        pages = list(pages_of(join_batches(batches), start, end))
        wanted = [each for each in records_of_each(batches) if start <= each.offset < end]
        records, next_offset = records_in(pages, start)
        assert (with_times(records), next_offset) == (with_times(wanted), end)
        versions = {}
        for page in filter(None, pages):
            versions |= versions_for(RecordCodec(repr), page, page.start, page.next_offset)
        assert versions == {each.offset: each.version for each in wanted}


@pytest.mark.parametrize(
    "selector", [Selector(b""), Selector(b"a", is_prefix=True), Selector(b"rare", header="type")]
)
def test_a_page_selects_the_batches_with_a_selected_record(logs, selector):
    index = SelectorIndex()
    index.add(selector, None)
    for _, batches in logs:
        found = []
        for page in filter(None, pages_of(join_batches(batches), 0)):
            numbers, next_offset = index.batches_in(page, page.start)
            assert next_offset == page.next_offset
            found += map(page.batch, numbers)
        assert found == [it for it in batches if any(map(selector.selects, records_of_each([it])))]


def test_the_batches_of_a_page_have_their_own_records(logs):
    for _, batches in logs:
        for page in pages_of(join_batches(batches), 2):
            held = consumer_page(page)
            for batch in held.batches() if page else ():
                alone = ConsumedBatch("t", 0, max(2, batch.batch.header.base_offset), batch.batch)
                assert batch == alone
                assert with_times(batch, 7) == with_times(alone, 7)
                assert batch.values() == alone.values()


def test_an_invalid_body_costs_no_other_batch():
    batches = single_batches(5)
    batches[3] = Draft.of(b"\xff\xff\xff", 1).stamp(4, 1, 3, 3)
    (page,) = pages_of(join_batches(batches), 0)
    assert records_in([page], 0) == (records_of_each(batches[:3]), 3)
    with pytest.raises(InvalidBatch):
        records_in([page], 3)
    held = consumer_page(page)
    *before, invalid, last = held.batches()
    assert [record.offset for batch in (*before, last) for record in batch] == [0, 1, 2, 4]
    with pytest.raises(InvalidBatch):
        invalid.records()


def test_a_body_with_too_few_records_is_invalid():
    batch = Draft.of(encode_record(RecordData(b"value")), 3).stamp(1, 1, 0, 0)
    with pytest.raises(InvalidBatch, match="says 3 records"):
        records_in(pages_of(join_batches([batch]), 0), 0)


def test_a_batch_shares_no_headers_and_does_not_keep_its_page():
    draft = Draft.of(encode_record(RecordData(b"value", headers={"a": b"1"})), 1)
    (page,) = pages_of(join_batches([draft.stamp(1, 1, offset, 0) for offset in range(3)]), 0)
    held = consumer_page(page)
    first, second, _ = held.batches()
    first.records()[0].headers.clear()
    assert first.records()[0].headers == {"a": b"1"}
    shared = weakref.ref(held._shared)
    del held
    assert shared() is None
    assert second.values() == [b"value"]


def test_highly_compressed_batches_are_taken_in_parts(monkeypatch):
    monkeypatch.setattr(reading, "MAX_DECODED_BYTES", 1_000_000)
    body, codec = shrink(encode_record(RecordData(bytes(1_000_000))), 3)
    draft = replace(Draft.of(body, 1), codec=codec)
    data = join_batches([draft.stamp(1, 1, offset, 0) for offset in range(100)])
    records, next_offset = records_in(pages_of(data, 0), 0)
    assert 0 < len(records) == next_offset < 10


def test_a_batch_of_one_record_costs_no_call():
    data = join_batches(single_batches(1000))
    index = SelectorIndex()
    index.add(Selector(b"other"), None)
    with counted_calls() as calls:
        pages = list(pages_of(data, 0))
        assert len(list(records_in(pages, 0)[0].encoded)) == 1000
        assert index.batches_in(pages[0], 0)[0] == []
    assert calls.total() < 200


@pytest.mark.parametrize("codec", [None, Codec(bytes, bytes)])
def test_each_record_of_a_lone_batch_comes_with_the_position_after_it(logs, codec):
    def decoded(data, start, end):
        items = [
            item
            for page in filter(None, pages_of(data, start, end))
            for item in RecordPage("t", 3, page, Position(start), codec).decode(start)
        ]
        return [after for after, _ in items], with_times([record for _, record in items], 5)

    empty = Draft.of(encode_record(RecordData(b"", b"")) + encode_record(RecordData(None)), 2)
    ranges = [(join_batches([empty.stamp(1, 1, 0, 0)]), 0, 2)]
    for rng, batches in logs[:10]:
        for batch, following in pairwise(batches):
            # A gap may follow, or the reader may begin and end within the batch.
            start = rng.randrange(batch.header.base_offset, batch.header.next_offset)
            end = rng.randint(start + 1, following.header.next_offset)
            ranges.append((join_batches([batch, following]), start, end))
    for data, start, end in ranges:
        positions, records = decoded(data, start, end)
        expected = [
            record
            for batch in iterate_batches(data)
            if batch.header.kind is Kind.RECORDS
            for record in decode_records(batch.header, batch.body, start)
            if record.offset < end
        ]
        assert records == with_times(expected, 5)
        bounds = pairwise([*(record.offset for record in expected), end])
        assert all(a < after <= b for after, (a, b) in zip(positions, bounds, strict=True))
