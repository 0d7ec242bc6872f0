"""Gives up batches of a partition of which no intact copy is left (docs/design/repair.md).

Any node can do it, and keeps no state. The partition needs no leader.

1. It asks the replicas for their damage. The operator confirms ranges of indexes.
2. If state may be lost with them, the topic gets its ``loss_guard``.
3. One replica after the other asks its peers once more, and replaces what nobody has
   (``control/accepted_loss.py``). So all but the first copy the replacement.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.repair.damage import Outlook, covers
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.status.damage import ByNode, silent_in, without_copy
from quorumlog.server.status.reports.damage import (
    Content,
    DamagedRange,
    describe_all,
    merged,
    union,
)
from quorumlog.types import NodeId

_MAY_BE_COMMANDS: Final = (Content.COMMANDS, Content.UNKNOWN)

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LossPlan:
    """The damage of a partition, as its replicas report it.

    Attributes:
        lost: the batches of which no replica that answers has a copy, in order.
        unasked: the replicas that may still have a copy, each with the reason why it is not known.
        order: the replicas that can take part. The leader comes first.
        failures: why replicas have not carried out an acceptance.
    """

    topic: Topic
    partition: PartitionInfo
    damage: ByNode
    lost: Sequence[DamagedRange]
    unasked: Mapping[NodeId, str]
    order: Sequence[NodeId]
    sets_loss_guard: bool
    failures: Mapping[NodeId, str] = field(default_factory=dict)


class LossAcceptance:
    """The plan for one partition, and its execution. Both can be repeated, and raise UnknownTopic
    and PartitionOutOfRange."""

    def __init__(self, broker: AdminBroker, topic: str, number: int) -> None:
        self._broker = broker
        self._name = topic
        self._number = number

    async def plan(self) -> LossPlan:
        """Changes nothing."""
        metadata = self._broker.metadata
        partition, topic = metadata.partition(self._name, self._number), metadata.topic(self._name)
        group = partition.group
        states = await self._broker.replica_states([group])
        damage = states.damage.get(group, {})
        missing = without_copy(damage)
        unasked = dict.fromkeys(silent_in(missing), "its replica does not answer")
        order = []
        for node in partition.holders:
            if node not in states.reports:
                unasked[node] = "it does not answer"
            elif states.is_closed(group, node):
                unasked[node] = f"its replica is closed: {states.reports[node].closed[group]}"
            else:
                order.append(node)
        view = states.view(group)
        order.sort(key=lambda node: view is None or node != view.leader)
        lost = _distinct(missing)
        return LossPlan(topic, partition, damage, lost, unasked, order, _loses_state(topic, lost))

    async def accept(self, confirmed: Sequence[range]) -> LossPlan:
        """Give up the lost batches within the indexes ``confirmed``. Returns what is left."""
        plan, indexes = await self.plan(), union(confirmed)
        accepted = [each for each in plan.lost if covers(indexes, each.indexes)]
        if not (accepted and plan.order):
            return plan
        if plan.sets_loss_guard and not plan.topic.config.loss_guard:
            await self._set_loss_guard(plan.topic)
        _log.warning(
            "loss_accepted", topic=self._name, partition=self._number, lost=describe_all(accepted)
        )
        request = peer_pb2.AcceptLossRequest(
            group=plan.partition.group,
            has_commands=any(each.content in _MAY_BE_COMMANDS for each in accepted),
        )
        for each in union(each.indexes for each in accepted):
            request.ranges.add(first_index=each.start, next_index=each.stop)
        failures = {}
        for node in plan.order:
            request.node_id = node
            try:
                await self._broker.accept_loss_on(node, request)
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                failures[node] = str(error)
        # It waits for the election, because the replicas have been closed for their new files.
        await self._broker.led_groups([plan.partition.group])
        return replace(await self.plan(), failures=failures)

    async def _set_loss_guard(self, topic: Topic) -> None:
        metadata = self._broker.metadata
        message = metadata_pb2.AlterTopic(
            name=topic.name,
            config=metadata_pb2.TopicConfig(loss_guard=True),
            first_group=metadata.first_group(topic.name, metadata.topic_id(topic.name)),
        )
        await apply_command(self._broker, metadata_pb2.Command(alter_topic=message))
        _log.warning("loss_guard_set", topic=topic.name)


def _distinct(missing: Sequence[DamagedRange]) -> list[DamagedRange]:
    """Each batch once. An intact header on one replica tells its content for all."""
    plain = [replace(each, outlook=Outlook.LOST, silent=()) for each in missing]
    known = [each for each in plain if each.content is not Content.UNKNOWN]
    described = union(each.indexes for each in known)
    unknown = merged(each for each in plain if not covers(described, each.indexes))
    within = [each.indexes for each in unknown]
    return merged([*unknown, *(each for each in known if not covers(within, each.indexes))])


def _loses_state(topic: Topic, lost: Sequence[DamagedRange]) -> bool:
    """Whether locks, fencing tokens or transactions may rely on these batches. Plain records of a
    topic roll nothing back, because all later batches stay."""
    harmless = (Content.RAFT,) if topic.config.table else (Content.RAFT, Content.RECORDS)
    return any(each.content not in harmless for each in lost)
