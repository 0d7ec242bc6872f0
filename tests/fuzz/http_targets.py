"""Fuzz targets for what callers of the HTTP port send. ``h11`` parses HTTP itself."""

import json
from contextlib import suppress
from typing import Final

from fuzz.target import Target, expect
from quorumlog._shared.net.http_server.messages import Refusal
from quorumlog._shared.net.http_server.preconditions import Preconditions
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.reports.documents import as_base64, record_document
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.records import encode_record
from quorumlog.server.http import cursors
from quorumlog.server.http.bodies import lines_of, records_of
from quorumlog.server.http.errors import error_response
from quorumlog.server.http.json_input import documents
from quorumlog.server.http.origins import check_host, check_origin
from quorumlog.server.http.parameters import given_in_query, parse_all, parse_body
from quorumlog.server.http.responses import encode
from quorumlog.server.http.routes import ROUTES

_RECORDS: Final = [
    b'\xef\xbb\xbf[{"key": "\\u00e9", "value": null, "headers": {"a_base64": "/w==", "b": ""}}]',
    b'{"value_base64": "AAE=", "offset": 1}\r\n{"value": "a\\n", "key": null}\n',
]


def _check_json(data: bytes) -> None:
    """``json.loads`` is the obviously correct twin, for one document."""
    try:
        wanted = json.loads(data.decode("utf-8-sig"))
    except (ValueError, RecursionError):
        found = list(documents(data, 12_000))
        expect(len(found) != 1, "invalid JSON is not one document")
        return
    try:
        found = list(documents(data, 12_000))
    except InvalidArgument as error:
        reasons = "only once", "levels in a document"
        is_stricter = b"NaN" in data or b"Infinity" in data or any(r in str(error) for r in reasons)
        expect(is_stricter, "valid JSON is accepted")
        raise
    expect(found == (wanted if isinstance(wanted, list) else [wanted]), "the values are the same")


def _check_records(data: bytes) -> None:
    for record in records_of(data):
        encode_record(record)
        read = ConsumedRecord(0, record.value, record.key, record.headers or {}, 0, "t", 0)
        (again,) = records_of(encode(record_document(read, as_base64, as_base64)))
        expect(again == record, "a record that was read is appended unchanged")


def _check_lines(data: bytes) -> None:
    lines = list(lines_of(data, keeps_blank=True))
    kept = data.removeprefix(b"\xef\xbb\xbf").translate(None, b"\r\n")
    expect(b"".join(lines).replace(b"\r", b"") == kept, "only the ends of lines are removed")


def _check_request(data: bytes) -> None:
    """The first line is a target, and the rest is the body."""
    target, _, body = data.partition(b"\n")
    path, _, query = target.decode("ascii", "ignore").partition("?")
    try:
        for route in ROUTES:
            if (given := route.match(path)) is not None:
                parse_all(route.parameters, given_in_query(query) | given)
                parse_body(route.members, body)
                return
    except InvalidArgument as error:
        json.loads(error_response(error).body.decode())
        raise


def _check_cursor(data: bytes) -> None:
    for kind in (cursors.READ_CURSOR, cursors.KEY_CURSOR, cursors.WATCH_CURSOR):
        try:
            cursor = kind.parse(data)
        except ValueError:
            continue
        expect(kind.parse(str(cursor).encode()) == cursor, "a cursor is parsed to the same cursor")


def _check_host(data: bytes) -> None:
    host = data.decode("latin-1")
    with suppress(Refusal):
        check_host({"host": f"{host.partition(':')[0].strip('[')}.example"}, ())
        expect(False, "an unknown name is refused")
    with suppress(Refusal):
        check_origin({"host": "localhost", "origin": host})
        expect(host.lower().endswith("://localhost"), "another origin is refused")


def _check_tags(data: bytes) -> None:
    with suppress(Refusal):
        found = Preconditions.of("PUT", {"if-match": data.decode("latin-1")})
        expect(bool(found.match), "a header is never taken for an absent one")
        expect(
            Preconditions.of("PUT", {"if-match": ",".join(found.match)}) == found,
            "the tags are kept",
        )


HTTP_TARGETS: Final = (
    Target("http-tags", _check_tags, (), lambda: [b"*", b'"5f3a9c1e-12-7", , W/"a,b"']),
    Target(
        "http-json",
        _check_json,
        (InvalidArgument,),
        lambda: [*_RECORDS, b' [1, -2.5e3, true, {"a": [[], {}]}, "\\""] '],
    ),
    Target("http-records", _check_records, (InvalidArgument,), lambda: _RECORDS),
    Target("http-lines", _check_lines, (InvalidArgument,), lambda: [b"\xef\xbb\xbfa\r\n\nb"]),
    Target(
        "http-request",
        _check_request,
        (InvalidArgument,),
        lambda: [
            b"/v1/topics/a/search?text=%FF+&from=2026-01-31T12:00:00.5+02:00&until=-3&in=key",
            b"/v1/topics/a/records?header=a:b&key=k&partition=1&lines",
            b"/v1/tables/a/keys/b/%C3%A9?raw&max_value_bytes=10&encoding=base64",
            b'/v1/groups/g/reset\n{"topic": "a", "to": 5, "partitions": [0, "1"], "dry_run": true}',
        ],
    ),
    Target(
        "http-cursor",
        _check_cursor,
        (),
        lambda: [b"5f3a9c1e-12_1.5_0.7_all", b"5f3a9c1e-12_0.6162", b"5f3a9c1e-12_9.1"],
    ),
    Target(
        "http-host", _check_host, (), lambda: [b"[::1]:7480", b"127.0.0.1", b"http://localhost"]
    ),
)
