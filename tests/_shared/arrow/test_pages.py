"""The rows for pages are the records of their batches, wherever a chunk ends."""

import random

import pyarrow as pa
import pytest

import quorumlog
from quorumlog._shared.arrow import frames
from quorumlog.client.consuming.record_pages import PagePart
from quorumlog.log.format.batch import join_batches
from quorumlog.log.format.page import pages_of
from support.call_counts import counted_calls
from support.compacted_batches import compacted
from support.mixed_batches import decoded_singly, mixed_drafts, stamped, with_body


def table_of(batches, start=0, end=None):
    pages = filter(None, pages_of(join_batches(batches), start, end))
    parts = [PagePart(page, page.start, page.next_offset, "t", 0) for page in pages]
    return frames.Frames(("topic", "partition"), False, None).reader(parts).read_all()


@pytest.mark.parametrize("chunk_bytes", [pytest.param(1, marks=pytest.mark.long), 3000, 1 << 20])
def test_any_range_of_mixed_batches_has_the_records_of_each_batch(monkeypatch, chunk_bytes):
    monkeypatch.setattr(frames, "CHUNK_BYTES", chunk_bytes)
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 15)
    for seed in range(12):
        rng = random.Random(seed)
        batches = stamped(mixed_drafts(rng, 30))
        offsets = range(batches[-1].header.next_offset)
        batches = compacted(batches, rng.sample(offsets, rng.choice([0, 3, 20])))
        start, end = sorted(rng.sample(offsets, 2))
        table = table_of(batches, start, end)
        for name in ("append_time", "event_time"):
            at = table.schema.get_field_index(name)
            table = table.set_column(at, name, table[name].cast(pa.int64()))
        assert table.to_pylist() == [
            {
                "topic": "t",
                "partition": 0,
                "offset": each.offset,
                "append_time": each.timestamp_ms,
                "event_time": each.event_time_ms,
                "key": each.key,
                "headers": list(each.headers.items()),
                "value": each.value,
            }
            for each in decoded_singly(batches, start, end)
        ], seed


def test_the_record_count_of_each_batch_is_checked():
    first, second = stamped(mixed_drafts(random.Random(0), 2, kinds=()))
    total = first.header.record_count + second.header.record_count
    with pytest.raises(quorumlog.InvalidBatch, match=f"but the body has {total}"):
        table_of([with_body(first, bytes(first.body) + second.body), with_body(second, b"")])


def test_an_embedded_log_adds_its_batches_together(tmp_path):
    with quorumlog.open(tmp_path, fsync="never") as log:
        for number in range(1200):
            log.append(b"%d" % number)
        with counted_calls() as calls:
            table = log.read(7, end=1100).to_arrow().read_all()
    assert table["value"].to_pylist() == [b"%d" % number for number in range(7, 1100)]
    assert 0 < calls["_Chunk.add"] + calls["_Chunk._add_batch"] < 20
