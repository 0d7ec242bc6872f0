"""Checks the guarantees of the system after every turn of the event loop.

A check includes only replicas that have changed in this turn (:mod:`sim.tracked_replica`), and
compares a state only if its state machine was called. At the end of a run, all states are compared
again. :mod:`sim.history` contains the history of each group, and the checks of it.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from quorumlog.errors import Closed, Corrupt, LogFenced
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import StateSnapshot, load_newest
from quorumlog.replication.catch_up.messages import FIRST_TYPE
from quorumlog.replication.core.messages import AppendResponse, VoteRequest, VoteResponse
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.role import Role
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import LogStart
from quorumlog.replication.wire import decode
from quorumlog.types import METADATA_GROUP, NodeId, Offset, RaftGroupId
from sim.bounds import check_bounds
from sim.convergence import ConvergenceChecks
from sim.expected_states import ExpectedStates
from sim.history import GroupHistory, Violation
from sim.machine_faults import AgeWatch
from sim.network import FIRST_RESERVED_GROUP
from sim.node import SimNode, directory_of
from sim.process import Process
from sim.reassignment import MetadataChecker
from sim.replica_checks import (
    check_deposed,
    check_full_vote,
    check_quiesced,
    check_recovered,
    check_vote_kept,
)
from sim.tracked_replica import TrackedReplica

_APPEND_REQUEST_TYPE = 3
_NO_LIMIT = 1 << 64


@dataclass(slots=True)
class _Seen:
    """A replica at its last check. This is kept when its process ends."""

    replica: Replica | None = None
    led_in: int | None = None
    """Its term if it was a leader."""
    compared_at: tuple[object, ...] = ()
    """The progress of the state machine (``_progress_of``) when its state was last compared."""
    batches: list[Batch] = field(default_factory=list)
    durable_index: int = 0
    commit_index: int = 0
    largest_batch_bytes: int = 0
    forgotten: list[Batch] = field(default_factory=list)
    """While it is recovering, its durable batches before its log was quarantined."""
    promised_term: int = 0
    """The newest term in its messages."""
    complete_from: int = 0
    """Before this index, its state may lack the effects of batches that compaction removed."""


class Checker(ConvergenceChecks):
    """Checks all nodes. A violation ends the run after the turn in which it occurs."""

    def __init__(self, nodes: dict[NodeId, SimNode]) -> None:
        super().__init__(nodes)
        self.checked = 0
        self.ages: AgeWatch | None = None
        self.may_move = False
        """Whether replicas are reassigned in this run."""
        self._vote_requests: dict[tuple[str, int, int], VoteRequest] = {}
        """By candidate, group and term."""
        self._metadata = MetadataChecker(nodes, self.histories)
        self._seen: dict[tuple[NodeId, int], _Seen] = {}
        self._open: dict[Process, dict[RaftGroupId, TrackedReplica]] = {}
        """The replicas that each process has opened and not deleted."""
        self._states = ExpectedStates()
        self._violation: Violation | None = None

    def history(self, group: int) -> GroupHistory:
        found = self.histories.get(group)
        if found is None:
            found = self.histories[group] = GroupHistory(group)
        return found

    def restore_metadata(self, snapshot: StateSnapshot) -> None:
        """Begin with the metadata of a restored cluster, which has no batches before ``snapshot``.

        Empty batches take their place in the history.
        """
        history, filler = self.history(METADATA_GROUP), Draft.of(b"", kind=Kind.NOOP)
        history.restore(
            filler.stamp(index, snapshot.term, 0, 0) for index in range(1, snapshot.index + 1)
        )
        history.starts[-1] = LogStart(Offset(0), snapshot.index)
        self._states.restore(METADATA_GROUP, snapshot.index, snapshot.state)
        self._metadata.restore(snapshot.state)

    def _seen_of(self, node: NodeId, group: int) -> _Seen:
        seen = self._seen.get((node, group))
        if seen is None:
            seen = self._seen[node, group] = _Seen()
        return seen

    # -- for the faults ------------------------------------------------------------------------

    def is_durable_on(self, node: NodeId, group: int, index: int, term: int) -> bool:
        """Whether ``node`` has made this batch durable. It may have deleted it since, as old."""
        seen = self._seen.get((node, group), _Seen())
        is_known = index <= min(seen.durable_index, len(seen.batches))
        return is_known and seen.batches[index - 1].header.term == term

    def start_index_of(self, node: NodeId, group: int) -> int:
        replica = self._seen.get((node, group), _Seen()).replica
        return 1 if replica is None else replica.log.start_index

    def lasting_voters(self, group: int) -> set[NodeId]:
        """The nodes that are voters before and after the latest change of the members."""
        cores = [
            seen.replica.core
            for (_, held_group), seen in self._seen.items()
            if held_group == group and seen.replica is not None
        ]
        if not cores:
            return set()
        members = max(cores, key=lambda core: core.commit_index).members
        return set(members.voters) & set(members.outgoing or members.voters)

    # -- after every turn ----------------------------------------------------------------------

    def after_turn(self, ran: dict[Process, None]) -> None:
        if self._violation is not None:
            raise self._violation
        for process in ran:
            node = self._nodes.get(NodeId(process.name))
            if node is None or node.process is not process or not node.up or node.host is None:
                continue
            if node.bugs:
                raise Violation(f"{node.node_id} cannot open a partition: {node.bugs[0]!r}")
            replicas = node.host.replicas
            known = self._open.get(process)
            if known is None:
                known = self._open[process] = {}
            for group, replica in replicas.items():
                tracked = known.get(group)
                if tracked is None or tracked.replica is not replica:
                    tracked = known[group] = TrackedReplica(replica)
                if tracked.state() != tracked.checked_state:
                    self._check(node.node_id, group, tracked)
            if len(known) > len(replicas):
                for group in known.keys() - replicas.keys():
                    # A replica that is being closed still flushes and sends responses.
                    if known[group].state() != known[group].checked_state:
                        self._check(node.node_id, group, known[group])

    def before_crash(self, node: SimNode) -> None:
        """Check what ``node`` has done in this turn. After the crash, its logs cannot be read."""
        if node.process not in self._open:
            # The process has not run yet, so the node still has the replicas of the one before.
            return
        try:
            self.after_turn({node.process: None})
        except Violation as violation:
            # Raised after the turn, like all others.
            self._violation = violation

    def _check(self, node: NodeId, group: RaftGroupId, tracked: TrackedReplica) -> None:
        replica = tracked.replica
        core, log, holes = replica.core, replica.log, self._nodes[node].holes
        seen = self._seen_of(node, group)
        if seen.replica is not replica and self._metadata.is_purged(group):
            # The node does not know of the purge, or has crashed while it deleted the files.
            if core.role is Role.LEADER and core.commit_index >= log.start_index:
                with suppress(Closed, LogFenced):
                    self.history(group).committed_after_deletion(
                        batch
                        for batch in holes.batches(log, log.start_index)
                        if batch.header.index <= core.commit_index
                    )
            return
        if seen.replica is not replica and log.is_closed:
            return  # it was opened and closed before its topic was brought back
        self.checked += 1
        tracked.checked_state = tracked.state()
        was_leader = seen.led_in == core.term and seen.replica is replica
        seen.led_in = core.term if core.role is Role.LEADER else None
        if replica.failure is not None or log.is_fenced:
            # The log is fenced before the replica, which waits for the result of the flush.
            is_damaged = self._nodes[node].was_corrupted or log.directory in holes.destroyed
            is_corruption = is_damaged and isinstance(replica.failure, Corrupt)
            if not self._nodes[node].may_fail and not is_corruption:
                raise Violation(f"{node} group {group} is fenced: {replica.failure!r}")
            if seen.replica is replica and log.durable_index > seen.durable_index:
                # It may have flushed and acknowledged in the turn in which it failed.
                _follow_unreadable_log(self.history(group), seen, log)
            if was_leader and core.commit_index <= len(seen.batches):
                # It may have committed and acknowledged in the turn in which its disk failed.
                self._check_commits(node, self.history(group), seen, replica, was_leader)
            return
        history = self.history(group)
        if seen.replica is not replica:
            self._reopened(node, history, replica, seen)
        if not core.recovering:
            if seen.forgotten:
                check_recovered(node, history, seen.forgotten, log, holes, "is a voter again")
            seen.forgotten = []
        elif not self._may_resync(node, group):
            raise Violation(f"{node} group {group} resyncs, although it has lost no log")
        self._follow_log(node, history, seen, log)
        seen.durable_index = log.durable_index
        if core.role is Role.LEADER and not was_leader:
            history.elected(node, core.term)
            history.check_complete(node, core.term, seen.batches)
        self._check_commits(node, history, seen, replica, was_leader)
        if replica.pending_state is None and replica.applied_index >= seen.complete_from:
            progress = _progress_of(replica)
            if seen.compared_at != progress:
                self._check_state(node, history, replica)
                seen.compared_at = progress
            self._check_start(node, history, replica)
        settings = self._nodes[node].world.settings.replication
        check_bounds(f"{node} group {group}", replica, settings, seen.largest_batch_bytes)
        check_deposed(node, replica)
        check_quiesced(node, replica, holes)

    def _may_resync(self, node: NodeId, group: RaftGroupId) -> bool:
        """Holes are no reason, unless the other replicas may have deleted their batches."""
        machine, free_index = self._nodes[node], self.history(group).starts[-1].free_index
        destroyed = machine.holes.destroyed.get(directory_of(group), ())
        is_deleted = any(index <= free_index for index in destroyed)
        return machine.was_corrupted or is_deleted or self._metadata.may_recover(node, group)

    def _check_commits(
        self, node: NodeId, history: GroupHistory, seen: _Seen, replica: Replica, was_leader: bool
    ) -> None:
        if was_leader and replica.core.commit_index > seen.commit_index:
            self._check_commit_rule(node, history.group, replica, seen)
        self._follow_commits(node, history, seen, replica)

    def _check_commit_rule(self, node: NodeId, group: int, replica: Replica, seen: _Seen) -> None:
        """Check that a leader commits only batches of its own term by counting (Raft §5.4.2)."""
        core = replica.core
        last = seen.batches[core.commit_index - 1].header if seen.batches else None
        if core.role is Role.LEADER and (last is None or last.term != core.term):
            raise Violation(f"{node} group {group} commits {last} by counting in term {core.term}")

    def _reopened(self, node: NodeId, history: GroupHistory, replica: Replica, seen: _Seen) -> None:
        """Check that a reopened replica has its durable term and batches, except deleted ones.

        A snapshot may be missing, but not damaged, because disks lose only unsynced data.
        """
        group, log = history.group, replica.log
        if replica.core.term < seen.promised_term:
            raise Violation(
                f"{node} group {group} is reopened in term {replica.core.term}, "
                f"but has sent messages in term {seen.promised_term}"
            )
        check_vote_kept(node, history, replica)
        durable = seen.batches[log.start_index - 1 : seen.durable_index]
        found = list(self._uncompacted(node, history, seen, log, log.start_index))
        for before, after in zip(durable, found, strict=False):
            if bytes(before.head) != bytes(after.head):
                raise Violation(
                    f"{node} group {group}: {before.header} was replaced by {after.header}"
                )
        # A node that once was allowed to delete this replica can also lose batches by damage.
        is_damaged = self._nodes[node].was_corrupted and replica.core.recovering
        if len(found) < len(durable) and not is_damaged and self._metadata.left(node, group):
            seen.forgotten = []
        elif len(found) < len(durable) and replica.core.recovering:
            seen.forgotten = seen.batches[: seen.durable_index]
        elif len(found) < len(durable) and (
            not log.recovery.was_emptied or self._precedes(history, seen, log.start_index)
        ):
            raise Violation(
                f"{node} group {group} is reopened with {len(found)} batches, but "
                f"{len(durable)} were durable"
            )
        saved = load_newest(self._nodes[node].disk, directory_of(group), _NO_LIMIT)
        if saved.damage:
            raise Violation(f"{node} group {group} has a damaged snapshot: {saved.damage[0]}")
        seen.replica = replica
        seen.compared_at = ()
        seen.batches = []
        seen.commit_index = 0

    def _precedes(self, history: GroupHistory, seen: _Seen, start_index: int) -> bool:
        """Whether the old log ended right before ``start_index``.

        Then it lacked only later batches, so it must not be emptied: it has acknowledged its own.
        """
        before = start_index - 1
        head = bytes(history.committed[before - 1].head) if before else b""
        return _holds(seen.batches[: seen.durable_index], before, head)

    def _follow_log(self, node: NodeId, history: GroupHistory, seen: _Seen, log: Log) -> None:
        """Record the batches that were appended and truncated since the last check."""
        batches = seen.batches
        before = log.start_index - 1
        if len(batches) < before:
            # The deleted batches at the start were committed.
            history.complete_from(log.start_index)
            batches[:] = history.committed[:before]
        same = min(len(batches), log.last_index)
        holes = self._nodes[node].holes
        while same > before and holes.term_at(log, same) != batches[same - 1].header.term:
            same -= 1
        if same < seen.commit_index:
            raise Violation(
                f"{node} group {history.group} truncated its log to {same}, below its commit index"
            )
        del batches[same:]
        if same == log.last_index:
            return
        for batch in self._uncompacted(node, history, seen, log, len(batches) + 1):
            prev_term = batches[-1].header.term if batches else 0
            history.appended(node, batch, prev_term)
            if self.ages is not None:
                self.ages.appended(history.group, batch)
            batches.append(batch)
            seen.largest_batch_bytes = max(seen.largest_batch_bytes, batch.size_bytes)

    def _uncompacted(
        self, node: NodeId, history: GroupHistory, seen: _Seen, log: Log, index: int
    ) -> Iterator[Batch]:
        """The batches of a log from ``index`` on, with the committed ones in place of compacted
        ones."""
        for batch in self._nodes[node].holes.batches(log, index):
            originals = history.originals(node, batch)
            if originals:
                seen.complete_from = len(history.committed)
            # A gap may begin before the requested index.
            yield from (originals or [batch])[index - batch.header.index :]
            index = batch.header.next_index

    def _follow_commits(
        self, node: NodeId, history: GroupHistory, seen: _Seen, replica: Replica
    ) -> None:
        core = replica.core
        if core.commit_index < seen.commit_index or core.commit_index > len(seen.batches):
            raise Violation(
                f"{node} group {history.group}: commit index {core.commit_index} after "
                f"{seen.commit_index}, with {len(seen.batches)} batches"
            )
        for number in range(seen.commit_index, core.commit_index):
            batch = seen.batches[number]
            is_new = number >= len(history.committed)
            history.commit(node, core.term, batch)
            if is_new and not self._metadata.is_deleted(history.group):
                if self.ages is not None:
                    self.ages.committed(history.group, batch)
                self._check_durable(history.group, batch, core)
                if batch.header.kind is Kind.CONFIG:
                    self._metadata.check_step(history)
                if history.group == METADATA_GROUP:
                    self._metadata.committed(batch)
        seen.commit_index = core.commit_index

    def _check_state(self, node: NodeId, history: GroupHistory, replica: Replica) -> None:
        """Check that all applied batches are committed, and that the state is their result."""
        index = replica.applied_index
        if index > replica.core.commit_index:
            raise Violation(f"{node} group {history.group} applied {index}, which is not committed")
        if index < history.complete_from(replica.log.start_index):
            return
        if replica.state_machine.snapshot() != self._states.at(history, index):
            raise Violation(
                f"{node} group {history.group}: the state at {index} is not the result of the "
                "committed batches"
            )

    def check_states(self) -> None:
        """Check the states of all replicas."""
        for node in self._members:
            for group, replica in node.host.replicas.items() if node.host else ():
                is_complete = (
                    replica.applied_index >= self._seen_of(node.node_id, group).complete_from
                )
                if replica.pending_state is None and is_complete:
                    self._check_state(node.node_id, self.history(group), replica)

    def _check_start(self, node: NodeId, history: GroupHistory, replica: Replica) -> None:
        """Check that the start of the log is the one that is applied, or a later committed one."""
        applied, newest = history.starts[replica.applied_index], history.starts[-1]
        if not applied.offset <= replica.log.start_offset <= newest.offset:
            raise Violation(
                f"{node} group {history.group} has applied {replica.applied_index} and begins at "
                f"{replica.log.start_offset}, which must be {applied.offset} to {newest.offset}"
            )

    def _check_durable(self, group: int, batch: Batch, core: RaftCore) -> None:
        """Check that a committed batch is durable on a majority of the voters.

        During a membership change, this also applies to the old voters, as the leader knows them.
        """
        index, head = batch.header.index, bytes(batch.head)
        holders = {
            node
            for (node, held_group), seen in self._seen.items()
            if held_group == group
            and (
                _holds(seen.batches[: seen.durable_index], index, head)
                # It does not vote before it has the batch again. So no candidate without the batch
                # gets its vote.
                or _holds(seen.forgotten, index, head)
            )
        }
        members = core.members
        is_leader = core.role is Role.LEADER
        for voters in (members.voters, members.outgoing if is_leader else ()):
            if voters and len(holders & set(voters)) <= len(voters) // 2:
                raise Violation(
                    f"group {group}: batch {index} is committed, but durable only on "
                    f"{sorted(holders)} of {members}"
                )

    def left(self, node: NodeId, group: RaftGroupId) -> None:
        """Record that ``node`` has deleted its replica of ``group``."""
        seen = self._seen_of(node, group)
        # A new process may open an empty replica again, until it has applied the same metadata.
        if not self._metadata.left(node, group) and seen.durable_index:
            self._violation = Violation(f"{node} deletes its assigned replica of group {group}")
        self._seen[node, group] = _Seen(promised_term=seen.promised_term)
        for known in self._open.values():
            known.pop(group, None)

    # -- messages ------------------------------------------------------------------------------

    def sent(self, source: str, target: str, group: RaftGroupId, payload: bytes) -> None:
        """Check a message that was sent, even if it does not arrive."""
        if (
            group >= FIRST_RESERVED_GROUP
            or payload[0] == _APPEND_REQUEST_TYPE
            or payload[0] >= FIRST_TYPE
        ):
            return
        message = decode(memoryview(payload))
        try:
            if isinstance(message, VoteRequest) and not message.pre:
                self.history(group).voted(source, message.term, source)
                self._vote_requests[source, group, message.term] = message
                self._promise_term(source, group, message.term)
            elif isinstance(message, VoteResponse) and not message.pre and message.granted:
                self.history(group).voted(source, message.term, target)
                self._promise_term(source, group, message.term)
                self._check_voter(NodeId(source), target, group, message)
            elif isinstance(message, AppendResponse) and message.success:
                self._promise_term(source, group, message.term)
                self._check_acknowledgement(source, group, message)
        except Violation as violation:
            # Not raised here, because the sender would handle it as its own error.
            self._violation = self._violation or violation

    def _promise_term(self, node: str, group: int, term: int) -> None:
        seen = self._seen_of(NodeId(node), group)
        if term > seen.promised_term:
            seen.promised_term = term

    def _check_voter(
        self, node: NodeId, candidate: str, group: RaftGroupId, message: VoteResponse
    ) -> None:
        host, seen = self._nodes[node].host, self._seen[node, group]
        replica = host.replicas.get(group) if host is not None else None
        if not seen.forgotten or replica is None or message.weak:
            return
        history, holes = self.history(group), self._nodes[node].holes
        if replica.core.former_end is not None:
            request = self._vote_requests[candidate, group, message.term]
            check_full_vote(node, history, seen.forgotten, request)
        else:
            action = f"votes in term {message.term}"
            check_recovered(node, history, seen.forgotten, replica.log, holes, action)

    def _check_acknowledgement(
        self, node: str, group: RaftGroupId, message: AppendResponse
    ) -> None:
        host = self._nodes[NodeId(node)].host
        replica = host.replicas.get(group) if host is not None else None
        # A newer leader may have truncated batches that were acknowledged to an older one.
        if replica is not None and replica.core.term == message.term:
            durable_index = replica.log.durable_index
            if durable_index < message.match_index:
                raise Violation(
                    f"{node} group {group} acknowledges {message.match_index}, "
                    f"but is durable only through {durable_index}"
                )


def _follow_unreadable_log(history: GroupHistory, seen: _Seen, log: Log) -> None:
    """Record the batches of a log from its last index and term, which need no read of the disk."""
    batches = history.log_through(log.last_index, log.term_at(log.last_index))
    if batches is not None:
        seen.batches, seen.durable_index = batches, log.durable_index


def _progress_of(replica: Replica) -> tuple[object, ...]:
    """Return values that change whenever the state machine of ``replica`` is called."""
    return replica.applied_index, replica.log.last_index, replica.core.role


def _holds(batches: list[Batch], index: int, head: bytes) -> bool:
    return len(batches) >= index and bytes(batches[index - 1].head) == head
