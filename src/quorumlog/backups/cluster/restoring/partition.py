"""Decides what a restore makes of one partition: its local log, and the objects before it.

Both the restore of a cluster and that of a topic use this. For a partition without object storage,
the result is only the log at the point of the restore. Otherwise it has three ranges::

    offsets   0 ......... first_offset ............ log.start ............ log.end
              deleted     the history, in pieces    the local log
                          -> to the new bucket      -> to the disks

A *hole* is a range of the history that no piece has.

The local log is one that a node has had at the point, so it needs no more disk space than the
original. For a point between two backups, that log may exist only in objects of the later one. Then
the restore reads them once to find where the local log began.

Further terms:

- A *copy* (``LogEntry``) is the log as one backup has it. ``log.base`` is the copy with which the
  restored log begins, and ``log.is_base_later`` says that it is from a backup after the point.
- A ``Boundary`` is the place between two batches. An *origin* is a boundary at which the local log
  could begin.
"""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.backups.cluster.catalogs import (
    Starts,
    batch_without_catalog,
    catalog_in_backup,
    starts_in_backup,
)
from quorumlog.backups.cluster.restoring.point import LogAtPoint, Point
from quorumlog.backups.cluster.stored.manifest import (
    Boundary,
    LogEntry,
    Offsets,
    holes_in,
    lacking_text,
)
from quorumlog.backups.cluster.stored.pieces import (
    WITHOUT_THEM,
    Piece,
    UploadedPart,
    find_originals,
    piece_of,
    unreadable,
)
from quorumlog.backups.expiry import NO_RECORDS, Expiry, expiry_of, oldest_in_catalog
from quorumlog.errors import Corrupt, NotFound
from quorumlog.log.format.batch import (
    TRANSACTIONAL,
    Batch,
    Kind,
    gap_batch,
    iterate_batches,
    join_batches,
)
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.protocol.topic_config import UNSET
from quorumlog.server.metadata.model import Topic
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import Block, Extent
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes
from quorumlog.types import Index, Offset, RaftGroupId, Term

_MAX_NAMED: Final = 10
"""The partitions that a refusal names."""


class _Purge(NamedTuple):
    """The partition has forgotten aborted transactions before ``end_offset``. ``outcomes`` has
    them."""

    end_offset: int
    outcomes: TransactionOutcomes

    def applied_to(self, batch: Batch) -> Batch:
        header = batch.header
        if header.base_offset >= self.end_offset or self.outcomes.is_committed(header):
            return batch
        return self.outcomes.for_readers(batch)


class PartitionAtPoint:
    """One partition as it was at a :class:`Point`: a reader of its log, and the pieces before it.

    Call :meth:`survey` first, which sets the attributes. Then read all :meth:`parts`, and then the
    :meth:`state`.

    Attributes:
        log: the local log.
        has_uploads: records before ``log`` were in the bucket. The restore then has to end the log
            with a command that says where they are now.
        keeps_catalog: the log is restored as it was, and still lists the old cluster's objects.
            It then has no pieces.
        first_offset: the records before it are deleted.
        pieces: have the records from ``first_offset`` up to ``log``, except for the ``holes``.
        holes: the offsets before ``log`` that the partition had, and that no piece has.
        lacking: lines that name the records from object storage that cannot be restored. They make
            the restore refuse, unless the operator allows it.
        shortfalls: lines that name the other ways in which the result may have less than the point.
            The restore goes on, and reports them.
        failure: why an original in the bucket could not be used, or empty.
    """

    def __init__(
        self, point: Point, group: RaftGroupId, name: str, *, may_keep_catalog: bool = False
    ) -> None:
        """With ``may_keep_catalog``, the result may read the objects of the old cluster."""
        self.name = name
        self.keeps_catalog = False
        self._may_keep_catalog = may_keep_catalog
        self.log = LogAtPoint(point, group, name)
        self.has_uploads = False
        self.first_offset = 0
        self.pieces: Sequence[Piece] = ()
        self.lacking: list[str] = []
        self.shortfalls: list[str] = []
        self.holes: Sequence[Offsets] = ()
        self.failure = ""
        self._point = point
        self.group = group
        self._notes: list[str] = []
        self._is_readable: dict[Piece, bool] = {}
        self._uploads: dict[LogEntry, UploadedPart] = {}
        self._purge: _Purge | None = None

    @property
    def notes(self) -> list[str]:
        return [*self._notes, *self.lacking, *self.shortfalls]

    async def survey(self) -> None:
        """Find out what the restore will get, and set the attributes. It writes nothing, so the
        restore can still refuse afterwards.

        Raises:
            NotFound, Corrupt, StorageError, Unavailable
        """
        self.shortfalls += self._point.notes_on_unavailable(self.group, self.name)
        uploads = self._uploads
        for entry in self.log.entries:
            part = await self._uploaded_part(entry)
            if part is not None:
                uploads[entry] = part
                self.failure = self.failure or part.failure
        # If a backup has found objects to be lost, the old bucket is of no use for them.
        has_lost = any(entry.uploaded and entry.uploaded.lacking for entry in uploads)
        self.keeps_catalog = bool(uploads) and self._may_keep_catalog and not has_lost
        if not uploads or self.keeps_catalog:
            notes = await LogAtPoint(self._point, self.group, self.name).foresee()
            advice = ". If its records were uploaded, a restore with --object-storage finds them"
            self.shortfalls += (note + advice if uploads else note for note in notes)
            return
        self.log = LogAtPoint(self._point, self.group, self.name, uploads)
        # A reader can be used only once, so the scan gets one of its own.
        scanned = LogAtPoint(self._point, self.group, self.name, uploads)
        starts, origins = await _scan(scanned)
        self.lacking = scanned.lacking
        self.shortfalls += scanned.notes
        # A later start command would have repeated the checkpoints that lost commands had set.
        if scanned.lost_index > starts.last_index:
            self._notes.append(
                f"{self.name}: has all records, but its checkpoints may be from an earlier time, "
                "because some commands were in neither a backup nor object storage"
            )
        if starts.catalog is not None:
            self.first_offset = starts.catalog.start_offset
            rewritten = [
                entry for entry in uploads if await self._is_rewritten(entry, starts.catalog)
            ]
            self._choose(uploads, rewritten, origins)

    async def oldest_ms(self) -> int:
        """Return the time of the oldest record. It downloads the beginning of the log."""
        if self.pieces:
            return self.pieces[0].end.timestamp_ms
        if self.keeps_catalog:
            catalog = await catalog_in_backup(self.log.entries[0], self._point.read)
            if catalog is not None and catalog.has_records:
                return oldest_in_catalog(catalog)
        async for batches in self.read_again().parts():
            for batch in batches:
                if batch.header.kind is Kind.RECORDS:
                    return batch.header.timestamp_ms
        return NO_RECORDS

    async def parts(self) -> AsyncIterator[list[Batch]]:
        """Yield the batches of the local log. They refer to the old cluster's objects only with
        ``keeps_catalog``."""
        async for batches in self.log.parts():
            yield batches if self.keeps_catalog else list(map(batch_without_catalog, batches))

    def read_again(self) -> LogAtPoint:
        """Return another reader of the local log."""
        uploads = None if self.keeps_catalog else self._uploads
        log = LogAtPoint(self._point, self.group, self.name, uploads)
        log.begin_at(self.log.start)
        return log

    async def purged(self, batches: Sequence[Batch]) -> Sequence[Batch]:
        """Return ``batches`` with gaps for the aborted ones that the partition has purged.

        A backup may have copied them before the purge. The later commands in the log do not know
        their transactions any more, so they would count as committed.
        """
        if not any(batch.header.flags & TRANSACTIONAL for batch in batches):
            return batches
        self._purge = self._purge or await self._find_purge()
        return [self._purge.applied_to(batch) for batch in batches]

    async def _find_purge(self) -> _Purge:
        starts, outcomes = Starts(None), TransactionOutcomes()
        # The end of the last copy tells whether there was a purge, without the whole download.
        if (await starts_in_backup(self.log.entries[-1], self._point.read)).purged_to:
            async for batches in self.read_again().parts():
                starts.add(batches)
                for batch in batches:
                    outcomes.add(batch)
        return _Purge(starts.purged_to, outcomes)

    async def state(self) -> StateSnapshot | None:
        """Return the snapshot for the local log. None: the nodes replay the log instead. That is so
        for a snapshot with a catalog, which would name the old cluster's objects by mistake.
        """
        state = await self.log.state()
        if state is None or self.keeps_catalog:
            return state
        return state if PartitionState.decode(state.state).catalog is None else None

    def within_history(self, blocks: Iterable[Block]) -> list[Block]:
        """Return the ``blocks`` of a piece without the batches that the local log has. Only the
        last piece can have such batches.
        """
        start = self.log.start
        kept = []
        for block in blocks:
            if block.extent.next_index <= start.next_index:
                kept.append(block)
                continue
            earlier = list(_before(start, iterate_batches(block.batches)))
            if earlier:
                last = earlier[-1].header
                extent = block.extent._replace(
                    next_offset=last.next_offset,
                    next_index=last.next_index,
                    last_timestamp_ms=last.timestamp_ms,
                )
                kept.append(Block(extent, join_batches(earlier)))
        return kept

    def history(self) -> list[Piece | Block]:
        """The ``pieces``, and after each one that is followed by lacking records, a block with a
        gap. Readers pass it as they pass the records that compaction has removed.
        :mod:`.new_objects` writes the result to the new bucket."""
        history: list[Piece | Block] = []
        next_offsets = [*(each.base_offset for each in self.pieces[1:]), self.log.start.next_offset]
        for piece, next_offset in zip(self.pieces, next_offsets, strict=False):
            history.append(piece)
            if piece.end.next_offset < next_offset:
                history.append(_gap_block(piece.end, next_offset))
        return history

    async def _uploaded_part(self, entry: LogEntry) -> UploadedPart | None:
        """Find the pieces before the copy ``entry``: in its backup, and for the holes in the old
        bucket. Return None if no records before it were in object storage.
        """
        point = self._point
        end_offset = entry.start.next_offset
        if not end_offset:
            return None
        catalog = None
        failure = ""
        pieces: list[Piece] = []
        if entry.uploaded is not None:
            start_offset = entry.uploaded.start_offset
            pieces = await self._copies_in(entry)
        else:
            # Release 0.3 does not note in the manifest that there is a catalog.
            catalog = await catalog_in_backup(entry, point.read)
            if catalog is None:
                return None
            start_offset = catalog.start_offset
            if point.knows_uploads(self.group, entry):
                start_offset = end_offset  # the objects were deleted during the backup
        offsets = Offsets(start_offset, end_offset)
        holes = holes_in(offsets, (each.offsets for each in pieces))
        if holes and point.storage is not None:
            catalog = catalog or await catalog_in_backup(entry, point.read)
            if catalog is not None:
                originals, failure = await find_originals(point.storage, catalog, holes)
                pieces += await self._usable(originals)
        return UploadedPart(offsets, sorted(pieces, key=lambda each: each.end), failure)

    async def _copies_in(self, entry: LogEntry) -> list[Piece]:
        point = self._point
        pieces: list[Piece] = []
        for listed in entry.lists:
            # The records of a damaged list then count as lacking.
            with suppress(Corrupt):
                copies = await point.archive.copies_in(listed)
                pieces += (piece_of(each, point.archive, point.keys) for each in copies)
        return await self._usable(pieces)

    async def _usable(self, pieces: Sequence[Piece]) -> list[Piece]:
        """Return the ``pieces`` that the restore may plan with.

        With ``allow_missing``, this reads them and leaves out the damaged ones, which have to
        become holes. Without it, damage ends the restore later, so reading everything twice would
        be of no use.
        """
        if not self._point.allow_missing:
            return list(pieces)
        unread = [each for each in pieces if each not in self._is_readable]
        failed = await unreadable(unread)
        self._is_readable.update((each, each not in failed) for each in unread)
        return [each for each in pieces if self._is_readable[each]]

    async def _is_rewritten(self, entry: LogEntry, at_point: Catalog) -> bool:
        """Whether an erasure has replaced objects between the point and the copy ``entry``."""
        if entry == self.log.base and not self.log.is_base_later:
            return False
        at_end = await catalog_in_backup(entry, self._point.read) or at_point
        # The last pass of a backup copies objects after the end of the log.
        copied = 0 if entry.uploaded is None else entry.uploaded.generation
        return max(at_end.generation.number, copied) > at_point.generation.number

    def _choose(
        self,
        uploads: Mapping[LogEntry, UploadedPart],
        rewritten: Sequence[LogEntry],
        origins: list[Boundary],
    ) -> None:
        """Set the start of the local log, the pieces before it, and the holes.

        The backups may have more of the log than the node had on its disk at the point, because the
        node went on uploading. The local log then begins at the last origin, if pieces can replace
        all that is left out::

            offsets      0         100       200       300
            the log                [=============================]   begins at 100, origin at 200
            pieces       [========][========]                        it can begin at 200
            pieces       [========]                                  it must begin at 100

        Args:
            uploads: the pieces before each copy of the log.
            rewritten: the copies whose pieces an erasure has rewritten after the point. They may
                lack records that the partition still had then.
            origins: the places at which the local log could begin instead, in their order.
        """
        log = self.log
        first_at_point = self.first_offset
        if log.base is not None and log.base in uploads:
            # Retention may have deleted objects while the backup was running.
            self.first_offset = max(first_at_point, uploads[log.base].offsets.start)
            if log.is_base_later and first_at_point < self.first_offset:
                deleted = Offsets(first_at_point, self.first_offset)
                self.shortfalls.append(
                    f"{self.name}: left out the offsets {deleted}, which were deleted during the "
                    "next backup"
                )
        if log.base in rewritten:
            self.shortfalls.append(
                f"{self.name}: may lack records that were erased during the next backup"
            )
        # Of two pieces with the same offsets, the older one has what was erased after the point.
        offered = _pieces_in(uploads.values())
        self.holes = self._holes_before(log.start, offered)
        # The local log should begin as late as it can. But records that only the chunks of a backup
        # have must stay in it, so the later start must not add a hole. Rewritten pieces do not
        # count for this, because they may lack records that the log still has.
        exact = _pieces_in(part for entry, part in uploads.items() if entry not in rewritten)
        exact_holes = self._holes_before(log.start, exact)
        if origins and self._holes_before(origins[-1], exact) == exact_holes:
            log.begin_at(origins[-1])
        # `log.start` is final from here on.
        self.has_uploads = first_at_point < log.start.next_offset
        self.pieces = _covering(offered, self.first_offset, log.start)
        lacking = sorted([*self.holes, *self._lost_commands(uploads)])
        if lacking:
            self.lacking.append(lacking_text(self.name, lacking))
        if self.pieces:
            # A hole before the first piece needs no gap: the partition just begins after it.
            self.first_offset = max(self.first_offset, self.pieces[0].base_offset)

    def _lost_commands(self, entries: Iterable[LogEntry]) -> set[Offsets]:
        """The places of objects with only commands that a backup lacks. No hole shows them."""
        lacking = (each for entry in entries if entry.uploaded for each in entry.uploaded.lacking)
        first, end = self.first_offset, self.log.start.next_offset
        return {each for each in lacking if each.is_empty and first < each.end <= end}

    def _holes_before(self, origin: Boundary, offered: Sequence[Piece]) -> list[Offsets]:
        chosen = _covering(offered, self.first_offset, origin)
        wanted = Offsets(self.first_offset, origin.next_offset)
        return holes_in(wanted, (each.offsets for each in chosen))


async def find_expiry(
    point: Point, topic: Topic, partitions: Iterable[PartitionAtPoint], now_ms: int
) -> Expiry | None:
    """Return the age limits of ``topic`` that have passed. Its ``partitions`` are surveyed."""
    oldest_ms = NO_RECORDS
    retention_ms = topic.config.retention_ms
    for partition in partitions if retention_ms != UNSET else ():
        # No record is older than the batch before its log, unless it was uploaded.
        may_be_old = now_ms - partition.log.start.timestamp_ms > retention_ms
        if may_be_old or partition.pieces or partition.keeps_catalog:
            oldest_ms = min(oldest_ms, await partition.oldest_ms())
        if now_ms - oldest_ms > retention_ms:
            break
    return expiry_of(topic, oldest_ms, point.time_ms, now_ms)


def check_complete(point: Point, partitions: Iterable[PartitionAtPoint]) -> None:
    """Raise NotFound if records cannot be restored, unless the operator has allowed that."""
    incomplete = [each for each in partitions if each.lacking]
    if not incomplete or point.allow_missing:
        return
    lines = [line for each in incomplete for line in each.lacking]
    named = "; ".join(lines[:_MAX_NAMED])
    if len(lines) > _MAX_NAMED:
        named += f"; and {len(lines) - _MAX_NAMED} more"
    advice = "If the old cluster's bucket still has them, name it with --object-storage"
    if point.storage is not None:
        failure = next((each.failure for each in incomplete if each.failure), "")
        advice = (
            f"They cannot be read from the given bucket either{f' ({failure})' if failure else ''}"
            ": check that it is that of the old cluster, and that --keys has the keys of its nodes"
        )
    raise NotFound(
        f"nothing was restored, because backup {point.last.id} is incomplete: {named}. {advice}. "
        f"{WITHOUT_THEM}"
    )


async def _scan(log: LogAtPoint) -> tuple[Starts, list[Boundary]]:
    """Read ``log`` from its snapshot on, to replay the commands that move its start.

    Returns:
        Their result, and the ends of those downloads whose records had all left the disks at the
            point. The local log could begin at any of these.
    """
    state = await log.first_state()
    starts = Starts(state)
    if state is not None and state.index >= log.start.next_index:
        log.begin_at(Boundary.after_state(state))
    ends = []
    async for batches in log.parts():
        starts.add(batches)
        ends.append(log.end)
    # A log has to contain the command that repeats the state of the batches before it.
    origins = [
        each
        for each in ends
        if each.next_offset <= starts.local_offset and each.next_index <= starts.last_index
    ]
    return starts, origins


def _pieces_in(parts: Iterable[UploadedPart]) -> list[Piece]:
    return sorted((piece for part in parts for piece in part.pieces), key=lambda each: each.end)


def _covering(offered: Sequence[Piece], first_offset: int, origin: Boundary) -> list[Piece]:
    """Choose pieces that do not overlap, for the batches from ``first_offset`` up to ``origin``.

    ``offered`` is sorted by the ends of the pieces. Several backups may offer the same offsets.
    """
    chosen: list[Piece] = []
    if first_offset >= origin.next_offset:
        return chosen
    for piece in offered:
        if piece.base_offset > origin.next_offset:
            break
        if not chosen:
            is_needed = piece.end.next_offset > first_offset
            is_needed = is_needed and piece.base_offset < origin.next_offset
        else:
            end = chosen[-1].end
            # Indexes decide here, because a piece with only commands has no offsets.
            follows = end.next_offset <= piece.base_offset and end < piece.end
            is_needed = follows and end.next_index < origin.next_index
        if is_needed:
            chosen.append(piece)
    return chosen


def _before(end: Boundary, batches: Iterable[Batch]) -> Iterator[Batch]:
    """The batches before ``end``. Erasure may have joined those on both sides of it into a gap."""
    for batch in batches:
        header = batch.header
        if header.next_index <= end.next_index:
            yield batch
        elif header.index < end.next_index:
            indexes = end.next_index - header.index
            records = end.next_offset - header.base_offset
            yield gap_batch(
                header.index, indexes, header.base_offset, records, header.term, end.timestamp_ms
            )


def _gap_block(start: Boundary, next_offset: int) -> Block:
    """Return a block without records that takes the place of a hole."""
    offset = Offset(start.next_offset)
    time_ms = start.timestamp_ms
    gap = gap_batch(Index(start.next_index), 1, offset, next_offset - offset, Term(0), time_ms)
    extent = Extent.unstored(offset, Offset(next_offset), gap.header.next_index, time_ms)
    return Block(extent, join_batches([gap]))
