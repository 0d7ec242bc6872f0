"""Ends the time for which deleted topics can be brought back (decision 0054)."""

from collections.abc import Awaitable, Callable

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.deleted import DeletedTopic, is_staged
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.reconcilers.buckets.identity import BucketIdentity
from quorumlog.broker.reconcilers.cleaning.lone_clock import LoneClock
from quorumlog.broker.tiering.registry import Registry
from quorumlog.broker.tiering.storage import ObjectStorage
from quorumlog.errors import ConfigError, StorageError, Unavailable
from quorumlog.replication.clocks import ClockTrust
from quorumlog.replication.host import GroupHost
from quorumlog.runtime.logger import get_logger
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_log = get_logger(__name__)


class PurgeReconciler:
    """The metadata's leader purges topics whose time is over. A node with a full disk purges the
    one that takes most of that disk, if purges can end the shortage. It never purges a topic with
    records in the bucket, because those take none of its disk."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        storage: ObjectStorage,
        bucket: BucketIdentity,
        propose: Callable[[metadata_pb2.Command], Awaitable[object]],
        lone_clock: LoneClock,
    ) -> None:
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._storage = storage
        self._bucket = bucket
        self._propose = propose
        self._lone_clock = lone_clock
        self._uploaded: dict[RaftGroupId, bool] = {}
        """By the first group of a deleted topic, whether it has uploaded records."""

    async def reconcile(self) -> None:
        kept, replica = self._metadata.deleted_topics(), self._host.replicas.get(METADATA_GROUP)
        first_groups = {each.first_group for each in kept}
        self._uploaded = {
            group: it for group, it in self._uploaded.items() if group in first_groups
        }
        if not kept or replica is None:
            return
        if replica.serving and (now_ms := self._now_ms()) is not None:
            await self._purge([each for each in kept if each.kept_until_ms <= now_ms], "time")
        if self._host.space.is_low:
            await self._free_space()

    def _now_ms(self) -> int | None:
        """None: the clocks of the other nodes are not known yet."""
        if (agreed := self._host.cluster_time) is not None:
            return agreed.wall_ms
        is_alone = self._host.clock_trust is ClockTrust.ALONE
        return self._lone_clock.earliest_now_ms() if is_alone else None

    async def _free_space(self) -> None:
        """Purge one topic, unless earlier purges may free enough."""
        kept = self._metadata.deleted_topics()
        here = [each for each in kept if self._groups_here(each)]
        if not here or any(map(self._is_purged, await self._host.stored_groups())):
            return
        # A topic that is being restored can be downloaded again.
        staged = [each for each in here if is_staged(each.topic)]
        here = staged or await self._without_uploaded(here)
        sizes = [await self._host.stored_bytes(self._groups_here(each)) for each in here]
        missing_bytes = await self._host.executor.run(self._host.space.reserve.missing_bytes)
        if not here or (not staged and sum(sizes) < missing_bytes):
            return
        # Another node may have purged a topic meanwhile.
        if await self._host.space.is_still_low() and self._metadata.deleted_topics() == kept:
            await self._purge([here[sizes.index(max(sizes))]], "disk_full")

    async def _without_uploaded(self, topics: list[DeletedTopic]) -> list[DeletedTopic]:
        """The topics that have no local retention, and are known to have uploaded nothing.

        Their settings do not tell whether they once had one, and this node has the files of only
        some partitions. So this also asks the cluster's bucket, once for each topic. A node
        without that bucket cannot rule out any."""
        access = self._bucket.access()
        topics = [each for each in topics if not access.is_needed_by(each.topic)]
        if not self._bucket.may_have_objects:
            return topics
        unknown = [each for each in topics if each.first_group not in self._uploaded]
        if unknown:
            if not self._bucket.is_confirmed:
                return []
            try:
                groups = set(await Registry(self._storage, self._metadata.cluster_id).partitions())
                await self._bucket.check_is_unchanged()
            except (Unavailable, StorageError, ConfigError) as error:
                self._storage.failed(error)
                return []
            for each in unknown:
                partitions = each.topic.partitions
                self._uploaded[each.first_group] = any(it.group in groups for it in partitions)
        return [each for each in topics if not self._uploaded[each.first_group]]

    def _groups_here(self, deleted: DeletedTopic) -> list[RaftGroupId]:
        return [each.group for each in deleted.topic.partitions if self._node_id in each.holders]

    def _is_purged(self, group: RaftGroupId) -> bool:
        metadata = self._metadata
        was_created = METADATA_GROUP < group < metadata.next_group
        return was_created and metadata.group(group) is None and not metadata.is_kept(group)

    async def _purge(self, topics: list[DeletedTopic], reason: str) -> None:
        if topics:
            await self._propose(purge_command(topics))
        for each in topics:
            _log.info("deleted_topic_purged", topic=each.topic.name, reason=reason)


def purge_command(topics: list[DeletedTopic]) -> metadata_pb2.Command:
    message = metadata_pb2.PurgeTopics()
    for each in topics:
        message.deletions.add(first_group=each.first_group, kept_until_ms=each.kept_until_ms)
    return metadata_pb2.Command(purge_topics=message)
