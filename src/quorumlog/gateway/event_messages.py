"""Translates between the ``Event`` of ``plain.proto`` and the record that stores it; pure."""

import json
from typing import Final
from uuid import UUID

from quorumlog.errors import InvalidArgument
from quorumlog.eventstore import models
from quorumlog.eventstore.limits import MAX_TYPE_BYTES, encoded_name
from quorumlog.eventstore.translation import add_options
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.types import RECORD_ID, RecordData, VersionedRecord, given_time_ms

_JSON: Final = "json"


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
    time_ms = event.event_time_ms if event.HasField("event_time_ms") else None
    return RecordData(event.data, key, headers, timestamp=time_ms)


def message_of(record: VersionedRecord) -> pb.Event:
    """A plain producer can write any headers, and those must not stop a subscription."""
    texts = {name: value.decode(errors="replace") for name, value in record.headers.items()}
    id, schema = record.headers[RECORD_ID], record.headers.get(models.SCHEMA, b"1")
    prefix = models.METADATA_PREFIX
    return pb.Event(
        id=str(UUID(bytes=id)) if len(id) == 16 else id.hex(),
        type=texts.get(models.TYPE),
        data=record.value,
        codec=texts.get(models.CODEC, _JSON),
        schema=int(schema) if schema.isdigit() and len(schema) < 10 else 0,
        metadata={
            name.removeprefix(prefix): text
            for name, text in texts.items()
            if name.startswith(prefix)
        },
        correlation_id=texts.get(models.CORRELATION_ID),
        causation_id=texts.get(models.CAUSATION_ID),
        event_time_ms=given_time_ms(record),
        subject=texts.get(models.SUBJECT),
        stream=(record.key or b"").decode(errors="replace"),
        version=max(record.version, 0),
        position=record.offset,
        timestamp_ms=record.timestamp_ms,
    )
