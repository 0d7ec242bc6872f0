"""Finds out whether the bucket of this node is that of the cluster (docs/design/backups.md).

No setting tells that, because two paths may lead to one folder, and one path to two. Three kinds of
evidence do, in this order:

1. Another node is sure of its bucket. Then this one is right if each of the two finds the other's
   announcement. One direction is not enough, because a copy has the announcements too.
2. The catalogs name objects. Then the bucket is right if it has one of the newest. An outdated copy
   lacks them.
3. The nodes that pass this test may still differ, for example before the first upload. Then the
   bucket is right if most of them have announced themselves in it.

The catalog of a partition is known only while the partition has a leader. A node waits for the
catalogs before it announces itself, so that it writes nothing to a bucket that they show to be
wrong. ``identity.py`` collects the reports of the other nodes, and calls :meth:`Recognition.judge`
until the verdict is that the bucket is right.

A node is *confirmed* once its verdict is that its bucket is right. Only a confirmed node uploads or
deletes objects.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.partition.bucket.catalog import cluster_of
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.status.reports.bucket import BucketReport, process_of
from quorumlog.server.tiering.registry import Registry
from quorumlog.types import NodeId, RaftGroupId

NEWEST_OBJECTS: Final = 3
"""More than one, so that one lost object does not make the right bucket a wrong one."""

_MAX_NAMED: Final = 3
_START_ALL: Final = "start all nodes with the same --object-storage"
NO_BUCKET: Final = f"has no bucket: {_START_ALL}"


class Verdict(NamedTuple):
    """The judgement of a node about its own bucket: right, wrong, or neither yet.

    ``reason`` tells why it is wrong, or what the node waits for.
    """

    is_right: bool = False
    is_wrong: bool = False
    reason: str = ""


_RIGHT: Final = Verdict(is_right=True)


class Recognition:
    """The judge of one node's bucket. Its methods raise Unavailable if the bucket fails.

    Attributes:
        is_announced: this process has written its token to the bucket.
    """

    def __init__(self, node_id: NodeId, metadata: MetadataState, storage: ObjectStorage) -> None:
        self.is_announced = False
        self._node_id = node_id
        self._metadata = metadata
        self._storage = storage
        self._seen: dict[NodeId, str] = {}
        """The token of each node whose announcement was found."""
        self._missed: list[str] = []
        """The newest objects, if the last attempt has found none of them."""
        self._witnesses: set[RaftGroupId] = set()
        """The partitions whose catalogs were known when ``_missed`` made the bucket a wrong one."""

    @property
    def _registry(self) -> Registry:
        return Registry(self._storage, self._metadata.cluster_id)

    async def has_announcement_of(self, node: NodeId, token: str) -> bool:
        if self._seen.get(node) != token and await self._registry.has_node(node, token):
            self._seen[node] = token
        return self._seen.get(node) == token

    async def is_unchanged(self) -> bool:
        """Whether the bucket still has this node's announcement. A mount can disappear."""
        if await self._registry.has_node(self._node_id, self._storage.config.token):
            return True
        self.is_announced = False
        self._seen.clear()
        return False

    async def judge(
        self, own: BucketReport, others: Mapping[NodeId, BucketReport], awaited: Collection[NodeId]
    ) -> Verdict:
        """Weigh the evidence in the order of the module. It may write this node's announcement.

        Args:
            own: the report of this node.
            others: the reports of the other running nodes.
            awaited: the nodes from which evidence may yet come. While there are any, this node
                neither announces itself nor counts the announcements. The caller passes none once
                it has waited too long.
        """
        confirmed = {node: report for node, report in others.items() if report.is_confirmed}
        if confirmed:
            return await self._by_confirmed(confirmed)
        reports = [own, *others.values()]
        objection = await self._by_objects(reports)
        if objection is not None:
            return objection
        if awaited:
            return Verdict(reason=f"it waits for {names_of(self._metadata, sorted(awaited))}")
        unknown = "" if _newest_of(reports) else self._unknown_partition(reports)
        # The registry is the bucket's own list of the partitions that may have objects in it. If
        # the list is empty, this may be a wrong bucket, and only the unknown catalog would show
        # that.
        if unknown and not await self._registry.partitions():
            return Verdict(reason=f"{unknown} has no leader, and may have objects")
        if not self.is_announced:
            # Of two nodes that do this at once, at least one sees the other in its next poll.
            await self._announce()
            return Verdict(reason="it has just started")
        return await self._by_majority(others)

    async def _announce(self) -> None:
        await self._registry.add_node(self._node_id)
        self.is_announced = True

    async def _by_confirmed(self, confirmed: Mapping[NodeId, BucketReport]) -> Verdict:
        """Evidence 1: compare with the nodes that are sure of their bucket."""
        process = process_of(self._node_id, self._storage.config.token)
        visible = [
            report
            for node, report in confirmed.items()
            if await self.has_announcement_of(node, report.token)
        ]
        if visible and not self.is_announced:
            await self._announce()
        # Each answer is True, False, or None if that node has not looked for this process yet.
        answers = {report.found_processes.get(process) for report in visible}
        if True in answers:
            return _RIGHT
        if answers == {None}:
            return Verdict(reason="no other node has looked for its announcement yet")
        return self._differs_from(sorted(confirmed))

    def _differs_from(self, nodes: list[NodeId]) -> Verdict:
        names = names_of(self._metadata, nodes[:_MAX_NAMED])
        return Verdict(is_wrong=True, reason=f"has another bucket than {names}: {_START_ALL}")

    async def _by_objects(self, reports: Collection[BucketReport]) -> Verdict | None:
        """Evidence 2: look for the newest objects. Return None if they do not speak against the
        bucket. The bucket counts as wrong only when the same objects are missing twice.
        """
        # A partition that has lost its leader still has its objects, though no report names them.
        is_witness_silent = any(
            partition.group in self._witnesses
            for _, partition in unknown_partitions(self._metadata, reports)
        )
        newest = self._missed if is_witness_silent else _newest_of(reports)
        if not newest or await self._has_one_of(newest):
            self._missed = []
            self._witnesses = set()
            return None
        self.is_announced = False
        missed_before = self._missed
        self._missed = newest
        if missed_before != newest:
            self._witnesses = set()
            return Verdict(reason="retention may have just removed the objects that it looks for")
        self._witnesses.update(*(report.known_groups for report in reports))
        return Verdict(
            is_wrong=True,
            reason=f"has a bucket without the cluster's newest objects, such as {newest[0]}: "
            "start it with the --object-storage that has them, or copy all objects to its "
            "bucket. If the bucket is right and they are permanently lost, store an empty "
            "object with this name",
        )

    async def _has_one_of(self, objects: list[str]) -> bool:
        for name in objects:
            cluster = cluster_of(name)
            if name in await self._storage.names_in(name.rpartition("/")[0]):
                return True
            # The cluster from which this one was restored may have removed its objects since.
            is_inherited = cluster != self._metadata.cluster_id
            if is_inherited and await Registry(self._storage, cluster).partitions():
                return True
        return False

    def _unknown_partition(self, reports: Collection[BucketReport]) -> str:
        """The name of a partition with local retention of which no report tells; or empty."""
        for topic, partition in unknown_partitions(self._metadata, reports):
            if topic.config._is_tiered and not self._metadata.is_kept(partition.group):
                return f"{topic.name}/{partition.partition}"
        return ""

    async def _by_majority(self, others: Mapping[NodeId, BucketReport]) -> Verdict:
        """Evidence 3: count the announcements that are in this bucket, and those that are not."""
        announced = {node: report for node, report in others.items() if report.is_announced}
        elsewhere = [
            node
            for node, report in sorted(announced.items())
            if not await self.has_announcement_of(node, report.token)
        ]
        here = 1 + len(announced) - len(elsewhere)
        return _RIGHT if here > len(elsewhere) else self._differs_from(elsewhere)


def unknown_partitions(
    metadata: MetadataState, reports: Collection[BucketReport]
) -> Iterator[tuple[Topic, PartitionInfo]]:
    """Yield the partitions whose catalog no report covers, including those of deleted topics."""
    known = {group for report in reports for group in report.known_groups}
    for topic in metadata.topics_with_records():
        for partition in topic.partitions:
            if partition.group not in known:
                yield topic, partition


def _newest_of(reports: Collection[BucketReport]) -> list[str]:
    times_ms = {name: ms for report in reports for name, ms in report.newest_objects.items()}
    return newest_names(times_ms)


def newest_names(times_ms: Mapping[str, int]) -> list[str]:
    """The newest of these objects, the newest first."""
    return sorted(times_ms, key=lambda name: (times_ms[name], name), reverse=True)[:NEWEST_OBJECTS]
