"""Each value of each type of Arrow and pandas arrives exactly, or a note says what has changed.

The values are the ends of each range and seeded random ones. The expected times come from numpy and
pandas, which share no code with the reader.
"""

import base64
import io
import json
import math
import random
import struct
import uuid
from decimal import Decimal

import pytest

from quorumlog.errors import InvalidArgument
from support.file_reading import records_in

UNITS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}


def written(table, **options):
    import pyarrow.parquet as pq

    file = io.BytesIO()
    pq.write_table(table, file, **{"row_group_size": 37, **options})
    return file.getvalue()


def rows_and_notes(data):
    notes = []
    records = records_in(data, notes.append)
    return [json.loads(each.value, parse_float=Decimal) for each in records], " ".join(notes)


def imported(array, **options):
    """Return what the values of ``array`` become, and the notes.

    They must become the same inside a struct, a list and a map, and nulls must stay.
    """
    import pyarrow as pa

    count = len(array)
    offsets = pa.array(range(count + 1), pa.int32())
    is_absent = pa.array([number % 5 == 3 for number in range(count)])
    columns = {
        "plain": array,
        "struct": pa.StructArray.from_arrays([array], ["x"], mask=is_absent),
        "list": pa.ListArray.from_arrays(offsets, array),
        "map": pa.MapArray.from_arrays(offsets, pa.array(["k"] * count), array),
    }
    rows, notes = rows_and_notes(written(pa.table(columns), **options))
    values = [row["plain"] for row in rows]
    assert rows == [
        {"plain": x, "struct": None if at % 5 == 3 else {"x": x}, "list": [x], "map": {"k": x}}
        for at, x in enumerate(values)
    ]
    return values, notes


def integers(low, high):
    """Return the ends of the range, and numbers of all magnitudes inside it."""
    rng = random.Random(f"{low} {high}")
    inside = (rng.randint(low, high) >> rng.randrange(high.bit_length()) for _ in range(80))
    return [low, high, low + 1, high - 1, 0, 1, *inside]


def counts_as(kind, counts):
    import pyarrow as pa

    return pa.array(counts, pa.int32() if kind.bit_width == 32 else pa.int64()).view(kind)


def time_parts(text):
    """Return the year as a number and the rest without trailing zeros, to compare spellings."""
    end_of_year = text.index("-", 1)
    rest = text[end_of_year:]
    return int(text[:end_of_year]), rest.rstrip("0").rstrip(".") if "." in rest else rest


def numpy_times(counts, unit):
    import numpy as np

    return [time_parts(str(np.datetime64(count, unit))) for count in counts]


def test_integers_booleans_and_nulls():
    import pyarrow as pa

    for bits in (8, 16, 32, 64):
        half = 2 ** (bits - 1)
        for name, low, high in ((f"int{bits}", -half, half - 1), (f"uint{bits}", 0, 2 * half - 1)):
            values = [*integers(low, high), None]
            assert imported(pa.array(values, name)) == (values, "")
    assert repr(imported(pa.array([True, None, False]))) == repr(([True, None, False], ""))
    assert imported(pa.nulls(3)) == ([None] * 3, "")


@pytest.mark.parametrize(("bits", "code"), [(16, "e"), (32, "f"), (64, "d")])
def test_a_float_keeps_its_bits_unless_json_lacks_it(bits, code):
    import pyarrow as pa

    def packed(number):
        return int.from_bytes(struct.pack(f"<{code}", number), "little")

    infinity = packed(math.inf)
    patterns = [*integers(0, 2**bits - 1), packed(-0.0), infinity, infinity - 1, packed(-math.inf)]
    array = pa.array(patterns, f"uint{bits}").view(f"float{bits}")
    values, notes = imported(array)
    for pattern, value in zip(patterns, values, strict=True):
        is_finite = pattern & infinity != infinity
        assert packed(float(value)) == pattern if is_finite else value is None
    assert all(f"JSON has no {each}," in notes for each in ("NaN", "Infinity", "-Infinity"))


@pytest.mark.parametrize("as_integer", [False, True])
def test_decimals(as_integer):
    import pyarrow as pa

    widths = {pa.decimal32: 9, pa.decimal64: 18, pa.decimal128: 38, pa.decimal256: 76}
    for kind, digits in widths.items():
        for scale in (0, 2, digits):
            counts = integers(1 - 10**digits, 10**digits - 1)
            values = [Decimal(f"{count}e-{scale}") for count in counts]
            array = pa.array(values, kind(digits, scale))
            assert imported(array, store_decimal_as_integer=as_integer) == (values, "")


def test_text_bytes_and_categories():
    import pyarrow as pa

    rng = random.Random(1)
    alphabet = '\0\x1f"\\%s\n\u2028é\ud7ff\ue000\uffff\U0010ffff'
    texts = ["".join(rng.choices(alphabet, k=rng.randrange(9))) for _ in range(80)]
    texts += ["null", "", None]
    for kind in (pa.string(), pa.large_string(), pa.string_view(), pa.json_()):
        # pyarrow cannot split views into row groups.
        assert imported(pa.array(texts, kind), row_group_size=100) == (texts, "")
    assert imported(pa.array(texts).dictionary_encode()) == (texts, "")
    blobs = [bytes(16), b"\xff" * 16, *(rng.randbytes(16) for _ in range(40))]
    for kind in (pa.binary(), pa.large_binary(), pa.binary_view(), pa.binary(16)):
        values, notes = imported(pa.array(blobs, kind), row_group_size=100)
        assert list(map(base64.b64decode, values)) == blobs
        assert "Base64" in notes
    ids = [str(uuid.UUID(bytes=each)) for each in blobs]
    assert imported(pa.array(blobs, pa.uuid())) == (ids, "")


@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize("zone", [None, "UTC", "Asia/Kathmandu"])
def test_timestamps(unit, zone):
    import pyarrow as pa

    # Parquet has no seconds, so pyarrow writes them as milliseconds.
    end = (2**63 - 1) // (1000 if unit == "s" else 1)
    counts = integers(-end, end)
    values, notes = imported(counts_as(pa.timestamp(unit, zone), counts))
    assert {each.endswith("Z") for each in values} == {zone is not None}
    assert [time_parts(each.removesuffix("Z")) for each in values] == numpy_times(counts, unit)
    assert ("Asia/Kathmandu" in notes) == (zone == "Asia/Kathmandu")
    assert ("years outside" in notes) == (unit != "ns")


@pytest.mark.parametrize("unit", UNITS)
def test_int96(unit):
    import pyarrow as pa

    day = 86400 * 10**9 // UNITS[unit]
    # From the second day of INT96: pyarrow reads the first, in 4714 BC, as the start of 1970.
    low, high = max(-2440587 * day, 1 - 2**63), min((2**31 - 2440588) * day, 2**63) - 1
    # Nanoseconds overflow in the year 2262, and 2500 is less than 2**64 of them after 1970.
    counts = [*integers(low, high), -1, min(193579 * day + 1, high)]
    for zone, store_schema in ((None, True), ("UTC", True), (None, False)):
        array = counts_as(pa.timestamp(unit, zone), counts)
        values, notes = imported(
            array, use_deprecated_int96_timestamps=True, store_schema=store_schema
        )
        assert {each.endswith("Z") for each in values} == {zone is not None}
        assert [time_parts(each.removesuffix("Z")) for each in values] == numpy_times(counts, unit)
        assert ("INT96, which has no zone" in notes) == (not store_schema)
        assert ("2262 to 2554" in notes) == (not store_schema and unit != "ns")


def test_an_int96_time_before_its_first_day_becomes_null_with_a_note():
    import pyarrow as pa

    array = counts_as(pa.timestamp("s"), [-2440589 * 86400])
    values, notes = imported(array, use_deprecated_int96_timestamps=True)
    assert values == [None]
    assert "overflowed" in notes


def test_dates_times_of_day_and_durations():
    import numpy as np
    import pyarrow as pa

    days = [*integers(-(2**31), 2**31 - 1), -719529, -719528, -719162, 2932896, 2932897]
    for kind, per_day in ((pa.date32(), 1), (pa.date64(), 86_400_000)):
        values, _ = imported(counts_as(kind, [each * per_day for each in days]))
        assert list(map(time_parts, values)) == numpy_times(days, "D")
        ends = ["-000001-12-31", "0000-01-01", "0001-01-01", "9999-12-31", "+010000-01-01"]
        assert values[-5:] == ends
    for unit, unit_ns in UNITS.items():
        counts = integers(0, 86400 * 10**9 // unit_ns - 1)
        kind = pa.time32(unit) if unit in ("s", "ms") else pa.time64(unit)
        values, notes = imported(counts_as(kind, counts))
        read = [np.datetime64(f"1970-01-01T{each}", unit).astype("int64") for each in values]
        assert (read, notes) == (counts, "")
        counts = integers(-(2**63), 2**63 - 1)
        durations = counts_as(pa.duration(unit), counts)
        for array in (durations, durations.dictionary_encode()):
            values, notes = imported(array)
            assert values == [Decimal(f"{count * unit_ns}e-9") for count in counts]
            assert "become seconds" in notes


def test_lists_of_all_kinds():
    import pyarrow as pa

    lists = [[1, None], None, [], [2**63 - 1, 0]] * 20
    for kind in (pa.list_, pa.large_list, pa.list_view, pa.large_list_view):
        assert imported(pa.array(lists, kind(pa.int64()))) == (lists, "")
    pairs = [[1, None], [3, 4]]
    assert imported(pa.array(pairs, pa.list_(pa.int8(), 2))) == (pairs, "")


def test_maps_with_any_keys():
    import pyarrow as pa

    cases = [
        (pa.int64(), -(2**63), "-9223372036854775808"),
        (pa.bool_(), True, "true"),
        (pa.float64(), 0.1, "0.1"),
        (pa.decimal128(3, 2), Decimal("1.50"), "1.50"),
        (pa.list_(pa.string()), ["a"], '["a"]'),
        (pa.struct({"a": pa.int8()}), {"a": 1}, '{"a":1}'),
    ]
    for kind, key, name in cases:
        values, notes = imported(pa.array([[(key, 1)], [], None], pa.map_(kind, pa.int8())))
        assert values == [{name: 1}, {}, None]
        assert "keys are not text" in notes
    dates = pa.array([[(0, 1)]], pa.map_(pa.date32(), pa.int8()))
    assert imported(dates) == ([{"1970-01-01": 1}], "")


def test_a_name_that_occurs_twice_keeps_both_values_and_gets_a_note():
    import pyarrow as pa

    entries = pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8()))
    fields = pa.StructArray.from_arrays([pa.array([1]), pa.array([2])], ["a", "a"])
    for array in (entries, fields):
        notes = []
        (record,) = records_in(written(pa.table({"x": array})), notes.append)
        assert record.value == b'{"x":{"a":1,"a":2}}'
        assert "a name twice" in notes[0]


def test_an_extension_type_is_named_with_its_parameters():
    import pyarrow as pa

    cases = [
        (pa.fixed_shape_tensor(pa.int8(), [2, 2]), [[1, 2, 3, 4]], "shape=[2,2]"),
        (pa.bool8(), [1, 0], "arrow.bool8"),
        (pa.opaque(pa.string(), "money", "bank"), ["1 EUR"], "money"),
    ]
    for kind, stored, word in cases:
        values, notes = imported(kind.wrap_array(pa.array(stored, kind.storage_type)))
        assert values == stored
        assert word in notes


def test_an_extension_type_is_understood_without_its_library():
    """The command does not import pandas, so pyarrow does not know its types."""
    import pyarrow as pa

    unknown = {"ARROW:extension:name": "length", "ARROW:extension:metadata": "inch"}
    table = pa.table({"x": [3]}, pa.schema([pa.field("x", pa.int64(), metadata=unknown)]))
    rows, notes = rows_and_notes(written(table))
    assert rows == [{"x": 3}]
    assert "has the type length inch" in notes


@pytest.mark.filterwarnings("ignore:.*(BDay|PeriodDtype).*:FutureWarning")
def test_periods_of_pandas_become_their_start():
    import pandas as pd

    anchored = ["Y-JUN", "Q-JAN", "Q-NOV", "W-MON", "W-SAT"]
    for frequency in [*anchored, "Y", "Q", "M", "3M", "W", "B", "D", "2D", "h", "15min", *UNITS]:
        periods = pd.PeriodIndex.from_ordinals(integers(-200, 200), freq=frequency)
        frame = pd.DataFrame({"p": periods.insert(0, pd.NaT)})
        rows, notes = rows_and_notes(frame.to_parquet())
        assert rows[0] == {"p": None}
        assert [pd.Timestamp(row["p"]) for row in rows[1:]] == [p.start_time for p in periods]
        assert f"frequency {periods.freqstr}," in notes


def test_the_other_types_of_pandas():
    import pandas as pd

    stamps = pd.to_datetime([0, 10**9], utc=True)
    day = {"left": "1970-01-01T00:00:00Z", "right": "1970-01-01T00:00:01Z"}
    cases = [
        (pd.array([-(2**63), None], "Int64"), [-(2**63), None], ""),
        (pd.array([2**64 - 1, None], "UInt64"), [2**64 - 1, None], ""),
        (pd.array([0.5, None], "Float32"), [0.5, None], ""),
        (pd.array([True, None], "boolean"), [True, None], ""),
        (pd.array(["", None], "string"), ["", None], ""),
        (pd.Categorical([7, None], [9, 7], ordered=True), [7, None], ""),
        (pd.Categorical(["a", None]), ["a", None], ""),
        (pd.Categorical(pd.to_timedelta(["2s"])), [2], "seconds"),
        (pd.Categorical(stamps), list(day.values()), ""),
        ([pd.Timestamp.max, pd.NaT], ["2262-04-11T23:47:16.854775807", None], ""),
        ([pd.Timedelta.min, pd.NaT], [Decimal("-9223372036.854775807"), None], "seconds"),
        (pd.interval_range(0, 1, closed="both"), [{"left": 0, "right": 1}], '"closed": "both"'),
        (pd.IntervalIndex.from_breaks(stamps), [day], '"closed": "right"'),
    ]
    for column, values, note in cases:
        rows, notes = rows_and_notes(pd.DataFrame({"x": column}).to_parquet())
        assert rows == [{"x": each} for each in values]
        assert note in notes if note else not notes


def test_each_index_of_pandas_arrives_except_for_the_row_numbers():
    import pandas as pd

    unnamed = "__index_level_0__"
    levels = pd.MultiIndex.from_arrays([[5, 6], ["a", "b"]], names=[None, "k"])
    cases = [
        (pd.RangeIndex(2), {}),
        (pd.RangeIndex(2, name="id"), {"id": [0, 1]}),
        (pd.RangeIndex(2, name=2013), {"2013": [0, 1]}),
        (pd.RangeIndex(7101, 7103), {unnamed: [7101, 7102]}),
        (pd.RangeIndex(9, 3, -3, name="x"), {unnamed: [9, 6]}),
        (pd.Index([90417, 1203]), {unnamed: [90417, 1203]}),
        (pd.CategoricalIndex(["a", "b"], name="k"), {"k": ["a", "b"]}),
        (
            pd.to_datetime([0, 1]),
            {unnamed: ["1970-01-01T00:00:00", "1970-01-01T00:00:00.000000001"]},
        ),
        (pd.to_timedelta(["1s", "2s"]), {unnamed: [1, 2]}),
        (pd.period_range("2013-12", periods=2, freq="M"), {unnamed: ["2013-12-01", "2014-01-01"]}),
        (pd.interval_range(0, 2), {unnamed: [{"left": 0, "right": 1}, {"left": 1, "right": 2}]}),
        (levels, {unnamed: [5, 6], "k": ["a", "b"]}),
    ]
    for index, columns in cases:
        rows, _ = rows_and_notes(pd.DataFrame({"x": [1, 2]}, index).to_parquet())
        assert {name: [row[name] for row in rows] for name in rows[0]} == {"x": [1, 2], **columns}


def test_an_index_in_the_metadata_spans_batches_and_can_be_the_key():
    import pandas as pd

    data = pd.DataFrame({"x": 0}, pd.RangeIndex(100, 5100, name="id")).to_parquet()
    keys = [each.key for each in records_in(data, key_field="id")]
    assert keys == [b"%d" % number for number in range(100, 5100)]


def test_an_index_arrives_even_if_a_column_has_its_name():
    import pandas as pd

    data = pd.DataFrame({"__index_level_0__": [1, 2]}, pd.RangeIndex(5, 7)).to_parquet()
    rows = [{"__index_level_0__": number, "__index_level_1__": number + 4} for number in (1, 2)]
    assert rows_and_notes(data) == (rows, "")


def test_an_index_that_does_not_fit_the_rows_is_left_out_with_a_note():
    import pandas as pd
    import pyarrow as pa

    frame = pd.DataFrame({"x": [1, 2]}, pd.RangeIndex(5, 7, name="id"))
    rows, notes = rows_and_notes(written(pa.Table.from_pandas(frame).slice(1)))
    assert rows == [{"x": 2}]
    assert "preserve_index=True" in notes
    advised = pa.Table.from_pandas(frame, preserve_index=True)
    assert rows_and_notes(written(advised.slice(1))) == ([{"x": 2, "id": 6}], "")


def test_the_ends_of_time_in_duckdb(tmp_path):
    import duckdb

    path = tmp_path / "a.parquet"
    query = "select time '24:00:00' a, timetz '12:00:00+02' b, interval '14 months 3 days 0.5 s' c"
    with duckdb.connect() as database:
        database.sql(query).write_parquet(str(path))
    rows, notes = rows_and_notes(path.read_bytes())
    assert rows == [{"a": "24:00:00", "b": "10:00:00", "c": "P14M3DT0.500S"}]
    assert "'b' has times of day in UTC" in notes
    assert "'a'" not in notes


def test_types_of_polars_that_pyarrow_cannot_restore():
    import polars as pl

    def rows_of(series):
        file = io.BytesIO()
        series.to_frame("x").write_parquet(file)
        return rows_and_notes(file.getvalue())

    pairs = pl.Series([[1, 2], None], dtype=pl.Array(pl.Int8, 2))
    assert rows_of(pairs) == ([{"x": [1, 2]}, {"x": None}], "")
    wide = pl.Series([-(2**127)], dtype=pl.Int128)
    with pytest.raises(InvalidArgument, match=r"cannot read the types.*cast"):
        rows_of(wide)
    assert rows_of(wide.cast(pl.String)) == ([{"x": str(-(2**127))}], "")
