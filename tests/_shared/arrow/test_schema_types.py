"""Each type of Arrow holds a JSON value exactly, or refuses it."""

import base64
import io
import json
import random
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorumlog import InvalidArgument, UndecodableValue
from quorumlog._shared.arrow import quick_json
from quorumlog._shared.arrow.json_columns import JsonColumns, MisfitRow
from support.file_reading import records_in

DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}
INTEGERS = [f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)]

SCALARS = [
    *map(pa.type_for_alias, [*INTEGERS, "float16", "float32", "float64", "bool", "null"]),
    *(pa.string(), pa.large_string(), pa.string_view(), pa.json_()),
    *(pa.binary(), pa.large_binary(), pa.binary_view(), pa.binary(3), pa.uuid()),
    *(pa.decimal32(9, 2), pa.decimal64(18, 0), pa.decimal128(38, 18), pa.decimal128(38, 38)),
    *(pa.decimal128(5, -2), pa.decimal256(76, 10), pa.date32(), pa.date64()),
    *(pa.time32("s"), pa.time32("ms"), pa.time64("us"), pa.time64("ns")),
    *(pa.timestamp(unit, zone) for unit in DIGITS for zone in (None, "Europe/Berlin")),
    *map(pa.duration, DIGITS),
]


def between(rng, lowest, highest):
    """The ends of a range, and values of every magnitude within it."""
    inner = [rng.randint(lowest, highest) >> rng.randrange(highest.bit_length()) for _ in range(30)]
    return [lowest, highest, 0, *inner]


def time_text(count, unit):
    days, seconds = divmod(count // 10 ** DIGITS[unit], 86_400)
    year, month, day = str(np.datetime64(days, "D")).rsplit("-", 2)
    year = f"{int(year):04}" if 0 <= int(year) <= 9999 else f"{int(year):+07}"
    fraction = count % 10 ** DIGITS[unit]
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return f"{year}-{month}-{day}T{clock}" + (f".{fraction:0{DIGITS[unit]}}" if fraction else "")


def counts_of(kind, rng):
    """Values of a type that stores integers, and their JSON texts."""
    if pa.types.is_integer(kind):
        limits = np.iinfo(str(kind))
        counts = between(rng, limits.min, limits.max)
        return counts, list(map(str, counts))
    if pa.types.is_date(kind):
        last_day = 2**31 - 1 if kind == pa.date32() else 2**63 // 86_400_000
        days = between(rng, -last_day, last_day)
        counts = days if kind == pa.date32() else [each * 86_400_000 for each in days]
        return counts, [f'"{time_text(each * 86_400, "s")[:-9]}"' for each in days]
    per_day = 86_400 * 10 ** DIGITS[kind.unit]
    if pa.types.is_duration(kind):
        counts = between(rng, -(2**63), 2**63 - 1)
        return counts, [f"{Decimal(each).scaleb(-DIGITS[kind.unit]):f}" for each in counts]
    if pa.types.is_time(kind):
        counts = between(rng, 0, per_day - 1)
        return counts, [f'"{time_text(each, kind.unit)[11:]}"' for each in counts]
    counts = between(rng, -(2**63), 2**63 - 1)
    return counts, [f'"{time_text(each, kind.unit)}{"Z" if kind.tz else ""}"' for each in counts]


def generated(kind, rng):
    """An array of this type, and the JSON text of each of its values."""
    if pa.types.is_integer(kind) or pa.types.is_temporal(kind):
        values, texts = counts_of(kind, rng)
    elif pa.types.is_floating(kind):
        limits = np.finfo(f"float{kind.bit_width}")
        drawn = np.frombuffer(rng.randbytes(30 * kind.byte_width), limits.dtype)
        ends = [limits.min, limits.max, limits.smallest_subnormal, 0.1]
        values = np.array([*ends, *drawn[np.isfinite(drawn)]], limits.dtype)
        texts = [str(each) if rng.random() < 0.5 else repr(float(each)) for each in values]
    elif pa.types.is_decimal(kind):
        counts = between(rng, 1 - 10**kind.precision, 10**kind.precision - 1)
        values = [Decimal(f"{each}e{-kind.scale}") for each in counts]
        texts = [f"{each:f}" for each in values]
    elif kind == pa.uuid():
        values = [bytes(16), b"\xff" * 16, rng.randbytes(16)]
        texts = [f'"{uuid.UUID(bytes=each)}"' for each in values]
    elif "binary" in str(kind):
        values = [rng.randbytes(3 if kind == pa.binary(3) else size) for size in range(20)]
        texts = [f'"{base64.b64encode(each).decode()}"' for each in values]
    else:
        strings = ["", "2013-07-01", '\0"\\\n', "ä\U0010ffff" * 9]
        values = {"bool": [True, False], "null": [None]}.get(str(kind), strings)
        texts = list(map(json.dumps, values))
    return pa.array(values, kind), texts


def columns_of(kind, texts):
    """The column as a stream gets it, and as Python alone converts it."""
    columns = JsonColumns({"a": kind}, infers=False, reads_base64=True)
    values = pa.array([f'{{"a":{each}}}'.encode() for each in texts])
    for batches in (columns.tables(values), columns.parse_slowly(values)):
        table = pa.Table.from_batches(batches)
        table.validate(full=True)
        assert table.schema == pa.schema({"a": kind})
        yield table["a"]


@pytest.mark.parametrize("kind", SCALARS, ids=str)
def test_every_scalar_type_is_exact_over_its_range(kind):
    expected, texts = generated(kind, random.Random(str(kind)))
    for column in columns_of(kind, [*texts, "null"]):
        assert column == pa.chunked_array([expected, pa.nulls(1, kind)])
    # Without the ends of the range, more types are parsed by pyarrow.
    for row in range(0, len(texts), 4):
        assert next(columns_of(kind, [texts[row]])).chunk(0) == expected[row : row + 1]
    nested = pa.struct({"b": pa.list_(kind)})
    for column in columns_of(nested, ["null", f'{{"b":[{",".join(texts)}]}}', "{}"]):
        assert column.chunk(0).field("b").flatten() == expected


def test_an_imported_parquet_file_is_read_back_with_its_schema():
    columns = {}
    # Parquet has no negative scale, and stores date64 and seconds in types with a smaller range.
    for kind in set(SCALARS) - {pa.decimal128(5, -2), pa.date64()}:
        if pa.types.is_timestamp(kind) and kind.unit == "s":
            continue
        values, _ = generated(kind, random.Random(str(kind)))
        columns[str(kind)] = pa.concat_arrays([values, pa.nulls(40 - len(values), kind)])
    for name in ("int64", "binary", "duration[ms]", "date32[day]", "decimal128(38, 18)"):
        keys = columns[name].drop_null().unique()
        columns[f"map of {name}"] = pa.MapArray.from_arrays([0] + [len(keys)] * 40, keys, keys)
    table, file = pa.table(columns), io.BytesIO()
    pq.write_table(table, file)
    values = pa.array([each.value for each in records_in(file.getvalue())])
    reader = JsonColumns(table.schema, infers=False, reads_base64=True)
    reader.freeze()
    found = pa.Table.from_batches(reader.tables(values))
    assert [name for name in columns if found[name] != table[name]] == []


def test_to_arrow_keeps_the_bytes_of_a_text_and_nested_counts_of_days(consumer_of):
    consumer = consumer_of([b'{"a":"abcd","b":["\\u00e4"],"c":{"day":1}}'])
    schema = {"a": "binary", "b": pa.list_(pa.large_binary()), "c": pa.struct({"day": "date32"})}
    (row,) = consumer.to_arrow(schema=schema).read_all().select(list(schema)).to_pylist()
    assert row == {"a": b"abcd", "b": ["ä".encode()], "c": {"day": date(1970, 1, 2)}}


POINT = pa.struct([pa.field("x", pa.int8(), nullable=False)])
LISTS = (pa.list_, pa.large_list, pa.list_view, pa.large_list_view)


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        *((of(pa.int8()), "[1,null]", [1, None]) for of in LISTS),
        (pa.list_(pa.float32(), 2), "[0.5,null]", [0.5, None]),
        (pa.list_(POINT), '[{"x":1},null]', [{"x": 1}, None]),
        (pa.map_(pa.string(), pa.list_(pa.int8())), '{"1":[2],"":null}', [("1", [2]), ("", None)]),
        (pa.map_(pa.int8(), pa.string(), True), '{"-1":"a","2":3}', [(-1, "a"), (2, "3")]),
        (pa.map_(pa.binary(), pa.bool_()), '{"/w==":true}', [(b"\xff", True)]),
        (pa.dictionary(pa.int8(), pa.string(), True), '"a"', "a"),
        (pa.dictionary(pa.uint16(), pa.int64()), "7", 7),
        (pa.fixed_shape_tensor(pa.int8(), [2]), "[1,2]", [1, 2]),
        (pa.month_day_nano_interval(), '"P14M3DT0.500S"', (14, 3, 500_000_000)),
        (pa.int8(), "1.20e2", 120),
        (pa.float64(), str(2**70), 2.0**70),
        (pa.float64(), "0.10000000000000001", 0.1),
        (pa.float64(), "1.000000000000000056e-01", 0.1),
        (pa.float32(), "0.100000001", float(np.float32(0.1))),
        (pa.decimal128(5, 2), '"1.500"', Decimal("1.5")),
        (pa.duration("ms"), "1.5", timedelta(seconds=1.5)),
        *(
            (pa.timestamp("s", "UTC"), f'"2013-07-01{clock}"', datetime(2013, 7, 1, tzinfo=UTC))
            for clock in ("T02:00:00+02:00", " 02+02", "T00:00:00.000Z", "T00:53:28+00:53:28")
        ),
    ],
    ids=str,
)
def test_nested_types_and_other_spellings(kind, text, expected):
    for column in columns_of(kind, [text, "null", text]):
        assert column.to_pylist() == [expected, None, expected]


REFUSED = {
    pa.int8(): ["128", "-129", "1.5", "true", '"1"', "1e999999999", "NaN"],
    pa.uint64(): ["-1", str(2**64)],
    pa.bool_(): ["1", '"true"'],
    pa.null(): ["0"],
    pa.float16(): ["65520", "2049", "4110", "0.12345", "1e-9"],
    pa.float32(): [
        *("16777217", "123456790", "0.123456789", "1e39", "1e-46", "0.1000000000000000001"),
    ],
    pa.float64(): [
        *("1234567890123456800", str(10**23), "9007199254740993.0", "9" * 400),
        *("9007199254740993", "1.234567890123456789", "1234567890123456789e-10"),
        *("1e400", "-1e400", "1e-400", "1.23456e-322", "1e" + "9" * 30),
    ],
    pa.decimal128(5, 2): ["1000", "1.234", "1e3", "1e-50", '"x"', '""', "NaN", '"1_0"'],
    pa.decimal128(38, 18): ["1e20", "1e37", "3.5e38", "1e100", f'"{2**128 + 1}"', f'"{2**256}"'],
    pa.timestamp("ms", "UTC"): [
        *('"2013-07-01T10:00:00"', '"2013-07-01"', '"2013-07-01T10:00:00.0001Z"', "0"),
        *('"2013-02-30T00:00:00Z"', '"2013-07-01T24:00:00Z"', '"2013-07-01T10:00:60Z"', '""'),
    ],
    pa.timestamp("s"): ['"2013-07-01T10:00:00Z"', '"2013-07-01T10:00:00+02:00"'],
    pa.timestamp("ns"): ['"2262-04-11T23:47:16.854775808"', '"1677-09-21T00:12:43.145224191"'],
    pa.date32(): ['"2013-07-01T10:00:00"', "20130701", '"+9999999-01-01"', '"2013-02-29"'],
    pa.time32("s"): ['"24:00:00"', '"10:00:00.5"', '"10:00:00Z"', "86400", "-1"],
    pa.duration("ns"): ["1e-10", "9223372036.854775808", '"1"'],
    pa.binary(): ['"hello"', '"YR=="', '"ä"', "1"],
    pa.month_day_nano_interval(): ['"P2147483648M0DT0S"', '"P0M0DT0.0000000001S"', "1"],
    pa.binary(2): ['"YQ=="'],
    pa.uuid(): ['"1234"'],
    pa.list_(pa.int8(), 2): ["[1]", "{}"],
    pa.list_(pa.timestamp("s", "UTC")): ['["2013-07-01T10:00:00"]'],
    pa.struct({"x": pa.float32()}): ['{"x":16777217}', '{"x":1,"x":2}', "[]"],
    POINT: ["{}"],
    pa.map_(pa.int8(), pa.int8(), True): ['{"x":1}', '{"null":1}', '{"2":1,"1":1}'],
    pa.map_(pa.string(), pa.int8()): ['{"x":1,"x":2}', "[]"],
}


@pytest.mark.parametrize("kind", REFUSED, ids=str)
def test_a_value_that_would_change_is_refused(kind):
    for text in REFUSED[kind]:
        with pytest.raises(MisfitRow) as raised:
            next(columns_of(kind, ["null", text, "null"]))
        assert raised.value.row == 1


def test_a_dictionary_with_small_indices_gets_smaller_record_batches():
    words = [str(number) for number in range(300)]
    for column in columns_of(pa.dictionary(pa.int8(), pa.string()), map(json.dumps, words)):
        assert column.to_pylist() == words


@pytest.mark.parametrize(
    "kind",
    [
        pa.list_(pa.dense_union([pa.field("x", pa.int8())])),
        pa.run_end_encoded(pa.int32(), pa.string()),
    ],
    ids=str,
)
def test_a_type_without_a_spelling_is_refused_at_once(consumer_of, kind):
    with pytest.raises(InvalidArgument, match="JSON has no values of the type"):
        consumer_of().to_arrow(schema={"a": kind})


def test_the_advice_for_a_time_without_a_zone_works(consumer_of):
    consumer = consumer_of([b'{"at":"2013-07-01T10:00:00"}'])
    with pytest.raises(UndecodableValue, match=r"offset 0 .*'at' .*needs a type without one"):
        consumer.to_arrow(schema={"at": pa.timestamp("ms", "Europe/Berlin")})
    for kind in (pa.timestamp("ms"), "string"):
        (time,) = consumer.to_arrow(schema={"at": kind}).read_all()["at"].to_pylist()
        assert "10:00:00" in str(time)


def test_a_named_float64_takes_any_number_of_17_digits():
    for column in columns_of(pa.float64(), ["99999999999999.99"]):
        assert column.to_pylist() == [99999999999999.98]


@pytest.mark.parametrize("spelling", ["%r", "%.17g", "%.18e", "%.20f", "%.3f"])
def test_pyarrow_parses_the_floats_that_programs_print(spelling):
    rng = random.Random(spelling)
    floats = [rng.uniform(-1, 1) * 10 ** rng.randint(-8, 12) for _ in range(200)]
    texts = [spelling % each for each in floats]
    # The digits in a string or in an integer do not matter.
    rest = '"s":"1.234567890123456789","n":1234567890123456789'
    values = pa.array([f'{{"a":{each},{rest}}}'.encode() for each in texts])
    columns = JsonColumns(None, infers=True)
    columns.learn(values)
    assert columns.quick_parser.parse(values)["a"].to_pylist() == list(map(float, texts))


def test_a_long_number_is_found_at_any_place_in_the_blocks_of_the_search(monkeypatch):
    monkeypatch.setattr(quick_json, "_BLOCK_BYTES", 7)
    columns = JsonColumns(None, infers=True)
    columns.learn(pa.array([b'{"a":0.5}']))
    for spaces in range(8):
        for number, is_held in [(b"99999999999999.98", True), (b"99999999999999.99", False)]:
            values = pa.array([b'{"a":%s%s}' % (b" " * spaces, number)] * 2)
            assert (columns.quick_parser.parse(values) is not None) == is_held


@pytest.mark.parametrize("form", ["%r", "%.17g", "%.20f", "%.18e", "%f"])
def test_floats_need_no_type_however_many_digits_are_printed(form):
    rng = random.Random(1)
    texts = [form % (rng.random() * 10 ** rng.randint(-8, 14)) for _ in range(200)]
    values = pa.array([f'{{"x":{text}}}'.encode() for text in texts])
    columns = JsonColumns(None, infers=True)
    columns.learn(values)
    (batch,) = columns.tables(values)
    assert batch["x"].to_pylist() == [float(text) for text in texts]


def test_float64_takes_what_pandas_prints_and_the_error_says_so():
    pandas = pytest.importorskip("pandas")
    floats = np.random.default_rng(1).random(500) * 1e6
    lines = pandas.DataFrame({"x": floats}).to_json(
        orient="records", lines=True, double_precision=15
    )
    values = pa.array(lines.encode().splitlines())
    with pytest.raises(MisfitRow, match="pass 'float64'"):
        JsonColumns(None, infers=True).learn(values)
    (batch,) = JsonColumns({"x": "float64"}, infers=True).tables(values)
    assert batch["x"].to_pylist() == floats.tolist()
