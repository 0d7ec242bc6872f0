"""Follows the journal of a node, for a program that follows one of its replicas.

The journal is a log itself, so a second :class:`FollowedLog` reads its new writes. The batches of
the replica stay in memory until its segment has them.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt, ProtocolError, UnusableDirectory
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.journal.anchor import Anchor, JournalPaths, load_anchor
from quorumlog.log.journal.beside_node import (
    ReplicaPlace,
    is_running,
    place_of,
    retry_while_changing,
)
from quorumlog.log.journal.entries import entries_of
from quorumlog.log.journal.reading import check_journal, has_journal
from quorumlog.log.replica.reader import LogEnd, ReplicaReader
from quorumlog.log.segments.mark import Mark
from quorumlog.types import Index, RaftGroupId, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


def follow_log(disk: Disk, directory: str, clock: Clock, keys: "KeyRing | None") -> FollowedLog:
    """Follow the log in ``directory``, and the journal of its node if it is a replica. Raises as
    :class:`FollowedLog`."""
    place = place_of(disk, directory)
    if place is None:
        return FollowedLog(disk, directory, clock, keys)
    reader = ReplicaReader(disk, directory)
    reader.journal = journal = JournalFollower(disk, place, reader, clock, keys)
    is_stopped = not is_running(disk, place.groups)
    log = FollowedLog(disk, directory, clock, keys, journal, is_stopped=is_stopped)
    try:
        reader.check_journaled(LogEnd(*log.end()))
    except BaseException:
        log.close()
        raise
    return log


class JournalFollower:
    """The durable batches of one replica in the journal of its node. One thread at a time may use
    it."""

    def __init__(
        self,
        disk: Disk,
        place: ReplicaPlace,
        reader: ReplicaReader,
        clock: Clock,
        keys: "KeyRing | None",
    ) -> None:
        self._disk = disk
        self._reader = reader
        self._paths = JournalPaths(place.groups)
        self._group = place.group
        self._clock = clock
        self._keys = keys
        self._journal: FollowedLog | None = None
        self._term: Term | None = None
        """The term of the journal that was read last, which tells it from the next one."""
        self._is_first_read = True
        self._next_index = 0
        self._batches: dict[tuple[Term, Index], Batch] = {}

    def refresh(self) -> bool:
        """Read the new writes, and return whether they have batches of the replica.

        Raises:
            UnusableDirectory: the journal is missing.
            IncompleteLog: it is outdated.
            Corrupt, KeyMissing, WrongKey, StorageError, OSError
        """
        count = len(self._batches)
        retry_while_changing(self._disk, self._paths.groups, self._read_new_writes)
        self._is_first_read = False
        return len(self._batches) > count

    def batches_of(self, group: RaftGroupId) -> Iterable[Batch]:
        return self._batches.values() if group == self._group else ()

    def batches_after(self, mark: Mark) -> list[Batch]:
        """The batches that continue a segment which ends at ``mark``. Forgets the earlier ones."""
        self._batches = {
            (term, index): batch
            for (term, index), batch in self._batches.items()
            if (term, index) > (mark.term, mark.index)
        }
        return self._reader.journaled_after(LogEnd(mark.index + 1, mark.next_offset, mark.term))

    def close(self) -> None:
        """Close the files. The next :meth:`refresh` opens them again."""
        if self._journal is not None:
            self._journal.close()
            self._journal = None

    def _read_new_writes(self) -> None:
        if not has_journal(self._disk, self._paths.groups):
            self.close()
            return
        anchor = load_anchor(self._disk, self._paths)
        if anchor is None or anchor.term != self._term:
            self.close()
            self._term = None if anchor is None else anchor.term
            self._next_index = 0
        try:
            if self._journal is None:
                # Any later journal was made by a running node.
                is_stopped = self._is_first_read and not is_running(self._disk, self._paths.groups)
                self._journal = FollowedLog(
                    self._disk, self._paths.journal, self._clock, self._keys, is_stopped=is_stopped
                )
            self._journal.refresh()
            if anchor is not None:
                self._check_matches(self._journal, anchor)
            self._take_batches(self._journal, anchor)
        except UnusableDirectory:
            self.close()
            # A journal that is being created has neither a segment nor an anchor.
            if anchor is not None:
                raise
        except BaseException:
            self.close()
            raise

    def _check_matches(self, journal: FollowedLog, anchor: Anchor) -> None:
        """Raise IncompleteLog if the journal lacks writes that ``anchor`` names."""
        log = journal.readable()
        if not anchor.matches(log.last_term, log.start_index, log.last_index):
            # That proves nothing yet: the mark may lag, or the node may have replaced the anchor.
            check_journal(self._disk, self._paths.groups)

    def _take_batches(self, journal: FollowedLog, anchor: Anchor | None) -> None:
        first_index = max(self._next_index, journal.readable().start_index)
        if anchor is not None:
            first_index = max(first_index, anchor.first_index, anchor.void.get(self._group, 0) + 1)
        for writes in journal.stream(first_index):
            for each in writes:
                if each.header.kind is Kind.COMMAND:
                    self._take_write(each)
                self._next_index = each.header.next_index

    def _take_write(self, found: Batch) -> None:
        try:
            for group, batch in entries_of(found.body):
                if group == self._group:
                    # A copy, because a view would keep the batches of all other groups in memory.
                    copy = Batch(batch.header, bytes(batch.head), bytes(batch.body))
                    self._batches[batch.header.term, batch.header.index] = copy
        except ProtocolError as error:
            expected = f"entries in batch {found.header.index}"
            raise Corrupt(self._paths.journal, 0, expected, str(error)) from error
