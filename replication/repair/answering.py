"""Reads the batches for which another replica has asked. This replica may be damaged too."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.format.batch import join_batches
from quorumlog.log.holes.patcher import Changing
from quorumlog.log.holes.salvage import salvage, stored_batch
from quorumlog.log.log import Log
from quorumlog.log.segments.disk_errors import Unreadable
from quorumlog.ports import Disk
from quorumlog.replication.catch_up.resync import quarantined_directories
from quorumlog.replication.repair.messages import CopyAnswer, CopyQuestion, Match

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

MAX_ANSWER_BYTES: Final = 1024 * 1024
"""An answer has at least one batch, and otherwise at most this size."""

_CHECKED_SLICES: Final = 4


def read_answer(
    log: Log, question: CopyQuestion, found_damage: Callable[[StorageError], None]
) -> CopyAnswer:
    """The answer, without what only the replica knows. Blocks. It counts only if the log was not
    truncated meanwhile.

    Raises:
        QuorumlogError, Changing: it cannot be told now whether the log has the batches.
    """
    answer = CopyAnswer(
        question.nonce, _match_of(log, question), checked_through=log.start_index - 1
    )
    patcher = log.patcher()
    index = max(question.first_index, log.start_index)
    while index <= min(question.through_index, log.last_index):
        # Before the read, because a compaction may come in between.
        cleaned_to = patcher.cleaned_to(index)
        try:
            batches = log.slice(index, min(question.max_bytes, MAX_ANSWER_BYTES))
        except (Corrupt, Unreadable) as error:
            found_damage(error)
            salvaged = salvage(log, index)
            batches, index = salvaged.first_run, salvaged.next_index
        batches = [each for each in batches if each.header.index <= question.through_index]
        if batches:
            return replace(answer, cleaned_to=cleaned_to, batches=join_batches(batches))
    return answer


def check_batches(
    log: Log, question: CopyQuestion, found_damage: Callable[[StorageError], None]
) -> CopyAnswer:
    """The answer to a question without bytes. Blocks, and raises QuorumlogError."""
    index = max(question.first_index, log.start_index)
    try:
        for _ in range(_CHECKED_SLICES):
            if index > question.through_index:
                break
            if not (batches := log.committed_slice(index, MAX_ANSWER_BYTES)):
                break
            index = batches[-1].header.next_index
    except (Corrupt, Unreadable) as error:
        found_damage(error)
    return CopyAnswer(question.nonce, Match.UNKNOWN, checked_through=index - 1)


def read_quarantined(
    disk: Disk, directory: str, keys: "KeyRing | None", question: CopyQuestion
) -> CopyAnswer | None:
    """The first requested batch from a quarantined copy of the log in ``directory``. Blocks."""
    for kept in reversed(quarantined_directories(disk, directory)):
        with suppress(StorageError, Changing, OSError):
            if (batch := stored_batch(disk, kept, keys, question.first_index)) is not None:
                return CopyAnswer(question.nonce, Match.QUARANTINED, batches=join_batches([batch]))
    return None


def _match_of(log: Log, question: CopyQuestion) -> Match:
    different = Match.NEWER if log.last_term > question.last_term else Match.DIFFERENT
    if question.anchor_index > log.last_index:
        return Match.SAME if log.last_term == question.anchor_term else different
    if question.anchor_index < log.start_index - 1:
        return Match.UNKNOWN
    try:
        term = log.term_at(question.anchor_index)
    except (Corrupt, Unreadable):
        return Match.UNKNOWN
    return Match.SAME if term == question.anchor_term else different
