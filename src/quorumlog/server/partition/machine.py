"""The state machine of a partition: the start and the compaction of its log, its producers, its
client state and its objects in the bucket.

Every replica passes its committed batches to :meth:`PartitionMachine.apply`, in order. The records
themselves stay in the log. The state is only what the replicas must agree on about them:

- The *start*: the records before it are deleted, or only in the bucket.
- *Compaction*: how far every replica has to compact.
- The *producers*: their last batches, so that a retry is not appended twice.
- The client state: the fencing token and the checkpoints that clients have stored.
- The catalog: the objects in the bucket.
- Kafka's *transactions*: which are open, and which were aborted.

A draft is a batch that is not appended yet. The leader's reconcilers get their commands from the
methods with that name.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from quorumlog.errors import InvariantViolation, ProtocolError
from quorumlog.log.format.batch import TRANSACTIONAL, Batch, BatchHeader, Draft, Kind
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.protocol.leader_epochs import LeaderEpochs
from quorumlog.replication.state_machine import WHOLE_LOG, LogStart
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.client_state import EMPTY, ClientState
from quorumlog.server.partition.client_state_commands import (
    ClientStateCommand,
    SetCheckpointWithRecords,
    decode_client_state_command,
    is_client_state_command,
)
from quorumlog.server.partition.compaction_state import NOT_COMPACTED, CompactionState
from quorumlog.server.partition.producers import PendingProducers, ProducerMemory, ProducerTable
from quorumlog.server.partition.selections import Selections
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.server.partition.traffic import Traffic
from quorumlog.server.partition.transaction_values import NOT_PURGED, Purge
from quorumlog.server.partition.transactions import Transactions
from quorumlog.server.partition.values import ProduceAck
from quorumlog.server.partition.watchers import Watchers
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.server.partition.counted_blocks import CountedBlocks
    from quorumlog.server.partition.transaction_state import TransactionState

_RECORDS: Final = Kind.RECORDS  # an attribute of an enum is slow

_UNSEEN_PRODUCER_IDS: Final = 1000
"""The cluster may have allocated this many ids that a node does not know yet. A client has invented
any larger id. If it counted as forgotten, the partition would refuse all new producers forever."""


class PartitionMachine:
    """A replication ``StateMachine``. The result of a RECORDS batch is its :class:`ProduceAck` on
    the replica that has proposed it. The result of a command is the new :class:`LogStart` or
    :class:`ClientState`.

    A replica whose first segments were removed can rebuild this state from the rest of its log.
    The command that deleted those segments is always in the rest, and repeats what they contained.
    The same holds for the commands that compaction removes.
    """

    def __init__(
        self,
        next_producer_id: Callable[[], float] = lambda: math.inf,
        producer_memory: Callable[[], ProducerMemory | None] = lambda: None,
    ) -> None:
        """The arguments affect only the commands that a leader proposes.

        Args:
            next_producer_id: returns the id that the cluster allocates next.
            producer_memory: returns which batches the producer table keeps after their records
                have left the log. None: it keeps none.
        """
        self._next_producer_id = next_producer_id
        self._producer_memory = producer_memory
        self.producers = ProducerTable()
        self.pending = PendingProducers(self.producers)
        self.transactions = Transactions()
        self.client_state = EMPTY
        self.compaction = NOT_COMPACTED
        self.catalog: Catalog | None = None
        self._last_consumers: dict[str, int] = {}
        """At the leader: by checkpoint, the id of the consumer that committed last in this term."""
        self.epochs = LeaderEpochs()
        self.traffic = Traffic()
        self._counted: CountedBlocks | None = None
        self._needs_purge = False
        self.selections = Selections()
        self.watchers = Watchers()
        """Told of each committed batch, and when the replica stops leading or closes."""
        self._start = WHOLE_LOG
        self._staged: ClientStateCommand | None = None
        """A checkpoint that takes effect only together with the records of the next batch."""
        self._appended_client_state: ClientState | None = None
        self._proposed_index = 0
        """The index of the last records that this replica has appended as a leader."""

    @property
    def needs_saved_state(self) -> bool:
        return False

    @property
    def counted(self) -> "CountedBlocks":
        """What earlier counts of records have found. Most replicas never count."""
        if self._counted is None:
            from quorumlog.server.partition.counted_blocks import CountedBlocks

            self._counted = CountedBlocks()
        return self._counted

    @property
    def log_start(self) -> LogStart:
        return self._start

    @property
    def first_offset(self) -> Offset:
        """The records before it are deleted. Later ones may be only in the bucket."""
        return self._start.offset if self.catalog is None else self.catalog.start_offset

    @property
    def is_compacted(self) -> bool:
        """Whether the replicas may have different batches at one index."""
        return self.compaction != NOT_COMPACTED or self.transactions.purge != NOT_PURGED

    @property
    def purged_to(self) -> int:
        return self.transactions.purge.purged_to

    @property
    def latest_client_state(self) -> ClientState:
        """At the leader: the client state at the end of its log, including uncommitted commands.

        The leader knows it, because it applied every command before it served or proposed it
        itself.
        """
        return self._appended_client_state or self.client_state

    @property
    def needs_purge(self) -> bool:
        """At the leader: retention would delete much more if aborted records counted."""
        return self._needs_purge

    def request_purge(self) -> None:
        self._needs_purge = True

    def withdraw_purge_request(self) -> None:
        self._needs_purge = False

    def command_appended(self, command: ClientStateCommand) -> None:
        """At the leader: call this after ``command`` was appended."""
        self._appended_client_state = command.applied_to(self.latest_client_state)

    def apply(self, batch: Batch) -> ProduceAck | LogStart | ClientState | None:
        header = batch.header
        if self.watchers.waiting:
            self.watchers.tell()
        if self.selections.readers and not self._is_held_back(header):
            self.selections.applied(batch)
        if self._staged is not None:
            # Any other batch means that the checkpoint's records were lost with their leader.
            if header.kind in (Kind.RECORDS, Kind.GAP):
                self.client_state = self._staged.applied_to(self.client_state)
            self._staged = None
        if header.kind is not _RECORDS:
            return self._command(batch) if header.kind is Kind.COMMAND else None
        if header.producer_id:
            self.producers.applied(header)
            if header.flags & TRANSACTIONAL:
                self.transactions.apply_batch(header)
        if header.index > self._proposed_index:
            return None
        self.pending.applied(header)
        return ProduceAck(header.base_offset, header.timestamp_ms)

    def apply_records(self, batches: Sequence[Batch]) -> None:
        """As :meth:`apply` for each of these RECORDS batches. Most change only the producers."""
        headers = [batch.header for batch in batches]
        is_transactional = any([header.flags & TRANSACTIONAL for header in headers])
        may_be_pending = headers[0].index <= self._proposed_index
        if (
            is_transactional
            or may_be_pending
            or self.selections.readers
            or self._staged is not None
        ):
            for batch in batches:
                self.apply(batch)
        else:
            self.watchers.tell()
            self.producers.applied_records(headers)

    def _is_held_back(self, header: BatchHeader) -> bool:
        """Whether readers have to wait for the end of a transaction before they get this batch."""
        return self.transactions.first_open_offset is not None or bool(header.flags & TRANSACTIONAL)

    def _release_held_back(self, header: BatchHeader) -> None:
        """The command with this header may have ended transactions."""
        first_open_offset = self.transactions.first_open_offset
        self.selections.release(
            header.base_offset if first_open_offset is None else first_open_offset
        )

    def producers_with(self, producer_id: int) -> PendingProducers:
        """At the leader: :attr:`pending`, unless that has evicted this producer during its open
        transaction. The result then has the batches of the transaction."""
        if self.transactions.is_used and self.pending.next_sequence(producer_id, 0) is None:
            known = self.transactions.latest.open.get(producer_id)
            if known is not None:
                table = ProducerTable()
                table.remember({producer_id: known.entry})
                return PendingProducers(table)
        return self.pending

    def start_draft(self, offset: int, free_index: int) -> Draft:
        """The command that deletes the records before ``offset``.

        Only for a leader that has applied the log through ``free_index``. No transaction before
        ``offset`` may be open."""
        catalog = self.catalog and self.catalog.starting_at(offset)
        return self._draft(offset, free_index, self.compaction, catalog)

    def catalog_draft(self, catalog: Catalog, free_index: int) -> Draft:
        """The command that advances the catalog, and starts the log after its objects. They must be
        stored. Only for a leader that has applied the log through ``free_index``."""
        catalog = catalog.merged(self.catalog).starting_at(self.first_offset)
        return self._draft(catalog.recent[-1].next_offset, free_index, self.compaction, catalog)

    def compaction_draft(self, compaction: CompactionState) -> Draft:
        """The command that advances the compaction to ``compaction``.

        Only for a leader that has applied the log through ``compaction.commands_through``."""
        return self._draft(0, 0, self.compaction.merged(compaction), self.catalog)

    def purge_draft(self, purge: Purge) -> Draft:
        """The command that advances the purge of aborted batches to ``purge``."""
        return self._draft(0, 0, self.compaction, self.catalog, purge)

    def _draft(
        self,
        offset: int,
        free_index: int,
        compaction: CompactionState,
        catalog: Catalog | None,
        purge: Purge = NOT_PURGED,
    ) -> Draft:
        """Make the command. It repeats the whole state, because it may remove earlier commands."""
        offset = max(offset, self._start.offset)
        free_index = max(free_index, self._start.free_index)
        memory = self._producer_memory()
        command = StartCommand(
            Offset(offset),
            Index(free_index),
            self.producers.forgotten_through,
            self.latest_client_state,
            compaction,
            catalog,
            {} if memory is None else self.producers.recent_before(offset, memory),
        )
        limit = self._next_producer_id() + _UNSEEN_PRODUCER_IDS
        forgotten_now = self.producers.largest_id_before(command.remembered_from, limit)
        if forgotten_now > command.forgotten_through:
            command = replace(command, forgotten_through=forgotten_now)
        transactions = self.transactions.repeated(command.first_offset, purge, memory)
        if transactions:
            command = replace(command, transactions=transactions)
        return Draft.of(command.encode(), kind=Kind.COMMAND)

    def _command(self, batch: Batch) -> LogStart | ClientState | None:
        from quorumlog.log.format.transaction_end import TransactionEnd, is_transaction_end

        try:
            if is_transaction_end(batch.body):
                self.transactions.apply_end(TransactionEnd.decode(batch.body), batch.header)
                self._release_held_back(batch.header)
                return None
            if is_client_state_command(batch.body):
                return self._change_client_state(decode_client_state_command(batch.body))
            if truncation_of(batch.body) is not None:
                return self._start  # only the key index applies it
            command = StartCommand.decode(batch.body)
            transactions = _transactions_in(command.transactions)
        except ProtocolError as error:
            raise InvariantViolation(
                f"the command at index {batch.header.index} cannot be applied by this release, "
                f"upgrade quorumlog: {error}"
            ) from error
        self._move_start(batch.header, command)
        self.compaction = self.compaction.merged(command.compaction)
        if transactions is not None:
            self.transactions.apply_repeated(transactions, self.first_offset)
            self._release_held_back(batch.header)
        return self._start

    def _change_client_state(self, command: ClientStateCommand) -> ClientState:
        if isinstance(command, SetCheckpointWithRecords):
            self._staged = command
        else:
            self.client_state = command.applied_to(self.client_state)
        return self.client_state

    def _move_start(self, header: BatchHeader, command: StartCommand) -> None:
        before = self._start
        catalog = command.catalog.merged(self.catalog) if command.catalog else self.catalog
        if catalog is not None:
            self.catalog = catalog.starting_at(max(self.first_offset, command.first_offset))
        # Only committed batches may be deleted, and everything before this committed one is. A
        # correct leader never asks for more.
        self._start = LogStart(
            max(before.offset, min(command.start_offset, header.base_offset)),
            max(before.free_index, min(command.free_index, Index(header.index - 1))),
        )
        remembered_from = min(command.remembered_from, self._start.offset)
        self.producers.forget_before(remembered_from, command.forgotten_through)
        self.producers.remember(command.producers)
        # The command repeats the client state for a replica whose log begins after its commands.
        self.client_state = command.client_state

    def snapshot(self) -> bytes:
        producers = self.producers
        transactions = self.transactions.applied
        return PartitionState(
            self._start,
            producers.forgotten_through,
            producers.snapshot(),
            self.client_state,
            self.compaction,
            self._staged,
            self.catalog,
            b"" if transactions is None else transactions.encode(),
        ).encode()

    def restore(self, snapshot: bytes) -> None:
        """Raises ProtocolError: this release cannot read ``snapshot``."""
        state = PartitionState.decode(snapshot)
        transactions = _transactions_in(state.transactions)
        self.producers.restore(state.producers, state.forgotten_through)
        self.transactions.replace(transactions)
        self.catalog = state.catalog
        self._start = state.start
        self.client_state = state.client_state
        self.compaction = state.compaction
        self._staged = state.staged
        self.watchers.tell()
        self.selections.interrupt()

    def appended(self, header: BatchHeader) -> None:
        if header.kind is _RECORDS:
            self._proposed_index = header.index
            self.pending.appended(header)
            self.traffic.count_append(header.record_count, header.body_length)

    def note_consumer(self, checkpoint: str, consumer_id: int) -> int:
        """A consumer commits ``checkpoint``. Returns the id of the one before it, or 0."""
        previous_id = self._last_consumers.get(checkpoint, 0)
        self._last_consumers[checkpoint] = consumer_id
        return previous_id

    def forget_consumer(self, checkpoint: str) -> None:
        self._last_consumers.pop(checkpoint, None)

    def leadership_lost(self) -> None:
        self.pending.clear()
        self.transactions.leadership_lost()
        self._last_consumers.clear()
        self.watchers.tell()
        self.selections.interrupt()
        self._appended_client_state = None


def _transactions_in(encoded: bytes) -> "TransactionState | None":
    """Decode that part of a command or a snapshot. Raises ProtocolError."""
    if not encoded:
        return None
    from quorumlog.server.partition.transaction_state import TransactionState

    return TransactionState.decode(encoded)
