"""Kafka's transactions in one replica: what readers may see, and what the leader accepts.

A coordinator decides each transaction, at a revision of its table, and then sends its end to
the partitions. A batch opens a transaction only with a *confirmation* of the coordinator that the
partition belongs to it. Otherwise a late batch would open one that no end follows (KIP-890)::

    if transactions.needs_confirmation(draft):
        with transactions.guard(draft.producer_id) as guard:
            after_revision = await ask_the_coordinator()
            broker.produce_in_transaction(..., draft, Confirmation(guard, after_revision))

``after_revision`` separates the transaction from the producer's earlier ones, which may have the
same epoch: their ends have revisions up to it, and its own end has a higher one. So a late or
repeated end changes nothing, and an end that overtakes the confirmation makes the append fail.

``LedPartition`` appends the batches and the ends. The state is in ``transaction_state.py``. Most
nodes never need that module, so it is imported at its first use.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from quorumlog.errors import InvalidArgument, NotLeader, Overloaded, Unavailable
from quorumlog.log.format.batch import BatchHeader, Draft
from quorumlog.server.partition.producer_snapshot import AppliedBatch
from quorumlog.server.partition.producers import ProducerMemory, check_epoch
from quorumlog.server.partition.transaction_values import (
    MAX_ABORTED,
    MAX_OPEN,
    NO_END,
    NOT_PURGED,
    Purge,
)

if TYPE_CHECKING:
    from quorumlog.log.format.transaction_end import TransactionEnd
    from quorumlog.log.reading.aborted import AbortedRanges
    from quorumlog.server.partition.transaction_state import OpenTransaction, TransactionState


class WrongTransactionState(InvalidArgument):
    """A batch is of a transaction that is not open, or is outside the one that is."""


class EarlierTransactionOpen(Unavailable):
    """The end of the producer's previous transaction has not reached the partition yet."""


class Guard:
    """Watches the ends of one producer while the leader waits for a confirmation.

    The state has them too, but may forget them.
    """

    __slots__ = ("ended_revision",)

    def __init__(self) -> None:
        self.ended_revision = 0


class Confirmation(NamedTuple):
    """The coordinator's answer that a partition belongs to the ongoing transaction of a producer.

    Attributes:
        guard: it was taken before the coordinator was asked, and is still held.
        after_revision: the same number for the whole transaction. It is at least the revision of
            the producer's previous end, and below that of its next one. If it equals the former,
            the partition usually needs no command to note it.
        has_own_epoch: the producer has a new epoch for each transaction, as in version 2 of
            Kafka's transactions. Its sequence then begins at 0.
    """

    guard: Guard
    after_revision: int
    has_own_epoch: bool = False


class Transactions:
    """The part of a partition's state machine for transactions.

    Attributes:
        is_used: whether the partition has ever had a batch or an end of a transaction.
        applied: the committed state. None: there was no transaction.
        first_open_offset: where the oldest open transaction in that state begins, if there is one.
    """

    def __init__(self) -> None:
        self.is_used = False
        self.applied: TransactionState | None = None
        self.first_open_offset: int | None = None
        self._appended: TransactionState | None = None
        """At the leader: the state at the end of its log. None: it is the applied one."""
        self._guards: dict[int, list[Guard]] = {}
        self._confirmed: set[int] = set()
        """At the leader: the producers for whose open transactions it has appended a batch."""

    @property
    def aborted(self) -> "AbortedRanges | None":
        """None: no committed batch has the flag TRANSACTIONAL."""
        return None if self.applied is None else self.applied.aborted

    @property
    def open(self) -> "list[OpenTransaction]":
        """The open transactions in the committed log, oldest first."""
        return [] if self.applied is None else list(self.applied.open.values())

    @property
    def purge(self) -> Purge:
        return NOT_PURGED if self.applied is None else self.applied.purge

    @property
    def latest(self) -> "TransactionState":
        """At the leader: the state at the end of its log, to read it."""
        return self._appended or self.applied or _new_state()

    def has_applied(self, producer_id: int, revision: int) -> bool:
        """Whether the committed log has the producer's end with this revision, or a later one."""
        if self.applied is None:
            return False
        known = self.applied.open.get(producer_id)
        is_open = known is not None and known.after_revision < revision
        return not is_open and self.applied.last_ends.get(producer_id, NO_END).revision >= revision

    # -- every replica -------------------------------------------------------------------------

    def apply_batch(self, header: BatchHeader) -> None:
        state = self.applied or _new_state()
        batch = AppliedBatch(
            header.sequence, header.record_count, header.base_offset, header.timestamp_ms
        )
        state.add_batch(header.producer_id, header.producer_epoch, batch)
        self.replace(state)

    def apply_end(self, end: "TransactionEnd", header: BatchHeader) -> None:
        state = self.applied or _new_state()
        state.add_end(end, header.base_offset, header.timestamp_ms)
        self.replace(state)

    def apply_repeated(self, state: "TransactionState", first_offset: int) -> None:
        """Take the ``state`` that a command repeats. The records before ``first_offset`` are
        deleted, perhaps by a command that the leader had not applied when it made this one."""
        state.forget_aborted(first_offset, self.purge)
        self.replace(state)
        if self._appended is not None:
            self._appended.forget_aborted(first_offset, state.purge)

    def replace(self, state: "TransactionState | None") -> None:
        self.applied = state
        self.first_open_offset = None if state is None else state.first_open_offset
        self.is_used = state is not None or self._appended is not None

    # -- the leader ----------------------------------------------------------------------------

    def repeated(self, first_offset: int, purge: Purge, memory: ProducerMemory | None) -> bytes:
        """The state for a command that is appended now, and deletes the records before
        ``first_offset``. Empty if there was no transaction."""
        if not self.is_used:
            return b""
        state = self.latest.copy()
        state.forget_aborted(first_offset, purge)
        state.forget_ends(memory)
        return state.encode()

    def needs_confirmation(self, draft: Draft) -> bool:
        """Whether the transactional ``draft`` would open a transaction, or is the first that this
        leader gets of it. What it has found open may be an earlier one, whose end a repair has
        removed. Raises ProducerFenced."""
        return self._opens(draft) or draft.producer_id not in self._confirmed

    def _opens(self, draft: Draft) -> bool:
        self.check_not_fenced(draft)
        known = self.latest.open.get(draft.producer_id)
        return known is None or known.epoch != draft.producer_epoch

    @contextmanager
    def guard(self, producer_id: int) -> Iterator[Guard]:
        """Take this before asking the coordinator, and hold it until the batch is appended."""
        guard = Guard()
        all_guards = self._guards  # a change of the leader replaces the dictionary
        all_guards.setdefault(producer_id, []).append(guard)
        try:
            yield guard
        finally:
            all_guards[producer_id].remove(guard)
            if not all_guards[producer_id]:
                del all_guards[producer_id]

    def check_not_fenced(self, draft: Draft) -> None:
        """Raise ProducerFenced if an end or an open transaction has a higher epoch."""
        producer_id, latest = draft.producer_id, self.latest
        epoch = latest.last_ends.get(producer_id, NO_END).epoch
        if producer_id in latest.open:
            epoch = max(epoch, latest.open[producer_id].epoch)
        check_epoch(producer_id, epoch, draft.producer_epoch)

    def check_outside(self, draft: Draft) -> None:
        """Raise ProducerFenced or WrongTransactionState unless the producer of ``draft`` may
        append it without a transaction."""
        self.check_not_fenced(draft)
        if draft.producer_id in self.latest.open:
            raise WrongTransactionState(
                f"producer {draft.producer_id} has an open transaction, and this batch is not "
                "transactional: commit or abort the transaction first"
            )

    def admit(self, draft: Draft, confirmation: Confirmation | None) -> "TransactionEnd | None":
        """Check a transactional batch. Returns the command that has to come right before it, if the
        replicas could not tell ``after_revision`` otherwise.

        Raises:
            WrongTransactionState: its transaction has ended, or is not confirmed.
            NotLeader: the leader has changed since the guard was taken.
            ProducerFenced, EarlierTransactionOpen, Overloaded.
        """
        producer_id, epoch, latest = draft.producer_id, draft.producer_epoch, self.latest
        opens = self._opens(draft)
        if confirmation is None:
            if opens:
                raise _not_open(producer_id)
            if producer_id not in self._confirmed:
                raise NotLeader("the leader has changed since the transaction was confirmed")
            return None
        self._check_not_ended(producer_id, confirmation)
        known = latest.open.get(producer_id)
        if known is not None:
            if opens or known.after_revision < confirmation.after_revision:
                raise EarlierTransactionOpen(
                    f"the previous transaction of producer {producer_id} is still being ended: try "
                    "again in a moment"
                )
            return None
        _check_has_room(latest)
        if latest.is_newest_end(producer_id, epoch, confirmation.after_revision):
            return None
        from quorumlog.log.format.transaction_end import Outcome, TransactionEnd

        return TransactionEnd(producer_id, epoch, Outcome.ELSEWHERE, confirmation.after_revision)

    def _check_not_ended(self, producer_id: int, confirmation: Confirmation) -> None:
        guard, latest = confirmation.guard, self.latest
        if guard not in self._guards.get(producer_id, ()):
            raise NotLeader("the leader has changed since the transaction was confirmed")
        revision = max(guard.ended_revision, latest.last_ends.get(producer_id, NO_END).revision)
        if producer_id in latest.open:
            revision = max(revision, latest.open[producer_id].after_revision)
        if revision > confirmation.after_revision:
            raise _not_open(producer_id)

    def resolved(self, end: "TransactionEnd") -> "TransactionEnd":
        """The command for the coordinator's ``end``, which says what it ends in this partition."""
        known = self.latest.open.get(end.producer_id)
        if known is None or end.revision <= known.after_revision:
            return end._replace(first_offset=None)
        return end._replace(first_offset=known.first_offset)

    def batch_appended(self, draft: Draft, base_offset: int, timestamp_ms: int) -> None:
        batch = AppliedBatch(draft.sequence, draft.record_count, base_offset, timestamp_ms)
        self._to_append().add_batch(draft.producer_id, draft.producer_epoch, batch)
        self._confirmed.add(draft.producer_id)

    def end_appended(self, end: "TransactionEnd", offset: int, timestamp_ms: int) -> None:
        self._to_append().add_end(end, offset, timestamp_ms)
        if end.first_offset is not None:
            self._confirmed.discard(end.producer_id)
        self.tell_guards(end)

    def tell_guards(self, end: "TransactionEnd") -> None:
        for guard in self._guards.get(end.producer_id, ()):
            guard.ended_revision = max(guard.ended_revision, end.revision)

    def leadership_lost(self) -> None:
        self._appended = None
        self._guards = {}
        self._confirmed.clear()
        self.is_used = self.applied is not None

    def _to_append(self) -> "TransactionState":
        if self._appended is None:
            self._appended = self.latest.copy()
            self.is_used = True
        return self._appended


def _new_state() -> "TransactionState":
    from quorumlog.server.partition.transaction_state import TransactionState

    return TransactionState()


def _not_open(producer_id: int) -> WrongTransactionState:
    return WrongTransactionState(
        f"the transaction of producer {producer_id} is not open in this partition: abort it, and "
        "begin another one"
    )


def _check_has_room(state: "TransactionState") -> None:
    if len(state.open) >= MAX_OPEN:
        raise Overloaded(
            f"the partition has {MAX_OPEN} open transactions, which is the limit: try again when "
            "some have ended"
        )
    if len(state.aborted) >= MAX_ABORTED:
        raise Overloaded(
            f"the partition has {MAX_ABORTED} aborted transactions whose records are not removed "
            "yet, which is the limit: check that all its replicas are up, and try again"
        )
