"""How the library's events and tracking records are stored in a log.

The record of an event is that of an event store (:mod:`quorumlog.eventstore.translation`). The key
is the id of the aggregate. Two entries of the metadata are only for this module:

==================  ================================================================================
originator-version  the version of the event in its aggregate, in decimal digits
originator-id-type  ``str`` if the id of the aggregate is a string that looks like a UUID
==================  ================================================================================

Events that an event store appended have neither. Their versions begin with 1.

All other records have no type, so event stores skip them.
"""

import re
from collections.abc import Collection
from typing import Final, NamedTuple
from uuid import UUID

from eventsourcing.persistence import Notification, StoredEvent, Tracking

from quorumlog.eventstore.event_ids import new_record_id
from quorumlog.eventstore.models import METADATA_PREFIX, TYPE
from quorumlog.eventstore.translation import is_event
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import RecordData, VersionedRecord

TRACKING_PREFIX: Final = b"$tracking/"
"""The keys of tracking records begin with this. The name of the application whose notifications are
processed follows."""
VIEW_PREFIX: Final = b"$view/"
"""The keys of the values of views begin with this. The name of the value follows."""

_VERSION: Final = f"{METADATA_PREFIX}originator-version"
_ID_TYPE: Final = f"{METADATA_PREFIX}originator-id-type"
_UUID: Final = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class NewRecord(NamedTuple):
    """A record to append, and the version in its headers."""

    key: bytes
    version: int
    data: RecordData


def key_of(originator_id: UUID | str) -> bytes:
    return str(originator_id).encode()


def event_record(event: StoredEvent, key: bytes, codec: bytes) -> NewRecord:
    """The record of ``event``. ``codec`` names how its state is encoded."""
    headers = {
        RECORD_ID: new_record_id(),
        TYPE: event.topic.encode(),
        "codec": codec,
        _VERSION: b"%d" % event.originator_version,
    }
    originator_id = event.originator_id
    if isinstance(originator_id, str) and _UUID.fullmatch(originator_id):
        headers[_ID_TYPE] = b"str"
    return NewRecord(key, event.originator_version, RecordData(event.state, key, headers))


def tracking_record(tracking: Tracking) -> NewRecord:
    """Its version is the id of the notification."""
    key, version = tracking_key_of(tracking.application_name), tracking.notification_id
    return NewRecord(key, version, RecordData(b"", key, {_VERSION: b"%d" % version}))


def tracking_key_of(application_name: str) -> bytes:
    return TRACKING_PREFIX + application_name.encode()


def version_of(record: VersionedRecord) -> int:
    """The version of the event in its aggregate."""
    version = record.headers.get(_VERSION)
    return record.version + 1 if version is None else int(version)


def stored_event(record: VersionedRecord, originator_id: UUID | str) -> StoredEvent:
    return StoredEvent(originator_id, version_of(record), _topic_of(record), record.value or b"")


def notification_id_of(offset: int) -> int:
    """The library numbers notifications from 1."""
    return offset + 1


def notification_of(record: VersionedRecord, topics: Collection[str] = ()) -> Notification | None:
    """The notification of the event in ``record``. None: it is no event, or has none of the
    ``topics``, if there are any."""
    if record.key is None or TYPE not in record.headers or not is_event(record):
        return None
    topic = _topic_of(record)
    if topics and topic not in topics:
        return None
    name = record.key.decode()
    is_uuid = _ID_TYPE not in record.headers and _UUID.fullmatch(name)
    return Notification(
        UUID(name) if is_uuid else name,
        version_of(record),
        topic,
        record.value or b"",
        notification_id_of(record.offset),
    )


def _topic_of(record: VersionedRecord) -> str:
    return record.headers.get(TYPE, b"").decode()
