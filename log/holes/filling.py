"""Puts the contents of a hole together from copies of its batches. Nothing here reads a disk."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import (
    CODEC_NONE,
    ENCRYPTED,
    MAX_GAP,
    SPARSE,
    Batch,
    BatchHeader,
    Kind,
    gap_batch,
    join_batches,
)
from quorumlog.log.holes.finding import Hole
from quorumlog.log.inspection.damage import Point
from quorumlog.log.segments.cipher import SegmentCipher, plain_header
from quorumlog.types import Index, Offset, Term


@dataclass(frozen=True, slots=True)
class Part:
    """Consecutive batches of a hole. The terms and times are bounds, as in ``Hole``."""

    before: Point
    after: Point

    @property
    def indexes(self) -> range:
        return range(self.before.index, self.after.index)

    @property
    def offsets(self) -> range:
        return range(self.before.offset, self.after.offset)


class Filling:
    """The copies for one hole, added in order. The caller knows that they are from a log with the
    same history. This class checks that they fit.

    Attributes:
        point: what the next batch has to continue.
        size_bytes: the size of the copies.
    """

    def __init__(self, hole: Hole, term: Term | None) -> None:
        """All batches of the hole have ``term``. None: it is unknown."""
        self.hole = hole
        self.term = term
        self.point = hole.before
        self.size_bytes = 0
        self._parts: list[Batch | Part] = []
        """The copies, and between them what is missing."""

    @property
    def is_at_end(self) -> bool:
        return self.point.index == self.hole.after.index

    @property
    def missing(self) -> list[Part]:
        return [each for each in self._parts if isinstance(each, Part)]

    @property
    def stored(self) -> Part:
        """The part of the hole that :meth:`stored_bytes` covers."""
        missing = self.missing
        return Part(self.hole.before, missing[0].before if missing else self.point)

    def is_identical(self, batch: Batch) -> bool:
        """Whether the intact header of the hole proves that ``batch`` is what was stored."""
        stored = self.hole.header
        if stored is None:
            return False
        if stored.flags & ENCRYPTED:
            return plain_header(stored) == replace(batch.header, body_crc=0)
        return stored == batch.header

    def fitted(self, batch: Batch) -> Batch:
        """``batch``, which covers the next index, as it would be added. A gap is cut to the hole.

        Raises:
            ProtocolError: it cannot be the next batch.
        """
        before, after, header = self.point, self.hole.after, batch.header
        if header.kind is Kind.GAP:
            batch = self._cut(header)
            header = batch.header
        is_last = header.next_index == after.index
        if not (
            (header.index, header.base_offset) == (before.index, before.offset)
            and before.term <= header.term <= after.term
            and self.term in (None, header.term)
            and before.timestamp_ms <= header.timestamp_ms <= after.timestamp_ms
            and (
                header.next_offset == after.offset
                if is_last
                else header.next_offset <= after.offset
            )
            and (self.is_identical(batch) or self._may_differ(header))
        ):
            raise ProtocolError(f"{header} does not fit between {before} and {after}")
        return batch

    def add(self, batch: Batch) -> None:
        """Add the batch that covers the next index. Raises as :meth:`fitted`."""
        batch = self.fitted(batch)
        header = batch.header
        self._parts.append(batch)
        self.size_bytes += batch.size_bytes
        self.point = Point(header.next_index, header.next_offset, header.term, header.timestamp_ms)

    def skip_to(self, header: BatchHeader | None) -> None:
        """No copy was found of the batches before ``header``, or of all the rest."""
        after = self.hole.after
        if header is not None and self.point.offset <= header.base_offset <= after.offset:
            term, timestamp_ms = (
                min(header.term, after.term),
                min(header.timestamp_ms, after.timestamp_ms),
            )
            after = Point(header.index, header.base_offset, term, timestamp_ms)
        self._parts.append(Part(self.point, after))
        self.point = replace(self.point, index=after.index, offset=after.offset)

    def give_up(self, missing: Part) -> None:
        """Put batches without records in the place of ``missing``."""
        at, stored = self._parts.index(missing), self.hole.header
        if stored is not None and stored.kind is Kind.RECORDS:
            self._parts[at] = without_records(stored)
        else:
            self._parts[at : at + 1] = _gaps(missing, self.term or missing.after.term)

    def stored_bytes(self, cipher: SegmentCipher | None) -> bytes:
        """The batches before the first missing one, as a segment with ``cipher`` stores them."""
        batches = []
        for part in self._parts:
            if isinstance(part, Part):
                break
            batches.append(part if cipher is None else cipher.encrypt(part))
        return join_batches(batches)

    def _cut(self, gap: BatchHeader) -> Batch:
        before, after = self.point, self.hole.after
        next_index = min(gap.next_index, after.index)
        next_offset = after.offset if next_index == after.index else gap.next_offset
        is_around = gap.index <= before.index and gap.base_offset <= before.offset
        if not (is_around and before.offset <= next_offset <= gap.next_offset):
            raise ProtocolError(f"{gap} does not cover the batches after {before}")
        return gap_batch(
            before.index,
            next_index - before.index,
            before.offset,
            next_offset - before.offset,
            # The gap of an accepted loss may have a term that its replica had to guess.
            self.term or gap.term,
            min(max(gap.timestamp_ms, before.timestamp_ms), after.timestamp_ms),
        )

    def _may_differ(self, header: BatchHeader) -> bool:
        """Whether compaction can explain that ``header`` is not the stored one."""
        stored = self.hole.header
        if stored is None or Kind.GAP in (stored.kind, header.kind):
            return True
        has_same_origin = (stored.timestamp_ms, stored.producer_id, stored.sequence) == (
            header.timestamp_ms,
            header.producer_id,
            header.sequence,
        )
        return has_same_origin and bool((stored.flags | header.flags) & SPARSE)


def without_records(stored: BatchHeader) -> Batch:
    """A RECORDS batch as compaction leaves it when it removes all records. Its header still tells
    the producer's sequence and transaction."""
    flags = stored.flags & ~ENCRYPTED | SPARSE
    header = replace(stored, body_crc=0, body_length=0, codec=CODEC_NONE, flags=flags)
    return Batch(header, header.encode(), b"")


def _gaps(missing: Part, term: Term) -> Iterator[Batch]:
    """As few gaps as their limit allows. Each needs an index."""
    index, offset, after = missing.before.index, missing.before.offset, missing.after
    while index < after.index:
        record_count = min(after.offset - offset, MAX_GAP)
        is_last = offset + record_count == after.offset
        index_count = min(after.index - index, MAX_GAP) if is_last else 1
        yield gap_batch(index, index_count, offset, record_count, term, after.timestamp_ms)
        index, offset = Index(index + index_count), Offset(offset + record_count)
