"""The messages by which a replica asks another one for copies of batches.

One byte for the type, then the fields in the order of their classes, each u64 and little-endian.
The answer ends with the batches, as in the log but not encrypted. The messages belong to no term,
so any two replicas of a group may exchange them, with or without a leader.
"""

import struct
from dataclasses import astuple, dataclass
from enum import IntEnum
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.replication.catch_up.messages import COPY_ANSWER, COPY_QUESTION
from quorumlog.types import Buffer

_QUESTION: Final = struct.Struct("<B7Q")
_ANSWER: Final = struct.Struct("<B6Q")


class Match(IntEnum):
    """How the log from which an answer was read compares with the anchor of the question."""

    UNKNOWN = 0
    SAME = 1
    """It has that batch, or ends before it in the same term. So both logs are equal up to there
    (Raft §5.3)."""
    DIFFERENT = 2
    """It has another batch there, or ends before it in another term."""
    QUARANTINED = 3
    """It was given up, and may be of another history."""
    NEWER = 4
    """It is different, and ends in a later term than the log of the question."""


@dataclass(frozen=True, slots=True)
class CopyQuestion:
    """Asks for about ``max_bytes`` of the batches from ``first_index`` through ``through_index``.

    The *anchor* is the last of them, or a later batch of the sender whose term it knows.
    ``last_term`` is that of the sender's log. With a ``max_bytes`` of 0, it only asks how far the
    receiver can read them.
    """

    nonce: int
    first_index: int
    through_index: int
    max_bytes: int
    anchor_index: int
    anchor_term: int
    last_term: int

    def encode(self) -> bytes:
        return _QUESTION.pack(COPY_QUESTION, *astuple(self))


@dataclass(frozen=True, slots=True)
class CopyAnswer:
    """Consecutive batches, from the first requested one that the replica has intact.

    Attributes:
        cleaned_to: their segment is compacted by all keys before this offset.
        purged_to: the log has no aborted batch before this offset.
        checked_through: the requested batches through this index are committed and deleted. For a
            question without bytes, they may also be intact.
    """

    nonce: int
    match: Match
    commit_index: int = 0
    cleaned_to: int = 0
    purged_to: int = 0
    checked_through: int = 0
    batches: Buffer = b""

    def encode(self) -> bytes:
        numbers = self.commit_index, self.cleaned_to, self.purged_to, self.checked_through
        return _ANSWER.pack(COPY_ANSWER, self.nonce, self.match, *numbers) + bytes(self.batches)


def is_copy_message(payload: Buffer) -> bool:
    return len(payload) > 0 and payload[0] in (COPY_QUESTION, COPY_ANSWER)


def decode_copy_message(payload: Buffer) -> CopyQuestion | CopyAnswer:
    """The batches of an answer are a view of ``payload``, and are not checked.

    Raises:
        ProtocolError: ``encode`` does not produce this.
    """
    if not is_copy_message(payload):
        raise ProtocolError("unknown message about a repair")
    view = memoryview(payload).toreadonly()
    try:
        if view[0] == COPY_ANSWER:
            _, nonce, match, commit_index, cleaned_to, purged_to, checked = _ANSWER.unpack_from(
                view
            )
            batches = view[_ANSWER.size :]
            return CopyAnswer(
                nonce, Match(match), commit_index, cleaned_to, purged_to, checked, batches
            )
        question = CopyQuestion(*_QUESTION.unpack(view)[1:])
    except (struct.error, ValueError) as error:
        raise ProtocolError(f"a message of type {view[0]} is invalid: {error}") from error
    if not 0 < question.first_index <= question.through_index <= question.anchor_index:
        raise ProtocolError(f"{question} has no valid range")
    return question
