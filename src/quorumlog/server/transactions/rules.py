"""What each request does to a transactional id. These functions do no I/O, and change nothing.

=================  =============  ========  ===================  ==============================
state              initialize     add       commit               abort
=================  =============  ========  ===================  ==============================
Empty              Empty          Ongoing   refused              version 2: CompleteAbort
Ongoing            aborts; Empty  Ongoing   CompleteCommit       CompleteAbort
CompleteCommit     Empty          Ongoing   only a repetition    version 2: CompleteAbort
CompleteAbort      Empty          Ongoing   refused              a repetition, or as in Empty
=================  =============  ========  ===================  ==============================

InitProducerId and a timeout raise the *epoch* of the id, which *fences* the producer: its requests
are refused from then on. In *version 2* of Kafka's transactions (KIP-890), each end raises it too,
and the response has the new one. So no late request can be taken for one of the next transaction.
When the epochs of a producer id are used up, the transactional id gets another one.

An entry from before a restore counts as unknown. Its producer may have gone on in the history that
the backup lacks, and could commit a transaction of which the cluster has only a part.
"""

from collections.abc import Collection
from enum import StrEnum
from typing import NamedTuple

from quorumlog._shared.tables.clock import deadline_ms
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.transaction_keys import (
    ABORTED,
    COMMITTED,
    EMPTY,
    ONGOING,
    Ending,
    Entry,
    Producer,
)
from quorumlog.server.transactions import limits


class Cause(StrEnum):
    """Why the coordinator refuses a request. Nodes send these values to each other."""

    UNKNOWN_PRODUCER = "unknown producer"
    FENCED = "fenced"
    WRONG_STATE = "wrong state"
    NOT_ADDED = "not added"
    """The target is not in the open transaction."""
    LIMIT = "limit"
    BUSY = "busy"
    """Transactions have to end first, or ids to be packed. Only this refusal passes by itself."""


class TransactionRefused(InvalidArgument):
    """A refusal of the coordinator. ``kafka/transactions/calls.py`` has the code of each cause."""

    def __init__(self, cause: Cause, message: str) -> None:
        super().__init__(message)
        self.cause = cause


class NeedsProducerId(Exception):
    """The rule has to be applied again, with a ``new_producer_id`` in its context."""


class Context(NamedTuple):
    """What a rule knows beside the entry.

    Attributes:
        revision: that of the table's next write, which stores the decision.
        restored_revision: that of the table's last restore, or 0.
        now_ms: the clock of the table.
        new_producer_id: an id that no producer has had, or 0 if none was allocated.
    """

    transactional_id: str
    revision: int
    restored_revision: int
    now_ms: int
    wall_ms: int
    new_producer_id: int = 0


class Decision(NamedTuple):
    """The entry after a request, and the end that its targets have to get."""

    entry: Entry
    ending: Ending | None = None


def initialize(
    entry: Entry | None, context: Context, *, sender: Producer | None, timeout_ms: int
) -> Decision:
    """Give the id to a new producer, and abort the transaction of its predecessor.

    With a ``sender``, the present producer asks for a new epoch (KIP-360), and a fenced one is
    refused.
    """
    is_known = entry is not None and not _is_restored(entry, context)
    if entry is not None and is_known and sender not in (None, entry.producer, entry.previous):
        raise _fenced(context)
    ending = None
    if entry is not None and entry.state == ONGOING:
        entry, ending = time_out(entry, context)
    previous = Producer(0, 0)
    if entry is None or not is_known:
        producer = _new_producer(context)
    elif sender is None:
        producer = Producer(entry.producer_id, entry.epoch + 1)
    elif sender == entry.previous:
        # An abort, or an earlier attempt of this request, has raised the epoch already.
        producer, previous = entry.producer, sender
    else:
        producer, previous = Producer(entry.producer_id, entry.epoch + 1), sender
    empty = Entry(
        producer_id=producer.id,
        epoch=producer.epoch,
        timeout_ms=timeout_ms,
        state=EMPTY,
        after_revision=context.revision,
        previous_id=previous.id,
        previous_epoch=previous.epoch,
        began_ms=0,
        began_wall_ms=0,
        partitions=[],
        groups=[],
    )
    return Decision(_with_usable_epoch(empty, context), ending)


def add(
    entry: Entry | None,
    context: Context,
    *,
    sender: Producer,
    partitions: Collection[int],
    groups: Collection[str],
) -> Decision:
    """Add targets to the sender's transaction. The first ones open it."""
    entry = owned_by(sender, entry, context)
    if entry.state != ONGOING:
        # The sender knows its epoch, so any request with the previous one is a late one.
        entry = entry._replace(
            state=ONGOING,
            previous_id=0,
            previous_epoch=0,
            began_ms=context.now_ms,
            began_wall_ms=context.wall_ms,
        )
    entry = entry._replace(
        partitions=sorted({*entry.partitions, *partitions}), groups=sorted({*entry.groups, *groups})
    )
    _check_size(entry)
    return Decision(entry)


def verify(entry: Entry | None, context: Context, *, sender: Producer) -> Decision:
    """Change nothing. The entry has the targets to which the sender may write."""
    return Decision(owned_by(sender, entry, context))


def end(
    entry: Entry | None, context: Context, *, sender: Producer, is_commit: bool, raises_epoch: bool
) -> Decision:
    """Commit or abort the sender's transaction. ``raises_epoch`` is true in version 2."""
    wanted = COMMITTED if is_commit else ABORTED
    if entry is not None and _may_repeat_end(sender, entry, context):
        # Flink repeats a commit of version 2 with a producer that sends version 1.
        if entry.state == wanted and (raises_epoch or is_commit):
            return Decision(_with_usable_epoch(entry, context))
        # A commit that finds an abort has come after a timeout, so its producer is fenced below.
        # Kafka Streams recovers from that error, but not from a wrong state.
        if raises_epoch and not is_commit:
            raise _wrong_state(entry, is_commit)
    entry = owned_by(sender, entry, context)
    # In version 2, a producer cannot know whether a failed batch has opened the transaction.
    if entry.state == ONGOING or (raises_epoch and not is_commit):
        entry, ending = _ended(entry, context, is_commit=is_commit, raises_epoch=raises_epoch)
        return Decision(_with_usable_epoch(entry, context), ending)
    if entry.state == wanted and not raises_epoch:
        return Decision(entry)
    raise _wrong_state(entry, is_commit)


def time_out(entry: Entry, context: Context) -> Decision:
    """Abort the open transaction without its producer. That has to ask for the new epoch, so it
    cannot commit the rest of its records as a transaction of their own."""
    aborted, ending = _ended(entry, context, is_commit=False, raises_epoch=True)
    if _is_restored(entry, context):
        aborted = aborted._replace(after_revision=entry.after_revision)  # it remains unknown
    return Decision(aborted, ending)


def deadline_of(entry: Entry, restored_revision: int) -> int:
    """When an open transaction times out, by the clock of the table."""
    if entry.after_revision <= restored_revision:
        return 0
    return deadline_ms(entry.began_ms, entry.timeout_ms)


def owned_by(sender: Producer, entry: Entry | None, context: Context) -> Entry:
    """Return ``entry`` if ``sender`` is its present producer. Raises TransactionRefused."""
    if entry is None or _is_restored(entry, context) or sender.id != entry.producer_id:
        raise TransactionRefused(
            Cause.UNKNOWN_PRODUCER,
            f"transactional id {context.transactional_id!r} does not have producer {sender.id}, "
            "perhaps because it has expired or the cluster was restored: create a new producer",
        )
    if sender.epoch != entry.epoch or sender.epoch > limits.MAX_EPOCH:
        raise _fenced(context)
    return entry


def _ended(entry: Entry, context: Context, *, is_commit: bool, raises_epoch: bool) -> Decision:
    ended = entry._replace(
        state=COMMITTED if is_commit else ABORTED,
        after_revision=context.revision,
        partitions=[],
        groups=[],
    )
    if raises_epoch:
        ended = ended._replace(
            epoch=entry.epoch + 1, previous_id=entry.producer_id, previous_epoch=entry.epoch
        )
    if not (entry.partitions or entry.groups):
        return Decision(ended)
    ending = Ending(
        transactional_id=context.transactional_id,
        producer_id=entry.producer_id,
        epoch=ended.epoch,
        is_commit=is_commit,
        after_revision=entry.after_revision,
        revision=context.revision,
        partitions=entry.partitions,
        groups=entry.groups,
    )
    return Decision(ended, ending)


def _may_repeat_end(sender: Producer, entry: Entry, context: Context) -> bool:
    """Whether the last end has raised the epoch of ``sender``."""
    has_ended = entry.state in (COMMITTED, ABORTED)
    return has_ended and sender == entry.previous and not _is_restored(entry, context)


def _is_restored(entry: Entry, context: Context) -> bool:
    return entry.after_revision <= context.restored_revision


def _with_usable_epoch(entry: Entry, context: Context) -> Entry:
    if entry.epoch <= limits.MAX_EPOCH:
        return entry
    producer = _new_producer(context)
    return entry._replace(producer_id=producer.id, epoch=producer.epoch)


def _new_producer(context: Context) -> Producer:
    if not context.new_producer_id:
        raise NeedsProducerId
    return Producer(context.new_producer_id, 0)


def _check_size(entry: Entry) -> None:
    id_bytes = sum(len(group.encode()) for group in entry.groups)
    for what, count, limit in (
        ("partitions", len(entry.partitions), limits.MAX_PARTITIONS),
        ("groups", len(entry.groups), limits.MAX_GROUPS),
        ("bytes of group ids", id_bytes, limits.MAX_GROUP_ID_BYTES),
    ):
        if count > limit:
            raise TransactionRefused(
                Cause.LIMIT, f"a transaction must have at most {limit} {what}, not {count}"
            )


def _fenced(context: Context) -> TransactionRefused:
    return TransactionRefused(
        Cause.FENCED,
        f"a later producer has transactional id {context.transactional_id!r}, or the transaction "
        "has timed out",
    )


def _wrong_state(entry: Entry, is_commit: bool) -> TransactionRefused:
    action = "commit" if is_commit else "abort"
    return TransactionRefused(
        Cause.WRONG_STATE, f"there is no transaction to {action}: the state is {entry.state}"
    )
