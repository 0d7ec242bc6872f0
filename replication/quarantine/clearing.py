"""Deletes what is confirmed in one folder of quarantined files."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer, defer_if_long
from quorumlog.errors import ProtocolError, Unavailable
from quorumlog.log.format.batch import BatchHeader, Kind
from quorumlog.log.inspection.damage import Point
from quorumlog.log.journal.entries import entries_of
from quorumlog.log.segments.paths import (
    INDEX_SUFFIX,
    LIST_NAME,
    POSITIONS_SUFFIX,
    TIMES_SUFFIX,
    first_index_of,
    is_key_index_name,
    name_of,
    parent_of,
)
from quorumlog.log.state_snapshot import snapshot_index_of
from quorumlog.replication.catch_up.generations import first_index_in
from quorumlog.replication.host import GroupHost
from quorumlog.replication.quarantine import segments
from quorumlog.replication.quarantine.folders import Folder, Listing, Source, list_folder
from quorumlog.replication.quarantine.groups import Groups
from quorumlog.replication.quarantine.lineage import (
    OF_THE_GROUP,
    Lineage,
    find_lineage,
    save_lineage,
)
from quorumlog.replication.quarantine.segments import Contents, Place
from quorumlog.replication.quarantine.verdict import Committed, Rules, Verdict, can_judge, judge
from quorumlog.replication.quarantine.witness import committed_in
from quorumlog.types import METADATA_GROUP, Index, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

T = TypeVar("T")

_Parts = list[tuple[Place, Place]]

_MAX_PARTS: Final = 16
"""The parts of a segment that are kept separately. The last one takes all further ones."""

_MIN_PIECE_BYTES: Final = 64 * 1024
_PIECES_IN_FREE_SPACE: Final = 16
_SEGMENTS_AHEAD: Final = 3
"""A resync needs the space of this many segments: one that it completes, one that it writes while
the first is checked, and what it preallocates."""

_LACKING: Final = {
    Source.REPLICA: "they are from an earlier or another log, and may have acknowledged records "
    "that the cluster does not have",
    Source.SEGMENTS: "they have records that the cluster has lost",
    Source.REPAIR: "`quorumlog log repair` has removed them from the log",
    Source.JOURNAL: "they are a corrupt journal, and may have acknowledged records that the "
    "cluster does not have",
}

_log = get_logger(__name__)


class Clearing:
    """The work on one folder, and what it has found out.

    Attributes:
        reason: why files stay, or empty.
    """

    def __init__(
        self,
        host: GroupHost,
        groups: Groups,
        folder: Folder,
        keys: "KeyRing | None",
    ) -> None:
        self.folder = folder
        self.reason = ""
        self.is_whole_directory = folder.source in (Source.REPLICA, Source.JOURNAL)
        self._host = host
        self._disk = host.disk
        self._groups = groups
        self._keys = keys
        self._group = METADATA_GROUP if folder.group is None else folder.group
        self._contents: dict[str, Contents] = {}
        self._kept: dict[str, object] = {}
        """The files that stay, each with all that its verdict depends on."""
        self._lineage: tuple[object, Lineage] | None = None
        """With the identity of the directory, because its name may be used again."""
        self._progress_at_s = host.clock.monotonic_s()

    @property
    def waited_s(self) -> float:
        return self._host.clock.monotonic_s() - self._progress_at_s

    async def list_files(self) -> Listing:
        return await self._run(partial(list_folder, self._disk, self.folder))

    async def usable_segments(self) -> list[Contents]:
        """As :func:`.splice.usable_segments`."""
        listing = await self.list_files()
        if not listing.segments or await self._find_lineage() not in OF_THE_GROUP:
            return []
        return [await self._read(name, first) for name, first in listing.segments.items()]

    async def run(self) -> None:
        """Delete all that is confirmed now.

        Raises:
            QuorumlogError, OSError: the rest has to wait.
        """
        listing = await self.list_files()
        self._contents = {it: self._contents[it] for it in listing.sizes if it in self._contents}
        self._kept = {it: self._kept[it] for it in listing.sizes if it in self._kept}
        if self.folder.source is Source.JOURNAL:
            is_finished = await self._clear_journal(listing)
        elif self._groups.is_deleted(self._group):
            # Otherwise the deletion of the topic would have removed them.
            self.reason = "their topic does not exist"
            return
        else:
            is_finished = await self._clear_log(listing)
        if not is_finished:
            self.reason = _LACKING[self.folder.source] if self._kept else ""
        elif await self._change(self._remove_if_empty):
            _log.info("quarantine_cleared", path=self.folder.path)
        else:
            self.reason = _LACKING[self.folder.source]

    # -- the files of a log --------------------------------------------------------------------

    async def _clear_log(self, listing: Listing) -> bool:
        """Returns whether no file has to wait."""
        committed = await self._committed(self._group, 0)
        names = list(listing.segments)
        shares_start: bool | None = None
        for number, name in enumerate(names):
            contents = await self._read(name, listing.segments[name])
            shares_history = await self._shares_history(contents, committed)
            if shares_start is None and not shares_history:
                shares_start = await self._shares_start(listing, committed)
            floor = 0 if contents.mark is None else contents.mark.commit_floor
            is_compacted = self._groups.is_compacted(self._group)
            is_old = self._is_before_recovery(contents, committed)
            rules = Rules(shares_history, bool(shares_start), floor, is_compacted, is_old)
            basis = (contents.stamps, rules, min(committed.last_index, contents.end.point.index))
            if self._kept.get(name) == basis:
                continue
            following = listing.segments[names[number + 1]] if names[number + 1 :] else None
            parts = None
            if _is_due(contents, following, committed, rules):
                parts = await self._parts_to_keep(contents, committed, rules)
            if parts is None:
                await self._make_room(listing, names[number:])
                return False
            can_cut = self.folder.source is not Source.SEGMENTS and first_index_of(name) is not None
            if parts == [(contents.begin, contents.end)] or (parts and not can_cut):
                self._kept[name] = basis
            else:
                await self._change(partial(self._keep_only, contents, parts))
                self._progress_at_s = self._host.clock.monotonic_s()
        return committed.is_complete

    def _is_before_recovery(self, contents: Contents, committed: Committed) -> bool:
        # A resync into a later generation shows that only by its term at first.
        replica = self._host.replicas.get(self._group)
        term = committed.last_term if replica is None else replica.core.term
        return contents.end.point.index <= first_index_in(term)

    async def _shares_history(self, contents: Contents, committed: Committed) -> bool:
        if self.folder.source is Source.REPAIR or self._is_before_recovery(contents, committed):
            return False
        if self.folder.source is Source.SEGMENTS:
            return True
        return await self._find_lineage() is Lineage.MEMBER

    async def _shares_start(self, listing: Listing, committed: Committed) -> bool:
        start = committed.start
        earlier = [name for name, first in listing.segments.items() if first <= start.index]
        if start.index == 1 or not earlier:
            return False
        contents = await self._read(earlier[-1], listing.segments[earlier[-1]])
        if contents.header is not None and contents.begin.point == start:
            return True
        last = await self._run(partial(segments.find, self._disk, contents, start.index - 1))
        return last is not None and last.end.point == start

    async def _parts_to_keep(
        self, contents: Contents, committed: Committed, rules: Rules
    ) -> _Parts | None:
        """None: a batch has to wait."""
        parts: _Parts = []
        place, is_kept = contents.begin, False

        def note(end: Place, keeps: bool) -> None:
            nonlocal place, is_kept
            if keeps and (is_kept or len(parts) == _MAX_PARTS):
                parts[-1] = parts[-1][0], end
            elif keeps:
                parts.append((place, end))
            place, is_kept = end, keeps

        while batches := await self._run(
            partial(segments.headers_from, self._disk, contents, place)
        ):
            await defer(Work.MAINTENANCE)
            for batch in batches:
                header = batch.header
                if batch.byte_position > place.byte_position:
                    missing = range(place.point.index, header.index)
                    is_lost = not rules.shares_history and await self._lacks(missing, committed)
                    after = Point(
                        header.index, header.base_offset, header.term, header.timestamp_ms
                    )
                    note(Place(batch.byte_position, after), is_lost)
                if committed.needs_header(header.index):
                    committed = await self._committed(self._group, header.index)
                verdict = judge(header, committed, rules)
                if verdict is Verdict.WAIT:
                    return None
                note(batch.end, is_kept if verdict is Verdict.NO_DATA else verdict is Verdict.KEEP)
        if place.byte_position < contents.end.byte_position and not rules.shares_history:
            mark = contents.mark
            is_known = mark is not None and mark.byte_position == contents.end.byte_position
            missing = range(place.point.index, mark.index + 1 if mark and is_known else 0)
            note(contents.end, is_kept or not missing or await self._lacks(missing, committed))
        return parts

    async def _lacks(self, indexes: range, committed: Committed) -> bool:
        """Whether the group may lack the batches that a hole had."""
        index = indexes.start
        while index < indexes.stop:
            if committed.needs_header(index):
                committed = await self._committed(self._group, index)
            header = committed.header_at(index)
            # A recovery or a repair puts gaps and other batches without records in their place.
            if header is None or header.kind is not Kind.RECORDS:
                return True
            index = header.next_index
        return False

    async def _make_room(self, listing: Listing, waiting: Sequence[str]) -> None:
        """Split the next segments, if a resync could fill the disk before they are confirmed."""
        if self.folder.source is not Source.REPLICA or self._group not in self._host.replicas:
            return
        space = await self._run(self._host.disk_space)
        needed_bytes = _SEGMENTS_AHEAD * max(listing.sizes[name] for name in waiting)
        if space is None or space.free_bytes >= needed_bytes:
            return
        piece_bytes = max(space.free_bytes // _PIECES_IN_FREE_SPACE, _MIN_PIECE_BYTES)
        ahead_bytes = 0
        for name in waiting:
            if listing.sizes[name] > 4 * piece_bytes and first_index_of(name) is not None:
                await self._split(await self._read(name, listing.segments[name]), piece_bytes)
                return
            ahead_bytes += listing.sizes[name]
            if ahead_bytes >= needed_bytes:
                return

    async def _split(self, contents: Contents, piece_bytes: int) -> None:
        disk, keys = self._disk, self._keys
        cuts = await self._run(partial(segments.cuts_of, disk, contents, piece_bytes))
        stamps = contents.stamps

        def split_off(start: Place, end: Place) -> Sequence[int]:
            self._prepare_change(contents.path, stamps)
            segments.split_off(disk, contents, start, end, keys)
            return disk.file_stamps([contents.path])

        for start, end in reversed(list(pairwise([*cuts, contents.end]))):
            stamps = await self._change(partial(split_off, start, end))

    # -- a journal -----------------------------------------------------------------------------

    async def _clear_journal(self, listing: Listing) -> bool:
        """Its files are deleted whole. Unreadable entries may be those of any replica."""
        host = self._host
        stored = [it for it in await host.stored_groups() if not self._groups.is_deleted(it)]
        for group in stored:
            if not (await self._committed(group, 0)).is_complete:
                return False
        replicas = [
            host.replicas[it] for it in stored if it in host.replicas and it != METADATA_GROUP
        ]
        has_only_copy = any(each.core.is_only_voter for each in replicas)
        for name, first_index in listing.segments.items():
            if name in self._kept:
                continue
            contents = await self._read(name, first_index)
            entries = await self._run(partial(self._entries_in, contents))
            verdicts = {await self._judge_entries(*each) for each in entries.items()}
            if Verdict.WAIT in verdicts:
                return False
            is_readable = contents.is_intact and contents.header is not None
            if Verdict.KEEP in verdicts or (has_only_copy and not is_readable):
                self._kept[name] = None
            else:
                await self._change(partial(self._keep_only, contents, []))
        return True

    def _entries_in(self, contents: Contents) -> dict[RaftGroupId, list[BatchHeader]]:
        entries: dict[RaftGroupId, list[BatchHeader]] = {}
        for _, write in segments.plain_batches(self._disk, contents, contents.begin, self._keys):
            if write.header.kind is Kind.COMMAND:
                with suppress(ProtocolError):
                    for group, batch in entries_of(write.body):
                        entries.setdefault(group, []).append(batch.header)
        return entries

    async def _judge_entries(self, group: RaftGroupId, headers: list[BatchHeader]) -> Verdict:
        if self._groups.is_deleted(group):
            return Verdict.CONFIRMED
        committed = await self._committed(group, 0)
        replica = self._host.replicas.get(group)
        is_alone = replica is not None and replica.core.is_only_voter
        is_old = headers[0].index < first_index_in(committed.last_term)
        is_compacted = self._groups.is_compacted(group)
        rules = Rules(not (is_alone or is_old), False, 0, is_compacted, is_old)
        for header in headers:
            await defer_if_long(Work.MAINTENANCE)
            if not can_judge(segments.point_after(header), committed, rules):
                return Verdict.WAIT
            if committed.needs_header(header.index):
                committed = await self._committed(group, header.index)
            verdict = judge(header, committed, rules)
            if verdict in (Verdict.WAIT, Verdict.KEEP):
                return verdict
        return Verdict.CONFIRMED

    # -- reading -------------------------------------------------------------------------------

    async def _committed(self, group: RaftGroupId, first_index: int) -> Committed:
        replica = self._host.replicas.get(group)
        if replica is not None and replica.takes_part:
            found: Committed | None = await committed_in(self._host, replica, first_index)
        else:
            found = await self._groups.committed_elsewhere(group, first_index)
        if found is None or found.needs_header(first_index):
            raise Unavailable(f"no replica of Raft group {group} can be read")
        return found

    async def _read(self, name: str, first_index: Index) -> Contents:
        def read() -> Contents:
            path, known = f"{self.folder.path}/{name}", self._contents.get(name)
            if known is None or known.stamps != self._disk.file_stamps([path]):
                # Here, so that the work of a cancelled call is not lost.
                known = self._contents[name] = segments.read_contents(self._disk, path, first_index)
            return known

        return await self._run(read)

    async def _find_lineage(self) -> Lineage:
        may_have_grown = self._groups.may_have_grown(self._group)

        def find() -> Lineage:
            identity = self._disk.identity_of(self.folder.path)
            if self._lineage is None or self._lineage[0] != identity:
                found = find_lineage(self._disk, self.folder, self._host.node_id, self._keys)
                self._lineage = identity, found
            if self._lineage[1] is Lineage.FIRST_MEMBER and not may_have_grown:
                self._lineage = identity, Lineage.MEMBER
            return self._lineage[1]

        return await self._run(find)

    async def _run(self, work: Callable[[], T]) -> T:
        return await self._host.executor.run(work)

    # -- changes, which block ------------------------------------------------------------------

    async def _change(self, work: Callable[[], T]) -> T:
        """Run ``work`` while no takeover reads the files, and no deletion removes them."""
        if self.folder.source is Source.REPLICA and self._lineage is None:
            await self._find_lineage()
        async with self._host.lock_of(self._group):
            covered = partial(self._host.space.reserve.covering, work)
            return await finish(self._host.executor.run(covered))

    def _prepare_change(self, path: str, stamps: Sequence[int]) -> None:
        """Save the lineage, and remove the files that are derived from the segment."""
        disk, directory = self._disk, self.folder.path
        if disk.file_stamps([path]) != stamps:
            raise Unavailable(f"{path} has changed")
        if self._lineage is not None:
            save_lineage(disk, directory, self._lineage[1])
        if self.folder.source is not Source.SEGMENTS:
            stem = f"{directory}/{name_of(path).partition('.')[0]}"
            derived = [stem + suffix for suffix in (INDEX_SUFFIX, TIMES_SUFFIX, POSITIONS_SUFFIX)]
            for each in (*derived, f"{directory}/{LIST_NAME}"):
                with suppress(FileNotFoundError):
                    disk.remove(each)

    def _keep_only(self, contents: Contents, parts: _Parts) -> None:
        disk, directory = self._disk, self.folder.path
        self._prepare_change(contents.path, contents.stamps)
        if self.folder.source is Source.REPLICA and contents.runs:
            # A snapshot may have erased records too. The replica now has what precedes the rest.
            for name in disk.list_directory(directory):
                if snapshot_index_of(name) is not None or is_key_index_name(name):
                    disk.remove(f"{directory}/{name}")
        segments.keep_only(disk, contents, parts, self._keys)

    def _remove_if_empty(self) -> bool:
        """Remove the directory if no records are left in it. Returns whether none are."""
        disk, path = self._disk, self.folder.path
        listing = list_folder(disk, self.folder)
        if not self.is_whole_directory:
            # Backups recognize a repaired log by the folder of the repair, so that stays.
            return not listing.has_records
        is_own = self._lineage is None or self._lineage[1] in OF_THE_GROUP
        if listing.segments or (listing.has_records and not is_own):
            return False
        repairs = [Folder(f"{path}/{it}", Source.REPAIR, self._group) for it in listing.repairs]
        if any(list_folder(disk, each).has_records for each in repairs):
            return False
        if disk.exists(path):
            disk.remove_directory(path)
            disk.sync_directory(parent_of(path))
        return True


def _is_due(contents: Contents, following: int | None, committed: Committed, rules: Rules) -> bool:
    """``following`` is the first index of the next segment. What cannot be read now may be
    readable later, so it waits until the replica has all that it can have been."""
    is_passed = following is not None and following - 1 <= committed.last_index
    if not (contents.is_intact or committed.is_complete or is_passed):
        return False
    return can_judge(contents.end.point, committed, rules)
