"""Tells which replicas the directory of a node should have. Changes nothing, and the node may run.

A replica that is gone leaves no file to check. Two other files know of it:

- The **group list** has each Raft group from its first vote until its deletion is complete. It
  needs no keys.
- The **metadata** assigns partitions to the node. It runs ahead of the directories, so alone it
  cannot tell a lost replica from a new one. It names the partitions, shows which listed groups are
  being deleted, and takes the place of a list that is lost.

Each worker of a node has a directory of its own, with both. ``log verify`` (:mod:`.verifying`) and
``backup`` (:mod:`.copying`) use this module.
"""

from contextlib import closing, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog.backups.contents import replay_metadata
from quorumlog.errors import ProtocolError, QuorumlogError
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.following.read_only import ReadOnlyDisk
from quorumlog.log.journal.beside_node import is_running
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.log.state_snapshot import load_newest
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.protocol.workers import is_further_worker, machine_of
from quorumlog.replication.catch_up.replica_removal import removed_at
from quorumlog.replication.catch_up.resync import has_replica
from quorumlog.replication.group_list import UNKNOWN, decode_list, list_path_of
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_ATTEMPTS: Final = 3
"""A running node may delete the start of the metadata's log while it is read."""


class Assignments:
    """What a copy of the metadata says about the partitions, also those of deleted topics that can
    be brought back."""

    def __init__(self, metadata: MetadataState) -> None:
        self._metadata = metadata
        topics = (*metadata.topics(), *(each.topic for each in metadata.deleted_topics()))
        self._partitions = {it.group: (topic, it) for topic in topics for it in topic.partitions}

    def partition(self, group: RaftGroupId) -> tuple[Topic, PartitionInfo] | None:
        return self._partitions.get(group)

    def groups_of(self, node: NodeId) -> set[RaftGroupId]:
        """The groups of the present topics in which ``node`` votes. It may not have opened them."""
        return {it.group for _, it in self._metadata.groups_of(node) if node in it.replicas}

    def further_workers_of(self, machine: NodeId) -> list[NodeId]:
        return [it.id for it in self._metadata.parts_of(machine) if is_further_worker(it.id)]

    def is_unknown(self, group: RaftGroupId) -> bool:
        """Whether ``group`` was created after the end of this copy."""
        return group >= self._metadata.next_group

    def is_purged(self, group: RaftGroupId) -> bool:
        """Whether ``group`` was deleted for good."""
        was_created = METADATA_GROUP < group < self._metadata.next_group
        return was_created and group not in self._partitions

    def is_released(self, group: RaftGroupId, node: NodeId) -> bool:
        """Whether ``group`` was deleted for good, or has no replica on the machine of ``node``."""
        found = self._partitions.get(group)
        if found is None:
            return self.is_purged(group)
        return machine_of(node) not in map(machine_of, found[1].replicas)


class NodeFiles:
    """The directory of a node or of one of its further workers. Each property is read once.

    Attributes:
        groups: the path of the folder with the replicas.
    """

    def __init__(self, disk: Disk, path: str, clock: Clock, keys: "KeyRing | None") -> None:
        self.path = path
        self.groups = f"{path}/{GROUPS_NAME}"
        self._disk = disk
        self._clock = clock
        self._keys = keys

    def path_of(self, group: int) -> str:
        return f"{self.groups}/{group}"

    def load_identity(self) -> Identity:
        """Raises Corrupt, UnusableDirectory, OSError."""
        return IdentityFile(_WithoutSyncs(self._disk), self.path).load()

    @property
    def listed(self) -> frozenset[RaftGroupId]:
        """The groups in the list. Empty if it is missing or damaged."""
        return frozenset() if self._list is None else self._list[1]

    @property
    def has_list(self) -> bool:
        return self._list is not None

    def would_be_listed(self, group: RaftGroupId) -> bool:
        """Whether the list has ``group`` if the node has it. Not if an earlier list was lost."""
        return group >= (UNKNOWN if self._list is None else self._list[0])

    @cached_property
    def assignments(self) -> Assignments | None:
        """None: the metadata is encrypted with other keys, damaged or not complete, or Raft group
        0 is a program's state machine."""
        disk, directory = self._disk, self.path_of(METADATA_GROUP)
        with suppress(QuorumlogError, OSError):
            if is_state_machine(self.load_identity()):
                return None
        for _ in range(_ATTEMPTS):
            if ReplicaReader(disk, directory).is_being_replaced():
                break
            is_stopped = not is_running(disk, self.groups)
            with suppress(QuorumlogError, OSError):
                files = FollowedLog(disk, directory, self._clock, self._keys, is_stopped=is_stopped)
                with closing(files):
                    log = files.readable()
                    state = load_newest(disk, directory, log.last_index).snapshot
                    if (0 if state is None else state.index) >= log.start_index - 1:
                        return Assignments(replay_metadata(log, state))
        return None

    def has_files(self, group: RaftGroupId) -> bool:
        """Whether anything of the replica is there, or its next directory is about to be."""
        directory = self.path_of(group)
        # The directory is looked at twice, because the node may rename `.new` to it in between.
        for path in (directory, f"{directory}.new", directory):
            with suppress(FileNotFoundError, NotADirectoryError):
                if has_replica(self._disk, path):
                    return True
        return False

    def has_moved_away(self, group: RaftGroupId) -> bool:
        """Whether the node has removed its replica after a move. It may be moving back."""
        with suppress(FileNotFoundError):  # the marker was removed just now
            return removed_at(self._disk, self.path_of(group)) is not None
        return False

    @cached_property
    def _list(self) -> tuple[RaftGroupId, frozenset[RaftGroupId]] | None:
        with suppress(QuorumlogError, OSError):
            if not self.load_identity().lists_groups:
                return None  # a list that is there was left by an earlier cluster
        path = list_path_of(self.groups)
        with suppress(ProtocolError, OSError), closing(self._disk.open_readonly(path)) as file:
            known_from, bounds = decode_list(file.read_at(0, file.size_bytes()))
            return known_from, frozenset(bounds)
        return None


def is_state_machine(identity: Identity) -> bool:
    """Whether the node is a member of a ``Replicated``. Only these have a dot in their ids."""
    return "." in identity.node_id


def name_of(group: RaftGroupId, assignments: Assignments | None) -> str:
    """``TOPIC/NUMBER``, or else the number of the Raft group."""
    if group == METADATA_GROUP:
        return "the metadata"
    found = None if assignments is None else assignments.partition(group)
    return f"Raft group {group}" if found is None else f"{found[0].name}/{found[1].partition}"


class _WithoutSyncs(ReadOnlyDisk):
    """A node syncs the identity that it loads, and a read-only medium may refuse that."""

    def sync_directory(self, path: str) -> None:
        pass
