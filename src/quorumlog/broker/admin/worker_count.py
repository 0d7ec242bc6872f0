"""Removes the workers that a machine has beyond its configured number (decision 0060)."""

import asyncio
from typing import Final, NoReturn

from quorumlog.broker.admin.cluster import ClusterAdmin
from quorumlog.broker.broker import Broker
from quorumlog.broker.metadata.model import MembershipStatus, NodeInfo
from quorumlog.broker.status.warnings import Condition
from quorumlog.errors import QuorumlogError
from quorumlog.ports import Clock
from quorumlog.protocol.workers import number_of

_INTERVAL_S: Final = 0.5
_WAITING_S: Final = 10.0


class WorkerCount:
    """Runs in worker 0, with the commands and checks of an operator. It stores nothing: each round
    compares the metadata with ``count``, so the number may change again at any restart."""

    def __init__(self, broker: Broker, count: int, clock: Clock) -> None:
        self._broker = broker
        self._admin = ClusterAdmin(broker)
        self._count = count
        self._kept = Condition("workers_not_removed", "workers_can_be_removed", clock, _WAITING_S)

    async def run(self) -> NoReturn:
        while True:
            obstacles: dict[str, str] = {}
            for worker in self._broker.known_metadata.parts_of(self._broker.node_id)[1:]:
                try:
                    obstacles[worker.name] = await self._reconcile(worker)
                except QuorumlogError as error:
                    obstacles[worker.name] = str(error)
            self._kept.update({name: why for name, why in obstacles.items() if why})
            await asyncio.sleep(_INTERVAL_S)

    async def _reconcile(self, worker: NodeInfo) -> str:
        """Take the next step, and return what prevents it."""
        if worker.status is MembershipStatus.LEAVING:
            return ""
        if number_of(worker.id) < self._count:
            is_drained = worker.status is MembershipStatus.DRAINING
            if is_drained and self._broker.metadata.may_lead(self._broker.node_id):
                await self._admin.drain(worker, undo=True)
            return ""
        metadata = self._broker.metadata
        held = metadata.groups_of(worker.id)
        is_assigned = any(worker.id in partition.target for _, partition in held)
        if is_assigned or worker.status is MembershipStatus.ACTIVE:
            await self._admin.drain(worker, replicas=True)
            return ""
        if held:
            return ""
        for deleted in metadata.deleted_topics():
            # Its replicas do not move, and the topic could not be brought back without them.
            if any(worker.id in each.holders for each in deleted.topic.partitions):
                return (
                    f"it has a replica of the deleted topic {deleted.topic.name!r}: wait until "
                    "that is purged, or run `quorumlog topic purge`"
                )
        await self._admin.remove_node(worker.id)
        return ""
