"""Writes the data directory of one of the first nodes of a new cluster, which has topics already.

Every restore and recovery ends here, and so does the import of embedded logs (``log_import.py``).
The caller writes the logs of the partitions, and :class:`NewCluster` adds what makes them a node:
the log of the metadata, and the identity.

The ids are new. The metadata begins with a snapshot in which the first nodes have all partitions.
The node then starts like any other: it registers its name and address, and more nodes can join.
The feature level is the newest one, whatever the original had.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from hashlib import sha256

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import descriptor_limit
from quorumlog.backups.uploads import find_uploads
from quorumlog.log.config import LogConfig
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.key_index.building import build_key_index
from quorumlog.log.log import Log
from quorumlog.log.opening.install import create_first_segment
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, save_snapshot
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.replication.catch_up.resync import HARD_STATE_NAME
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import GroupList
from quorumlog.server.control.key_indexes import FileKeyStores
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.capacity import PartitionCapacity, descriptors_of
from quorumlog.server.metadata.growth import count_machines, with_target
from quorumlog.server.metadata.levels import NEWEST
from quorumlog.server.metadata.model import (
    FIRST_KEEP_DELETED_S,
    LOCAL_ADDRESS,
    NodeInfo,
    PartitionInfo,
    Topic,
)
from quorumlog.server.node.identity import Identity, IdentityFile, Seat, random_id
from quorumlog.types import METADATA_GROUP, Buffer, Index, NodeId, RaftGroupId, Term

_log = get_logger(__name__)


class NewCluster:
    """The data directory of a first node of a new cluster, while it is written.

    Create the log of each partition in :meth:`path_of` its Raft group, and call :meth:`save_term`
    for it. Then call :meth:`finish`, and :meth:`build_key_indexes` when the logs are final. All
    calls block.
    """

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        config: LogConfig,
        data_dir: str,
        nodes: Sequence[NodeId] = (),
        node_id: NodeId | None = None,
    ) -> None:
        """``data_dir`` is empty. ``nodes`` are all first nodes, and ``node_id`` is one of them.
        Without them, there is one node."""
        self.node_id = node_id or NodeId(random_id())
        self.cluster_id = random_id()
        """If ``nodes`` are given, :meth:`finish` replaces it."""
        self.is_backup = False
        """The result is the copy of ``client.backup``, in which no node may start."""
        self._is_planned = bool(nodes)
        self._nodes = tuple(nodes) or (self.node_id,)
        self._agreed = sha256()
        self._disk = disk
        self._clock = clock
        self._config = config
        self._data_dir = data_dir
        self._topics: Sequence[Topic] = ()

    def path_of(self, group: RaftGroupId) -> str:
        return f"{self._data_dir}/{GROUPS_NAME}/{group}"

    def replicas_of(self, topic: Topic, group: RaftGroupId) -> tuple[NodeId, ...]:
        """Return the nodes that get a partition. They depend only on the number of its Raft group,
        so all nodes of a restore choose the same ones. ``topic`` must have a target of replicas.
        """
        nodes = self._nodes
        count = min(topic.target_replicas, len(nodes))
        return tuple(nodes[(group + step) % len(nodes)] for step in range(count))

    def agree_on(self, data: Buffer) -> None:
        """The id of a cluster with given nodes depends on ``data``. So nodes that have written
        different batches refuse each other, instead of serving different records."""
        self._agreed.update(data)

    def save_term(self, group: RaftGroupId, term: Term) -> None:
        """Save the term of the last batch, so that the node votes only in later ones."""
        file = HardStateFile(self._disk, f"{self.path_of(group)}/{HARD_STATE_NAME}")
        try:
            file.save(HardState(term))
        finally:
            file.close()

    def finish(
        self, metadata: metadata_snapshot.Contents, end: LogOrigin, removed: Iterable[NodeId] = ()
    ) -> None:
        """Write the metadata and the identity of the node. The files are durable on return.

        Args:
            metadata: has the topics. Its nodes are dropped, and the new ones get all replicas.
                The topics grow to their previous number of replicas as other nodes join.
            end: the log of the metadata begins here.
            removed: nodes of the earlier cluster that must never return.
        """
        disk, directory = self._disk, self.path_of(METADATA_GROUP)
        disk.make_directory(directory)
        create_first_segment(disk, directory, self._clock, self._config, end)
        index = Index(end.start_index - 1)

        def owned(topic: Topic) -> Topic:
            return self._owned(with_target(topic, count_machines(metadata.nodes)))

        contents = replace(
            metadata,
            applied_index=index,
            nodes=(),
            removed=tuple(sorted(removed)),
            voters=(),
            voters_index=0,
            level=NEWEST,
            last_backup=None,
            deleted=tuple(each._replace(topic=owned(each.topic)) for each in metadata.deleted),
            topics=tuple(map(owned, metadata.topics)),
        )
        if [each.address for each in metadata.nodes] == [LOCAL_ADDRESS]:
            contents = self._copy_of_directory(contents, metadata.nodes[0])
        # The snapshot takes the place of all earlier batches, so it names the voters too.
        configuration = Members(self._nodes).encode()
        state = metadata_snapshot.encode(contents)
        if self._is_planned:
            self.agree_on(configuration + state)
            self.cluster_id = self._agreed.hexdigest()[:32]
        save_snapshot(
            disk,
            directory,
            StateSnapshot(
                index, end.prev_term, end.base_offset, end.prev_timestamp_ms, configuration, state
            ),
        )
        # The term tells a restored directory from a backup (``node/restored.py``).
        is_for_use = bool(contents.nodes) and not self.is_backup
        self.save_term(METADATA_GROUP, Term(end.prev_term + is_for_use))
        disk.sync_directory(f"{self._data_dir}/{GROUPS_NAME}")
        # A seat is the id, name and address of a first member of the cluster. The node completes
        # its seat when it starts, and finds the others by gossip.
        seats = tuple(Seat(node, "", "") for node in self._nodes)
        # Without the list, a replica that is lost before the first start would look like a new one.
        GroupList(disk, f"{self._data_dir}/{GROUPS_NAME}").rebuild(is_complete=True)
        identity = Identity(self.node_id, self.cluster_id, seats, lists_groups=True, level=NEWEST)
        IdentityFile(disk, self._data_dir).save(identity)
        _warn_of_open_files(contents.topics)
        self._topics = contents.topics

    def build_key_indexes(self) -> None:
        """Build the key indexes of this node's partitions, so that it serves them at its start."""
        for topic in self._topics:
            for partition in topic.partitions:
                if topic.config.key_index and self._disk.exists(self.path_of(partition.group)):
                    self._build_key_index(partition.group)

    def _build_key_index(self, group: RaftGroupId) -> None:
        disk, directory = self._disk, self.path_of(group)
        with closing(Log.open(disk, directory, self._config, self._clock, is_complete=True)) as log:
            if log.start_index > 1:
                uploads = find_uploads(disk, directory, log.keys)
                if uploads.left_out(directory, log.start_offset, had_bucket=True):
                    return  # the index covers the records in the bucket too, which the node reads
            build_key_index(log, FileKeyStores(disk, self._data_dir).files_of(group))

    def _copy_of_directory(
        self, contents: metadata_snapshot.Contents, original: NodeInfo
    ) -> metadata_snapshot.Contents:
        """A directory of ``file:`` begins to keep deleted topics when it becomes a cluster, and so
        must its copy. One node may still be opened with ``file:``, so it keeps that address."""
        if len(self._nodes) == 1:
            own = replace(original, id=self.node_id, name=f"node-{self.node_id[:8]}")
            return replace(contents, nodes=(own,))
        keep_s = contents.settings.keep_deleted_s or FIRST_KEEP_DELETED_S
        return replace(contents, settings=replace(contents.settings, keep_deleted_s=keep_s))

    def _owned(self, topic: Topic) -> Topic:
        """Return ``topic`` with its replicas on the new nodes."""
        partitions = tuple(
            PartitionInfo(each.partition, each.group, self.replicas_of(topic, each.group))
            for each in topic.partitions
        )
        return replace(topic, replicas=len(partitions[0].replicas), partitions=partitions)


def _warn_of_open_files(topics: Iterable[Topic]) -> None:
    """Not an error, because the node may run with a higher limit than this process.

    The advised limit is more than the partitions need, to leave room for connections and growth.
    """
    needed = sum(len(topic.partitions) * descriptors_of(topic.config) for topic in topics)
    if needed > PartitionCapacity(descriptor_limit()).stored:
        _log.warning(
            "open_files_needed",
            partitions_take=needed,
            remedy=f"start the node with a limit of at least {2 * needed + 96} open files "
            "(`ulimit -n`, LimitNOFILE in a systemd unit), or some partitions stay closed",
        )
