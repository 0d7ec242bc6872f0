"""At the metadata's leader, removes the objects of topics that were deleted for good.

A purged topic has no leader that could remove its objects, and the metadata no longer names it. But
the bucket has a *registry* of the partitions that have uploaded. So the leader of the metadata
*sweeps*: it compares the registry with the metadata, and empties the folder of each partition that
is gone. It does so when it is elected, after each purge, and every ten minutes.

A partition stays in the registry until no upload can be under way any more. So later sweeps also
remove an object that arrives late.
"""

from collections.abc import Callable
from typing import Final

from quorumlog._base.ports import MAX_TRANSFER_S
from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ConfigError, Unavailable
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.events import Change, PartitionRemoved
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.tiering.registry import Registry
from quorumlog.types import METADATA_GROUP, RaftGroupId

_log = get_logger(__name__)

_AGAIN_S: Final = 600.0
"""The time between two sweeps, if nothing happens."""
_LATE_UPLOAD_S: Final = MAX_TRANSFER_S + _AGAIN_S
"""Longer than an upload can take. A deposed leader may complete one after the objects of its
partition were removed."""


class BucketUpkeep:
    """The reconciler that sweeps. Each node with a bucket has one, which acts only while that node
    leads the metadata. The controller calls :meth:`reconcile` periodically."""

    def __init__(
        self,
        host: GroupHost,
        metadata: MetadataState,
        storage: ObjectStorage,
        interval_s: float,
        may_delete: Callable[[], bool],
    ) -> None:
        """``may_delete`` tells whether this node has the cluster's bucket and keys."""
        self._may_delete = may_delete
        self._host = host
        self._metadata = metadata
        self._storage = storage
        self._backoff = Backoff(min(1.0, interval_s), interval_s)
        self._sweep_s = 0.0
        """When the next sweep is due, by the monotonic clock."""
        self._swept_term = 0
        """The term of the metadata's Raft group at the last sweep. 0 makes a sweep due at once."""
        self._emptied_s: dict[RaftGroupId, float] = {}
        """When this node has first emptied each partition that is still in the registry."""
        metadata.on_change(self._metadata_changed)

    def _metadata_changed(self, change: Change) -> None:
        if isinstance(change, PartitionRemoved):
            self._swept_term = 0

    async def reconcile(self) -> float | None:
        """Sweep if that is due. After a failure, return the seconds until the next attempt. None
        leaves the next call to the caller's usual interval."""
        registry = Registry(self._storage, self._metadata.cluster_id)
        now_s = self._host.clock.monotonic_s()
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is None or not replica.serving or not self._may_delete():
            return None
        try:
            if now_s >= self._sweep_s or replica.core.term != self._swept_term:
                self._sweep_s = now_s + _AGAIN_S
                self._swept_term = replica.core.term
                await self._sweep(registry, now_s)
        except (Unavailable, ConfigError):
            self._swept_term = 0
            return self._backoff.next_s()
        self._backoff.reset()
        return None

    async def _sweep(self, registry: Registry, now_s: float) -> None:
        metadata = self._metadata
        for group in await registry.partitions():
            # The numbers of Raft groups are not used again. So even outdated metadata is right if
            # it has given out a number, and no longer has that partition.
            # A deleted topic that is kept can still be undeleted, and so needs its objects.
            if group >= metadata.next_group or metadata.group(group) or metadata.is_kept(group):
                continue
            count = await registry.empty_partition(group)
            if count:
                _log.info("objects_removed", group=group, objects=count)
            if now_s - self._emptied_s.setdefault(group, now_s) >= _LATE_UPLOAD_S:
                await registry.remove_partition(group)
                del self._emptied_s[group]
