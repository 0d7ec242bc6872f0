"""A second scan of a stream gives the right answer or an error, in each library.

The last test repeats the others with DuckDB 1.4, which reads a stream in its own way.
"""

import os
import subprocess
import sys
from pathlib import Path

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset
import pytest

from quorumlog import UndecodableValue, WrongContext

BATCHES = [[b'{"n":%d}' % n for n in range(first, first + 5)] for first in range(0, 20, 5)]
TWO_SCANS = {
    "SELECT count(*) FROM source a JOIN source b USING (n)": 20,
    "SELECT count(*) FROM (FROM source UNION ALL FROM source)": 40,
    "SELECT count(*) FROM source WHERE n > (SELECT avg(n) FROM source)": 10,
    "SELECT (SELECT sum(n) FROM source) + (SELECT max(n) FROM source)": 209,
}
REFUSALS = "only once|already been consumed|newer Arrow stream|released"


def with_duckdb(source):
    with duckdb.connect() as database:
        return len(database.execute("FROM source SELECT n").fetchall())


READERS = {
    "duckdb": with_duckdb,
    "polars": lambda source: len(pl.DataFrame(source)),
    "pandas": lambda source: len(pd.DataFrame.from_arrow(source)),
    "read_pandas": lambda source: len(source.read_pandas()),
    "dataset": lambda source: len(pyarrow.dataset.Scanner.from_batches(source).to_table()),
    "cast": lambda source: len(source.cast(source.schema).read_all()),
}


@pytest.fixture
def consumer(consumer_of, small_chunks):
    return consumer_of(*BATCHES)


@pytest.mark.long
@pytest.mark.parametrize("first", READERS)
def test_a_used_stream_is_refused(consumer, first):
    for second in READERS.values():
        stream = consumer.to_arrow(json=True)
        assert READERS[first](stream) == 20
        with pytest.raises(Exception, match=REFUSALS):
            second(stream)


@pytest.mark.long
@pytest.mark.parametrize(("query", "answer"), TWO_SCANS.items())
def test_a_query_that_scans_a_stream_twice_is_refused(consumer, query, answer):
    with duckdb.connect() as database:
        database.register("source", consumer.to_arrow(json=True))
        with pytest.raises(duckdb.Error, match=REFUSALS):
            database.execute(query).fetchall()
        database.register("source", consumer.to_arrow(json=True).read_all())
        assert database.execute(query).fetchall() == [(answer,)]


@pytest.mark.long
@pytest.mark.parametrize(("query", "answer"), TWO_SCANS.items())
def test_a_query_that_scans_a_consumer_twice_is_right_or_refused(consumer, query, answer):
    query = query.replace("(n)", '("offset")').replace(" n ", ' "offset" ')
    with duckdb.connect() as database:
        try:
            outcome = database.execute(query.replace("source", "consumer")).fetchall()
        except duckdb.Error as error:
            outcome = str(error)
    assert outcome == [(answer,)] or "newer Arrow stream" in outcome


@pytest.mark.long
def test_a_second_query_does_not_get_what_a_limit_has_left(consumer_of, small_chunks):
    stream = consumer_of(*BATCHES * 30).to_arrow(json=True)
    with duckdb.connect() as database:
        database.register("source", stream)
        assert database.execute("FROM source SELECT n LIMIT 1").fetchall() == [(0,)]
        with pytest.raises(duckdb.Error, match=REFUSALS):
            database.execute("FROM source SELECT count(*)").fetchall()


def test_a_program_may_take_record_batches_and_pass_the_rest_on(consumer):
    stream = consumer.to_arrow(json=True)
    assert len(next(stream)) == 5
    assert with_duckdb(stream) == 15
    with pytest.raises(WrongContext, match="only once"):
        next(stream)

    stream = consumer.to_arrow(json=True)
    assert sum(map(len, stream)) == 20
    with pytest.raises(WrongContext, match="only once"):
        stream.read_all()


def test_a_stream_is_a_reader_of_pyarrow(consumer_of, small_chunks, tmp_path):
    consumer = consumer_of([b'{"s":"a"}'], [b'{"s":"b"}'], [b'{"s":1}'])
    stream = consumer.to_arrow(schema={"s": pa.dictionary(pa.int8(), pa.string())})
    assert isinstance(stream, pa.RecordBatchReader)
    pyarrow.dataset.write_dataset(stream, tmp_path, format="parquet", preserve_order=True)
    assert pyarrow.dataset.dataset(tmp_path).to_table()["s"].to_pylist() == ["a", "b", "1"]

    stream = consumer_of(*BATCHES, [b"?"]).to_arrow(json=True)
    with pytest.raises(UndecodableValue, match="offset 20"):
        pyarrow.dataset.Scanner.from_batches(stream).to_table()


@pytest.mark.slow
def test_the_same_holds_with_the_oldest_duckdb():
    folder = Path(__file__).parents[3] / ".cache" / "duckdb-1.4"
    if not folder.exists():
        pytest.skip("DuckDB 1.4 is not installed: run .ci/install")
    program = (
        "import duckdb, pytest, sys; assert duckdb.__version__.startswith('1.4.'); "
        "sys.exit(pytest.main(sys.argv[1:]))"
    )
    streams = Path(__file__).with_name("test_streams.py")
    arguments = ["-q", "-p", "no:cacheprovider", "-k", "not oldest", __file__, streams]
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        env={**os.environ, "PYTHONPATH": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
