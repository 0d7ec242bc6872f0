"""What the data directory of a stopped node tells about its replicas.

A worker of a node counts as a node here, because it has a data directory of its own.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

from quorumlog._base.ports import Disk
from quorumlog.errors import KeyMissing, ProtocolError, StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.log.inspection.journal_check import examine_journal
from quorumlog.log.replica.journal_reading import JournalReading
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import first_indexes_of, parent_of
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME
from quorumlog.protocol.workers import is_further_worker, machine_of
from quorumlog.replication.catch_up.resync import has_replica
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.server.metadata.levels import OLDEST
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.server.node.repair.metadata import StoredMetadata, read_metadata
from quorumlog.server.node.repair.stored_members import stored_members
from quorumlog.server.node.workers.directories import directory_of, further_workers_in
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId, Term


class StoppedNode:
    """The data directory ``path``. Each file is read when it is first needed. All calls block, and
    raise StorageError or OSError if a file cannot be read now."""

    def __init__(self, disk: Disk, path: str, keys: KeyRing | None) -> None:
        self.path = path
        self.groups = f"{path}/{GROUPS_NAME}"
        self._listed = GroupList(disk, self.groups)
        self._disk = disk
        self._keys = keys

    @cached_property
    def identity(self) -> Identity:
        return IdentityFile(self._disk, self.path).load()

    def mark_directory(self) -> None:
        """Make the releases that cannot read what a repair writes refuse the directory. This is the
        only call that changes a file."""
        if self.identity.level < OLDEST:
            self.identity = replace(self.identity, level=OLDEST)
            IdentityFile(self._disk, self.path).save(self.identity)

    def journaled(self, group: RaftGroupId) -> Sequence[Batch]:
        """The batches of ``group`` in the journal. None are known if that is lost or locked."""
        return () if self._journal is None else self._journal.batches_of(group)

    @cached_property
    def _journal(self) -> JournalReading | None:
        return examine_journal(self._disk, self.groups, self._keys).reading

    @cached_property
    def metadata(self) -> StoredMetadata:
        try:
            return read_metadata(self._disk, self.path_of(METADATA_GROUP), self._keys)
        except ProtocolError as error:
            raise StorageError(f"{self.path_of(METADATA_GROUP)}: {error}") from error

    def forget_metadata(self) -> None:
        """Read it again, because a repair has changed it."""
        vars(self).pop("metadata", None)
        vars(self).pop("_partitions", None)

    def path_of(self, group: RaftGroupId) -> str:
        return f"{self.groups}/{group}"

    def partition_of(self, group: RaftGroupId) -> tuple[Topic, PartitionInfo] | None:
        return self._partitions.get(group)

    def name_of(self, group: RaftGroupId) -> str:
        """The name of the Raft group for the operator, or an empty string."""
        if group not in self._partitions:
            return "the metadata" if group == METADATA_GROUP else ""
        topic, partition = self._partitions[group]
        return topic.name if topic.config.table else f"{topic.name}/{partition.partition}"

    def is_only_copy(self, group: RaftGroupId) -> bool:
        """Whether this node is the only voter of ``group``. False if that is not known.

        The log of the group and the metadata both have its members. Either may lack the last
        change, so the newer one counts.
        """
        own = (self.identity.node_id,)
        stored = stored_members(self._disk, self.path_of(group), self._keys)
        if group in self._partitions:
            partition = self._partitions[group][1]
            if stored is None or stored.last_index <= partition.config_index:
                return partition.replicas == own
        if stored is not None:
            return stored.members.voting == own
        if group != METADATA_GROUP and self._has_metadata:
            return False
        return tuple(seat.node_id for seat in self.identity.voters) == own

    def has_other_machines(self) -> bool:
        """Whether anything that is left names a node that is no worker of this machine."""
        nodes = [seat.node_id for seat in self.identity.voters]
        nodes = [node for node in nodes if not self.metadata.state.is_removed(node)]
        nodes += (node.id for node in self.metadata.state.nodes())
        return any(machine_of(node) != machine_of(self.identity.node_id) for node in nodes)

    def has_forgotten(self, group: RaftGroupId) -> bool:
        """Whether the metadata is older than ``group``, and no other node has a newer copy."""
        if not self._has_metadata or group < self.metadata.state.next_group:
            return False
        return self.is_only_copy(METADATA_GROUP) and not self.has_other_machines()

    def term_bound(self, group: RaftGroupId) -> Term | None:
        """As :meth:`GroupList.term_bound`. A restored node has no list before its first start."""
        return self._listed.term_bound(group) if self.identity.lists_groups else None

    def was_here(self, group: RaftGroupId) -> bool:
        """Whether the node has had a replica of ``group``, or has lost the list that would tell."""
        if self.term_bound(group) is not None:
            return True
        return self.identity.lists_groups and self._listed.may_have_lost(group)

    def missing_groups(self) -> list[RaftGroupId]:
        """The Raft groups that the node needs and has had, and of which no file is left."""
        if not self.identity.lists_groups or not self._disk.exists(self.groups):
            return []
        wanted = set(self._listed.groups())
        if not self._listed.is_complete and self._has_metadata:
            own = self.identity.node_id
            wanted.add(METADATA_GROUP)
            wanted |= {group for group, (_, it) in self._partitions.items() if own in it.replicas}
        missing = [
            group
            for group in sorted(wanted)
            if self.was_here(group) and not has_replica(self._disk, self.path_of(group))
        ]
        return [group for group in missing if not self._is_purged(group)]

    def workers(self) -> "list[StoppedNode]":
        """This node and its further workers."""
        numbers = further_workers_in(self._disk, self.path)
        paths = [directory_of(self.path, number) for number in numbers]
        further = [path for path in paths if self._disk.exists(f"{path}/{IDENTITY_NAME}")]
        return [self, *(StoppedNode(self._disk, path, self._keys) for path in further)]

    def groups_from(self, first: int) -> dict[RaftGroupId, NodeId]:
        """The Raft groups from this number on that have a log, each with the worker that has it."""
        return {
            group: worker.identity.node_id
            for worker in self.workers()
            for group in groups_in(self._disk, worker.groups)
            if group >= first and first_indexes_of(self._disk.list_directory(worker.path_of(group)))
        }

    @property
    def _has_metadata(self) -> bool:
        """Only the members of a ``Replicated`` have a dot in their ids, and they have none."""
        node_id = self.identity.node_id
        return is_further_worker(node_id) or "." not in node_id

    @cached_property
    def _partitions(self) -> dict[RaftGroupId, tuple[Topic, PartitionInfo]]:
        topics = self.metadata.state.topics_with_records() if self._has_metadata else []
        return {each.group: (topic, each) for topic in topics for each in topic.partitions}

    def _is_purged(self, group: RaftGroupId) -> bool:
        """A crash may have come between the deletion of its directory and that of its entry."""
        with suppress(KeyMissing):  # the repair of the group asks for the keys
            is_old = self._has_metadata and METADATA_GROUP < group < self.metadata.state.next_group
            return is_old and group not in self._partitions
        return False


def nodes_of(
    disk: Disk, directory: str, logs: Iterable[str], keys: KeyRing | None
) -> list[StoppedNode]:
    """The nodes that have ``logs``, and those whose replicas would be in or at ``directory``."""
    above = [directory, parent_of(directory), parent_of(parent_of(directory))]
    with suppress(OSError):
        above += (directory_of(directory, it) for it in further_workers_in(disk, directory))
    paths = {os.path.normpath(path) for path in above}
    paths |= {os.path.normpath(f"{log}/../..") for log in logs}
    found = (path for path in sorted(paths) if disk.exists(f"{path}/{IDENTITY_NAME}"))
    return [StoppedNode(disk, path, keys) for path in found]
