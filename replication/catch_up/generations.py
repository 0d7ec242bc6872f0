"""Keeps the log of a recovered Raft group apart from the replicas that it has left behind.

A *recovery* makes one replica the only voter of a group that has lost its majority. The old
majority may return, with committed batches that this replica never had. Raft cannot reconcile the
two logs, so they must never meet (docs/design/failures.md).

Each recovery therefore begins a *generation*, whose terms and indexes are far above all earlier
ones. Generation ``g`` has the terms from ``g * 2**20`` on, and its configuration is at index
``g * 2**32``. So a term or an index shows its generation, and nothing new has to be stored.

A group may also reach such numbers by itself. No rule here is triggered by passing one: each needs
a distance that no two working replicas have, or an exact multiple.
"""

from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from quorumlog.replication.core.messages import AppendRequest, Message
from quorumlog.types import Index, Term

_TERMS: Final = 1 << 20
_INDEXES: Final = 1 << 32
_FAR_TERMS: Final = _TERMS // 2
"""Terms that are this far apart are of different generations."""

_STEP: Final = 4
"""The number of a generation is a multiple of this, plus its :class:`Loss`."""

MAX_NUMBER: Final = 2046
"""Kafka clients get the term as a leader epoch, which has 31 bits."""


class Loss(IntEnum):
    """What a recovery loses of the acknowledged batches."""

    NOTHING = 0
    NEWEST = 1
    """Possibly those after the end of the surviving log."""
    EVERYTHING = 2


class Generation(NamedTuple):
    """The history of a group from one recovery on."""

    number: int

    @staticmethod
    def after(term: int, index: int, loss: Loss) -> "Generation":
        """The next generation that begins at least a whole one above ``term`` and ``index``."""
        reached = max(term // _TERMS, index // _INDEXES)
        return Generation(((reached + 1) // _STEP + 1) * _STEP + loss)

    @staticmethod
    def containing(index: int) -> "Generation":
        return Generation(index // _INDEXES)

    @staticmethod
    def beginning_at(index: int) -> "Generation | None":
        number, rest = divmod(index, _INDEXES)
        if rest or number < _STEP or number % _STEP > max(Loss):
            return None
        return Generation(number)

    @property
    def loss(self) -> Loss:
        return Loss(self.number % _STEP)

    @property
    def first_term(self) -> Term:
        return Term(self.number * _TERMS)

    @property
    def first_index(self) -> Index:
        return Index(self.number * _INDEXES)


def is_after_recovery(index: int) -> bool:
    """Whether ``index`` is of a recovered group, or of one with 17 billion batches."""
    return index >= _STEP * _INDEXES


def is_left_behind(term: int, last_index: int, committed_index: int) -> bool:
    """Whether a replica in ``term`` is of an earlier generation than its group, which has committed
    ``committed_index``."""
    return last_index <= committed_index - _INDEXES and term // _TERMS < committed_index // _INDEXES


class Admission(Enum):
    """What a replica does with a message of another term."""

    ACCEPT = auto()
    IGNORE = auto()
    """Without a response, because the sender would adopt the term in it."""
    START_EMPTY = auto()
    """The group has been recovered without this replica, and now adds it again."""


def admission_of(message: Message, term: int, *, has_history: bool) -> Admission:
    """Decide so that a replica enters a later generation only with an empty log and without a vote.

    Args:
        term: the term of the replica.
        has_history: it has batches, or it may vote.
    """
    if abs(message.term - term) < _FAR_TERMS:
        return Admission.ACCEPT
    if message.term < term or not isinstance(message, AppendRequest):
        return Admission.IGNORE
    is_recovered = max(message.prev_index, message.commit_index) >= first_index_in(message.term) > 0
    return Admission.START_EMPTY if is_recovered and has_history else Admission.ACCEPT


def first_index_in(term: int) -> Index:
    """The index at which the generation of ``term`` began."""
    return Generation(term // _TERMS).first_index
