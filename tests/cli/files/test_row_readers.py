"""What the readers of Parquet and JSON lines do with nested fields, bad rows, damage and size."""

import io
import json
import tracemalloc
from contextlib import ExitStack
from datetime import UTC

import pytest

from quorumlog.cli.files.formats import format_of, read
from quorumlog.cli.files.rows import ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.errors import InvalidArgument
from support.file_reading import records_in

MIB = 1024 * 1024
NOON = "1970-01-01T12:00:00Z"


def parquet(table, **options):
    import pyarrow.parquet as pq

    file = io.BytesIO()
    pq.write_table(table, file, **options)
    return file.getvalue()


def parquet_of(rows):
    import pyarrow as pa

    return parquet(pa.Table.from_pylist(rows))


def lines_of(rows):
    return "".join(json.dumps(row, separators=(",", ":")) + "\n" for row in rows).encode()


def blocks_in(data, **given):
    options = ReadOptions(**given)
    with ExitStack() as cleanup:
        source = Source(io.BytesIO(data), cleanup)
        yield from read(source, format_of(source, options, None), options, lambda note: None)


def good_and_bad(data, **options):
    """Return the numbers of the rows that have a record, and the bad rows."""
    blocks = list(blocks_in(data, **options))
    numbers = [number for block in blocks for number in block.numbers]
    return numbers, [row for block in blocks for row in block.bad_rows]


@pytest.mark.parametrize("file_of", [parquet_of, lines_of])
def test_the_key_and_the_time_may_be_nested_and_names_may_have_dots(file_of):
    row = {"a.b": "top", "a": {"b": "inner", "c": {"d.e": 7}}, "x.y": {"at": NOON, "on": True}}
    data = file_of([row, row | {"a": None}])
    keys = {"a.b": [b"top", b"top"], "a.c.d.e": [b"7", None], "x.y.on": [b"true", b"true"]}
    for field, expected in keys.items():
        records = records_in(data, key_field=field, time_field="x.y.at")
        assert [each.key for each in records] == expected
        assert (json.loads(records[0].value), records[0].timestamp) == (row, 12 * 3600 * 1000)
    errors = {"a.z": "no field 'z': it has 'b', 'c'", "a.c": "OUTER.INNER", "a.b.c": "no field"}
    for field, message in errors.items():
        with pytest.raises(InvalidArgument, match=message):
            records_in(data, key_field=field)


def test_a_key_may_be_bytes_in_a_map():
    import pyarrow as pa

    flat = pa.array([{"user.id": b"\xff"}, {}], pa.map_(pa.string(), pa.binary()))
    deep_type = pa.map_(pa.string(), pa.struct({"id": pa.binary()}))
    deep = pa.array([{"a.b": {"id": b"\xfe"}}, None], deep_type)
    data = parquet(pa.table({"flat": flat, "deep": deep}))
    assert [each.key for each in records_in(data, key_field="deep.a.b.id")] == [b"\xfe", None]
    (block,) = blocks_in(data, key_field="flat.user.id")
    assert [each.key for each in block.records] == [b"\xff"]
    assert "no field 'user.id'" in block.bad_rows[0].reason
    notes = []
    with pytest.raises(InvalidArgument):
        records_in(data, notes.append, key_field="flat.user.id")
    assert "its key in Base64" in notes[-1]


def test_the_columns_of_the_path_follow_those_of_the_file():
    columns = {"x": 9, "day": "1970-01-02", "shop": 7, "city": None}
    options = {"key_field": "shop", "time_field": "day", "time_zone": UTC}
    (record,) = records_in(parquet_of([{"x": 1}]), path_columns=columns, **options)
    assert record.value == b'{"x":1,"day":"1970-01-02","shop":7,"city":null}'
    assert (record.key, record.timestamp) == (b"7", 86_400_000)


def test_parquet_is_read_on_after_bad_rows():
    import pyarrow as pa

    texts = pa.array([b"a", b"\xfc", b"c", b"d", b"e"]).view(pa.string())
    times = pa.array([0, 0, None, 2**62, 0], pa.timestamp("ms", "UTC"))
    data = parquet(pa.table({"s": texts, "t": times}))
    numbers, (text, missing, late) = good_and_bad(data, time_field="t")
    assert numbers == [1, 5]
    assert text.reason.startswith("row 2, column 's': the text is not valid UTF-8")
    assert b'"s":"\xfc"' in text.text.encode(errors="surrogateescape")
    assert (missing.number, missing.text) == (3, '{"s":"c","t":null}')
    assert "must be in the years 1 to 9999" in late.reason
    assert len(records_in(parquet(pa.table({"s": texts.view(pa.binary())})))) == 5


def test_json_lines_are_read_on_after_bad_rows():
    deep = '{"k":' + "[" * 100_000
    lines = ['{"k":1}', '{"k":NaN,', "", "7", '{"k":"\\ud800"}', deep, "{}", '{"k":2}', '{"k":']
    numbers, bad = good_and_bad("\n".join(lines).encode(), key_field="k")
    assert numbers == [1, 8]
    assert [each.text.strip() for each in bad] == [lines[each.number - 1] for each in bad]
    assert [each.is_cut_off for each in bad] == [False] * 5 + [True]
    words = ["not JSON", "--input lines", "Unicode", "too deeply", "no field 'k'", "not JSON"]
    assert all(word in each.reason for word, each in zip(words, bad, strict=True))


def test_a_json_line_in_another_encoding_is_a_bad_row():
    data = b'{"k":"\xfc"}\n{"k":"a"}\n'
    numbers, (foreign, half) = good_and_bad(data + b'{"k":"\xc3', key_field="k")
    assert (numbers, foreign.is_cut_off, half.is_cut_off) == ([2], False, True)
    assert "--encoding cp1252" in foreign.reason
    assert records_in(data, key_field="k", encoding="cp1252")[0].key == "ü".encode()


def test_json_keeps_an_integer_of_any_length():
    line = b'{"k":%s}' % (b"9" * 5000)
    (record,) = records_in(line, key_field="k")
    assert (record.value, record.key) == (line, b"9" * 5000)


def test_no_header_of_a_printed_record_is_dropped():
    good = {"value": "v", "headers": {"a": "1"}}
    both = good | {"headers_base64": {"b": "/w=="}}
    twice = {"value": "v", "headers": {"a": "1", "a_base64": "/w=="}}
    block = next(blocks_in(lines_of([both, twice, good]), format="json"))
    assert [each.number for each in block.bad_rows] == [1, 2]
    assert json.loads(block.text_of(0)) == good


@pytest.mark.parametrize("version", ["1.0", "2.0"])
@pytest.mark.parametrize("use_dictionary", [False, True])
def test_a_page_that_differs_from_its_checksum_is_refused(version, use_dictionary):
    import pyarrow as pa

    options = {"data_page_version": version, "use_dictionary": use_dictionary}
    table = pa.table({"s": ["a", "middle", "z"]})
    data = parquet(table, compression="none", write_page_checksum=True, **options)
    assert len(records_in(data)) == 3
    with pytest.raises(InvalidArgument, match="checksum"):
        records_in(data.replace(b"middle", b"muddle"))


def large_tables():
    """Return functions by name that write a small file which decodes to 40 MB or more."""
    import pyarrow as pa

    def repeated(values, indices):
        return pa.DictionaryArray.from_arrays(pa.array(indices, pa.int32()), values)

    large = pa.table({"x": repeated(["x" * 100_000], [0] * 1000)})
    late = pa.table({"x": repeated(["", "x" * 100_000], [0] * 5000 + [1] * 1000)})
    prefixes = {"use_dictionary": False, "column_encoding": "DELTA_BYTE_ARRAY"}
    zeros = pa.array([[0] * 5000], pa.list_(pa.int64()))
    return {
        "category": lambda: parquet(large),
        "late": lambda: parquet(late, store_schema=False),
        "prefixes": lambda: parquet(large.cast(pa.schema({"x": pa.string()})), **prefixes),
        "runs": lambda: parquet(pa.table({"x": pa.chunked_array([zeros] * 1000)})),
        "names": lambda: parquet(pa.table({f"{n:01000}": pa.nulls(2000) for n in range(50)})),
    }


@pytest.mark.long
@pytest.mark.parametrize("name", ["category", "late", "prefixes", "runs", "names"])
def test_a_small_file_that_decodes_to_much_is_read_in_bounded_pieces(name):
    import pyarrow as pa

    data = large_tables()[name]()
    assert len(data) < MIB
    before_bytes, total_bytes = pa.total_allocated_bytes(), 0
    for block in blocks_in(data):
        block_bytes = sum(len(each.value) for each in block.records)
        total_bytes += block_bytes
        assert block_bytes < 2 * MIB
        assert pa.total_allocated_bytes() - before_bytes < 32 * MIB
    assert total_bytes > 9 * MIB


@pytest.mark.long
def test_a_row_far_beyond_a_record_is_refused_without_being_converted():
    data = parquet_of([{"x": "a"}, {"x": "\0" * 50 * MIB}, {"x": "b"}])
    tracemalloc.start()
    try:
        numbers, (bad,) = good_and_bad(data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert numbers == [1, 3]
    assert bad.reason.startswith("row 2 has about")
    assert peak_bytes < 20 * MIB
