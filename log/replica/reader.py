"""Tells what the directory of a log holds, to ``follow``, ``backup``, ``log dump`` and ``log
verify``. Locks and writes nothing, and the log may be in use.

The segments of a node's replica are not all of it, and not all of them counts::

    |------------ segments ------------|--- journal ---|
    |---------------- committed -----------------|       a new leader may replace the rest

- **The journal** of the node may have the last batches. It has to be read before the segments
  (``journal/beside_node.py``). If it has later batches that do not continue them, the segments have
  lost their end.
- **Committed** are the batches through the commit floor in the mark, and through the entry in the
  node's commit file (``commit_file.py``).

An embedded log has no journal, and no batch of it is ever replaced.

Two more things follow from the commands of a partition, which this package cannot decode: the
aborted transactions (``partition/transaction_outcomes.py``), and the records in object
storage (``backups/uploads.py``). ``backups/node_files.py`` tells which replicas a node should have.

In a cluster with a single node, all durable batches are committed. The commit file says that too,
but it may be lost, and releases before 0.5 wrote none.
"""

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.errors import Corrupt, IncompleteLog, IndexOutOfRange
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.hard_state import read_hard_state
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.journal.beside_node import is_running, place_of
from quorumlog.log.journal.entries import continuation, stranded
from quorumlog.log.opening.install import install_index_of
from quorumlog.log.ownership import HARD_STATE_NAME, RECOVERING_NAME
from quorumlog.log.replica.commit_file import CommitEntry, KnownCommit
from quorumlog.log.replica.stored import stored_end, stored_headers
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.state_snapshot import load_newest
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.types import METADATA_GROUP, Index, Offset, RaftGroupId, Term

_MAY_CHANGE_MEMBERS: Final = (Kind.CONFIG, Kind.GAP)
"""A gap does not tell which batches it has replaced."""

_ANY_INDEX: Final = (1 << 64) - 1


class Journaled(Protocol):
    """The journal of a node: a ``JournalReading``, or a ``JournalFollower``."""

    def batches_of(self, group: RaftGroupId) -> Iterable[Batch]: ...


class LogEnd(NamedTuple):
    """The index and the offset after the last batch of a log, and the term of that batch."""

    next_index: int
    end_offset: int
    term: int


class Committed(NamedTuple):
    """The last batch that is known to be committed, and the offset after its records."""

    last_index: Index
    end_offset: Offset


class ReplicaReader:
    """The files of one log, which may be a replica. One thread at a time may use it.

    Attributes:
        place: None if the log is not in the directory of a node or of its backup.
        journal: that of the replica's node. The caller sets it, because replicas share one reading.
    """

    def __init__(self, disk: Disk, directory: str, journal: Journaled | None = None) -> None:
        self.place = place_of(disk, directory, with_metadata=True)
        self.journal = journal
        self._disk = disk
        self.directory = directory
        self._commit_entry = None if self.place is None else CommitEntry(disk, *self.place)
        self._alone_through = (Term(0), Index(0))
        """In this term, the node was the only member at this index."""
        self._of_single_node: KnownCommit | None = None
        """Takes the place of a missing entry in the commit file."""

    # Segments and journal.

    def journaled(self) -> list[Batch]:
        """All batches of this replica in the journal. The segments may have some of them."""
        if self.place is None or self.journal is None:
            return []
        return list(self.journal.batches_of(self.place.group))

    def journaled_after(self, end: LogEnd) -> list[Batch]:
        """The batches in the journal that continue segments with this end."""
        return continuation(
            self.journaled(),
            next_index=end.next_index,
            end_offset=end.end_offset,
            last_term=end.term,
        )

    def stranded_after(self, end: LogEnd, saved_term: int = 0) -> list[Batch]:
        """The batches in the journal that are later than ``end``, and do not continue it. With
        ``saved_term``, only those that show a loss (:func:`stranded`)."""
        return stranded(
            self.journaled(),
            next_index=end.next_index,
            end_offset=end.end_offset,
            last_term=end.term,
            saved_term=saved_term,
        )

    # What is missing.

    def check_journaled(self, end: LogEnd) -> None:
        """Raise IncompleteLog if the journal shows that a log with this end has lost batches."""
        if not self.stranded_after(end) or self.place is None or self._has_changed_since(end):
            return
        lost = [batch.header for batch in self.stranded_after(end, self.saved_term())]
        if lost:
            raise IncompleteLog(
                self.directory,
                0,
                f"a log that batches {lost[0].index} to {lost[-1].index} in "
                f"{JournalPaths(self.place.groups).journal} continue (offsets "
                f"[{lost[0].base_offset}, {lost[-1].next_offset}))",
                f"one that ends with batch {end.next_index - 1} at offset {end.end_offset}: its "
                "last segment is missing, or is an older copy",
            )

    def check_segments(self, clock: Clock) -> None:
        """Check that no segment is missing or outdated, as an open of the log does.

        Raises:
            IncompleteLog, Corrupt, StorageError
            UnusableDirectory: the directory cannot be read, or contains no log.
        """
        is_stopped = self.place is not None and not is_running(self._disk, self.place.groups)
        try:
            FollowedLog(
                self._disk, self.directory, clock, is_stopped=is_stopped, needs_keys=False
            ).close()
        except IncompleteLog:
            if not self.is_being_replaced():
                raise

    def is_being_replaced(self) -> bool:
        """Whether the replica gets its log from another one, and so may lack any batch."""
        with suppress(OSError):
            names = self._disk.list_directory(self.directory)
            return RECOVERING_NAME in names or any(install_index_of(name) for name in names)
        return False

    def saved_term(self) -> Term:
        """The newest term that the replica has seen. 0: it has no readable hard state."""
        with suppress(Corrupt, OSError):
            state, _ = read_hard_state(self._disk, f"{self.directory}/{HARD_STATE_NAME}")
            return state.term
        return Term(0)

    def _has_changed_since(self, end: LogEnd) -> bool:
        """Whether the files have moved on from ``end``, or are being replaced or deleted."""
        if self.is_being_replaced():
            return True
        try:
            stored = stored_end(self._disk, self.directory)
        except FileNotFoundError:
            return True
        except (Corrupt, OSError):
            return False
        return stored is None or stored.next_index > end.next_index or stored.mark.term > end.term

    # What is committed.

    def notice_single_node(self, end: LogEnd) -> None:
        """If the commit file is silent about a replica that reaches ``end``, check whether its
        cluster has no other node. Only a change of the members ends that."""
        if self.place is None or self._commit_entry is None or end.next_index == 1:
            return
        known = self._commit_entry.load()
        is_silent = known is None or known.term != end.term
        if is_silent and is_single_node(self._disk, self.place.groups):
            last_index, term = Index(end.next_index - 1), Term(end.term)
            self._of_single_node = KnownCommit(self.place.group, last_index, term, is_alone=True)

    def committed_index(
        self, end: LogEnd, floor: int, headers_from: Callable[[Index], Iterable[BatchHeader]]
    ) -> Index:
        """The last batch that is known to be committed, of a replica that reaches ``end``.

        Args:
            floor: the batches through this one are committed.
            headers_from: returns the headers of the replica from an index on.
        """
        last_index = Index(end.next_index - 1)
        if floor >= last_index:
            return last_index
        known = None if self._commit_entry is None else self._commit_entry.load()
        if known is None or known.term != end.term:
            known = self._of_single_node
        if known is None:
            return Index(floor)
        index = known.commit_index
        if known.is_alone:
            index = self._last_index_alone(known.term, index, last_index, headers_from)
        return Index(max(floor, min(index, last_index)))

    def committed(self, copy: str | None = None) -> Committed | None:
        """How far the segments and the journal are committed, or the segments of a ``copy`` of
        them. None: the end of the log cannot be read."""
        disk, directory = self._disk, copy or self.directory
        with suppress(Corrupt, OSError):
            stored = stored_end(disk, directory)
            if stored is None:
                return None
            mark = stored.mark
            end = LogEnd(mark.index + 1, mark.next_offset, mark.term)
            if stored.next_index > end.next_index:
                for header in stored_headers(disk, directory, end.next_index):
                    end = LogEnd(header.next_index, header.next_offset, header.term)
            tail = [] if copy else [batch.header for batch in self.journaled_after(end)]
            if tail:
                end = LogEnd(tail[-1].next_index, tail[-1].next_offset, end.term)

            def headers_from(index: Index) -> Iterator[BatchHeader]:
                if not tail or index < tail[0].index:
                    for each in stored_headers(disk, directory, index):
                        if not tail or each.index < tail[0].index:
                            yield each
                yield from (each for each in tail if each.index >= index)

            last_index = self.committed_index(end, mark.commit_floor, headers_from)
            if last_index + 1 < end.next_index:
                for following in headers_from(Index(last_index + 1)):
                    return Committed(last_index, following.base_offset)
            return Committed(last_index, Offset(end.end_offset))
        return None

    def is_behind(self, end: LogEnd) -> bool:
        """Whether the node has committed batches of a later term than a log with this end has."""
        known = None if self._commit_entry is None else self._commit_entry.load()
        return known is not None and known.term > end.term

    def _last_index_alone(
        self,
        term: Term,
        index: Index,
        last_index: Index,
        headers_from: Callable[[Index], Iterable[BatchHeader]],
    ) -> Index:
        """The last batch before the members change, after the node was alone at ``index``.

        The only member of a Raft group commits a batch by making it durable. So its records are
        visible at once, and do not wait for the next entry in the commit file.
        """
        if self._alone_through[0] == term:
            index = max(index, self._alone_through[1])
        if index < last_index:
            # The batches may have been deleted. The node then writes a later entry.
            with suppress(IndexOutOfRange, Corrupt):
                for header in headers_from(Index(index + 1)):
                    is_next = header.index == index + 1 and header.index <= last_index
                    if not is_next or header.kind in _MAY_CHANGE_MEMBERS:
                        break
                    index = header.index
        self._alone_through = term, index
        return index


def is_single_node(disk: Disk, groups_directory: str) -> bool:
    """Whether the node has formed its cluster alone, and the members of the metadata have never
    changed. Each node that joins becomes one. False if the files cannot be read."""
    metadata = f"{groups_directory}/{METADATA_GROUP}"
    unreadable = suppress(ValueError, LookupError, TypeError, Corrupt, IndexOutOfRange)
    with IgnoredOSErrors(), unreadable:
        identity = json.loads(read_file(disk, f"{parent_of(groups_directory)}/{IDENTITY_NAME}"))
        if [seat["node_id"] for seat in identity["voters"]] != [identity["node_id"]]:
            return False
        state = load_newest(disk, metadata, _ANY_INDEX).snapshot
        if state is not None and state.configuration:
            return False
        next_index = Index(1 if state is None else state.index + 1)
        for header in stored_headers(disk, metadata, next_index):
            if header.index != next_index or header.kind in (Kind.CONFIG, Kind.GAP):
                return False
            next_index = header.next_index
        return next_index > 1
    return False
