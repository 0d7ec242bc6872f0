"""JSON values become columns without loss, or the error names the record."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

from quorumlog import InvalidArgument, RecordData, UndecodableValue
from quorumlog._shared.arrow import frames, json_columns


def fields(consumer, **options):
    table = consumer.to_arrow(**{"json": True, **options}).read_all()
    table.validate(full=True)
    return table.select(range(7, table.num_columns)).to_pydict()


def test_fields_may_be_null_at_first_appear_late_and_become_floats(consumer_of, monkeypatch):
    monkeypatch.setattr(frames, "CHUNK_BYTES", 1)
    early = [b'{"a":null,"b":1,"c":[],"e":{}}'] * 150
    late = b'{"a":true,"b":1.5,"c":[null,{"x":1}],"d":"2013-01-01"}'
    assert fields(consumer_of(early, [*early, late])) == {
        "a": [None] * 300 + [True],
        "b": [1] * 300 + [1.5],
        "c": [[]] * 300 + [[None, {"x": 1}]],
        "e": ["{}"] * 300 + [None],
        "d": [None] * 300 + ["2013-01-01"],
    }


@pytest.mark.parametrize("value", [b'{\n"a":\r\n2\n}', b' {"a":2}\n', b'\xef\xbb\xbf{"a":2}'])
def test_white_space_and_tombstones_keep_the_rows_aligned(consumer_of, value):
    consumer = consumer_of([b'{"a":1}', RecordData(None, b"k"), value, b"{}"])
    table = consumer.to_arrow(json=True).read_all()
    assert table["a"].to_pylist() == [1, None, 2, None]
    assert table["tombstone"].to_pylist() == [False, True, False, False]


def test_fields_with_our_names_get_a_prefix(consumer_of):
    found = fields(consumer_of([b'{"offset":1,"key":2,"value_key":3,"value":4}']))
    assert found == {"value_offset": [1], "value_value_key": [2], "value_key": [3], "value": [4]}


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ([b""], "not valid JSON"),
        ([b"null"], "null, not a JSON object"),
        ([b"[{}]"], "an array, not a JSON object"),
        ([b"{} null {}"], "not valid JSON"),
        ([b"{}\n{}", b""], "not valid JSON"),
        ([b"{}{}", b'{"o":', b'{"x":1}}'], "not valid JSON"),
        ([b"{}\0}"], "not valid JSON"),
        ([b'{"s":"\xff"}'], "not valid JSON"),
        ([b'{"s":"a\nb"}'], "not valid JSON"),
        ([b'{"s":"\\ud800"}'], "surrogate"),
        ([b'{"a":1,"a":2}'], "the name 'a' twice"),
        ([b'{"a":"1"}'], "'a' is a string here, and an integer"),
        ([b'{"o":{"x":[]}}'], "'o.x' is an array here"),
        ([b'{"a":9223372036854775808}'], "too large for int64"),
        ([b'{"f":9007199254740993}'], "too large for double"),
        ([b'{"d":' + b"[" * 50_000 + b"]" * 50_000 + b"}"], "JSON|field"),
        ([json.dumps(dict.fromkeys(range(1001))).encode()], "field"),
    ],
)
@pytest.mark.parametrize("is_late", [False, True])
def test_a_value_that_does_not_fit_is_named(consumer_of, request, values, cause, is_late):
    if is_late:
        request.getfixturevalue("small_chunks")
    good = b'{"a":1,"f":0.5,"s":"","o":{"x":1}}'
    consumer = consumer_of([good], [good, *values])
    with pytest.raises(UndecodableValue, match=f"offset 2 in partition 1 .*({cause})") as raised:
        fields(consumer)
    assert raised.value.record.value == values[0]


@pytest.mark.parametrize(("name", "value"), [("new", 2), ("null", 2), ("whole", 2.5)])
def test_a_late_change_raises_until_the_schema_has_it(consumer_of, small_chunks, name, value):
    consumer = consumer_of([b'{"null":null,"whole":1}'], [json.dumps({name: value}).encode()])
    reader = consumer.to_arrow(json=True)
    for _ in range(2):
        with pytest.raises(UndecodableValue, match=f"offset 1 .*schema={{'{name}'"):
            reader.read_all()
    assert fields(consumer, schema={name: "float64"})[name][1] == value


def test_a_string_column_takes_any_value(consumer_of):
    texts = ["1.10", '{"b":[true,null,"ä"]}', str(10**30)]
    consumer = consumer_of([f'{{"a":{each}}}'.encode() for each in [*texts, '"x"', "null"]])
    assert fields(consumer, schema={"a": "string"}) == {"a": [*texts, "x", None]}


def test_a_schema_alone_selects_and_converts_fields(consumer_of):
    consumer = consumer_of(
        [b"{}", b'{"t":"2013-01-01T10:00:00Z","d":"2013-01-02","n":1.1,"x":300}']
    )
    schema = {"t": pa.timestamp("s", "UTC"), "d": pa.date32(), "n": pa.decimal128(5, 2)}
    assert fields(consumer, json=False, schema=pa.schema(schema)) == {
        "t": [None, datetime(2013, 1, 1, 10, tzinfo=UTC)],
        "d": [None, date(2013, 1, 2)],
        "n": [None, Decimal("1.10")],
    }
    with pytest.raises(UndecodableValue, match=r"offset 1 .*int8"):
        fields(consumer, schema={"x": "int8"})


@pytest.mark.parametrize("other", [b"NaN", b"[Infinity]", b"1e400", b'"\\udc00"'])
def test_fields_outside_the_schema_do_not_matter(consumer_of, other):
    consumer = consumer_of([b'{"a":1,"b":%s,"o":{"x":2,"y":%s}}' % (other, other)])
    schema = {"a": "int64", "o": pa.struct({"x": pa.int8()})}
    assert fields(consumer, json=False, schema=schema) == {"a": [1], "o": [{"x": 2}]}


def test_floats_that_python_writes_are_kept(consumer_of):
    nan, inf = float("nan"), float("inf")
    rows = [{"a": nan, "o": {"l": [inf, None, 0.1]}}, {"a": -inf, "o": None}, {"a": 1, "o": None}]
    consumer = consumer_of([json.dumps(each).encode() for each in rows])
    assert repr(fields(consumer)) == repr({"a": [nan, -inf, 1.0], "o": [rows[0]["o"], None, None]})


def test_integers_beyond_64_bits_fit_decimals_and_floats(consumer_of):
    consumer = consumer_of([b'{"d":%d,"f":%d}' % (10**25 + 1, 2**80), b'{"d":1.5}'])
    found = fields(consumer, schema={"d": pa.decimal128(38, 2), "f": "float64"})
    assert found == {"d": [Decimal(10**25 + 1), Decimal("1.5")], "f": [2**80, None]}


@pytest.mark.parametrize("value", [b'"1.5"', b'"NaN"', b"true", b"[1]"])
def test_a_float_column_takes_only_numbers(consumer_of, value):
    with pytest.raises(UndecodableValue, match="offset 1 "):
        fields(consumer_of([b'{"a":1}', b'{"a":%s}' % value]), schema={"a": "float64"})


@pytest.mark.parametrize("schema", ["a", {"a": int}, {"a": "text"}, [("a", "int8")] * 2])
def test_a_wrong_schema_is_refused(consumer_of, schema):
    with pytest.raises(InvalidArgument, match="schema must be"):
        consumer_of().to_arrow(schema=schema)


def test_reads_without_records_or_fields(consumer_of):
    assert fields(consumer_of()) == {}
    assert fields(consumer_of(), schema={"a": "int8"}) == {"a": []}
    assert consumer_of([b"{}"] * 3).to_arrow(json=True).read_all().num_rows == 3


@pytest.mark.parametrize(
    "numbers",
    [
        ["0.5", "99999999999999.99"],
        ["0.5", "-1.234567890123456789"],
        ["0.5", "1e-400"],
        ["0.5", "1e400"],
        ["9007199254740993", "0.5"],
    ],
)
@pytest.mark.parametrize("form", ["%s", '[{"b":%s}]'])
def test_no_number_is_rounded_to_an_inferred_float(consumer_of, numbers, form):
    texts = [form % numbers[0]] * 150 + [form % numbers[1]]
    consumer = consumer_of([f'{{"a":{each}}}'.encode() for each in texts])
    with pytest.raises(UndecodableValue, match=r"offset 150 .*double.*schema={'a': 'string'}"):
        fields(consumer)
    assert fields(consumer, schema={"a": "string"}) == {"a": texts}


@pytest.mark.parametrize(
    ("first", "last", "kind"),
    [
        ("1", "0.5", pa.float64()),
        ("null", "true", pa.bool_()),
        ("0.0000125", "99999999999999.99", pa.decimal128(38, 7)),
        ("9007199254740993", "0.5", pa.decimal128(38, 1)),
        ("-1", str(2**64), pa.decimal128(38, 0)),
        ("1e40", "0.1234567890123456789", pa.string()),
        ("NaN", "0.1234567890123456789", pa.string()),
        ('"x"', "1", pa.string()),
        ('{"b":1}', "[1]", pa.string()),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
def test_a_caller_that_shows_all_values_gets_a_type_that_holds_them(first, last, kind, order):
    # Python does not see the values after the first rows of a chunk, if pyarrow can parse them.
    nulls = ["null"] * json_columns.FIRST_ROWS
    usual = "0.5" if first == "0.0000125" else "null"
    parts = [[usual], [*nulls, first], [*nulls, last]]
    parts = [parts[0], *parts[1:][::order]]
    chunks = [pa.array([f'{{"a":{each}}}'.encode() for each in part]) for part in parts]
    columns = json_columns.JsonColumns(None, infers=True)
    columns.learn_all(lambda: chunks)
    assert columns.schema == pa.schema({"a": kind})
    assert list(columns.text_fields()) == (["a"] if kind == pa.string() else [])
    found = [each for chunk in chunks for rows in columns.tables(chunk) for each in rows["a"]]
    for text, cell in zip([each for part in parts for each in part], found, strict=True):
        if kind == pa.string() and text != "null":
            assert cell.as_py() == text.strip('"')
        else:
            assert cell.as_py() == json.loads(text, parse_float=Decimal)


def event(number):
    return {f"kind{number % 30}": dict.fromkeys("abcdefghi", number)}


@pytest.mark.long
@pytest.mark.parametrize(
    "document_of",
    [
        event,
        lambda number: {f"field{number % 200}": number},
        lambda number: {"events": [event(number), {}, None]},
        lambda number: event(number) if number > 900 else {},
    ],
    ids=["sparse", "wide", "nested", "late"],
)
def test_memory_follows_the_size_of_the_columns(consumer_of, monkeypatch, document_of):
    limit_bytes = 128 * 1024
    monkeypatch.setattr(json_columns, "PIECE_BYTES", limit_bytes)
    monkeypatch.setattr(frames, "_KEPT_BYTES", limit_bytes)
    monkeypatch.setattr(frames, "_MAX_THREADS", 1)
    documents = [document_of(number) for number in range(1500)]
    consumer = consumer_of([json.dumps(each).encode() for each in documents])
    before_bytes, offsets, sizes = pa.total_allocated_bytes(), [], []
    for batch in consumer.to_arrow(json=True):
        sizes.append(batch.nbytes)
        assert pa.total_allocated_bytes() - before_bytes < 10 * limit_bytes
        offsets += batch["offset"].to_pylist()
        last = batch[-1:].to_pylist()[0]
        assert all(last[name] is not None for name in documents[last["offset"]])
    assert offsets == list(range(1500))
    assert max(sizes) < 1.5 * limit_bytes < sum(sizes) / 10


def test_an_error_in_a_later_piece_names_its_record(consumer_of, monkeypatch):
    monkeypatch.setattr(json_columns, "PIECE_BYTES", 64)
    consumer = consumer_of([b'{"a":1}'] * 130 + [b'{"a":"x"}'])
    for options in ({}, {"schema": {"a": "int8"}}):
        with pytest.raises(UndecodableValue, match="offset 130 "):
            fields(consumer, **options)


def test_the_advice_for_too_many_fields_works(consumer_of):
    consumer = consumer_of([b'{"kind%d":{"n":1}}' % number for number in range(501)])
    with pytest.raises(UndecodableValue, match=r"offset 500 .*1000 fields.*omit `json`"):
        fields(consumer)
    found = fields(consumer, json=False, schema={"kind500": pa.struct({"n": pa.int8()})})
    assert found["kind500"][-1] == {"n": 1}
