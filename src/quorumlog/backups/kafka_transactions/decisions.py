"""Chooses which of Kafka's transactions a restore commits. This module does no I/O.

One table has ordered all decisions. So the restore keeps the commits up to one revision, the
*limit*, and aborts every other transaction. The limit is before the first commit of which some
target may lack a write::

    revision of the commit    5         8         12
    orders/0, copied first    a a end   b
    orders/1, copied later    a end     b b end   c end
                                      ^ the limit: `b` may have had more records in orders/0

For ``cut.py``, the commits are one more log, whose offsets are revisions. Each commit refers to its
writes in the targets, and each batch that applies it in a target refers to the commit. So the limit
also follows whatever else shortens a log. A commit that cannot be cut off raises the limit, and
:meth:`Decisions.warnings` then names the targets that may lack their part.

``traces.py`` explains the terms. A ``group`` in the code is the number of a Raft group.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.backups.cut import UNKNOWN, Outline, Place, Reference, cut
from quorumlog.backups.kafka_transactions.traces import (
    NO_KEY,
    Commit,
    Decided,
    GroupTrace,
    InGroup,
    PartitionTrace,
    TableTrace,
    Trace,
    key_of,
)
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, SHARED_GROUPS
from quorumlog.server.groups.stores.shared import scope_of
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.transactions.pending_offsets import TransactionKey

_COMMITS: Final = -2
"""The number of the log of commits in a cut. No Raft group has it."""

_NO_LIMIT: Final = 1 << 64


class Copies(NamedTuple):
    """What is known about the times of the copies.

    Attributes:
        times_ms: by Raft group, when the target was copied.
        complete_ms: by Raft group, a time before which the copy has all that was committed.
            That may be earlier, because a follower may have been behind.
        oldest_ms: no commit from before this time is given up.
        margin_ms: how far the clocks of two nodes may differ.
        early_index: the table had its batches through this one before any target was last copied.
        trusted_revision: a later leader may have replaced the table's decisions after it.
    """

    times_ms: Mapping[int, int]
    complete_ms: Mapping[int, int]
    oldest_ms: int
    margin_ms: int
    early_index: int = 0
    trusted_revision: int = _NO_LIMIT

    def with_table_behind(self) -> "Copies":
        """For a copy of the table that may be much older than the others. The commits that it
        lacks are not in doubt for that reason, so none is given up."""
        return self._replace(oldest_ms=_NO_LIMIT)


class _Decision(NamedTuple):
    """A commit. ``lacking`` are the Raft groups that may lack some of its writes. It has UNKNOWN if
    the restore does not know all its targets."""

    key: TransactionKey
    revision: int
    time_ms: int
    lacking: tuple[int, ...]


def table_named(metadata: MetadataState, name: str) -> int | None:
    """The Raft group of the table with this name, if there is one."""
    is_table = metadata.has_topic(name) and metadata.topic(name).config.table
    return metadata.partition(name, 0).group if is_table else None


class Decisions:
    """The commits that the copies know. Call :meth:`cut` or :meth:`keep`, which set the limit."""

    def __init__(
        self,
        metadata: MetadataState,
        table: TableTrace,
        targets: Mapping[int, Trace],
        copies: Copies,
    ) -> None:
        """``targets`` has the traces by Raft group. A target without one is ignored. UNKNOWN stands
        for the partitions that are newer than ``metadata``."""
        self._metadata = metadata
        self._table = table
        self._targets = targets
        self._copies = copies
        # A table that was deleted has forgotten everything.
        has_table = table_named(metadata, KAFKA_TRANSACTIONS) is not None
        self._forgotten_to = table.forgotten_to if has_table else _NO_LIMIT
        self._table_end = table.end if has_table else _NO_LIMIT
        in_targets = [key for trace in targets.values() for key in trace.open]
        in_targets += [commit.key for trace in targets.values() for commit in trace.commits]
        self._undecided = table.undecided({key.producer_id for key in in_targets})
        self._existing = [group for group in targets if group != UNKNOWN]
        self._all_complete_ms = min(map(self._complete_ms, self._existing), default=0)
        self._used = [group for group in self._existing if targets[group].reached_revision]
        """The targets that have had a transaction."""
        self._revisions: dict[TransactionKey, int] = {}
        self._decisions: list[_Decision] = []
        self._collect()
        self._outline = self._as_log()

    # -- the limit -----------------------------------------------------------------------------

    def cut(self, logs: Mapping[int, Outline]) -> None:
        """Cut ``logs`` as ``cut.py`` does, so that none has a commit beyond the limit."""
        for group, trace in self._targets.items():
            if trace.commits:
                references = logs[group].references
                references += (
                    Reference(each.place, _COMMITS, self._revision_of(each))
                    for each in trace.commits
                )
                references.sort()
        cut({**logs, _COMMITS: self._outline})

    def keep(self, *, can_undo: bool) -> None:
        """Set the limit for logs that are not cut.

        With ``can_undo``, the caller removes the records of the partitions' commits beyond it.
        Otherwise it is beyond all commits that some target has applied.
        """
        kept: list[Commit] = []
        for trace in self._targets.values():
            if not (can_undo and isinstance(trace, PartitionTrace)):
                kept += trace.commits
            elif (final := trace.last_final_commit) is not None:
                kept.append(final)
        outline = self._outline
        outline.fixed_offset = max([outline.fixed_offset, *map(self._revision_of, kept)])
        cut({_COMMITS: outline})

    @property
    def limit(self) -> int:
        return self._outline.end.offset

    def is_committed(self, key: TransactionKey) -> bool:
        return self._revisions.get(key, _NO_LIMIT) <= self.limit

    def ends_for(self, trace: PartitionTrace) -> list[TransactionEnd]:
        """The commands that end the open transactions of a partition, in their order."""
        ends = []
        for opened in () if trace.state is None else trace.state.open.values():
            key = TransactionKey(opened.producer_id, opened.after_revision)
            outcome, revision = Outcome.ABORT, key.after_revision + 1
            if self.is_committed(key):
                outcome, revision = Outcome.COMMIT, self._revisions[key]
            ends.append(
                TransactionEnd(
                    key.producer_id, opened.epoch, outcome, revision, opened.first_offset
                )
            )
        return sorted(ends, key=attrgetter("revision"))

    # -- for the operator ----------------------------------------------------------------------

    def notes(self) -> list[str]:
        """Tell how many commits are beyond the limit, and have left something in the copies."""
        present = {key for trace in self._targets.values() for key in (*trace.written, *trace.open)}
        count = sum(map(self._is_left_out, present))
        if not count:
            return []
        return [
            f"{KAFKA_TRANSACTIONS}: left out the last {count} of Kafka's committed transactions, "
            "because the copies of some partitions or groups may end before them"
        ]

    def warnings(self, names: Mapping[int, str]) -> list[str]:
        """Name each target that may lack its part of a transaction which the restore commits."""
        kept = (each for each in self._decisions if each.revision <= self.limit)
        counts = Counter(group for each in kept for group in each.lacking)
        for group, trace in self._targets.items():
            counts[group] += sum(map(self._has_lost_outcome, trace.open))
        lines = []
        for group, count in sorted((+counts).items()):
            if group == UNKNOWN:
                lines.append(
                    f"{KAFKA_TRANSACTIONS}: at least {count} of Kafka's transactions may be "
                    "committed only in part, because their partitions and groups are not all known"
                )
            else:
                lines.append(
                    f"{names[group]}: may lack records or offsets of at least {count} of Kafka's "
                    "transactions that are committed elsewhere"
                )
        return lines

    def count_left_out(self, trace: PartitionTrace) -> int:
        """How many commits beyond the limit have records in a partition that is not cut."""
        recent = (each for each in trace.commits if each.time_ms >= self._copies.oldest_ms)
        applied = sum(each.revision > self.limit for each in recent)
        return applied + sum(map(self._is_left_out, trace.open))

    def _is_left_out(self, key: TransactionKey) -> bool:
        return key in self._revisions and not self.is_committed(key)

    def _has_lost_outcome(self, key: TransactionKey) -> bool:
        is_known = key in self._revisions or key in self._table.decided
        return not is_known and self._is_forgotten(key)

    # -- what was committed --------------------------------------------------------------------

    def _collect(self) -> None:
        """Find the commits: in the table, and those that it lacks in the targets."""
        for decided in self._table.commits.values():
            ending = decided.ending
            lacking = tuple(self._lacking_targets(decided))
            self._add(_Decision(key_of(ending), ending.revision, decided.time_ms, lacking))
        applied = [commit for trace in self._targets.values() for commit in trace.commits]
        known = set(self._table.commits)
        # The earliest batch is the nearest to the decision.
        applied.sort(key=attrgetter("time_ms"))
        for commit in applied:
            if commit.revision and commit.revision not in known:
                known.add(commit.revision)
                self._add_unlisted(commit, commit.revision)
        # These are in a group, and in no partition. Their revisions are at least as high as this.
        for commit in applied:
            if not commit.revision and commit.key not in self._revisions:
                earlier = commit.key.after_revision
                if not self._is_forgotten(commit.key):
                    earlier = max(earlier, self._table.end)
                self._add_unlisted(commit, earlier + 1)
        self._decisions.sort(key=attrgetter("revision"))

    def _add(self, decision: _Decision) -> None:
        self._decisions.append(decision)
        if decision.key != NO_KEY:
            self._revisions.setdefault(decision.key, decision.revision)

    def _add_unlisted(self, commit: Commit, revision: int) -> None:
        """Add a commit that the table does not have. Any log may be one of its targets."""
        time_ms = commit.time_ms
        lacking: tuple[int, ...] = ()
        if revision > self._table_end:
            is_whole = time_ms < self._all_complete_ms or all(
                self._has_reached(group, revision, time_ms) for group in self._existing
            )
            lacking = () if is_whole else (UNKNOWN,)
        elif revision <= self._forgotten_to:
            # All targets had the end before the table has forgotten it. So a copy lacks it only if
            # it is much older than that of the table.
            lacking = tuple(
                group
                for group in self._used
                if self._copies.times_ms[group] < time_ms
                and not self._has_reached(group, revision, time_ms)
                and commit not in self._targets[group].commits
            )
        self._add(_Decision(commit.key, revision, time_ms, lacking))

    def _is_forgotten(self, key: TransactionKey) -> bool:
        """Whether the table has decided a transaction that it does not list, and compacted that."""
        return key.after_revision < self._forgotten_to and key not in self._undecided

    def _revision_of(self, commit: Commit) -> int:
        return commit.revision or self._revisions[commit.key]

    # -- what the targets have -----------------------------------------------------------------

    def _lacking_targets(self, decided: Decided) -> Iterator[int]:
        """The Raft groups whose copies may end before the last write of this transaction."""
        if decided.batch_index <= self._copies.early_index:
            return
        ending = decided.ending
        next_group = self._metadata.next_group
        doubtful = {group if group < next_group else UNKNOWN for group in ending.partitions}
        for name in ending.groups:
            table = self._table_without_end(name, key_of(ending))
            if table is not None:
                doubtful.add(table)
        for group in sorted(doubtful):
            if group in self._targets and not self._has_reached(
                group, ending.revision, decided.time_ms
            ):
                yield group

    def _table_without_end(self, name: str, key: TransactionKey) -> int | None:
        """The table of a consumer group, unless its copy has the end of the transaction."""
        own = table_named(self._metadata, GROUP_TABLE + name)
        shared = table_named(self._metadata, SHARED_GROUPS)
        in_shared = InGroup(scope_of(name), key)
        if own is None:
            return None if in_shared in self._ended_in(shared) else shared
        # The shared table also deletes the pending offsets of a group that moves to its own.
        has_end = InGroup("", key) in self._ended_in(own) or self._ended_in(shared).get(in_shared)
        return None if has_end else own

    def _ended_in(self, table: int | None) -> Mapping[InGroup, bool]:
        trace = None if table is None else self._targets.get(table)
        return trace.ended if isinstance(trace, GroupTrace) else {}

    def _has_reached(self, group: int, revision: int, time_ms: int) -> bool:
        """Whether a copy has all that its log had at a decision."""
        has_later_batch = self._targets[group].reached_revision >= revision
        return has_later_batch or time_ms < self._complete_ms(group)

    def _complete_ms(self, group: int) -> int:
        """The copy has all batches from before this time, by the clock of any node."""
        copies = self._copies
        copied_ms = copies.complete_ms.get(group, 0)
        return max(self._targets[group].last_ms, copied_ms) - copies.margin_ms

    def _as_log(self) -> Outline:
        """The commits as a log, in which the one with revision ``r`` has the offset ``r - 1``."""
        end = max((each.revision for each in self._decisions), default=0)
        outline = Outline(Place(end + 1, end), trusted_end=end)
        for decision in self._decisions:
            revision = decision.revision
            if decision.time_ms < self._copies.oldest_ms:
                outline.fixed_offset = revision
            is_untrusted = self._copies.trusted_revision < revision <= self._table.end
            if decision.lacking or is_untrusted:
                outline.wanted.append(_before(revision))
        outline.references = sorted(
            Reference(_before(self._revisions[key]), group, end_offset)
            for group, trace in self._targets.items()
            for key, end_offset in trace.written.items()
            if key in self._revisions
        )
        return outline


def _before(revision: int) -> Place:
    return Place(revision, revision - 1)
