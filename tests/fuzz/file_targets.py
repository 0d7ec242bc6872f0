"""Fuzz targets for the files of ``quorumlog produce``, and the positions of ``consume``."""

import gzip
import io
import json
import os
import re
from contextlib import ExitStack, suppress
from datetime import UTC
from functools import partial
from typing import Any, Final
from urllib.parse import unquote_to_bytes
from zoneinfo import ZoneInfo

import click

from fuzz.target import Target, expect
from quorumlog.cli.files.csv.history import earlier_readings
from quorumlog.cli.files.csv.reader import read_csv
from quorumlog.cli.files.importing.parts import input_files
from quorumlog.cli.files.rows import ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.cli.files.times import parse_time
from quorumlog.cli.positions import absolute, parse_event_time, parse_position
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.records import encode_record, record_data
from support.file_reading import records_in

_CSV: Final = b'k,t,n,s\r\n007,2013-07-01 10:00,-1.5,"a""\nb"\r\n1,13/01/2013,NA,true\r\n'
_GERMAN: Final = "sep=;\nk;t;n\n1;1. Jan 2013;1.234,5\n2;31.01.2013;,5e-3\n"
_DUMP: Final = b'k\tt\tn\n1\t"Blue" day\t7\n\t\t\n2\t"Open\tNA\n3\t12"\t2.5\n'
_AUTUMN: Final = b"k,t\n" + b"".join(
    b"a,2024-10-27 %s\n" % clock for clock in (b"01:30", b"02:30", b"02:00", b"03:00")
)
_JSON: Final = b'{"k":1.0,"t":"2013-07-01T10:00Z","n":[NaN,"NaN"]}\n\n{"k":null,"t":"2013-07-01"}'
_RECORD: Final = (
    b'{"partition":1,"event_time_ms":-5,"key_base64":"/w==","value":"v","headers":{"a":"b"}}'
)
_PANDAS: Final = b'{"freq":"2Q-MAR","index_columns":[{"name":"id","start":7,"stop":9,"step":1}]}'
_CONTENT: Final = re.compile(rb"\w")
_DECLARATION: Final = re.compile(rb"sep=.")
_FIELDS: Final = {"key_field": "k", "time_field": "t", "time_zone": ZoneInfo("Europe/Berlin")}


def _check_rows(data: bytes, **options: Any) -> None:
    for record in records_in(data, **options):
        row = json.loads(record.value or b"", parse_constant=lambda _: expect(False, "strict JSON"))
        expect(isinstance(row, dict), "a row is a JSON object")
        encode_record(record)


def _check_lines_of_csv(data: bytes) -> None:
    """Reads past bad rows, and also in the ways in which a shorter file was read."""
    options = ReadOptions(header_line=0)
    with ExitStack() as cleanup:
        source = Source(io.BytesIO(data), cleanup)
        source.store()
        texts = {}
        for block in read_csv(source, options, lambda note: None):
            texts |= {row.number: row.text for row in block.bad_rows}
            for position, number in enumerate(block.numbers):
                expect(number not in texts, "a row is good or bad")
                texts[number] = block.text_of(position) if block.text_of else ""
        for reading in earlier_readings(source, options, 1):
            for block in reading.blocks:
                for record in block.records:
                    json.loads(record_data(record).value or b"")
        if source.compression is None and data.isascii() and b"\0" not in data:
            kept = "".join(texts[number] for number in sorted(texts)).encode()
            content = _CONTENT.findall(_DECLARATION.sub(b"", data))
            expect(_CONTENT.findall(_DECLARATION.sub(b"", kept)) == content, "no line is lost")


def _check_records(data: bytes) -> None:
    for record in records_in(data, format="json"):
        encode_record(record)


def _check_time(data: bytes) -> None:
    time = parse_time(os.fsdecode(data), "s", UTC)
    again = parse_time(time.iso(), None, UTC)
    expect(again.since_1970_ms() == time.since_1970_ms(), "the ISO form is the same time")


def _check_type(data: bytes) -> None:
    from quorumlog.cli.files.export.type_names import (
        parse_setting,  # only this target needs pyarrow
    )

    text = os.fsdecode(data)
    field, _ = parse_setting(text)
    expect(text.startswith(f"{field}="), "the field is the text before an equals sign")


def _check_pandas_metadata(data: bytes) -> None:
    """pyarrow parses a Parquet file, except for what pandas says of its index and periods."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    period = {"ARROW:extension:name": "pandas.period", "ARROW:extension:metadata": data}
    schema = pa.schema([pa.field("p", pa.int64(), metadata=period)], {"pandas": data})
    file = pa.BufferOutputStream()
    pq.write_table(pa.table({"p": [-(2**63), 2**63 - 1]}, schema), file)
    _check_rows(file.getvalue().to_pybytes())


def _check_path(data: bytes) -> None:
    """The columns in a path must be text that a record can hold, with no byte replaced."""
    path = b"/absent/" + data.replace(b"\0", b"").replace(b"..", b"") + b"/part.parquet"
    (file,) = input_files([os.fsdecode(path)])
    columns = json.dumps(file.path_columns, ensure_ascii=False).encode()
    replacement = "\ufffd".encode()
    expect(replacement not in columns or replacement in unquote_to_bytes(path), "no byte is lost")


def _check_position(data: bytes) -> None:
    arguments = click.Context(click.Command("consume")), click.Option(["--from"]), os.fsdecode(data)
    with suppress(click.BadParameter):
        parse_event_time(*arguments)
    try:
        absolute(parse_position(*arguments) or 0)
    except click.BadParameter as error:
        raise InvalidArgument(error.message) from error


FILE_TARGETS: Final = tuple(
    Target(name, check, (InvalidArgument,), seeds.copy)
    for name, check, seeds in (
        ("csv-file", partial(_check_rows, format="csv"), [_CSV, _DUMP, _GERMAN.encode()]),
        (
            "detected-file",
            partial(_check_rows, **_FIELDS),
            [_CSV, _JSON, _AUTUMN, _GERMAN.encode("utf-8-sig"), gzip.compress(_CSV, mtime=0)],
        ),
        ("utf-16-file", partial(_check_rows, encoding="utf-16"), [_GERMAN.encode("utf-16")]),
        ("pandas-metadata", _check_pandas_metadata, [_PANDAS]),
        ("lines-of-csv", _check_lines_of_csv, [_CSV, _DUMP]),
        (
            "columns-in-path",
            _check_path,
            [b"year=-2024/a%3Db=K%C3%B6ln/n=__HIVE_DEFAULT_PARTITION__", b"a=K%F6ln/\xf6=007"],
        ),
        ("printed-records", _check_records, [_RECORD]),
        (
            "time-in-file",
            _check_time,
            [b"2013-07-01 10:00:00.123456789-04", b"Jul 1, 2013 1:05 PM", b"13/1/2013", b"-1.5"],
        ),
        (
            "type-on-command-line",
            _check_type,
            [b'a=STRUCT("b""" DECIMAL(9,2)[], c MAP(text, timestamp with time zone))'],
        ),
        ("position-on-command-line", _check_position, [b"-10", b"-1h30.5m", b"2026-01-31T12:00"]),
    )
)
