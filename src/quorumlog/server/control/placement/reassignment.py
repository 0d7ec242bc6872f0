"""Moves the replicas of the partitions that this node leads to the nodes that the metadata assigns.

The leader makes learners of the new voters and waits until they have caught up. It changes the
voters in one step (joint consensus, Raft §6), only if a majority of the new voters is up, and
reports the change to the metadata once it is committed. It
stores no state: each call compares the assignment with the configuration in the log. So the next
leader continues where this one stopped, and a new assignment takes effect during a reassignment.
Before its first step, a leader confirms that its metadata is not older than that of earlier ones.

The voters change only when the new ones are ready, and one of the final voters could lead at once
(:mod:`quorumlog.replication.readiness`).

A new replica copies only while its disk has room. Otherwise the leader takes it out of the group,
has its partial copy deleted, and waits.

A *configuration* (``Members``) lists the voters and learners of a partition's Raft group. A
*learner* gets the log, but does not vote. A move from node C to node D has these::

    voters A B C  ->  voters A B C, learner D  ->  joint: A B C and A B D  ->  voters A B D
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import QuorumlogError
from quorumlog.replication.catch_up.generations import is_after_recovery
from quorumlog.replication.core.leadership import Leadership
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.role import Role
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId


def next_members(
    current: Members,
    voters: Collection[NodeId],
    learners: Collection[NodeId],
    has_caught_up: Callable[[NodeId], bool],
    is_alive: Callable[[NodeId], bool],
) -> Members | None:
    """The next configuration to propose; None if there is none, or a learner must catch up first.

    Args:
        current: the committed configuration of the group.
        voters: the voters of the final configuration; not empty.
        learners: the learners of the final configuration. New voters need not be among them,
            although they are learners at first.
        has_caught_up: tells whether a learner can become a voter.
        is_alive: tells whether one of ``voters`` is up.
    """
    if current.outgoing:
        return None
    new_voters = [node for node in voters if node not in current.voters]
    final_learners = {node for node in learners if node not in voters}
    if new_voters:
        learners_now = tuple(sorted({*new_voters, *final_learners} - set(current.voters)))
        if learners_now != current.learners:
            return Members(current.voters, learners_now)
        if not all(has_caught_up(node) for node in new_voters):
            return None
    alive = sum(is_alive(node) for node in voters)
    if set(voters) != set(current.voters) and alive <= len(voters) // 2:
        return None
    target = Members(tuple(voters), tuple(final_learners))
    return target if target != current else None


MAX_CATCHING_UP: Final = 4
"""Partitions led by this node whose new replicas catch up at the same time. Replicas on nodes that
are down do not count."""

MAX_REPORTED: Final = 1000
"""Partitions in one report."""

_POLL_S: Final = 0.2
"""The interval between two checks while a reassignment is under way."""

if TYPE_CHECKING:
    from quorumlog.server.control.placement.move_room import Verdict

_log = get_logger(__name__)


class _MoveState(NamedTuple):
    """The state of the reassignment of one Raft group.

    Attributes:
        is_catching_up: it counts towards ``MAX_CATCHING_UP``.
        report: its completion, if the metadata still has to be told.
    """

    is_complete: bool = True
    """The final configuration is committed."""
    is_catching_up: bool = False
    report: metadata_pb2.ReplicasMoved.Moved | None = None


_REPORTED: Final = _MoveState()


class ReassignmentReconciler:
    """Changes the members of the groups that this node leads, one configuration at a time.

    It runs after each change of the metadata or of a leader."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        is_alive: Callable[[NodeId], bool],
        is_confirmed: Callable[[RaftGroupId, int], bool],
        verdict_on: Callable[[PartitionInfo], "Verdict"],
        propose: Callable[[metadata_pb2.Command], Awaitable[metadata_pb2.Result]],
        requeue: Callable[[], None],
    ) -> None:
        """
        Args:
            is_alive: tells whether gossip sees a node alive.
            is_confirmed: tells whether ``metadata`` was confirmed in this term of a group.
            verdict_on: tells whether the new replicas of a partition may copy it.
            requeue: triggers another :meth:`reconcile`.
        """
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._is_alive = is_alive
        self._is_confirmed = is_confirmed
        self._verdict_on = verdict_on
        self._propose = propose
        self._requeue = requeue
        self._reporting: asyncio.Task[None] | None = None
        self._reported: dict[RaftGroupId, tuple[int, int]] = {}
        """For each Raft group, the last completion that the metadata has accepted: the index of the
        reassignment in the metadata, and that of the configuration in the partition's log."""
        self._copied_at: dict[RaftGroupId, tuple[Members, float]] = {}
        """The switches that wait for readiness, and when the new voters were first seen with the
        log."""

    async def reconcile(self) -> float | None:
        """Take the next possible step of every reassignment."""
        progress: dict[RaftGroupId, _MoveState] = {}
        waiting: list[tuple[Replica, PartitionInfo]] = []
        replicas = self._host.replicas
        leader = Role.LEADER
        # Moves that are copying come first, because their number decides how many may begin.
        for group in sorted(
            [group for group, each in replicas.items() if each.core.role is leader]
        ):
            replica, partition = replicas[group], self._metadata.group(group)
            if partition is None or group == METADATA_GROUP:
                continue
            if not replica.takes_part:
                continue  # fenced or closed: the next leader continues
            if not partition.pending_replicas and _is_as_reported(replica, partition):
                continue
            if replica.core.members.learners or not replica.serving:
                progress[group] = self._reconcile_group(replica, partition)
            else:
                waiting.append((replica, partition))
        for replica, partition in waiting:
            catching_up = sum(each.is_catching_up for each in progress.values())
            progress[replica.group] = self._reconcile_group(
                replica, partition, may_begin=catching_up < MAX_CATCHING_UP
            )
        for group in self._copied_at.keys() - progress.keys():
            del self._copied_at[group]
        self._report([each.report for each in progress.values() if each.report is not None])
        is_complete = all(each.is_complete for each in progress.values())
        return None if is_complete and self._reporting is None else _POLL_S

    async def close(self) -> None:
        if self._reporting is not None:
            self._reporting.cancel()
            await asyncio.wait([self._reporting])

    # -- one group -----------------------------------------------------------------------------

    def _reconcile_group(
        self, replica: Replica, partition: PartitionInfo, may_begin: bool = True
    ) -> _MoveState:
        """Propose the next configuration of one Raft group, if that is possible now.

        Without ``may_begin``, a move that has no learners yet does not get any.

        A move from node C to node D takes many calls. ``step`` is the configuration to propose::

            committed members          step                       what this call does
            voters A B C               voters A B C, learner D    begins the copy, if D has room
            learner D is behind        None                       stops the copy if room runs out
            learner D has caught up    voters A B D               proposes the *switch*
            voters A B D               None                       returns the completion to report
        """
        core = replica.core
        leadership = core.leadership
        if not replica.serving or leadership is None or leadership.is_transferring:
            return _MoveState(is_complete=False)
        members = core.members
        # Raft allows one change at a time, and the previous change is not committed.
        if members.outgoing or core.commit_index < core.members_index:
            return _MoveState(is_complete=False)
        target = partition.target
        step = next_members(
            members,
            target,
            (),
            has_caught_up=partial(has_caught_up, core, leadership),
            is_alive=lambda node: self._is_up(node) and self._takes_part(replica, node),
        )
        new_voters = [node for node in target if node not in members.voters]
        # No step can also mean that the move has to wait, so the voters are compared too.
        if step is None and not new_voters and set(members.voters) == set(target):
            return self._completed(replica, partition)
        # With old metadata, a new leader could undo a move that its predecessor has made.
        if not self._is_confirmed(replica.group, core.term):
            return _MoveState(is_complete=False)
        # The switch makes voters of the learners. They have their copies, and need no more room.
        is_switch = step is not None and set(step.voters) != set(members.voters)
        if step is not None and is_switch and not self._are_ready(replica, step):
            # It copies nothing, and a replica that is stuck must not hold up other moves.
            return _MoveState(is_complete=False)
        if new_voters and not is_switch:
            verdict = self._verdict_on(partition)
            is_copying = set(new_voters) <= set(members.learners)
            # An obstacle stops every copy. While the room is only unknown, a copy may continue, but
            # none may begin.
            if verdict.obstacle or not (verdict.may_begin or is_copying):
                self._wait_for_room(replica, partition, verdict)
                return _MoveState(is_complete=False)
        # A replica that its node cannot open does not count: it may never catch up, and would keep
        # other reassignments from beginning.
        is_catching_up = bool(new_voters) and all(
            self._is_up(node) and (node not in members.learners or self._takes_part(replica, node))
            for node in new_voters
        )
        # `may_begin` holds back only the step that adds the first learners.
        is_first_step = step is not None and step.voters == members.voters and not members.learners
        if step is not None and (may_begin or not is_first_step):
            if not self._may_join(replica, step):
                return _MoveState(is_complete=False)
            _change_members(replica, step)
        return _MoveState(is_complete=False, is_catching_up=is_catching_up)

    def _are_ready(self, replica: Replica, switch: Members) -> bool:
        """Whether the new voters of ``switch`` are ready, and any voter that is up."""
        group, host = replica.group, self._host
        new_voters = [node for node in switch.voters if node not in replica.core.members.voters]
        config = self._metadata.topic_of(group).config
        if config.table or config.key_index:
            # An empty replica has nothing to load, so a report from before the copy says nothing.
            known, copied_at = self._copied_at.get(group, (None, 0.0))
            if known != switch:
                copied_at = host.clock.monotonic_s()
                self._copied_at[group] = switch, copied_at
            if any((host.last_contact_at(node) or copied_at) <= copied_at for node in new_voters):
                return False
        up = (node for node in switch.voters if self._takes_part(replica, node))
        return all(map(replica.may_succeed, new_voters)) and any(map(replica.may_succeed, up))

    def _wait_for_room(
        self, replica: Replica, partition: PartitionInfo, verdict: "Verdict"
    ) -> None:
        """Stop the copies that may not continue. A partial copy would keep its room from other
        writes for as long as the move waits, so it is deleted."""
        members = replica.core.members
        # Learners of an earlier reassignment are not checked any more, so they never continue.
        continuing = () if verdict.obstacle else partition.target
        learners = tuple(node for node in members.learners if node in continuing)
        if learners != members.learners:
            _change_members(replica, Members(members.voters, learners))
        elif verdict.obstacle:
            for node in partition.holders:
                if node not in members.voters and node not in partition.replicas:
                    # The question also makes the node delete what it has of the log.
                    self._host.clean_points.is_empty(replica, node)

    def _may_join(self, replica: Replica, step: Members) -> bool:
        """Whether the nodes that ``step`` adds may copy the log. If it is compacted, they must not
        have an older part of it (:mod:`quorumlog.replication.catch_up.clean_points`). If it was
        recovered, they must not have the log that was given up."""
        machine = replica.state_machine
        is_compacted = isinstance(machine, PartitionMachine) and machine.is_compacted
        if not is_compacted and not is_after_recovery(replica.log.last_index):
            return True
        added = [node for node in step.all_nodes if node not in replica.core.members.all_nodes]
        # A list, so that all of them are asked at once.
        answers = [self._host.clean_points.is_empty(replica, node) for node in added]
        return all(answers)

    def _completed(self, replica: Replica, partition: PartitionInfo) -> _MoveState:
        """The state of a move whose final configuration is committed. It is reported once."""
        key = (partition.reassignment_index, replica.core.members_index)
        if self._reported.get(partition.group) == key:
            return _REPORTED
        return _MoveState(
            report=metadata_pb2.ReplicasMoved.Moved(
                group=partition.group,
                move=partition.reassignment_index,
                replicas=partition.target,
                settled_index=replica.core.commit_index,
            )
        )

    def _takes_part(self, replica: Replica, node: NodeId) -> bool:
        """Whether the replica of the group on ``node`` answers. The node can be up while the
        replica is closed."""
        return node == self._node_id or replica.answers(node)

    def _is_up(self, node: NodeId) -> bool:
        return node == self._node_id or self._is_alive(node)

    # -- reports -------------------------------------------------------------------------------

    def _report(self, moved: list[metadata_pb2.ReplicasMoved.Moved]) -> None:
        """Send a report, unless another one is under way. The next one contains the rest."""
        if moved and self._reporting is None:
            self._reporting = start_task(self._send_report(moved[:MAX_REPORTED]))

    async def _send_report(self, moved: list[metadata_pb2.ReplicasMoved.Moved]) -> None:
        keys = {
            RaftGroupId(each.group): (each.move, replica.core.members_index)
            for each in moved
            if (replica := self._host.replicas.get(RaftGroupId(each.group))) is not None
        }
        try:
            await self._propose(
                metadata_pb2.Command(replicas_moved=metadata_pb2.ReplicasMoved(moved=moved))
            )
            self._reported = {
                group: key for group, key in self._reported.items() if group in self._host.replicas
            } | keys
        except (QuorumlogError, OSError) as error:
            _log.info("move_not_reported_yet", error=str(error))
        finally:
            self._reporting = None
            self._requeue()


def _change_members(replica: Replica, members: Members) -> None:
    """Propose the configuration. If that is not possible now, a later call tries again."""
    try:
        replica.change_members(members)
    except QuorumlogError as error:
        _log.debug("replica_not_moved_yet", group=replica.group, error=str(error))
    else:
        _log.info(
            "members_changed", group=replica.group, voters=members.voters, learners=members.learners
        )


def _is_as_reported(replica: Replica, partition: PartitionInfo) -> bool:
    """Whether the metadata already contains the configuration of the group.

    This is the usual case, so the check must be fast."""
    core = replica.core
    members = core.members
    return (
        core.members_index <= partition.config_index
        and not members.outgoing
        and not members.learners
        and members.voters == partition.holders
    )


def has_caught_up(core: RaftCore, leadership: Leadership, node: NodeId) -> bool:
    """Whether the learner ``node`` can become a voter.

    ``RaftCore`` checks the same before it changes the voters, and that the learner answers. In
    addition, the learner must have acknowledged the first batch of the term: until then, a new
    leader only assumes what its followers have. It must also have the configuration that made it a
    learner: without that it may not vote (:mod:`quorumlog.replication.catch_up.rejoin`).
    """
    progress = leadership.progress_of(node)
    return (
        progress is not None
        and not progress.probing
        and progress.next_index > core.commit_index
        and progress.match_index >= max(core.members_index, leadership.first_index)
    )
