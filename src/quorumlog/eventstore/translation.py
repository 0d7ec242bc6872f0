"""Translates between events and the records that store them. All functions are pure.

======================  ========================================================================
part of the record      contents
======================  ========================================================================
key                     the name of the stream, in UTF-8. Empty: the event has no stream
value                   the data, as the codec encodes it. No value: the stream was deleted
event time              optional
header quorumlog-id     the id of the event, 16 bytes
header type             the name of the event's type. Missing: empty, see :func:`is_untyped_event`
header codec            the name of the codec. Missing: json
header schema           the version of the type, as decimal digits. Missing: 1
header correlation-id   optional
header causation-id     optional
header subject          optional. The value is encrypted, see :mod:`quorumlog.eventstore.encryption`
header quorumlog-tags   optional: a JSON array of strings
header meta-NAME        one for each entry of the metadata
======================  ========================================================================
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from quorumlog._base.runtime.checks import number, wrong_type
from quorumlog._base.scalars import time_in_ms
from quorumlog.errors import (
    ConditionFailed,
    FailedVersion,
    InvalidArgument,
    OffsetOutOfRange,
    WrongExpectedVersion,
)
from quorumlog.eventstore.event_ids import new_record_id
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.limits import (
    MAX_METADATA_BYTES,
    MAX_STREAM_BYTES,
    MAX_SUBJECT_BYTES,
    encoded_id,
    encoded_name,
    encoded_text,
)
from quorumlog.eventstore.models import (
    CAUSATION_ID,
    CODEC,
    CORRELATION_ID,
    METADATA_PREFIX,
    SCHEMA,
    STREAM_DELETED,
    SUBJECT,
    TAGS,
    TYPE,
    Event,
    Expected,
    NewEvent,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.conditions import checked_version
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import (
    ExpectedVersions,
    RecordData,
    VersionedRecord,
    with_event_time,
)

NO_STREAM: Final = b""
"""The key of the events without a stream."""
NO_POSITION: Final = -1
"""The position of an event that is not appended yet."""


def stream_key(stream: str) -> bytes:
    """Raises InvalidArgument unless ``stream`` can be the name of a stream."""
    return encoded_name("the name of a stream", stream, MAX_STREAM_BYTES)


def record_id_of(event_id: object) -> bytes:
    """The id of an event as its record has it. Raises InvalidArgument."""
    if isinstance(event_id, str):
        with suppress(ValueError):
            event_id = UUID(event_id.strip())
    if not isinstance(event_id, UUID):
        raise InvalidArgument(f"an event id must be a UUID or its text, not {event_id!r:.100}")
    return event_id.bytes


def stream_prefix(prefix: str) -> bytes:
    """The beginning of the keys of all streams whose names begin with ``prefix``."""
    return encoded_text("the prefix of a stream's name", prefix)


def time_bound(time: datetime, *, reverse: bool) -> int:
    """Return the time in ms since 1970 whose offset limits a read that starts at ``time``.

    A reverse read includes the events of ``time`` itself, so its limit is one millisecond later.
    """
    if reverse:
        return time_in_ms(time.replace(microsecond=time.microsecond // 1000 * 1000)) + 1
    return time_in_ms(time)


def new_records(
    types: EventTypes,
    events: Iterable[tuple[str | None, object]],
    caused_by: Event | None,
    metadata: Mapping[str, str] | None,
) -> list[RecordData]:
    """The records for an append, before encryption. Errors as :meth:`EventStore.append`."""
    shared: dict[str, bytes] = {}
    if caused_by is not None:
        if not isinstance(caused_by, Event):
            raise wrong_type("caused_by", "an Event", caused_by)
        shared[CORRELATION_ID] = (caused_by.correlation_id or str(caused_by.id)).encode()
        shared[CAUSATION_ID] = str(caused_by.id).encode()
    if metadata:
        shared.update(_metadata_headers(metadata))
    records: list[RecordData] = []
    for pair in events:
        stream, event = pair if type(pair) is tuple and len(pair) == 2 else _checked_pair(pair)
        headers = {RECORD_ID: b"", TYPE: b"", CODEC: b"", **shared}
        timestamp = None
        tags: object = ()
        if isinstance(event, NewEvent):
            data = types._encode(event.type, event.data, subject=event.subject)
            if not isinstance(event.id, UUID):
                raise wrong_type("the id of an event", "a UUID", event.id)
            headers[RECORD_ID] = event.id.bytes
            add_options(headers, event)
            timestamp = event.timestamp
            tags = event.tags
        else:
            data = types._encode(None, event)
            headers[RECORD_ID] = new_record_id()
        headers[TYPE] = data.type.encode()
        headers[CODEC] = data.codec.encode()
        if data.schema != 1:
            headers[SCHEMA] = b"%d" % data.schema
        if data.subject is not None and SUBJECT not in headers:
            headers[SUBJECT] = _subject_name(data.subject)
        if data.tags or type(tags) is not tuple or tags:
            add_tags(headers, tags, data.tags)
        key = NO_STREAM if stream is None else stream_key(stream)
        records.append(RecordData(data.value, key, headers, timestamp=timestamp))
    return records


def _checked_pair(pair: Any) -> tuple[str, object]:
    if not isinstance(pair, str):  # the key of a dict
        with suppress(TypeError, ValueError):
            stream, event = pair
            return stream, event
    raise InvalidArgument(
        f"events must be pairs, as in [(stream, event), ...], but one is a {type(pair).__name__}"
    )


def add_options(headers: dict[str, bytes], event: NewEvent) -> None:
    if event.metadata:
        headers.update(_metadata_headers(event.metadata))
    if event.correlation_id is not None:
        headers[CORRELATION_ID] = encoded_id("correlation_id", event.correlation_id)
    if event.causation_id is not None:
        headers[CAUSATION_ID] = encoded_id("causation_id", event.causation_id)
    if event.subject is not None:
        headers[SUBJECT] = _subject_name(event.subject)


def add_tags(headers: dict[str, bytes], *lists: object) -> None:
    """Add the tags of all ``lists``. Raises InvalidArgument."""
    from quorumlog.eventstore.tags import tag_list, tags_header  # many stores have no tags

    if tags := [tag for each in lists for tag in tag_list(each)]:
        headers[TAGS] = tags_header(tags)


def _subject_name(subject: str) -> bytes:
    return encoded_name("the subject of an event", subject, MAX_SUBJECT_BYTES)


def _metadata_headers(metadata: Mapping[str, str]) -> dict[str, bytes]:
    if not isinstance(metadata, Mapping):
        raise wrong_type("metadata", "a dict", metadata)
    headers = {}
    size_bytes = 0
    for name, value in metadata.items():
        encoded = encoded_text(f"the metadata {name!r}", value)
        size_bytes += len(encoded_text("a name in the metadata", name)) + len(encoded)
        headers[METADATA_PREFIX + name] = encoded
    if size_bytes > MAX_METADATA_BYTES:
        raise InvalidArgument(
            f"the metadata of an event must have at most {MAX_METADATA_BYTES} bytes, not "
            f"{size_bytes}: put large values into its data"
        )
    return headers


def deletion_record(stream: str) -> RecordData:
    """The record that deletes a stream."""
    headers = {RECORD_ID: new_record_id(), TYPE: STREAM_DELETED.encode()}
    return RecordData(None, stream_key(stream), headers)


def read_limit(limit: int | None) -> int | None:
    """Check the argument ``limit`` of a read."""
    return None if limit is None else number("limit", limit, lowest=0)


def overtaken_read(
    key: bytes, last_offset: int, oldest: VersionedRecord | None, newest: VersionedRecord | None
) -> OffsetOutOfRange:
    """The error for a read of a stream whose events after ``last_offset`` were deleted. It has the
    positions of the records that remain."""
    start = last_offset + 1 if oldest is None else oldest.offset
    end = start if newest is None else newest.offset + 1
    error = OffsetOutOfRange(last_offset + 1, start, end)
    error.args = (
        f"the next events of stream {key.decode()!r} were truncated or deleted during this read: "
        "discard the events that it has returned and read the stream again, or use `load`",
    )
    return error


def overtaken_query(next_offset: int, start: int, end: int) -> OffsetOutOfRange:
    """The error for a read of a query, if retention has removed the events at ``next_offset``."""
    error = OffsetOutOfRange(next_offset, start, end)
    error.args = (
        f"retention has removed the events from position {next_offset} on, which may match the "
        f"query: read from position {start}, or without a start",
    )
    return error


def conditions(expected: Mapping[str, Expected]) -> ExpectedVersions:
    """The expected versions by key."""
    if type(expected) is not dict and not isinstance(expected, Mapping):
        raise wrong_type("expected", "a dict from stream to version", expected)
    return {stream_key(stream): checked_version(version) for stream, version in expected.items()}


def conflict_of(error: ConditionFailed) -> WrongExpectedVersion:
    """The error of an event store for that of its log."""
    return WrongExpectedVersion(
        [FailedVersion(key.decode(), expected, actual) for key, expected, actual in error.failed]
    )


def events_of(types: EventTypes, records: Iterable[VersionedRecord]) -> list[Event]:
    """The events that ``records`` store. They are decrypted already."""
    decode = types._data_of
    return [Event(record, decode) for record in records]


def stored_records(
    records: Sequence[RecordData], position: int, version: int, timestamp_ms: int
) -> list[VersionedRecord]:
    """New records of one stream as a read would return them. The first one has ``position`` and
    ``version``. With ``NO_POSITION``, all have that."""
    stored = []
    for delta, record in enumerate(records):
        offset: Any = position if position == NO_POSITION else position + delta
        # An event store has encoded the values of the headers already.
        headers: Any = MappingProxyType(record.headers or {})
        read = VersionedRecord(
            offset, record.value, record.key, headers, timestamp_ms, version + delta
        )
        stored.append(read if record.timestamp is None else with_event_time(read, record.timestamp))
    return stored


def is_event(record: VersionedRecord, types: EventTypes | None = None) -> bool:
    """Whether ``record`` is an event, other than the deletion of its stream."""
    headers = record.headers
    if TYPE not in headers:
        return is_untyped_event(record, types)
    return record.value is not None and RECORD_ID in headers


def is_untyped_event(record: VersionedRecord, types: EventTypes | None) -> bool:
    """Whether a record without a type has a JSON object, and a UUID as its only header. That is
    what a program appends with ``AppendKeyed`` if it does not know the headers above.

    Registered ``types`` cannot decode it, so it would stop their aggregates and projections."""
    if types is not None and types._by_name:
        return False
    headers = record.headers
    has_only_id = len(headers) == 1 and len(headers.get(RECORD_ID, b"")) == 16
    return has_only_id and (record.value or b"").startswith(b"{")


def is_event_within(
    wanted: ReadFilter | None, types: EventTypes
) -> Callable[[VersionedRecord], bool]:
    """As :func:`is_event`, and the event time has to match."""
    if wanted is None:
        return lambda record: is_event(record, types)
    times = wanted.times
    return lambda record: is_event(record, types) and record.event_time_ms in times
