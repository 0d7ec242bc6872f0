"""Reads the batches for which another replica has asked. This replica may be damaged too."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.format.batch import join_batches
from quorumlog.log.holes.patcher import Changing
from quorumlog.log.holes.salvage import salvage, stored_batches
from quorumlog.log.log import Log
from quorumlog.log.segments.disk_errors import Unreadable
from quorumlog.log.segments.paths import QUARANTINE_INFIX
from quorumlog.replication.catch_up.resync import OUTDATED, quarantined_directories, read_marker
from quorumlog.replication.quarantine.folders import Folder, Source
from quorumlog.replication.quarantine.lineage import OF_THE_GROUP, find_lineage
from quorumlog.replication.repair.messages import CopyAnswer, CopyQuestion, Match
from quorumlog.types import NodeId, RaftGroupId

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
    disk: Disk, log: Log, group: RaftGroupId, node_id: NodeId, question: CopyQuestion
) -> CopyAnswer | None:
    """The first requested batches from a quarantined copy of ``log``, which resyncs. Blocks."""
    for kept in reversed(quarantined_directories(disk, log.directory)):
        with suppress(StorageError, Changing, OSError):
            read = partial(stored_batches, disk, kept, log.keys)
            batches, cleaned_to = read(
                question.first_index, min(question.max_bytes, MAX_ANSWER_BYTES)
            )
            batches = [each for each in batches if each.header.index <= question.through_index]
            if not batches:
                continue
            match = Match.QUARANTINED
            if _was_member(disk, log, Folder(kept, Source.REPLICA, group), node_id):
                anchor, _ = read(question.anchor_index, 0)
                is_same = bool(anchor) and anchor[0].header.term == question.anchor_term
                match = Match.SAME if is_same else Match.UNKNOWN
            return CopyAnswer(
                question.nonce, match, cleaned_to=cleaned_to, batches=join_batches(batches)
            )
    return None


def _was_member(disk: Disk, log: Log, folder: Folder, node_id: NodeId) -> bool:
    """Whether equal terms mean equal batches in ``folder``. They do not in a foreign log, or in one
    that was put back and has led its term again."""
    marker = read_marker(disk, log.directory)
    if marker is None or marker.reason == OUTDATED:
        return False
    is_last = folder.path == f"{log.directory}{QUARANTINE_INFIX}{marker.number}"
    return is_last and find_lineage(disk, folder, node_id, log.keys) in OF_THE_GROUP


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
