"""Bounded reads are Arrow streams, which the real libraries take."""

from datetime import UTC, datetime

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import quorumlog
from quorumlog import InvalidArgument, RecordData, WrongContext

MIXED = [
    RecordData(b"v" * 20_000, b"k", {"a": b"1", "ä": b""}, timestamp=-1),
    RecordData(None, b"k"),
    RecordData(b"", b"", timestamp=datetime(2013, 7, 1, tzinfo=UTC)),
    RecordData(b"\xff", None, {"a": b"2"}, timestamp=0),
] * 3
NUMBERS = [[b'{"n":%d}' % n for n in range(first, first + 5)] for first in range(0, 100, 5)]


def rows_of(records, **place):
    return [
        {
            **place,
            "offset": each.offset,
            "append_time": datetime.fromtimestamp(each.timestamp_ms / 1000, UTC),
            "event_time": each.event_time,
            "key": each.key,
            "headers": list(each.headers.items()),
            "value": each.value,
        }
        for each in records
    ]


def offsets(source):
    return pa.table(source)["offset"].to_pylist()


@pytest.mark.parametrize("compression", [None, "zstd"])
@pytest.mark.parametrize(
    "options", [{}, {"start": {1: 3}, "end": {1: 17}}, {"since": 0, "end": {1: 16}}, {"key": "k"}]
)
def test_the_rows_are_the_records(client, consumer_of, compression, options):
    consumer = consumer_of(MIXED, MIXED, compression=compression, **options)
    expected = rows_of(client.consumer(consumer.topic, follow=False, **options), partition=1)
    assert pa.table(consumer).to_pylist() == expected != []


@pytest.mark.parametrize("batches", [[], NUMBERS])
def test_the_libraries_take_a_consumer_again_and_again(consumer_of, small_chunks, batches):
    consumer, count = consumer_of(*batches), 5 * len(batches)
    assert pl.DataFrame(consumer).shape == pd.DataFrame.from_arrow(consumer).shape == (count, 7)
    with duckdb.connect() as database:
        assert len(database.sql("FROM consumer SELECT key LIMIT 1").fetchall()) == min(count, 1)
        for _ in range(2):
            query = database.sql("FROM consumer SELECT count(value)")
            assert query.fetchall() == [(count,)]
        if not duckdb.__version__.startswith("1."):  # it asks for one stream for each relation
            assert query.fetchall() == [(count,)]
        typed = consumer.to_arrow(json=True, schema={"n": "int8"})
        assert database.from_arrow(typed).count("n").fetchall() == [(count,)]
    assert len(pl.DataFrame(consumer.to_arrow(json=True))) == count


def test_a_read_without_an_end_is_refused(consumer_of):
    with pytest.raises(InvalidArgument, match="follow=False"):
        pl.DataFrame(consumer_of(follow=True))
    consumer = consumer_of([b"a"], follow=True, end="latest")
    consumer.pause(1)
    with pytest.raises(InvalidArgument, match="resume"):
        consumer.to_arrow().read_all()
    consumer.resume()
    assert offsets(consumer) == [0]


def test_a_stream_begins_at_the_position_and_is_committed_at_its_end(consumer_of, small_chunks):
    consumer = consumer_of(*NUMBERS, checkpoint="c", auto_commit_s=None)
    next(consumer)
    unfinished = consumer.to_arrow(json=True)
    assert unfinished.read_next_batch()["n"][0].as_py() == 1
    assert consumer.position(1) < 50, "it reads only a few chunks ahead"
    with pytest.raises(InvalidArgument, match="to its end"):
        consumer.commit()
    assert offsets(consumer) == list(range(1, 100))
    with pytest.raises(WrongContext, match="newer"):
        unfinished.read_all()
    assert consumer.commit() == {(consumer.topic, 0): 0, (consumer.topic, 1): 100}
    assert offsets(consumer) == list(consumer) == []
    consumer.seek(1, 98)
    assert offsets(consumer) == [98, 99]


def test_a_stream_follows_a_wait_that_has_timed_out(client, consumer_of):
    consumer = consumer_of(follow=True, end={1: 1})
    assert consumer.getmany(0.01) == []
    with client.producer(consumer.topic) as producer:
        producer.send(b"", partition=1)
    assert offsets(consumer) == [0]


async def test_asyncio_gets_record_batches_of_several_topics(small_chunks):
    async with quorumlog.connect_async("memory:") as client:
        for topic, batch in zip("ab", NUMBERS, strict=False):
            await client.create_topic(topic)
            async with client.producer(topic) as producer:
                await producer.send_many(batch)
        consumer = client.consumer(["a", "b"], follow=False, checkpoint="c", auto_commit_s=None)
        table = pa.Table.from_batches([each async for each in consumer.to_arrow(json=True)])
        assert table.sort_by("n")["topic"].to_pylist() == list("aaaaabbbbb")
        assert await consumer.commit() == {("a", 0): 5, ("b", 0): 5}
        assert [len(each) async for each in consumer.to_arrow()] == [0]


@pytest.mark.parametrize("options", [{}, {"start": 3, "end": 17}, {"key": "k"}, {"key": "none"}])
async def test_embedded_reads_are_streams(tmp_path, options):
    with quorumlog.open(tmp_path, fsync="never", segment_bytes=100_000) as log:
        for _ in range(4):
            log.append_batch(MIXED)
        read = log.read(**options)
        expected = rows_of(read)
        assert pa.table(read).to_pylist() == expected
        with duckdb.connect() as database:
            assert database.sql("FROM read SELECT count(*)").fetchall() == [(len(expected),)]
        assert len(pl.DataFrame(read)) == len(expected)
        log.flush()
        with quorumlog.follow(tmp_path) as follower:
            assert pa.table(follower.read(**options)).to_pylist() == expected
    async with quorumlog.open_async(tmp_path) as log:
        batches = [each async for each in log.read(**options).to_arrow()]
        assert pa.Table.from_batches(batches).to_pylist() == expected


def test_a_log_with_a_key_index_and_a_codec():
    with quorumlog.open(None, key_index=True, codec=quorumlog.JSON) as log:
        log.append_batch([(b"a", {"n": 1}), (b"a", {"n": 2}), (b"b", 3)])
        assert pl.DataFrame(log.read(1, end=2).to_arrow(json=True))["n"].to_list() == [2]
        with pytest.raises(quorumlog.UndecodableValue, match="at offset 2: it is an integer"):
            log.read().to_arrow(json=True)
        for option in ("follow", "reverse"):
            with pytest.raises(InvalidArgument, match="omit"):
                log.read(**{option: True}).to_arrow()


@pytest.mark.parametrize("value", [b"\n" * 100, b"\n\0" * 2, (b"\n\x20" + b"x" * 32) * 20])
def test_values_that_look_like_records(consumer_of, value):
    assert pa.table(consumer_of([value] * 3, [value]))["value"].to_pylist() == [value] * 4
