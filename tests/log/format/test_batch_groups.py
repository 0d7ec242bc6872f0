"""Batches that are decoded together give the records that each gives alone."""

import pytest

from quorumlog.log.format.batch import Draft, gap_batch
from quorumlog.log.format.batch_groups import decode_group, groups_of
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.types import RecordData

RECORDS = [RecordData(b"a"), RecordData(None, b"k", {"h": b"1"}), RecordData(b"", timestamp=10**12)]


def batch_at(offset, records):
    return Draft.of(encode_body(records), len(records)).stamp(offset + 1, 1, offset, offset)


@pytest.mark.parametrize("start", range(9))
def test_a_group_spans_gaps_and_may_begin_anywhere(start):
    batches = [batch_at(1, RECORDS), batch_at(6, RECORDS[:1]), batch_at(7, RECORDS[1:])]
    (group,) = groups_of([batches[0], gap_batch(3, 1, 4, 2, 1, 0), *batches[1:]])
    alone = [record for each in batches for record in decode_records(each.header, each.body)]
    assert [(each, each.event_time_ms) for each in decode_group(group, start)] == [
        (each, each.event_time_ms) for each in alone if each.offset >= start
    ]


def test_groups_are_small_and_a_large_batch_is_alone():
    small, large = batch_at(0, RECORDS[:1]), batch_at(0, RECORDS * 100)
    assert [len(group) for group in groups_of([*[small] * 130, large, small])] == [128, 2, 1, 1]


def test_a_batch_without_records_decodes_to_nothing():
    (group,) = groups_of([batch_at(0, [])])
    assert not list(decode_group(group, 0))
