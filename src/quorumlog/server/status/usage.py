"""Asks nodes for the disk space that their replicas take, and for their traffic.

The status, quotas on stored bytes and the placement of replicas use these reports. ``UsageSurvey``
has both sides: ``of`` asks, and ``here`` answers for this node.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog._base.runtime.tasks import as_future, gather
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.placement import PickNode
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.uploaded import catalog_of
from quorumlog.server.status.reports.usage import HANGING_FLUSH_S, DiskFault, Usage, usage_of
from quorumlog.server.status.room import DiskRoom, moving_partitions
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_TIMEOUT_S: Final = 1.0


class UsageSurvey:
    """This node's part in surveys of sizes and rates.

    An executor reads the sizes, because a disk may hang. All callers share one such read, so that a
    disk that hangs does not collect more and more of them.
    """

    def __init__(
        self,
        node_id: NodeId,
        host: GroupHost,
        calls: PeerCalls,
        add_rates: Callable[[Usage, RaftGroupId | None], Usage],
        index_sizes: Callable[[], Mapping[RaftGroupId, int]],
    ) -> None:
        """``add_rates`` completes a report with what needs no disk. ``index_sizes`` returns the
        bytes of the key indexes, and may block."""
        self._node_id = node_id
        self._host = host
        self._calls = calls
        self._add_rates = add_rates
        self._index_sizes = index_sizes
        self._reading: asyncio.Future[Usage] | None = None

    async def of(
        self, nodes: Collection[NodeId], topic: RaftGroupId | None = None
    ) -> dict[NodeId, Usage]:
        """The reports of those ``nodes`` that give one within 1.5 s. A node that fails or is late
        is left out.

        A report has *rates*: the traffic in each recent interval. Without ``topic``, it has the
        newest interval of each topic. With it, it has all intervals of that one topic, which is
        named by the Raft group of its first partition.
        """
        others = [node for node in nodes if node != self._node_id]
        replies, reports = await gather(
            self._calls.ask_nodes("Usage", peer_pb2.UsageRequest(topic=topic), others),
            self._own_report(nodes, topic),
        )
        reports |= {node: usage_of(reply) for node, reply in replies.items()}
        return {node: reports[node] for node in nodes if node in reports}

    async def disk_faults(self, nodes: Collection[NodeId]) -> dict[NodeId, DiskFault]:
        """Those of ``nodes`` whose disks are not known to accept records."""
        reports = await self.of(nodes)
        faults = {node: self._fault_of(node, reports.get(node)) for node in nodes}
        return {node: fault for node, fault in faults.items() if fault is not None}

    def _fault_of(self, node: NodeId, report: Usage | None) -> DiskFault | None:
        monitor = self._host.disk_monitor
        delay_s = monitor.delay_s() if node == self._node_id else monitor.delay_of(node)
        if delay_s > HANGING_FLUSH_S:
            return DiskFault.HANGS
        if report is None:
            return DiskFault.SILENT
        return DiskFault.FULL if report.lacks_space else None

    async def pick_by_room(self, metadata: MetadataState, nodes: Collection[NodeId]) -> PickNode:
        """Return a function that prefers those ``nodes`` that have room for a replica. It serves
        for one plan. This waits for reports for only a second, because a failure detector starts
        again after a long pause of its caller."""
        reports: dict[NodeId, Usage] = {}

        async def ask(node: NodeId) -> None:
            # Each node is asked separately, so that the reports that arrive in time are kept.
            reports.update(await self.of([node]))

        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                await gather(*map(ask, nodes))
        return DiskRoom(moving_partitions(metadata), reports).pick

    async def _own_report(
        self, nodes: Collection[NodeId], topic: RaftGroupId | None
    ) -> dict[NodeId, Usage]:
        """Empty unless this node is among ``nodes``, and its disk responds."""
        if self._node_id in nodes:
            with suppress(QuorumlogError):
                return {self._node_id: await self.here(topic)}
        return {}

    async def here(self, topic: RaftGroupId | None = None) -> Usage:
        """The report of this node. Raises Unavailable if its disk does not respond within a
        second."""
        if self._reading is None or self._reading.done():
            read = partial(self._read, self._host.replicas.copy())
            self._reading = as_future(self._host.executor.run(read))
            # After a timeout, no caller may be left to retrieve the error.
            self._reading.add_done_callback(lambda done: done.cancelled() or done.exception())
        reading = self._reading
        await asyncio.wait([reading], timeout=_TIMEOUT_S)
        if not reading.done() or reading.cancelled() or isinstance(reading.exception(), OSError):
            raise Unavailable("the disk of this node does not report its sizes")
        usage = replace(reading.result(), is_disk_full=self._host.space.is_low)
        return self._add_rates(usage, topic)

    def _read(self, replicas: Mapping[RaftGroupId, Replica]) -> Usage:
        sizes = {
            group: replica.log.maintenance.size_bytes()
            for group, replica in replicas.items()
            if group != METADATA_GROUP
        }
        catalogs = ((group, catalog_of(replica)) for group, replica in replicas.items())
        uploaded = {group: catalog.size_bytes for group, catalog in catalogs if catalog}
        space = self._host.disk_space()
        return Usage(sizes, space, uploaded=uploaded, index_sizes=self._index_sizes())
