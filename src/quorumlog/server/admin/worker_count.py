"""Removes the workers that a machine has beyond its configured number.

When a node restarts with fewer ``--workers``, the surplus ones may hold replicas, so they cannot
just vanish. Each takes these steps:

1. It is drained, which moves its replicas to other workers or nodes.
2. It waits until it holds no replica, not even of a topic that is deleted but kept.
3. It is removed from the cluster. Only then may its directory be deleted.

Worker 0, which has the id of the machine, runs this loop as soon as it is ready. The supervisor,
which starts the processes, keeps the surplus workers running meanwhile. A node that runs as a
single process, without a supervisor, has no such loop.
"""

import asyncio
from typing import Final, NoReturn

from quorumlog._base.ports import Clock
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.protocol.workers import is_part_of, machine_of, number_of
from quorumlog.server.admin.cluster import ClusterAdmin
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo
from quorumlog.server.status.warnings import Condition
from quorumlog.types import NodeId

_INTERVAL_S: Final = 0.5
_WAITING_S: Final = 10.0
"""An obstacle is logged only if it lasts this long."""


class WorkerCount:
    """The loop in worker 0 that brings the number of workers down to ``count``.

    It uses the commands and checks of an operator, and stores nothing: each round compares the
    metadata with ``count``, so the number may change again at any restart. A worker that is needed
    again keeps the replicas that have not moved yet.
    """

    def __init__(self, broker: AdminBroker, count: int, clock: Clock) -> None:
        self._broker = broker
        self._admin = ClusterAdmin(broker)
        self._count = count
        self._returning: set[NodeId] = set()
        """The workers that are needed again, until no replica moves off them any more."""
        self._kept = Condition("workers_not_removed", "workers_can_be_removed", clock, _WAITING_S)
        """Logs the first event while an obstacle lasts, and the second when none is left."""

    async def run(self) -> NoReturn:
        while True:
            obstacles: dict[str, str] = {}
            # `known_metadata` may be outdated, but unlike `metadata` it does not raise while the
            # node catches up. The first part of a machine is worker 0, which always stays.
            for worker in self._broker.known_metadata.parts_of(self._broker.node_id)[1:]:
                try:
                    obstacles[worker.name] = await self._reconcile(worker)
                except InvariantViolation:
                    raise
                except QuorumlogError as error:
                    obstacles[worker.name] = str(error)
            self._kept.update({name: why for name, why in obstacles.items() if why})
            await asyncio.sleep(_INTERVAL_S)

    async def _reconcile(self, worker: NodeInfo) -> str:
        """Take the next step for ``worker``. Returns what prevents that step, or an empty
        string."""
        if worker.status is MembershipStatus.LEAVING:
            return ""
        if number_of(worker.id) < self._count:
            # It is needed. It may have been drained during an earlier run with fewer workers.
            # That is undone, unless the operator has drained the whole node.
            is_drained = worker.status is MembershipStatus.DRAINING
            if is_drained and self._broker.metadata.may_lead(self._broker.node_id):
                self._returning.add(worker.id)
                await self._admin.drain(worker, undo=True)
            if worker.id in self._returning and not await self._cancel_moves_off(worker.id):
                self._returning.remove(worker.id)
            return ""
        metadata = self._broker.metadata
        held = metadata.groups_of(worker.id)
        is_assigned = any(worker.id in partition.target for _, partition in held)
        if is_assigned or worker.status is MembershipStatus.ACTIVE:
            await self._admin.drain(worker, replicas=True)
            return ""
        if held:
            return ""  # its replicas are still moving
        for deleted in metadata.deleted_topics():
            # Its replicas do not move, and the topic could not be brought back without them.
            if any(worker.id in partition.holders for partition in deleted.topic.partitions):
                return (
                    f"it has a replica of the deleted topic {deleted.topic.name!r}: wait until "
                    "that is purged, or run `quorumlog topic purge`"
                )
        await self._admin.remove_node(worker.id)
        return ""

    async def _cancel_moves_off(self, worker: NodeId) -> bool:
        """Cancel the moves from ``worker`` to the other workers of this machine. Returns whether
        there were any. The moves of the partitions' other replicas continue."""
        metadata, machine = self._broker.metadata, machine_of(worker)
        has_cancelled = False
        for _, held in metadata.groups_of(worker):
            # It may have changed while an earlier command was applied.
            partition = metadata.group(held.group)
            if partition is None or worker not in partition.replicas:
                continue
            # The target has at most one worker of each machine. `worker` takes that place again.
            wanted = [worker if is_part_of(node, machine) else node for node in partition.target]
            if tuple(wanted) != partition.target:
                message = metadata_pb2.AssignReplicas(group=partition.group, wanted=wanted)
                await apply_command(self._broker, metadata_pb2.Command(assign_replicas=message))
                has_cancelled = True
        return has_cancelled
