"""Refuses membership changes that are unsafe in the present state of the cluster; pure.

The check runs before a command is proposed. The metadata's state machine refuses invalid changes;
this module refuses changes that would leave a group without a quorum or lose the only copy. It
counts the voters that answer the group's leader
(:mod:`quorumlog.server.status.reports.led_groups`): on a node that is up, a replica may be fenced
or closed, and during a reassignment the voters differ from those in the metadata. If the leader's
view is unknown, gossip's view of the live nodes is used.

An *impaired* replica answers, but its disk is full or hangs, or it is far behind or recovering. A
change must not make a group depend on one. A group that depends on one already may still change,
because that is how it leaves a full disk.

A change that passes the check is safe even if a node fails afterwards: the members of a group
change only if a majority answers (:mod:`quorumlog.server.control.placement.reassignment`).
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from quorumlog._base.quoting import shell_word
from quorumlog.errors import UnsafeChange
from quorumlog.protocol.workers import is_further_worker, machine_of
from quorumlog.server.metadata.model import MembershipStatus
from quorumlog.server.metadata.placement import Reassignment
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.led_groups import LedGroup, LedGroups
from quorumlog.server.status.reports.replica_states import ReplicaState, ReplicaStates
from quorumlog.server.status.reports.usage import DiskFault
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

MAX_NAMED: Final = 5
"""The number of partitions that an error names. The others are only counted."""

_RECOVER: Final = "`quorumlog cluster recover-partitions`"

FAR_BEHIND_BYTES: Final = 16 * 1024 * 1024


def with_impaired(
    led: LedGroups, states: ReplicaStates, disk_faults: Mapping[NodeId, DiskFault]
) -> LedGroups:
    """``led`` with the impaired voters of each group. A late report impairs none."""

    def impaired(group: RaftGroupId, seen: LedGroup) -> dict[NodeId, str]:
        reasons = {}
        for replica in states.replicas_of(group, seen.voters):
            fault = disk_faults.get(replica.node)
            if fault in (DiskFault.FULL, DiskFault.HANGS):
                reasons[replica.node] = f"its disk {fault}"
            elif replica.reason:
                reasons[replica.node] = replica.reason
            elif replica.state is ReplicaState.BEHIND and replica.lag_bytes > FAR_BEHIND_BYTES:
                reasons[replica.node] = f"it is {replica.lag_records:,} records behind"
        return reasons

    return {
        group: None if seen is None else replace(seen, impaired=impaired(group, seen))
        for group, seen in led.items()
    }


def check_reassignments(
    metadata: MetadataState,
    reassignments: Iterable[Reassignment],
    alive: Collection[NodeId],
    led: LedGroups,
) -> None:
    """Raise UnsafeChange if a partition has no majority of answering voters, or would have none
    after its reassignment."""
    alone, without, unsafe = _Refused(), _Refused(), _Refused()
    for topic, partition, target in reassignments:
        name = f"{topic.name}/{partition.partition}"
        group = _Group.of(partition.group, partition.replicas, alive, led)
        if not group.has_majority():
            refused = alone if len(group.voters) == 1 and not group.outgoing else without
            refused.add(name, group, group.voting)
        elif not group.would_have_majority(target):
            unsafe.add(name, group, target)
        else:
            _check_independent(metadata, name, group, target)
    if alone.names:
        raise UnsafeChange(
            f"{alone.list_names()}: the only replica does not answer "
            f"({alone.reason(metadata, alive)}), and its records would be lost: "
            f"{alone.remedy(alive)}, or delete the topic. If the replica is permanently lost, run "
            f"{_RECOVER}"
        )
    if without.names:
        raise UnsafeChange(
            f"{without.list_names()} {without.has} no quorum ({without.reason(metadata, alive)}), "
            f"so no replica can be moved safely: {without.remedy(alive)} first. If the majority "
            f"is permanently lost, run {_RECOVER}"
        )
    if unsafe.names:
        raise UnsafeChange(
            f"{unsafe.list_names()} would have no quorum ({unsafe.reason(metadata, alive)}): "
            f"{unsafe.remedy(alive)} first, or choose other nodes"
        )


def check_metadata_voters(
    metadata: MetadataState,
    present: Sequence[NodeId],
    target: Sequence[NodeId],
    alive: Collection[NodeId],
    led: LedGroups,
) -> None:
    """Raise UnsafeChange if the metadata group has no quorum, or would have none with the voters
    ``target``."""
    group = _Group.of(METADATA_GROUP, present, alive, led)
    refused = _Refused()
    if not group.has_majority():
        refused.add("the cluster's metadata", group, group.voting)
        when = "has"
    elif not group.would_have_majority(target):
        refused.add("the cluster's metadata", group, target)
        when = "would have"
    if refused.names:
        raise UnsafeChange(
            f"the cluster's metadata {when} no quorum "
            f"({refused.reason(metadata, alive) or 'no voters left'}): {refused.remedy(alive)}, "
            "or make another node a voter with `quorumlog cluster add NODE`"
        )
    _check_independent(metadata, "the cluster's metadata", group, target)


def _check_independent(
    metadata: MetadataState, name: str, group: "_Group", target: Sequence[NodeId]
) -> None:
    """Raise UnsafeChange if the voters ``target`` would make a group depend on an impaired one."""
    if group.accepts_writes(group.voters) and not group.accepts_writes(target):
        impaired = "; ".join(
            f"{names_of(metadata, [node])}: {reason}"
            for node, reason in group.impaired.items()
            if node in target
        )
        raise UnsafeChange(
            f"{name} would depend on a replica that cannot accept writes now ({impaired}): try "
            "again when `quorumlog cluster status` shows no problem of that node"
        )


def voters_without(
    metadata: MetadataState,
    voters: Sequence[NodeId],
    node: NodeId,
    replacement: NodeId | None,
    alive: Sequence[NodeId],
    led: LedGroups,
) -> tuple[NodeId, ...]:
    """``voters`` with another node instead of ``node``, or without ``node`` if there is no other.

    Raises:
        UnsafeChange: no voter would be left.
    """
    group = _Group.of(METADATA_GROUP, voters, alive, led)
    candidates = [
        each
        for each in alive
        if each != node
        and each not in voters
        and not is_further_worker(each)
        and group.counts(each)
        and (known := metadata.node(each)) is not None
        and known.status is MembershipStatus.ACTIVE
    ]
    if replacement is not None and machine_of(replacement) not in voters:
        candidates = [machine_of(replacement)]
    rest = [voter for voter in voters if voter != node]
    if not rest and not candidates:
        raise UnsafeChange(
            f"{names_of(metadata, [node])} is the last voter of the cluster's metadata: start "
            "another node first; to end the cluster, stop the node and delete its data directory"
        )
    return tuple(sorted([*rest, *candidates[:1]]))


def argument_for(metadata: MetadataState, node: NodeId) -> str:
    """How a command names ``node``: by its id, unless its name is unique and needs no quotes."""
    known = metadata.node(node)
    if known is None or shell_word(known.name) != known.name or known.name.startswith("-"):
        return node
    is_unique = sum(other.name == known.name for other in metadata.nodes()) == 1
    return known.name if is_unique else node


@dataclass(frozen=True, slots=True)
class _Group:
    """The voters of a group, and the nodes that count towards its quorum."""

    voters: tuple[NodeId, ...]
    outgoing: tuple[NodeId, ...]
    silent: Collection[NodeId]
    alive: Collection[NodeId]
    may_have_leader: bool
    impaired: Mapping[NodeId, str] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        group: RaftGroupId,
        registered: Sequence[NodeId],
        alive: Collection[NodeId],
        led: LedGroups,
    ) -> "_Group":
        """``registered``: the voters according to the metadata. They are used if the leader's view
        is unknown."""
        seen = led.get(group)
        if isinstance(seen, LedGroup):
            return cls(seen.voters, seen.outgoing, seen.silent, alive, True, seen.impaired)
        return cls(tuple(registered), (), (), alive, group not in led)

    @property
    def voting(self) -> tuple[NodeId, ...]:
        return tuple(dict.fromkeys([*self.voters, *self.outgoing]))

    def counts(self, node: NodeId) -> bool:
        """Whether ``node`` counts towards the quorum. A node that is not a member yet only has to
        be up, because it catches up before it votes."""
        return node in self.alive and node not in self.silent

    def has_majority(self) -> bool:
        return (
            self.may_have_leader
            and self.would_have_majority(self.voters)
            and (not self.outgoing or self.would_have_majority(self.outgoing))
        )

    def would_have_majority(self, voters: Sequence[NodeId]) -> bool:
        return sum(map(self.counts, voters)) > len(voters) // 2

    def accepts_writes(self, voters: Sequence[NodeId]) -> bool:
        able = [node for node in voters if self.counts(node) and node not in self.impaired]
        return len(able) > len(voters) // 2


@dataclass(slots=True)
class _Refused:
    """Groups that are refused for the same reason, with the nodes that cause it."""

    names: list[str] = field(default_factory=list)
    missing: dict[NodeId, None] = field(default_factory=dict)
    leaderless: dict[NodeId, None] = field(default_factory=dict)
    """The running voters of groups that have no leader although enough voters are up."""

    def add(self, name: str, group: _Group, voters: Sequence[NodeId]) -> None:
        self.names.append(name)
        self.missing |= dict.fromkeys(each for each in voters if not group.counts(each))
        if group.would_have_majority(voters):
            # Enough voters are up, so the group was refused because it has no leader.
            self.leaderless |= dict.fromkeys(each for each in voters if group.counts(each))

    @property
    def has(self) -> str:
        return "has" if len(self.names) == 1 else "have"

    def list_names(self) -> str:
        more = len(self.names) - MAX_NAMED
        if more > 0:
            return f"{', '.join(self.names[:MAX_NAMED])} and {more} more"
        *first, last = self.names
        return f"{', '.join(first)} and {last}" if first else last

    def reason(self, metadata: MetadataState, alive: Collection[NodeId]) -> str:
        down = names_of(metadata, (node for node in self.missing if node not in alive))
        silent = names_of(metadata, (node for node in self.missing if node in alive))
        leaderless = names_of(metadata, self.leaderless)
        return "; ".join(
            text
            for nodes, text in (
                (down, f"{down} down"),
                (silent, f"{silent} up, but the replica there does not answer"),
                (leaderless, f"no leader among {leaderless}"),
            )
            if nodes
        )

    def remedy(self, alive: Collection[NodeId]) -> str:
        if any(node not in alive for node in self.missing):
            return "start one of them again"
        return "check the logs of these nodes for the error of the replica, and restart one of them"
