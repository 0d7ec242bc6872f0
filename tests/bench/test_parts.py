"""The smaller parts, at a fraction of their size: what they report, not how fast it is."""

import asyncio
from dataclasses import replace

import pytest

from bench import capacity
from bench.figures import QUICK, Scale
from bench.markdown import first_table
from bench.parts import PARTS
from bench.peers import single_batches
from bench.report import publish
from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog.log.format.batch import HEADER_SIZE, Kind, decode_header
from support.benchmark_pages import copy_pages, section_of
from support.database_servers import find_postgresql
from support.kafka_java import needs_java


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "rows"),
    [
        ("capacity", 5),
        pytest.param("directory", 11, marks=pytest.mark.timeout(600)),
        ("records", 5),
        ("scale", 10),
        ("eventstore", 4),
        ("first_loads", 4),
        ("aged", 9),
        ("coordination", 4),
        ("partitions", 5),
        ("workers", 1),
        ("relay", 3),
        pytest.param("rebalance", 5, marks=[needs_java, pytest.mark.timeout(600)]),
        pytest.param("failing_handlers", 9, marks=pytest.mark.timeout(600)),
    ],
)
def test_every_figure_is_measured(tmp_path, part, rows):
    report = PARTS[part](tmp_path, Scale(repeats=1, factor=0.005))
    assert len(first_table(report.text)) == rows


@pytest.mark.cluster
@pytest.mark.slow
def test_the_busy_store_reaches_the_readme_with_all_its_peers(tmp_path):
    pytest.importorskip("umadb")
    if not find_postgresql():
        pytest.skip("needs PostgreSQL")
    report = PARTS["busy"](tmp_path, Scale(repeats=2, factor=0.005))
    publish("busy", report, copy_pages(tmp_path))
    quoted = first_table(section_of(tmp_path / "README.md", "summary").partition("[busy")[2])
    systems = [row["commands on 1,000 events"].split()[0].rstrip(",") for row in quoted]
    assert systems == [*["quorumlog"] * 3, "PostgreSQL", "UmaDB", "SQLite"]


@pytest.mark.cluster
@pytest.mark.slow
def test_decisions_are_measured_with_all_peers_and_at_two_sizes(tmp_path):
    pytest.importorskip("umadb")
    if not find_postgresql():
        pytest.skip("needs PostgreSQL")
    text = PARTS["decisions"](tmp_path, Scale(repeats=2, factor=0.005)).text
    systems = [row["decisions on 1,000 events"].split()[0].rstrip(",") for row in first_table(text)]
    assert systems == [*["quorumlog"] * 5, "UmaDB", "`eventsourcing`"]
    assert "| 1,000 events | 10,000 events |" in text


def test_the_capacity_of_a_cluster_is_its_cores_divided_by_the_time_in_clear_text(tmp_path):
    runs = [[0.0013], [0.0026]]
    report = capacity.report_of(
        {capacity.Work("write", "t", producers=1): runs, capacity.Work("read", "t"): runs}, QUICK
    )
    publish("capacity", report, copy_pages(tmp_path))
    assert "| write | 1,300 µs | 2.00 x |" in report.text
    calculated = first_table(section_of(tmp_path / "docs/operations/capacity.md", "capacity"))
    assert calculated[0] == {"nodes x workers": "3 x 1", "write": "2,300/s"}


def stored_batches(data):
    """The batches with records of each log that has some of ours."""
    for segment in sorted(data.glob("groups/*/*.log")):
        content, batches = segment.read_bytes(), []
        at = content.find(b"QLB")
        while content.startswith(b"QLB", at):
            header = decode_header(content, at)
            at += HEADER_SIZE + header.body_length
            body = content[at - header.body_length : at]
            if header.kind is Kind.RECORDS and b"number" in body:
                assert header.producer_id
                batches.append((replace(header, timestamp_ms=0, producer_id=0), body))
        if batches:
            yield batches


@pytest.mark.cluster
@pytest.mark.slow
def test_a_topic_of_one_record_batches_has_the_bytes_that_send_stores(tmp_path):
    values = [b"number %d" % number for number in range(300)]
    with LocalCluster(tmp_path, 1) as node, Client(*node.servers) as client:
        client.create_topic("sent")
        with client.producer("sent") as producer:
            for value in values:
                producer.send(value)
        client.create_topic("filled")
        client.offsets("filled")  # waits for the election
        asyncio.run(single_batches.fill(node.servers[0], "filled", values))
    sent, filled = stored_batches(node.nodes[0].data)
    assert sent == filled
