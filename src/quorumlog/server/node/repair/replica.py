"""Repairs one replica of a stopped node.

``log/inspection/repair.py`` repairs the segments. This module tells it whether they may get gaps,
and repairs what only a node has:

==============  ===========================  ==================================================
lost            in the only copy             in one of several, as a last resort
==============  ===========================  ==================================================
batches         gaps                         gaps, also in a log that the node has quarantined
the end         ``lost_end.py``              the log ends earlier
term and vote   a term above all earlier     the same
the metadata    ``metadata.py``              refused
==============  ===========================  ==================================================

Without the last resort, one of several replicas gets only repairs that lose nothing, because its
node copies the rest from the others.

A log without its end looks whole once the traces of that end are removed. So a marker is written
first, and removed last. With it the replica cannot lead, and the next repair continues.
"""

from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.quoting import shell_words
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.errors import Corrupt
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.hard_state import HardState, HardStateFile, read_hard_state
from quorumlog.log.inspection.damage import ORIGIN, Point, Severity, Span
from quorumlog.log.inspection.find_logs import is_locked
from quorumlog.log.inspection.inventory import Inventory
from quorumlog.log.inspection.key_index_check import index_files_of
from quorumlog.log.inspection.log_report import LogReport, Verified
from quorumlog.log.inspection.repair import (
    LogRepair,
    RepairReport,
    in_use,
    plan_key_index,
    repairing,
)
from quorumlog.log.inspection.repair_actions import (
    Action,
    GiveUpEnd,
    RebuildMetadata,
    Reinstate,
    RemoveKeyIndex,
    RenewHardState,
    describe_loss,
)
from quorumlog.log.inspection.repair_plan import Copies, has_lost_end, kept_end, plan_repair
from quorumlog.log.inspection.verify import verify_log
from quorumlog.log.journal.entries import stranded
from quorumlog.log.log import Log
from quorumlog.log.opening.install import install_index_of
from quorumlog.log.opening.interrupted_operations import indexed_end
from quorumlog.log.ownership import ReplicaOwner
from quorumlog.log.repair_command import LAST_RESORT, repair_command
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import LIST_NAME, first_index_of_index, first_indexes_of
from quorumlog.protocol.shared_directory import GROUPS_NAME, NODE_LOCK_NAME
from quorumlog.replication.catch_up import resync
from quorumlog.replication.catch_up.replica_removal import removed_at
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import TERMS_AHEAD
from quorumlog.replication.journal.files import marker_of_loss
from quorumlog.replication.journal.repair import JournalRepair
from quorumlog.replication.quarantine import splice
from quorumlog.replication.quarantine.lineage import saved_lineage
from quorumlog.replication.quarantine.segments import Contents
from quorumlog.server.metadata.model import Topic
from quorumlog.server.node.repair import lost_end, metadata
from quorumlog.server.node.repair.stopped_node import StoppedNode
from quorumlog.server.node.repair.stored_members import newest_state, stored_members
from quorumlog.types import METADATA_GROUP, RaftGroupId, Term

_NO_END: Final = 1 << 64


class ReplicaRepair:
    """The repair of one replica. Use each object once. All calls block, and raise as
    :func:`quorumlog.log.inspection.repair.repair`, and KeyMissing.

    Args:
        is_last_resort: the operator says that no node has an intact copy.
    """

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        keys: KeyRing | None,
        node: StoppedNode,
        group: RaftGroupId,
        *,
        is_last_resort: bool = False,
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._keys = keys
        self._node = node
        self._group = group
        self._is_last_resort = is_last_resort
        self._directory = node.path_of(group)
        self._files = self._directory
        """Where the log is now. A quarantined one moves to ``_directory`` first."""
        self._continuing: list[Contents] = []
        """The quarantined segments that continue the log."""

    def plan(self) -> RepairReport:
        """What :meth:`run` would do. Changes nothing."""
        return self._decide()[0]

    def run(self) -> RepairReport:
        """Carry out the repair. All changes are durable on return."""
        planned, copies = self._decide()
        if not planned.actions:
            planned.after = None if planned.refusals else LogReport(self._directory)
            return planned
        own = [each for each in planned.actions if _is_of_the_node(each)]
        self._node.mark_directory()
        self._disk.make_directory(self._directory)
        removals = [each for each in planned.actions if isinstance(each, RemoveKeyIndex)]
        if removals:
            with repairing(self._disk, self._directory, self._clock, self._keys):
                index_files_of(self._disk, self._directory).remove()
        if self._is_last_resort and marker_of_loss(self._disk, self._directory) is not None:
            # It finds the replica by the marker, which is removed below.
            journal = JournalRepair(self._disk, self._node.groups, self._clock, self._keys)
            own[:0] = journal.run().actions
        if self._files != self._directory:
            with repairing(self._disk, self._directory, self._clock, self._keys):
                term = self._new_term()
                resync.reinstate(self._disk, self._directory, self._files, HardState(term))
            self._files = self._directory
        with repairing(self._disk, self._directory, self._clock, self._keys) as work:
            work.report.name = planned.name
            work.report.actions += removals
            self._carry_out(work, own, copies)
            if copies is Copies.SEVERAL:
                work.report.refusals = planned.refusals or work.report.refusals
        self._node.forget_metadata()
        return work.report

    # -- the plan ------------------------------------------------------------------------------

    def _decide(self) -> tuple[RepairReport, Copies]:
        disk, now_ms = self._disk, self._clock.wall_ms()
        if is_locked(disk, self._directory) or disk.is_locked(
            f"{self._node.path}/{NODE_LOCK_NAME}"
        ):
            raise in_use(self._directory)
        report = RepairReport(self._directory)
        if self._is_last_resort:
            self._plan_reinstatement(report)
        verified = self._verify()
        plan = plan_repair(verified, now_ms, Copies.SEVERAL, has_keys=self._keys is not None)
        is_end_lost, is_term_lost = self._is_end_lost(verified), self._is_term_lost(verified)
        if self._group == METADATA_GROUP and self._has_lost_commands(verified, is_end_lost):
            self._plan_metadata(report)
            return report, Copies.SEVERAL
        copies = Copies.SEVERAL
        if plan.refusals or is_end_lost or is_term_lost or report.actions:
            report.name = self._node.name_of(self._group)
            is_only = self._node.is_only_copy(self._group)
            # An empty replica that votes could elect another empty one.
            has_batches = kept_end(verified) != ORIGIN or bool(self._continuing)
            if is_only or (self._is_last_resort and has_batches):
                copies = Copies.LAST
                plan = plan_repair(verified, now_ms, copies, has_keys=self._keys is not None)
                plan.actions += self._plan_end(verified, is_only) if is_end_lost else []
                plan.actions += self._plan_term() if is_term_lost else []
            elif not verified.segments and self._node.has_forgotten(self._group):
                report.actions.clear()
                report.refusals = [
                    f"{self._directory} has lost its log, and the metadata is older than this Raft "
                    "group: put the newer files back, or restore a backup"
                ]
                return report, copies
            else:
                report.actions.clear()
                plan.refusals = plan.refusals or [self._has_lost_files()]
                if self._files != self._directory:
                    self._files, plan.actions = self._directory, []
        report.actions += plan.actions
        report.actions[:0] = plan_key_index(
            disk, self._directory, verified.report, report.actions, self._keys
        )
        report.refusals, report.is_partial = (
            self._with_advice(plan.refusals, copies),
            plan.is_partial,
        )
        return report, copies

    def _verify(self, path: str = "") -> Verified:
        path = path or self._files
        if not self._disk.exists(path):
            return Verified(LogReport(path), Inventory(path))
        return verify_log(self._disk, path, ring=self._keys, is_mine=True)

    def _plan_reinstatement(self, report: RepairReport) -> None:
        """Choose the longest log that is left of a replica that waits for its peers."""
        disk, directory = self._disk, self._directory
        is_waiting = resync.is_recovering(disk, directory) and not removed_at(disk, directory)
        if not is_waiting and resync.has_replica(disk, directory):
            return
        node_id = self._node.identity.node_id
        quarantined = [
            path
            for path in reversed(resync.quarantined_directories(disk, directory))
            if not ReplicaOwner(disk, path, self._group, node_id).is_copy()
        ]
        # The node has deleted what the resync had copied of these, so they can only continue a log.
        begun = [path for path in quarantined if saved_lineage(disk, path) is not None]
        whole = [path for path in quarantined if path not in begun]
        ends = {path: kept_end(self._verify(path)) for path in (directory, *whole)}
        # A log from before the last change of the members would count on the wrong majority.
        found = self._node.partition_of(self._group)
        changed_at = 0 if found is None else found[1].config_index
        usable = [path for path in ends if path == directory or ends[path].index > changed_at]
        self._files = max(usable, key=lambda path: (ends[path].term, ends[path].index))
        what = "its log" if self._files == directory else f"the log in {self._files}"
        segments = splice.usable_segments(disk, begun, self._group, node_id, self._keys)
        more = splice.plan_splice(disk, segments, ends[self._files], self._saved_term() or 0)
        lost: tuple[Span, ...] = ()
        if more is not None and more.end.index > changed_at:
            self._continuing = [piece.contents for piece in more.pieces]
            lost = tuple(Span(each.start, each.stop) for each in more.missing)
            what += f" and the rest in {more.directory}, up to offset {more.end.offset}"
        sentence = (
            f"let the replica vote with {what}, although it may be missing acknowledged records"
        )
        if lost:
            sentence += f". {describe_loss(lost).capitalize()} become gaps"
        report.actions.append(Reinstate(sentence, self._files, lost))

    def _is_end_lost(self, verified: Verified) -> bool:
        disk, directory = self._disk, self._files
        names = disk.list_directory(directory) if disk.exists(directory) else []
        if resync.MARKER_NAME in names:
            marker = resync.read_marker(disk, directory)
            if marker is not None and marker.reason == resync.REPAIR_BEGUN:
                return True
        if any(install_index_of(name) is not None for name in names):
            return False  # the next open replaces the log
        if has_lost_end(verified):
            return True
        if not verified.segments:
            has_voted = resync.HARD_STATE_NAME in names or self._node.was_here(self._group)
            return has_voted and resync.MARKER_NAME not in names
        last, end = verified.segments[-1].source, kept_end(verified)
        if (indexed_end(disk, last.target, last.first_index) or 0) >= end.index:
            return True
        if resync.MARKER_NAME in names:
            return False  # it gets its log from a leader, whatever the journal has
        journaled = self._node.journaled(self._group)
        return bool(
            stranded(
                journaled,
                next_index=end.index,
                end_offset=end.offset,
                last_term=end.term,
                saved_term=self._saved_term() or 0,
            )
        )

    def _is_term_lost(self, verified: Verified) -> bool:
        term = self._saved_term()
        if term is not None:
            # A replica saves a term before its first batch of that term, except in an install.
            return bool(verified.report.counts.batches) and term < kept_end(verified).term
        has_file = self._disk.exists(f"{self._files}/{resync.HARD_STATE_NAME}")
        return has_file or kept_end(verified) != ORIGIN

    def _saved_term(self) -> Term | None:
        with suppress(Corrupt, FileNotFoundError):
            return read_hard_state(self._disk, f"{self._files}/{resync.HARD_STATE_NAME}")[0].term
        return None

    def _plan_end(self, verified: Verified, is_only: bool) -> list[Action]:
        if self._group == METADATA_GROUP:
            return []
        end = kept_end(verified)
        lost: tuple[Span, ...] = (Span(end.offset, None),)
        afterwards = "Another replica may have some of them. Otherwise new records get them"
        if is_only:
            lost = lost_end.lost_offsets(end, self._known_after(end))
            afterwards = "New records get much higher offsets, so that none is used twice"
            found = self._node.partition_of(self._group)
            if found is None:
                afterwards = "New records may get them again: reset the consumers that were further"
        sentence = (
            f"give up the end of the log, whose length is unknown: {describe_loss(lost)} are "
            f"lost. {afterwards}"
        )
        return [GiveUpEnd(sentence, self._directory, lost, is_only_copy=is_only)]

    def _plan_term(self) -> list[Action]:
        path = f"{self._directory}/{resync.HARD_STATE_NAME}"
        sentence = f"create {path} again, with a term above all in which the replica has voted"
        return [RenewHardState(sentence, path, is_lost=True)]

    def _known_after(self, end: Point) -> list[lost_end.Piece]:
        journaled = self._node.journaled(self._group)
        return lost_end.known_after(end, journaled, newest_state(self._disk, self._files))

    def _has_lost_files(self) -> str:
        return (
            f"{self._directory} has lost files, and is not known to be the only copy: start the "
            "node, which copies them from the other replicas, or replace it with a new one"
        )

    def _with_advice(self, refusals: list[str], copies: Copies) -> list[str]:
        if not refusals or copies is not Copies.SEVERAL or self._is_last_resort:
            return refusals
        command = repair_command(self._directory, self._keys, LAST_RESORT)
        advice = f"If no replica is intact, stop their nodes, and run {command} on each"
        if self._disk.exists(self._directory):
            # A node finds corruption in the active segment only if something reads it there.
            _, target = resync.next_quarantine(self._disk, self._directory)
            move = shell_words(("mv", self._directory, target))
            advice = f"If a start does not heal it, run `{move}` before the next one. {advice}"
        return [*refusals[:-1], f"{refusals[-1]}. {advice}"]

    # -- the metadata --------------------------------------------------------------------------

    def _has_lost_commands(self, verified: Verified, is_end_lost: bool) -> bool:
        """Whether commands are lost that are in no snapshot."""
        disk = self._disk
        if is_end_lost:
            return True
        is_installing = any(map(install_index_of, disk.list_directory(self._files)))
        if is_installing or resync.is_recovering(disk, self._files) or not verified.segments:
            return False
        saved = newest_state(disk, self._files)
        next_index = ORIGIN.index if saved is None else saved.index + 1
        if verified.report.start_index > next_index:
            return True
        damage = [each for each in verified.report.findings if each.severity is Severity.DAMAGE]
        if any(each.indexes and (each.indexes.end or _NO_END) > next_index for each in damage):
            return True
        if verified.report.counts.encrypted and self._keys is None:
            return False
        # A node opens a partition only when its own log has the command that creates it.
        stored = self._node.metadata
        newer = self._node.groups_from(stored.state.next_group).values()
        return stored.is_cut_off or self._node.identity.node_id in newer

    def _plan_metadata(self, report: RepairReport) -> None:
        node = self._node
        report.name, report.actions = node.name_of(METADATA_GROUP), []
        self._files = self._directory
        what = f"{self._directory} has lost changes of the metadata"
        if node.has_other_machines() or not node.is_only_copy(METADATA_GROUP):
            report.refusals.append(
                f"{what}: start the node, which copies them from the others, or replace it with a "
                "new one. If no node has intact metadata, restore a backup"
            )
        elif not self._is_last_resort:
            # The lost commands may have added other nodes.
            report.refusals.append(
                f"{what}. If there are other nodes, replace this one with a new one. Otherwise "
                f"restore a backup, or run {repair_command(node.path, self._keys, LAST_RESORT)}"
            )
        else:
            stored = self._best_metadata()
            sentence = (
                "begin the metadata again. All topics, settings and tokens are lost, and "
                "permissions are off"
            )
            if stored.end.timestamp_ms:
                sentence = (
                    f"take the metadata back to {_time_text(stored.end.timestamp_ms)}. Any later "
                    "changes of topics, settings, permissions and tokens are lost: check them"
                )
            report.actions.append(RebuildMetadata(sentence, self._directory))
            for topic in self._adopted(stored):
                path = f"{GROUPS_NAME}/{topic.partitions[0].group}"
                sentence = f"make {path} the topic {topic.name}, because its name is lost"
                report.actions.append(RebuildMetadata(sentence, self._directory))

    def _best_metadata(self) -> metadata.StoredMetadata:
        """The other workers of the machine have copies too."""
        copies = [worker.metadata for worker in self._node.workers()]
        return max(copies, key=lambda each: each.end.index)

    def _adopted(self, stored: metadata.StoredMetadata) -> list[Topic]:
        return metadata.adopted_topics(
            stored.state, self._node.groups_from(stored.state.next_group)
        )

    # -- the changes ---------------------------------------------------------------------------

    def _carry_out(self, work: LogRepair, own: list[Action], copies: Copies) -> None:
        """``own`` are the planned actions that ``work`` does not find itself."""
        disk, directory = self._disk, self._directory
        end = next((each for each in own if isinstance(each, GiveUpEnd)), None)
        term = self._new_term() if own or copies is Copies.LAST else Term(0)
        if end is not None:
            marker = resync.ResyncMarker(self._clock.wall_ms(), 0, resync.REPAIR_BEGUN)
            # Atomically, because a torn marker would look like that of a resync.
            replace_file(disk, f"{directory}/{resync.MARKER_NAME}", marker.encode())
            # Without a folder of the repair, the next backup would take the gaps for compaction.
            work.quarantine.copy(f"{directory}/{resync.MARKER_NAME}", 0, None, end.sentence)
        if own:
            self._save_term(work, term)
        if any(isinstance(each, RebuildMetadata) for each in own):
            self._rebuild_metadata(work, term, own[0].sentence)
        work.repair_segments(copies)
        if work.report.refusals:
            return
        if end is not None:
            self._remove_traces_of_end(work, end.sentence)
        if self._continuing:
            self._continue_log()
        has_old_members = copies is Copies.LAST and self._has_old_members()
        if end is not None or has_old_members:
            self._save_term(work, term)
            self._append(term, end, has_old_members)
        if own and resync.is_recovering(disk, directory) and (end or self._is_last_resort):
            resync.remove_marker(disk, directory)
        work.report.actions += own
        work.finish()

    def _continue_log(self) -> None:
        with closing(self._open_log()) as log:
            more = splice.plan_splice(self._disk, self._continuing, splice.end_of(log), 0)
            if more is not None:
                splice.carry_out(self._disk, more, log, self._clock.wall_ms())

    def _new_term(self) -> Term:
        """A term in which the replica has neither voted nor appended."""
        state = newest_state(self._disk, self._files)
        journaled = self._node.journaled(self._group)
        terms = [self._saved_term() or 0, kept_end(self._verify()).term]
        terms += [0 if state is None else state.term, *(each.header.term for each in journaled)]
        bound = self._node.term_bound(self._group)
        return Term(max(terms) + TERMS_AHEAD if bound is None else max(max(terms) + 1, bound))

    def _save_term(self, work: LogRepair, term: Term) -> None:
        path = f"{self._directory}/{resync.HARD_STATE_NAME}"
        if self._saved_term() is None:
            work.quarantine.move(path, "it has lost term and vote")
        with closing(HardStateFile(self._disk, path)) as file:
            file.save(HardState(term))

    def _rebuild_metadata(self, work: LogRepair, term: Term, why: str) -> None:
        stored, now_ms = self._best_metadata(), self._clock.wall_ms()
        adopted = self._adopted(stored)
        state = metadata.rebuilt_state(stored, adopted, self._node.identity, term, now_ms)
        metadata.install(self._disk, self._directory, state, work.quarantine, why)
        self._open_log().close()

    def _remove_traces_of_end(self, work: LogRepair, why: str) -> None:
        """Remove the files by which an open would find that the log was longer."""
        names = self._disk.list_directory(self._directory)
        last = max(first_indexes_of(names), default=0)
        for name in names:
            first_index = first_index_of_index(name)
            if name == LIST_NAME or (first_index is not None and first_index >= last):
                work.quarantine.move(f"{self._directory}/{name}", why)

    def _has_old_members(self) -> bool:
        """Whether the batch is lost that has made this replica the only one."""
        stored = stored_members(self._disk, self._directory, self._keys)
        found = self._node.partition_of(self._group)
        # Without any, it would begin with the members of whatever metadata its node has replayed.
        is_lost = found is not None and found[1].config_index > 0
        if stored is not None:
            is_lost = stored.members.voting != (self._node.identity.node_id,)
        return is_lost and self._node.is_only_copy(self._group)

    def _append(self, term: Term, end: GiveUpEnd | None, has_old_members: bool) -> None:
        now_ms = self._clock.wall_ms()
        with closing(self._open_log()) as log:
            if end is not None and end.is_only_copy:
                kept = Point(log.next_index, log.end_offset, log.last_term, log.last_timestamp_ms)
                lost_end.append_pieces(log, self._known_after(kept))
                if found := self._node.partition_of(self._group):
                    lost_end.skip_lost_numbers(log, *found, end.lost[-1].start, term, now_ms)
            if has_old_members:
                alone = Draft.of(Members((self._node.identity.node_id,)).encode(), kind=Kind.CONFIG)
                time_ms = max(now_ms, log.last_timestamp_ms)
                log.append([alone.stamp(log.next_index, term, log.end_offset, time_ms)])

    def _open_log(self) -> Log:
        config = LogConfig(keys=self._keys)
        return Log.open(self._disk, self._directory, config, self._clock, is_complete=True)


def _is_of_the_node(action: Action) -> bool:
    if isinstance(action, RenewHardState):
        return action.is_lost
    return isinstance(action, GiveUpEnd | RebuildMetadata | Reinstate)


def _time_text(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
