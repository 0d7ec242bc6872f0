"""The states of a ``PartitionReader``, and the transitions between them.

::

    CREATED --> FINDING_LEADER --> CATCHING_UP <--> ON_SHARED_STREAM
                     ^                  ^                  | refused
                     |                  +--------> ON_OWN_STREAM
                BACKING_OFF <-- a failed call or stream

A reader that falls behind on a stream catches up again, because only those calls wait for room in
the consumer's budget. A ``seek`` replaces the reader, so nothing follows ``ENDED`` or ``FAILED``.
"""

from enum import Enum
from typing import Final

from quorumlog.errors import InvariantViolation


class ReaderState(Enum):
    CREATED = "its task has not begun"
    FINDING_LEADER = "it looks up the leader of its partition"
    CATCHING_UP = "it reads a backlog, or polls a follower"
    ON_SHARED_STREAM = "it waits for records on the client's Tail stream to the node"
    ON_OWN_STREAM = "it waits for records with Consume"
    BACKING_OFF = "an attempt has failed, and it waits before the next one"
    ENDED = "it has fetched all records up to its end"
    FAILED = "it has a final error, or was cancelled"


_AFTER_READING: Final = {ReaderState.BACKING_OFF, ReaderState.ENDED, ReaderState.FAILED}
_TRANSITIONS: Final[dict[ReaderState, set[ReaderState]]] = {
    ReaderState.CREATED: {ReaderState.FINDING_LEADER, ReaderState.ENDED, ReaderState.FAILED},
    ReaderState.FINDING_LEADER: {
        ReaderState.CATCHING_UP,
        ReaderState.ON_SHARED_STREAM,  # one of many readers begins there
        ReaderState.BACKING_OFF,
        ReaderState.FAILED,
    },
    ReaderState.CATCHING_UP: {
        ReaderState.ON_SHARED_STREAM,
        ReaderState.ON_OWN_STREAM,
        ReaderState.FINDING_LEADER,  # the leader came into doubt during a wait for the budget
        *_AFTER_READING,
    },
    ReaderState.ON_SHARED_STREAM: {
        ReaderState.CATCHING_UP,
        ReaderState.ON_OWN_STREAM,
        *_AFTER_READING,
    },
    ReaderState.ON_OWN_STREAM: {ReaderState.CATCHING_UP, *_AFTER_READING},
    ReaderState.BACKING_OFF: {ReaderState.FINDING_LEADER, ReaderState.FAILED},
    ReaderState.ENDED: set(),
    ReaderState.FAILED: set(),
}


def check_transition(old: ReaderState, new: ReaderState) -> None:
    if new not in _TRANSITIONS[old]:
        raise InvariantViolation(f"a partition reader cannot go from {old.name} to {new.name}")
