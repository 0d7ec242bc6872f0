"""Translates between the ``Event`` of ``plain.proto`` and the record that stores it; pure."""

import json
from typing import Final
from uuid import UUID

from quorumlog._base.scalars import known_ms
from quorumlog.errors import InvalidArgument
from quorumlog.eventstore import models
from quorumlog.eventstore.limits import MAX_TAGS, MAX_TYPE_BYTES, encoded_name
from quorumlog.eventstore.translation import add_options, add_tags
from quorumlog.log.format.indexed import tags_of
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.types import RECORD_ID, RecordData, VersionedRecord, given_time_ms

_JSON: Final = "json"
_TEXT_FIELDS: Final = {
    models.TYPE: "type",
    models.CODEC: "codec",
    models.CORRELATION_ID: "correlation_id",
    models.CAUSATION_ID: "causation_id",
    models.SUBJECT: "subject",
}
"""The fields of an event that have the text of a header, by its name."""


def record_of(key: bytes, event: pb.Event) -> RecordData:
    """Raises InvalidArgument for an event that a Python reader could not decode."""
    try:
        id = UUID(event.id)
    except ValueError:
        raise InvalidArgument(f"the id of an event must be a UUID, not {event.id!r:.80}") from None
    if event.subject:
        raise InvalidArgument("a node cannot encrypt an event for a subject: append it in Python")
    if event.type == models.STREAM_DELETED:
        raise InvalidArgument(f"the type {event.type} is reserved: choose another name")
    if len(event.tags) > MAX_TAGS:
        raise InvalidArgument(f"an event may have at most {MAX_TAGS} tags, not {len(event.tags)}")
    codec = event.codec or _JSON
    if codec == _JSON:
        try:
            json.loads(event.data.decode())
        except (ValueError, RecursionError):
            raise InvalidArgument(
                f"the data of event {id} is not JSON: correct it, or set `codec`"
            ) from None
    headers = {
        RECORD_ID: id.bytes,
        models.TYPE: encoded_name("the type of an event", event.type, MAX_TYPE_BYTES),
        models.CODEC: encoded_name("the codec of an event", codec, MAX_TYPE_BYTES),
    }
    options = models.NewEvent(
        id=id,
        metadata=dict(sorted(event.metadata.items())),  # a retry must have the same bytes
        correlation_id=event.correlation_id or None,
        causation_id=event.causation_id or None,
    )
    add_options(headers, options)
    if event.schema > 1:
        headers[models.SCHEMA] = b"%d" % event.schema
    if event.tags:
        add_tags(headers, event.tags[:])
    time_ms = known_ms(event.event_time_ms) if event.HasField("event_time_ms") else None
    return RecordData(event.data, key, headers, timestamp=time_ms)


def message_of(record: VersionedRecord) -> pb.Event:
    """A plain producer can write any headers, and those must not stop a subscription."""
    # Only the fields that it has, and in place, because keyword arguments are slower.
    event = pb.Event()
    event.codec, event.schema = _JSON, 1
    for name, value in record.headers.items():
        if name == RECORD_ID:
            event.id = _id_text(value)
        elif name in _TEXT_FIELDS:
            setattr(event, _TEXT_FIELDS[name], value.decode(errors="replace"))
        elif name == models.SCHEMA:
            event.schema = int(value) if value.isdigit() and len(value) < 10 else 0
        elif name.startswith(models.METADATA_PREFIX):
            text = value.decode(errors="replace")
            event.metadata[name.removeprefix(models.METADATA_PREFIX)] = text
    if tags := tags_of(record.key, record.headers):
        event.tags.extend([tag.decode(errors="replace") for tag in tags])
    if record.value is not None:
        event.data = record.value
    time_ms = given_time_ms(record)
    if time_ms is not None:
        event.event_time_ms = time_ms
    event.stream = (record.key or b"").decode(errors="replace")
    event.version = max(record.version, 0)
    event.position = record.offset
    event.timestamp_ms = record.timestamp_ms
    return event


def _id_text(record_id: bytes) -> str:
    """As ``str(UUID(...))`` for 16 bytes, but faster."""
    text = record_id.hex()
    if len(record_id) != 16:
        return text
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
