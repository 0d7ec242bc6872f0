"""Restores a new cluster from the backups of nodes (``quorumlog restore``).

1. It reads the newest copy of the metadata, and finds out what would be lost. It can refuse here.
2. It copies the newest copy of each partition's log.
3. It shortens the logs until they agree with each other (:mod:`.repair`). It refuses a result that
   is not consistent, unless the operator has accepted that.
4. It *takes over* each Raft group: it appends the new members, and what the repair requires.
5. It writes the metadata, the identity and the key indexes, and gives the directory its name.

Two other commands present their logs as backups of nodes, and then use these steps too:
``quorumlog cluster recover``, which rebuilds a cluster from one surviving node, calls
:func:`restore_survivor`. The restore from the backup of a whole cluster calls
:func:`restore_copies`, for steps 2 to 4 and the metadata.

A restore creates the data directory of one node of a *new* cluster, with new ids
(:mod:`quorumlog.backups.new_cluster`). If a copy returned with its old id, it could vote twice in
the same term, and other nodes would be ahead of it. In the log of each partition, a configuration
with only new nodes follows the copied batches, in a new term.
"""

import os
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import chain
from typing import TYPE_CHECKING

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.durable_files import read_file, replace_file
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog._shared.tables.restoring import SKIPPED_GROUPS, LostTime, skip_lost_revisions
from quorumlog.backups.contents import (
    SCRATCH,
    copy_states,
    read_metadata,
    remove_states_after,
)
from quorumlog.backups.expiry import NO_RECORDS, Expiry, expiry_of, oldest_in_files, without_limits
from quorumlog.backups.losses import find_losses
from quorumlog.backups.manifest import NodeManifest, manifests_in
from quorumlog.backups.new_cluster import NewCluster
from quorumlog.backups.node_files import NodeFiles
from quorumlog.backups.repair import Repair
from quorumlog.backups.selection import Backups
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import (
    ConfigError,
    UnusableDirectory,
)
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles, check_keys
from quorumlog.log.backup.kinds import BackupKind, check_restorable
from quorumlog.log.backup.left_out import LeftOut, incomplete, warn_of
from quorumlog.log.backup.log_backup import check_is_whole
from quorumlog.log.backup.log_copy import LogCopy
from quorumlog.log.backup.manifest import CopyEntry
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.log import Log
from quorumlog.log.replica.stored import stored_end
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.shared_directory import SETTINGS_NAME
from quorumlog.protocol.topic_config import UNSET
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import groups_in
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.deleted import DeletedTopic
from quorumlog.server.metadata.growth import count_machines, with_target
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.identity import IdentityFile
from quorumlog.server.node.restored import origin_of_backup
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class RestoredNode:
    """The result of ``restore_node``. Check ``left_out`` for records that it is missing.

    Attributes:
        missing: the partitions that are empty, because no backup contains them.
        is_consistent: whether groups, queues and transactions are in a state that the cluster
            could have had. Otherwise ``missing`` and ``notes`` tell why not.
        notes: what the restore has left out, moved back or found incomplete, one line each.
        left_out: the records in object storage that the new cluster cannot read, or that were not
            checked.
        needed_folders: the folders of the bucket that have records of the new cluster. The cluster
            that has written them removes objects there for as long as it runs.
        expired: a line for each topic with records that have passed its age limits. It says how
            long they stay, or with ``keep_expired`` how to set the limits again.
    """

    node_id: NodeId
    cluster_id: str
    topics: int
    partitions: int
    missing: tuple[str, ...]
    is_consistent: bool = True
    notes: tuple[str, ...] = ()
    left_out: tuple[LeftOut, ...] = ()
    needed_folders: tuple[str, ...] = ()
    expired: tuple[str, ...] = ()


def restore_node(
    backups: Sequence[PathArgument],
    data_dir: PathArgument,
    *,
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
    allow_missing: bool = False,
    keep_all: bool = False,
    object_storage: str | None = None,
    keep_expired: bool = False,
) -> RestoredNode:
    """Create the new directory ``data_dir`` for the first node of a new cluster. It takes the
    copies of ``back_up_node``, or one of ``client.backup``. For a cluster backup, use the command
    ``quorumlog cluster restore``.

    ``backups`` must be of nodes of the same cluster. The result is the newest state in them that
    the cluster could have had. It has every record that was acknowledged before the first of them
    started. Start the node with :class:`quorumlog.Node` or ``quorumlog serve``. As other nodes
    join, the topics return to the number of replicas that they had. ``file:`` opens the result
    too. The age limits of the topics count from its first start.

    Args:
        keys: encryption keys, or the path of their file. Required if the logs are encrypted. If
            the nodes had different ones, pass a list. The new node needs only the last of them.
        allow_missing: create partitions that are missing in all backups as empty ones, keep
            older segments whose key is missing, and restore even if records in object storage
            cannot be read or a partition has only a partial copy, from a move of its replicas that
            was not complete. Also accept a result that is not consistent, or may lack outputs.
        keep_all: leave out no record and move no checkpoint back, even if the result is then not
            consistent.
        object_storage: the bucket of the old cluster, with which the new one has to run. The
            restore checks that it has the records that are not in the backups. Without it, the
            result names these records in ``left_out``, and their place in ``needed_folders``.
        keep_expired: turn off the age limits that restored records have passed.

    Raises:
        UnusableDirectory: a directory is not the backup of a node, the backups are of different
            clusters, a partition or records are missing, the result would not be consistent, or
            ``data_dir`` is not empty.
        Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    if not backups or isinstance(backups, str | bytes | os.PathLike):
        raise ConfigError(f"backups must be a list of at least one directory, not {backups!r}")
    paths = [real_path("backup", backup) for backup in backups]
    target = real_path("data_dir", data_dir)
    ring = key_files(keys)
    for path in paths:
        if len(paths) > 1 or origin_of_backup(SystemDisk(), path) is None:
            check_restorable(SystemDisk(), path, target, BackupKind.NODE)
    with typed_errors(target):
        return restore(
            SystemDisk(),
            paths,
            target,
            SystemClock(),
            keys=ring,
            allow_missing=allow_missing,
            keep_all=keep_all,
            object_storage=object_storage,
            keep_expired=keep_expired,
        )


def restore(
    disk: Disk,
    backups: Sequence[str],
    data_dir: str,
    clock: Clock,
    *,
    keys: KeyFiles | None = None,
    allow_missing: bool = False,
    keep_all: bool = False,
    object_storage: str | None = None,
    keep_expired: bool = False,
) -> RestoredNode:
    """Implement :func:`restore_node` with the given disk and clock."""
    origin = origin_of_backup(disk, backups[0])
    if origin is None:
        manifests: dict[str, NodeManifest] = {}
        for backup in backups:
            manifests |= manifests_in(disk, backup)
        copies = Backups(manifests)
    else:
        manifest = _manifest_of_directory(NodeFiles(disk, backups[0], clock, keys), disk, origin)
        copies = Backups({backups[0]: manifest})
        keep_all = True  # ``client.backup`` has made the logs agree
    return _Restore(disk, clock, copies, keys, allow_missing=allow_missing, origin=origin).run(
        data_dir, object_storage, keep_all=keep_all, keep_expired=keep_expired
    )


def _manifest_of_directory(files: NodeFiles, disk: Disk, origin: RestoreInfo) -> NodeManifest:
    """Describe a copy of ``client.backup`` as if it were the backup of its node."""
    identity = IdentityFile(disk, files.path).read()
    ends = {
        group: end
        for group in groups_in(disk, files.groups)
        if (end := stored_end(disk, files.path_of(group))) is not None
    }
    return NodeManifest(
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        started_ms=origin.restore_ms,
        created_ms=origin.restore_ms,
        is_final=True,
        skipped=sorted(files.listed - ends.keys()),
        # Terms only serve to choose among several copies.
        logs={
            group: CopyEntry(last_term=0, last_index=end.mark.index) for group, end in ends.items()
        },
    )


def restore_survivor(
    disk: Disk,
    survivor: Backups,
    data_dir: str,
    clock: Clock,
    key_file: KeyFiles | None,
    lost_nodes: Sequence[NodeId],
    object_storage: str | None,
) -> RestoredNode:
    """Restore all records of a stopped node, with hard links to its sealed segments.

    The links are safe because a restore changes these files only if it shortens a log, which
    ``keep_all`` rules out, or if it gets several key files.
    """
    return _Restore(disk, clock, survivor, key_file, allow_missing=True, links=True).run(
        data_dir, object_storage, keep_all=True, removed=lost_nodes
    )


def restore_copies(
    disk: Disk,
    copies: Backups,
    cluster: NewCluster,
    clock: Clock,
    keys: KeyFiles | None,
    metadata: tuple[MetadataState, LogOrigin],
    deleted: Sequence[DeletedTopic],
) -> RestoredNode:
    """Write the directory of ``cluster`` from logs that the caller has downloaded.

    Args:
        copies: their files are linked and may be changed, so the caller has to discard them.
        metadata: the cluster's metadata, and the end of its log.
        deleted: the deleted topics that can be brought back in the result.
    """
    restore = _Restore(disk, clock, copies, keys, allow_missing=False, links=True)
    state, end = metadata
    restored, _ = restore.write(cluster, state, end, deleted=deleted)
    return restored


class _Restore:
    """One restore from backups of nodes. With ``links``, it makes hard links to their sealed
    segments instead of copies. ``origin`` is given for a copy of ``client.backup``.
    """

    _lost: LostTime
    """The time between the backup and the restore. It is set when the metadata has been read."""

    def __init__(
        self,
        disk: Disk,
        clock: Clock,
        backups: Backups,
        keys: KeyFiles | None,
        *,
        allow_missing: bool,
        links: bool = False,
        origin: RestoreInfo | None = None,
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._config = LogConfig(keys=keys)
        self._keys = keys
        self._allow_missing = allow_missing
        self._links = links
        self._origin = origin
        self._notes: list[str] = []
        self._left_out: list[LeftOut] = []
        """These two name what the files of the backups have lost."""
        self._faults: Sequence[str] = ()
        """Why the logs are not consistent. :meth:`write` sets it."""
        self._backups = backups
        self._newest = {group: copy.path for group, copy in self._backups.newest.items()}

    def run(
        self,
        data_dir: str,
        object_storage: str | None,
        *,
        keep_all: bool,
        keep_expired: bool = False,
        removed: Sequence[NodeId] = (),
    ) -> RestoredNode:
        """Create ``data_dir``: all steps of the module. ``removed`` are nodes of the old cluster
        that must never join the new one.
        """
        disk = self._disk
        for source in self._newest.values():
            check_keys(disk, source, self._keys, only_last=self._allow_missing)
        with Destination(disk, data_dir, self._backups.paths, replaces=False) as destination:
            path = destination.path
            cluster = NewCluster(disk, self._clock, self._config, path)
            scratch = f"{path}/{SCRATCH}"

            @cache
            def metadata_in(source: str) -> MetadataState:
                return read_metadata(disk, source, scratch, self._config, self._clock)[0]

            newest = self._newest[METADATA_GROUP]
            metadata, end = read_metadata(disk, newest, scratch, self._config, self._clock)
            if end.start_index <= self._backups.newest[METADATA_GROUP].last_index:
                self._notes.append(f"{newest}: lacks changes of the metadata that were backed up")
            losses = find_losses(
                disk, self._backups, metadata, metadata_in, self._keys, object_storage
            )
            if not self._allow_missing:
                losses.refuse_if_any()
            losses.warn()
            # A survivor's records are no older than they would be without the recovery.
            expiries = [] if self._links else self._find_expiries(metadata)
            if keep_expired:
                metadata = without_limits(metadata, expiries)
            restored, went_back = self.write(
                cluster, metadata, end, keep_all=keep_all, removed=removed
            )
            self._check_accepted(restored, keep_all=keep_all)
            if self._origin is not None:
                self._copy_settings(path)
            if not self._links:  # a survivor keeps its key indexes
                cluster.build_key_indexes()
            destination.finish()
        warn_of(self._left_out)
        if self._notes or self._left_out:
            self._notes.append(
                "a backup has lost files: if another one has these logs, restore again without it"
            )
        restored = replace(
            restored,
            is_consistent=restored.is_consistent and not losses.partial and not self._notes,
            notes=(*self._notes, *losses.notes, *restored.notes),
            left_out=(*losses.left_out, *self._left_out),
            needed_folders=losses.needed_folders,
            expired=tuple(each.text(each.topic.name, is_kept=keep_expired) for each in expiries),
        )
        if not went_back:
            return restored
        advice = "to keep all records and checkpoints, restore again with --keep-all"
        gap = self._backups.gap
        note = f"{gap}: {advice}" if gap else advice
        _log.warning("restore_went_back", hint=note)
        return replace(restored, notes=(*restored.notes, note))

    def write(
        self,
        cluster: NewCluster,
        metadata: MetadataState,
        end: LogOrigin,
        *,
        keep_all: bool = False,
        removed: Sequence[NodeId] = (),
        deleted: Sequence[DeletedTopic] = (),
    ) -> tuple[RestoredNode, bool]:
        """Write the directory of ``cluster``. ``end`` is the end of the metadata's log.

        Also return whether the restore *went back*: the backups have records or checkpoints that
        the result lacks.
        """
        disk = self._disk
        topics = metadata.topics()
        missing = self._find_missing(topics)
        topic_of = {
            each.group: with_target(topic, count_machines(metadata.nodes()))
            for topic in (*topics, *(each.topic for each in deleted))
            for each in topic.partitions
        }
        self._lost = LostTime(self._backups.created_ms(topic_of), self._clock.wall_ms())
        for group in topic_of:
            if group in self._newest:
                self._copy_partition(group, cluster)
        open_log = partial(self._open, cluster)
        repair = Repair(disk, self._backups, metadata, cluster.path_of, open_log, keep_all=keep_all)
        repair.cut()  # step 3
        for each in deleted:
            repair.report_deleted(each.topic)
        for group, topic in topic_of.items():
            if group in self._newest or topic.config.table:
                self._take_over(group, topic, cluster, repair)
        # The time for which a deleted topic is kept continues, as times to live do.
        lost_ms = max(self._lost.restore_ms - self._lost.backup_ms, 0)
        kept = tuple(old._replace(kept_until_ms=old.kept_until_ms + lost_ms) for old in deleted)
        contents = self._continued(metadata_snapshot.decode(metadata.snapshot()))
        cluster.finish(replace(contents, deleted=kept), end, removed)
        restored = RestoredNode(
            cluster.node_id,
            cluster.cluster_id,
            len(topics),
            sum(len(topic.partitions) for topic in topics),
            missing,
            is_consistent=repair.is_consistent,
            notes=tuple(sorted(repair.notes)),
        )
        self._faults = repair.faults
        return restored, repair.went_back

    def _check_accepted(self, restored: RestoredNode, *, keep_all: bool) -> None:
        """Raise UnusableDirectory if the result has faults that the operator has not accepted."""
        if self._allow_missing:
            return
        if self._notes or self._left_out:
            lost = [*self._notes, *map(str, self._left_out)]
            raise incomplete(lost, "If another backup has these logs, restore without this one")
        if not restored.is_consistent and not keep_all:
            gap = f" ({self._backups.gap})" if self._backups.gap else ""
            raise incomplete(self._faults, f"Restore backups that were taken at the same time{gap}")

    def _copy_settings(self, data_dir: str) -> None:
        """The settings of an encrypted copy name its key file, which ``file:`` needs."""
        source = f"{self._backups.paths[0]}/{SETTINGS_NAME}"
        if self._disk.exists(source):
            replace_file(self._disk, f"{data_dir}/{SETTINGS_NAME}", read_file(self._disk, source))

    def _find_expiries(self, metadata: MetadataState) -> list[Expiry]:
        expiries = []
        for topic in metadata.topics():
            groups = [each.group for each in topic.partitions if each.group in self._newest]
            dated = groups if topic.config.retention_ms != UNSET else []
            times_ms = [oldest_in_files(self._disk, self._newest[it], self._keys) for it in dated]
            oldest_ms = min(times_ms, default=NO_RECORDS)
            backup_ms = self._backups.created_ms(groups)
            expiries.append(expiry_of(topic, oldest_ms, backup_ms, self._clock.wall_ms()))
        return [each for each in expiries if each is not None]

    def _find_missing(self, topics: Sequence[Topic]) -> tuple[str, ...]:
        """Name the partitions that had a replica and have no copy. Raises UnusableDirectory."""
        missing = tuple(
            f"{topic.name}/{partition.partition}"
            for topic in topics
            for partition in topic.partitions
            if partition.group not in self._newest and not self._backups.is_new(partition)
        )
        if missing and not self._allow_missing:
            raise UnusableDirectory(
                "no backup contains partitions "
                f"{', '.join(missing[:10])}{' and others' if len(missing) > 10 else ''}: "
                "add the backups of more nodes, or create these partitions as empty ones "
                "with --allow-missing"
            )
        return missing

    def _continued(self, metadata: metadata_snapshot.Contents) -> metadata_snapshot.Contents:
        """Return ``metadata`` with counters above those that the old cluster may have reached after
        the backup. Otherwise a new producer could get the id of an old one, and a new table could
        repeat the fencing tokens of a lost one.
        """
        # The programs know the original, and not its copy.
        origin = self._origin or RestoreInfo(self._backups.cluster_id, *self._lost)
        return replace(
            metadata,
            next_group=max(metadata.next_group, max(self._newest) + 1) + SKIPPED_GROUPS,
            next_producer_id=self._lost.number_after(metadata.next_producer_id),
            restored=replace(origin, restore_ms=self._lost.restore_ms),
        )

    def _copy_partition(self, group: RaftGroupId, cluster: NewCluster) -> None:
        disk, source, directory = self._disk, self._newest[group], cluster.path_of(group)
        disk.make_directory(directory)
        copy_states(disk, source, directory)
        copied = LogCopy(disk, source, directory, source if self._links else "").run()
        if not (self._links or self._allow_missing):
            check_is_whole(source, copied, self._backups.newest[group].last_index)
        self._left_out += self._backups.newest[group].lost_in(source, copied)
        # A replica that was catching up has a state of its leader, whose batches never arrive.
        remove_states_after(disk, directory, copied.last_index)
        if self._keys is not None:
            self._keys.adopt(disk, directory)

    def _open(self, cluster: NewCluster, group: RaftGroupId) -> Log:
        directory = cluster.path_of(group)
        return Log.open(self._disk, directory, self._config, self._clock, is_complete=True)

    def _take_over(
        self, group: RaftGroupId, topic: Topic, cluster: NewCluster, repair: Repair
    ) -> None:
        """Make the new nodes the only members of a Raft group, and append the repairs.

        A table without a copy gets a log too, so that its revisions do not go back.

        If several nodes restore the backup of a cluster, each does so on its own. The id of the new
        cluster depends on the appended batches, so that nodes with different results refuse each
        other. A node that gets no replica therefore also does all this, and then removes the log.
        """
        replicas = cluster.replicas_of(topic, group)
        self._disk.make_directory(cluster.path_of(group))
        with closing(self._open(cluster, group)) as log:
            term = Term(log.last_term + 1)
            first_index = log.next_index
            now_ms = max(self._clock.wall_ms(), log.last_timestamp_ms)
            members = Draft.of(Members(replicas).encode(), kind=Kind.CONFIG)
            for draft in chain([members], repair.drafts(group, log)):
                log.append([draft.stamp(log.next_index, term, log.end_offset, now_ms)])
            if topic.config.table:
                skip_lost_revisions(log, term, self._lost)
            log.advance_commit_floor(log.last_index)
            for header in log.headers(first_index):
                cluster.agree_on(header.encode())
        if cluster.node_id in replicas:
            cluster.save_term(group, term)
        else:
            self._disk.remove_directory(cluster.path_of(group))
