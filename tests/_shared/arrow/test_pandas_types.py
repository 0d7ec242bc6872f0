"""Large integers reach pandas, Polars and DuckDB exactly, or the conversion fails."""

import json

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from quorumlog import RecordData, UndecodableValue

ID = 2**53 + 1


def values(*documents):
    return [json.dumps(each).encode() for each in documents]


@pytest.mark.parametrize("convert", [pd.DataFrame.from_arrow, lambda it: it.read_pandas()])
@pytest.mark.parametrize(
    ("options", "id"),
    [({"json": True}, -ID), ({"schema": {"id": "uint64", "key": "int64"}}, 2**64 - 1)],
)
def test_a_null_rounds_no_integer_of_its_column(consumer_of, small_chunks, convert, options, id):
    later = [*values({"id": id, "key": ID}, {}), RecordData(None, b"k")]
    frame = convert(consumer_of(values({"id": 1, "key": 1}), later).to_arrow(**options))
    assert frame["id"].tolist() == [1, id, pd.NA, pd.NA]
    assert frame["value_key"].tolist() == [1, ID, pd.NA, pd.NA]
    assert frame["offset"].dtype == "int64"


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ({"id": ID}, None),
        ([ID, None], None),
        ([{"id": ID}, {"id": None}], None),
        ({"a": ID, "b": None}, pa.map_(pa.string(), pa.int64())),
        ([ID], pa.list_(pa.uint64(), 1)),
    ],
    ids=str,
)
def test_pandas_is_refused_a_nested_integer_that_it_would_round(consumer_of, value, kind):
    consumer = consumer_of(values({"user": value}, {}))
    options = {"json": True} if kind is None else {"schema": {"user": kind}}
    with pytest.raises(TypeError, match=r"would round large integers.*pandas.ArrowDtype"):
        pd.DataFrame.from_arrow(consumer.to_arrow(**options))
    advised = consumer.to_arrow(**options).read_pandas(types_mapper=pd.ArrowDtype)
    assert str(ID) in str(advised["user"][0])
    assert str(ID) in str(pl.DataFrame(consumer.to_arrow(**options))["user"].to_list())
    with duckdb.connect() as database:
        database.register("posts", consumer.to_arrow(**options))
        assert str(ID) in str(database.sql('SELECT "user" FROM posts').fetchall())


@pytest.mark.parametrize("ids", [[ID, 1], [2**53, None]])
def test_nested_integers_that_pandas_keeps_need_no_option(consumer_of, ids):
    stream = consumer_of(values(*({"user": {"id": id}} for id in ids))).to_arrow(json=True)
    assert stream.read_pandas()["user"].tolist() == [{"id": id} for id in ids]


def test_nested_integers_after_the_sample_are_not_rounded_either(consumer_of, small_chunks):
    small, large = values({"user": {"id": 1}}, {"user": {"id": ID}})
    null_comes_late = consumer_of([large], *[[small]] * 8, [b"{}"])
    with pytest.raises(TypeError, match="would round"):
        null_comes_late.to_arrow(json=True).read_pandas()
    large_comes_late = consumer_of(*[[small]] * 8, [b"{}", large, small])
    with pytest.raises(UndecodableValue, match=r"offset 9 .*'user.id' has an integer beyond"):
        large_comes_late.to_arrow(json=True).read_pandas()
