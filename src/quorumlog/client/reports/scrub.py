"""Lets the nodes scrub their replicas now, and adds up their results.

``quorumlog cluster scrub`` runs this. Each worker gets one call, whose responses report its
progress. The request names the replicas that the metadata gives to that worker, so a missing one
counts as not checked.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.tasks import for_each
from quorumlog.client.admin.cluster import topic_messages
from quorumlog.client.admin.member_views import workers_of
from quorumlog.client.admin.models import ClusterInfo, NodeInfo
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import METADATA_GROUP

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

_MIN_SILENCE_S: Final = 5.0
"""A worker may be silent for the client's request timeout, but at least for this time."""


@dataclass(frozen=True, slots=True)
class CorruptPlace:
    """Corrupt data in the replica on the node with the name ``node``.

    Attributes:
        topic, partition: None for the cluster's metadata.
        first_offset, next_offset: the affected records, as a half-open range. None: unknown.
        is_repaired: the node has read it again, and found it intact.
    """

    node: str
    topic: str | None
    partition: int | None
    first_offset: int | None
    next_offset: int | None
    file: str
    byte_position: int
    cause: str
    is_repaired: bool


@dataclass(frozen=True, slots=True)
class UncheckedReplica:
    """A replica that its node could not read completely. See :class:`CorruptPlace`."""

    node: str
    topic: str | None
    partition: int | None
    reason: str


@dataclass(slots=True)
class NodeScrub:
    """The progress or the result of one worker. ``error`` tells why it has no complete result."""

    name: str
    id: str
    replicas: int = 0
    read_bytes: int = 0
    total_bytes: int = 0
    error: str = ""


@dataclass(slots=True)
class ScrubReport:
    """The result for the whole cluster. It grows while the scrub runs.

    Attributes:
        is_intact: every replica was checked, and no corruption remains.
    """

    is_intact: bool = False
    nodes: list[NodeScrub] = field(default_factory=list)
    corrupt: list[CorruptPlace] = field(default_factory=list)
    unchecked: list[UncheckedReplica] = field(default_factory=list)


class ClusterScrub:
    """One scrub of ``topics``, or of everything, on one ``node`` (a name or an id) or on all."""

    def __init__(self, client: "AsyncClient", topics: Sequence[str], node: str | None) -> None:
        self.report = ScrubReport()
        self._client = client
        self._topics = topics
        self._node = node
        self._groups: dict[str, list[int]] = {}
        """By the id of the worker that should have them."""
        self._names: dict[int, tuple[str | None, int | None]] = {METADATA_GROUP: (None, None)}

    async def run(self) -> ScrubReport:
        """Raises UnknownTopic, or InvalidArgument if there is nothing to check on the node."""
        workers = self._chosen(await self._client.cluster_status())
        await self._find_replicas()
        if self._topics:
            workers = [worker for worker in workers if worker.id in self._groups]
        if not workers:
            raise InvalidArgument(
                f"{self._node} has no replica of {', '.join(self._topics)}: see `quorumlog topic "
                "describe` for the nodes that have one"
            )
        report = self.report
        report.nodes = [NodeScrub(worker.name or worker.id, worker.id) for worker in workers]
        pairs = list(zip(workers, report.nodes, strict=True))
        await for_each(pairs, lambda pair: self._scrub(*pair), len(pairs))
        report.corrupt.sort(key=lambda place: place.node)
        report.unchecked.sort(key=lambda replica: replica.node)
        report.is_intact = (
            not any(node.error for node in report.nodes)
            and not report.unchecked
            and all(place.is_repaired for place in report.corrupt)
        )
        return report

    def _chosen(self, info: ClusterInfo) -> list[NodeInfo]:
        workers = [worker for worker in workers_of(info) if worker.standing != "removed"]
        if self._node is None:
            return workers
        for node in [*info.nodes, *workers]:
            if self._node in (node.id, node.name) and node.standing != "removed":
                return list(node.workers or (node,))
        known = ", ".join(node.name or node.id for node in info.nodes)
        raise InvalidArgument(f"there is no node {self._node!r}: the nodes are {known}")

    async def _find_replicas(self) -> None:
        client = self._client
        if self._topics:
            topics = [await client._describe_topic(name) for name in dict.fromkeys(self._topics)]
        else:
            topics = await topic_messages(client._nodes, client._request_timeout_s)
        for topic in topics:
            for partition in topic.partitions:
                self._names[partition.group] = topic.name, partition.partition
                for node in partition.replicas:
                    self._groups.setdefault(node, []).append(partition.group)

    async def _scrub(self, worker: NodeInfo, result: NodeScrub) -> None:
        groups = self._groups.get(worker.id, [])
        if not self._topics:
            groups = [METADATA_GROUP, *groups]
        request = pb.ScrubRequest(groups=groups, all=not self._topics)
        silence_s = max(self._client._request_timeout_s, _MIN_SILENCE_S)
        try:
            result.error = await self._follow(worker, request, result, silence_s)
        except TimeoutError:
            result.error = f"it has not responded for {silence_s:g} s"
        except QuorumlogError as error:
            if not can_retry(error):
                raise
            result.error = str(error)

    async def _follow(
        self, worker: NodeInfo, request: pb.ScrubRequest, result: NodeScrub, silence_s: float
    ) -> str:
        """Collect the responses of a worker. Return why they are incomplete, or nothing."""
        if not worker.address:
            return "its address is unknown"
        connection = self._client._nodes.connection(worker.address)
        stream = connection.stream(ADMIN_SERVICE + "Scrub", pb.ScrubResponse, request)
        try:
            while True:
                async with asyncio.timeout(silence_s):
                    response = await stream.receive()
                if response is None:
                    return "it has ended the scrub early"
                if response.node_id != worker.id:
                    return f"its address belongs to node {response.node_id} now"
                self._add(response, result)
                if response.is_done:
                    return ""
        finally:
            stream.cancel()

    def _add(self, response: pb.ScrubResponse, result: NodeScrub) -> None:
        result.replicas = response.checked_replicas
        result.read_bytes, result.total_bytes = response.read_bytes, response.total_bytes
        self.report.corrupt += (
            CorruptPlace(
                result.name,
                *self._name_of(place.group),
                place.first_offset if place.HasField("first_offset") else None,
                place.next_offset if place.HasField("next_offset") else None,
                place.file,
                place.byte_position,
                place.cause,
                place.is_repaired,
            )
            for place in response.corrupt
        )
        self.report.unchecked += (
            UncheckedReplica(result.name, *self._name_of(replica.group), replica.reason)
            for replica in response.unchecked
        )

    def _name_of(self, group: int) -> tuple[str | None, int | None]:
        """A topic has no name here if it is new, or the caller may not describe it."""
        return self._names.get(group, (f"(Raft group {group})", 0))
