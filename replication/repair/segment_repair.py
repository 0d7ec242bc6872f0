"""One attempt to repair one segment of a running replica.

1. Check the header of the segment, and find the holes at the reported places.
2. Gather copies for each hole (:mod:`.gathering`).
3. Write them over the hole if they fit. That is the rule, because a batch has the same size on all
   replicas. Otherwise the segment needs a new file, which the caller makes while the replica is
   closed: after a different compaction, an accepted loss, or an error of the disk.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, TypeVar

from quorumlog._base.runtime.scheduler import Work
from quorumlog.errors import Corrupt, IndexOutOfRange
from quorumlog.log.format.batch import HEADER_SIZE, Kind
from quorumlog.log.holes.filling import Filling, Part
from quorumlog.log.holes.finding import Hole, find_holes
from quorumlog.log.holes.patcher import Changing, WrittenSegment
from quorumlog.log.holes.restoring import former_header, former_pages
from quorumlog.log.log import Log
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import is_damage
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.segments.segment import Segment
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader
from quorumlog.replication.repair.damage import CHECKSUM, NO_COPY, Damage, Outlook, Repair, covers
from quorumlog.replication.repair.gathering import (
    MAX_GATHERED_BYTES,
    Anchor,
    Gathered,
    Gatherer,
)
from quorumlog.replication.repair.surroundings import Surroundings
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import RecordsInLog
from quorumlog.types import NodeId, Term

T = TypeVar("T")

_WHOLE_FILE: Final = range(1 << 62)


@dataclass(slots=True)
class Rewrite:
    """The holes that need a new file, each with its new bytes.

    Attributes:
        changes_records: the batches are not those that were stored.
    """

    written: WrittenSegment
    replacements: list[tuple[Hole, bytes]] = field(default_factory=list)
    repairs: list[Repair] = field(default_factory=list)
    changes_records: bool = False

    @property
    def size_bytes(self) -> int:
        return sum(len(data) for _, data in self.replacements)


@dataclass(slots=True)
class Outcome:
    """What an attempt has done, and what is left.

    Attributes:
        found: the indexes of all holes.
        is_unfinished: there is more to do at once.
        needs_reopening: the log was opened around a hole that is filled now.
        beyond_repair: the segment is missing, foreign or without a header. Or a later leader has
            replaced batches in or after a hole whose terms are unknown. Or the replica has to apply
            batches that the others have deleted, so it needs their state.
        is_restorable: the other files tell what it was, so it can be restored with holes.
    """

    found: list[range] = field(default_factory=list)
    damage: list[Damage] = field(default_factory=list)
    rewrite: Rewrite | None = None
    is_unfinished: bool = False
    needs_reopening: bool = False
    beyond_repair: Corrupt | None = None
    is_restorable: bool = False

    def delay(self, obstacle: str, silent: Sequence[NodeId], *, is_unfinished: bool) -> None:
        """All damage waits because of ``obstacle``."""
        self.is_unfinished = is_unfinished
        self.damage = [
            replace(each, outlook=Outlook.DELAYED, silent=tuple(silent), obstacle=obstacle)
            for each in self.damage
        ]


class SegmentRepair:
    """Called in the event loop.

    Attributes:
        repairs: what it has written, even if it has failed afterwards.
    """

    def __init__(
        self,
        around: Surroundings,
        replica: Replica,
        path: str,
        *,
        accepted: Sequence[range],
        patience: float,
        rewrite_obstacle: str,
    ) -> None:
        """
        Args:
            accepted: the indexes that are given up if nobody has a copy.
            patience: how many times as long as usual it waits for a peer.
            rewrite_obstacle: why no new file may be made now, or empty.
        """
        self._around = around
        self._replica = replica
        self._patcher = replica.log.patcher()
        self._path = path
        self._accepted = accepted
        self._patience = patience
        self._rewrite_obstacle = rewrite_obstacle
        self._outcome = Outcome()
        self.repairs: list[Repair] = []

    async def run(self, places: set[int] | None) -> Outcome:
        """Examine the segment at these byte positions, or everywhere.

        Raises:
            Changing, Closed, LogFenced: try again, with the replica of that time.
            StorageError, OSError: the segment cannot be read, although it may be intact.
        """
        outcome, segment = self._outcome, self._patcher.segment_named(self._path)
        if segment is None:
            return outcome
        try:
            await self._check_header(segment)
            written = await self._read(partial(self._patcher.describe, segment))
        except Corrupt as error:
            indexes, offsets = await self._read(partial(self._patcher.extent_of, segment))
            outcome.found.append(indexes)
            outcome.damage.append(Damage(self._path, _WHOLE_FILE, indexes, offsets, Outlook.LOST))
            find = partial(
                former_pages,
                self._around.disk,
                parent_of(self._path),
                segment.first_index,
                may_be_compacted=self._around.host.may_be_compacted(self._replica.group),
            )
            outcome.beyond_repair, outcome.is_restorable = error, bool(await self._read(find))
            return outcome
        holes = await self._read(partial(find_holes, self._patcher, written, places))
        outcome.found += [hole.indexes for hole in holes]
        gatherer = Gatherer(self._replica, self._around, written.cleaned_to, self._patience)
        for hole in holes:
            if outcome.rewrite is not None and outcome.rewrite.size_bytes >= MAX_GATHERED_BYTES:
                break
            await self._fill(written, hole, gatherer)
        return outcome

    async def _check_header(self, segment: Segment) -> None:
        """Write a damaged header or mark again. Raises Corrupt if the header cannot be known."""
        log, disk = self._replica.log, self._around.disk
        await self._write(log.check_open_segment)  # it puts a deleted one back
        try:
            header = await self._read(partial(self._patcher.stored_header, segment))
        except FileNotFoundError as error:
            raise Corrupt(self._path, 0, "a segment", "no such file") from error
        except (Corrupt, OSError) as error:
            if not is_damage(error):
                raise
            find = partial(former_header, disk, self._path, segment.first_index)
            former = segment.header if segment.is_loaded else await self._read(find)
            if former is None:
                raise Corrupt(self._path, 0, "the header of a segment", "corrupt data") from error
            header = former
            await self._write(partial(self._patcher.overwrite_header, segment, header))
            self._note_first_pages(header)
        if segment.is_loaded and header != segment.header:
            raise Corrupt(self._path, 0, "the segment", "another one")
        if await self._write(partial(self._patcher.restore_mark, segment)):
            self._note_first_pages(header)

    def _note_first_pages(self, header: SegmentHeader) -> None:
        """A part of a segment without batches was damaged, and is written again."""
        self._outcome.found.append(range(header.first_index, header.first_index))
        nothing = range(header.base_offset, header.base_offset)
        self.repairs.append(self._repair(nothing, 0, HEADER_BYTES, ()))

    async def _fill(self, written: WrittenSegment, hole: Hole, gatherer: Gatherer) -> None:
        corrected = hole.header if hole.has_intact_body else None
        if corrected is not None and await self._overwrite(written, hole, corrected.encode()):
            self.repairs.append(self._repair(hole.offsets, 1, HEADER_SIZE, (CHECKSUM,)))
            return
        term, anchor = await self._read(partial(_identity_of, self._replica.log, hole))
        filling = Filling(hole, term)
        gathered = await gatherer.fill(filling, anchor)
        for missing in filling.missing:
            if self._may_give_up(hole, missing, gathered):
                filling.give_up(missing)
                gathered.add_source(NO_COPY)
        filled_bytes = await self._store(written, filling, gathered)
        rest = replace(hole, byte_position=hole.byte_position + filled_bytes)
        if filling.missing and hole.next_header is not None:
            await self._write(partial(self._patcher.bridge, written, hole.next_header, hole.end))
        for missing in filling.missing:
            outlook = Outlook.SILENT if gatherer.silent else Outlook.LOST
            self._note(rest, missing, outlook, gathered.obstacle, tuple(gatherer.silent))
            if not filled_bytes and (got := self._why_beyond_repair(filling, missing, gathered)):
                error = Corrupt(self._path, hole.byte_position, "batches", got)
                self._outcome.beyond_repair = error

    def _why_beyond_repair(self, filling: Filling, missing: Part, gathered: Gathered) -> str:
        """Why the replica cannot go on with its log, or empty."""
        replica, header, last_index = self._replica, filling.hole.header, missing.after.index - 1
        # Raft cannot find where the logs part without the terms.
        is_replaced = gathered.is_superseded and filling.term is None
        if is_replaced and last_index > replica.core.commit_index:
            return "destroyed headers among batches that a later leader has replaced"
        has_only_records = header is not None and header.kind is Kind.RECORDS
        has_stand_in = has_only_records and isinstance(replica.state_machine, RecordsInLog)
        next_to_apply = max(missing.before.index, replica.applied_index + 1)
        is_deleted = next_to_apply <= min(last_index, gathered.deleted_through)
        # A replica that may still get the batches from the bucket waits for that.
        if is_deleted and not has_stand_in and not gathered.obstacle:
            return "corrupt batches that it has not applied, and that the others have deleted"
        return ""

    def _may_give_up(self, hole: Hole, missing: Part, gathered: Gathered) -> bool:
        machine = self._replica.state_machine
        if not isinstance(machine, RecordsInLog):
            return False
        # The command that has deleted records repeats the commands before them, but none after.
        has_only_records = hole.header is not None and hole.header.kind is Kind.RECORDS
        is_deleted = missing.after.offset < machine.first_offset + has_only_records
        # With an obstacle, a copy may exist.
        return is_deleted or (covers(self._accepted, missing.indexes) and not gathered.obstacle)

    async def _store(self, written: WrittenSegment, filling: Filling, gathered: Gathered) -> int:
        """Write the first batches of the hole that ``filling`` has, or leave them to a rewrite.
        Returns the number of bytes that it has written."""
        hole, outcome = filling.hole, self._outcome
        cipher = SegmentCipher.open(self._replica.log.keys, written.segment.header, self._path)
        data = await self._read(partial(filling.stored_bytes, cipher))
        stored = filling.stored
        is_whole = stored.after.index == hole.after.index
        if not (data or is_whole):
            return 0
        batches = stored.after.index - hole.before.index
        repair = self._repair(stored.offsets, batches, len(data), tuple(gathered.sources))
        outcome.is_unfinished |= not (is_whole or filling.missing)
        fits = len(data) == hole.size_bytes if is_whole else len(data) < hole.size_bytes
        if fits and not hole.is_unreadable and await self._overwrite(written, hole, data):
            self.repairs.append(repair)
            is_hidden = hole.header is None or hole.header.kind is Kind.CONFIG
            was_opened_around = written.has_partial_index or self._replica.may_hide_members
            outcome.needs_reopening |= is_hidden and was_opened_around
            return len(data)
        if obstacle := self._rewrite_obstacle or await self._lack_of_space(written):
            outcome.is_unfinished = False
            self._note(hole, stored, Outlook.DELAYED, obstacle, ())
            return 0
        if not is_whole:
            rest_of_hole = hole.size_bytes - len(data) if fits else len(data)
            data += bytes(rest_of_hole)
        rewrite = outcome.rewrite = outcome.rewrite or Rewrite(written)
        rewrite.replacements.append((hole, data))
        rewrite.repairs.append(repair)
        rewrite.changes_records |= not fits
        return 0

    async def _overwrite(self, written: WrittenSegment, hole: Hole, data: bytes) -> bool:
        """False: the disk refuses, but a new file may get other sectors."""
        try:
            await self._write(partial(self._patcher.overwrite, written, hole.byte_position, data))
        except OSError:
            return False
        return True

    async def _lack_of_space(self, written: WrittenSegment) -> str:
        needed_bytes = written.stretches[-1].behind.byte_position + MAX_GATHERED_BYTES
        space = await self._read(partial(self._around.disk.space, self._replica.log.directory))
        if space is None or space.free_bytes >= needed_bytes:
            return ""
        return f"a new file for the segment needs {needed_bytes:,} bytes of free disk space"

    def _note(
        self, hole: Hole, part: Part, outlook: Outlook, obstacle: str, silent: tuple[NodeId, ...]
    ) -> None:
        self._outcome.damage.append(
            Damage(
                self._path,
                range(hole.byte_position, max(hole.end, hole.byte_position + 1)),
                part.indexes,
                part.offsets,
                Outlook.DELAYED if obstacle else outlook,
                hole.header,
                hole.is_unreadable,
                silent,
                obstacle,
            )
        )

    def _repair(
        self, offsets: range, batches: int, size_bytes: int, sources: tuple[str, ...]
    ) -> Repair:
        now_ms, group = self._around.clock.wall_ms(), self._replica.group
        return Repair(group, now_ms, self._path, offsets, batches, size_bytes, sources)

    async def _read(self, read: Callable[[], T]) -> T:
        return await self._around.reads.in_thread(read, Work.CATCH_UP)

    async def _write(self, write: Callable[[], T]) -> T:
        return await self._around.executor.run(write)


def _identity_of(log: Log, hole: Hole) -> tuple[Term | None, Anchor]:
    """The term of the batches of ``hole`` if it is known, and their anchor. Blocks."""
    last_index = hole.after.index - 1
    if hole.header is not None:
        return hole.header.term, Anchor(last_index, hole.header.term)
    try:
        first, last = _known_term(log, hole.before.index), _known_term(log, last_index)
        for index in (last_index, last_index + 1, log.last_index):
            if (term := _known_term(log, index)) is not None:
                return first if first == last else None, Anchor(index, term)
    except IndexOutOfRange as error:
        raise Changing from error
    raise Changing  # the log has grown since its last index was taken


def _known_term(log: Log, index: int) -> Term | None:
    try:
        return log.term_at(min(index, log.last_index))
    except Corrupt:
        return None
