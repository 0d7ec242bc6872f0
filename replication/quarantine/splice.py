"""Continues the log of a recovering replica with the batches of its quarantined directories.

A resync deletes the beginning of a quarantined log as it copies it, so neither directory has the
whole log. If no leader is left to complete the resync, a recovery joins them. Batches that are in
no directory become gaps. Every call blocks.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import Batch
from quorumlog.log.inspection.damage import Point
from quorumlog.log.inspection.quarantine import Quarantine
from quorumlog.log.inspection.repair import gap_batches
from quorumlog.log.inspection.repair_actions import Gap
from quorumlog.log.inspection.survey import Run
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.state_snapshot import load_newest, save_snapshot
from quorumlog.replication.catch_up.generations import first_index_in
from quorumlog.replication.catch_up.resync import MARKER_NAME
from quorumlog.replication.quarantine.folders import Folder, Source, list_folder
from quorumlog.replication.quarantine.lineage import (
    ANY_INDEX,
    OF_THE_GROUP,
    Lineage,
    find_lineage,
    save_lineage,
)
from quorumlog.replication.quarantine.segments import (
    Contents,
    Place,
    find,
    has_lost_key,
    headers_from,
    plain_batches,
    point_after,
    read_contents,
)
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_FLUSH_BYTES: Final = 4 * 1024 * 1024


class _Piece(NamedTuple):
    """The batches of ``run`` from ``start`` on, and the gap that leads up to them."""

    contents: Contents
    run: Run
    start: Place
    gap: Gap | None


@dataclass(frozen=True, slots=True)
class Splice:
    """How a log continues.

    Attributes:
        end: where it ends afterwards.
        missing: the offsets that become gaps, apart from those that retention has deleted.
        whole_end: where the first of them begins, or ``end``.
    """

    pieces: Sequence[_Piece]
    end: Point
    missing: Sequence[range]
    whole_end: Point

    @property
    def directory(self) -> str:
        """The quarantined directory with the last batch."""
        return parent_of(self.pieces[-1].contents.path)


def end_of(log: Log) -> Point:
    return Point(log.next_index, log.end_offset, log.last_term, log.last_timestamp_ms)


def usable_segments(
    disk: Disk,
    directories: Iterable[str],
    group: RaftGroupId,
    node_id: NodeId,
    keys: "KeyRing | None",
) -> list[Contents]:
    """Read all segments of those quarantined ``directories`` that may continue the log."""
    found = []
    for path in directories:
        folder = Folder(path, Source.REPLICA, group)
        if find_lineage(disk, folder, node_id, keys) in OF_THE_GROUP:
            segments = list_folder(disk, folder).segments
            found += [read_contents(disk, f"{path}/{it}", segments[it]) for it in segments]
    return found


def plan_splice(disk: Disk, segments: Iterable[Contents], end: Point, term: int) -> Splice | None:
    """The continuation of a log that ends at ``end``, whose replica is in ``term``. None: the
    ``segments`` have nothing after it."""
    by_directory: dict[str, list[Contents]] = {}
    for contents in segments:
        if contents.runs and not has_lost_key(disk, contents):
            by_directory.setdefault(parent_of(contents.path), []).append(contents)
    runs, start_offset = [], 0
    for own in by_directory.values():
        if max(each.end.point.index for each in own) > first_index_in(term):
            runs += [(contents, run) for contents in own for run in contents.runs]
            start_offset = max([start_offset, *(it.mark.start_offset for it in own if it.mark)])
    pieces, missing, whole_end = [], [], end
    diverged: set[str] = set()
    # Of two runs that begin together, the one of the later leader counts.
    for contents, run in sorted(runs, key=lambda it: (it[1].begin.index, -it[1].after.term)):
        if run.after.index <= end.index or parent_of(contents.path) in diverged:
            continue
        piece = _piece_of(disk, contents, run, end)
        if piece is None:
            diverged.add(parent_of(contents.path))
            continue
        first_missing = max(end.offset, start_offset)
        if run.begin.index > end.index and first_missing < run.begin.offset:
            missing.append(range(first_missing, run.begin.offset))
        pieces.append(piece)
        end = run.after
        if not missing:
            whole_end = end
    return Splice(pieces, end, missing, whole_end) if pieces else None


def _piece_of(disk: Disk, contents: Contents, run: Run, end: Point) -> _Piece | None:
    """None: ``run`` belongs to another log than the one that ends at ``end``."""
    if run.begin.index < end.index:
        last = find(disk, contents, end.index - 1)
        if last is None or last.header.term != end.term:
            return None
        start = last.end
        if start.point.index == end.index:
            return _Piece(contents, run, start, None) if start.point == end else None
        # Compaction has made one gap of batches on both sides of the end.
        gap = Gap(end, start.point)
        return _Piece(contents, run, start, gap) if gap.is_possible else None
    start = Place(run.byte_position, run.begin)
    first = headers_from(disk, contents, start)[0].header
    if first.term < end.term or first.timestamp_ms < end.timestamp_ms:
        return None
    if run.begin.index == end.index:
        knows_term = contents.header is not None and run.byte_position == contents.begin[0]
        is_next = first.base_offset == end.offset and (not knows_term or run.begin.term == end.term)
        return _Piece(contents, run, start, None) if is_next else None
    time_ms = max(end.timestamp_ms, run.begin.timestamp_ms)
    gap = Gap(end, Point(first.index, first.base_offset, max(end.term, run.begin.term), time_ms))
    return _Piece(contents, run, start, gap) if gap.is_possible else None


def carry_out(disk: Disk, splice: Splice, log: Log, now_ms: int) -> None:
    """Append ``splice`` to ``log``, durably. After a crash, the next plan has the rest.

    A segment is deleted once the log has all its bytes, so this needs little space.

    Raises:
        Corrupt: a file has changed since the plan.
        DiskFull, KeyMissing, WrongKey, OSError.
    """
    if any(piece.gap is not None for piece in splice.pieces):
        _take_state(disk, splice, log)
    if splice.missing:
        # Without the folder of a repair, the next backup would take the gaps for compaction.
        why = f"continued with {splice.directory}, and with gaps"
        Quarantine(disk, log.directory, now_ms).copy(f"{log.directory}/{MARKER_NAME}", 0, None, why)
    for contents, run, start, gap in splice.pieces:
        if gap is not None:
            log.append(list(gap_batches(gap)))
        if start.byte_position < run.end:
            _append(log, _batches_of(disk, contents, run, start, log))
        log.sync()
        if end_of(log) != run.after:
            raise Corrupt(contents.path, start.byte_position, str(run.after), str(end_of(log)))
        if contents.is_intact and start.byte_position == contents.begin.byte_position:
            save_lineage(disk, parent_of(contents.path), Lineage.MEMBER)
            disk.remove(contents.path)


def _batches_of(
    disk: Disk, contents: Contents, run: Run, start: Place, log: Log
) -> Iterable[Batch]:
    for _, batch in plain_batches(disk, contents, start, log.keys):
        yield batch
        if point_after(batch.header).index >= run.after.index:
            return


def _append(log: Log, batches: Iterable[Batch]) -> None:
    for batch in batches:
        log.append([batch])
        if log.unflushed_bytes >= _FLUSH_BYTES:
            log.flush()


def _take_state(disk: Disk, splice: Splice, log: Log) -> None:
    """Only a snapshot has the effect of the commands that a gap replaces."""
    state = load_newest(disk, splice.directory, splice.end.index - 1).snapshot
    own = load_newest(disk, log.directory, ANY_INDEX).snapshot
    if state is not None and (own is None or own.index < state.index):
        save_snapshot(disk, log.directory, replace(state, origin=None), log.last_index)
