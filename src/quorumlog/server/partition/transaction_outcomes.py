"""Finds out from the batches of a log which of Kafka's transactions have committed.

Programs that read the files of a replica use this, because they have no state machine. Whatever
decides a batch comes after it in the log: the end of its transaction, or, if compaction has removed
that, a start command that repeats the state. So the batches may begin anywhere.

A batch that nothing decides is *undecided*: its transaction is open, or its end was lost to damage.
It never counts as committed, whatever the later transactions of its producer do.
"""

from collections.abc import Iterable
from dataclasses import replace

from quorumlog.errors import ProtocolError, StorageError
from quorumlog.log.format.batch import (
    TRANSACTIONAL,
    Batch,
    BatchHeader,
    Kind,
    gap_batch,
    toggle_transactional,
)
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd, is_transaction_end
from quorumlog.log.reading.aborted import AbortedRange, AbortedRanges
from quorumlog.server.partition.start_command import StartCommand, repeats_transactions
from quorumlog.server.partition.transaction_state import TransactionState


class TransactionOutcomes:
    """What the batches that were added so far say. Unlike a replica, it forgets no aborted range,
    because its reader may still have a file open that compaction has replaced."""

    def __init__(self, batches: Iterable[Batch] = ()) -> None:
        self._offsets: range | None = None
        """The offsets of the added batches."""
        self._open: dict[int, int] = {}
        """By producer id: the offset of its first batch since its last end."""
        self._unended: list[AbortedRange] = []
        """Batches that have no end, although a later transaction of their producer has one."""
        self._aborted = AbortedRanges()
        self._repeated: TransactionState | None = None
        """The state in the newest start command. It also covers the records in object storage."""
        for batch in batches:
            self.add(batch)

    @property
    def first_undecided_offset(self) -> int | None:
        unended = (each.first_offset for each in self._unended)
        return min([*self._open.values(), *unended], default=None)

    def add(self, batch: Batch) -> None:
        """Add the next batch, which is decrypted.

        Raises:
            StorageError: it is a command that this release cannot read.
        """
        header = batch.header
        first_offset = header.base_offset if self._offsets is None else self._offsets.start
        if header.flags & TRANSACTIONAL:
            self._open.setdefault(header.producer_id, header.base_offset)
        elif header.kind is Kind.COMMAND:
            try:
                if is_transaction_end(batch.body):
                    self._add_end(TransactionEnd.decode(batch.body), header.base_offset)
                elif repeats_transactions(batch.body):
                    self._add_state(StartCommand.decode(batch.body), header.base_offset)
            except ProtocolError as error:
                raise StorageError(
                    f"the command at index {header.index} decides about transactions, and cannot "
                    f"be read ({error}): use the release that has written the log"
                ) from error
        self._offsets = range(first_offset, header.next_offset)

    def is_committed(self, header: BatchHeader) -> bool:
        """Whether readers may get this batch. One without the flag always counts as committed."""
        if not header.flags & TRANSACTIONAL:
            return True
        producer_id, offset = header.producer_id, header.base_offset
        if self._offsets is None or offset >= self._offsets.stop:
            return False
        if offset < self._offsets.start:
            # It is from object storage, where no batch of an open transaction goes.
            state = self._repeated
            return state is not None and not state.aborted.contains(producer_id, offset)
        is_open = producer_id in self._open and self._open[producer_id] <= offset
        is_unended = any(
            each.producer_id == producer_id and each.first_offset <= offset < each.end_offset
            for each in self._unended
        )
        return not (is_open or is_unended or self._aborted.contains(producer_id, offset))

    def for_readers(self, batch: Batch) -> Batch:
        """The batch without the flag if it is committed, and otherwise a GAP in its place."""
        header = batch.header
        if not header.flags & TRANSACTIONAL:
            return batch
        if self.is_committed(header):
            plain = replace(header, flags=header.flags & ~TRANSACTIONAL)
            return Batch(plain, bytes(toggle_transactional(batch.head)), batch.body)
        index, offset = header.index, header.base_offset
        return gap_batch(index, 1, offset, header.record_count, header.term, header.timestamp_ms)

    def _add_end(self, end: TransactionEnd, end_offset: int) -> None:
        producer_id = end.producer_id
        # The leader notes a transaction elsewhere only while the producer has none open here.
        ends_from = end_offset if end.outcome is Outcome.ELSEWHERE else end.first_offset
        if ends_from is None or producer_id not in self._open:
            return
        seen_from = self._open.pop(producer_id)
        if seen_from < ends_from:
            self._unended.append(AbortedRange(producer_id, seen_from, ends_from))
        if end.outcome is Outcome.ABORT:
            first_offset = max(seen_from, ends_from)
            self._aborted.add(AbortedRange(producer_id, first_offset, end_offset))

    def _add_state(self, command: StartCommand, offset: int) -> None:
        """Decide all batches before the command, except those of its open transactions."""
        state = self._repeated = TransactionState.decode(command.transactions)
        undecided: dict[int, list[AbortedRange]] = {}
        still_open = (AbortedRange(*each, offset) for each in self._open.items())
        for run in (*self._unended, *still_open):
            undecided.setdefault(run.producer_id, []).append(run)
        # The state has forgotten the outcomes of deleted records, but the files may have these.
        deleted_to = command.first_offset
        deleted = (AbortedRange(producer_id, 0, deleted_to) for producer_id in undecided)
        kept = (it._replace(first_offset=max(it.first_offset, deleted_to)) for it in state.aborted)
        for hidden in (*deleted, *kept):
            for run in undecided.get(hidden.producer_id, ()):
                first_offset = max(hidden.first_offset, run.first_offset)
                end_offset = min(hidden.end_offset, run.end_offset)
                if first_offset < end_offset:
                    self._aborted.add(AbortedRange(run.producer_id, first_offset, end_offset))
        # An embedded log that was a replica may have removed the batches of an open transaction.
        self._open = {
            producer_id: known.undecided_offset
            for producer_id, known in state.open.items()
            if producer_id in undecided and known.has_undecided_batches
        }
        self._unended = []
