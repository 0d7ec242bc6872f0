"""Decodes the records of a plain body: into one list for each field, or into objects."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from google.protobuf.message import DecodeError

from quorumlog.log._pb.columns_pb2 import MergedBatch
from quorumlog.log._pb.record_pb2 import Record
from quorumlog.log.format.messages import headers_by_name, parse_plain, time_of
from quorumlog.log.format.record_forms import Fields, RecordForm, records_of
from quorumlog.types import NO_HEADERS


def parse(data: bytes, count: int) -> "ParsedBody":
    """Check that ``data`` has ``count`` records and no offset deltas. Raises InvalidBatch."""
    return ParsedBody(data, count)


class ParsedBody:
    """A valid body. Each method returns the ``wanted`` records, a slice without a step."""

    def __init__(self, data: bytes, count: int) -> None:
        self._data = data
        self._messages = parse_plain(data, count).records

    def values(self, wanted: slice) -> Sequence[bytes | None]:
        return _values(self._messages[wanted])

    def headers(self, wanted: slice) -> Sequence[Mapping[str, bytes]]:
        """As :func:`headers_by_name`."""
        return _headers(self._messages[wanted])

    def fields(self, wanted: slice) -> Fields:
        messages = self._messages[wanted]
        has_keys, has_headers, has_times = _occurring_fields(self._data)
        return (
            _values(messages),
            _keys(messages) if has_keys else [None] * len(messages),
            _headers(messages) if has_headers else [NO_HEADERS] * len(messages),
            _times(messages) if has_times else [],
        )

    def records(
        self, wanted: slice, offsets: Sequence[int], timestamps_ms: Sequence[int], form: RecordForm
    ) -> Iterator[Any]:
        """As :func:`records_of`. ``offsets`` and ``timestamps_ms`` belong to the wanted ones."""
        return records_of(self.fields(wanted), offsets, timestamps_ms, form)


def _occurring_fields(data: bytes) -> tuple[bool, bool, bool]:
    """Whether some record may have a key, headers, and a time. Asking each takes far longer."""
    try:
        merged = MergedBatch.FromString(data).records
    except DecodeError:
        return True, True, True  # an unknown field of a record is not a valid list of times
    return bool(merged.keys), bool(merged.headers), bool(merged.times)


def _values(messages: Sequence[Record]) -> list[bytes | None]:
    return [record.value or (b"" if record.HasField("value") else None) for record in messages]


def _keys(messages: Sequence[Record]) -> list[bytes | None]:
    return [record.key or (b"" if record.HasField("key") else None) for record in messages]


def _headers(messages: Sequence[Record]) -> list[Mapping[str, bytes]]:
    return [headers_by_name(record.headers[:]) or NO_HEADERS for record in messages]


def _times(messages: Sequence[Record]) -> list[int | None]:
    times = list(map(time_of, messages))
    return [] if times.count(None) == len(times) else times
