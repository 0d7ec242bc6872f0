"""Keeps the key indexes of the partitions on this node, as the settings of their topics say.

A *key index* leads from a key to its records in one partition. It is not replicated: each replica
builds its own from its log, and keeps it in a *store*, which is a directory named after the
partition's Raft group. The reconciler runs on every node, for leaders and followers alike.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from quorumlog._base.ports import Disk, Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import QuorumlogError
from quorumlog.log.key_index.files import IndexFiles
from quorumlog.log.key_index.store import DamagedIndex, KeyStore, RowBudget
from quorumlog.log.segments.disk_errors import lacks_space, without_advice
from quorumlog.log.segments.paths import KEY_INDEXES
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.replication.host import GroupHost
from quorumlog.replication.readiness import KEY_INDEX, Backlog
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.key_memory import KeyMemory
from quorumlog.server.partition.key_pages import KeyPages
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.server.partition.position_files import PositionFiles

_log = get_logger(__name__)

_FOLLOW_S: Final = 1.0
"""How often the indexes follow their logs. Reads by key do not wait for that."""

_OPEN_RETRY_S: Final = 0.1
"""The interval while some indexes are not open, because their replicas are not."""


class KeyStores(Protocol):
    """The stores of the key indexes of one node. All calls block."""

    def open(self, group: RaftGroupId) -> KeyStore:
        """Raises DamagedIndex or StorageError: it cannot be opened or created."""
        ...

    def stored(self) -> Sequence[RaftGroupId]:
        """The groups that have a store."""
        ...

    def sizes(self) -> Mapping[RaftGroupId, int]:
        """The bytes that the stores take on the node's disk."""
        ...

    def remove(self, group: RaftGroupId) -> None:
        """Delete the store of a group. It must be closed."""
        ...


class FileKeyStores:
    """The real :class:`KeyStores`, in the data directory ``root``."""

    def __init__(self, disk: Disk, root: str) -> None:
        self._disk = disk
        self._root = root
        self._budget: RowBudget | None = None

    def limit_memory(self, limit_bytes: int) -> None:
        """The stores that are opened from now on share this much for their unflushed rows."""
        self._budget = RowBudget(limit_bytes)

    def files_of(self, group: RaftGroupId) -> IndexFiles:
        return IndexFiles(self._disk, self._root, f"{KEY_INDEXES}/{group}", self._budget)

    def open(self, group: RaftGroupId) -> KeyStore:
        return self.files_of(group).open()

    def stored(self) -> Sequence[RaftGroupId]:
        directory = f"{self._root}/{KEY_INDEXES}"
        names = self._disk.list_directory(directory) if self._disk.exists(directory) else []
        stems = {name.partition(".")[0] for name in names}
        return sorted(RaftGroupId(int(stem)) for stem in stems if stem.isdecimal())

    def sizes(self) -> Mapping[RaftGroupId, int]:
        return {group: self.files_of(group).size_bytes() for group in self.stored()}

    def remove(self, group: RaftGroupId) -> None:
        self.files_of(group).remove()


class KeyIndexReconciler:
    """The owner of this node's open key indexes, which are in ``indexes`` by their Raft group.

    It opens an index for each replica of a topic with the setting ``key_index``, closes the others,
    and lets all of them follow their logs. A failure affects only one partition, which is tried
    again at the next call.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        stores: KeyStores,
        has_descriptors: Callable[[RaftGroupId], bool],
        executor: Executor,
        reader: BucketReader,
        is_caught_up: Callable[[], bool],
    ) -> None:
        """
        Args:
            has_descriptors: tells whether file descriptors are reserved for the index of a group.
            executor: only for indexes, because building one takes long.
            is_caught_up: tells whether ``metadata`` contains everything that was committed before
                this node started.
        """
        self.indexes: dict[RaftGroupId, PartitionKeyIndex] = {}
        self._failures: dict[RaftGroupId, Exception] = {}
        """Why the indexes that are not open have failed to open."""
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._stores = stores
        if isinstance(stores, FileKeyStores):  # the others have no file to flush to
            stores.limit_memory(host.budgets.key_row_bytes)
        self._has_descriptors = has_descriptors
        self._executor = executor
        self._reader = reader
        self._positions: PositionFiles | None = None
        self._pages = KeyPages()
        self._memory = KeyMemory(host.budgets.recent_key_bytes)
        self._lock = asyncio.Lock()
        self._is_caught_up = is_caught_up
        self._stored: set[RaftGroupId] | None = None
        """The Raft groups that have a store on disk; None: the directory was not listed yet."""
        host.readiness.add_derived_state(self._backlog_of)

    def _backlog_of(self, group: RaftGroupId) -> Backlog | None:
        index, replica = self.indexes.get(group), self._host.replicas[group]
        if index is not None and index.replica is replica:
            return index.backlog
        partition = self._metadata.group(group)
        if partition is None or self._node_id not in partition.holders:
            return None
        if not self._metadata.topic_of(group).config.key_index:
            return None
        error = str(self._failures.get(group, ""))
        return Backlog(KEY_INDEX, 0, replica.high_watermark.value, error)

    async def reconcile(self) -> float | None:
        """Open, close and advance the indexes. The controller calls this in a loop.

        Returns the seconds until the next call, or None if no partition here needs an index.
        """
        async with self._lock:
            return await self._reconcile()

    async def discard(self, group: RaftGroupId) -> None:
        """Delete the index of a closed replica. It is built again when the replica is open."""
        async with self._lock:
            if (index := self.indexes.pop(group, None)) is not None:
                await index.close()
            await self._executor.run(partial(self._stores.remove, group))

    async def _reconcile(self) -> float | None:
        assigned = {
            partition.group: topic.config
            for topic, partition in self._metadata.groups_of(self._node_id)
            if topic.config.key_index
        }
        for group in self._failures.keys() - assigned:
            del self._failures[group]
        replicas = {group: self._host.replicas.get(group) for group in assigned}
        for group, index in list(self.indexes.items()):
            # An index belongs to one replica object, so a reopened replica needs a new index.
            if replicas.get(group) is not index.replica:
                del self.indexes[group]
                await index.close()
        for group, replica in replicas.items():
            is_due = group not in self.indexes and self._has_descriptors(group)
            if is_due and replica is not None and _is_readable(replica):
                await self._open(group, replica)
                replica.readiness.state_discarded()
            elif replica is not None:
                replica.readiness.check()
        for group, index in self.indexes.items():
            index.appends.may_have_streams = assigned[group].cleanup != COMPACT
        # Old metadata may not show an index that is needed, and rebuilding one takes long.
        if self._is_caught_up():
            await self._remove_unused(set(assigned))
        for index in self.indexes.values():
            index.advance()
            index.maintain()
        if not self._host.is_read_only:  # its writes would stay in memory
            self._write_positions()
        if not assigned:
            return None
        return _FOLLOW_S if len(self.indexes) == len(assigned) else _OPEN_RETRY_S

    def _write_positions(self) -> None:
        logs = [it.replica.log for it in self.indexes.values() if it.replica.log.needs_positions]
        if logs or self._positions is not None:
            # Imported here, because a short script does not need it.
            from quorumlog.server.partition.position_files import PositionFiles

            self._positions = self._positions or PositionFiles(self._executor)
            self._positions.follow(logs)

    def lacks_space(self, group: RaftGroupId) -> bool:
        """Whether the index of ``group`` is not open because the disk is full."""
        return lacks_space(self._failures.get(group))

    async def close(self) -> None:
        if self._positions is not None:
            await self._positions.close()
        while self.indexes:
            _, index = self.indexes.popitem()
            await index.close()
        self._pages.clear()

    async def _open(self, group: RaftGroupId, replica: Replica) -> None:
        try:
            store = await self._executor.run(partial(self._stores.open, group))
            index = PartitionKeyIndex(
                replica, store, self._executor, self._reader, self._pages, self._memory
            )
            await index.open()
        except (DamagedIndex, QuorumlogError, OSError) as error:
            if str(self._failures.get(group)) != str(error):
                _log.warning("key_index_not_opened", group=group, error=without_advice(error))
            self._failures[group] = error
            return
        self._failures.pop(group, None)
        self.indexes[group] = index
        if self._stored is not None:
            self._stored.add(group)

    async def _remove_unused(self, assigned: set[RaftGroupId]) -> None:
        """Delete the stores of partitions that this node does not have any more, or whose topics
        have no index any more."""
        if self._stored is None:
            self._stored = set(await self._executor.run(self._stores.stored))
        for group in self._stored - assigned:
            await self._executor.run(partial(self._stores.remove, group))
            self._stored.discard(group)


def _is_readable(replica: Replica) -> bool:
    """Whether ``replica`` is open and not fenced, and no snapshot waits for its log to catch up."""
    return replica.takes_part and replica.pending_state is None
