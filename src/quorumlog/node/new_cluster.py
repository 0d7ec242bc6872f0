"""Writes the data directory of the first node of a new cluster, which has topics already.

The ids are new. The metadata group begins with a snapshot in which the node has all partitions. The
node then starts like any other: it registers its name and address, and more nodes can join.
The feature level is that of this release.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from quorumlog.broker.metadata import snapshot as metadata_snapshot
from quorumlog.broker.metadata.capacity import PartitionCapacity, descriptors_of
from quorumlog.broker.metadata.growth import with_target
from quorumlog.broker.metadata.levels import NEWEST
from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.log.config import LogConfig
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.install import create_first_segment
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, save_snapshot
from quorumlog.node.identity import Identity, IdentityFile, Seat, random_id
from quorumlog.ports import Clock, Disk
from quorumlog.replication.catch_up.resync import HARD_STATE_NAME
from quorumlog.replication.core.members import Members
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.system import descriptor_limit
from quorumlog.types import METADATA_GROUP, GroupId, Index, NodeId, Term

GROUPS: Final = "groups"

_log = get_logger(__name__)


class NewCluster:
    """Create the log of each partition in :meth:`path_of` its group, and call :meth:`save_term`.
    Then call :meth:`finish`. All calls block."""

    def __init__(self, disk: Disk, clock: Clock, config: LogConfig, data_dir: str) -> None:
        """``data_dir`` is empty."""
        self.node_id = NodeId(random_id())
        self.cluster_id = random_id()
        self._disk = disk
        self._clock = clock
        self._config = config
        self._data_dir = data_dir

    def path_of(self, group: GroupId) -> str:
        return f"{self._data_dir}/{GROUPS}/{group}"

    def save_term(self, group: GroupId, term: Term) -> None:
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
            metadata: has the topics. Its nodes are dropped, and this node gets all replicas.
                The topics grow to their previous number of replicas as other nodes join.
            end: the log of the metadata begins here.
            removed: nodes of the earlier cluster that must never return.
        """
        disk, directory = self._disk, self.path_of(METADATA_GROUP)
        disk.make_directory(directory)
        create_first_segment(disk, directory, self._clock, self._config, end)
        index = Index(end.start_index - 1)
        contents = replace(
            metadata,
            applied_index=index,
            nodes=(),
            removed=tuple(sorted(removed)),
            voters=(),
            voters_index=0,
            level=NEWEST,
            deleted=(),
            topics=tuple(
                self._owned(with_target(topic, len(metadata.nodes))) for topic in metadata.topics
            ),
        )
        configuration = Members((self.node_id,)).encode()
        state = metadata_snapshot.encode(contents)
        save_snapshot(
            disk,
            directory,
            StateSnapshot(
                index, end.prev_term, end.base_offset, end.prev_timestamp_ms, configuration, state
            ),
        )
        self.save_term(METADATA_GROUP, end.prev_term)
        disk.sync_directory(f"{self._data_dir}/{GROUPS}")
        # The node completes its seat when it starts.
        identity = Identity(
            self.node_id, self.cluster_id, (Seat(self.node_id, "", ""),), level=NEWEST
        )
        IdentityFile(disk, self._data_dir).save(identity)
        _warn_of_open_files(contents.topics)

    def _owned(self, topic: Topic) -> Topic:
        partitions = tuple(
            PartitionInfo(each.partition, each.group, (self.node_id,)) for each in topic.partitions
        )
        return replace(topic, replicas=1, partitions=partitions)


def _warn_of_open_files(topics: Iterable[Topic]) -> None:
    """Not an error, because the node may run with a higher limit than this process."""
    needed = sum(len(topic.partitions) * descriptors_of(topic.config) for topic in topics)
    if needed > PartitionCapacity(descriptor_limit()).stored:
        _log.warning(
            "open_files_needed",
            partitions_take=needed,
            remedy=f"start the node with a limit of at least {2 * needed + 96} open files "
            "(`ulimit -n`, LimitNOFILE in a systemd unit), or some partitions stay closed",
        )
