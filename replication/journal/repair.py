"""Repairs the replicas of a stopped node whose journal is lost, for ``quorumlog log repair``.

A lost journal is damaged, missing or outdated. Nothing tells which replicas had batches in the part
that cannot be read, so all of them may lack their last ones. The repair has three steps, and can be
repeated after a crash:

1. It corrects single flipped bits, or else sets the journal aside and marks the replicas, unless a
   start of the node has done that.
2. It appends to each replica the readable batches that continue its log.
3. It notes in the replica's marker that the operator accepts the loss of the others.

A replica with peers still votes only after it has caught up. An only copy opens again.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.errors import Corrupt, LogLocked, StorageError, UnusableDirectory
from quorumlog.log.config import LogConfig
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.batch import Batch
from quorumlog.log.holes.flipped_bits import find_corrections
from quorumlog.log.inspection.damage import Flaw, Span
from quorumlog.log.inspection.find_logs import locks_of
from quorumlog.log.inspection.journal_check import examine_journal
from quorumlog.log.inspection.log_report import LogReport
from quorumlog.log.inspection.repair import RepairReport
from quorumlog.log.inspection.repair_actions import AcceptLoss, Action
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.journal.beside_node import is_in_data_directory, is_running
from quorumlog.log.journal.entries import continuation
from quorumlog.log.log import Log
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.segments.paths import first_indexes_of
from quorumlog.replication.catch_up.resync import MARKER_NAME
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.replication.journal.files import LOSS_ACCEPTED, JournalFiles, marker_of_loss
from quorumlog.replication.journal.salvage import readable_batches
from quorumlog.types import METADATA_GROUP, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


class JournalRepair:
    """The repair of the replicas in one directory of Raft groups. All calls block."""

    def __init__(
        self, disk: Disk, groups_directory: str, clock: Clock, keys: "KeyRing | None"
    ) -> None:
        self._disk = disk
        self._paths = JournalPaths(groups_directory)
        self._clock = clock
        self._keys = keys

    def plan(self) -> RepairReport:
        """What :meth:`run` would do. Changes nothing, and raises as that method."""
        self._check_is_stopped()
        is_lost = self._is_lost()
        actions = self._corrections() if is_lost else []
        groups = self._replicas() if is_lost and not actions else self._marked_replicas()
        readable = self._readable_batches() if groups else {}
        refusals = []
        for group in groups:
            directory = self._directory_of(group)
            try:
                log = FollowedLog(self._disk, directory, self._clock, self._keys, is_stopped=True)
                with closing(log):
                    batches = _continuation_of(log.readable(), readable.get(group, ()))
                    actions.append(_action(directory, log.end_offset, batches))
            except Corrupt as error:
                refusals.append(error.damage)
        return RepairReport(self._paths.groups, actions, refusals)

    def run(self) -> RepairReport:
        """Carry out the repair. All changes are durable on return. The report has no actions if the
        journal was not lost.

        Raises:
            LogLocked: the node is running.
            UnusableDirectory: the replicas need a journal, and are in no data directory.
            KeyMissing, WrongKey, StorageError: also for errors of the disk. Repair again.
        """
        self._check_is_stopped()
        disk = self._disk
        _, node_lock = locks_of(disk, self._directory_of(METADATA_GROUP))
        try:
            lock = disk.lock(node_lock) if disk.exists(node_lock) else None
            try:
                return self._run()
            finally:
                if lock is not None:
                    lock.release()
        except OSError as error:
            raise StorageError(
                f"{self._paths.groups} cannot be repaired ({error.strerror or error}): check the "
                "disk and that the node is stopped, then repair it again"
            ) from error

    def _run(self) -> RepairReport:
        disk, paths = self._disk, self._paths
        actions: list[Action] = []
        if self._is_lost():
            actions = self._corrections()
            listed = GroupList(disk, paths.groups)
            with closing(
                JournalFiles(disk, paths.groups, self._clock, listed, self._keys)
            ) as files:
                files.load()  # step 1
        groups = self._marked_replicas()
        if not groups:
            after = LogReport(paths.groups) if actions else None
            return RepairReport(paths.groups, actions, after=after)
        refusals = []
        readable = self._readable_batches()
        for group in groups:
            try:
                actions.append(self._repair(group, readable.get(group, ())))
            except Corrupt as error:
                refusals.append(error.damage)
        kept = paths.damaged if disk.exists(paths.damaged) else ""
        after = None if refusals else LogReport(paths.groups)
        return RepairReport(paths.groups, actions, refusals, kept=kept, after=after)

    def _corrections(self) -> list[Action]:
        """The action that makes the journal whole again, if its load can."""
        journal = self._paths.journal
        if not find_corrections(self._disk, journal):
            return []
        return [Action(f"{journal}: correct single flipped bits, which loses nothing", journal)]

    def _repair(self, group: RaftGroupId, readable: Sequence[Batch]) -> AcceptLoss:
        """Steps 2 and 3 for one replica."""
        disk, directory = self._disk, self._directory_of(group)
        config = LogConfig(keys=self._keys)
        with closing(Log.open(disk, directory, config, self._clock, is_complete=True)) as log:
            batches = _continuation_of(log, readable)
            action = _action(directory, log.end_offset, batches)
            log.append(batches)
        marker = marker_of_loss(disk, directory)
        if marker is not None:
            accepted = replace(marker, reason=LOSS_ACCEPTED)
            replace_file(disk, f"{directory}/{MARKER_NAME}", accepted.encode())
        return action

    def _check_is_stopped(self) -> None:
        if is_running(self._disk, self._paths.groups):
            raise LogLocked(f"{self._paths.groups} is in use: stop the node, then repair it")

    def _is_lost(self) -> bool:
        """Raises StorageError if the journal cannot be read now, which says nothing about it."""
        finding = examine_journal(self._disk, self._paths.groups, self._keys).finding
        if finding is not None and finding.flaw is Flaw.UNREADABLE:
            raise StorageError(
                f"{finding}: check the disk. If the journal cannot be read any more, move "
                f"{self._paths.journal} to {self._paths.damaged}, and repair again"
            )
        is_lost = finding is not None and finding.flaw is Flaw.JOURNAL
        if is_lost and not is_in_data_directory(self._disk, self._paths.groups):
            # A link may lead here from a data directory that has the journal, and a running node.
            raise UnusableDirectory(
                f"{self._paths.groups} is not in the data directory of a node, where its journal "
                "would be: specify that directory"
            )
        return is_lost

    def _replicas(self) -> list[RaftGroupId]:
        """The Raft groups that may have used the journal."""
        return [
            group
            for group in sorted(groups_in(self._disk, self._paths.groups))
            if group != METADATA_GROUP
            and first_indexes_of(self._disk.list_directory(self._directory_of(group)))
        ]

    def _marked_replicas(self) -> list[RaftGroupId]:
        return [
            group
            for group in self._replicas()
            if marker_of_loss(self._disk, self._directory_of(group)) is not None
        ]

    def _readable_batches(self) -> Mapping[RaftGroupId, list[Batch]]:
        """The batches of the journal that was set aside, and of the one in its usual place. That
        one is not set aside yet, or the operator has put it back."""
        return readable_batches(self._disk, (self._paths.damaged, self._paths.journal), self._keys)

    def _directory_of(self, group: RaftGroupId) -> str:
        return f"{self._paths.groups}/{group}"


def _continuation_of(log: ReadableLog, readable: Sequence[Batch]) -> list[Batch]:
    if log.last_index < log.start_index:
        return []  # the batches are those of an earlier log
    return continuation(
        readable, next_index=log.next_index, end_offset=log.end_offset, last_term=log.last_term
    )


def _action(directory: str, end_offset: int, batches: Sequence[Batch]) -> AcceptLoss:
    """The action for a log that ends at ``end_offset``, and gets ``batches``."""
    new_end = batches[-1].header.next_offset if batches else end_offset
    sentence = (
        f"{directory}: take {new_end - end_offset} records from the lost journal, and give up any "
        f"from offset {new_end} on. Other replicas send them again; in an only copy, new records "
        "get their offsets"
    )
    return AcceptLoss(sentence, directory, (Span(new_end, None),))
