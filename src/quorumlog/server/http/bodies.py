"""Finds the records in the body of a request.

The routes that append call it. A body has either one value in each line, or whole records in JSON::

    {"key": "a", "value_base64": "AAE=", "headers": {"h": "x"}, "event_time_ms": 1767225600000}

A key, a value or a header is text under its name, or any bytes under its name with ``_base64``.
"""

import base64
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from quorumlog._base.scalars import event_time_in_ms, known_ms, parse_iso
from quorumlog._base.text import has_foreign_mark, without_mark
from quorumlog.errors import InvalidArgument
from quorumlog.server.http.json_input import documents
from quorumlog.types import RecordData

MAX_RECORDS: Final = 100_000
_MAX_VALUES: Final = 1000
"""Of a record in JSON. That limits its headers."""

_BASE64: Final = "_base64"
_KEY_AND_VALUE: Final = ("key", "key_base64", "value", "value_base64")
_MEMBERS: Final = (*_KEY_AND_VALUE, "headers", "event_time_ms")
_IGNORED: Final = ("topic", "partition", "offset", "timestamp_ms", "version")
"""So that records that were read can be appended as they are."""


def lines_of(body: bytes, *, keeps_blank: bool) -> Iterator[bytes]:
    """Return the lines without their ends, and without the byte order mark of Windows editors."""
    if has_foreign_mark(body):
        raise InvalidArgument("lines must not be UTF-16: save the file as UTF-8")
    _check_count(body.count(b"\n", 0, -1) + 1)
    lines = without_mark(body).split(b"\n")
    if not lines[-1]:
        lines.pop()
    return (line.removesuffix(b"\r") for line in lines if keeps_blank or line.strip())


def records_of(body: bytes) -> Iterator[RecordData]:
    """Return the records of a JSON array or of NDJSON. Raises InvalidArgument."""
    for number, document in enumerate(documents(body, _MAX_VALUES), 1):
        _check_count(number)
        try:
            yield _record(document)
        except InvalidArgument as error:
            raise InvalidArgument(f"record {number}: {error}") from None


def _check_count(count: int) -> None:
    if count > MAX_RECORDS:
        raise InvalidArgument(
            f"a request must have at most {MAX_RECORDS} records: send them in several"
        )


def _record(document: object) -> RecordData:
    if not isinstance(document, dict):
        raise InvalidArgument('it must be an object, like {"key": "a", "value": "b"}')
    for name in document:
        if name not in _MEMBERS and name not in _IGNORED:
            raise InvalidArgument(
                f"{name[:80]!r} is not one of {', '.join(_MEMBERS)}: to append the JSON itself, "
                "post it to /records"
            )
    found = _decoded({name: document[name] for name in _KEY_AND_VALUE if name in document})
    if "value" not in found:
        raise InvalidArgument("value is missing: a tombstone has the value null")
    headers = document.get("headers")
    if not isinstance(headers, dict | None) or None in (headers or {}).values():
        raise InvalidArgument("headers must be an object with strings")
    kept = {name: value or b"" for name, value in _decoded(headers or {}).items()}
    return RecordData(found["value"], found.get("key"), kept or None, timestamp=_time_in(document))


def _time_in(document: Mapping[str, object]) -> int | None:
    time = document.get("event_time_ms")
    if time is None:
        return None
    if type(time) is int:
        was_read = "offset" in document
        return event_time_in_ms(known_ms(time) if was_read else time, "event_time_ms")
    if isinstance(time, str):
        with suppress(ValueError):
            return event_time_in_ms(parse_iso(time), "event_time_ms")
    raise InvalidArgument(
        "event_time_ms must be a whole number, or a time like 2026-01-31T12:00Z, "
        f"not {type(time).__name__}"
    )


def _decoded(members: Mapping[str, object]) -> dict[str, bytes | None]:
    """Return the bytes of each member, by its name without ``_base64``. Raises InvalidArgument."""
    found: dict[str, bytes | None] = {}
    for given, value in members.items():
        name = given.removesuffix(_BASE64)
        if name in found:
            raise InvalidArgument(f"it must have either {name:.80} or {name:.80}{_BASE64}")
        if not isinstance(value, str | None):
            raise InvalidArgument(f"{given:.80} must be a string, not {type(value).__name__}")
        try:
            # JSON can have half of a surrogate pair, for which this raises.
            name.encode()
            data = None if value is None else value.encode()
            found[name] = base64.b64decode(data, validate=True) if data and name != given else data
        except ValueError:
            wanted = "Unicode" if name == given else "base64, with padding"
            raise InvalidArgument(f"{given:.80} must be {wanted}") from None
    return found
