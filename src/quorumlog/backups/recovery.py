"""Turns the data directory of a surviving node into that of a new cluster, in place.

``quorumlog cluster recover`` does this when a majority of the nodes is lost for good, so that no
Raft group can elect a leader any more. The folder ``groups`` has the log of each Raft group.

This is a restore whose only backup is the stopped node (docs/design/backups.md):

1. Each log gets its batches from the node's journal. Then it is *sealed*, so that its files do not
   change any more, and restored to ``groups.recovered`` with hard links. The node can still start
   as it was, and a new attempt begins again. The operator confirms the :class:`Plan` after this
   step.
2. ``node.json`` gets the new identity, marked as in recovery. This is the commit point: no node
   starts on the directory, and a new attempt continues with step 3.
3. ``groups.recovered`` replaces ``groups``, and the mark is removed.

The old node may have run several workers, each with a directory and a node id. The new node has one
worker, with the partitions of all earlier ones.

``is_recovering`` is not about this recovery. It tells that a replica has lost its log, and has not
got all of it from the leader again.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.system import SystemClock, SystemDisk, real_path
from quorumlog.backups.contents import read_metadata
from quorumlog.backups.copying import identity_in, is_node, joined_workers_in
from quorumlog.backups.losses import partial_note
from quorumlog.backups.lost_nodes import check_lost
from quorumlog.backups.manifest import NodeManifest
from quorumlog.backups.restore import RestoredNode, restore_survivor
from quorumlog.backups.selection import Backups
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import Corrupt, LogLocked, UnusableDirectory
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.backup.manifest import CopyEntry
from quorumlog.log.config import LogConfig
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.journal.reading import read_journal
from quorumlog.log.log import Log
from quorumlog.log.ownership import ReplicaOwner
from quorumlog.log.segments.paths import LOCK_NAME as INNER_LOCK_NAME
from quorumlog.log.segments.paths import first_indexes_of, parent_of
from quorumlog.log.state_snapshot import load_newest
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME, NODE_LOCK_NAME
from quorumlog.protocol.workers import is_part_of
from quorumlog.replication.catch_up.resync import is_recovering
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.replication.journal.files import empty_journal
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.identity import Identity, IdentityFile, Seat
from quorumlog.server.node.storage import has_used_bucket
from quorumlog.server.node.workers.directories import WORKERS, directory_of, further_workers_in
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_SCRATCH: Final = f"{GROUPS_NAME}.recovery"
_RECOVERED: Final = f"{GROUPS_NAME}.recovered"


@dataclass(frozen=True, slots=True)
class Plan:
    """What a recovery keeps and gives up.

    Attributes:
        lost_nodes: the id, the name and the address of each other node of the old cluster.
        last_write_ms: the time of the newest batch that the survivor has.
        end_offsets: where the survivor's replicas end, by partition.
        result: the report of the restore in step 1, with what is missing or left out.
    """

    old_cluster_id: str
    lost_nodes: tuple[Seat, ...]
    last_write_ms: int
    end_offsets: Mapping[str, int]
    result: RestoredNode


class Outcome(NamedTuple):
    """The result of a recovery.

    Attributes:
        identity: that of the directory now.
        plan: None if an earlier attempt has passed the commit point, or if the cluster has no other
            node.
        is_done: False if the operator has declined, so that nothing was changed.
    """

    identity: Identity
    plan: Plan | None
    is_done: bool


class _Worker(NamedTuple):
    """One process of the surviving node: its directory, and its id in the cluster."""

    path: str
    node_id: NodeId

    def path_of(self, group: RaftGroupId) -> str:
        return f"{self.path}/{GROUPS_NAME}/{group}"


class _End(NamedTuple):
    """Where a log of the survivor ends. Two of them compare as Raft compares logs, because the term
    and the index are the first fields.
    """

    last_term: int
    last_index: int
    start_offset: int
    end_offset: int
    time_ms: int

    @property
    def entry(self) -> CopyEntry:
        return CopyEntry(
            last_term=self.last_term,
            last_index=self.last_index,
            start_offset=self.start_offset,
            end_offset=self.end_offset,
        )


def recover_node(
    config: NodeConfig, confirm: Callable[[Plan], bool], assume_lost: Sequence[str] = ()
) -> Outcome:
    """Recover the stopped node that has the settings ``config``, if ``confirm`` agrees. Blocks.

    ``assume_lost`` has names or ids of nodes that count as lost even if an unknown process listens
    at their address.

    Raises:
        LogLocked: the node is running.
        UnsafeChange: another node of the cluster responds. See :func:`check_lost`.
        UnusableDirectory, Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    path = real_path("data_dir", config.data_dir)
    check = partial(check_lost, config, assume_lost)
    with typed_errors(path):
        _check_can_replace_files(path)
        keys = key_files(config.keys or None)
        recovery = Recovery(SystemDisk(), SystemClock(), path, keys, config.object_storage)
        return recovery.run(check, confirm)


def _check_can_replace_files(path: str) -> None:
    """Refuse at the start what would fail, or leave an unusable node, after the commit point."""
    with suppress(FileNotFoundError):
        owner = os.stat(f"{path}/{IDENTITY_NAME}").st_uid
        if owner != os.geteuid():
            raise UnusableDirectory(
                f"{path} belongs to user {owner}, who could not write to the new files: run this "
                "command as that user"
            )
    groups = f"{path}/{GROUPS_NAME}"
    if os.path.islink(groups) or os.path.ismount(groups):
        raise UnusableDirectory(
            f"{groups} is a link or a mount point, which cannot be replaced: use `quorumlog "
            "backup` and `quorumlog restore --keep-all` instead"
        )


class Recovery:
    """The recovery of the node in ``path``: :func:`recover_node` with the given disk and clock."""

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        path: str,
        key_file: KeyFiles | None,
        object_storage: str = "",
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._path = path
        self._key_file = key_file
        self._object_storage = object_storage
        self._config = LogConfig(keys=key_file)
        self._file = IdentityFile(disk, path)
        self._groups = f"{path}/{GROUPS_NAME}"
        self._scratch = f"{path}/{_SCRATCH}"
        self._recovered = f"{path}/{_RECOVERED}"

    def run(
        self, check_lost: Callable[[str, Sequence[Seat]], None], confirm: Callable[[Plan], bool]
    ) -> Outcome:
        """``check_lost`` gets the id of the cluster and its other nodes, and raises if one runs."""
        with self._locked():
            begun = self._file.load()
            if begun.in_recovery:
                return Outcome(self._finish(begun), None, is_done=True)
            old = identity_in(self._disk, self._path)
            self._discard()
            try:
                paths = (
                    directory_of(self._path, number)
                    for number in joined_workers_in(self._disk, self._path)
                )
                workers = [_Worker(path, identity_in(self._disk, path).node_id) for path in paths]
                newest, metadata = self._read_metadata(workers)
                others = _others(old, metadata)
                if not others:
                    self._discard()
                    return Outcome(old, None, is_done=True)
                check_lost(old.cluster_id, others)
                for worker in workers:
                    self._empty_journal(worker)
                plan, new = self._prepare(old, workers, newest, metadata, others)
                if not confirm(plan):
                    self._discard()
                    return Outcome(old, plan, is_done=False)
                # A node may have returned while the operator was deciding.
                check_lost(old.cluster_id, others)
            except BaseException:
                with suppress(OSError):
                    self._discard()
                raise
            self._file.save(replace(new, in_recovery=True))  # the commit point
            return Outcome(self._finish(new), plan, is_done=True)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Take the locks that a node takes."""
        disk = self._disk
        if not is_node(disk, self._path):
            raise UnusableDirectory(
                f"{self._path} is not the data directory of a node: name it with --data-dir or "
                "--config"
            )
        with ExitStack() as locks:
            try:
                for number in (0, *further_workers_in(disk, self._path)):
                    lock = f"{directory_of(self._path, number)}/{NODE_LOCK_NAME}"
                    locks.callback(disk.lock(lock).release)
                    # The lock is a directory. A network file system shows only the lock of the
                    # file in it to other machines.
                    if disk.exists(inner := f"{lock}/{INNER_LOCK_NAME}"):
                        locks.callback(disk.lock(inner).release)
            except BlockingIOError as error:
                raise LogLocked(
                    f"{self._path} is in use by another quorumlog process: stop the node first"
                ) from error
            yield

    # -- before the commit point ---------------------------------------------------------------

    def _discard(self) -> None:
        """Remove what an attempt has written before its commit point."""
        for name in self._disk.list_directory(self._path):
            # The restore has its own drafts, whose names begin with that of its target.
            if name.startswith(_SCRATCH) or name == _RECOVERED:
                self._disk.remove_directory(f"{self._path}/{name}")
        self._disk.sync_directory(self._path)

    def _read_metadata(self, workers: Sequence[_Worker]) -> tuple[_Worker, MetadataState]:
        """Return the worker with the newest complete copy of the metadata, and that metadata. A
        copy is complete if a snapshot covers the batches before the start of its log.
        """
        disk = self._disk
        ends: dict[_Worker, tuple[int, int]] = {}
        for worker in workers:
            source = worker.path_of(METADATA_GROUP)
            if _has_log(disk, source) and not is_recovering(disk, source):
                with closing(self._open(worker, METADATA_GROUP)) as log:
                    state = load_newest(disk, source, log.last_index).snapshot
                    state_index = 0 if state is None else state.index
                    if state_index >= log.start_index - 1:
                        ends[worker] = log.last_term, log.last_index
        if ends:
            newest = max(ends, key=ends.__getitem__)
            source = newest.path_of(METADATA_GROUP)
            return newest, read_metadata(disk, source, self._scratch, self._config, self._clock)[0]
        raise UnusableDirectory(
            f"{self._path} has no complete copy of the cluster's metadata: recover another node, "
            "or restore a backup"
        )

    def _empty_journal(self, worker: _Worker) -> None:
        """Write the batches that only the journal of ``worker`` has to their logs."""
        groups = f"{worker.path}/{GROUPS_NAME}"
        try:
            read_journal(self._disk, groups, self._key_file)
        except Corrupt as error:
            command = command_line("quorumlog log repair {}", groups)
            raise UnusableDirectory(
                f"{error.damage}. The partitions of this node may be missing their last records: "
                f"recover another node, or accept that with `{command}`"
            ) from error
        # The other logs are complete even if one is damaged. `_open` refuses that one, unless the
        # operator has given it up.
        with suppress(Corrupt):
            empty_journal(self._disk, groups, self._clock, self._key_file)

    def _open(self, worker: _Worker, group: RaftGroupId) -> Log:
        """This completes what a crash has interrupted, as the start of the node would."""
        directory = worker.path_of(group)
        way_out = "recover another node, or restore a backup"
        if group != METADATA_GROUP:
            way_out = f"to give up this partition, move {directory} out of {self._path}"
        if ReplicaOwner(self._disk, directory, group, worker.node_id).is_copy():
            raise UnusableDirectory(f"{directory} is a copy of another replica: {way_out}")
        try:
            return Log.open(self._disk, directory, self._config, self._clock, is_complete=True)
        except Corrupt as error:
            raise UnusableDirectory(f"{directory} is damaged ({error}): {way_out}") from error

    def _seal(self, worker: _Worker, group: RaftGroupId) -> _End:
        """Begin a new segment, because only sealed ones can be linked instead of copied."""
        with closing(self._open(worker, group)) as log:
            if group != METADATA_GROUP:
                log.roll()
            return _End(
                log.last_term,
                log.last_index,
                log.start_offset,
                log.end_offset,
                log.last_timestamp_ms,
            )

    def _seal_copies(self, workers: Sequence[_Worker], group: RaftGroupId) -> dict[_Worker, _End]:
        """Seal the logs of a partition, and return those that have batches. Two workers have one
        while the partition moves between them."""
        ends = {
            worker: self._seal(worker, group)
            for worker in workers
            if _has_log(self._disk, worker.path_of(group))
        }
        return {worker: end for worker, end in ends.items() if end.last_index}

    def _prepare(
        self,
        old: Identity,
        workers: Sequence[_Worker],
        newest: _Worker,
        metadata: MetadataState,
        others: tuple[Seat, ...],
    ) -> tuple[Plan, Identity]:
        """Step 1: restore the survivor's logs to ``groups.recovered``. Return what the operator has
        to confirm, and the identity of the new node.
        """
        disk = self._disk
        ends: dict[_Worker, dict[RaftGroupId, _End]] = {worker: {} for worker in workers}
        ends[newest][METADATA_GROUP] = self._seal(newest, METADATA_GROUP)
        offsets: dict[str, int] = {}
        notes: list[str] = []
        for topic in metadata.topics():
            for each in topic.partitions:
                name = f"{topic.name}/{each.partition}"
                copies = self._seal_copies(workers, each.group)
                for worker, end in copies.items():
                    ends[worker][each.group] = end
                if copies:
                    end, worker = max((end, worker) for worker, end in copies.items())
                    offsets[name] = end.end_offset
                    is_catching_up = is_recovering(disk, worker.path_of(each.group))
                    if is_catching_up or worker.node_id not in each.replicas:
                        notes.append(partial_note(name))
        last_write_ms = max(end.time_ms for logs in ends.values() for end in logs.values())
        # The restore takes each worker's directory for a backup with this manifest.
        manifests = {
            worker.path: NodeManifest(
                node_id=worker.node_id,
                cluster_id=old.cluster_id,
                started_ms=last_write_ms,
                created_ms=last_write_ms,
                is_final=True,
                had_bucket=has_used_bucket(disk, worker.path),
                logs={group: end.entry for group, end in logs.items()},
            )
            for worker, logs in ends.items()
        }
        survivor = Backups(manifests)
        lost = [each.node_id for each in others]
        result = restore_survivor(
            disk, survivor, self._scratch, self._clock, self._key_file, lost, self._object_storage
        )
        new = IdentityFile(disk, self._scratch).load()
        disk.rename(f"{self._scratch}/{GROUPS_NAME}", self._recovered)
        disk.remove_directory(self._scratch)
        disk.sync_directory(self._path)
        result = replace(result, notes=tuple(dict.fromkeys([*notes, *result.notes])))
        return Plan(old.cluster_id, others, last_write_ms, offsets, result), new

    # -- after the commit point ----------------------------------------------------------------

    def _finish(self, new: Identity) -> Identity:
        """Step 3: put the recovered logs in place, and remove the mark. Each action can be repeated
        after a crash. An old log is kept in :func:`unused_path` if it has no *successor*, a
        recovered log of the same Raft group.
        """
        disk = self._disk
        unused = unused_path(self._path, new)
        if disk.exists(self._recovered):
            for number in (0, *further_workers_in(disk, self._path)):
                self._remove_journal(f"{directory_of(self._path, number)}/{GROUPS_NAME}")
            if disk.exists(self._groups):
                disk.rename(self._groups, unused)
                disk.sync_directory(self._path)
            disk.rename(self._recovered, self._groups)
        disk.sync_directory(self._path)
        if disk.exists(f"{self._path}/{WORKERS}"):
            disk.make_directory(unused)
            disk.rename(f"{self._path}/{WORKERS}", f"{unused}/{WORKERS}")
            disk.sync_directory(unused)
            disk.sync_directory(self._path)
        if disk.exists(unused):
            for number in further_workers_in(disk, unused):
                worker = directory_of(unused, number)
                if not disk.exists(f"{worker}/{GROUPS_NAME}") or self._prune(
                    f"{worker}/{GROUPS_NAME}"
                ):
                    disk.remove_directory(worker)
            if disk.exists(f"{unused}/{WORKERS}") and not further_workers_in(disk, unused):
                disk.remove_directory(f"{unused}/{WORKERS}")
            if self._prune(unused):
                disk.remove_directory(unused)
                disk.sync_directory(self._path)
        GroupList(disk, self._groups).rebuild(is_complete=True)
        new = replace(new, in_recovery=False)
        self._file.save(new)
        return new

    def _remove_journal(self, groups: str) -> None:
        """A journal is left if it has batches of a partition that was given up. The new node must
        not find it beside its logs."""
        disk, paths = self._disk, JournalPaths(groups)
        if disk.exists(paths.anchor):
            disk.remove(paths.anchor)
            disk.sync_directory(groups)
        if disk.exists(paths.journal):
            disk.remove_directory(paths.journal)
            disk.sync_directory(parent_of(groups))

    def _prune(self, groups: str) -> bool:
        """Remove the old logs that have a successor. Returns whether nothing is left."""
        disk = self._disk
        for group in groups_in(disk, groups):
            old = f"{groups}/{group}"
            if disk.exists(f"{self._groups}/{group}") or not _has_log(disk, old):
                disk.remove_directory(old)
        disk.sync_directory(groups)
        return not disk.list_directory(groups)


def unused_path(data_dir: str, new: Identity) -> str:
    """The directory with what a recovery has not used, such as quarantined replicas."""
    return f"{data_dir}/{GROUPS_NAME}.before-{new.cluster_id[:8]}"


def _has_log(disk: Disk, directory: str) -> bool:
    return disk.exists(directory) and bool(first_indexes_of(disk.list_directory(directory)))


def _others(identity: Identity, metadata: MetadataState) -> tuple[Seat, ...]:
    """Return the other nodes of the old cluster, without the survivor's own workers. The first
    voters count too, because they may not have registered yet.
    """
    seats = {
        each.node_id: each for each in identity.voters if not metadata.is_removed(each.node_id)
    }
    seats |= {each.id: Seat(each.id, each.name, each.address) for each in metadata.nodes()}
    others = (each for each in seats.values() if not is_part_of(each.node_id, identity.node_id))
    return tuple(sorted(others, key=lambda each: (each.name, each.node_id)))
