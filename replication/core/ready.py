"""The output of the core: what the driver has to do, in order."""

from dataclasses import dataclass

from quorumlog.log.hard_state import HardState
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import Message
from quorumlog.types import Index, NodeId, Term


@dataclass(frozen=True, slots=True)
class BecameLeader:
    """This node leads in ``term``. The no-op that opens the term is in its log."""

    term: Term


@dataclass(frozen=True, slots=True)
class SteppedDown:
    """This node led in ``term`` and no longer does. Its uncommitted batches may or may not
    survive."""

    term: Term


@dataclass(frozen=True, slots=True)
class LeaderChanged:
    """This node knows ``leader`` as the leader of ``term``; None: it knows no leader."""

    leader: NodeId | None
    term: Term


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """This configuration applies from now on. Until it is committed, the previous one may apply
    again."""

    members: Members


@dataclass(frozen=True, slots=True)
class ReadConfirmed:
    """Read ``number`` may be answered once ``index`` is applied.

    Reads that are not confirmed when this node steps down never will be.
    """

    number: int
    index: Index


@dataclass(frozen=True, slots=True)
class Unquiesced:
    """This member was quiesced, and has its timers again."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """The log has every batch again that this member ever acknowledged in its group."""


Event = (
    BecameLeader
    | SteppedDown
    | LeaderChanged
    | MembersChanged
    | ReadConfirmed
    | Unquiesced
    | Recovered
)


@dataclass(slots=True)
class Ready:
    """Everything that is new since the last Ready.

    The driver sends ``messages`` at once. It saves ``hard_state`` (fsync), then sends
    ``hard_state_messages`` and calls ``hard_state_saved()``. If no save is needed or in progress,
    it sends them at once. It flushes the log, but never before the hard state of the same Ready is
    saved, and only then sends ``durable_messages`` and calls ``persisted()``. It may take further
    Readies before a save or a flush ends. The messages of each kind are sent in order. A save does
    not wait for a flush in progress.
    """

    hard_state: HardState | None
    messages: tuple[tuple[NodeId, Message], ...]
    hard_state_messages: tuple[tuple[NodeId, Message], ...]
    """They rely on term and vote, and on no batch that is not durable."""
    durable_messages: tuple[tuple[NodeId, Message], ...]
    commit_index: Index
    events: tuple[Event, ...]


class Outbox:
    """The outputs that a core collects until its driver takes them as a ``Ready``."""

    def __init__(self, commit_index: Index) -> None:
        self.messages: list[tuple[NodeId, Message]] = []
        """Sent at once: they rely on nothing that is not durable."""
        self.hard_state_messages: list[tuple[NodeId, Message]] = []
        """Sent once term and vote are durable."""
        self.durable_messages: list[tuple[NodeId, Message]] = []
        """Sent once the log is durable, too."""
        self.events: list[Event] = []
        self.hard_state_changed = False
        self.taken_commit_index = commit_index

    @property
    def is_empty(self) -> bool:
        return not (
            self.durable_messages
            or self.hard_state_changed
            or self.messages
            or self.hard_state_messages
            or self.events
        )

    def request_save(self) -> None:
        """Term or vote have changed."""
        self.hard_state_changed = True

    def take_acknowledgements(self) -> list[tuple[NodeId, Message]]:
        """Take ``durable_messages`` without a Ready, if they are the only output. Otherwise take
        none, because they must not overtake the save of their term."""
        if self.hard_state_changed or self.messages or self.hard_state_messages or self.events:
            return []
        taken, self.durable_messages = self.durable_messages, []
        return taken

    def take(self, term: Term, vote: NodeId | None, commit_index: Index) -> Ready:
        ready = Ready(
            HardState(term, vote) if self.hard_state_changed else None,
            tuple(self.messages),
            tuple(self.hard_state_messages),
            tuple(self.durable_messages),
            commit_index,
            tuple(self.events),
        )
        self.messages.clear()
        self.hard_state_messages.clear()
        self.durable_messages.clear()
        self.events.clear()
        self.hard_state_changed = False
        self.taken_commit_index = commit_index
        return ready
