"""Parquet as DuckDB, Polars and pandas write it."""

import gzip
import io
import json
import struct
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from quorumlog.errors import InvalidArgument
from support.file_reading import records_in


def test_types_of_duckdb(tmp_path):
    import duckdb

    uuid = "12345678-1234-5678-1234-567812345678"
    cases = {
        "12345678901234567890.000000010::decimal(38,9)": "12345678901234567890.000000010",
        "0::decimal(18,9)": "0.000000000",
        "18446744073709551615::ubigint": "18446744073709551615",
        "0.1::float": "0.1",
        "'nan'::double": "null",
        "true": "true",
        "'1969-12-31 23:59:59.999999999'::timestamp_ns": '"1969-12-31T23:59:59.999999999"',
        "'2013-07-01 12:00:00+02'::timestamptz": '"2013-07-01T10:00:00Z"',
        "date '2013-07-01'": '"2013-07-01"',
        "time '10:00:00.5'": '"10:00:00.500"',
        "'\\xff'::blob": '"/w=="',
        f"'{uuid}'::uuid": f'"{uuid}"',
        "[{'a%': [1, null]}, null, {'a%': []}]": '[{"a%":[1,null]},null,{"a%":[]}]',
        "map {1: 'x', 2: null}": '{"1":"x","2":null}',
    }
    path = tmp_path / "a.parquet"
    columns = ", ".join(f"if(range = 1, {each}, null) c{at}" for at, each in enumerate(cases))
    with duckdb.connect() as database:
        database.sql(f"select {columns} from range(2)").write_parquet(str(path))
    empty, full = records_in(path.read_bytes(), key_field="c10")
    assert {empty.key, *json.loads(empty.value).values()} == {None}
    members = ",".join(f'"c{at}":{each}' for at, each in enumerate(cases.values()))
    assert (full.value.decode(), full.key) == (f"{{{members}}}", b"\xff")


def test_polars_writes_the_same_records_in_three_formats():
    import polars as pl

    text = b"k,n,x,t\nN1,517,1.5,2013-01-01T10:00:00Z\nNA,NA,2,2013-01-01T11:00:00Z\n"
    fields = {"key_field": "k", "time_field": "t"}
    frame, file = pl.read_csv(text, null_values="NA"), io.BytesIO()
    typed = pl.col("t").str.to_datetime(time_zone="UTC"), pl.col("k").cast(pl.Categorical)
    frame.with_columns(*typed).write_parquet(file)
    for data in (frame.write_ndjson().encode(), file.getvalue(), gzip.compress(file.getvalue())):
        assert records_in(data, **fields) == records_in(text, **fields)
    with pytest.raises(InvalidArgument, match="cannot be read as Parquet"):
        records_in(file.getvalue()[:-20])


def test_types_of_pandas():
    import pandas as pd

    row = {
        "k": 7.0,
        "t": pd.Timestamp(-1),
        "d": timedelta(seconds=1.5),
        "m": Decimal("1.10"),
        "x": float("inf"),
        "n": None,
    }
    data, notes = pd.DataFrame([row] * 3, index=[7, 3, 4]).to_parquet(), []
    with pytest.raises(InvalidArgument, match=r"row 1, column 't'.*--time-zone"):
        records_in(data, time_field="t")
    record = records_in(data, notes.append, key_field="k", time_field="t", time_zone=UTC)[0]
    assert (record.key, record.timestamp) == (b"7", -1)
    changed = {"t": "1969-12-31T23:59:59.999999999", "d": 1.5, "x": None}
    assert json.loads(record.value, parse_float=Decimal) == row | changed | {"__index_level_0__": 7}
    assert "column 'x': JSON has no Infinity, so it becomes null" in notes


def test_times_of_spark_and_hive_keep_their_years_and_nanoseconds():
    import pyarrow as pa
    import pyarrow.parquet as pq

    last, first = datetime(9999, 12, 31, tzinfo=UTC), datetime(1, 1, 1, tzinfo=UTC)
    kind, file = pa.timestamp("us"), io.BytesIO()
    columns = {
        "t": pa.array([last, first], kind),
        "ns": pa.array([-1, None], pa.timestamp("ns")),
        "list": pa.array([None, [{"t": last}, None]], pa.list_(pa.struct({"t": kind}))),
        "map": pa.array([{"a": first}, None], pa.map_(pa.string(), kind)),
    }
    table = pa.concat_tables([pa.table(columns)] * 3000)
    pq.write_table(table, file, use_deprecated_int96_timestamps=True, row_group_size=5000)
    records = records_in(file.getvalue(), time_field="t", time_zone=UTC)
    end, start = "9999-12-31T00:00:00", "0001-01-01T00:00:00"
    assert [json.loads(each.value) for each in records] == [
        {"t": end, "ns": "1969-12-31T23:59:59.999999999", "list": None, "map": {"a": start}},
        {"t": start, "ns": None, "list": [{"t": end}, None], "map": None},
    ] * 3000
    assert records[0].timestamp == last.timestamp() * 1000


def test_a_negative_time_of_day_is_not_taken_for_a_later_century():
    import pyarrow as pa
    import pyarrow.parquet as pq

    file, hour_ns, epoch_day = io.BytesIO(), 3600 * 10**9, 2440588
    table = pa.table({"t": pa.array(["1970-01-01 01:00", "2500-01-01"]).cast(pa.timestamp("us"))})
    pq.write_table(table, file, use_deprecated_int96_timestamps=True, compression="none")
    data = file.getvalue().replace(*(struct.pack("<qi", n, epoch_day) for n in (hour_ns, -hour_ns)))
    times = [json.loads(each.value)["t"] for each in records_in(data)]
    assert times == ["1969-12-31T23:00:00", "2500-01-01T00:00:00"]
