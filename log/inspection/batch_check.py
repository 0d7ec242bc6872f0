"""Checks batches whose checksums are correct."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError

from quorumlog.errors import ConfigError, Corrupt, InvalidBatch, ProtocolError, StorageError
from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.log.format.batch import (
    CODEC_NONE,
    ENCRYPTED,
    TRANSACTIONAL,
    Batch,
    Fields,
    Kind,
    check_body,
    header_of,
)
from quorumlog.log.format.records import parse_records
from quorumlog.log.format.transaction_end import TransactionEnd, is_transaction_end
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import Entry, SparseIndex
from quorumlog.types import Buffer


@dataclass(slots=True)
class Counts:
    """What the valid batches contain. ``unchecked`` counts batches whose records could not be
    checked."""

    batches: int = 0
    records: int = 0
    gaps: int = 0
    encrypted: int = 0
    unchecked: int = 0
    reasons: set[str] = field(default_factory=set)
    """Why they could not be checked. At most a few sentences."""
    locked: int = 0
    """Number of segments that the given keys do not decrypt."""
    lock_reason: str = ""
    """The reason for the first of them."""

    def add(self, other: "Counts") -> None:
        self.batches += other.batches
        self.records += other.records
        self.gaps += other.gaps
        self.encrypted += other.encrypted
        self.unchecked += other.unchecked
        self.reasons |= other.reasons
        self.locked += other.locked
        self.lock_reason = self.lock_reason or other.lock_reason


class BatchCheck:
    """Checks the batches of one segment, in order. Pass :meth:`visit` to a survey.

    Attributes:
        wrong_entry: an entry of the sparse index that does not match its batch, or None.
        passed_entry: an entry for a byte position where no visited batch begins, or None.
    """

    def __init__(
        self,
        path: str,
        header: SegmentHeader | None,
        ring: KeyRing | None,
        index: SparseIndex | None,
        *,
        with_records: bool,
    ) -> None:
        """
        Args:
            header: the header of the segment. None: it is lost.
            index: the sparse index to compare with.
            with_records: also decode the bodies.
        """
        self.counts = Counts()
        self.wrong_entry: Entry | None = None
        self.passed_entry: Entry | None = None
        self._path = path
        self._is_encrypted = None if header is None else header.key is not None
        self._with_records = with_records
        self._entries: Iterator[Entry] = iter(()) if index is None else index.entries()
        self._entry = next(self._entries, None)
        self._open = self._opener(header, ring)

    def visit(self, byte_position: int, fields: Fields, head: Buffer, body: Buffer) -> str | None:
        """What is wrong with the batch, or None, see :data:`.survey.Visit`."""
        kind, flags = fields[11], fields[13]
        entry = self._entry
        if entry is not None and byte_position >= entry.byte_position:
            self._compare(byte_position, fields)
        is_gap = kind == Kind.GAP
        if not is_gap and self._is_encrypted not in (None, bool(flags & ENCRYPTED)):
            return f"a batch that is {'not ' if self._is_encrypted else ''}encrypted"
        counts = self.counts
        if self._with_records and not is_gap:
            wrong = self._check_records(byte_position, fields, head, body)
            if wrong is not None:
                return wrong
        counts.batches += 1
        counts.gaps += is_gap
        counts.encrypted += bool(flags & ENCRYPTED)
        if kind == Kind.RECORDS:
            counts.records += fields[3]
        return None

    def _check_records(
        self, byte_position: int, fields: Fields, head: Buffer, body: Buffer
    ) -> str | None:
        kind, codec, flags = fields[11:14]
        if kind == Kind.RECORDS and codec == CODEC_NONE and not flags:
            return _wrong_count(fields[3], body)
        batch = Batch(header_of(fields), head, body)
        try:
            if flags & ENCRYPTED:
                if self._open is None:
                    self.counts.unchecked += 1
                    return None
                batch = self._open(batch, byte_position)
                check_body(batch.header, batch.body)
            if kind == Kind.RECORDS:
                parse_records(batch.header, batch.body)
            _check_transaction(batch)
        except (InvalidBatch, ProtocolError, Corrupt) as error:
            return error.got if isinstance(error, Corrupt) else str(error)
        except ConfigError as error:
            # The library for its codec is not installed.
            self.counts.unchecked += 1
            self.counts.reasons.add(str(error))
        return None

    def _opener(
        self, header: SegmentHeader | None, ring: KeyRing | None
    ) -> "Callable[[Batch, int], Batch] | None":
        if header is None or header.key is None:
            return None
        if ring is None:
            self.counts.reasons.add("their segment is encrypted and no keys were given")
            return None
        try:
            cipher = SegmentCipher.open(ring, header, self._path)
        except (StorageError, ConfigError) as error:
            self.counts.reasons.add("the keys that were given do not open their segment")
            self.counts.locked, self.counts.lock_reason = 1, str(error)
            return None
        if cipher is None:
            return None
        opened = cipher
        return lambda batch, byte_position: opened.decrypt(batch, self._path, byte_position)

    def _compare(self, byte_position: int, fields: Fields) -> None:
        index, term, base_offset, timestamp_ms = fields[4:8]
        truth = Entry(index, byte_position, base_offset, timestamp_ms, term)
        while self._entry is not None and self._entry.byte_position <= byte_position:
            if self._entry.byte_position < byte_position:
                self.passed_entry = self.passed_entry or self._entry
            elif self._entry != truth:
                self.wrong_entry = self.wrong_entry or self._entry
            self._entry = next(self._entries, None)


def _check_transaction(batch: Batch) -> None:
    """Raise ProtocolError for a batch or an end of a transaction that no leader writes."""
    header = batch.header
    if header.flags & TRANSACTIONAL and not header.producer_id:
        raise ProtocolError("a transactional batch without a producer")
    if header.kind is Kind.COMMAND and is_transaction_end(batch.body):
        first_offset = TransactionEnd.decode(batch.body).first_offset
        if first_offset is not None and first_offset >= header.base_offset:
            raise ProtocolError(
                f"the end of a transaction that begins after it, at offset {first_offset}"
            )


def _wrong_count(record_count: int, body: Buffer) -> str | None:
    try:
        parsed = RecordBatch.FromString(bytes(body))
    except DecodeError as error:
        return f"a body that is not a RecordBatch ({error})"
    if parsed.offset_deltas:
        return "a body that lists offsets in a batch that is not SPARSE"
    found = len(parsed.records)
    return None if found == record_count else f"{found} records, not {record_count}"
