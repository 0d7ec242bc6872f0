"""The pending disk work of a log. A flush performs it in order."""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass

from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.log.segments.segment import Segment
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index, Offset


@dataclass(slots=True)
class Limits:
    """Everything through ``commit_floor`` is committed, and everything before ``start_offset`` is
    deleted, according to the owner of the log."""

    commit_floor: Index
    start_offset: Offset


@dataclass(slots=True)
class AppendWork:
    """Write ``batches``, at least one, at ``byte_position`` of ``segment``. ``is_deferred``: some
    of them were given to a journal."""

    segment: Segment
    byte_position: int
    batches: list[Batch]
    is_deferred: bool = False

    @property
    def next_index(self) -> int:
        """The index after the last one on disk, when this is done."""
        return self.batches[-1].header.next_index

    def cut(self, from_index: int) -> None:
        """Remove the batches from ``from_index`` on."""
        del self.batches[bisect_left(self.batches, from_index, key=_index_of) :]


@dataclass(frozen=True, slots=True)
class RollWork:
    """Seal ``sealed``, which ends at ``end`` and has ``index``. Create the file of ``segment``."""

    sealed: Segment
    end: int
    index: SparseIndex
    segment: Segment

    @property
    def next_index(self) -> int:
        return self.segment.first_index


@dataclass(frozen=True, slots=True)
class TruncateWork:
    """Remove the segments ``removed``, and cut ``segment`` at ``byte_position``, after batch
    ``before``.

    ``removed`` follow ``segment`` in the log, in order. Some of them may not be on disk.
    """

    segment: Segment
    byte_position: int
    before: BatchHeader
    removed: tuple[Segment, ...]

    @property
    def next_index(self) -> Index:
        return self.before.next_index


@dataclass(frozen=True, slots=True)
class RemakeWork:
    """Replace the last segment, which has no batches, by ``segment``, which has another header."""

    segment: Segment

    @property
    def next_index(self) -> int:
        return self.segment.first_index


Work = AppendWork | RollWork | TruncateWork | RemakeWork


def last_kept_by(works: Iterable[Work]) -> BatchHeader | None:
    """The last batch that all truncations in ``works`` keep, or None if there is no truncation.

    Until they are done, the files have other batches after this one than the log in memory. So the
    commit floor and the start offset of the log apply to the files only up to this batch.
    """
    kept = None
    for work in works:
        if isinstance(work, TruncateWork) and (kept is None or work.next_index < kept.next_index):
            kept = work.before
    return kept


def _index_of(batch: Batch) -> int:
    return batch.header.index
