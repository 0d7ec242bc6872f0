"""The history of a Raft group over all its nodes, and the checks of it."""

from bisect import bisect_left
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter

from quorumlog._shared.tables.rows import HEADER
from quorumlog.log.format.batch import SPARSE, TRANSACTIONAL, Batch, BatchHeader, Kind, gap_batch
from quorumlog.log.format.records import decode_records
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd, is_transaction_end
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.replication.state_machine import WHOLE_LOG, LogStart
from quorumlog.server.metadata._pb.metadata_pb2 import Command
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.client_state_commands import is_client_state_command
from quorumlog.server.partition.compaction_state import NOT_COMPACTED, CompactionState
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.server.partition.transaction_state import TransactionState
from quorumlog.types import METADATA_GROUP, Index
from sim.loop import SimulationError
from sim.outcomes import Outcomes


class Violation(SimulationError):
    """The system has broken one of its guarantees."""


def is_compacted(batch: Batch) -> bool:
    return batch.header.kind is Kind.GAP or bool(batch.header.flags & SPARSE)


@dataclass(slots=True)
class GroupHistory:
    """The history of one group. It keeps everything, because runs are short."""

    group: int
    leaders: dict[int, str] = field(default_factory=dict)
    """The leader of each term."""
    votes: dict[tuple[str, int], str] = field(default_factory=dict)
    """The candidate that each node voted for in each term."""
    committed: list[Batch] = field(default_factory=list)
    """The batch with index 1 is the first one."""
    committed_in: list[int] = field(default_factory=list)
    """For each committed batch, the term of the node that first committed it."""
    records: list[bytes] = field(default_factory=list)
    """The values of the committed records, by offset. Only a restored table skips offsets."""
    end_offset: int = 0
    starts: list[LogStart] = field(default_factory=lambda: [WHOLE_LOG])
    """The start of the log after each number of applied batches."""
    first_offset: int = 0
    """The records before it are deleted. Later ones may be only in the bucket."""
    compaction: CompactionState = NOT_COMPACTED
    """After the last committed batch."""
    purge_to: int = 0
    """The replicas remove the aborted batches before it."""
    destroyed: set[int] = field(default_factory=set)
    """The indexes that a fault has destroyed on any node."""
    outcomes: Outcomes = field(default_factory=Outcomes)
    on_append: Callable[[Batch], None] = lambda batch: None
    """Called whenever a node has appended a batch."""
    on_commit: Callable[[Batch], None] = lambda batch: None
    """Called once for each committed batch."""
    on_catalog: Callable[[Catalog, int], None] = lambda catalog, start: None
    """Called for each committed command with a catalog, and the start of the log in it."""
    _seen: dict[tuple[int, int], tuple[Batch, int]] = field(default_factory=dict)
    """Each appended batch and the term of the one before it, by its index and term."""
    _restored_gaps: dict[int, bytes] = field(default_factory=dict)
    _restored_runs: dict[int, bytes] = field(default_factory=dict)
    _offset_of: dict[bytes, int] = field(default_factory=dict)
    _after_deletion: dict[bytes, int] = field(default_factory=dict)
    _last_number: dict[bytes, int] = field(default_factory=dict)

    def restore(self, batches: Iterable[Batch]) -> None:
        """Begin with the batches that a restore has written, from index 1 on."""
        for batch in chain.from_iterable(map(self._one_for_each_index, batches)):
            self.appended("restore", batch, self.committed[-1].header.term if self.committed else 0)
            self.commit("restore", batch.header.term, batch)
            if batch.header.kind is Kind.GAP:
                self._restored_gaps[batch.header.index] = bytes(batch.head)
                self.end_offset = batch.header.next_offset

    def _one_for_each_index(self, batch: Batch) -> list[Batch]:
        """A restore from objects puts one gap in the place of all commands that they lack."""
        header = batch.header
        if header.index_count == 1:
            return [batch]
        self._restored_runs[header.index] = bytes(batch.head)
        return [
            gap_batch(Index(index), 1, header.base_offset, 0, header.term, header.timestamp_ms)
            for index in range(header.index, header.next_index)
        ]

    def forget_values(self) -> None:
        """Allow the values so far to be appended once more."""
        self._offset_of.clear()

    def elected(self, node: str, term: int) -> None:
        """Check that a term has only one leader (Raft §5.2, election safety)."""
        before = self.leaders.setdefault(term, node)
        if before != node:
            raise Violation(f"group {self.group}: {before} and {node} both lead in term {term}")

    def voted(self, voter: str, term: int, candidate: str) -> None:
        """Check that a node votes once per term, also after a restart (Raft §5.2)."""
        before = self.votes.setdefault((voter, term), candidate)
        if before != candidate:
            raise Violation(
                f"group {self.group}: {voter} votes for {candidate} in term {term}, "
                f"but has voted for {before}"
            )

    def appended(self, node: str, batch: Batch, prev_term: int) -> None:
        """Check log matching (Raft §5.3).

        Batches with the same index and term are equal, and follow batches of the same term.
        """
        header = batch.header
        first, term_before = self._seen.setdefault((header.index, header.term), (batch, prev_term))
        if bytes(first.head) != bytes(batch.head) or term_before != prev_term:
            raise Violation(
                f"group {self.group}: batch {header.index} of term {header.term} on {node} differs "
                f"from that of other nodes: {header}, after a batch of term {prev_term}"
            )
        self.on_append(batch)

    def has(self, batch: Batch) -> bool:
        """Whether a node has appended this very batch."""
        known = self._seen.get((batch.header.index, batch.header.term))
        return known is not None and bytes(known[0].head) == bytes(batch.head)

    def log_through(self, index: int, term: int) -> list[Batch] | None:
        """Return the log that ends with this index and term, which log matching makes unique.

        None: no node is known to have appended that batch.
        """
        batches = []
        for number in range(index, 0, -1):
            if (number, term) not in self._seen:
                return None
            batch, term = self._seen[number, term]
            batches.append(batch)
        return batches[::-1]

    def originals(self, node: str, batch: Batch) -> list[Batch] | None:
        """Return the committed batches that a compacted batch replaces. None: it is not compacted.

        Checks that it has their terms, offsets and time.
        """
        header = batch.header
        # The gaps of a restore replace nothing.
        if not is_compacted(batch) or self._restored_gaps.get(header.index) == bytes(batch.head):
            return None
        found = self.committed[header.index - 1 : header.last_index]
        if self._restored_runs.get(header.index) == bytes(batch.head):
            return found
        if (
            not (any(self.compaction) or all(self.outcomes.is_aborted(it.header) for it in found))
            or len(found) != header.index_count
            or any(each.header.term != header.term for each in found)
            or any(each.header.kind in (Kind.NOOP, Kind.CONFIG) for each in found)
            or found[0].header.base_offset != header.base_offset
            or found[-1].header.next_offset != header.next_offset
            or not self._has_time_of(header, found[-1].header)
        ):
            raise Violation(f"group {self.group}: {node} has {header} instead of {found}")
        return found

    def _has_time_of(self, header: BatchHeader, last: BatchHeader) -> bool:
        """A repair that cuts a peer's gap to its hole knows only the time of a later batch."""
        is_cut = header.kind is Kind.GAP and last.index in self.destroyed
        later = self.committed[last.index - 1 : None if is_cut else last.index]
        return any(each.header.timestamp_ms == header.timestamp_ms for each in later)

    def commit(self, node: str, term: int, batch: Batch) -> None:
        """Record that ``node`` has committed ``batch`` in ``term``.

        Checks state machine safety (Raft §5.4.3), and that indexes and offsets have no gaps and
        timestamps do not decrease.
        """
        header = batch.header
        number = header.index - 1
        if number < len(self.committed):
            if bytes(self.committed[number].head) != bytes(batch.head):
                raise Violation(
                    f"group {self.group}: {node} commits {header}, but "
                    f"{self.committed[number].header} was committed"
                )
            return
        self._check_continues(node, batch)
        self.committed.append(batch)
        self.committed_in.append(term)
        self.starts.append(self._start_after(node, batch))
        if header.kind is Kind.RECORDS:
            for record in decode_records(header, batch.body):
                # The values in a table repeat, for instance with each renewal of a lease.
                value = None if HEADER in record.headers else record.value
                self._add_record(record.offset, value or b"none at %d" % record.offset)
            if header.flags & TRANSACTIONAL:
                self.outcomes.add_batch(header)
        self.on_commit(batch)

    def _end_transaction(self, end: TransactionEnd) -> None:
        """Check that an end takes the whole open transaction of its producer, or nothing."""
        ended = self.outcomes.add_end(end)
        if end.first_offset != (ended[0].base_offset if ended else None):
            raise Violation(f"group {self.group}: {end} follows the open batches {ended}")
        if end.outcome is Outcome.ABORT:
            # A program sends the values of an aborted transaction again.
            for header in ended:
                for value in self.records[header.base_offset : header.next_offset]:
                    self._offset_of.pop(value, None)

    def _check_removes_nothing_open(self, command: StartCommand) -> None:
        stable_offset = self.outcomes.stable_offset(self.end_offset)
        removed_to = max(command.start_offset, self.compaction.compacted_to, self.purge_to)
        if self.outcomes.open and removed_to > stable_offset:
            raise Violation(f"group {self.group}: {command} passes the open offset {stable_offset}")

    def _start_after(self, node: str, batch: Batch) -> LogStart:
        """Return the start of the log after ``batch``.

        Checks that a command deletes only committed records, and releases only applied batches.
        """
        header, before = batch.header, self.starts[-1]
        if header.kind is not Kind.COMMAND:
            return before
        if self.group == METADATA_GROUP:
            return self._metadata_start_after(node, batch)
        if is_client_state_command(batch.body) or truncation_of(batch.body):
            return before
        if is_transaction_end(batch.body):
            self._end_transaction(TransactionEnd.decode(batch.body))
            return before
        command = StartCommand.decode(batch.body)
        self.compaction = self.compaction.merged(command.compaction)
        if command.transactions:
            purge = TransactionState.decode(command.transactions).purge
            self.purge_to = max(self.purge_to, purge.purge_to)
        self._check_removes_nothing_open(command)
        if command.start_offset > header.base_offset or command.free_index >= header.index:
            raise Violation(f"group {self.group}: {node} commits {command} as {header}")
        self.first_offset = max(self.first_offset, command.first_offset)
        if command.catalog is not None:
            self.on_catalog(command.catalog, command.start_offset)
        return LogStart(
            max(before.offset, command.start_offset), max(before.free_index, command.free_index)
        )

    def _metadata_start_after(self, node: str, batch: Batch) -> LogStart:
        header, before = batch.header, self.starts[-1]
        free_index = Command.FromString(bytes(batch.body)).trim_log.free_index
        if free_index >= header.index:
            raise Violation(f"{node} releases the metadata through {free_index} with {header}")
        return LogStart(before.offset, max(before.free_index, Index(free_index)))

    def complete_from(self, start_index: int) -> int:
        """Return the index from which on the state of a log that begins at ``start_index`` equals
        that of the whole log."""
        if start_index == 1:
            return 0
        before = self.committed[min(start_index - 1, len(self.committed)) - 1].header
        # Both fields never decrease.
        index = max(
            bisect_left(self.starts, before.index, key=attrgetter("free_index")),
            bisect_left(self.starts, before.next_offset, key=attrgetter("offset")),
        )
        if index < len(self.starts):
            return index
        raise Violation(
            f"group {self.group}: a log begins after {before}, but commands allow only "
            f"{self.starts[-1]}"
        )

    def _check_continues(self, node: str, batch: Batch) -> None:
        header = batch.header
        if self.committed:
            last = self.committed[-1].header
            continues = (
                header.index == last.index + 1
                and header.base_offset == last.next_offset
                and header.timestamp_ms >= last.timestamp_ms
                and header.term >= last.term
            )
        else:
            continues = header.index == 1 and header.base_offset == 0
        if not continues:
            raise Violation(
                f"group {self.group}: {node} commits {header} after {self.committed[-1:]}"
            )

    def _add_record(self, offset: int, value: bytes) -> None:
        if offset != self.end_offset:
            raise Violation(f"group {self.group}: offset {offset} follows {self.end_offset - 1}")
        if value in self._offset_of:
            raise Violation(
                f"group {self.group}: offsets {self._offset_of[value]} and {offset} have the same "
                f"value {value!r:.60}: a record was appended twice, or the test does not append "
                "unique values"
            )
        self._offset_of[value] = offset
        self.records.append(value)
        self.end_offset += 1
        self._check_order(value)

    def _check_order(self, value: bytes) -> None:
        """Check that the records of a producer are in the order in which it sent them.

        Their values are ``producer/number``.
        """
        producer, _, number = value.rstrip(b".@").partition(b"/")
        if not number:
            return
        if int(number) <= self._last_number.get(producer, -1):
            raise Violation(
                f"group {self.group}: {value!r} follows number {self._last_number[producer]}"
            )
        self._last_number[producer] = int(number)

    def check_complete(self, node: str, term: int, log: list[Batch]) -> None:
        """Check that a leader has all batches that were committed in earlier terms (Raft §5.4,
        leader completeness)."""
        for number, committed in enumerate(self.committed):
            if self.committed_in[number] >= term:
                return
            if number >= len(log) or bytes(log[number].head) != bytes(committed.head):
                raise Violation(
                    f"group {self.group}: {node} leads in term {term} without batch {number + 1}, "
                    f"committed in term {self.committed_in[number]}"
                )

    def committed_after_deletion(self, batches: Iterable[Batch]) -> None:
        """Note the records of a leader that does not know yet that its topic is deleted.

        Clients get them, but nothing is checked: other nodes may have removed their replicas.
        """
        for batch in batches:
            if batch.header.kind is Kind.RECORDS:
                for record in decode_records(batch.header, batch.body):
                    self._after_deletion[record.value or b""] = record.offset

    def offset_of(self, value: bytes) -> int | None:
        """Return the offset of the committed record with this value, or None."""
        return self._offset_of.get(value, self._after_deletion.get(value))

    def acknowledged(self, offset: int | None, value: bytes) -> None:
        """Check that an acknowledged record is committed, at the acknowledged offset."""
        at = self._offset_of.get(value)
        if at is None or (offset is not None and offset != at):
            raise Violation(
                f"group {self.group}: {value!r} was acknowledged at offset {offset}, "
                f"but {'is not committed' if at is None else f'is at {at}'}"
            )
