"""Checks that the objects of all partitions in object storage are intact, and adds up the results.

The nodes do the reading, because only they have the credentials and the keys. The client asks every
node about all unfinished partitions of which it has a replica, and a node answers for those that
are its own. The client remembers the next *page* of each partition's list of objects. So the check
goes on when a leader changes.

``quorumlog cluster check-objects`` runs this. A node's own partitions are those that it leads, and
those of deleted topics of which it has the newest files.

A partition is identified by the number of its Raft group, which is ``group`` in the messages.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.tasks import together
from quorumlog.client.admin.cluster import topic_messages
from quorumlog.client.admin.member_views import workers_of
from quorumlog.client.admin.models import cluster_info
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

_CHECK: Final = ADMIN_SERVICE + "CheckObjects"
_PARTITIONS_PER_REQUEST: Final = 1000
_CALL_S: Final = 60.0
_PAUSE_S: Final = 1.0
_UNCLAIMED: Final = "no node that responds leads it, or has read its files"


@dataclass(frozen=True, slots=True)
class LostObject:
    """An object that is missing or damaged.

    Attributes:
        next_offset: the offset after its records, or 0 if only a later object tells that.
    """

    name: str
    cause: str
    next_offset: int


@dataclass(slots=True)
class PartitionReport:
    """The result for one partition. ``error`` tells why some of its objects were not checked."""

    topic: str
    partition: int
    is_deleted: bool
    error: str = ""
    lost: list[LostObject] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class ObjectReport:
    """The result for the whole cluster.

    Attributes:
        is_intact: all partitions were checked, and no object is lost.
        folders: for each cluster whose folder is in use, the number of objects and pages in it.
        keys: the same for each encryption key. The name is empty for unencrypted objects.
        failures: the partitions that have lost objects, or could not be checked.
    """

    cluster_id: str
    is_intact: bool
    objects: int
    size_bytes: int
    folders: dict[str, int]
    keys: dict[str, int]
    failures: list[PartitionReport]


@dataclass(slots=True)
class _Unfinished:
    """A partition whose check has not ended.

    Attributes:
        nodes: the ids of the nodes that have a replica, or are about to get one.
        page: where the check continues.
        obstacle: the error to report if the check is given up.
    """

    report: PartitionReport
    nodes: set[str] = field(default_factory=set)
    page: int = 0
    obstacle: str = "its topic is in no list: use a token that may describe all topics"


async def check_all_objects(client: "AsyncClient", wait_s: float) -> ObjectReport:
    """Check all partitions. The remaining ones are given up if nothing was checked
    for ``wait_s``."""
    return await _Check(client, wait_s).run()


class _Check:
    """The state of one check. Its dicts of partitions are by Raft group."""

    def __init__(self, client: "AsyncClient", wait_s: float) -> None:
        self._nodes = client._nodes
        self._timeout_s = client._request_timeout_s
        self._wait_s = wait_s
        self._cluster_id = ""
        self._addresses: dict[str, str] = {}
        self._reports: dict[int, PartitionReport] = {}
        self._unfinished: dict[int, _Unfinished] = {}
        self._objects = self._size_bytes = 0
        self._folders: Counter[str] = Counter()
        self._keys: Counter[str] = Counter()
        self._progress_s = 0.0

    async def run(self) -> ObjectReport:
        loop = asyncio.get_running_loop()
        self._progress_s = loop.time()
        await self._find_partitions()
        while self._unfinished:
            await self._ask_all()
            if not self._unfinished or loop.time() > self._progress_s + self._wait_s:
                break
            await asyncio.sleep(_PAUSE_S)
            await self._find_partitions()
        for each in self._unfinished.values():
            each.report.error = each.obstacle
        failures = [each for each in self._reports.values() if each.error or each.lost]
        return ObjectReport(
            cluster_id=self._cluster_id,
            is_intact=not failures,
            objects=self._objects,
            size_bytes=self._size_bytes,
            folders=dict(sorted(self._folders.items())),
            keys=dict(sorted(self._keys.items())),
            failures=failures,
        )

    async def _find_partitions(self) -> None:
        """Learn the present partitions and their nodes."""
        nodes = self._nodes
        timeout_s = self._timeout_s
        status = await nodes.call(
            ADMIN_SERVICE + "Status", pb.ClusterStatusRequest(), pb.ClusterStatus, timeout_s
        )
        self._cluster_id = status.cluster_id
        self._addresses = {node.id: node.address for node in workers_of(cluster_info(status))}
        # The lists of topics may be outdated, and lack what the caller may not describe. A request
        # without positions checks nothing, and returns the Raft groups of all partitions.
        complete = await nodes.call(
            _CHECK, pb.CheckObjectsRequest(), pb.CheckObjectsResponse, timeout_s
        )
        for purged in self._reports.keys() - set(complete.all_groups):
            del self._reports[purged]
            self._unfinished.pop(purged, None)
        for group in complete.all_groups:
            if group not in self._reports:
                self._reports[group] = PartitionReport(f"(Raft group {group})", 0, is_deleted=False)
                self._unfinished[group] = _Unfinished(self._reports[group])
        for is_deleted in (False, True):
            for topic in await topic_messages(nodes, timeout_s, deleted=is_deleted):
                self._note_topic(topic, is_deleted)

    def _note_topic(self, topic: pb.Topic, is_deleted: bool) -> None:
        for partition in topic.partitions:
            unfinished = self._unfinished.get(partition.group)
            if unfinished is None:
                continue
            if not unfinished.nodes:
                unfinished.obstacle = _UNCLAIMED
            unfinished.nodes = {*partition.replicas, *partition.wanted}
            report = unfinished.report
            report.topic, report.partition = topic.name, partition.partition
            report.is_deleted = is_deleted

    async def _ask_all(self) -> None:
        """Return when no node makes progress, or at once when all partitions are finished."""
        async with together() as tasks:
            asking = {tasks.create_task(self._ask_node(node)) for node in sorted(self._addresses)}
            while asking and self._unfinished:
                _, asking = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
            for task in asking:
                task.cancel()

    async def _ask_node(self, node: str) -> None:
        groups = [group for group, each in self._unfinished.items() if node in each.nodes]
        for first in range(0, len(groups), _PARTITIONS_PER_REQUEST):
            some = groups[first : first + _PARTITIONS_PER_REQUEST]
            try:
                while await self._ask_once(node, some):
                    self._progress_s = asyncio.get_running_loop().time()
            except QuorumlogError as error:
                if not can_retry(error):
                    raise
                for group in self._unfinished.keys() & groups:
                    self._unfinished[group].obstacle = f"{_UNCLAIMED} ({error})"
                return

    async def _ask_once(self, node: str, groups: Iterable[int]) -> bool:
        """Return whether the node has checked anything."""
        request = pb.CheckObjectsRequest()
        for group in groups:
            if group in self._unfinished:
                request.positions.add(group=group, page=self._unfinished[group].page)
        if not request.positions:
            return False
        response = await self._nodes.call_once(
            self._addresses[node], _CHECK, request, pb.CheckObjectsResponse, _CALL_S
        )
        # Another leader may have answered for the same pages meanwhile.
        current = {
            position.group
            for position in request.positions
            if position.group in self._unfinished
            and self._unfinished[position.group].page == position.page
        }
        self._add([part for part in response.parts if part.group in current])
        return bool(response.parts)

    def _add(self, parts: Sequence[pb.CheckObjectsResponse.Part]) -> None:
        for part in parts:
            report = self._reports[part.group]
            self._objects += part.objects
            self._size_bytes += part.size_bytes
            self._folders.update(dict(part.folders))
            self._keys.update(dict(part.keys))
            report.lost += (
                LostObject(lost.name, lost.cause, lost.next_offset) for lost in part.lost
            )
            report.error = part.error
            if part.HasField("next_page"):
                self._unfinished[part.group].page = part.next_page
            else:
                del self._unfinished[part.group]
