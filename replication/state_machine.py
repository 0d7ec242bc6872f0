"""The state machine of a Raft group: a deterministic function of the committed batches."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.types import Index, Offset


class LogStart(NamedTuple):
    """The start of a group's log. Neither number ever decreases.

    Attributes:
        offset: records before it are deleted, and cannot be read any more.
        free_index: batches through this one may be removed from disk if they contain only deleted
            records, because the members that have to catch up have them.
    """

    offset: Offset
    free_index: Index


WHOLE_LOG: Final = LogStart(Offset(0), Index(0))
"""Nothing is deleted."""


class StateMachine(Protocol):
    """The state that the committed batches of a Raft group produce. Owned by one
    :class:`~quorumlog.replication.replica.Replica`. Called in its event loop."""

    @property
    def needs_saved_state(self) -> bool:
        """Whether a log whose start was deleted is useless without a saved state. Otherwise the
        state is derived from the batches that are left."""
        ...

    def apply(self, batch: Batch) -> object:
        """Apply one committed batch. Called exactly once for each, in log order.

        The result is returned to the caller on this node that proposed the batch. Return errors
        that this caller has to handle. An exception fences the replica.
        """
        ...

    @property
    def log_start(self) -> LogStart:
        """The start of the log according to the applied batches. Only a COMMAND batch changes it,
        and never beyond that batch."""
        ...

    def snapshot(self) -> bytes:
        """The state after the last applied batch. It must not depend on anything else.

        All replicas that have applied the same batches return the same bytes, also after a restart.
        (A replica that has only the end of the log does so as soon as it has applied the command
        that deleted the beginning.) The bytes contain their own kind and version, and are at most
        ``MAX_STATE_BYTES`` (:mod:`quorumlog.log.state_snapshot`). The event loop is blocked during
        the call.
        """
        ...

    def restore(self, snapshot: bytes) -> None:
        """Replace the present state by that of ``snapshot``.

        Called before anything is applied. Also called later, with the state of another replica or
        after damage to the log.

        Raises:
            ProtocolError: this release cannot read the snapshot. Nothing was changed.
        """
        ...

    def appended(self, header: BatchHeader) -> None:
        """This node has appended a batch as the leader. It is not committed yet."""
        ...

    def leadership_lost(self) -> None:
        """Forget batches that were appended and not applied. They may never be committed."""
        ...


@runtime_checkable
class PartwiseSnapshot(Protocol):
    """A state machine whose state may be too large to encode in one turn of the event loop."""

    def snapshot_parts(self) -> Iterator[bytes]:
        """Return :meth:`StateMachine.snapshot` in parts. They have the state at the time of this
        call, although batches are applied before the last part is read."""
        ...


@runtime_checkable
class AppliesRuns(Protocol):
    """A state machine that needs less time for many batches together than for each by itself."""

    def apply_records(self, batches: Sequence[Batch]) -> None:
        """Called instead of :meth:`StateMachine.apply` for consecutive RECORDS batches whose
        results no caller waits for. The state afterwards must be the same."""
        ...


@runtime_checkable
class RecordsInLog(Protocol):
    """A state machine whose records stay in the log, and which needs only their headers. So its
    replicas can remove records, and go on without lost ones."""

    @property
    def first_offset(self) -> Offset:
        """The records before it are deleted. Later ones may be only in the bucket."""
        ...

    @property
    def purged_to(self) -> int:
        """No member has a batch of an aborted transaction before this offset."""
        ...
