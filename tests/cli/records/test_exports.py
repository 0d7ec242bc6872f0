"""``quorumlog consume`` changes no value without a word, and a failed export is no whole file."""

import csv
import io
import json
import re
import shlex
from decimal import Decimal
from itertools import islice

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorumlog.cli.files.export import csv as csv_output
from quorumlog.types import RecordData
from support.exporting import export
from support.hooked_cluster import fill

CSV_FIELDS = ("--output", "csv", "--fields")
PARQUET_FIELDS = ("--output", "parquet", "--fields")


def store(cluster, *values):
    """Each value is a batch of its own."""
    (partition,) = cluster.add_topic("t")
    for value in values:
        fill(partition, [value.encode() if isinstance(value, str) else value])


def csv_rows(data):
    return list(csv.DictReader(io.StringIO(data.decode("utf-8-sig"), newline=""), strict=True))


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr("quorumlog._shared.arrow.frames.CHUNK_BYTES", 1)
    monkeypatch.setattr("quorumlog._shared.arrow.frames.SAMPLE_BYTES", 1)
    monkeypatch.setattr("quorumlog.cli.files.export.parquet.ROW_GROUP_BYTES", 1)


def test_pandas_reads_the_large_integers_of_an_export_exactly(cluster, small_chunks):
    store(cluster, '{"id":1}', '{"id":9007199254740993}', "{}")
    frame = pd.read_parquet(io.BytesIO(export(cluster, *PARQUET_FIELDS).data))
    assert frame["id"].tolist() == [1, 2**53 + 1, pd.NA]


def test_pandas_does_not_round_the_nested_integers_of_an_export(cluster, small_chunks):
    store(cluster, '{"user":{"id":1}}', '{"user":{"id":9007199254740993}}', "{}")
    data = export(cluster, *PARQUET_FIELDS).data
    with pytest.raises(TypeError, match="dtype_backend"):
        pd.read_parquet(io.BytesIO(data))
    assert pd.read_parquet(io.BytesIO(data), dtype_backend="pyarrow")["user"][1]["id"] == 2**53 + 1


def test_csv_says_once_that_it_escapes_and_how_to_turn_that_off(cluster):
    texts = ["=1+1", "+49 30 1", "a\0b", "-", 'x;@y"']
    store(cluster, *(json.dumps({"-a": each}) for each in texts))
    notes = export(cluster, *CSV_FIELDS).err.splitlines()
    assert ["--no-escape" in each for each in notes] == [True, True]
    exact = export(cluster, *CSV_FIELDS, "--no-escape")
    assert ([row["-a"] for row in csv_rows(exact.data)], exact.err) == (texts, "")


def test_csv_keeps_digits_and_tells_null_from_empty_text(cluster):
    store(
        cluster,
        '{"a":null,"b":"","c":123456789012345678901234567890.10,"d":"5","e":1e999}',
        '\ufeff{"late":[-0.0,{"x":1.10}]}',
    )
    done = export(cluster, *CSV_FIELDS)
    header, first, second = done.data.decode().splitlines()
    assert header.endswith(",tombstone,a,b,c,d,e,late")
    assert first.endswith(',false,,"",123456789012345678901234567890.10,"5",1e999,')
    assert second.endswith(',false,,,,,,"[-0.0,{""x"":1.10}]"')
    assert done.err == ""


@pytest.mark.long
@pytest.mark.parametrize(
    ("record", "options", "note"),
    [
        (r'{"a":"x\ud800"}', CSV_FIELDS, "surrogate"),
        (r'{"\udc00":1}', CSV_FIELDS, "surrogate"),
        ('{"offset":1}', CSV_FIELDS, "'value_offset'"),
        ('{"offset":1}', PARQUET_FIELDS, "'value_offset'"),
        (RecordData(b"{}", headers={"h": b"\xff"}), CSV_FIELDS, "Base64"),
        ("base64:", ("--output", "csv"), "Base64"),
        ("two\nlines", (), "several lines"),
        (RecordData(None), (), "tombstone"),
        (RecordData(None), ("--output", "raw"), "tombstone"),
        ('{"a":1}', (*PARQUET_FIELDS, "--type", "typo=DATE"), "'typo'"),
    ],
)
def test_each_change_has_one_note(cluster, record, options, note):
    store(cluster, record, record)
    done = export(cluster, *options)
    assert (done.code, [note in line for line in done.err.splitlines()]) == (0, [True])
    assert export(cluster, "--output", "json").err == ""


@pytest.mark.long
@pytest.mark.parametrize("format", ["csv", "parquet"])
@pytest.mark.parametrize(
    "value",
    ['{"a":1,"a":2}', '{"a":[{"b":1,"b":2}]}', "[1]", b'{"a":"\xff"}', '{"a":' + "[" * 5000],
    ids=["name twice", "nested name twice", "array", "binary", "deep"],
)
def test_a_value_without_a_row_is_refused(cluster, format, value):
    store(cluster, "{}", value)
    refused = export(cluster, "--output", format, "--fields")
    assert refused.code == 1
    assert "offset 1 of partition 0" in refused.err
    assert refused.err.endswith("Leave out --fields\n")
    assert refused.data == b""
    assert export(cluster, "--output", format).code == 0


@pytest.mark.long
def test_a_failed_csv_export_cannot_be_read_as_a_whole_file(cluster, monkeypatch, tmp_path):
    import duckdb
    import pandas as pd
    import polars as pl
    import pyarrow.csv

    def fail_at_the_second(self, part):
        self.add(islice(next(part.record_runs()), 1))
        raise OSError("the read has failed")

    store(cluster, "a", "b")
    monkeypatch.setattr(csv_output.CsvOutput, "add_page", fail_at_the_second)
    failed = export(cluster, "--output", "csv")
    assert failed.code == 1
    path = tmp_path / "failed.csv"
    path.write_bytes(failed.data)
    for read, error in {
        duckdb.read_csv: duckdb.Error,
        pd.read_csv: ValueError,
        pl.read_csv: pl.exceptions.ComputeError,
        pyarrow.csv.read_csv: pa.ArrowInvalid,
    }.items():
        with pytest.raises(error):
            len(read(str(path)))
    # The next run continues after these rows, so they must stay readable.
    assert len(csv_rows(export(cluster, "--output", "csv", "--checkpoint", "c").data)) == 1


def test_a_failed_parquet_export_has_no_footer_and_commits_nothing(cluster, small_chunks):
    store(cluster, '{"a":1}', '{"a":2}', '{"a":3}', '{"a":300}')
    options = (*PARQUET_FIELDS, "--checkpoint", "c")
    failed = export(cluster, *options, "--type", "a=TINYINT")
    assert (failed.code, failed.data[:4]) == (1, b"PAR1")
    with pytest.raises(pa.ArrowInvalid):
        pq.ParquetFile(io.BytesIO(failed.data))
    assert export(cluster, *options).column("a") == [1, 2, 3, 300]


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "late", "expected"),
    [
        ("{}", '{"a":5}', [None, 5]),
        ('{"a":null}', '{"a":5}', [None, 5]),
        ('{"a":1}', '{"a":2.5}', [1.0, 2.5]),
        ('{"a":{}}', '{"a":{"b":1}}', [{"b": None}, {"b": 1}]),
        ('{"a":[]}', '{"a":[true]}', [[], [True]]),
        (
            '{"a":1.25}',
            '{"a":1.234567890123456789}',
            [Decimal("1.25"), Decimal("1.234567890123456789")],
        ),
        ('{"a":-1}', '{"a":18446744073709551615}', [-1, 2**64 - 1]),
        ('{"a":0.5}', '{"a":9007199254740993}', [Decimal("0.5"), 2**53 + 1]),
    ],
)
def test_all_records_decide_the_types_of_parquet(cluster, small_chunks, first, late, expected):
    store(cluster, first, late)
    assert export(cluster, *PARQUET_FIELDS).column("a") == expected


@pytest.mark.parametrize(
    ("first", "late", "expected"),
    [
        ("1", '"x"', ["1", "x"]),
        ('{"b":1}', "[1.10]", ['{"b":1}', "[1.10]"]),
        ("[1]", "[true]", [["1"], ["true"]]),
        ("1", "1e999", ["1", "1e999"]),
    ],
)
def test_a_field_of_several_types_becomes_text(cluster, small_chunks, first, late, expected):
    store(cluster, f'{{"a":{first}}}', f'{{"a":{late}}}')
    done = export(cluster, *PARQUET_FIELDS)
    assert done.column("a") == expected
    assert "text" in done.err


@pytest.mark.long
def test_many_kinds_of_event_are_written_in_bounded_row_groups(cluster, monkeypatch):
    """Each row has 4 of the 200 columns, so the columns are much larger than the JSON."""
    limit_bytes = 256 * 1024
    monkeypatch.setattr("quorumlog._shared.arrow.json_columns.PIECE_BYTES", limit_bytes)
    monkeypatch.setattr("quorumlog.cli.files.export.parquet.ROW_GROUP_BYTES", limit_bytes)
    events = [{f"kind{n % 50}_{field}": n for field in range(4)} for n in range(2000)]
    fill(cluster.add_topic("t")[0], [json.dumps(each).encode() for each in events])
    done = export(cluster, *PARQUET_FIELDS)
    file = pq.ParquetFile(io.BytesIO(done.data))
    sizes_bytes = [file.read_row_group(each).nbytes for each in range(file.num_row_groups)]
    assert max(sizes_bytes) < 3 * limit_bytes < sum(sizes_bytes)
    assert done.column("offset") == list(range(2000))
    assert done.column("kind7_3") == [each.get("kind7_3") for each in events]


def test_an_empty_export_has_the_given_columns(cluster):
    store(cluster)
    table = export(cluster, *PARQUET_FIELDS, "--type", "a=b=date[]").table()
    assert (table.num_rows, table["a=b"].type.value_type) == (0, pa.date32())


@pytest.mark.long
@pytest.mark.parametrize(
    ("type", "value"),
    [
        ("TINYINT", "128"),
        ("UBIGINT", "-1"),
        ("BIGINT", "1.5"),
        ("BIGINT", "1e999999999"),
        ("BIGINT", "true"),
        ("DECIMAL(4,2)", "1.005"),
        ("DECIMAL(4,2)", "100"),
        ("FLOAT", "1e39"),
        ("FLOAT", "0.12345678901"),
        ("DOUBLE", "9007199254740993"),
        ("DOUBLE", '"1_0"'),
        ("BOOLEAN", "1"),
        ("BLOB", '"a b"'),
        ("UUID", '"x"'),
        ("DATE", '"2013-07-01T10:00"'),
        ("DATE", '"01/02/2013"'),
        ("TIME", '"24:00:00"'),
        ("TIME", '"10:00:00Z"'),
        ("TIMESTAMP", '"2013-07-01T10:00Z"'),
        ("TIMESTAMP", "1372672800"),
        ("TIMESTAMPTZ", '"2013-07-01T10:00"'),
        ("TIMESTAMP", '"2013-07-01T10:00:00.000000001"'),
        ("TIMESTAMP_NS", '"2013-07-01T10:00:00.0000000001"'),
        ("TIMESTAMP_NS", '"2263-01-01T00:00"'),
        ("TIMESTAMP_S", '"+999999999-01-01T00:00"'),
        ("INTERVAL", "1e-7"),
        ("INTEGER[]", '"null"'),
        ("INTEGER[]", '[1,"x"]'),
        ("STRUCT(b INT)", '{"b":1,"c":2}'),
        ("MAP(INT,INT)", '{"x":1}'),
    ],
)
def test_a_value_that_its_type_would_change_is_refused_with_advice(cluster, type, value):
    (partition,) = cluster.add_topic("t")
    fill(partition, [b"{}", f'{{"a b":{value}}}'.encode()])
    options = (*PARQUET_FIELDS, "--type", f"a b={type}")
    refused = export(cluster, *options)
    assert (refused.code, "offset 1 of partition 0" in refused.err) == (1, True)
    (advice,) = re.findall("--type '.*'", refused.err)
    followed = export(cluster, *options, *shlex.split(advice))
    assert followed.column("a b") == [None, value.strip('"')]


def test_an_object_with_too_many_names_is_exported_as_advised(cluster):
    members = {f"k{number}": number for number in range(1100)}
    store(cluster, json.dumps({"a": members}))
    (advice,) = re.findall(r"--type \S+=\w+", export(cluster, *PARQUET_FIELDS).err)
    (text,) = export(cluster, *PARQUET_FIELDS, *advice.split()).column("a")
    assert json.loads(text) == members


@pytest.mark.parametrize(
    "options",
    [
        "--no-escape",
        "--output csv --fields --type a=INT",
        "--output parquet --type a=INT",
        *(
            f"--output parquet --fields --type {each}"
            for each in ("a", "a=", "a=NUMBER", "a=DECIMAL(2,3)", "a=INT[", "a=STRUCT()", "a=INT,")
        ),
    ],
)
def test_options_that_cannot_apply_are_refused(cluster, options):
    refused = export(cluster, *options.split())
    assert (refused.code, refused.data) == (2, b"")
