"""Finds the leaders of partitions. Only their replicas know them, so all nodes are asked.

Kafka's controller names a leader when it creates a partition, and goes from one leader straight to
the next. Some clients rely on that, and fail for good at a partition without one. So a node waits
for an election before it says that there is no leader.

A *survey* is one round of asking all nodes for the states of their replicas. Requests that come at
the same time share one. Partitions are known by the id of their Raft group here.

Each node with a Kafka port has one :class:`Leaders`, from which ``cluster.py`` builds its answers.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog._base.ports import MemberState
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Unavailable
from quorumlog.protocol.workers import machines_of
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata.events import Change, PartitionAdded, PartitionRemoved
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.status.gossip_view import RUNNING, GossipView
from quorumlog.server.status.reports.replica_states import ReplicaStates
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

ELECTION_WAIT_S: Final = 3.0
"""The wait for an election, from when a partition is first found without a leader. Later requests
do not wait again."""
_SAME_ELECTION_S: Final = 60.0
"""After this time, the partition may have had a leader while no client asked this node."""
NEW_S: Final = 30.0
"""A topic counts as new until all its partitions have a leader, but at most for this time."""

_SURVEY_WAIT_S: Final = 0.3
"""A node that hangs delays a survey by 2 s. After this time, the previous survey is used."""
_SURVEY_AGE_S: Final = 3.0
"""An older survey is never used."""
_POLL_S: Final = 0.05


class Leader(NamedTuple):
    """The leader of a partition, with its term and the replicas that are in sync with it.
    ``closed`` are those that their running nodes cannot use."""

    node: NodeId | None
    term: int
    in_sync: frozenset[NodeId]
    closed: frozenset[NodeId] = frozenset()


NO_LEADER: Final = Leader(None, 0, frozenset())
"""Its term is 0, and not that of a candidate: clients would then ignore a leader with a lower one.
"""


class Leaders:
    """What this node knows about leaders: the last survey, and the elections that it waits for."""

    def __init__(self, broker: StatusBroker, gossip: GossipView) -> None:
        self._broker = broker
        self._gossip = gossip
        self._states = ReplicaStates({})
        self._surveyed_s = -math.inf
        self._surveying: asyncio.Task[None] | None = None
        self._answered: set[NodeId] = set()
        self._leaderless_since_s: dict[RaftGroupId, float] = {}
        self._created_s: dict[RaftGroupId, float] = {}
        """When the topics that may be new were created, by the Raft group of their first partition.
        """
        broker.known_metadata.on_change(self._metadata_changed)

    # -- nodes ---------------------------------------------------------------------------------

    async def reaches_majority(self) -> bool:
        """Whether the metadata's leader, or a majority of the machines, answers this node."""
        await self._survey()
        if self._is_from_majority(self._states):
            return True
        # The survey may be from before a network was repaired, or before the others had started.
        states = await self._broker.replica_states([METADATA_GROUP])
        self._answered = set(states.reports)
        return self._is_from_majority(states)

    def has_answered(self, node: NodeId) -> bool:
        """Whether ``node`` has answered the last survey."""
        return node in self._answered

    def stopped_nodes(self) -> set[NodeId]:
        """The nodes that have left, or have failed and do not answer. Gossip has a port of its own,
        which may be the only one that is blocked."""
        return {
            node
            for node, state in self._gossip.states().items()
            if state not in RUNNING and (state is MemberState.LEFT or not self.has_answered(node))
        }

    def can_elect(self, partition: PartitionInfo) -> bool:
        """Whether the nodes with a majority of the replicas have answered."""
        return 2 * sum(map(self.has_answered, partition.replicas)) > len(partition.replicas)

    def _is_from_majority(self, states: ReplicaStates) -> bool:
        if self._leader_in(states, METADATA_GROUP).node in states.reports:
            return True
        machines = machines_of(node.id for node in self._broker.metadata.nodes())
        return 2 * len(machines_of(states.reports)) > len(machines)

    async def _survey(self) -> None:
        """Take a new survey, or join the one that runs. If that is slow, a recent one has to do."""
        loop = asyncio.get_running_loop()
        if self._surveying is None or self._surveying.done():
            self._surveying = start_task(self._take_survey(), loop)
        surveying = self._surveying
        has_recent = loop.time() - self._surveyed_s < _SURVEY_AGE_S
        await asyncio.wait([surveying], timeout=_SURVEY_WAIT_S if has_recent else None)
        if surveying.done():
            surveying.result()

    async def _take_survey(self) -> None:
        """Ask all nodes. This runs in a task of its own, so that a slow survey serves the next
        request."""
        self._states = await self._broker.replica_states(may_be_recent=True)
        self._answered = set(self._states.reports)
        self._surveyed_s = asyncio.get_running_loop().time()

    # -- partitions ----------------------------------------------------------------------------

    def known(self, partitions: Sequence[PartitionInfo]) -> list[Leader]:
        """The leaders according to the last survey, or to this node's replicas."""
        return self._running_leaders(self._states, partitions)

    async def of(self, partitions: Sequence[PartitionInfo]) -> list[Leader]:
        """The leader of each partition, after waiting for the elections that are due. Call
        :meth:`reaches_majority` first, which takes the survey."""
        raft_groups = [partition.group for partition in partitions]
        leaders = dict(zip(raft_groups, self.known(partitions), strict=True))
        now_s = asyncio.get_running_loop().time()
        electing = []
        deadline_s = now_s
        for partition in partitions:
            if leaders[partition.group].node is None and self.can_elect(partition):
                since_s = self._leaderless_since_s.get(partition.group, -math.inf)
                if now_s - since_s > _SAME_ELECTION_S:
                    since_s = self._leaderless_since_s[partition.group] = now_s
                electing.append(partition)
                deadline_s = max(deadline_s, since_s + ELECTION_WAIT_S)
            else:
                self._leaderless_since_s.pop(partition.group, None)
        if deadline_s > now_s:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    await self._until_elected(electing, leaders)
        return [leaders[partition.group] for partition in partitions]

    async def _until_elected(
        self, partitions: Sequence[PartitionInfo], leaders: dict[RaftGroupId, Leader]
    ) -> None:
        """Enter each new leader in ``leaders``, so that a timeout keeps those that were found."""
        while True:
            # A replica of this node learns of its leader without a question.
            elsewhere = [
                partition.group
                for partition in partitions
                if self._broker.node_id not in partition.replicas
            ]
            states = await self._broker.replica_states(elsewhere) if elsewhere else self._states
            found = self._running_leaders(states, partitions)
            for partition, leader in zip(partitions, found, strict=True):
                if leader.node is not None:
                    leaders[partition.group] = leader
                    self._leaderless_since_s.pop(partition.group, None)
            partitions = [
                partition for partition in partitions if leaders[partition.group].node is None
            ]
            if not partitions:
                return
            await asyncio.sleep(_POLL_S)

    def _running_leaders(
        self, states: ReplicaStates, partitions: Sequence[PartitionInfo]
    ) -> list[Leader]:
        """The leaders in ``states``, without those that have stopped since and are about to be
        replaced."""
        stopped = self.stopped_nodes()
        leaders = [self._leader_in(states, partition.group) for partition in partitions]
        return [NO_LEADER if leader.node in stopped else leader for leader in leaders]

    def _leader_in(self, states: ReplicaStates, group: RaftGroupId) -> Leader:
        """The leader of a Raft group by ``states``, or by this node's replica if that
        knows better."""
        view = states.view(group)
        term = states.term(group)
        node = view.leader if view else None
        own = self._broker.partition_status(group)
        # The replica knows better if its term is later, or if the survey names this very node.
        if own.term and (own.term > term or node == self._broker.node_id):
            node = own.leader
            term = own.term
        if node is None:
            return NO_LEADER
        if view is None or view.leader != node:
            return Leader(node, term, frozenset([node]))
        return Leader(node, term, view.in_sync, view.closed)

    # -- new topics ----------------------------------------------------------------------------

    def is_being_created(self, topic: Topic, leaders: Sequence[Leader]) -> bool:
        """Whether ``topic`` is new, and has not had a leader in all partitions yet.

        Metadata then reports an error for the whole topic, after which clients ask again.
        """
        first_group = topic.partitions[0].group
        created_s = self._created_s.get(first_group)
        if created_s is None:
            return False
        is_recent = asyncio.get_running_loop().time() - created_s < NEW_S
        if is_recent and any(leader.node is None for leader in leaders):
            return True
        del self._created_s[first_group]
        return False

    def _metadata_changed(self, change: Change) -> None:
        if isinstance(change, PartitionRemoved):
            self._created_s.pop(change.partition.group, None)
            self._leaderless_since_s.pop(change.partition.group, None)
        elif isinstance(change, PartitionAdded) and change.partition.partition == 0:
            with suppress(Unavailable):
                _ = self._broker.metadata  # raises while a start applies old commands
                self._created_s[change.partition.group] = asyncio.get_running_loop().time()
