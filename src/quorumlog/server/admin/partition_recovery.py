"""Recovers partitions that have lost their majority, while the cluster runs.

Any node can do it, and keeps no state (docs/design/failures.md):

1. It asks all nodes for their copies, and plans (``recovery_plan.py``). The operator confirms.
2. It plans again, and assigns each partition whose plan is unchanged to the node of its best copy.
   A topic that loses records first gets its ``loss_guard``.
3. It reports that move as complete, at the first index of a new generation. This is the commit
   point. Before it, the partition has no majority as before, and a new call begins again.

The chosen node then takes the Raft group over (``control/takeovers.py``), and the partition
grows to its number of replicas again (``control/placement/growth.py``).
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import gather, shielded
from quorumlog.errors import InvariantViolation, QuorumlogError, Unavailable, UnsafeChange
from quorumlog.server.admin.cluster import eligible_nodes
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.admin.recovery_plan import Planner, Step
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import names_of
from quorumlog.server.status.reports.copies import Copy
from quorumlog.server.status.survey import MAX_GROUPS
from quorumlog.types import NodeId, RaftGroupId

_NO_METADATA: Final = (
    "partitions can be recovered only while the cluster's metadata has a leader ({}): start its "
    "voters. Only if most of them are permanently lost, stop a surviving node and run `quorumlog "
    "cluster recover`"
)

_log = get_logger(__name__)


class PartitionRecovery:
    """The plan, and its execution. Both can be repeated."""

    def __init__(self, broker: AdminBroker) -> None:
        self._broker = broker

    async def plan(self, names: Sequence[str], *, allow_missing: bool) -> list[Step]:
        """The partitions of these topics, or of all, that have no majority among the nodes that
        are up. Nothing is changed.

        Raises:
            Unavailable: the metadata has no leader.
            UnsafeChange: a node is up, and does not report its replicas.
            UnknownTopic.
        """
        broker = self._broker
        try:
            await apply_command(broker, BARRIER)
        except Unavailable as error:
            raise Unavailable(_NO_METADATA.format(error)) from error
        metadata = broker.metadata
        topics = list(map(metadata.topic, sorted(set(names)))) or metadata.topics()
        partitions = [(topic, partition) for topic in topics for partition in topic.partitions]
        up, copies = await self._survey([partition for _, partition in partitions])
        planner = Planner(metadata, up, allow_missing=allow_missing)
        eligible = metadata.eligible_nodes(eligible_nodes(broker, up, 1))
        bucket = broker.bucket.access()
        steps = []
        for topic, partition in partitions:
            spare = sorted(bucket.candidates(topic, eligible, 1))
            if step := planner.step_for(topic, partition, copies[partition.group], spare):
                steps.append(step)
            await defer_if_long(Work.REQUEST)
        return steps

    async def _survey(
        self, partitions: Sequence[PartitionInfo]
    ) -> tuple[list[NodeId], dict[RaftGroupId, dict[NodeId, Copy]]]:
        """The nodes that respond, and their copies. Gossip may be wrong, so all are asked."""
        broker = self._broker
        held: dict[NodeId, list[RaftGroupId]] = {node.id: [] for node in broker.metadata.nodes()}
        for partition in partitions:
            for node in partition.holders:
                held.setdefault(node, []).append(partition.group)
        copies: dict[RaftGroupId, dict[NodeId, Copy]] = defaultdict(dict)
        failures: dict[NodeId, QuorumlogError] = {}

        async def ask(node: NodeId, groups: Sequence[RaftGroupId]) -> None:
            found: list[Copy] = []
            try:
                for first in range(0, len(groups) or 1, MAX_GROUPS):
                    found += await broker.copies_on(node, groups[first : first + MAX_GROUPS])
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                failures[node] = error
                return
            for copy in found:
                copies[RaftGroupId(copy.group)][node] = copy

        await gather(*(ask(node, groups) for node, groups in held.items()))
        running = broker.running_nodes()
        for node, error in sorted(failures.items()):
            # Such a node may have the best copy.
            if node in running:
                raise UnsafeChange(
                    f"{names_of(broker.metadata, [node])} seems to be up, but does not report its "
                    f"replicas ({error}): try again in a moment if it has just started or failed"
                )
        return sorted(held.keys() - failures.keys()), copies

    async def recover(
        self, names: Sequence[str], is_confirmed: Callable[[Step], bool], *, allow_missing: bool
    ) -> list[Step]:
        """Plan again, and commit the steps that the operator has confirmed. Returns the plan."""
        steps = await self.plan(names, allow_missing=allow_missing)
        confirmed = [step for step in steps if step.generation and is_confirmed(step)]
        if confirmed:
            # The caller may give up. A move that is left alone would shrink the partition to one
            # replica if its majority came back.
            await shielded(self._commit(confirmed))
        return steps

    async def _commit(self, steps: Sequence[Step]) -> None:
        broker = self._broker
        for step in steps:
            if self._unchanged(step) is not None:
                await self._prepare_topic(step)
        assigned = [step for step in steps if self._unchanged(step) is not None]
        outcomes = await gather(*map(self._assign, assigned), return_exceptions=True)
        report = metadata_pb2.ReplicasMoved()
        for step in assigned:
            partition = self._unchanged(step)
            if partition and step.generation and partition.target == (step.node,):
                report.moved.add(
                    group=partition.group,
                    move=partition.reassignment_index,
                    replicas=partition.target,
                    settled_index=step.generation.first_index,
                )
                _log_recovery(step.topic, partition, step.generation.loss.name)
        await apply_command(broker, metadata_pb2.Command(replicas_moved=report))
        for outcome in outcomes:
            if outcome is not None:
                raise outcome

    def _unchanged(self, step: Step) -> PartitionInfo | None:
        """The partition as it is now. None if it was deleted, or has had a leader or another
        recovery since the plan: two replicas must never begin the same generation."""
        partition = self._broker.metadata.group(step.partition.group)
        is_same = partition is not None and partition.config_index == step.partition.config_index
        return partition if is_same else None

    async def _prepare_topic(self, step: Step) -> None:
        """Change the settings, unless that was done for another partition of the topic."""
        topic = self._broker.metadata.topic_of(step.partition.group)
        if step.sets_loss_guard and not topic.config.loss_guard:
            await self._alter(topic.name, metadata_pb2.TopicConfig(loss_guard=True))
            _log.warning("loss_guard_set", topic=topic.name)

    async def _alter(self, name: str, config: metadata_pb2.TopicConfig) -> None:
        metadata = self._broker.metadata
        first_group = metadata.first_group(name, metadata.topic_id(name))
        message = metadata_pb2.AlterTopic(name=name, config=config, first_group=first_group)
        await apply_command(self._broker, metadata_pb2.Command(alter_topic=message))

    async def _assign(self, step: Step) -> None:
        # A pinned partition would not grow again.
        message = metadata_pb2.AssignReplicas(
            group=step.partition.group, wanted=[step.node or ""], pin=False
        )
        await apply_command(self._broker, metadata_pb2.Command(assign_replicas=message))


def _log_recovery(topic: Topic, partition: PartitionInfo, loss: str) -> None:
    _log.warning(
        "partition_recovery_ordered",
        topic=topic.name,
        partition=partition.partition,
        node=partition.target[0],
        lost=loss.lower(),
    )
