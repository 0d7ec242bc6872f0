"""Kafka's record batch with magic 2.

A batch is a header and the records, which may be compressed. A record is its length, a byte of
attributes, the deltas of its time and offset, its key, its value and its headers. Numbers in a
record are zigzag varints, and the length -1 means null. The *body* of a batch is the part that its
checksum covers: all but ``PREFIX``.

The *magic* is the version of the format, which is 2 since Kafka 0.11. ``runtime/varints.py`` has
the varints.
"""

import struct
from typing import Final, NamedTuple

from quorumlog._base.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.errors import InvalidBatch
from quorumlog.types import Buffer

PREFIX: Final = struct.Struct(">qiibI")
"""Base offset, length, leader epoch, magic, and the CRC-32C of all that follows."""

FIELDS: Final = struct.Struct(">hiqqqhii")
"""Attributes, last offset delta, base time, largest time, producer id, producer epoch, base
sequence, and the number of records. A stored body begins with them (:class:`BodyFields`)."""

HEADER_SIZE: Final = PREFIX.size + FIELDS.size
LENGTH_END: Final = 12
"""The length of a batch counts the bytes from this byte position on."""
PREFIX_REST_BYTES: Final = PREFIX.size - LENGTH_END
"""So it counts these bytes, and the body."""
MIN_COMPRESSED_BYTES: Final = FIELDS.size + 4
"""No body with compressed records is shorter."""

MAGIC: Final = 2
MAGIC_AT: Final = 16
"""The byte position of the magic in a batch."""
NO_TIME: Final = -1
ALL_TIMES: Final = range(MIN_TIME_MS, MAX_TIME_MS + 1)
"""The event times that a record can have."""
NO_PRODUCER: Final = (-1, -1, -1)
"""The producer id, producer epoch and base sequence of a batch that has none."""

LOG_APPEND_TIME: Final = 0x08
TRANSACTIONAL: Final = 0x10
CONTROL: Final = 0x20
"""The bits of a batch's attributes. A control batch has a marker, and no records for programs."""

NULL: Final = 1
"""The length -1 as a zigzag number. All other odd numbers are invalid lengths."""


class BodyFields(NamedTuple):
    """The values of ``FIELDS``. The producer's id, epoch and sequence are -1 if it has none."""

    attributes: int
    last_delta: int
    base_time_ms: int
    largest_time_ms: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int


def fields_of(body: Buffer) -> BodyFields:
    """Decode the beginning of a body. Raises InvalidBatch if it is too short."""
    if len(body) < FIELDS.size:
        raise InvalidBatch(f"a Kafka batch body has at least {FIELDS.size} bytes, not {len(body)}")
    return tuple.__new__(BodyFields, FIELDS.unpack_from(body))
