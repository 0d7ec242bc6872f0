"""An operator that reassigns replicas and changes voters, and the checks of these changes."""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.core.members import Members
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.events import Change, PartitionAdded, PartitionChanged
from quorumlog.server.metadata.model import MembershipStatus
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.process import Process
from sim.rpc import RpcFabric
from sim.trace import Trace

_METHOD = "/quorumlog.peer.v1.Peer/Propose"
_CALL_S = 12.0


class Machine(Protocol):
    """The part of a simulated node that is needed here."""

    removed: bool

    @property
    def is_lost(self) -> bool: ...


class MetadataChecker:
    """Applies the committed metadata, and checks reports of completed reassignments, deletions of
    replicas, and removals of nodes."""

    def __init__(
        self, nodes: Mapping[NodeId, Machine], histories: Mapping[int, GroupHistory]
    ) -> None:
        """``nodes`` has the initial nodes. Later nodes and histories are added by the caller."""
        self._nodes = nodes
        self._histories = histories
        self._metadata = MetadataState()
        self._metadata.on_change(self._changed)
        self._first = {METADATA_GROUP: tuple(nodes)}
        """The initial members of each group."""
        self._unassigned: set[tuple[NodeId, int]] = set()
        """Nodes and groups whose replicas may be deleted."""
        self._deleted: set[tuple[NodeId, int]] = set()

    def restore(self, snapshot: bytes) -> None:
        """Begin with the metadata of a restored cluster."""
        self._metadata.restore(snapshot)

    def committed(self, batch: Batch) -> None:
        """Apply a committed batch of the metadata.

        Raises:
            Violation: a report of a reassignment is wrong, or a group loses its majority because a
                node is removed.
        """
        if batch.header.kind is not Kind.COMMAND:
            return
        command = pb.Command.FromString(bytes(batch.body))
        for moved in command.replicas_moved.moved:
            self._check_report(moved)
        self._metadata.apply(bytes(batch.body), batch.header.index)
        node = NodeId(command.forget_node.node)
        if self._metadata.is_removed(node):
            self._nodes[node].removed = True
            self._check_removed(node)

    def is_deleted(self, group: int) -> bool:
        """Whether the deletion of the topic of ``group`` is committed."""
        return group in self._first and group != METADATA_GROUP and not self._has(group)

    def is_purged(self, group: int) -> bool:
        """Whether the topic of ``group`` is deleted, and cannot be undeleted."""
        return self.is_deleted(group) and not self._metadata.is_kept(RaftGroupId(group))

    def _has(self, group: int) -> bool:
        return self._metadata.group(RaftGroupId(group)) is not None

    def left(self, node: NodeId, group: int) -> bool:
        """Record that ``node`` has deleted its replica of ``group``. Returns whether it was
        allowed."""
        allowed = (
            (node, group) in self._unassigned
            or self._has_to_empty(node, group)
            or self._is_surplus(node, group)
            or self._is_partial_copy(node, group)
        )
        self._unassigned.discard((node, group))
        self._deleted.add((node, group))
        return allowed

    def _has_to_empty(self, node: NodeId, group: int) -> bool:
        """Whether ``group`` is compacted and has gone on without ``node``. The node then joins
        with an empty log, even if the metadata has listed it all the time."""
        history = self._histories.get(group)
        if history is None or not (any(history.compaction) or history.purge_to):
            return False
        return node not in self._committed_members(history).all_nodes

    def _is_surplus(self, node: NodeId, group: int) -> bool:
        """Whether ``node`` is neither assigned to ``group`` nor one of its voters. A leader with
        old metadata can add it again, so it may delete its replica more than once."""
        partition, history = self._metadata.group(RaftGroupId(group)), self._histories.get(group)
        if partition is None or history is None or node in partition.holders:
            return False
        return node not in self._committed_members(history).voting

    def _is_partial_copy(self, node: NodeId, group: int) -> bool:
        """Whether ``node`` is to get a replica of ``group``, and does not vote yet. It deletes its
        copy if the move has to wait for room."""
        partition, history = self._metadata.group(RaftGroupId(group)), self._histories.get(group)
        if partition is None or history is None or node in partition.replicas:
            return False
        return node not in self._committed_members(history).voting

    def _committed_members(self, history: GroupHistory) -> Members:
        return members_at(history, self._first[RaftGroupId(history.group)], len(history.committed))

    def check_step(self, history: GroupHistory) -> None:
        """Check the configuration that was just committed. Other voters need a joint one first, or
        the old ones could form a majority of their own."""
        first = self._first.get(RaftGroupId(history.group))
        if first is not None:
            before = members_at(history, first, len(history.committed) - 1)
            after = self._committed_members(history)
            _check_machines(history.group, after.voters)
            if set(before.voters) not in (set(after.voters), set(after.outgoing)):
                raise Violation(f"group {history.group} goes from {before} to {after} at once")

    def may_recover(self, node: NodeId, group: int) -> bool:
        """Whether the replica may be recovering because the node had deleted an earlier one."""
        return (node, group) in self._deleted

    def _changed(self, change: Change) -> None:
        if isinstance(change, PartitionAdded):
            self._first.setdefault(change.partition.group, change.partition.replicas)
        if isinstance(change, PartitionAdded | PartitionChanged):
            partition = change.partition
            _check_machines(partition.group, partition.target)
            self._unassigned |= {
                (node, partition.group) for node in self._nodes if node not in partition.holders
            }

    def _check_removed(self, removed: NodeId) -> None:
        """Check that ``removed`` has no replicas, and that every group keeps a majority.

        During a membership change, this applies to the old and the new voters.
        """
        if self._metadata.groups_of(removed):
            raise Violation(f"{removed} is removed, but still has replicas")
        for group, history in self._histories.items():
            if self.is_deleted(group):
                continue
            members = self._committed_members(history)
            if group == METADATA_GROUP and removed in members.voting:
                raise Violation(f"{removed} is removed, but votes on the metadata")
            for voters in (members.voters, members.outgoing):
                lost = [node for node in voters if self._nodes[node].is_lost]
                if len(lost) * 2 >= max(1, len(voters)):
                    raise Violation(f"group {group} lost {lost} of {members}")

    def _check_report(self, moved: pb.ReplicasMoved.Moved) -> None:
        """Check that the reported members are committed in the log of the group."""
        partition = self._metadata.group(RaftGroupId(moved.group))
        history = self._histories.get(moved.group)
        if partition is None or history is None or partition.reassignment_index != moved.move:
            return
        report = " ".join(str(moved).split())
        if len(history.committed) < moved.settled_index:
            raise Violation(f"{report} is reported, but not committed")
        members = members_at(history, self._first[partition.group], moved.settled_index)
        if set(members.voters) != set(moved.replicas) or members.outgoing:
            raise Violation(f"{report} is reported, but {members} is committed")


def machine_name(node: str) -> str:
    """Not the function of the nodes, which a mutant may replace."""
    return node.split("+", maxsplit=1)[0]


def _check_machines(group: int, voters: Sequence[NodeId]) -> None:
    if len(set(map(machine_name, voters))) < len(voters):
        raise Violation(f"group {group} has two voters on one machine: {voters}")


def members_at(history: GroupHistory, first: tuple[NodeId, ...], index: int) -> Members:
    """Return the newest configuration in the committed batches through ``index``."""
    for batch in reversed(history.committed[:index]):
        if batch.header.kind is Kind.CONFIG:
            return Members.decode(batch.body)
    return Members(first)


class Operator:
    """Reassigns replicas, changes the voters of the metadata, and drains nodes, at any time and
    without checks. At the end, no node is drained, and every partition has three replicas."""

    def __init__(
        self,
        loop: SimLoop,
        fabric: RpcFabric,
        addresses: Mapping[NodeId, str],
        metadata: Callable[[], MetadataState],
        sizes: Sequence[int],
        pace_s: float,
        rng: random.Random,
        trace: Trace,
    ) -> None:
        """
        Args:
            addresses: the addresses of all nodes. The caller adds later ones.
            sizes: the possible numbers of replicas. Each reassignment draws one of them.
        """
        self.orders = 0
        self._loop = loop
        self._fabric = fabric
        self._addresses = addresses
        self._metadata = metadata
        self._sizes = sizes
        self._pace_s = pace_s
        self._rng = rng
        self._trace = trace
        self._groups: list[RaftGroupId] = []
        self._stopping = False
        self._none_drained = asyncio.Event()
        self._finishing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start after all topics are created."""
        topics = self._metadata().topics()
        self._groups = [each.group for topic in topics for each in topic.partitions]
        process = Process("operator")
        self._task = self._loop.spawn(process, self._work(process), "operate")

    async def stop_draining(self) -> None:
        """Stop, and wait until no node is drained."""
        self._stopping = True
        if self._task is not None:
            await self._none_drained.wait()

    async def finish(self) -> None:
        """Assign three replicas to every partition. Call this after :meth:`stop_draining`."""
        self._finishing.set()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _work(self, process: Process) -> None:
        while not self._stopping:
            await asyncio.sleep(self._rng.uniform(0, self._pace_s))
            await self._order(process, self._draw())
        for node in self._metadata().nodes():
            # For a node that is being removed, this would cancel the removal.
            if node.status is not MembershipStatus.LEAVING:
                undo = pb.DrainNode(node=node.id, undo=True)
                await self._order_until_done(process, pb.Command(drain_node=undo))
        self._none_drained.set()
        await self._finishing.wait()
        for group in self._groups:
            wanted = self._rng.sample(self._present(), 3)
            message = pb.AssignReplicas(group=group, wanted=wanted)
            await self._order_until_done(process, pb.Command(assign_replicas=message))

    async def _order_until_done(self, process: Process, command: pb.Command) -> None:
        while not await self._order(process, command):
            await asyncio.sleep(0.1)

    def _draw(self) -> pb.Command:
        rng, nodes, metadata = self._rng, self._present(), self._metadata()
        kind = rng.random()
        if kind < 0.15:
            message = pb.SetVoters(
                voters=rng.sample(nodes, rng.choice((3, len(nodes)))),
                voters_index=metadata.voters_index,
            )
            return pb.Command(set_voters=message)
        if kind < 0.3:
            node = rng.choice(nodes)
            return pb.Command(drain_node=pb.DrainNode(node=node, undo=rng.random() < 0.6))
        wanted = rng.sample(nodes, min(rng.choice(self._sizes), len(nodes)))
        message_of_move = pb.AssignReplicas(group=rng.choice(self._groups), wanted=wanted)
        return pb.Command(assign_replicas=message_of_move)

    def _present(self) -> list[NodeId]:
        metadata = self._metadata()
        return [node for node in self._addresses if not metadata.is_removed(node)]

    async def _order(self, process: Process, command: pb.Command) -> bool:
        """Send a command. Returns whether a node has executed or permanently refused it."""
        connector = self._fabric.client(process)
        request = peer_pb2.ProposeRequest(command=command.SerializeToString())
        addresses = list(self._addresses.values())
        self._rng.shuffle(addresses)
        for address in addresses:
            connection = connector.connect(address)
            try:
                reply = await connection.unary(_METHOD, request, peer_pb2.ProposeReply, _CALL_S)
            except QuorumlogError:
                continue
            result = pb.Result.FromString(bytes(reply.result))
            text = " ".join(str(command).split())
            self._trace.add(f"ordered {text}: {result.error or 'done'}")
            self.orders += not result.error
            return True
        return False


def is_settled(group: int, metadata: MetadataState, leader_members: Members) -> bool:
    """Whether a group has exactly the members that the metadata assigns."""
    if group == METADATA_GROUP:
        voters = metadata.voters or leader_members.voters
        return set(leader_members.voters) == set(voters) and not leader_members.outgoing
    partition = metadata.group(RaftGroupId(group))
    if partition is None:
        return True
    return not partition.pending_replicas and leader_members == Members(partition.replicas)
