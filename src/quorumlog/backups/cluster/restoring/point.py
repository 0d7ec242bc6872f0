"""Reads the logs of a cluster as they were at one time, the *point*, from its backups.

Every restore from such backups begins here. :meth:`Point.find` chooses the backups, and a
:class:`LogAtPoint` reads one log from them. Without a time, the point is the newest backup, and
each log is its copy there. A time between two backups needs more work::

              backup A               point            backup B
    time  ---[========]----------------+-------------[========]--->
              earlier                  |              later
                                       |
    batches   1  2  3  4     5     6   |   7     8     9
    copy in A 1  2  3  4               |
    copy in B 1  2  3  4     5     6   |   7     8     9
    result    1  2  3  4     5     6   |

There are three cases for each log:

1. The copy in B is as it was at the point (``LogEntry.exact_ms``). The result is that copy without
   the batches after the point, as in the drawing.
2. Compaction or retention may have removed records from the log between the point and B. The result
   then begins with the copy in A, and only batches 5 and 6 come from B.
3. As case 2, but B has lost batch 6 too, or has it only in compacted form. The result ends with
   batch 5. The log *falls short* of the point, and a note tells the operator.

In each case the result is a log that the partition really had at some time. This module does not
make different logs agree with each other: :mod:`quorumlog.backups.repair` does that afterwards.
"""

from bisect import bisect_right
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import takewhile

from quorumlog._base.ports import Bucket
from quorumlog.backups.cluster.catalogs import starts_in_backup
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.cluster.stored.manifest import (
    Boundary,
    LogEntry,
    Manifest,
    Stored,
    time_of,
    unavailable_text,
)
from quorumlog.backups.cluster.stored.objects import (
    can_decrypt,
    continuing,
    decode_object,
    is_compacted,
    key_of,
    state_in,
)
from quorumlog.backups.cluster.stored.pieces import UploadedPart
from quorumlog.errors import Corrupt, KeyMissing, NotFound, ProtocolError
from quorumlog.log.format.batch import Batch, Kind, gap_batch
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig
from quorumlog.types import METADATA_GROUP, Index, RaftGroupId


@dataclass(frozen=True, slots=True)
class Point:
    """The time that a restore goes back to, with the backups that it reads for that time.

    Attributes:
        archive: the location of the backups.
        keys: decrypt the backups, and the objects in ``storage``.
        time_ms: the time of the result, in milliseconds since 1970 by the cluster's clocks.
        earlier: the last backup that had ended at ``time_ms``. None: no backup is that old.
        later: the following backups, up to the first one that has everything from before
            ``time_ms``. There are several if the time is during a backup. Empty: the result is
            ``earlier`` as it is.
        storage: the bucket that the operator has named with ``--object-storage``, or None.
        allow_missing: the operator accepts a result that lacks records from object storage.
        notes: name the newer backups that the restore would have used, if they were not lost.
    """

    archive: Archive
    keys: KeyRing | None
    time_ms: int
    earlier: Manifest | None
    later: Sequence[Manifest]
    storage: ObjectStorage | None = None
    allow_missing: bool = False
    notes: Sequence[str] = ()

    @staticmethod
    async def find(
        archive: Archive,
        keys: KeyRing | None,
        backup: str = "",
        time_ms: int | None = None,
        *,
        bucket: Bucket | None = None,
        allow_missing: bool = False,
    ) -> "Point":
        """Choose the backups for a restore. This reads manifests, and no batches.

        Args:
            backup: the id of the newest backup that may be used. Empty: all may be used.
            time_ms: the time to restore. None, or a time after the newest backup: that backup.

        Raises:
            NotFound: the location has no such backup.
            KeyMissing: ``keys`` cannot decrypt one of the chosen backups.
            Corrupt, Unavailable
        """
        ids = await archive.ids()
        lost = {} if backup in ids else await archive.lost(ids)
        if lost and (not ids or backup in lost):
            raise NotFound(lost[backup if backup in lost else max(lost)])
        if not ids or (backup and backup not in ids):
            which = f"backup {backup}" if backup else "complete cluster backup"
            raise NotFound(f"{archive.location} has no {which}")
        if backup:
            ids = ids[: ids.index(backup) + 1]
        if time_ms is None:
            manifests = ended = [await archive.load(ids[-1])]
        else:
            manifests = await _manifests_around(archive, ids, time_ms)
            wanted_ms = time_ms
            ended = list(takewhile(lambda manifest: manifest.created_ms <= wanted_ms, manifests))
        earlier = ended[-1] if ended else None
        later = manifests[len(ended) :]
        if later:
            further_ids = ids[ids.index(later[-1].id) + 1 :]
            later = await _without_damage(archive, later, further_ids)
        for manifest in (*ended[-1:], *later):
            if not can_decrypt(manifest.key_check, keys):
                raise KeyMissing(
                    f"backup {manifest.id} is encrypted with key {key_of(manifest.key_check)!r}: "
                    "add the key file that it was written with, as --keys FILE"
                )
        if time_ms is None or not later:
            time_ms = manifests[-1].point_ms
        storage = None if bucket is None else ObjectStorage(TieringConfig(bucket, keys))
        notes = [] if later else [text for each, text in lost.items() if each > manifests[-1].id]
        return Point(archive, keys, time_ms, earlier, later, storage, allow_missing, notes)

    @property
    def last(self) -> Manifest:
        """The newest backup that is used."""
        return next(each for each in (*reversed(self.later), self.earlier) if each is not None)

    @property
    def started_ms(self) -> int:
        """A restore leaves out nothing from before this time."""
        return self.earlier.started_ms if self.earlier else self.time_ms

    def has(self, group: RaftGroupId) -> bool:
        """Whether one of the backups has a copy of the log of this Raft group."""
        return any(each is not None and group in each.logs for each in (self.earlier, *self.later))

    def knows_uploads(self, group: RaftGroupId, entry: LogEntry) -> bool:
        """Whether ``entry.uploaded`` tells of all records that were in object storage. It does not
        if release 0.3 has written a backup with this ``entry``.
        """
        used = (each for each in (self.earlier, *self.later) if each is not None)
        return all(each.knows_uploads for each in used if each.logs.get(group) == entry)

    async def metadata(self) -> "tuple[MetadataState, LogAtPoint]":
        """Replay the log of the metadata up to this point. Return the result, and that log, which
        has been read to its end. Raises NotFound if the cluster did not exist yet.
        """
        log = LogAtPoint(self, METADATA_GROUP, "the metadata")
        metadata = MetadataState()
        batches = [batch async for part in log.parts() for batch in part]
        state = await log.state()
        if state is not None:
            metadata.restore(state.state)
        for batch in batches:
            is_in_state = state is not None and batch.header.index <= state.index
            if batch.header.kind is Kind.COMMAND and not is_in_state:
                metadata.apply(bytes(batch.body), batch.header.index)
        if not metadata.nodes():
            raise NotFound(
                f"the cluster did not exist at {time_text(self.time_ms)}: choose a later time"
            )
        return metadata, log

    def notes_on_deleted(self, topic: Topic) -> list[str]:
        """Return a note if the backup may lack a part of ``topic``, which was deleted at this
        point. Only a complete copy of a deleted partition has ``kept_until_ms``.
        """
        entries = (self.last.logs.get(each.group) for each in topic.partitions)
        if self.later or all(each is None or each.kept_until_ms for each in entries):
            return []
        return [f"{topic.name}: may lack records, because its nodes did not respond to the backup"]

    def notes_on_unavailable(self, group: RaftGroupId, name: str) -> list[str]:
        """Return a note if the longest copy of a log may end before this point, because its
        partition was unavailable during that backup."""
        used = [each for each in (self.earlier, *self.later) if each and group in each.logs]
        end = max((each.logs[group].end for each in used), default=Boundary())
        if self.later and end.timestamp_ms > self.time_ms:
            return []
        # A copy is complete if a leader has had no more at a later time. But a new leader appends
        # a batch, so a later copy with the same end is usually that of a deleted topic.
        for manifest in reversed(used):
            entry = manifest.logs[group]
            if entry.was_unavailable and (entry.end == end or manifest is used[-1]):
                return [unavailable_text(name, end, manifest.id)]
        return []

    async def read(self, stored: Stored) -> list[Batch]:
        """Download one part of a backup, and return its decrypted batches."""
        name = f"{self.archive.location}/{stored.name}"
        return decode_object(await self.archive.get(stored), name, self.keys)


class LogAtPoint:
    """A reader that puts the log of one Raft group together, as it was at a :class:`Point`.

    It can be read once. Iterate over :meth:`parts` to the end first, because :meth:`state`, ``end``
    and the four last attributes depend on how far the log has come.

    Attributes:
        base: the copy with which the log begins. None: no usable copy has its beginning.
        is_base_later: ``base`` is from a backup after the point (case 1 of the module).
        start: where the log begins.
        end: where the batches that were returned so far end.
        reached_ms: the log has everything from before this time. It is the time of the point,
            unless the log falls short.
        notes: has a line if the log falls short because records were removed from it.
        lacking: has a line if the log falls short because the next backup lacks records that were
            in object storage.
        lost_index: the index of the last gap that replaces lost commands, or 0.
    """

    def __init__(
        self,
        point: Point,
        group: RaftGroupId,
        name: str,
        uploads: Mapping[LogEntry, UploadedPart] | None = None,
    ) -> None:
        """Args:
        name: what the notes call the log.
        uploads: for each copy, the objects before it. They have the batches that have moved to
            object storage between two backups.
        """
        self._uploads = uploads or {}
        self._point = point
        self._name = name
        self.base = point.earlier.logs.get(group) if point.earlier else None
        self._earlier_next_index = self.base.end.next_index if self.base else 0
        self.is_base_later = False
        self._rest: list[LogEntry | None] = []
        """The copies after ``base``, which can only continue it. None: that backup has none."""
        for entry in (each.logs.get(group) for each in point.later):
            if entry and entry.was_unavailable and self.base and entry.end <= self.base.end:
                continue  # it adds nothing, and may be shorter
            if entry is not None and entry.exact_ms <= point.time_ms:
                self.base, self.is_base_later, self._rest = entry, True, []
            else:
                self._rest.append(entry)
        self.start = self.end = self.base.start if self.base else Boundary()
        self.reached_ms = point.time_ms
        self.notes: list[str] = []
        self.lacking: list[str] = []
        self.lost_index = 0
        self._are_gaps_harmless: bool | None = None
        """Whether the gaps in the later copies replace only aborted batches. None: not checked."""

    @property
    def entries(self) -> list[LogEntry]:
        """The copies that this log is made of, the oldest first."""
        return [each for each in (self.base, *self._rest) if each is not None]

    def begin_at(self, start: Boundary) -> None:
        """Leave out the batches before ``start``. Call this before :meth:`parts`."""
        self.start = self.end = start

    async def parts(self) -> AsyncIterator[list[Batch]]:
        """Yield the batches of the log in their order, one download at a time.

        Raises:
            NotFound: the log falls short, and there is no backup from before the point.
        """
        # First the copy with which the log begins.
        for chunk in self.base.chunks if self.base else ():
            if chunk.end.next_index <= self.end.next_index:
                continue
            batches = list(continuing(self.end, await self._point.read(chunk)))
            taken = list(takewhile(self._is_in_time, batches)) if self.is_base_later else batches
            yield self._move_end_past(taken)
            if len(taken) < len(batches):
                return
        # Then the later copies, for as long as they have the batches as they were written.
        async for downloaded, has_uploads in self._later_parts():
            start = self._after_lost_commands(downloaded) if has_uploads else self.end
            try:
                batches = list(continuing(start, downloaded))
            except ProtocolError:  # the batches in between were deleted
                self._fall_short()
                return
            if self._are_gaps_harmless is None and any(map(is_compacted, batches)):
                self._are_gaps_harmless = await self._has_lost_only_aborted()
            taken = list(takewhile(self._is_original_and_in_time, batches))
            yield self._move_end_past(self._with_gap_before(taken))
            if len(taken) < len(batches):
                first_left_out = batches[len(taken)]
                # A gap has the time of the last batch that it replaces. So even a gap after the
                # point may replace batches from before it.
                hides_records = (
                    first_left_out.header.kind is Kind.GAP and not self._are_gaps_harmless
                )
                if self._is_in_time(first_left_out) or hides_records:
                    self._fall_short()
                return
        # No batch after the point was seen. So the log is complete only if it has reached the end
        # of the last copy.
        if self._rest:
            last_copy = self._rest[-1]
            if last_copy is None or last_copy.end > self.end:
                self._fall_short()

    async def foresee(self) -> list[str]:
        """Return the ``notes`` that :meth:`parts` would leave, with fewer downloads. So a restore
        can warn before it writes anything. This uses up the reader.
        """
        if self._rest:
            if self.base is not None and not self.is_base_later:
                self.begin_at(self.base.end)
            async for _ in self.parts():
                pass
        return self.notes

    async def state(self) -> StateSnapshot | None:
        """Return the snapshot of the state machine that fits the batches which were read.

        None: the backup has none, or its snapshot is newer than the end of this log or older than
        its start. A node then gets the state by replaying the log.
        """
        stored = self.base.state if self.base else None
        if stored is None or stored.end.next_index > self.end.next_index:
            return None
        if self.base and self.base.start < self.start and stored.end < self.start:
            return None
        return state_in(await self._point.read(stored), stored.name)

    async def first_state(self) -> StateSnapshot | None:
        """Return the snapshot of ``base`` before :meth:`parts` is read, but only if the snapshot is
        known to be from before the point.
        """
        base = self.base
        # Only a copy that has the first batch is used although its state may be after the point.
        if base is None or base.state is None or (self.is_base_later and base.start == Boundary()):
            return None
        return state_in(await self._point.read(base.state), base.state.name)

    async def _later_parts(self) -> AsyncIterator[tuple[list[Batch], bool]]:
        """Yield the batches of each object and chunk of the later copies that ends after the log so
        far. The second value tells whether that copy has objects before its chunks.
        """
        for entry in filter(None, self._rest):
            uploaded = self._uploads.get(entry)
            pieces = uploaded.pieces if uploaded else ()
            for piece in pieces:
                is_next = piece.base_offset <= self.end.next_offset
                if is_next and self.end.next_index < min(piece.end, entry.start).next_index:
                    yield await piece.batches(), True
            for chunk in entry.chunks:
                if chunk.end.next_index > self.end.next_index:
                    yield await self._point.read(chunk), bool(pieces)

    async def _has_lost_only_aborted(self) -> bool:
        last = self.entries[-1]
        # The objects are copied after the log, so only they show an erasure during the backup.
        if last.uploaded is not None and last.uploaded.generation:
            return False
        try:
            return (await starts_in_backup(last, self._point.read)).has_lost_only_aborted
        except Corrupt:  # in a part after the point, which the restore can do without
            return False

    def _after_lost_commands(self, batches: Sequence[Batch]) -> Boundary:
        """Return the boundary at which ``batches`` may continue the log.

        That is ``end``, or a later index at the same offset. The objects in a bucket have all
        records, but they may lack commands before and between them. This does no lasting harm,
        because the next command that moves the start of the log repeats the state.
        """
        first = batches[0].header
        if first.base_offset == self.end.next_offset and first.index > self.end.next_index:
            return self.end._replace(next_index=first.index)
        return self.end

    def _with_gap_before(self, batches: list[Batch]) -> list[Batch]:
        """Put a gap in the place of the lost commands, because a log has no holes in
        its indexes."""
        if not batches or batches[0].header.index == self.end.next_index:
            return batches
        first = batches[0].header
        index = Index(self.end.next_index)
        if first.base_offset:  # before the first record, there is nothing for a command to note
            self.lost_index = index
        lost_count = first.index - index
        gap = gap_batch(index, lost_count, first.base_offset, 0, first.term, first.timestamp_ms)
        return [gap, *batches]

    def _is_original_and_in_time(self, batch: Batch) -> bool:
        """A compacted batch may lack records that still existed at the point."""
        return self._is_in_time(batch) and (
            bool(self._are_gaps_harmless) or not is_compacted(batch)
        )

    def _is_in_time(self, batch: Batch) -> bool:
        # What the earlier backup has is from before the point, whatever its leader's clock said.
        header = batch.header
        was_copied = header.next_index <= self._earlier_next_index
        return was_copied or header.timestamp_ms <= self._point.time_ms

    def _move_end_past(self, batches: list[Batch]) -> list[Batch]:
        if batches:
            self.end = Boundary.after(batches[-1].header)
        return batches

    def _fall_short(self) -> None:
        """Note that the log ends before the point, and why."""
        point = self._point
        offset = self.end.next_offset
        if any(uploaded.lacks(offset) for uploaded in self._uploads.values()):
            notes = self.lacking
            cause = f"had offset {offset} in object storage, and the next backup lacks it"
        else:
            notes = self.notes
            cause = "was compacted, trimmed or deleted before the next backup"
        if point.earlier is None:
            # The message shows whole seconds. Rounded down, the advice would fail again.
            first_possible_ms = point.later[0].created_ms + 999
            raise NotFound(
                f"{self._name} {cause}, and {point.archive.location} has none from before "
                f"{time_text(point.time_ms)}: choose {time_text(first_possible_ms)} "
                "or later"
            )
        complete_ms = 0 if self.base and self.base.was_unavailable else point.earlier.point_ms
        self.reached_ms = min(max(complete_ms, self.end.timestamp_ms), point.time_ms)
        notes.append(f"{self._name}: goes back to {time_text(self.reached_ms)}, because it {cause}")


async def _manifests_around(archive: Archive, ids: Sequence[str], time_ms: int) -> list[Manifest]:
    """Load consecutive manifests: from the last backup that had ended at ``time_ms``, to the first
    one that has everything from before that time, as far as ``ids`` has them."""
    # An id tells about when its backup has started, so only few manifests have to be read.
    nearest = max(bisect_right(ids, time_ms, key=time_of) - 1, 0)
    manifests = [await archive.load(ids[nearest])]
    for older_id in reversed(ids[:nearest]):
        if manifests[0].created_ms <= time_ms:
            break
        manifests.insert(0, await archive.load(older_id))
    for newer_id in ids[nearest + 1 :]:
        if manifests[-1].point_ms > time_ms:
            break
        manifests.append(await archive.load(newer_id))
    return manifests


async def _without_damage(
    archive: Archive, later: list[Manifest], further: Sequence[str]
) -> list[Manifest]:
    """Return ``later`` without the backups that are known to be damaged.

    If the last one is damaged, the next intact one of the ids in ``further`` takes its place,
    because that backup has copied the damaged batches again. If there is none, ``later`` is
    returned as it is.
    """
    search = await DamageSearch.begin(archive)
    if not search.has_marks:
        return later

    async def is_intact(manifest: Manifest) -> bool:
        return not search.known_damage(await archive.with_copies(manifest, skips_damage=True))

    intact = [each for each in later if await is_intact(each)]
    if later[-1] in intact:
        return intact
    for backup in further:
        manifest = await archive.load(backup)
        if await is_intact(manifest):
            return [*intact, manifest]
    return later


def time_text(time_ms: int) -> str:
    """Format a time as ``--at`` accepts it: in UTC, rounded down to a second."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
