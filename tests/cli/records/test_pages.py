"""``quorumlog consume`` writes the same for pages as for the records of single batches."""

import json
import random
from datetime import UTC, datetime, timedelta

import pytest

from quorumlog.cli.files.export.csv import CsvOutput
from quorumlog.client.reports.documents import record_document
from support.call_counts import counted_calls
from support.compacted_batches import compacted
from support.exporting import export
from support.hooked_cluster import filled
from support.mixed_batches import decoded_singly, mixed_drafts, stamped, with_body


@pytest.fixture
def served(cluster, monkeypatch):
    """The mixed batches that consumers of the topic get."""
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 15)
    rng = random.Random(1)
    batches = stamped(mixed_drafts(rng, 60))
    end = batches[-1].header.next_offset
    (partition,) = cluster.add_topic("t")
    filled(partition, 1, end)
    partition.served[:] = compacted(batches, rng.sample(range(end // 2, end - 1), end // 4))
    return partition.served


def written(format, records):
    if format == "json":
        lines = [json.dumps(record_document(each), ensure_ascii=False) for each in records]
        return "".join(line + "\n" for line in lines).encode()
    if format == "csv":
        pieces = []
        CsvOutput(pieces.append, True, lambda note: None).add(records)
        return b"".join(pieces)
    return b"".join((each.value or b"") + b"\n" for each in records)


@pytest.mark.parametrize("format", ["value", "json", "csv"])
def test_a_range_of_mixed_batches_is_printed(cluster, served, format):
    first, *_, last = [each.header for each in served if each.header.record_count == 20]
    start, end = first.base_offset + 3, last.base_offset + 7
    done = export(cluster, "--output", format, "--from", str(start), "--until", str(end))
    assert done.data == written(format, decoded_singly(served, start, end))


def test_csv_has_the_times_of_each_record(cluster, served):
    lines = export(cluster, "--output", "csv").data.decode().split("\r\n")[1:-1]
    epoch = datetime.fromtimestamp(0, UTC)
    assert [list(map(datetime.fromisoformat, line.split(",")[2:4])) for line in lines] == [
        [epoch + timedelta(milliseconds=at) for at in (each.timestamp_ms, each.event_time_ms)]
        for each in decoded_singly(served)
    ]


@pytest.mark.long
@pytest.mark.parametrize("format", ["value", "json", "parquet"])
def test_a_count_stops_and_commits_inside_a_page(cluster, served, format):
    records = decoded_singly(served)
    for first in range(0, len(records), 23):
        expected = records[first : first + 23]
        count = str(len(expected))
        done = export(cluster, "--output", format, "--count", count, "--checkpoint", "c")
        if format == "parquet":
            assert done.column("offset") == [each.offset for each in expected]
        else:
            assert done.data == written(format, expected)


def test_the_records_before_an_invalid_batch_are_printed(cluster, served):
    before = decoded_singly(served[:9])
    served[9] = with_body(served[9], b"\x0a\x00" * 30)
    failed = export(cluster, "--checkpoint", "c")
    assert (failed.code, failed.data) == (1, written("value", before))
    assert "but the body has 30" in failed.err
    # The failure has committed nothing, and a count that ends before the batch does not fail.
    done = export(cluster, "--checkpoint", "c", "--count", str(len(before)))
    assert (done.code, done.data) == (0, failed.data)


@pytest.mark.long
@pytest.mark.parametrize("format", ["value", "json", "csv", "parquet"])
def test_small_batches_are_not_handled_one_by_one(cluster, format):
    filled(cluster.add_topic("t")[0], 300, 1)
    with counted_calls() as calls:
        assert export(cluster, "--output", format).code == 0
    assert 0 < calls["RecordCursor.take_page"] < 30
    assert calls["Page.batch"] + calls["print_bytes"] < 30
