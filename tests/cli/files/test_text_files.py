"""CSV and JSON lines as people save them give the same records, or an error with line and cause."""

import bz2
import gzip
import io
import json
import lzma
import random
import re
import zipfile
from datetime import UTC
from zoneinfo import ZoneInfo

import pytest

from quorumlog.cli.files import source
from quorumlog.cli.files import text as text_files
from quorumlog.cli.files.times import parse_time
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.libraries import zstd_library
from quorumlog.types import RecordData
from support.file_reading import records_in

CSV = "zip,city,price,at\n01067,Zürich,1234.5,2013-07-01T10:00:00Z\n10115,,,2013-07-13T22:30:00Z\n"
JSON = (
    '{"zip":"01067","city":"Zürich","price":1234.5,"at":"2013-07-01T10:00:00Z"}\n'
    '{"zip":"10115","city":null,"price":null,"at":"2013-07-13T22:30:00Z"}\n'
)
FIELDS = {"key_field": "zip", "time_field": "at"}
RECORDS = [
    RecordData(JSON.encode().split()[0], b"01067", timestamp=1372672800000),
    RecordData(JSON.encode().split()[1], b"10115", timestamp=1373754600000),
]


def zipped(data, names=("rows/a", "__MACOSX/rows/._a")):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in names:
            archive.writestr(name, data)
    return file.getvalue()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_encodings_and_ends_of_lines_do_not_matter(encoding, monkeypatch):
    monkeypatch.setattr(source, "READ_BYTES", 3)
    for text in (CSV, JSON):
        for end in ("\n", "\r\n", "\r", "\n \n"):
            data = text.replace("\n", end).encode(encoding)
            assert records_in(data, encoding=encoding, **FIELDS) == RECORDS
            if "8" in encoding:
                assert records_in(data, **FIELDS) == RECORDS


@pytest.mark.parametrize("format", [None, "csv", "jsonl", "json", "lines"])
@pytest.mark.parametrize(
    ("data", "given"),
    [
        (JSON.encode("utf-16"), None),
        (JSON.encode("utf-32"), None),
        ("\ufeff日本".encode("utf-16-be"), None),
        ('{"a":1}\n'.encode("utf-16-le"), None),
        ('{"a":1}\n'.encode("utf-16-be"), "utf-8"),
        (JSON.encode("utf-8-sig"), "cp1252"),
        (JSON.encode("utf-16"), "cp1252"),
        (JSON.encode("utf-16-le"), "cp1252"),
        (f"\ufeff{JSON}".encode("utf-16-be"), "utf-16-le"),
        (JSON.encode(), "utf-16"),
    ],
    ids=range(10),
)
def test_another_encoding_is_refused_with_the_option(data, given, format):
    if format == "lines" and given is None:
        return  # nothing is decoded
    with pytest.raises(InvalidArgument, match="--encoding"):
        records_in(data, format=format, encoding=given)


@pytest.mark.parametrize(
    "pack", [gzip.compress, bz2.compress, lzma.compress, zstd_library().compress, zipped]
)
def test_compressed_files_are_unpacked_unless_they_are_incomplete(pack):
    for text in (CSV, JSON):
        assert records_in(pack(text.encode()), **FIELDS) == RECORDS
    with pytest.raises(InvalidArgument, match="cannot be unpacked"):
        records_in(pack(CSV.encode())[:-9])


@pytest.mark.parametrize(
    ("text", "options"),
    [
        *((CSV.replace(",", each), {}) for each in (";", "\t", "|", ", ")),
        ("sep=;\n" + CSV.replace(",", ";").replace("1234.5", "1.234,5"), {}),
        (CSV.replace("1234.5", '"1,234.5"'), {}),
        (CSV.replace(",,,", ",NA,NA,"), {}),
        (CSV.replace(",,,", ",?,?,"), {"nulls": ("?",)}),
        ("\n" + CSV.replace("\n", ",,\n,,,,,\n"), {}),
        ("Report\n\n" + CSV, {"header_line": 3}),
        (CSV, {"encoding": "cp1252"}),
        (re.sub(r"2013-07-(..)T(.{5}):00Z", r"\1.07.2013 \2", CSV), {"time_zone": UTC}),
        (re.sub(r"2013-07-(..)T", r"7/\1/2013 ", CSV), {}),
    ],
)
def test_dialects_of_csv_give_the_same_records(text, options):
    assert records_in(text.encode(options.get("encoding", "utf-8")), **FIELDS, **options) == RECORDS


@pytest.mark.parametrize(
    ("cells", "values", "note"),
    [
        ("1 -2 NA", [1, -2, None], "line 4, column 'a': 'NA' becomes null"),
        ("1 -.5 1e-05", [1.0, -0.5, 1e-5], ""),
        ("12'000 1", [12000, 1], ""),
        ("TRUE false", [True, False], ""),
        ("9007199254740993 1", [9007199254740993, 1], ""),
        ("9223372036854775808 1", None, ""),
        ("+4930123 4930124", None, ""),
        ("9007199254740993 1.5", None, "line 2, column 'a': '9007199254740993' may be an id"),
        ("1E5 123", None, "may be an id"),
        ("DE NA", None, "line 3, column 'a': 'NA' stays text"),
        ("1 2 3x", None, "line 4, column 'a': '3x' is not a number"),
        ("01/02/2013", None, "--type a=time"),
    ],
)
def test_a_column_gets_a_type_that_damages_no_cell(cells, values, note):
    notes = []
    records = records_in("\n".join(["a", *cells.split()]).encode(), notes.append, format="csv")
    assert repr([json.loads(each.value)["a"] for each in records]) == repr(values or cells.split())
    assert note in notes[0] if note else not notes


def test_options_find_a_column_in_capitals_unless_that_is_ambiguous():
    data = b"ID,At,N\nx,1970-01-01T00:00:01Z,7"
    assert records_in(data, key_field="id", time_field="at", types={"n": "text"}) == [
        RecordData(b'{"ID":"x","At":"1970-01-01T00:00:01Z","N":"7"}', b"x", timestamp=1000)
    ]
    assert records_in(b"ID,id\nx,y", key_field="id")[0].key == b"y"
    with pytest.raises(InvalidArgument, match="no field 'id': it has 'ID', 'Id'"):
        records_in(b"ID,Id\nx,y", key_field="id")


def test_the_last_row_can_decide_the_type():
    records = records_in(b"zip\n" + b"10115\n" * 2000 + b"01067\n", format="csv")
    assert records[0].value == b'{"zip":"10115"}'


def test_options_resolve_an_ambiguous_number():
    for options, value in (
        ({"decimal": "."}, 1.234),
        ({"decimal": ","}, 1234),
        ({"types": {"a": "text"}}, "1.234"),
    ):
        assert json.loads(records_in(b"a;b\n1.234;x", **options)[0].value)["a"] == value


def test_json_keeps_its_digits_and_loses_nan():
    (record,) = records_in(b'{"k": 7.0, "a": [0.10, NaN, "NaN"]}', key_field="k")
    assert record == RecordData(b'{"k": 7.0, "a": [0.10, null, "NaN"]}', b"7")


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"t,a\n01/02/2013 10:00Z,1", "line 2.*day or the month"),
        (b"t\n13/02/2013 10:00Z\n02/13/2013 10:00Z", "line 3.*'dmy'"),
        (b"t,a\n2013-02-01 10:00,1", "line 2.*--time-zone"),
        (b"t,a\n1372672800,1", "line 2.*its unit"),
        (b"t,a\n,1", "line 2.*missing"),
        (b"t;a\nx;1.234", "line 2.*'1.234' is ambiguous"),
        (b't,a\nx,"1,234"', "line 2.*'1,234' is ambiguous"),
        (b'a,t\n"x\ny",2013-07-01 10:00Z\n\nz', "line 5 has 1 and line 1 has 2 fields"),
        (b't,a\nx,"1\ny,2\n', r"line 2 \(to 3\) is not CSV"),
        (b"t,a\n\ny,\xfc", "line 3 is not valid utf-8.*--encoding"),
        (b"t,a\n\nt,a", "line 3 repeats the header"),
        (b"\xef\xbb\xbft,a\n\n" * 2, "line 3 repeats the header"),
        (b'\xef\xbb\xbf"t","a"\n\n' * 2, "line 3 repeats the header"),
        ("t,a\n\n".encode("utf-16") * 2, "--encoding utf-16"),
        (b"Report\nt;a\nx;1", "--header-line"),
        (b"x,1\ny,2", "line 1 may not be the header"),
        (b"t,t\n1,2", "'t' twice"),
        (b"u,a\n1,2", "no field 't': it has 'u', 'a'"),
        (b'\n{"a":1}', "line 2.*no field 't'"),
        (b'\n\n{"t":', "line 3 is not JSON"),
        (b'[{"t":1}]', "line 1.*one JSON object"),
        pytest.param(zipped(b"", "ab"), "one file, not 2", id="zip"),
        pytest.param(zipped(b"", ["xl/workbook.xml"]), "workbook", id="xlsx"),
        pytest.param(random.Random(1).randbytes(100), "binary", id="random"),
    ],
)
def test_an_error_names_the_line_and_the_cause(data, message):
    with pytest.raises(InvalidArgument, match=message):
        records_in(data, time_field="t")


def test_spellings_of_one_time():
    zone = ZoneInfo("America/New_York")
    for text, form in {
        "2013-07-01 12:00:00+02": None,
        "2013/7/1 6:00": None,
        "20130701T100000Z": None,
        "Mon, 01 Jul 2013 10:00:00 GMT": None,
        "July 1, 2013 6:00 AM": None,
        "01/Jul/2013:03:00:00 -0700": None,
        "7/1/2013 6:00": "mdy",
        "1.7.13 6": "%d.%m.%y %H",
        "1372672800000999999": "ns",
    }.items():
        assert parse_time(text, form, zone).since_1970_ms() == 1372672800000, text
    for text, message in (("2013-11-03 01:30", "twice"), ("2013-03-10 02:30", "does not exist")):
        with pytest.raises(InvalidArgument, match=message):
            parse_time(text, None, zone)


@pytest.mark.parametrize(
    "text",
    [
        "2013-07-01 10.30",
        "2013-07-01T10,5Z",
        "2013-07-01T10:30.5",
        "20130701T1030.5",
        "2013-07-01+02:00",
        "2013-07-01-05:00",
    ],
)
def test_minutes_are_no_fraction_of_a_second_and_an_offset_is_no_time_of_day(text):
    with pytest.raises(InvalidArgument, match="pass a pattern"):
        parse_time(text, None, UTC)


def test_a_pattern_does_not_drop_am_or_pm():
    form = "%Y-%m-%d %H:%M %p"
    for clock in ("02:30 PM", "12:30 am"):
        with pytest.raises(InvalidArgument, match="%I"):
            parse_time(f"2013-07-01 {clock}", form, UTC)
    assert parse_time("2013-07-01 14:30 pm", form, UTC).iso() == "2013-07-01T14:30:00Z"


@pytest.mark.parametrize("encoding", [None, "utf-16"])
def test_joined_files_lose_their_byte_order_marks_but_a_cell_keeps_one(encoding):
    data = '"k","a\n\ufeffb"\n'.encode(encoding or "utf-8-sig") * 60
    expected = RecordData('{"column_1":"k","column_2":"a\\n\ufeffb"}'.encode(), b"k")
    assert (
        records_in(data, header_line=0, key_field="column_1", encoding=encoding) == [expected] * 60
    )


def test_a_long_line_is_split_once(monkeypatch):
    sizes, split = [], text_files._split
    monkeypatch.setattr(source, "READ_BYTES", 100)
    monkeypatch.setattr(text_files, "_split", lambda text: sizes.append(len(text)) or split(text))
    data = b'{"a":"%s"}\r' % (b"x" * 20_000) * 2
    assert [each.value for each in records_in(data, format="jsonl")] == data.split()
    assert sum(sizes) < 3 * len(data)


@pytest.mark.parametrize("format", ["jsonl", "json"])
def test_an_array_is_named_even_if_its_line_is_too_long(format, monkeypatch):
    monkeypatch.setattr(text_files, "MAX_LINE_CHARACTERS", 100)
    with pytest.raises(InvalidArgument, match=r"line 1.*jq -c"):
        records_in(json.dumps([{"a": 1}] * 100).encode("utf-8-sig"), format=format)
