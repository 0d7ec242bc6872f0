"""The decoders of ``to_arrow``, against protobuf and the module ``json``."""

import json
from typing import Final

import numpy as np
import pyarrow as pa

from fuzz.target import Target, expect
from quorumlog._shared.arrow.json_columns import JsonColumns, MisfitRow
from quorumlog._shared.arrow.record_arrays import decode_bodies
from quorumlog.errors import InvalidArgument, InvalidBatch
from quorumlog.log.format.messages import headers_by_name, parse_body
from quorumlog.log.format.records import encode_body
from quorumlog.types import RecordData

_RECORDS: Final = (
    RecordData(b"v" * 130, b"k", {"a": b"1", "b": b"", "": b"2"}, timestamp=-(10**13)),
    RecordData(None, b""),
    RecordData(b"", timestamp=0),
)
_VALUES: Final = (
    b'{"a":1,"b":null}|{"a":2.5,"c":[null,{"d":"x"}]}|{"b":true}',
    b'{"a":\n{"b":[[],[9007199254740993]]}} |{}|{"c":"\\n\\u00e4"}',
)
_TYPED: Final = (
    (pa.int8(), b"-127"),
    (pa.float32(), b"0.10000000149011612"),
    (pa.float64(), b"99999999999999.99e-20"),
    (pa.decimal128(38, 18), b'"12.50e1"'),
    (pa.binary(), b'"/w=="'),
    (pa.date32(), b'"2013-07-01"'),
    (pa.timestamp("ns", "UTC"), b'"2013-07-01T10:00:00.123+02:00"'),
    (pa.timestamp("ms"), b'"+012013-07-01 10:00"'),
    (pa.time32("ms"), b'"10:00:00.5"'),
    (pa.duration("us"), b"1.5"),
    (pa.map_(pa.int8(), pa.list_(pa.string())), b'{"1":["a",2]}'),
)


def _check_records(data: bytes) -> None:
    count = len(_RECORDS)
    times, *arrays = decode_bodies([data], [count], np.full(count, 7))
    rows = zip(times, *(each.to_pylist() for each in arrays), strict=True)
    for row, record in zip(rows, parse_body(data).records, strict=True):
        expected = (
            record.event_time_ms if record.HasField("event_time_ms") else 7,
            record.key if record.HasField("key") else None,
            list(headers_by_name(record.headers).items()),
            record.value if record.HasField("value") else None,
        )
        expect(row == expected, "a row has the fields that protobuf decodes")


def _without_nulls(value):
    if isinstance(value, dict):
        return {name: _without_nulls(each) for name, each in value.items() if each is not None}
    if isinstance(value, list):
        return [_without_nulls(each) for each in value]
    return {} if value == "{}" else value if value == value else "NaN"


def _check_json(data: bytes) -> None:
    texts = data.split(b"|")
    values, columns = pa.array(texts), JsonColumns(None, infers=True)
    try:
        columns.learn(values[:1])
        if columns.quick_parser.parse(values) is None:
            columns.learn(values)
        columns.freeze()
        table = pa.Table.from_batches(columns.tables(values))
    except MisfitRow as error:
        raise InvalidArgument(str(error)) from None
    if table.num_columns:
        expected = _without_nulls([json.loads(text) for text in texts])
        expect(_without_nulls(table.to_pylist()) == expected, "each row has its value")


def _check_types(data: bytes) -> None:
    """The first byte chooses a type, and the others are a value for it."""
    kind, _ = _TYPED[sum(data[:1]) % len(_TYPED)]
    columns = JsonColumns({"a": kind}, infers=False, reads_base64=True)
    values = pa.array([b'{"a":%s}' % data[1:]])
    quick = columns.quick_parser.parse(values)
    try:
        (slow,) = columns.parse_slowly(values)
    except MisfitRow:
        # After a comma there may be fields outside the schema, which only Python looks at.
        expect(quick is None or b"," in data[1:], "pyarrow takes no value that Python refuses")
    else:
        slow.validate(full=True)
        expect(quick is None or quick.equals(slow), "pyarrow and Python give the same value")


def _typed_seeds() -> list[bytes]:
    return [bytes([number]) + text for number, (_, text) in enumerate(_TYPED)]


ARROW_TARGETS: Final = (
    Target("arrow_records", _check_records, (InvalidBatch,), lambda: [encode_body(_RECORDS)]),
    Target("arrow_json", _check_json, (InvalidArgument,), lambda: _VALUES),
    Target("arrow_types", _check_types, (), _typed_seeds),
)
