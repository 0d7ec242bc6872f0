"""The catalogs of deleted topics that can be brought back. Their replicas are closed, so each
catalog is read from the files of its log, once.

While a deleted topic is kept, its objects have to stay, and the checks of the bucket need to know
which they are. ``BucketIdentity`` (``tiering/identity.py``) owns the cache, and calls
:meth:`KeptCatalogs.update` in its loop. Of the running nodes, the one with the highest ``version``
checks the objects of a partition.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.format.batch import Kind
from quorumlog.log.state_snapshot import load_newest
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.deleted import is_staged
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import Index, RaftGroupId

_log = get_logger(__name__)

_RETRY_S: Final = 60.0
_INDEX_BITS: Final = 40
"""A ``version`` has the last index in this many low bits, and the last term above them."""


class KeptCatalog(NamedTuple):
    """The catalog that one closed replica had when its topic was deleted.

    Attributes:
        catalog: None if the partition has never uploaded.
        version: larger for the replica that was further. One that was behind may list objects that
            have been removed since.
        kept_until_ms: tells this deletion from a later one of the same topic.
    """

    catalog: Catalog | None
    version: int
    kept_until_ms: int


class KeptCatalogs:
    """This node's cache of the catalogs of kept topics.

    Attributes:
        loaded: by Raft group, for the replicas on this node.
    """

    def __init__(
        self,
        host: GroupHost,
        metadata: MetadataState,
        storage: ObjectStorage,
        on_loaded: Callable[[], None],
    ) -> None:
        self.loaded: dict[RaftGroupId, KeptCatalog] = {}
        self._host = host
        self._metadata = metadata
        self._keys = storage.config.keys
        self._on_loaded = on_loaded
        self._retry_s: dict[RaftGroupId, float] = {}
        """For the logs that could not be read, the monotonic time of the next attempt."""

    def get(self, group: RaftGroupId) -> KeptCatalog | None:
        return self.loaded.get(group) if self._metadata.is_kept(group) else None

    async def update(self) -> None:
        """Read the catalogs of new deletions, and forget those of the topics that are gone."""
        # A *staged* topic is listed as deleted while its replicas are being written from a backup.
        here = {
            partition.group: deleted.kept_until_ms
            for deleted in self._metadata.deleted_topics()
            if not is_staged(deleted.topic)
            for partition in deleted.topic.partitions
            if self._host.node_id in partition.holders
        }
        self.loaded = {
            group: kept
            for group, kept in self.loaded.items()
            if here.get(group) == kept.kept_until_ms
        }
        now_s = self._host.clock.monotonic_s()
        self._retry_s = {group: at_s for group, at_s in self._retry_s.items() if now_s < at_s}
        for group, kept_until_ms in here.items():
            # A replica that is still open is read after it was closed.
            if group in self.loaded or group in self._retry_s or group in self._host.replicas:
                continue
            try:
                await self._host.complete_files(group)
                read = partial(self._read, group, kept_until_ms)
                self.loaded[group] = await self._host.reads.in_thread(read, Work.MAINTENANCE)
            except InvariantViolation:
                raise
            except (QuorumlogError, OSError) as error:
                self._retry_s[group] = now_s + _RETRY_S
                _log.warning("deleted_partition_not_read", group=group, error=str(error))
            else:
                self._on_loaded()

    def _read(self, group: RaftGroupId, kept_until_ms: int) -> KeptCatalog:
        """Replay the commands of a closed log on its newest snapshot, to get its catalog. Blocks.

        The last commands may be uncommitted, but their objects were stored before.
        """
        from quorumlog.log.following.follower import FollowedLog

        host = self._host
        machine = PartitionMachine()
        directory = host.path_of(group)
        with closing(FollowedLog(host.disk, directory, host.clock, self._keys)) as followed:
            log = followed.readable()
            first_index = log.start_index
            snapshot = load_newest(host.disk, directory, log.last_index).snapshot
            if snapshot is not None:
                machine.restore(snapshot.state)
                first_index = max(first_index, Index(snapshot.index + 1))
            batches = log.batches(first_index) if first_index <= log.last_index else ()
            for batch in batches:
                if batch.header.kind is Kind.COMMAND:
                    machine.apply(batch)
            # The order of Raft's elections, as one number.
            version = (log.last_term << _INDEX_BITS | log.last_index) % 2**64
        return KeptCatalog(machine.catalog, version, kept_until_ms)
