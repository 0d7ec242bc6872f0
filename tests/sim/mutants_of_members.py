"""Known bugs of quiescence, recovery, reassignment and node removal."""

from dataclasses import replace
from typing import Any, Final

from quorumlog.log.config import FSYNC_ALWAYS
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot
from quorumlog.replication import host
from quorumlog.replication.applier import Applier
from quorumlog.replication.catch_up.recovery import Recovery
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.role import Role
from quorumlog.replication.group_files import GroupFiles
from quorumlog.replication.group_list import GroupList
from quorumlog.replication.quiescence.protocol import QuiescenceProtocol
from quorumlog.replication.replica import Replica
from quorumlog.server.control.local_replicas import LocalReplicaReconciler
from quorumlog.server.control.members.registration import RegistrationReconciler
from quorumlog.server.control.placement import reassignment
from quorumlog.server.control.placement.reassignment import ReassignmentReconciler
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.events import NodeForgotten
from quorumlog.server.metadata.model import MembershipStatus, PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import Index, NodeId, RaftGroupId, Term
from sim.mutant import Mutant
from sim.swarm import Swarm

# -- quiescence ----------------------------------------------------------------------------------


def _failure_ignored(check: Any) -> Any:
    def mutant(self: QuiescenceProtocol, *arguments: float) -> None:
        """Missing heartbeats have no effect."""

    return mutant


def _lossy(drawn: Swarm) -> Swarm:
    """Lose a fifth of the messages between nodes, and let groups quiesce at once."""
    return replace(drawn, link=replace(drawn.link, loss=0.2), quiesce_after_s=0.02)


def _quiesces_behind(quiesce_follower: Any) -> Any:
    def mutant(self: RaftCore, leader: NodeId, term: int, last_index: int) -> bool:
        """The follower compares only leader and term, not the end of its log."""
        if self.role is Role.FOLLOWER and self.leader_id == leader and self.term == term:
            self.quiesced = True
            return True
        return False

    return mutant


def _often_quiesced(drawn: Swarm) -> Swarm:
    """Let groups quiesce at once, and pause leaders while two clients check linearizability."""
    return replace(
        drawn,
        nodes=3,
        moves=False,
        churns=False,
        faults=("pause_leader",),
        fault_interval_s=0.4,
        fault_duration_s=5.0,
        surveyors=2,
        quiesce_after_s=0.02,
        election_timeout_s=0.3,
        producers=1,
        records_per_producer=10,
        consumers=1,
    )


def _keeps_its_lease(lease_index: Any) -> Any:
    def mutant(self: RaftCore, now: float) -> Any:
        return self.commit_index if self.quiesced else lease_index(self, now)

    return mutant


# -- catching up, damage -------------------------------------------------------------------------


def _recovering_member_votes(receive: Any) -> Any:
    def mutant(self: RaftCore, sender: Any, request: Any, now: float) -> None:
        recovering, self.recovering = self.recovering, False
        receive(self, sender, request, now)
        self.recovering = recovering

    return mutant


def _recovered_too_early(compare: Any) -> Any:
    def mutant(self: Recovery, end: Index) -> None:
        """The replica counts as recovered when it has heard from a leader."""
        self._is_recovered = True
        self._on_recovered()

    return mutant


def _with_installed_snapshots(drawn: Swarm) -> Swarm:
    """Isolate followers while their leader deletes batches, so that they need its snapshot.

    The network duplicates and delays messages, and nodes lose power.
    """
    return replace(
        drawn,
        nodes=3,
        moves=False,
        churns=False,
        faults=("isolate", "power"),
        fsync=FSYNC_ALWAYS,
        fault_interval_s=0.4,
        fault_duration_s=5.0,
        segment_bytes=1024,
        retention_records=2,
        max_lag_s=0.0,
        state_interval_bytes=1 << 26,
        producers=2,
        records_per_producer=100,
        record_bytes=300,
        burst=3,
        batch_bytes=1,
        election_timeout_s=0.3,
        link=replace(drawn.link, slow_chance=0.25, slow_s=0.15, duplicate=1.0, reorder=True),
    )


def _outdated_snapshot_installed(is_needed: Any) -> Any:
    def mutant(log: Log, start: LogOrigin) -> bool:
        """A replica installs every snapshot, even an outdated one."""
        return True

    return mutant


def _state_applied_twice(take: Any) -> Any:
    def mutant(self: Applier, awaited: StateSnapshot) -> None:
        take(self, awaited)
        if self.pending_state is None:
            self.applied_index = Index(self._log.start_index - 1)

    return mutant


def _all_voters_at_once(right: Any) -> Any:
    def wrong(current: Members, voters: Any, learners: Any, **checks: Any) -> Members | None:
        step = right(current, voters, learners, **checks)
        return step and Members(tuple(voters), tuple(set(learners) - set(voters)))

    return wrong


def _members_not_checked(right: Any) -> Any:
    def wrong(self: RaftCore, members: Members, timestamp_ms: int, now: float) -> Any:
        self.unquiesce(now)
        return self._append_members(members, timestamp_ms, now)

    return wrong


def _with_moves(drawn: Swarm) -> Swarm:
    return replace(drawn, moves=True, nodes=5, recreates_topic=False)


def _reassignment_reported_too_early(look_at: Any) -> Any:
    def mutant(
        self: ReassignmentReconciler, replica: Replica, partition: PartitionInfo, **rest: Any
    ) -> Any:
        is_there = set(replica.core.members.voters) == set(partition.target)
        if partition.pending_replicas and replica.serving and is_there:
            return self._completed(replica, partition)
        return look_at(self, replica, partition, **rest)

    return mutant


def _deleted_too_early(is_not_held: Any) -> Any:
    def mutant(self: LocalReplicaReconciler, group: RaftGroupId) -> bool:
        partition = self._metadata.group(group)
        return partition is not None and self._node_id not in partition.target

    return mutant


def _config_index_not_checked(settled_without: Any) -> Any:
    def mutant(self: LocalReplicaReconciler, replica: Replica) -> Index:
        return Index(1)

    return mutant


# -- node removal --------------------------------------------------------------------------------


def _removed_with_replicas(forget_removed: Any) -> Any:
    async def mutant(self: RegistrationReconciler) -> None:
        for node in self._metadata.nodes():
            if node.status is MembershipStatus.LEAVING:
                message = metadata_pb2.ForgetNode(node=node.id)
                await self._propose(metadata_pb2.Command(forget_node=message))

    return mutant


def _removal_not_checked(forget_node: Any) -> Any:
    def mutant(self: MetadataState, message: Any) -> list[Any]:
        if NodeId(message.node) in self._nodes.removed:
            return []
        return [NodeForgotten(self._nodes.forget(NodeId(message.node)))]

    return mutant


def _lost_group_not_detected(check_is_new: Any) -> Any:
    def mutant(self: GroupFiles, group: RaftGroupId) -> None:
        return

    return mutant


def _term_bound_ignored(term_bound: Any) -> Any:
    def mutant(self: GroupList, group: RaftGroupId) -> Term | None:
        return None if term_bound(self, group) is None else Term(1)

    return mutant


def _with_corruption(drawn: Swarm) -> Swarm:
    """Nodes lose synced data."""
    return (
        drawn
        if "corruption" in drawn.faults
        else replace(drawn, faults=(*drawn.faults, "corruption"))
    )


def _slowly_repaired(drawn: Swarm) -> Swarm:
    """Nodes lose synced data, and recover it batch by batch from the disks of other nodes."""
    return replace(
        _with_corruption(drawn),
        fault_interval_s=0.15,
        fault_duration_s=5.0,
        segment_bytes=1024,
        tail_cache_bytes=0,
        max_append_bytes=256,
        max_inflight_bytes=4096,
        producers=2,
        records_per_producer=100,
        record_bytes=300,
        batch_bytes=1,
    )


MEMBER_MUTANTS: Final = (
    Mutant("failure of a node not detected", QuiescenceProtocol, "check", _failure_ignored, 5),
    Mutant(
        "installed snapshot applied twice", Applier, "_install_pending", _state_applied_twice, 50
    ),
    Mutant(
        "recovering member votes",
        RaftCore,
        "_receive_vote_request",
        _recovering_member_votes,
        20,
        shape=_with_corruption,
    ),
    Mutant(
        "recovery ends too early",
        Recovery,
        "_compare",
        _recovered_too_early,
        40,
        shape=_slowly_repaired,
    ),
    Mutant(
        "reassignment reported too early",
        ReassignmentReconciler,
        "_reconcile_group",
        _reassignment_reported_too_early,
        30,
        shape=_with_moves,
    ),
    Mutant(
        "a move leaves no majority with the records",
        reassignment,
        "next_members",
        _all_voters_at_once,
        10,
        shape=_with_moves,
        also=Mutant("", RaftCore, "begin_members_change", _members_not_checked, 0),
    ),
    Mutant(
        "replica deleted before the reassignment",
        LocalReplicaReconciler,
        "_is_unassigned",
        _deleted_too_early,
        20,
        also=Mutant(
            "", LocalReplicaReconciler, "_config_index_without", _config_index_not_checked, 0
        ),
    ),
    Mutant(
        "incomplete follower quiesces",
        RaftCore,
        "quiesce_follower",
        _quiesces_behind,
        20,
        shape=_lossy,
    ),
    Mutant(
        "quiesced leader keeps its lease",
        RaftCore,
        "lease_index",
        _keeps_its_lease,
        250,
        shape=_often_quiesced,
    ),
    Mutant(
        "outdated snapshot installed",
        host,
        "is_needed",
        _outdated_snapshot_installed,
        20,
        shape=_with_installed_snapshots,
    ),
    Mutant(
        "node removed with its replicas",
        RegistrationReconciler,
        "_forget_removed",
        _removed_with_replicas,
        50,
        also=Mutant("", MetadataState, "_forget_node", _removal_not_checked, 0),
    ),
    Mutant(
        "lost group treated as new",
        GroupFiles,
        "_check_is_new",
        _lost_group_not_detected,
        20,
        shape=_with_corruption,
    ),
    Mutant(
        "lost group continues in an old term",
        GroupList,
        "term_bound",
        _term_bound_ignored,
        40,
        shape=_with_corruption,
    ),
)
