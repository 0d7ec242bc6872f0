"""Encodes and decodes the parts of a backup that have batches or a state. It makes no request.

A part is the header of a segment, followed by batches as that segment would store them. So the code
that encrypts segments also encrypts backups. A snapshot of a state machine is cut into the bodies
of COMMAND batches, and so is encrypted in the same way.

The copies from object storage have another format
(:mod:`quorumlog.server.partition.bucket.objects`).

Taking a backup encodes the parts, and a restore decodes them.
"""

from collections.abc import Iterable, Iterator, Sequence

from quorumlog.backups.cluster.stored.manifest import Boundary
from quorumlog.errors import KeyMissing, ProtocolError, WrongKey
from quorumlog.log.format.batch import (
    MAX_BODY_BYTES,
    SPARSE,
    Batch,
    Draft,
    Kind,
    gap_batch,
    iterate_batches,
    join_batches,
)
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.log.state_snapshot import StateSnapshot, decode_snapshot
from quorumlog.server.partition.bucket.objects import decode_head
from quorumlog.types import Index, Offset, Term


def encode_object(start: Boundary, batches: Sequence[Batch], keys: KeyRing | None) -> bytes:
    """Return a part with ``batches``, which begin at ``start``, encrypted with the active key."""
    plain = SegmentHeader(
        Index(start.next_index), Offset(start.next_offset), Term(start.term), start.timestamp_ms, 0
    )
    cipher, header = SegmentCipher.create(keys, plain)
    stored = batches if cipher is None else [cipher.encrypt(batch) for batch in batches]
    return header.encode() + join_batches(stored)


def decode_object(data: bytes, name: str, keys: KeyRing | None) -> list[Batch]:
    """Return the decrypted batches of a part. ``name`` is for errors.

    Raises:
        KeyMissing, WrongKey, Corrupt, ProtocolError
    """
    cipher = SegmentCipher.open(keys, decode_segment_header(data, name), name)
    batches = iterate_batches(memoryview(data)[HEADER_BYTES:])
    if cipher is None:
        return list(batches)
    return [cipher.decrypt(batch, name, 0) for batch in batches]


def batches_of_state(state: bytes) -> list[Batch]:
    """Cut an encoded snapshot into batches. The index of each is its byte position in ``state``."""
    return [
        Draft.of(state[at : at + MAX_BODY_BYTES], kind=Kind.COMMAND).stamp(at, 0, 0, 0)
        for at in range(0, len(state), MAX_BODY_BYTES)
    ]


def state_in(batches: Iterable[Batch], name: str) -> StateSnapshot:
    """The inverse of :func:`batches_of_state`. Raises StorageError."""
    return decode_snapshot(b"".join(batch.body for batch in batches), name)


def has_active_key(head: bytes, keys: KeyRing | None) -> bool:
    """Whether an object of the bucket with this ``head`` is encrypted as ``keys`` would do it.

    The *active* key is the one with which ``keys`` encrypt new data. Only an object that has it can
    be copied unchanged.
    """
    name = "" if keys is None else keys.active
    key = keys.key(name) if keys is not None and name else None
    only_active = None if key is None else KeyRing(name, {name: key})
    try:
        cipher = decode_head(head, "", only_active).cipher
    except (KeyMissing, WrongKey):
        return False
    # A head without encryption is decoded with any key, but it matches only if there is none.
    return (cipher is None) == (key is None)


def new_key_check(keys: KeyRing | None) -> str:
    """Return ``Manifest.key_check``: a part without batches, whose header names and tests
    the key."""
    return encode_object(Boundary(), [], keys).hex()


def key_of(key_check: str) -> str:
    """The name of the key of a backup. Empty: it is not encrypted."""
    stamp = decode_segment_header(bytes.fromhex(key_check), "the manifest").key
    return "" if stamp is None else stamp.key_id


def can_decrypt(key_check: str, keys: KeyRing | None) -> bool:
    try:
        decode_object(bytes.fromhex(key_check), "the manifest", keys)
    except (KeyMissing, WrongKey):
        return False
    return True


def is_compacted(batch: Batch) -> bool:
    """Whether compaction has removed all records (a gap) or some records from this batch."""
    return batch.header.kind is Kind.GAP or bool(batch.header.flags & SPARSE)


def continuing(start: Boundary, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yield those of ``batches`` that follow ``start``, and check that they leave no hole.

    Each replica compacts by itself, and joins removed batches into other gaps. So a gap may begin
    before ``start``, and is then shortened.

    Raises:
        ProtocolError: at the first batch that does not continue the log.
    """
    index, offset = Index(start.next_index), Offset(start.next_offset)
    for original in batches:
        batch, header = original, original.header
        if header.next_index <= start.next_index:
            continue
        if header.index < index and header.kind is Kind.GAP and header.next_offset >= offset:
            indexes, records = header.next_index - index, header.next_offset - offset
            batch = gap_batch(index, indexes, offset, records, header.term, header.timestamp_ms)
        elif (header.index, header.base_offset) != (index, offset):
            raise ProtocolError(
                f"expected batch {index} at offset {offset}, got {header.index} at "
                f"{header.base_offset}"
            )
        index, offset = header.next_index, header.next_offset
        yield batch
