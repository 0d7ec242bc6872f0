"""The records of a table, in memory and in the log.

The keys of programs are UTF-8. The table's own keys begin with the byte 0xFF, which UTF-8 does not
have:

=====================  ==========================================================================
key                    value
=====================  ==========================================================================
0xFF ``l`` revision    a lease, by the revision that created it: ``stored.Lease``
0xFF ``x`` revision    the parts of a transaction for other partitions: ``stored.Parts``
0xFF ``d`` source      the revision of the last part from this ``DeliverRequest.source``
0xFF ``f`` key         empty. Its header has the fencing token of a key that was deleted
0xFF ``r``             the revision that a restore has skipped to. Gaps up to it follow the record
0xFF ``t``             empty. Its header has the time
0xFF ``w``             empty. It expires after the last delay of a queue
=====================  ==========================================================================

Numbers are decimal. Each record has the header ``quorumlog-table`` with a ``stored.Header``.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, TypeGuard

from google.protobuf.message import DecodeError

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import Batch
from quorumlog.log.format.batch_groups import decode_group, groups_of
from quorumlog.log.format.records import encode_record
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.types import MAX_BATCH_BYTES, RecordData

HEADER: Final = "quorumlog-table"

OWN: Final = b"\xff"
LEASE: Final = OWN + b"l"
PARTS: Final = OWN + b"x"
DELIVERED: Final = OWN + b"d"
FENCE: Final = OWN + b"f"
RESTORED: Final = OWN + b"r"
TIME: Final = OWN + b"t"
WAIT: Final = OWN + b"w"

_ROWS_PER_STEP: Final = 32


class Row(NamedTuple):
    """One record. ``value`` is None in a tombstone. ``stored.Header`` describes the last five."""

    value: bytes | None
    offset: int
    revision: int
    created_revision: int
    previous: int
    lease: int
    expires_at_ms: int
    fencing_token: int


class StoredRow(NamedTuple):
    """A row, with what only the log has of it."""

    key: bytes
    row: Row
    time_ms: int
    request_id: bytes
    expired: bool
    timestamp_ms: int = 0
    stamp: bytes = b""


def numbered(kind: bytes, number: int) -> bytes:
    """The key of a lease, of parts, or of a delivery."""
    return b"%s%d" % (kind, number)


def number_in(digits: bytes, max_digits: int = 19) -> int:
    """Raises ProtocolError."""
    if not (digits.isdigit() and len(digits) <= max_digits) or digits.startswith(b"0"):
        raise ProtocolError(f"a record of a table has {digits[:40]!r} in place of a number")
    return int(digits)


def encode_row(
    key: bytes, row: Row, time_ms: int, request_id: bytes, expired: bool, stamp: bytes = b""
) -> bytes:
    """Encode the record as a field of a batch's body."""
    header = stored.Header(time_ms=time_ms, previous=row.previous)
    # Most of these fields are 0, and setting one takes longer than the test.
    if row.offset >= row.revision:
        header.number = row.offset + 1 - row.revision
    if row.created_revision != row.revision:
        header.created_revision = row.created_revision
    if row.lease or row.expires_at_ms or row.fencing_token:
        header.lease, header.expires_at_ms = row.lease, row.expires_at_ms
        header.fencing_token = row.fencing_token
    if request_id:
        header.request_id = request_id
    if expired:
        header.expired = True
    if stamp:
        header.stamp = stamp
    record = RecordData(row.value, key, {HEADER: header.SerializeToString()})
    return encode_record(record, MAX_BATCH_BYTES)


def committed_batches(
    log: ReadableLog, offset: int, max_bytes: int, end: int
) -> tuple[list[Batch], int]:
    """Implement ``TableLog.read`` for a log whose first uncommitted offset is ``end``. Blocks."""
    index = log.index_of_offset(offset)
    try:
        batches = log.slice(index, max_bytes)
    except Corrupt:
        # The slice may reach uncommitted batches, which a new leader can replace during the read.
        batches = log.slice(index, 1)
    committed = [batch for batch in batches if batch.header.base_offset < end]
    return committed, min(committed[-1].header.next_offset, end)


def _is_key(key: bytes | None) -> TypeGuard[bytes]:
    if not key:
        return False
    return key.isascii() or key.startswith(OWN) or key.decode(errors="ignore").encode() == key


def decode_rows(batch: Batch, start: int) -> Iterator[StoredRow]:
    """The rows of ``batch`` from the offset ``start`` on. Raises ProtocolError and InvalidBatch."""
    return _rows_in([batch], start)


def _rows_in(batches: Sequence[Batch], start: int) -> Iterator[StoredRow]:
    records = (record for group in groups_of(batches) for record in decode_group(group, start))
    for offset, value, key, headers, timestamp_ms in records:
        try:
            header = stored.Header.FromString(headers[HEADER])
        except (KeyError, DecodeError):
            header = None
        if header is None or not _is_key(key) or max(header.number, header.previous) > offset:
            raise ProtocolError(f"the record at offset {offset} is not one of a table")
        revision = offset + 1 - header.number
        row = Row(
            value,
            offset,
            revision,
            header.created_revision or revision,
            header.previous,
            header.lease,
            header.expires_at_ms,
            header.fencing_token,
        )
        yield StoredRow(
            key, row, header.time_ms, header.request_id, header.expired, timestamp_ms, header.stamp
        )


async def decode_in_steps(batches: Sequence[Batch], start: int, work: Work) -> list[StoredRow]:
    """As :func:`decode_rows`, for an event loop. A batch can have thousands of rows."""
    rows: list[StoredRow] = []
    for row in _rows_in(batches, start):
        if len(rows) % _ROWS_PER_STEP == 0:
            await defer_if_long(work)
        rows.append(row)
    return rows
