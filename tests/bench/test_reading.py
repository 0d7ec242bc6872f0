"""The benchmarks of one-record batches: what they store, check and report, not how fast it is."""

import asyncio
import json
import os
import struct
import zlib
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from bench.figures import QUICK
from bench.reading import (
    consumers,
    event_readers,
    growth,
    kafka_topics,
    readers,
    stored_topics,
    topic_readers,
    writing,
)
from bench.reading.comparison import Row, report_of
from bench.reading.records import (
    RECORD_BYTES,
    WrongRecords,
    check_batches,
    check_values,
    make_values,
)
from bench.reading.site import Sites
from bench.reading.timings import Timing, measure
from bench.report import publish
from examples.local_cluster import LocalCluster
from quorumlog import Client, RecordData
from quorumlog.log.format.batch import HEADER_SIZE, Kind, decode_header
from support.benchmark_pages import copy_pages, section_of, tables_of


def test_values_are_different_json_objects_of_one_size():
    values = make_values(20)
    assert {len(value) for value in values} == {RECORD_BYTES}
    assert [int(json.loads(value)["number"]) for value in values] == list(range(20))
    check_values(reversed(values), values)


@pytest.mark.parametrize("found", [[b"a"], [b"a", b"a"], [b"a", b"b", b"b"], [b"a", b"c"]])
def test_a_missing_repeated_or_changed_record_fails_the_run(found):
    with pytest.raises(WrongRecords):
        check_values(found, [b"a", b"b"])


@pytest.mark.parametrize(("counts", "batch"), [([1, 2], 1), ([1, 1], 1), ([1, 1, 1], 1000)])
def test_other_batches_than_those_asked_for_fail_the_run(counts, batch):
    with pytest.raises(WrongRecords):
        check_batches("topic", counts, 3, batch)


def test_the_batches_in_kafkas_segments_are_counted(tmp_path):
    def batch(count, body):
        return struct.pack(">qi45xi", 0, 49 + len(body), count) + body

    for folder, content in (("t-0", batch(1, b"ab") + batch(7, b"")), ("t1-0", batch(9, b""))):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "0.log").write_bytes(content)
    assert list(kafka_topics.record_counts(tmp_path, "t")) == [1, 7]


def test_the_page_gets_the_fastest_way_and_its_ratios(tmp_path):
    def timing(reader, place, single, large):
        return Timing(reader, place, 1, float, [single], [large])

    rows = [
        Row(1, [timing("for", "3 nodes", 100, 500)], share_of_kafka=0.5, share_of_large=0.25),
        Row(1, [timing("poll", "Kafka", 200, 400), timing("consume", "Kafka", 150, 800)]),
    ]
    report = report_of(rows, ["a note"], QUICK)
    page = copy_pages(tmp_path) / "docs" / "benchmarks.md"
    publish("reading", report, page)

    [(_, cells)] = tables_of(section_of(page, "reading"), title_columns=3)
    assert list(cells.values()) == [
        *("100/s", "0.50", "500/s", "0.20"),
        *("200/s", "1.00", "800/s", "0.25"),
    ]
    assert [line.partition("; ")[2] for line in report.goals.splitlines()] == [
        "met with 0.50",
        "MISSED with 0.20",
    ]


def test_the_report_has_each_reader_and_the_ratios_of_the_long_topic():
    timing = Timing("Arrow", "3 nodes", 1, float, [300], [1000])
    runs = {1000: [growth.Run(0.5, 60, 80)], 10_000: [growth.Run(4.5, 66, 80)]}
    report = readers.report_of([timing], runs, ["a note"], QUICK)

    (_, rates), (_, costs) = tables_of(report.text)
    assert list(rates.values()) == ["3 nodes", "300/s", "1,000/s", "0.30"]
    assert [cell for (row, _), cell in costs.items() if row == "ratio"] == ["9.00", "1.10", "1.00"]


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize(
    "group",
    [
        topic_readers.on_cluster,
        event_readers.in_directory,
        event_readers.embedded,
        stored_topics.encrypted,
        stored_topics.compacted,
    ],
    ids=lambda group: group.__name__,
)
def test_each_reader_gets_all_records(tmp_path, group):
    with asyncio.Runner() as runner, ExitStack() as stack:
        timings = list(group(Sites(tmp_path, make_values(200), runner, stack)))
        measure(timings, rounds=1)
    assert timings
    assert all(timing.share_of_large > 0 for timing in timings)


@pytest.mark.cluster
@pytest.mark.slow
def test_a_new_client_reports_its_time_and_memory(tmp_path, monkeypatch):
    root = Path(__file__).parents[2]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(root), str(root / "src")]))
    with LocalCluster(tmp_path, 1) as node, Client(*node.servers) as client:
        client.create_topic("t")
        client.append_at("t", 0, 0, [b"a", b"b"])
        assert min(growth.run(node, "t", zlib.crc32(b"ab"))) > 0


def stored_batches(data):
    """The batches with records of each log that has some of ours."""
    for segment in sorted(data.glob("groups/*/*.log")):
        content, batches = segment.read_bytes(), []
        at = content.find(b"QLB")
        while content.startswith(b"QLB", at):
            header = decode_header(content, at)
            at += HEADER_SIZE + header.body_length
            body = content[at - header.body_length : at]
            if header.kind is Kind.RECORDS and b'"number"' in body:
                assert header.producer_id
                batches.append((replace(header, timestamp_ms=0, producer_id=0), body))
        if batches:
            yield batches


@pytest.mark.cluster
@pytest.mark.slow
def test_a_filled_topic_has_the_bytes_that_send_stores(tmp_path):
    values = make_values(300)
    with LocalCluster(tmp_path, 1) as node, Client(*node.servers) as client:
        client.create_topic("sent")
        with client.producer("sent") as producer:
            for value in values:
                producer.send(value)
        client.create_topic("filled")
        asyncio.run(writing.fill(node.servers, "filled", list(map(RecordData, values)), 1))
        writing.check_topic(client, "filled", len(values), 1)
        assert consumers.iterate_in_group(client, "filled", values) > 0
        assert consumers.iterate_with_checkpoint(client, "filled", values) > 0
    sent, filled = stored_batches(node.nodes[0].data)
    assert sent == filled
