"""Ends the time for which deleted topics can be brought back.

A deleted topic keeps its files for a while, so that an operator can undo the deletion. To *purge*
it is to end that with a command of the metadata, after which every node deletes the files. There
are two reasons:

- The time is over. The metadata's leader purges the topic.
- A disk is full. That node purges the deleted topic that takes most of its disk, if purges can end
  the shortage. It never purges a topic with records in the bucket, because those would be lost
  although they take none of its disk. A topic that a restore is still filling goes first, and
  without these two conditions, because it can be downloaded again.

A deleted topic is identified by the Raft group of its first partition, its ``first_group``, because
its name may be in use again.
"""

from collections.abc import Awaitable, Callable

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ConfigError, StorageError, Unavailable
from quorumlog.replication.clocks import ClockTrust
from quorumlog.replication.host import GroupHost
from quorumlog.server.cleaning.lone_clock import LoneClock
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.deleted import DeletedTopic, is_staged, purge_command
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.tiering.identity import BucketIdentity
from quorumlog.server.tiering.registry import Registry
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_log = get_logger(__name__)


class PurgeReconciler:
    """The reconciler that proposes purges. It runs on every node."""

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
        kept = self._metadata.deleted_topics()
        replica = self._host.replicas.get(METADATA_GROUP)
        first_groups = {deleted.first_group for deleted in kept}
        self._uploaded = {
            group: has_uploaded
            for group, has_uploaded in self._uploaded.items()
            if group in first_groups
        }
        if not kept or replica is None:
            return
        now_ms = self._now_ms() if replica.serving else None
        if now_ms is not None:
            await self._purge(
                [deleted for deleted in kept if deleted.kept_until_ms <= now_ms], "time"
            )
        if self._host.space.is_low:
            await self._free_space()

    def _now_ms(self) -> int | None:
        """The wall time by which topics expire; None: the other nodes' clocks are not known yet.

        A purge cannot be undone, so it does not simply trust this node's clock. It takes the time
        on which the nodes agree. A node without other nodes subtracts the jumps of its clock that
        it still doubts.
        """
        if (agreed := self._host.cluster_time) is not None:
            return agreed.wall_ms
        is_alone = self._host.clock_trust is ClockTrust.ALONE
        return self._lone_clock.earliest_now_ms() if is_alone else None

    async def _free_space(self) -> None:
        """Purge one topic, unless earlier purges may free enough."""
        kept = self._metadata.deleted_topics()
        candidates = [deleted for deleted in kept if self._groups_here(deleted)]
        # The files of a purged topic that are still on disk will be deleted soon.
        if not candidates or any(map(self._is_purged, await self._host.stored_groups())):
            return
        # A topic that is being restored can be downloaded again.
        staged = [deleted for deleted in candidates if is_staged(deleted.topic)]
        candidates = staged or await self._without_uploaded(candidates)
        sizes = [
            await self._host.stored_bytes(self._groups_here(deleted)) for deleted in candidates
        ]
        missing_bytes = await self._host.executor.run(self._host.space.reserve.missing_bytes)
        # If all purges together could not end the shortage, they would lose topics for nothing.
        if not candidates or (not staged and sum(sizes) < missing_bytes):
            return
        # Another node may have purged a topic meanwhile.
        if await self._host.space.is_still_low() and self._metadata.deleted_topics() == kept:
            largest = candidates[sizes.index(max(sizes))]
            await self._purge([largest], "disk_full")

    async def _without_uploaded(self, topics: list[DeletedTopic]) -> list[DeletedTopic]:
        """The topics that are not set to upload records, and are known to have uploaded none.

        Their settings do not tell whether they once did, and this node has the files of only
        some partitions. So this also asks the cluster's bucket, once for each topic. A node
        without that bucket cannot rule out any."""
        access = self._bucket.access()
        topics = [deleted for deleted in topics if not access.is_needed_by(deleted.topic)]
        if not self._bucket.may_have_objects:
            return topics
        unknown = [deleted for deleted in topics if deleted.first_group not in self._uploaded]
        if unknown:
            if not self._bucket.is_confirmed:
                return []
            try:
                in_bucket = set(
                    await Registry(self._storage, self._metadata.cluster_id).partitions()
                )
                await self._bucket.check_is_unchanged()
            except (Unavailable, ConfigError):
                return []
            except StorageError as error:
                self._storage.failed(error)
                return []
            for deleted in unknown:
                partitions = deleted.topic.partitions
                self._uploaded[deleted.first_group] = any(
                    partition.group in in_bucket for partition in partitions
                )
        return [deleted for deleted in topics if not self._uploaded[deleted.first_group]]

    def _groups_here(self, deleted: DeletedTopic) -> list[RaftGroupId]:
        return [
            partition.group
            for partition in deleted.topic.partitions
            if self._node_id in partition.holders
        ]

    def _is_purged(self, group: RaftGroupId) -> bool:
        """Whether ``group`` existed once, and belongs to no present or deleted topic any more."""
        metadata = self._metadata
        was_created = METADATA_GROUP < group < metadata.next_group
        return was_created and metadata.group(group) is None and not metadata.is_kept(group)

    async def _purge(self, topics: list[DeletedTopic], reason: str) -> None:
        if topics:
            await self._propose(purge_command(topics))
        for deleted in topics:
            _log.info("deleted_topic_purged", topic=deleted.topic.name, reason=reason)
