"""Continues the only copy of a partition whose last batches are lost.

Nothing tells how far such a log has come. Consumers have committed its offsets, and a table has
made fencing tokens of them. So the log gets a gap that ends far beyond them, as in the recovery of
a partition.
Before that gap it gets what other files still know::

    |-- segments --| gap |-- journal --| gap |  gap  |-- new records --
                                             ^ a snapshot, with the checkpoints and the producers
"""

from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog.log.format.batch import MAX_GAP, Batch, gap_batch
from quorumlog.log.inspection.damage import Point, Span
from quorumlog.log.inspection.repair import gap_batches
from quorumlog.log.inspection.repair_actions import Gap
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.catch_up.generations import Generation
from quorumlog.server.control.takeovers import skip_lost_offsets
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.types import Index, Term

_STEPS: Final = 2
"""So the log skips at least a billion offsets, which is far more than one segment holds."""

Piece = Gap | Batch


def known_after(end: Point, journaled: Iterable[Batch], state: StateSnapshot | None) -> list[Piece]:
    """The batches of the journal after ``end``, and gaps up to each of them and up to ``state``."""
    steps: list[tuple[Point, Batch | None]] = []
    for batch in journaled:
        header = batch.header
        # A batch enters the journal only if the one before it has the same term.
        steps.append((Point(header.index, header.base_offset, header.term, 0), batch))
    if state is not None:
        index = Index(state.index + 1)
        steps.append((Point(index, state.next_offset, state.term, state.timestamp_ms), None))
    pieces: list[Piece] = []
    for start, following in sorted(steps, key=lambda step: step[0].index):
        time_ms = max(start.timestamp_ms, end.timestamp_ms)
        gap = Gap(end, Point(start.index, start.offset, start.term, time_ms))
        if gap.is_possible:
            pieces.append(gap)
            end = gap.after
        is_reached = (start.index, start.offset, start.term) == (end.index, end.offset, end.term)
        if following is not None and is_reached:
            pieces.append(following)
            header = following.header
            end = Point(header.next_index, header.next_offset, header.term, header.timestamp_ms)
    return pieces


def lost_offsets(end: Point, pieces: Sequence[Piece]) -> tuple[Span, ...]:
    """The offsets after ``end`` that ``pieces`` have no records for. The last span has no end."""
    lost, offset = [], end.offset
    for piece in pieces:
        if isinstance(piece, Gap):
            continue
        if piece.header.base_offset > offset:
            lost.append(Span(offset, piece.header.base_offset))
        offset = piece.header.next_offset
    return (*lost, Span(offset, None))


def append_pieces(log: Log, pieces: Sequence[Piece]) -> None:
    for piece in pieces:
        log.append(list(gap_batches(piece)) if isinstance(piece, Gap) else [piece])


def skip_lost_numbers(
    log: Log, topic: Topic, partition: PartitionInfo, lost_from: int | None, term: Term, now_ms: int
) -> None:
    """Append the last gaps, in ``term``. ``lost_from`` is the offset after the last record."""
    steps = _STEPS + Generation.containing(partition.config_index).number
    skip_lost_offsets(topic.config, steps, now_ms, log, term, lost_from)
    # The metadata ignores a change of the members whose index is not above that of the last one.
    while (count := min(partition.config_index - log.last_index, MAX_GAP)) > 0:
        time_ms = log.last_timestamp_ms
        log.append([gap_batch(log.next_index, count, log.end_offset, 0, term, time_ms)])
