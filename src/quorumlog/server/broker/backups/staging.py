"""Writes the replicas and the objects of a topic that is being restored (``topic restore``).

Such a topic is staged: the metadata has it as a deleted one that is kept. So no node opens its
replicas, one command brings it into service, and the files of an abandoned restore are purged.

The restoring command sends the batches of each partition to each of its nodes, without Raft. It may
repeat any request, so a node skips the batches that it has. The last request also writes the
replica's hard state, the file with its term. That file marks the replica as complete.
``api/backup_service.py`` receives those requests, and calls :class:`Staging` in the event loop.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial

from quorumlog._base.runtime.tasks import as_future, shielded
from quorumlog.errors import (
    ConfigError,
    DiskFull,
    InvalidArgument,
    NotFound,
    Unavailable,
)
from quorumlog.log.backup.log_building import extend_log
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.segments.disk_errors import is_full
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, save_snapshot
from quorumlog.protocol.names import STAGED
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.catch_up.resync import HARD_STATE_NAME
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.deleted import is_staged
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.partition.bucket.catalog import Catalog, partition_folder
from quorumlog.server.partition.bucket.objects import encode_object, encode_page
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.tiering.registry import Registry
from quorumlog.types import RaftGroupId


class Staging:
    """The part of a node that receives the partitions of staged topics."""

    def __init__(
        self,
        host: GroupHost,
        metadata: Callable[[], MetadataState],
        log_config: Callable[[TopicConfig], LogConfig],
        storage: ObjectStorage,
    ) -> None:
        self._storage = storage
        self._host = host
        self._metadata = metadata
        self._log_config = log_config
        self._lock = asyncio.Lock()
        """A repeated request may arrive while the first one is still being written."""

    async def write(
        self,
        group: RaftGroupId,
        origin: LogOrigin,
        batches: Sequence[Batch],
        state: StateSnapshot | None,
        *,
        is_last: bool,
    ) -> None:
        """Append ``batches`` durably. After the last call, the replica is complete, and further
        calls change nothing.

        Args:
            origin: the index and the offset at which the log begins, if it has to be created.
            state: the snapshot of the partition's state machine. Only the last call stores it.

        Raises:
            NotFound: this node has no replica of a staged topic with this Raft group.
            InvalidArgument: the batches do not continue the log.
            Unavailable, StorageError
        """
        write = partial(self._write_files, group, origin, batches, state, is_last)
        # The lock must be held as long as the executor writes, also if the caller gives up.
        task = as_future(self._write(group, write))
        # If the caller has given up, this takes the task's error, so that asyncio does not log it.
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        await shielded(task)

    async def write_object(
        self, group: RaftGroupId, before: Catalog | None, batches: Sequence[Batch]
    ) -> Catalog:
        """Store ``batches`` as one object in the bucket, and return the catalog ``before`` with it.

        The catalog lists the objects of the partition. The node keeps nothing between the calls:
        the caller passes the result to the next one, and None to the first.

        Raises:
            NotFound: as :meth:`write`.
            InvalidArgument: the catalog is not that of this partition, or has these batches.
            ConfigError: this node has no bucket, or a wrong one.
            Unavailable: the bucket fails, or another node of the partition cannot read it yet.
        """
        topic, partition = self._staged(group)
        storage = self._storage
        config = storage.config
        folder = partition_folder(self._metadata().cluster_id, group)
        first_offset = batches[0].header.base_offset
        if before is None:
            await self._register(topic, partition)
        elif before != before.in_folder(folder) or first_offset < before.recent[-1].next_offset:
            raise InvalidArgument(f"the batches do not continue the objects of Raft group {group}")
        encode = partial(encode_object, batches, config.keys, config.block_bytes)
        data, extent = await self._host.executor.run(encode)
        catalog = before or Catalog.before_first(first_offset, config.page_objects)
        catalog = catalog.with_object(folder, extent)
        await storage.put(catalog.object_name(catalog.next_number - 1, extent), data)
        if before is not None and catalog.recent_page > before.recent_page:
            # The new object has begun the next page of the catalog, so the full one is stored.
            page = encode_page(before.recent, config.keys)
            await storage.put(catalog.page_name(before.recent_page), page)
        return catalog

    async def _register(self, topic: Topic, partition: PartitionInfo) -> None:
        """Check that all replicas can read the objects. Then list the partition in the registry
        in the bucket, so that a purge finds its objects."""
        await self._storage.check_may_change()
        metadata = self._metadata()
        registry = Registry(self._storage, metadata.cluster_id)
        for node in partition.replicas:
            if node == self._host.node_id:
                continue
            try:
                await registry.check_node(node, names_of(metadata, [node]), None)
            except ConfigError as error:
                # A node that has just joined announces itself soon, so the caller tries again.
                raise Unavailable(str(error)) from error
        name = f"{topic.name.removeprefix(STAGED)}/{partition.partition}"
        await registry.add_partition(partition.group, name)

    async def _write(self, group: RaftGroupId, write: Callable[[LogConfig], None]) -> None:
        async with self._lock:
            topic, _ = self._staged(group)
            config = self._log_config(topic.config)
            metadata = self._metadata()
            if self._host.space.is_low:
                raise DiskFull("the disk is nearly full: free space, then try again")
            try:
                await self._host.executor.run(partial(write, config))
            except OSError as error:
                kind = DiskFull if is_full(error) else Unavailable
                raise kind(f"Raft group {group} cannot be written: {error}") from error
            finally:
                if not metadata.is_kept(group) and metadata.group(group) is None:
                    await self._host.delete_group(group)  # it was purged during the write

    def _staged(self, group: RaftGroupId) -> tuple[Topic, PartitionInfo]:
        """Return the staged partition with this Raft group. Raises unless this node has a replica
        of it, so that no request can write to the files of any other topic.
        """
        metadata = self._metadata()
        if group >= metadata.next_group:
            raise Unavailable(
                f"this node does not know Raft group {group} yet: try again in a moment"
            )
        for topic in (each.topic for each in metadata.deleted_topics() if is_staged(each.topic)):
            for partition in topic.partitions:
                if partition.group == group and self._host.node_id in partition.replicas:
                    return topic, partition
        raise NotFound(f"Raft group {group} is not being restored here: it may have been purged")

    def _write_files(
        self,
        group: RaftGroupId,
        origin: LogOrigin,
        batches: Sequence[Batch],
        state: StateSnapshot | None,
        is_last: bool,
        config: LogConfig,
    ) -> None:
        """The blocking part of :meth:`write`."""
        disk, directory = self._host.disk, self._host.path_of(group)
        hard_state = f"{directory}/{HARD_STATE_NAME}"
        if disk.exists(hard_state):
            disk.sync_directory(directory)  # an earlier process may have ended before this
            return
        term, _ = extend_log(disk, directory, config, self._host.clock, origin, batches)
        if is_last:
            if state is not None:
                save_snapshot(disk, directory, state)
            with closing(HardStateFile(disk, hard_state)) as file:
                file.save(HardState(term))
