"""A Parquet file that is imported, and exported with its types, has the values that it had."""

import io
import random
import sys
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from support.exporting import export
from support.file_reading import records_in
from support.hooked_cluster import fill

ROWS = 60
INT64_MAX = 2**63 - 1
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
SUFFIXES = {"s": "_S", "ms": "_MS", "us": "", "ns": "_NS"}


def integers(rng, lowest, highest):
    """Both ends of the range, a null, and numbers of all sizes."""
    between = [rng.randint(lowest, highest) >> rng.randrange(64) for _ in range(ROWS - 4)]
    return [lowest, highest, None, 0, *between]


def floats(rng, dtype):
    limits = np.finfo(dtype)
    ends = [limits.min, limits.max, limits.smallest_subnormal, -0.0, 0.1]
    numbers = np.frombuffer(rng.randbytes(ROWS * limits.bits // 8), dtype).copy()
    numbers[: len(ends)] = ends
    return pa.array(numbers, mask=~np.isfinite(numbers))


def decimals(rng, kind):
    largest = 10**kind.precision - 1
    counts = integers(rng, -largest, largest)
    return pa.array([None if n is None else Decimal(f"{n}e-{kind.scale}") for n in counts], kind)


def texts(rng):
    alphabet = 'a"\\\n\0 é=\U0010ffff{1'
    ends = ["", None, "null", "NaN", "1.10", "[1]", "2013-07-01"]
    return ends + ["".join(rng.choices(alphabet, k=5)) for _ in range(ROWS - len(ends))]


def scalar_columns(rng):
    """Yield the value of --type, and an array."""
    yield "BOOLEAN", pa.array(rng.choices([True, False, None], k=ROWS))
    for name, bits in {"TINYINT": 8, "SMALLINT": 16, "INTEGER": 32, "BIGINT": 64}.items():
        half = 2 ** (bits - 1)
        yield name, pa.array(integers(rng, -half, half - 1), f"int{bits}")
        yield f"U{name}", pa.array(integers(rng, 0, 2 * half - 1), f"uint{bits}")
    yield "FLOAT", floats(rng, np.float16)
    yield "FLOAT", floats(rng, np.float32)
    yield "DOUBLE", floats(rng, np.float64)
    for kind in (
        *(pa.decimal32(9, 2), pa.decimal64(18, 18), pa.decimal128(38, 0), pa.decimal128(38, 18)),
        pa.decimal256(76, 40),
    ):
        yield f"DECIMAL({kind.precision},{kind.scale})", decimals(rng, kind)
    for kind in (pa.string(), pa.large_string(), pa.string_view()):
        yield "VARCHAR", pa.array(texts(rng), kind)
    yield "VARCHAR", pa.array(texts(rng)).dictionary_encode()
    yield "VARCHAR", pa.nulls(ROWS)
    for kind in (pa.binary(), pa.large_binary(), pa.binary_view()):
        yield "BLOB", pa.array([None, *(rng.randbytes(n) for n in range(ROWS - 1))], kind)
    for name, kind in {"BLOB": pa.binary(16), "UUID": pa.uuid()}.items():
        yield name, pa.array([None, *(rng.randbytes(16) for _ in range(ROWS - 1))], kind)
    days = pa.array(integers(rng, -(2**31) + 1, 2**31 - 2), pa.date32())
    yield "DATE", days
    yield "DATE", days.cast(pa.date64())
    for unit, suffix in SUFFIXES.items():
        per_day = 86_400 * PER_SECOND[unit]
        # Parquet stores seconds as milliseconds. To DuckDB, the largest count is infinity.
        last = INT64_MAX // 1000 if unit == "s" else INT64_MAX - 1
        for name, zone in {"TIMESTAMP": None, "TIMESTAMPTZ": "Asia/Kolkata"}.items():
            yield name + suffix, pa.array(integers(rng, -last, last), pa.timestamp(unit, zone))
        clock = pa.time32(unit) if unit in ("s", "ms") else pa.time64(unit)
        yield f"TIME{suffix}", pa.array(integers(rng, 0, per_day - 1), clock)
        durations = integers(rng, -INT64_MAX, INT64_MAX)
        yield f"INTERVAL{suffix}", pa.array(durations, pa.duration(unit))


def nested_columns(rng):
    """Yield each scalar type in a list, in a struct, and as the key and item of a map."""
    offsets = pa.array([0, 0, 0, *sorted(rng.choices(range(ROWS), k=ROWS - 3)), ROWS], pa.int32())
    is_null = pa.array([row == 1 for row in range(ROWS)])
    for name, array in scalar_columns(rng):
        if pa.types.is_string_view(array.type) or pa.types.is_binary_view(array.type):
            continue  # pyarrow cannot write them below other types
        lists = pa.ListArray.from_arrays(offsets, array, mask=is_null)
        yield f"{name}[]", lists
        structs = pa.StructArray.from_arrays([array, lists], ['a "', "b"], mask=is_null)
        yield f'STRUCT("a """ {name}, b {name}[])', structs
        if array.null_count < ROWS and not pa.types.is_dictionary(array.type):
            keys = pa.concat_arrays([array.drop_null()] * 2)[:ROWS]
            yield f"MAP({name}, {name})", pa.MapArray.from_arrays(range(ROWS + 1), keys, array)
    pairs = [[rng.randrange(9), None] for _ in range(ROWS)]
    for kind in (pa.large_list(pa.int8()), pa.list_(pa.int8(), 2)):
        yield "TINYINT[]", pa.array(pairs, kind)


def parquet_of(table):
    file = io.BytesIO()
    pq.write_table(table, file)
    return file.getvalue()


def round_trip(cluster, data, types):
    fill(cluster.add_topic("t")[0], records_in(data))
    options = [f"--type={name}={type}" for name, type in types.items()]
    return export(cluster, "--output", "parquet", "--fields", *options)


def as_table(columns):
    """Return the table, and the value of --type for each of its columns."""
    arrays, types = {}, {}
    for number, (type, array) in enumerate(columns):
        arrays[f"c{number}"], types[f"c{number}"] = array, type
    return pa.table(arrays), types


@pytest.mark.parametrize(
    "columns", [scalar_columns, pytest.param(nested_columns, marks=pytest.mark.long)]
)
@pytest.mark.parametrize("seed", [1, 2])
def test_every_type_of_arrow(cluster, columns, seed):
    table, types = as_table(columns(random.Random(seed)))
    data = parquet_of(table)
    exported = round_trip(cluster, data, types).table()
    original = pq.ParquetFile(io.BytesIO(data)).read()
    for name, type in types.items():
        assert exported[name].equals(original[name].cast(exported[name].type)), type


@pytest.mark.long
def test_other_libraries_read_the_export_as_they_read_the_original(cluster, tmp_path):
    import duckdb
    import pandas as pd
    import polars as pl

    def is_portable(type, array):
        """Whether the export has the same type of Parquet, and all three libraries have it."""
        if pa.types.is_timestamp(array.type) and array.type.unit in ("s", "ms"):
            return False  # DuckDB reads them as microseconds, which have a smaller range
        return array.type not in (pa.float16(), pa.null(), pa.date64(), pa.decimal256(76, 40))

    table, types = as_table(each for each in scalar_columns(random.Random(3)) if is_portable(*each))
    original, exported = tmp_path / "original.parquet", tmp_path / "exported.parquet"
    original.write_bytes(parquet_of(table))
    exported.write_bytes(round_trip(cluster, original.read_bytes(), types).data)
    readers = {
        "duckdb": lambda path: pa.table(duckdb.read_parquet(str(path))),
        "polars": lambda path: pl.read_parquet(path).to_arrow(),
        "pandas": lambda path: pa.table(pd.read_parquet(path, dtype_backend="pyarrow")),
    }
    for library, read in readers.items():
        before, after = read(original), read(exported)
        for name, type in types.items():
            assert after[name].equals(before[name].cast(after[name].type)), (library, type)


@pytest.mark.long
def test_the_types_of_pandas(cluster):
    import pandas as pd

    times = pd.Series([pd.Timestamp.min, pd.Timestamp.max, pd.NaT])
    columns = {
        "BIGINT": pd.array([-(2**63), INT64_MAX, None], "Int64"),
        "UBIGINT": pd.array([0, 2**64 - 1, None], "UInt64"),
        "DOUBLE": [sys.float_info.max, 5e-324, np.nan],
        "BOOLEAN": pd.array([True, False, None], "boolean"),
        "VARCHAR": pd.array(["", "NA", None], "string"),
        "TEXT": pd.Categorical(["a", "b", None]),
        "TIMESTAMP_NS": times,
        "TIMESTAMPTZ_NS": times.dt.tz_localize("UTC"),
        "INTERVAL_NS": [pd.Timedelta.min, pd.Timedelta.max, pd.NaT],
    }
    frame = pd.DataFrame(columns)
    exported = round_trip(cluster, frame.to_parquet(), {name: name for name in columns})
    back = pd.read_parquet(io.BytesIO(exported.data), dtype_backend="numpy_nullable")
    pd.testing.assert_frame_equal(back[list(columns)].astype(frame.dtypes), frame, check_exact=True)


def test_numbers_keep_their_values_without_types(cluster):
    rng = random.Random(4)
    table = pa.table(
        {
            "decimal": decimals(rng, pa.decimal128(38, 18)),
            "signed": pa.array(integers(rng, -(2**63), INT64_MAX)),
            "unsigned": pa.array(integers(rng, 0, 2**64 - 1), pa.uint64()),
            "double": floats(rng, np.float64),
        }
    )
    exported = round_trip(cluster, parquet_of(table), {}).table()
    assert exported.select(table.column_names).to_pydict() == table.to_pydict()
