"""Watches the disks that get new replicas of the partitions that this node leads.

:mod:`quorumlog.server.control.placement.reassignment` asks it before a new replica begins to
copy, and for as long as it copies.

A *move* is a reassignment that copies a partition to other nodes, its *receivers*. A copy that
fills a disk would stop the writes of all partitions there. So the leader asks the nodes for their
sizes once a second, and keeps a :class:`Verdict` on each of its moves.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.room import DiskRoom, moving_partitions, receivers_of
from quorumlog.server.status.usage import UsageSurvey
from quorumlog.server.status.warnings import Condition
from quorumlog.types import NodeId, RaftGroupId

_INTERVAL_S: Final = 1.0
"""Between two checks while this node leads a partition that moves. The rest of each copy is counted
in advance, so only other writes can use up the margin of a disk in this time."""

_SILENT_S: Final = 10.0
"""A move that cannot begin for lack of a report is a problem after this time."""


class Verdict(NamedTuple):
    """Whether a move may copy. With neither field set, a copy may continue but not begin.

    Attributes:
        may_begin: the nodes have reported their disks, and the new replicas fit.
        obstacle: why the move has to wait, with the numbers. The caller then also stops a copy that
            has begun, and has it deleted.
    """

    may_begin: bool = False
    obstacle: str = ""


class _Checked(NamedTuple):
    """The verdict on the reassignment that began at ``reassignment_index``."""

    reassignment_index: int
    verdict: Verdict


class MoveRoom:
    """A reconciler that asks nodes for their sizes. It does nothing while no partition moves.

    Attributes:
        waiting: why moves wait, by the name of the partition. The node's metrics and its list of
            problems show this.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        usage: UsageSurvey,
        is_alive: Callable[[NodeId], bool],
        requeue: Callable[[], None],
        on_checked: Callable[[], None],
        clock: Clock,
        bucket_access: Callable[[], BucketAccess] = BucketAccess,
    ) -> None:
        """
        Args:
            is_alive: tells whether gossip sees a node alive.
            requeue: triggers another :meth:`reconcile`.
            on_checked: called when there are new verdicts.
        """
        self.waiting: Mapping[str, str] = {}
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._usage = usage
        self._bucket_access = bucket_access
        self._is_alive = is_alive
        self._requeue = requeue
        self._on_checked = on_checked
        self._checked: dict[RaftGroupId, _Checked] = {}
        """The newest verdicts, by the Raft group of their partition."""
        self._clock = clock
        self._unreported_since_s: dict[RaftGroupId, float] = {}
        """The moves that cannot begin, because a node that is up does not report its disk."""
        self._condition = Condition("moves_wait", "moves_continue", clock)

    def verdict_on(self, partition: PartitionInfo) -> Verdict:
        """The result of the last check. A move that is not checked yet gets a check soon."""
        if not receivers_of(partition):
            return Verdict(may_begin=True)
        checked = self._checked.get(partition.group)
        if checked is None or checked.reassignment_index != partition.reassignment_index:
            self._requeue()
            return Verdict()
        return checked.verdict

    async def reconcile(self) -> float | None:
        """Check all moves of the partitions that this node leads. Return the seconds until the next
        check, or None if there is no such move."""
        moving = moving_partitions(self._metadata)
        led = [partition for partition in moving if self._leads(partition.group)]
        # The moves of other leaders count too, because they may go to the same disks.
        holders = {node for partition in moving for node in partition.holders} if led else set()
        up = [node for node in sorted(holders) if node == self._node_id or self._is_alive(node)]
        reports = await self._usage.of(up)
        shortages = DiskRoom(moving, reports).shortages
        checked: dict[RaftGroupId, _Checked] = {}
        waiting: dict[str, str] = {}
        unreported_since_s: dict[RaftGroupId, float] = {}
        now_s = self._clock.monotonic_s()
        for partition in led:
            group = partition.group
            if self._metadata.group(group) is None:
                continue  # deleted while the nodes were asked
            obstacle = self._unfit_receiver(partition)
            if group in shortages:
                obstacle = shortages[group].describe(self._metadata)
            name = f"{self._metadata.topic_of(group).name}/{partition.partition}"
            unreported = self._unreported(partition, reports)
            if obstacle:
                waiting[name] = obstacle
            elif unreported and set(up).issuperset(unreported) and not self._has_learners(group):
                # The copy has not begun, and only the report of a running node is missing.
                unreported_since_s[group] = self._unreported_since_s.get(group, now_s)
                if now_s - unreported_since_s[group] >= _SILENT_S:
                    nodes = names_of(self._metadata, unreported)
                    waiting[name] = f"the disk of {nodes} does not report its sizes in time"
            verdict = Verdict(may_begin=not obstacle and not unreported, obstacle=obstacle)
            checked[group] = _Checked(partition.reassignment_index, verdict)
        self._checked, self.waiting = checked, waiting
        self._unreported_since_s = unreported_since_s
        self._condition.update(waiting)
        self._on_checked()
        return _INTERVAL_S if led else None

    def _unfit_receiver(self, partition: PartitionInfo) -> str:
        """Why a receiver cannot read the topic's objects in the bucket; or empty.

        That may become known only after the move was ordered.
        """
        bucket, topic = self._bucket_access(), self._metadata.topic_of(partition.group)
        unfit = (node for node in receivers_of(partition) if bucket.is_unfit_for(topic, node))
        return next((bucket.unfit[node] for node in unfit), "")

    def _leads(self, group: RaftGroupId) -> bool:
        replica = self._host.replicas.get(group)
        return replica is not None and replica.serving

    def _has_learners(self, group: RaftGroupId) -> bool:
        """Whether a copy has begun: a receiver copies the log as a learner, without a vote."""
        replica = self._host.replicas.get(group)
        return replica is not None and bool(replica.core.members.learners)

    def _unreported(self, partition: PartitionInfo, reported: Collection[NodeId]) -> list[NodeId]:
        """The nodes without whose reports the size of the partition or the room is not known.

        Any replica can tell the size. So a partition can leave a leader whose disk is failing."""
        needed = receivers_of(partition)
        if not any(node in reported for node in (self._node_id, *partition.replicas)):
            needed.append(self._node_id)
        return [node for node in needed if node not in reported]
