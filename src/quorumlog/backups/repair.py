"""Brings the copied logs of a restore into a state that the cluster could have had.

The logs were copied at different times, so one may refer to records that another one lacks. Every
restore of a cluster uses :class:`Repair`, in four steps:

1. The logs are read (:mod:`.history`), and shortened until they agree (:mod:`.cut`).
2. Each open transaction of Kafka is committed or aborted (:mod:`.kafka_transactions`).
3. A table gets back the transactions whose parts a target lacks, so it delivers them again. That is
   a true state too: one in which the delivery was slow.
4. A consumer group or a queue whose position is still beyond the end of its partition moves back to
   that end, so that it skips no new records. Then the cluster never had this state, and
   ``Repair.is_consistent`` is False.

Steps 2 to 4 append batches. ``history.py`` defines the sender, the parts and the targets of a
transaction. When all parts have arrived, the table *forgets* them by deleting their row. A revision
of the table identifies a transaction. A ``group`` in the code is the number of a Raft group.
``UNKNOWN`` replaces that number for a partition that is newer than the restored metadata.

docs/design/backups.md has the reasons.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.rows import PARTS, decode_rows, number_in, numbered
from quorumlog._shared.tables.state import TableState
from quorumlog.backups.contents import remove_states_after
from quorumlog.backups.cut import UNKNOWN, Outline, Place
from quorumlog.backups.history import History, Moment, has_positions, sender_of_part
from quorumlog.backups.kafka_transactions.decisions import Copies, Decisions, table_named
from quorumlog.backups.kafka_transactions.traces import (
    GroupTrace,
    PartitionTrace,
    TableTrace,
    Trace,
)
from quorumlog.backups.selection import Backups
from quorumlog.errors import Corrupt, KeyMissing, ProtocolError, WrongKey
from quorumlog.log.backup.log_copy import shorten
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.log import Log
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.server.groups.rewinding import rewinding_writes
from quorumlog.server.groups.stores.store import GroupRows, scopes_of
from quorumlog.server.metadata.growth import count_machines
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.client_state_commands import SetCheckpoint, client_state_draft
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.server.transactions import pending_offsets
from quorumlog.types import Index, Offset, RaftGroupId

_CLOCK_DIFFERENCE_MS: Final = 60_000
"""A batch counts as written before the first backup if its time is this much earlier."""

_MAX_NAMED: Final = 5

_BATCH_BYTES: Final = 512 * 1024
"""An appended batch ends with the row that reaches this size."""


def clock_margin_ms(metadata: MetadataState) -> int:
    """How far the clocks of two nodes of this cluster may differ."""
    return _CLOCK_DIFFERENCE_MS if count_machines(metadata.nodes()) > 1 else 0


class _LoadedTable(NamedTuple):
    """A table after the replay of its log.

    Attributes:
        forgotten: by revision, the parts that it has forgotten and that their targets lack.
        time_ms, stamp: those of its last rows, with which its clock continues.
    """

    state: TableState
    forgotten: dict[int, list[pb.Part]]
    time_ms: int
    stamp: bytes


class Repair:
    """The repair of the logs of one restore.

    Call :meth:`cut`, and then append :meth:`drafts` to each log. All calls block.

    Attributes:
        notes: what was changed or could not be repaired, for the operator.
        faults: those of the notes that make the result inconsistent.
        is_consistent: False if the result is known not to be a state that the cluster could have
            had, or cannot be checked.
        went_back: whether the backups have records or checkpoints that the result lacks.
    """

    _decisions: Decisions
    """Which of Kafka's transactions commit. :meth:`cut` sets it."""

    def __init__(
        self,
        disk: Disk,
        backups: Backups,
        metadata: MetadataState,
        path_of: Callable[[RaftGroupId], str],
        open_log: Callable[[RaftGroupId], Log],
        *,
        keep_all: bool,
    ) -> None:
        """Each partition of ``metadata`` that has a copy was copied to ``path_of`` its group.

        With ``keep_all``, no record is removed and no checkpoint moves back, even if the result is
        then not consistent.
        """
        self.notes: list[str] = []
        self.faults: list[str] = []
        self.is_consistent = True
        self.went_back = False
        self._keep_all = keep_all
        self._disk = disk
        self._backups = backups
        self._path_of = path_of
        self._open_log = open_log
        self._partitions: dict[int, PartitionInfo] = {}
        self._names: dict[int, str] = {}
        for topic in metadata.topics():
            for each in topic.partitions:
                self._partitions[each.group] = each
                suffix = "" if topic.config.table else f"/{each.partition}"
                self._names[each.group] = topic.name + suffix
        copies = [copy for group, copy in backups.newest.items() if group in self._partitions]
        self._moment = Moment(
            metadata,
            backups.cluster_id,
            oldest_ms=backups.started_ms - clock_margin_ms(metadata),
            point_ms=min((copy.point_ms for copy in copies if copy.point_ms), default=0),
        )
        self._histories: dict[int, History] = {}
        self._ends: dict[int, int] = dict.fromkeys(self._partitions, 0)
        """The end offset of each partition. It is 0 without a copy."""
        self._unknown: set[int] = set()
        """Partitions whose history is not known: they are missing, or cannot be read."""
        self._removed_starts: dict[int, StartCommand] = {}
        """The last command that deletes or compacts, for each log from which the cut has removed
        it."""

    # -- the cut -------------------------------------------------------------------------------

    def cut(self) -> None:
        """Read all logs. Unless ``keep_all``, remove their batches after the cut."""
        outlines: dict[int, Outline] = {}
        for group, partition in self._partitions.items():
            if group in self._backups.newest:
                history = self._read(partition.group)
                if history is not None:
                    majority_end = self._backups.majority_end(partition)
                    history.outline.trusted_end = max(history.committed_end, majority_end)
                    outlines[group] = history.outline
            elif self._backups.is_new(partition):
                outlines[group] = Outline(Place(1, 0), 0)
                self._note(group, "is empty, because it is newer than the backups of its nodes")
            else:
                self._unknown.add(group)
                self.is_consistent = False
        self._ignore_references_to(self._backups.behind, outlines)
        ends = {group: outline.end for group, outline in outlines.items()}
        self._decisions = self._find_decisions(outlines)
        if self._keep_all:
            self._decisions.keep(can_undo=False)
        else:
            for outline in outlines.values():
                self._keep_forgotten_parts(outline)
            self._decisions.cut(outlines)
        for group, outline in outlines.items():
            if outline.end < ends[group]:
                self._shorten(RaftGroupId(group), outline.end, ends[group])
        self._report_parts()
        self._report_moves()
        if not (self._keep_all or self._backups.are_of_leaders):
            self._report_outputs({group for group in ends if outlines[group].end < ends[group]})
        self.notes += self._decisions.notes()
        if torn := self._decisions.warnings(self._names):
            self.notes += torn
            self.faults += torn
            self.is_consistent = False

    def report_deleted(self, topic: Topic) -> None:
        """Name the partitions of a deleted topic that have commits which the restore has left out.
        The cut does not cover such a topic. Call this after :meth:`cut`."""
        if topic.config.table or table_named(self._moment.metadata, KAFKA_TRANSACTIONS) is None:
            return
        for partition in topic.partitions:
            name, trace = (
                f"{topic.name}/{partition.partition}",
                PartitionTrace(self._moment.oldest_ms),
            )
            try:
                with closing(self._open_log(partition.group)) as log:
                    for batch in log.batches(log.start_index):
                        trace.add(batch)
            except (Corrupt, KeyMissing, WrongKey, ProtocolError) as error:
                self.notes.append(f"{name} (deleted): was not checked for transactions: {error}")
                continue
            if count := self._decisions.count_left_out(trace):
                self.notes.append(
                    f"{name} (deleted): has records of {count} of Kafka's transactions that are "
                    "aborted everywhere else. If you bring the topic back, readers may get them"
                )

    def _ignore_references_to(self, behind: frozenset[int], outlines: dict[int, Outline]) -> None:
        """Keep the loss in the copies that are ``behind`` from spreading to intact logs."""
        if not behind:
            return
        self.is_consistent = False
        for outline in outlines.values():
            outline.references = [each for each in outline.references if each.group not in behind]

    def _find_decisions(self, outlines: dict[int, Outline]) -> Decisions:
        """Collect Kafka's transactions from the logs, which are not cut yet."""
        backups, metadata = self._backups, self._moment.metadata
        # The partitions that are newer than all copies are empty.
        targets = {group: Trace() for group in (UNKNOWN, *outlines) if group not in self._histories}
        times_ms = dict.fromkeys(targets, backups.started_ms)
        for group, history in self._histories.items():
            if isinstance(history.trace, Trace):
                targets[group] = history.trace
                copy = backups.newest[history.group]
                times_ms[group] = copy.point_ms or copy.created_ms
        margin_ms = clock_margin_ms(metadata)
        complete_ms = times_ms
        if not backups.are_of_leaders:
            copied = times_ms.keys() & self._histories.keys()
            complete_ms = {group: backups.complete_ms(self._partitions[group]) for group in copied}
        copies = Copies(times_ms, complete_ms, self._moment.oldest_ms, margin_ms)
        table_group = table_named(metadata, KAFKA_TRANSACTIONS)
        if table_group in backups.behind:
            copies = copies.with_table_behind()
        table = self._histories.get(table_group or UNKNOWN)
        if table is None or not isinstance(table.trace, TableTrace):
            return Decisions(metadata, TableTrace(), targets, copies)
        copies = copies._replace(trusted_revision=table.outline.trusted_end)
        copy = backups.newest[table.group]
        if backups.are_of_leaders and copy.point_ms:
            copies = copies._replace(early_index=copy.point_index)
        return Decisions(metadata, table.trace, targets, copies)

    def _report_moves(self) -> None:
        """Report the consumer groups that have left the shared table, and arrived in no copy."""
        for group, history in self._histories.items():
            for table, end in history.moved_out.items():
                if self._ends.get(table, 0) < end:
                    name = self._names.get(table, "a table that no backup knows")
                    self._warn(group, f"lacks the positions of a group that has moved to {name}")

    def _report_outputs(self, shortened: set[int]) -> None:
        """Report the progress of consumers that is newer than the copy of another partition.

        No log shows what a program without transactions has written for an input. So any topic or
        table whose copy ends earlier may lack outputs that the program never writes again.
        """
        complete_ms = {
            group: self._moment.point_ms if group in shortened else self._copy_ms(group)
            for group in self._partitions
            if self._may_have_outputs(RaftGroupId(group))
        }
        for group, history in self._histories.items():
            for subject, time_ms in history.kept_progress.items():
                older = [each for each, ms in complete_ms.items() if ms < time_ms and each != group]
                if older:
                    names = ", ".join(sorted(self._names[each] for each in older)[:_MAX_NAMED])
                    more = " and others" if len(older) > _MAX_NAMED else ""
                    self._warn(
                        group,
                        f"{subject} cannot go back to the earlier copies of {names}{more}, so the "
                        "outputs that were written there meanwhile are lost, unless you move it to "
                        "earliest before its program starts, with `quorumlog group reset` or "
                        "`quorumlog checkpoint set`",
                    )

    def _copy_ms(self, group: int) -> int:
        """The copy of ``group`` has what was written before this time."""
        copy = self._backups.newest.get(RaftGroupId(group))
        return self._moment.point_ms if copy is None else copy.point_ms or copy.created_ms

    def _may_have_outputs(self, group: RaftGroupId) -> bool:
        topic = self._moment.metadata.topic_of(group)
        return not has_positions(topic) and topic.name != KAFKA_TRANSACTIONS

    def _keep_forgotten_parts(self, target: Outline) -> None:
        """Keep the cut from removing parts from ``target`` that compaction has removed from their
        table. The table could not deliver them again.
        """
        for place, group, revision in target.references:
            table = self._histories.get(group)
            if table is None or not table.topic.config.table or table.compacted is None:
                continue
            if revision <= table.compacted.next_offset:
                target.fixed_offset = max(target.fixed_offset, place.offset + 1)

    def _read(self, group: RaftGroupId) -> History | None:
        """Read one log and remember its history. If it cannot be read, warn and return None."""
        with closing(self._open_log(group)) as log:
            self._ends[group] = log.end_offset
            try:
                history = History(log, group, self._backups.newest[group], self._moment)
            except (Corrupt, KeyMissing, WrongKey, ProtocolError) as error:
                self._unknown.add(group)
                self._warn(group, f"was not checked against other partitions: {error}")
                return None
        self._histories[group] = history
        return history

    def _shorten(self, group: RaftGroupId, end: Place, before: Place) -> None:
        """Make a log end at ``end`` instead of ``before``, and read its history again."""
        start = self._histories[group].last_start
        if start is not None and start.batch_index >= end.index:
            self._removed_starts[group] = start.command
        remove_states_after(self._disk, self._path_of(group), end.index - 1)
        shorten(self._disk, self._path_of(group), end.index - 1)
        self._read(group)
        if end.offset < before.offset:
            self.went_back = True
            self._note(
                group,
                f"left out offsets [{end.offset}, {before.offset}), which are newer than the "
                "copies of other partitions",
            )

    def _report_parts(self) -> None:
        """Report the transactions that stay incomplete."""
        senders = {group: set(history.received) for group, history in self._histories.items()}
        for history in self._histories.values():
            for sender, target in history.sent:
                senders.get(target, set()).add(sender)
        for group, history in self._histories.items():
            for sender, revision in history.received.items():
                table = self._moment.table_of(sender)
                if table == UNKNOWN:
                    self._warn(group, "has parts of transactions of a table that no backup knows")
                elif table is not None and revision > self._ends[table]:
                    self._warn(
                        group,
                        f"has parts of transactions that {self._names[table]} lacks, up to its "
                        f"revision {revision}. If they are repeated, their records appear twice",
                    )
            for sender in sorted(senders[group]):
                if self._may_have_forgotten(sender, history):
                    self._warn(
                        group,
                        "may lack parts of transactions: it was copied so much earlier than "
                        f"{self._names[self._moment.table_of(sender) or 0]} that compaction has "
                        "removed them there",
                    )

    def _may_have_forgotten(self, sender: int, target: History) -> bool:
        """Whether ``target`` may lack parts that no log names any more, because compaction has
        removed transactions from the table that are newer than the copy of the target.
        """
        table = self._histories.get(self._moment.table_of(sender) or 0)
        if table is None or table.compacted is None:
            return False
        copy = self._backups.newest[target.group]
        is_behind = target.received.get(sender, 0) < table.compacted.next_offset
        return is_behind and table.compacted.timestamp_ms > (copy.point_ms or copy.created_ms)

    # -- what is appended ----------------------------------------------------------------------

    def drafts(self, group: RaftGroupId, log: Log) -> Iterator[Draft]:
        """Yield the batches that the caller must append to ``log``. A *draft* is a batch that has
        no index or offset yet. Append each before taking the next."""
        history = self._histories.get(group)
        if history is None:
            return
        trace = history.trace
        start = self._removed_starts.get(group)
        if start is not None:
            # The files may already be as this command has ordered. So it is appended again, without
            # anything from the batches that were cut.
            last = Index(log.last_index)
            compaction = start.compaction
            transactions = trace.state if isinstance(trace, PartitionTrace) else None
            command = replace(
                start,
                free_index=min(start.free_index, last),
                client_state=history.client_state,
                compaction=compaction._replace(
                    commands_through=min(compaction.commands_through, last)
                ),
                transactions=b"" if transactions is None else transactions.encode(),
            )
            yield Draft.of(command.encode(), kind=Kind.COMMAND)
        if isinstance(trace, PartitionTrace):
            yield from (end.draft() for end in self._decisions.ends_for(trace))
        for name, earlier in history.earlier_checkpoints.items():
            offset = max(earlier, history.first_offset)
            present = history.client_state.checkpoints.get(name, 0)
            if offset < present and not self._keep_all:
                self.went_back = True
                self._note(
                    group,
                    f"moved checkpoint {name!r} back from {present} to {offset}, where it was when "
                    "other partitions were copied",
                )
                yield client_state_draft(SetCheckpoint(name, Offset(offset), rewind=True))
        if self._needs_rows(history):
            yield from self._rows(history, log)

    def _needs_rows(self, history: History) -> bool:
        """Whether a table has to be changed. Only then is it loaded into memory."""
        if isinstance(history.trace, GroupTrace) and history.trace.pending:
            return True
        has_undelivered = any(
            target == UNKNOWN or self._lacks(target, sender, revision)
            for (sender, target), revision in history.sent.items()
        )
        return has_undelivered or any(
            offset > self._end_of(source.number, source.partition)
            for source, offset in history.positions.items()
        )

    def _lacks(self, target: int | None, sender: int, revision: int) -> bool:
        """Whether ``target`` is known to lack the part with this ``revision`` from ``sender``."""
        if target is None or target == UNKNOWN or target in self._unknown:
            return False
        history = self._histories.get(target)
        return history is None or history.received.get(sender, 0) < revision

    def _end_of(self, first_group: int, partition: int) -> float:
        """Return the end offset of a partition. That of a deleted one is infinite, so that no
        position in it is moved.
        """
        group = self._moment.group_of(first_group, partition)
        return float("inf") if group is None else self._ends.get(group, 0)

    def _rows(self, history: History, log: Log) -> Iterator[Draft]:
        """Yield the batches with the changes to a table: steps 2 to 4 of the module."""
        table = self._load(history.group, log)
        if isinstance(history.trace, GroupTrace):
            yield from self._ends_in_group(history.trace, table)
        writes = {
            **self._undelivered(history.group, table.state, table.forgotten),
            **self._rewound(history, table.state),
        }
        changes = None
        for key, value in writes.items():
            if changes is None:
                changes = Changes(table.state, table.time_ms, table.stamp)
                changes.begin()
            changes.write(key, value)
            if changes.size_bytes >= _BATCH_BYTES:
                yield changes.take_draft()
                changes = None
        if changes is not None:
            yield changes.take_draft()

    def _ends_in_group(self, trace: GroupTrace, table: _LoadedTable) -> Iterator[Draft]:
        """Yield the batches that apply or drop the offsets of Kafka's open transactions."""
        for scope, key in sorted({each.transaction for each in trace.pending.values()}):
            is_commit = self._decisions.is_committed(key)
            while True:
                changes = Changes(table.state, table.time_ms, table.stamp)
                pending_offsets.end(
                    changes, GroupRows(table.state, scope), key, is_commit=is_commit
                )
                if not changes:
                    break
                yield changes.take_draft()

    def _positions_of(self, history: History) -> dict[Source, int]:
        """``History.positions``, with those of Kafka's transactions that the restore commits."""
        positions = history.positions
        if isinstance(history.trace, GroupTrace):
            for transaction, source, position in history.trace.pending.values():
                if self._decisions.is_committed(transaction.key):
                    positions[source] = max(positions.get(source, 0), position)
        return positions

    def _load(self, table: RaftGroupId, log: Log) -> _LoadedTable:
        """Replay the log of a table, and collect the parts that it has to deliver again."""
        state = TableState()
        time_ms = 0
        stamp = b""
        forgotten: dict[int, list[pb.Part]] = {}
        for batch in log.batches(log.start_index):
            rows = list(decode_rows(batch, 0))
            if rows:
                time_ms = rows[0].time_ms
                stamp = rows[0].stamp
            for key, row, *_ in rows:
                # Here the table forgets the parts of a transaction, because it has delivered them.
                if key.startswith(PARTS) and row.value is None and key in state.rows:
                    revision = number_in(key[len(PARTS) :])
                    is_recent = batch.header.timestamp_ms >= self._moment.oldest_ms
                    parts = state.parts[revision].parts
                    lacking = [
                        part for part in parts if self._is_owed(table, revision, part, is_recent)
                    ]
                    if lacking:
                        forgotten[revision] = lacking
                state.set(key, row)
            state.changed_leases.clear()
        state.end = log.end_offset
        return _LoadedTable(state, forgotten, time_ms, stamp)

    def _is_owed(self, table: RaftGroupId, revision: int, part: pb.Part, is_recent: bool) -> bool:
        """Whether the table has to deliver ``part`` again. ``is_recent``: it has forgotten the part
        only since the first backup began.
        """
        sender = sender_of_part(table, part)
        # A part that the restore of an earlier release has lost would now overwrite newer values.
        if not is_recent and sender != self._moment.sender_of(table):
            return False
        return self._lacks(self._moment.target_of(part), sender, revision)

    def _undelivered(
        self, table: RaftGroupId, state: TableState, forgotten: dict[int, list[pb.Part]]
    ) -> dict[bytes, bytes | None]:
        """The rows with which the table delivers all parts that have a target, and no others."""
        wanted = {
            revision: each for revision, each in forgotten.items() if revision not in state.parts
        }
        if wanted:
            self._note(table, f"delivers the parts of {len(wanted)} of its transactions again")
        # A part for a partition that the restored cluster lacks could never be delivered.
        for revision, pending in state.parts.items():
            known = [each for each in pending.parts if self._moment.target_of(each) != UNKNOWN]
            if len(known) < len(pending.parts):
                wanted[revision] = known
        if any(target == UNKNOWN for _, target in self._histories[table].sent):
            self._warn(table, "has transactions with parts for partitions that no backup knows")
        return {
            numbered(PARTS, revision): stored.Parts(parts=parts).SerializeToString() or None
            for revision, parts in sorted(wanted.items())
        }

    def _rewound(self, history: History, state: TableState) -> dict[bytes, bytes | None]:
        """Return the rows that move each position of a consumer group or a queue back to the end of
        its partition, if it is beyond that.
        """
        writes: dict[bytes, bytes | None] = {}
        for source, offset in self._positions_of(history).items():
            end = self._end_of(source.number, source.partition)
            if offset > end:
                self._warn(
                    history.group,
                    f"moved the position in {source.topic}/{source.partition} back from {offset} "
                    f"to {end}, the end of that partition",
                )
                for scope in scopes_of(state) if history.is_shared else [""]:
                    rows = GroupRows(state, scope)
                    for key, value in rewinding_writes(rows, source, int(end)).items():
                        writes[rows.stored_key(key)] = value
        return writes

    def _note(self, group: int, text: str) -> None:
        self.notes.append(f"{self._names[group]}: {text}")

    def _warn(self, group: int, text: str) -> None:
        """Add a note that makes the result count as not consistent."""
        self._note(group, text)
        self.faults.append(self.notes[-1])
        self.is_consistent = False
