"""An operator's changes of nodes, voters, leaders and the placement of replicas.

The Admin service of any node calls ``ClusterAdmin``. So does ``worker_count.py``, which drains the
workers that a node no longer needs. The terms:

- The *voters* are the nodes that vote in the Raft group of the metadata.
- A partition's ``replicas`` are where it is now, and its ``target`` is where it shall be. Its
  ``holders`` are both, and the targets of unfinished earlier moves. An operator who assigns
  replicas *pins* them, so that balancing leaves them alone.
- *Draining* takes the leaderships off a node, and on request its replicas. An *evacuation* is the
  set of moves that takes all replicas off a node.
- Each worker of a machine is a node here (``protocol/workers.py``).
  The first worker has the id of the machine, and the others are further workers. The *parts* of a
  machine are all its workers.
"""

import asyncio
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import (
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    QuorumlogError,
    Unavailable,
    UnsafeChange,
)
from quorumlog.protocol.releases import Level
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.workers import (
    SEPARATOR,
    is_further_worker,
    is_part_of,
    machine_of,
    machines_of,
)
from quorumlog.server.admin.damage_checks import (
    check_moves_keep_copies,
    check_removal_keeps_metadata,
)
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.level_raise import available_level
from quorumlog.server.metadata.levels import (
    LEVELS,
    NEWEST,
    OLDEST,
    raise_command,
)
from quorumlog.server.metadata.model import (
    MAX_NAMED_VOTERS,
    ClusterSettings,
    Liveness,
    MembershipStatus,
    NodeInfo,
    PartitionInfo,
    Topic,
)
from quorumlog.server.metadata.placement import (
    Reassignment,
    apart_from,
    evacuation,
    load_of,
    reassigned,
    replicas_needed,
    within_reach,
)
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.room import DiskRoom, moving_partitions
from quorumlog.server.status.safety import (
    argument_for,
    check_metadata_voters,
    check_reassignments,
    voters_without,
)
from quorumlog.server.status.stopping import StopCheck, check_stop
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_FIRST_WORKER: Final = f"{SEPARATOR}0"
_NEWS_TIMEOUT_S: Final = 1.0
"""After a refusal, the time to wait for a change of the voters that would explain it."""
_PREFER_TIMEOUT_S: Final = 2.0
_GOSSIP_TIMEOUT_S: Final = 5.0
"""The time to wait for the news of a node that has just started."""
_GOSSIP_POLL_S: Final = 0.05

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Evacuation:
    """The moves that empty a node.

    Attributes:
        avoids_full_disks: the metadata, which does not know the disks, would choose other nodes.
    """

    moves: Sequence[Reassignment] = ()
    avoids_full_disks: bool = False


class ClusterAdmin:
    """The operations on the cluster. Callers name a node by its name or its id.

    A change checks whether it is safe in this node's view, commits a metadata command, and returns.
    The leaders of the partitions then move replicas in the background. All calls are idempotent.
    """

    def __init__(self, broker: AdminBroker) -> None:
        self._broker = broker

    async def can_stop(self, name: str, *, allow_unavailable: bool = False) -> StopCheck:
        """Tell whether every Raft group keeps its majority while the node ``name`` is stopped."""
        metadata = self._broker.metadata
        node = known_node(metadata, name)
        states, faults = await gather(self._broker.replica_states(), self._broker.disk_faults())
        return check_stop(metadata, states, faults, node.id, allow_unavailable=allow_unavailable)

    async def assign_replicas(
        self, name: str, number: int, replicas: Sequence[str], *, pin: bool = True
    ) -> None:
        """Move partition ``number`` of the topic ``name`` to these nodes."""
        await self._await_started([node.removesuffix(_FIRST_WORKER) for node in replicas])
        metadata = self._broker.metadata
        partition = metadata.partition(name, number)
        wanted = tuple(
            known_node(metadata, node.removesuffix(_FIRST_WORKER)).id for node in replicas
        )
        if not wanted or len(machines_of(wanted)) != len(wanted):
            raise InvalidArgument(
                f"the replicas of {name}/{number} must be at least one node, "
                f"each named once, not {', '.join(replicas) or 'none'}"
            )
        wanted = tuple(map(partial(self._worker_for, partition), replicas, wanted))
        self._check_eligible([node for node in wanted if node not in partition.target])
        topic = metadata.topic(name)
        _check_may_keep(metadata, partition, wanted)
        new_nodes = [node for node in wanted if node not in partition.holders]
        if new_nodes:
            bucket = await self._bucket_access_for([topic])
            bucket.check_admits(topic, new_nodes)
        await check_moves_keep_copies(self._broker, [(topic, partition, wanted)])
        led = await self._broker.led_groups([partition.group])
        check_reassignments(metadata, [(topic, partition, wanted)], self._broker.alive_nodes(), led)
        await self._check_room(f"{name}/{number}", partition, wanted)
        await self._assign(partition.group, wanted, pin=pin)

    async def _check_room(
        self, name: str, partition: PartitionInfo, wanted: Sequence[NodeId]
    ) -> None:
        """Raise UnsafeChange if the move would have to wait for room."""
        if set(wanted) <= {*partition.replicas, *partition.target}:
            return
        metadata = self._broker.metadata
        reports = await self._broker.usage()
        others = [other for other in moving_partitions(metadata) if other.group != partition.group]
        # As the newest move, it gets room only after all others.
        trial = reassigned(partition, wanted, metadata.applied_index + 1)
        shortage = DiskRoom([*others, trial], reports).shortages.get(partition.group)
        if shortage is not None:
            raise UnsafeChange(
                f"{name} cannot move, because {shortage.describe(metadata)}: free space there, or "
                "choose another node"
            )

    def _worker_for(self, partition: PartitionInfo, name: str, node: NodeId) -> NodeId:
        """Return the worker that gets the replica which the operator has assigned to ``name``. The
        name of a machine leaves the choice to the cluster: the worker that has the replica, or else
        the one with the fewest. ``NAME+0`` and an id mean exactly one worker."""
        metadata = self._broker.metadata
        workers = [worker.id for worker in metadata.parts_of(node)]
        if name == node or name.endswith(_FIRST_WORKER) or len(workers) == 1:
            return node
        able = metadata.eligible_nodes(eligible_nodes(self._broker, self._broker.alive_nodes(), 1))
        able = self._broker.bucket.access().candidates(metadata.topic_of(partition.group), able, 1)
        load = load_of(metadata.topics()).replicas

        def drawbacks(worker: NodeId) -> tuple[bool, bool, int]:
            return worker not in partition.target, worker not in able, load.get(worker, 0)

        return min(workers, key=drawbacks)

    async def _assign(self, group: RaftGroupId, wanted: Sequence[NodeId], *, pin: bool) -> None:
        message = metadata_pb2.AssignReplicas(group=group, wanted=wanted, pin=pin)
        await apply_command(self._broker, metadata_pb2.Command(assign_replicas=message))

    async def add_voter(self, name: str) -> tuple[NodeId, ...]:
        """Let a node vote on the metadata, and return the planned voters. The loop plans again if
        the voters have changed meanwhile."""
        await self._await_started([name], must_be_up=True)
        metadata = self._broker.metadata
        while True:
            node, voters = known_node(metadata, name), self._metadata_voters()
            voters_index = metadata.voters_index
            if node.id in voters:
                await self._name_voter(node.id)
                return voters
            if is_further_worker(node.id):
                raise InvalidArgument(f"{name} is one worker of a node: name the node")
            if node.status is not MembershipStatus.ACTIVE:
                raise InvalidArgument(f"node {node.name or node.id} is {node.status}")
            wanted = tuple(sorted([*voters, node.id]))
            led = await self._broker.led_groups([METADATA_GROUP])
            check_metadata_voters(metadata, voters, wanted, self._broker.alive_nodes(), led)
            # First, because the leader of the metadata acts on the named voters, and may do so
            # before this call continues.
            await self._name_voter(node.id)
            message = metadata_pb2.SetVoters(voters=wanted, voters_index=voters_index)
            if await self._change_voters(metadata_pb2.Command(set_voters=message), voters_index):
                return wanted

    async def remove_node(self, name: str, replaced_by: str = "") -> int:
        """Begin to remove a node, and return the number of replicas that move off it. The loop
        plans again if the voters have changed meanwhile."""
        metadata = self._broker.metadata
        if metadata.is_removed(NodeId(name)):
            return 0
        await self._await_started([replaced_by] if replaced_by else [], must_be_up=True)
        alive = self._broker.alive_nodes()
        node = known_node(metadata, name)
        replacement = None
        if replaced_by:
            replacement = known_node(metadata, replaced_by).id
            if is_part_of(replacement, node.id):
                raise InvalidArgument(f"{node.name or node.id} cannot replace itself")
            if replacement not in alive:
                raise UnsafeChange(f"node {replaced_by} is not up: start it first")
            self._check_eligible([replacement])
        await check_removal_keeps_metadata(self._broker, node.id)
        while True:
            present, voters_index = self._metadata_voters(), metadata.voters_index
            plan = await self._evacuation(node, alive, replacement)
            voters: tuple[NodeId, ...] = ()
            if node.id in present:
                led = await self._broker.led_groups([METADATA_GROUP])
                voters = voters_without(metadata, present, node.id, replacement, alive, led)
                check_metadata_voters(metadata, present, voters, alive, led)
            message = metadata_pb2.RemoveNode(
                node=node.id,
                replacement=replacement or "",
                candidates=self._eligible_for_replicas_of(node, alive),
                voters=voters,
                voters_index=voters_index,
            )
            await self._assign_ahead(plan)
            if await self._change_voters(metadata_pb2.Command(remove_node=message), voters_index):
                return len(plan.moves)

    async def drain_node(self, name: str, *, undo: bool = False, replicas: bool = False) -> int:
        """Drain a node, or with ``undo`` end that. Returns the number of replicas that move."""
        if replicas:
            await self._await_started([])
        metadata, alive = self._broker.metadata, self._broker.alive_nodes()
        node = known_node(metadata, name)
        if is_further_worker(node.id):
            raise InvalidArgument(
                f"{name} is one worker of a node: drain the node, or start it with fewer --workers"
            )
        if not undo and not any(map(metadata.may_lead, apart_from([node.id], alive))):
            raise UnsafeChange("no other node that can become leader is up: start one first")
        return await self.drain(node, undo=undo, replicas=replicas)

    async def drain(self, node: NodeInfo, *, undo: bool = False, replicas: bool = False) -> int:
        """Drain ``node`` without the checks of :meth:`drain_node`, so it may be a single worker."""
        alive = self._broker.alive_nodes()
        plan = _Evacuation()
        if replicas and not undo:
            plan = await self._evacuation(node, alive, None)
        message = metadata_pb2.DrainNode(
            node=node.id,
            undo=undo,
            replicas=replicas,
            candidates=self._eligible_for_replicas_of(node, alive),
        )
        await self._assign_ahead(plan)
        await apply_command(self._broker, metadata_pb2.Command(drain_node=message))
        return len(plan.moves)

    async def alter(self, **settings: Any) -> ClusterSettings:
        message = metadata_pb2.SetCluster(**settings)
        await apply_command(self._broker, metadata_pb2.Command(set_cluster=message))
        return self._broker.metadata.settings

    async def raise_feature_level(self) -> Level:
        """Raise the level as far as the releases of all nodes allow, and return it."""
        metadata = self._broker.metadata
        if metadata.level < NEWEST:
            # If the releases allow no raise, ask for the next level. The leader names the nodes.
            following = next(level for level in LEVELS if level > metadata.level)
            level = max(available_level(metadata), following, OLDEST)
            await apply_command(self._broker, raise_command(level))
        return metadata.level

    async def transfer_leadership(
        self, name: str, number: int, target: NodeId | None, topic_id: TopicId
    ) -> NodeId:
        """Return the new leader of partition ``number`` of the topic ``name``."""
        metadata = self._broker.metadata
        partition = metadata.partition(name, number, topic_id)
        if target is not None and target not in partition.holders:
            # The operator may have named the machine, and one of its workers has the replica.
            target = next((node for node in partition.replicas if is_part_of(node, target)), target)
        if target is not None and target not in partition.holders:
            raise InvalidArgument(
                f"{names_of(metadata, [target])} has no replica of "
                f"{name}/{number}: its replicas are on "
                f"{names_of(metadata, partition.replicas)}"
            )
        leader = await self._broker.transfer_leadership(name, number, target, topic_id)
        await self._prefer(partition.group, leader)
        return leader

    async def _prefer(self, group: RaftGroupId, leader: NodeId) -> None:
        """Make ``leader`` the first replica, which is the preferred leader.

        If the metadata cannot be changed now, the leadership soon returns to the previous one.
        """
        try:
            async with asyncio.timeout(_PREFER_TIMEOUT_S):
                # The command names all replicas. With old metadata, it would move them back.
                await apply_command(self._broker, BARRIER)
                partition = self._broker.metadata.group(group)
                target = partition.target if partition is not None else ()
                if leader in target[1:]:
                    wanted = (leader, *(node for node in target if node != leader))
                    await self._assign(group, wanted, pin=True)
        except (QuorumlogError, TimeoutError) as error:
            _log.warning("leader_not_preferred", group=group, error=str(error))

    async def _await_started(self, names: Sequence[str], *, must_be_up: bool = False) -> None:
        """Wait a moment for the news of nodes that have just started: they serve as soon as the
        metadata's leader knows them, and an operator's script continues at once.

        Args:
            names: the nodes that the request needs.
            must_be_up: they may also have restarted, so that gossip still shows them as down.
        """
        broker, metadata = self._broker, self._broker.metadata

        def is_awaited(node: NodeInfo, seen: Container[str], alive: Container[NodeId]) -> bool:
            if must_be_up and (node.id in names or node.name in names):
                return node.id not in alive
            return node.id not in seen and node.liveness is Liveness.PRESENT

        def is_any_awaited() -> bool:
            alive = set(broker.alive_nodes())
            seen = alive | {member.tags.get("id", "") for member in broker.cluster_status().members}
            return any(is_awaited(node, seen, alive) for node in metadata.nodes())

        # The checks that follow report whatever is still missing.
        with suppress(Unavailable, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(_GOSSIP_TIMEOUT_S):
                known = {text for node in metadata.nodes() for text in (node.id, node.name)}
                if not known.issuperset(names):
                    await apply_command(broker, BARRIER)
                while is_any_awaited():  # noqa: ASYNC110 (gossip and the metadata may change)
                    await asyncio.sleep(_GOSSIP_POLL_S)

    async def _evacuation(
        self, node: NodeInfo, alive: Iterable[NodeId], replacement: NodeId | None
    ) -> _Evacuation:
        """Return the moves that empty ``node``, if the metadata does not change meanwhile. Raises
        UnsafeChange."""
        metadata, up = self._broker.metadata, list(alive)
        eligible = metadata.eligible_nodes(self._eligible_for_replicas_of(node, up))
        with_replicas = {
            topic.name: topic
            for part in (node, *metadata.parts_of(node.id))
            for topic, _ in metadata.groups_of(part.id)
        }
        bucket = await self._bucket_access_for(with_replicas.values())
        reports = await self._broker.usage() if with_replicas else {}
        topics, racks = metadata.topics(), self._broker.gossip.racks()
        plan = partial(evacuation, topics, node.id, eligible, replacement, racks, bucket.successors)
        moves = plan(DiskRoom(moving_partitions(metadata), reports).pick)
        await check_moves_keep_copies(self._broker, moves)
        led = await self._broker.led_groups([partition.group for _, partition, _ in moves])
        check_reassignments(metadata, moves, up, led)
        return _Evacuation(moves, avoids_full_disks=moves != plan())

    async def _bucket_access_for(self, topics: Iterable[Topic]) -> BucketAccess:
        """Waits for nodes that have just started only if one of ``topics`` needs the bucket."""
        bucket = self._broker.bucket
        if any(map(bucket.access().is_needed_by, topics)):
            return await bucket.settled_access()
        return bucket.access()

    async def _assign_ahead(self, plan: _Evacuation) -> None:
        """Begin the moves for which the metadata might choose a node without the bucket or room.

        The command that empties a node has one list of candidates for all topics, and leaves these
        partitions alone afterwards."""
        bucket, alive = self._broker.bucket.access(), self._broker.alive_nodes()
        for topic, partition, target in plan.moves:
            others = (node for node in alive if node not in partition.target)
            if plan.avoids_full_disks or not all(bucket.admits(topic, node) for node in others):
                message = metadata_pb2.AssignReplicas(group=partition.group, wanted=target)
                await apply_command(self._broker, metadata_pb2.Command(assign_replicas=message))

    async def _change_voters(self, command: metadata_pb2.Command, voters_index: int) -> bool:
        """Apply ``command``, which was planned for the voters as of ``voters_index``.

        Returns False if the voters were changed meanwhile. The caller then plans again.
        """
        metadata = self._broker.metadata
        try:
            await apply_command(self._broker, command)
        except InvalidArgument:
            # The leader may have refused it because of a change that this node does not know yet.
            if not await wait_for_metadata(
                metadata, lambda: metadata.voters_index != voters_index, _NEWS_TIMEOUT_S
            ):
                raise
            return False
        return True

    async def _name_voter(self, node: NodeId) -> None:
        """Record that an operator wants ``node`` to vote. If there are too many voters, the cluster
        then removes another one."""
        metadata = self._broker.metadata
        before = metadata.settings.named_voters
        if node in before:
            return
        known = [voter for voter in before if metadata.node(voter) is not None]
        nodes = [*known, node][-MAX_NAMED_VOTERS:]
        message = metadata_pb2.SetCluster(named_voters=metadata_pb2.NamedVoters(nodes=nodes))
        await apply_command(self._broker, metadata_pb2.Command(set_cluster=message))

    def _eligible_for_replicas_of(self, node: NodeInfo, alive: Iterable[NodeId]) -> list[NodeId]:
        """Return the nodes that can receive the replicas of ``node``."""
        metadata = self._broker.metadata
        replicas = max(
            replicas_needed(metadata.groups_of(part.id))
            for part in (node, *metadata.parts_of(node.id))
        )
        others = (other for other in alive if not is_part_of(other, node.id))
        return eligible_nodes(self._broker, others, replicas)

    def _check_eligible(self, nodes: Iterable[NodeId]) -> None:
        """Raise UnsafeChange if one of ``nodes`` cannot receive a replica."""
        ineligible = self._broker.gossip.ineligible()
        unable = [node for node in nodes if node in ineligible]
        if unable:
            names = names_of(self._broker.metadata, unable)
            raise UnsafeChange(
                f"{names} lost the list of its previous partitions, and cannot receive a "
                "partition that may have been among them: choose another node, or replace this "
                "one with a new node"
            )

    def _metadata_voters(self) -> tuple[NodeId, ...]:
        """Return the present or planned voters of the metadata, sorted."""
        roles = self._broker.cluster_status().roles
        now = sorted(node for node, role in roles.items() if role == "voter")
        return self._broker.metadata.voters or tuple(NodeId(node) for node in now)


def _check_may_keep(
    metadata: MetadataState, partition: PartitionInfo, wanted: Sequence[NodeId]
) -> None:
    """Raise InvalidArgument if ``wanted`` cancels a move off a node that is still to be emptied.
    The metadata would refuse that too, but without the way out."""
    for node in map(metadata.node, wanted):
        if node is None or node.status is MembershipStatus.ACTIVE:
            continue
        if node.id in partition.target or node.id not in partition.replicas:
            continue
        machine = machine_of(node.id)
        if metadata.may_lead(machine):
            way_out = "restart its node with the former --workers"
        else:
            way_out = (
                f"first run `quorumlog cluster drain {argument_for(metadata, machine)} --undo`"
            )
        raise InvalidArgument(
            f"{node.name or node.id} is {node.status}, and cannot keep its replicas: {way_out}"
        )


def eligible_nodes(broker: StatusBroker, alive: Iterable[NodeId], replicas: int) -> list[NodeId]:
    """Return those of ``alive`` that can receive a replica of a partition with ``replicas``
    replicas. Nodes that clients cannot reach are included only if there are too few others."""
    unable = broker.gossip.ineligible()
    able = [node for node in alive if node not in unable]
    return within_reach(able, broker.cluster_status().unreachable, replicas)


def known_node(metadata: MetadataState, name_or_id: str) -> NodeInfo:
    """Return the node with this id, or the only one with this name.

    Raises:
        NotFound: there is none. The error lists the existing nodes.
        InvalidArgument: several nodes have this name.
    """
    by_id = metadata.node(NodeId(name_or_id))
    if by_id is not None:
        return by_id
    named = [node for node in metadata.nodes() if node.name == name_or_id]
    if len(named) == 1:
        return named[0]
    if named:
        raise InvalidArgument(
            f"{len(named)} nodes have the name {name_or_id}: use the id, one of "
            + ", ".join(f"{node.id} ({node.liveness}, at {node.address})" for node in named)
        )
    known = ", ".join(node.name or node.id for node in metadata.nodes())
    raise NotFound(f"there is no node {name_or_id!r}: the nodes are {known}")
