"""Reads the logs as they were at the end of a backup, or at a time between two backups.

For a time, a log is the beginning of its copy in the next backup. If that copy was compacted or
has lost records since, it is the copy in the backup before, continued as far as the later copy has
the original batches. Either way it is a log that the partition has had.
"""

from bisect import bisect_right
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import takewhile

from quorumlog._dataclasses import dataclass
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.cluster.stored.manifest import Boundary, LogEntry, Manifest, Stored, time_of
from quorumlog.backups.cluster.stored.objects import (
    can_decrypt,
    continuing,
    decode_object,
    is_compacted,
    key_of,
    state_in,
)
from quorumlog.backups.cluster.stored.pieces import UploadedPart
from quorumlog.broker.metadata.model import Topic
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.tiering.storage import ObjectStorage, TieringConfig
from quorumlog.errors import KeyMissing, NotFound, ProtocolError
from quorumlog.log.format.batch import Batch, Kind, gap_batch
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.ports import Bucket
from quorumlog.types import METADATA_GROUP, Index, RaftGroupId


@dataclass(frozen=True, slots=True)
class Point:
    """
    Attributes:
        earlier: the last backup that had ended at ``time_ms``, or None.
        later: the next ones, until one has everything from before ``time_ms``. Empty: the point is
            that of ``earlier``.
        storage: the bucket that the restore is given, with ``keys``.
        allow_missing: the operator accepts a result that lacks records from object storage.
    """

    archive: Archive
    keys: KeyRing | None
    time_ms: int
    earlier: Manifest | None
    later: Sequence[Manifest]
    storage: ObjectStorage | None = None
    allow_missing: bool = False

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
        """Use no backup after the one with the id ``backup``. Without ``time_ms``, use the last.

        Raises:
            NotFound, KeyMissing, Corrupt, Unavailable
        """
        ids = await archive.ids()
        if not ids or (backup and backup not in ids):
            which = f"backup {backup}" if backup else "complete backup of a cluster"
            raise NotFound(f"{archive.location} has no {which}")
        ids = ids[: ids.index(backup) + 1] if backup else ids
        # The id has about the start of its backup, so only few manifests are read.
        at = len(ids) if time_ms is None else bisect_right(ids, time_ms, key=time_of)
        at = max(at - 1, 0)
        found = [await archive.load(ids[at])]
        if time_ms is not None:
            for each in reversed(ids[:at]):
                if found[0].created_ms <= time_ms:
                    break
                found.insert(0, await archive.load(each))
            for each in ids[at + 1 :]:
                if found[-1].point_ms > time_ms:
                    break
                found.append(await archive.load(each))
        ended = list(takewhile(lambda each: time_ms is None or each.created_ms <= time_ms, found))
        earlier, later = ended[-1] if ended else None, found[len(ended) :]
        if later:
            later = await _without_damage(archive, later, ids[ids.index(later[-1].id) + 1 :])
        for manifest in (*ended[-1:], *later):
            if not can_decrypt(manifest.key_check, keys):
                raise KeyMissing(
                    f"backup {manifest.id} is encrypted with key {key_of(manifest.key_check)!r}: "
                    "add the key file that it was written with, as --keys FILE"
                )
        if time_ms is None or not later:
            time_ms = found[-1].point_ms
        storage = None if bucket is None else ObjectStorage(TieringConfig(bucket, keys))
        return Point(archive, keys, time_ms, earlier, later, storage, allow_missing)

    @property
    def last(self) -> Manifest:
        """The newest backup that is used."""
        return next(each for each in (*reversed(self.later), self.earlier) if each is not None)

    def has(self, group: RaftGroupId) -> bool:
        return any(each is not None and group in each.logs for each in (self.earlier, *self.later))

    def knows_uploads(self, group: RaftGroupId, entry: LogEntry) -> bool:
        """Whether the backup that has ``entry`` tells of all records in object storage."""
        used = (each for each in (self.earlier, *self.later) if each is not None)
        return all(each.knows_uploads for each in used if each.logs.get(group) == entry)

    async def metadata(self) -> "tuple[MetadataState, LogAtPoint]":
        """The metadata at this point, and its log, which has been read."""
        log, metadata = LogAtPoint(self, METADATA_GROUP, "the metadata"), MetadataState()
        batches = [batch async for part in log.parts() for batch in part]
        state = await log.state()
        if state is not None:
            metadata.restore(state.state)
        for batch in batches:
            if batch.header.kind is Kind.COMMAND and (
                not state or batch.header.index > state.index
            ):
                metadata.apply(bytes(batch.body), batch.header.index)
        if not metadata.nodes():
            raise NotFound(
                f"the cluster did not exist at {time_text(self.time_ms)}: choose a later time"
            )
        return metadata, log

    def notes_on_deleted(self, topic: Topic) -> list[str]:
        """Say if the backup may lack a part of a topic that was deleted at this point."""
        entries = (self.last.logs.get(each.group) for each in topic.partitions)
        if self.later or all(each is None or each.kept_until_ms for each in entries):
            return []
        return [f"{topic.name}: may lack records, because its nodes did not respond to the backup"]

    async def read(self, stored: Stored) -> list[Batch]:
        name = f"{self.archive.location}/{stored.name}"
        return decode_object(await self.archive.get(stored), name, self.keys)


class LogAtPoint:
    """Read all :meth:`parts`, and then the rest.

    Attributes:
        reached_ms: the log has everything from before this time.
        notes: say so if that is before the point, because records were removed.
        lacking: says so if it is because the backups lack records from object storage.
        lost_index: that of the last gap in the place of commands that no object has, or 0.
        base: the copy with which the log begins, and ``is_base_later`` than the point.
    """

    def __init__(
        self,
        point: Point,
        group: RaftGroupId,
        name: str,
        uploads: Mapping[LogEntry, UploadedPart] | None = None,
    ) -> None:
        """``uploads`` has the batches that moved to object storage between two backups."""
        self._uploads = uploads or {}
        self._point = point
        self._name = name
        self.base = point.earlier.logs.get(group) if point.earlier else None
        self._earlier_next_index = self.base.end.next_index if self.base else 0
        self.is_base_later = False
        self._rest: list[LogEntry | None] = []
        for entry in (each.logs.get(group) for each in point.later):
            if entry is not None and entry.exact_ms <= point.time_ms:
                self.base, self.is_base_later, self._rest = entry, True, []
            else:
                self._rest.append(entry)
        self.start = self.end = self.base.start if self.base else Boundary()
        self.reached_ms = point.time_ms
        self.notes: list[str] = []
        self.lacking: list[str] = []
        self.lost_index = 0

    @property
    def entries(self) -> list[LogEntry]:
        """The copies that it uses, the oldest first."""
        return [each for each in (self.base, *self._rest) if each is not None]

    def begin_at(self, start: Boundary) -> None:
        """Leave out the batches before ``start``, which is a place in the log."""
        self.start = self.end = start

    async def parts(self) -> AsyncIterator[list[Batch]]:
        """Raises NotFound if no backup from before the point could replace what is gone."""
        for chunk in self.base.chunks if self.base else ():
            if chunk.end.next_index <= self.end.next_index:
                continue
            batches = list(continuing(self.end, await self._point.read(chunk)))
            taken = list(takewhile(self._is_in_time, batches)) if self.is_base_later else batches
            yield self._passed(taken)
            if len(taken) < len(batches):
                return
        async for found, has_uploads in self._later_parts():
            start = self._after_lost_commands(found) if has_uploads else self.end
            try:
                batches = list(continuing(start, found))
            except ProtocolError:  # the batches in between were deleted
                self._fall_short()
                return
            taken = list(
                takewhile(lambda it: self._is_in_time(it) and not is_compacted(it), batches)
            )
            yield self._passed(self._with_gap_before(taken))
            if len(taken) < len(batches):
                first = batches[len(taken)]
                # A gap has the time of the last batch that it replaces.
                if self._is_in_time(first) or first.header.kind is Kind.GAP:
                    self._fall_short()
                return
        if self._rest and (self._rest[-1] is None or self._rest[-1].end > self.end):
            self._fall_short()

    async def foresee(self) -> list[str]:
        """Instead of :meth:`parts`: return the ``notes``, and read only what they depend on."""
        if self._rest:
            if self.base is not None and not self.is_base_later:
                self.begin_at(self.base.end)
            async for _ in self.parts():
                pass
        return self.notes

    async def state(self) -> StateSnapshot | None:
        """None: the log can only be replayed."""
        stored = self.base.state if self.base else None
        if stored is None or stored.end.next_index > self.end.next_index:
            return None
        if self.base and self.base.start < self.start and stored.end < self.start:
            return None
        return state_in(await self._point.read(stored), stored.name)

    async def first_state(self) -> StateSnapshot | None:
        """The state, if it is known to be from before the point while the parts are unread."""
        base = self.base
        # Only a copy that has the first batch is used although its state may be after the point.
        if base is None or base.state is None or (self.is_base_later and base.start == Boundary()):
            return None
        return state_in(await self._point.read(base.state), base.state.name)

    async def _later_parts(self) -> AsyncIterator[tuple[list[Batch], bool]]:
        """The objects and chunks of the later copies that end after the log so far, and for each
        whether its copy has objects."""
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

    def _after_lost_commands(self, batches: Sequence[Batch]) -> Boundary:
        """Where ``batches`` continue the log. Objects have all records, but they may lack commands
        before and between them. The next command that moves the start repeats their effect."""
        first = batches[0].header
        if first.base_offset == self.end.next_offset and first.index > self.end.next_index:
            return self.end._replace(next_index=first.index)
        return self.end

    def _with_gap_before(self, batches: list[Batch]) -> list[Batch]:
        if not batches or batches[0].header.index == self.end.next_index:
            return batches
        first, index = batches[0].header, Index(self.end.next_index)
        if first.base_offset:  # before the first record, there is nothing for a command to note
            self.lost_index = index
        count, time_ms = first.index - index, first.timestamp_ms
        return [gap_batch(index, count, first.base_offset, 0, first.term, time_ms), *batches]

    def _is_in_time(self, batch: Batch) -> bool:
        # What the earlier backup has is from before the point, whatever its leader's clock said.
        header = batch.header
        was_copied = header.next_index <= self._earlier_next_index
        return was_copied or header.timestamp_ms <= self._point.time_ms

    def _passed(self, batches: list[Batch]) -> list[Batch]:
        if batches:
            self.end = Boundary.after(batches[-1].header)
        return batches

    def _fall_short(self) -> None:
        point, cause = self._point, "was compacted, trimmed or deleted before the next backup"
        notes, offset = self.notes, self.end.next_offset
        if any(each.lacks(offset) for each in self._uploads.values()):
            notes = self.lacking
            cause = f"had offset {offset} in object storage, and the next backup lacks it"
        if point.earlier is None:
            raise NotFound(
                f"{self._name} {cause}, and {point.archive.location} has none from before "
                f"{time_text(point.time_ms)}: choose {time_text(point.later[0].created_ms + 999)} "
                "or later"
            )
        self.reached_ms = min(max(point.earlier.point_ms, self.end.timestamp_ms), point.time_ms)
        notes.append(f"{self._name}: goes back to {time_text(self.reached_ms)}, because it {cause}")


async def _without_damage(
    archive: Archive, later: list[Manifest], further: Sequence[str]
) -> list[Manifest]:
    """Replace the backups after a point that are known to be damaged by the next intact one of
    ``further``, which has copied the damaged batches again. Without one, they stay."""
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
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
