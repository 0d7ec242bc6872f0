"""Backs up the data directory of a node, which may be running (``quorumlog backup``).

It reads the node's files, and makes no request to the node. Each Raft group has a log of its own:
one for each partition, and one for the cluster's metadata.

Logs are copied one after the other, which can take hours. So further passes copy what was appended
meanwhile, until a pass is short. Every copy then has all batches from before the start of the last
pass, and a restore can go back to that moment (:mod:`.cut`).

A pass first reads the node's journal, because the segments may lack the last batches. The copies
get these batches too, so a backup has no journal.

Each pass copies the metadata after the partitions. So a partition that the metadata names and the
backup lacks was not deleted: it is new. A backup has no ``node.json``, so a node cannot start on
it. The backup of each worker but number 0 is in ``workers/<number>``, as its data is.

A backup is compared with what the node should have (:mod:`.node_files`), and names the partitions
that it is missing. It replaces an earlier backup only if no record is lost by that: each earlier
copy has to be contained in a new one, unless its partition was deleted or has left the node.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import quorumlog
from quorumlog._base.ports import Clock, Disk
from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog.backups.contents import SCRATCH, copy_states, names_in
from quorumlog.backups.manifest import KIND, NodeManifest
from quorumlog.backups.node_files import NodeFiles, is_state_machine, name_of
from quorumlog.backups.subject_key_files import omitted_key_files
from quorumlog.backups.uploads import find_uploads
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_ring
from quorumlog.errors import (
    Corrupt,
    KeyMissing,
    UnusableDirectory,
)
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.left_out import USE_CLUSTER_BACKUP, LeftOut, incomplete, warn_of
from quorumlog.log.backup.log_backup import copy_log, with_commit_floor
from quorumlog.log.backup.log_copy import CopiedLog, LogCopy
from quorumlog.log.backup.manifest import CopyEntry, write_manifest
from quorumlog.log.backup.replacing import check_unchanged, find_loss, refusal, repairs_in
from quorumlog.log.config import LogConfig
from quorumlog.log.replica.journal_reading import JournalReading
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.log.segments.paths import MANIFEST_NAME
from quorumlog.log.state_snapshot import (
    load_newest,
)
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME
from quorumlog.replication.catch_up.resync import is_recovering
from quorumlog.replication.group_list import groups_in
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.server.node.storage import has_used_bucket
from quorumlog.server.node.workers.directories import WORKERS, directory_of, further_workers_in
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_MAX_NAMED: Final = 10
_MAX_ATTEMPTS: Final = 20
"""How often the log of the metadata is copied again, because no snapshot matches it."""

MAX_PASSES: Final = 5
SHORT_PASS_S: Final = 5.0
"""A pass that takes less than this is the last one. It is well below the age at which compaction
begins to remove records, by default."""

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class NodeBackup:
    """The result of ``back_up_node``. With ``allow_missing``, it may lack records.

    Attributes:
        partitions: the number of partitions in the backup.
        skipped: the Raft groups of the partitions that are missing, because this node is
            recovering them or has lost them.
        copied_bytes: size of the data that was copied.
        reused_bytes: size of the data that was taken from the previous backup.
        left_out: the records in object storage, which the backup does not have.
        missing: the names of the ``skipped`` partitions, as far as the metadata can be read.
    """

    node_id: NodeId
    cluster_id: str
    partitions: int
    skipped: tuple[RaftGroupId, ...]
    copied_bytes: int
    reused_bytes: int
    left_out: tuple[LeftOut, ...] = ()
    missing: tuple[str, ...] = ()


def is_node(disk: Disk, directory: str) -> bool:
    """Whether ``directory`` is the data directory of a node."""
    return disk.exists(f"{directory}/{IDENTITY_NAME}")


def back_up_node(
    data_dir: PathArgument,
    target: PathArgument,
    *,
    keys: "KeyRing | PathArgument | None" = None,
    allow_missing: bool = False,
) -> NodeBackup:
    """Copy the metadata and all partitions of the node in ``data_dir``. The node may be running.

    Choose it when you have only the files of a node. For a running cluster, prefer the command
    ``quorumlog cluster backup``, which copies everything from one machine.

    A node has only the partitions that it replicates, and followers may be slightly behind. So back
    up all nodes of a cluster: :func:`restore_node` uses the newest copy of each partition.
    Otherwise this works like :func:`quorumlog.backup`.

    Args:
        keys: the keys of an encrypted node, or the path of their file. They serve to read its
            journal, and to tell records in object storage from deleted ones. Without them, the
            backup waits until the running node has written its journal to the segments.
        allow_missing: make the backup even though it lacks the records in object storage
            (``left_out``), or partitions that the node has lost or is recovering (``skipped``).

    Raises:
        KeyMissing: an encrypted node was killed with records in its journal, and there are no keys.
        UnusableDirectory: also if ``target`` is an earlier backup with records that the node has
            lost, or if the backup would be incomplete. An earlier backup is then unchanged.
    """
    source, path = real_path("data_dir", data_dir), real_path("target", target)
    for message in omitted_key_files(source):
        _log.warning("subject_keys_omitted", remedy=message)
    with typed_errors(path):
        return copy_node(
            SystemDisk(), source, path, SystemClock(), key_ring(keys), allow_missing=allow_missing
        )


def copy_node(
    disk: Disk,
    source: str,
    target: str,
    clock: Clock,
    keys: "KeyRing | None" = None,
    sleep: Callable[[float], None] = time.sleep,
    *,
    allow_missing: bool = True,
) -> NodeBackup:
    """Implement :func:`back_up_node` with the given disk, clock and way to wait."""
    identity = identity_in(disk, source)
    with Destination(disk, target, [source]) as destination:
        if destination.manifest:
            _check_is_of(identity, target, destination.manifest)
        workers = {
            number: _Copies(
                disk,
                source=directory_of(source, number),
                target=directory_of(destination.path, number),
                previous=directory_of(target, number),
                clock=clock,
                keys=keys,
            )
            for number in joined_workers_in(disk, source)
        }
        first, *further = _copy_in_passes(workers, clock, sleep)
        missing = _find_missing(workers)
        if missing:
            # Without them in `skipped`, a restore would take the partitions for new and empty.
            skipped = sorted({*workers[0].skipped, *missing})
            first = replace(first, missing=missing, skipped=skipped)
        if destination.manifest:
            earlier = NodeManifest.decode(destination.manifest, target)
            _check_loses_nothing(disk, source, target, earlier, workers)
        if further:
            first = replace(first, workers=list(workers)[1:])
            for number, manifest in zip(first.workers, further, strict=True):
                write_manifest(disk, directory_of(destination.path, number), manifest.encode())
            disk.sync_directory(f"{destination.path}/{WORKERS}")
        uploaded = (each for copies in workers.values() for each in copies.left_out(clock))
        # Two workers have a partition while it moves between them, so a range may come twice.
        left_out = tuple(dict.fromkeys(uploaded))
        names = tuple(name_of(group, workers[0].copy.assignments) for group in missing)
        if (left_out or names) and not allow_missing:
            lost = (f"{name}: this node has lost it or is recovering it" for name in names)
            raise incomplete([*lost, *map(str, left_out)], USE_CLUSTER_BACKUP)
        warn_of(left_out)
        if names:
            _log.warning("partitions_left_out", partitions=", ".join(names))
        destination.finish(first.encode())
        logs = [each for copies in workers.values() for each in copies.logs.items()]
        copied_groups = {group for group, _ in logs}
        return NodeBackup(
            identity.node_id,
            identity.cluster_id,
            partitions=len(copied_groups - {METADATA_GROUP}),
            skipped=tuple(missing),
            copied_bytes=sum(copied.copied_bytes for _, copied in logs),
            reused_bytes=sum(copied.reused_bytes for _, copied in logs),
            left_out=left_out,
            missing=names,
        )


def _copy_in_passes(
    workers: Mapping[int, "_Copies"], clock: Clock, sleep: Callable[[float], None]
) -> list[NodeManifest]:
    """Copy all logs in at least two passes, and return the manifest for each worker."""
    started_ms = clock.wall_ms()
    for passes_made in range(MAX_PASSES):
        point_ms = clock.wall_ms()
        # This takes as long in each pass, so it does not count for the length of one.
        journals = _read_journals(workers, sleep)
        begin_s = clock.monotonic_s()
        before_pass = {number: dict(copies.logs) for number, copies in workers.items()}
        # Each pass covers all workers, because a transaction may span them.
        for number, copies in workers.items():
            copies.catch_up(journals.pop(number))
        if passes_made and clock.monotonic_s() - begin_s < SHORT_PASS_S:
            break
    for copies in workers.values():
        copies.finish()
    created_ms = clock.wall_ms()
    return [
        copies.manifest(
            before_pass[number], started_ms=started_ms, point_ms=point_ms, created_ms=created_ms
        )
        for number, copies in workers.items()
    ]


def _read_journals(
    workers: Mapping[int, "_Copies"], sleep: Callable[[float], None]
) -> dict[int, JournalReading]:
    """For each worker, the batches that its segments may lack. All journals are read before the
    first wait, so a backup without keys waits only as long as for one worker."""
    readings = {number: copies.read_journal() for number, copies in workers.items()}
    for reading in readings.values():
        reading.wait_for_unread(sleep)
    return readings


def _find_missing(workers: Mapping[int, "_Copies"]) -> list[RaftGroupId]:
    """The Raft groups that the node should have, and that a restore would not get."""
    missing = {group for copies in workers.values() for group in copies.uncopied()}
    known = workers[0].copy.assignments
    if known is not None:
        present = {copies.node_id for copies in workers.values()}
        for worker in set(known.further_workers_of(workers[0].node_id)) - present:
            missing |= known.groups_of(worker)
    missing -= {group for copies in workers.values() for group in copies.logs}
    return sorted(missing.union(*(copies.unknown() for copies in workers.values())))


def _check_loses_nothing(
    disk: Disk,
    source: str,
    target: str,
    manifest: NodeManifest,
    workers: Mapping[int, "_Copies"],
) -> None:
    """Raise UnusableDirectory if the earlier backup in ``target`` has records that the new copies
    lack, and that the node should still have."""
    losses: list[str] = []
    partition = ""
    for number in (0, *manifest.workers):
        earlier = directory_of(target, number)
        if not disk.exists(f"{earlier}/{MANIFEST_NAME}"):
            continue
        before = NodeManifest.read(disk, earlier)
        names = before.names()
        for group, loss in _losses_in(earlier, before, workers):
            name = names.get(group) or name_of(group, workers[0].copy.assignments)
            losses.append(f"{name} ({loss})")
            if group != METADATA_GROUP and not partition:
                partition = names.get(group, str(group))
    if losses:
        more = len(losses) - _MAX_NAMED
        text = ", ".join(losses[:_MAX_NAMED]) + (f" and {more:,} more" if more > 0 else "")
        raise UnusableDirectory(refusal(disk, source, target, text, partition))


def _losses_in(
    earlier: str, manifest: NodeManifest, workers: Mapping[int, "_Copies"]
) -> Iterator[tuple[RaftGroupId, str]]:
    """The logs in the earlier backup of one worker that no new copy contains, with the reasons."""
    node_id = NodeId(manifest.node_id)
    same = next((copies for copies in workers.values() if copies.node_id == node_id), None)
    for group, described in manifest.logs.items():
        if group == METADATA_GROUP:
            holders = [] if same is None else [same]
        else:
            holders = [copies for copies in workers.values() if group in copies.logs]
        path, time_ms = f"{earlier}/{GROUPS_NAME}/{group}", manifest.created_ms
        reasons = [it.find_loss(group, path, described, time_ms) for it in holders]
        if not all(reasons) or (group == METADATA_GROUP and same is None):
            continue
        known = (same or workers[0]).copy.assignments
        if known is not None and known.is_released(group, node_id):
            continue
        if reasons:
            yield group, reasons[0]
        elif same is None:
            needs_keys = "" if known is not None else ", or --keys would show that it was removed"
            yield group, f"its worker has lost its directory{needs_keys}"
        elif not same.has_given_up(group):
            is_marked = group in same.skipped
            yield group, "the node is recovering it" if is_marked else "its files are missing"


def joined_workers_in(disk: Disk, data_dir: str) -> list[int]:
    """Return the numbers of the workers that can have data, beginning with 0. A further worker
    without a log of the metadata has not joined the cluster yet."""
    further = [
        number
        for number in further_workers_in(disk, data_dir)
        if disk.exists(f"{directory_of(data_dir, number)}/{GROUPS_NAME}/{METADATA_GROUP}")
    ]
    return [0, *further]


def _names_in(
    disk: Disk, backup: str, clock: Clock, keys: "KeyRing | None" = None
) -> dict[str, int]:
    """Return the Raft group of each partition in the backup, by name. The result is empty if the
    metadata is encrypted, and ``keys`` lacks its key.
    """
    scratch = f"{backup}/{SCRATCH}"
    try:
        return names_in(disk, backup, scratch, LogConfig(keys=keys), clock)
    except KeyMissing:
        disk.remove_directory(scratch)
        return {}


def identity_in(disk: Disk, source: str) -> Identity:
    """Return the identity of a node that is in a cluster. Raises UnusableDirectory."""
    if not is_node(disk, source):
        raise UnusableDirectory(f"{source} is not the data directory of a node")
    identity = IdentityFile(disk, source).load_or_create()
    if is_state_machine(identity):
        command = command_line("quorumlog backup {} {}", f"{source}/{GROUPS_NAME}/1", "BACKUP")
        raise UnusableDirectory(
            f"{source} belongs to a node of a quorumlog.Replicated state machine, which cannot be "
            "restored from a backup: copy only its log, with "
            f"`{command}`"
        )
    if not identity.cluster_id:
        raise UnusableDirectory(f"the node of {source} is in no cluster yet: it has no data")
    return identity


def _check_is_of(identity: Identity, target: str, manifest: Mapping[str, Any]) -> None:
    if manifest.get("kind") != KIND or manifest.get("node_id") != identity.node_id:
        raise UnusableDirectory(f"{target} is not a backup of this node: name another directory")


class _Copies:
    """The copies of the replicas of one worker, while a backup is taken.

    Attributes:
        logs: what has been copied of each Raft group so far.
        skipped: the Raft groups without a copy, because the node is recovering them, or because
            they have moved away.
        node: the source, as it is after the last pass.
        copy: the backup. Its metadata is read after the last pass.
    """

    def __init__(
        self,
        disk: Disk,
        source: str,
        target: str,
        previous: str,
        clock: Clock,
        keys: "KeyRing | None",
    ) -> None:
        """Copy from the worker's directory ``source`` to ``target``. ``previous`` may have an
        earlier backup, whose unchanged segments are then used again.
        """
        self._identity = identity_in(disk, source)
        self.node_id = self._identity.node_id
        self.node = NodeFiles(disk, source, clock, keys)
        self.copy = NodeFiles(disk, target, clock, keys)
        self._listed_at_start = NodeFiles(disk, source, clock, keys).listed
        self._present_at_start = groups_in(disk, self.node.groups)
        self._clock = clock
        self._journal: JournalReading | None = None
        self._directories = source, target
        self._had_bucket = has_used_bucket(disk, source)
        self.logs: dict[RaftGroupId, CopiedLog] = {}
        self.skipped: set[RaftGroupId] = set()
        self._disk = disk
        self._source = f"{source}/{GROUPS_NAME}"
        self._target = f"{target}/{GROUPS_NAME}"
        self._previous = f"{previous}/{GROUPS_NAME}"
        self._previous_logs: Mapping[RaftGroupId, CopyEntry] = {}
        if disk.exists(f"{previous}/{MANIFEST_NAME}"):
            before = NodeManifest.read(disk, previous)
            # The number of a worker that was removed may be that of a new one.
            if before.node_id == self._identity.node_id:
                self._previous_logs = before.logs
        for group, described in self._previous_logs.items():
            check_unchanged(disk, f"{self._previous}/{group}", described)
        self._copies: dict[RaftGroupId, LogCopy] = {}
        self._keys = keys
        disk.make_directory(self._target)

    def read_journal(self) -> JournalReading:
        """The journal of this worker as it is now."""
        return JournalReading(self._disk, self._source, self._keys)

    def catch_up(self, journal: JournalReading) -> None:
        """Make one pass. A replica that is gone, or is being recovered, keeps its earlier copy."""
        self._journal = journal
        groups = groups_in(self._disk, self._source)
        # The metadata comes last.
        for group in sorted(groups, key=lambda each: each == METADATA_GROUP):
            self._update(group)
        # Partitions that were created during the pass may be in the copy of the metadata.
        for group in sorted({*groups_in(self._disk, self._source)} - {*groups}):
            self._update(group)
        self._journal = None  # it may be large

    def finish(self) -> None:
        """Record in each copy how far it is known to be committed. After the last pass."""
        for group, copied in self.logs.items():
            reader = ReplicaReader(self._disk, self.node.path_of(group))
            directory = self.copy.path_of(group)
            self.logs[group] = with_commit_floor(self._copies[group], copied, reader, directory)

    def uncopied(self) -> set[RaftGroupId]:
        """The Raft groups that this worker should have had during the whole backup, or is
        recovering, and that have no copy.

        Not those that have moved away, or are only moving back. They have the marker of a recovery
        too, but their partitions do not count on this worker.
        """
        node, known = self.node, self.copy.assignments
        expected = self.skipped | (self._listed_at_start & node.listed)
        if known is not None:
            assigned = known.groups_of(self.node_id)
            expected |= {group for group in assigned if not node.would_be_listed(group)}
            expected = {group for group in expected if not known.is_released(group, self.node_id)}
        return {group for group in expected - self.logs.keys() if not node.has_moved_away(group)}

    def unknown(self) -> list[RaftGroupId]:
        """The Raft groups that are newer than the metadata, which must be an older copy."""
        known = self.copy.assignments
        return [] if known is None else list(filter(known.is_unknown, self._present_at_start))

    def has_given_up(self, group: RaftGroupId) -> bool:
        """Whether the files show that the node has removed a replica on purpose."""
        node = self.node
        if node.has_moved_away(group):
            return True
        # The list has forgotten a deleted group, but an older list would not know it either.
        is_forgotten = node.would_be_listed(group) and group not in node.listed
        return is_forgotten and self.copy.assignments is None

    def find_loss(
        self, group: RaftGroupId, earlier: str, described: CopyEntry, time_ms: int
    ) -> str:
        """Say what the ``earlier`` copy of ``group`` has and this one lacks. Empty: nothing."""
        source, copy = self.node.path_of(group), self.copy.path_of(group)
        return find_loss(self._disk, earlier, described, source, copy, self.logs[group], time_ms)

    def left_out(self, clock: Clock) -> list[LeftOut]:
        """The records that the copies lack, because they are in object storage."""
        keys = self._keys
        by_group: dict[RaftGroupId, list[LeftOut]] = {}
        for group, copied in sorted(self.logs.items()):
            if group == METADATA_GROUP or not (copied.start_offset or self._had_bucket):
                continue
            uploads = find_uploads(self._disk, f"{self._target}/{group}", keys, copied.last_index)
            by_group[group] = uploads.left_out(
                f"Raft group {group}", copied.start_offset, had_bucket=self._had_bucket
            )
        if not any(by_group.values()):
            return []
        _, target = self._directories
        names = _names_in(self._disk, target, clock, keys)
        if not names:
            return [each for records in by_group.values() for each in records]
        # A Raft group without a name belongs to a deleted topic, which no restore brings back.
        return [
            replace(each, partition=name)
            for name, group in names.items()
            for each in by_group.get(RaftGroupId(group), ())
        ]

    def manifest(
        self,
        earlier: Mapping[RaftGroupId, CopiedLog],
        *,
        started_ms: int,
        point_ms: int,
        created_ms: int,
    ) -> NodeManifest:
        """Sync the copies, and describe them. ``earlier`` are those before the last pass."""
        source, target = self._directories
        if METADATA_GROUP not in self.logs:
            verify = command_line("quorumlog log verify {}", source)
            raise UnusableDirectory(
                f"{source} has no complete copy of the cluster's metadata, so nothing was backed "
                "up: wait until the node has joined its cluster and recovered, or see what "
                f"`{verify}` finds"
            )
        self._disk.sync_directory(self._target)
        logs = {}
        for group, copied in self.logs.items():
            repairs = repairs_in(self._disk, self.node.path_of(group))
            point_index = earlier[group].last_index if group in earlier else 0
            logs[group] = CopyEntry.of(copied, repairs, point_index)
        return NodeManifest(
            cluster_id=self._identity.cluster_id,
            node_id=self._identity.node_id,
            source=source,
            release=quorumlog.__version__,
            started_ms=started_ms,
            point_ms=point_ms,
            created_ms=created_ms,
            logs=logs,
            partitions=_names_in(self._disk, target, self._clock),
            skipped=sorted(self.skipped),
            had_bucket=self._had_bucket,
        )

    def _update(self, group: RaftGroupId) -> None:
        """Bring the copy of one replica up to date, or drop it if the replica has gone meanwhile.

        A replica that is being recovered may lack committed records. So the marker of a recovery is
        checked both before and after the copy.
        """
        disk = self._disk
        source = f"{self._source}/{group}"
        target = f"{self._target}/{group}"
        if not is_recovering(disk, source):
            try:
                self.logs[group] = self._copy(group, source, target)
            except (UnusableDirectory, FileNotFoundError):
                # The partition is being created or deleted, or `missing` will name it.
                if group == METADATA_GROUP and self.node.has_files(group):
                    raise
            except Corrupt:
                if not self._is_going(group):
                    raise
            else:
                if not is_recovering(disk, source):
                    self.skipped.discard(group)
                    return
            disk.remove_directory(target)
            self.logs.pop(group, None)
            del self._copies[group]
        if group not in self.logs and is_recovering(disk, source):
            self.skipped.add(group)

    def _is_going(self, group: RaftGroupId) -> bool:
        """Whether the node is deleting or replacing the files of a replica."""
        now = NodeFiles(self._disk, self.node.path, self._clock, self._keys)
        if not now.has_files(group) or is_recovering(self._disk, now.path_of(group)):
            return True
        return now.assignments is not None and now.assignments.is_purged(group)

    def _copy(self, group: RaftGroupId, source: str, target: str) -> CopiedLog:
        """Copy the log and the snapshots of one replica.

        The metadata can be read only with a snapshot for the beginning of its log. A running node
        changes both, so this is repeated until they match.
        """
        disk = self._disk
        reader = ReplicaReader(disk, source, self._journal)
        if group not in self._copies:
            previous = f"{self._previous}/{group}" if group in self._previous_logs else ""
            disk.make_directory(target)
            self._copies[group] = LogCopy(disk, source, target, previous)
            reader.check_segments(self._clock)
        for _ in range(_MAX_ATTEMPTS):
            copy_states(disk, source, target)
            copied = copy_log(self._copies[group], reader, self._keys)
            if group != METADATA_GROUP or copied.start_index == 1:
                return copied
            state = load_newest(disk, target, copied.last_index).snapshot
            if state is not None and state.index >= copied.start_index - 1:
                return copied
        raise UnusableDirectory(
            f"{source}: no snapshot matches the log, because the node is still catching up with "
            "the metadata, or replaces its snapshots faster than they can be copied: try again"
        )
