"""Takes one backup of a running cluster, for ``quorumlog cluster backup`` and ``client.backup``.

1. It finds its *base*: the previous backup, or an unfinished one that continues that. The intact
   parts of the base are used again.
2. It makes *passes* over all Raft groups. A pass copies the batches and objects that the backup
   lacks so far, and the metadata last. The first pass can take hours. Further ones follow until one
   is short, so that all copies end at nearly the same time. A restore can then make them agree and
   lose little (:mod:`quorumlog.backups.cut`).
3. It writes the manifest. This is the commit point: from now on the backup is listed.
4. It tells the cluster the time of the backup, and drops old backups. A failure here is only a
   note.

A partition whose leader cannot be read is *unavailable*, and fails the backup. With
``allow_missing``, its copy comes from the newest replica that responds, or stays as in the base.
The manifest marks that copy, and step 4 is skipped.

During step 2 it saves its progress regularly, so that the next backup can continue if this one
fails.

This code runs in the caller's process, and reads from the nodes over the network. A ``group`` in
the code is the number of a Raft group.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from random import Random
from typing import Final

import quorumlog
from quorumlog._base.runtime.tasks import for_each, start_task
from quorumlog.backups.cluster.calls import ClusterCalls, Read, is_transient, name_of
from quorumlog.backups.cluster.stored.archive import COMPLETE, UNFINISHED, Archive
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.cluster.stored.manifest import (
    Boundary,
    LogEntry,
    Manifest,
    Stored,
    lacking_text,
    new_id,
    object_name,
    pack_name,
    unavailable_text,
)
from quorumlog.backups.cluster.stored.objects import (
    can_decrypt,
    encode_object,
    key_of,
    new_key_check,
)
from quorumlog.backups.cluster.taking.log_copy import SMALL_BYTES, LogCopy
from quorumlog.backups.cluster.taking.object_copy import Copying, ObjectCopies, OpenBucket
from quorumlog.backups.cluster.taking.packs import Packer, repack
from quorumlog.backups.cluster.taking.pruning import find_limit
from quorumlog.backups.copying import MAX_PASSES, SHORT_PASS_S
from quorumlog.errors import (
    ConfigError,
    Corrupt,
    NotFound,
    QuorumlogError,
    Unavailable,
    WrongCluster,
)
from quorumlog.log.format.batch import Batch
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.replication.catch_up.generations import is_left_behind
from quorumlog.server.metadata.deleted import is_staged
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

PROGRESS_S: Final = 30.0
"""A backup that is killed loses the work of about this time."""

_LAST_PROGRESS_S: Final = 5.0
"""How long a backup that fails or is cancelled tries to save its progress."""
_DELETED_ATTEMPTS: Final = 4
_DELETED_PAUSE_S: Final = 0.25
"""How often, and at which interval, a pass asks the nodes of a deleted topic."""
_MAX_NAMED: Final = 20
"""The unavailable partitions that an error names."""


@dataclass(frozen=True, slots=True)
class Options:
    """The choices of the operator for one backup.

    Attributes:
        keys: encrypts with its active key.
        is_full: use nothing of earlier backups.
        keep_s: drop the backups that no restore to this long ago needs. None: drop none.
        max_age_s: the cluster reports a problem if no further backup follows in this time.
        open_bucket: lets the store copy objects from the nodes' bucket. None: nodes read them.
        allow_missing: an unavailable partition does not fail the backup. One that lacks only
            records in object storage counts for ``max_age_s`` and ``keep_s`` too.
    """

    keys: KeyRing | None = None
    is_full: bool = False
    keep_s: int | None = None
    max_age_s: int = 0
    open_bucket: OpenBucket | None = None
    allow_missing: bool = False


@dataclass(frozen=True, slots=True)
class Taken:
    """The result of a backup that is complete.

    Attributes:
        dropped: the ids of the old backups that were deleted.
        notes: what the backup may lack, and what has failed after it was complete.
        lacking: the records that it could not copy, and why.
    """

    manifest: Manifest
    dropped: Sequence[str]
    notes: Sequence[str]
    lacking: Sequence[str]


async def back_up_cluster(
    calls: ClusterCalls, archive: Archive, options: Options, rng: Random
) -> Taken:
    """Take a backup into ``archive``. It has everything that was committed before the call.

    Raises:
        WrongCluster: ``archive`` has backups of another cluster.
        ConfigError: the data are encrypted, and there is no active key.
        Unavailable: a partition or the bucket was away for too long. The next call continues.
        Conflict: another backup has ended meanwhile.
    """
    await calls.describe()
    known = await archive.ids()
    unfinished = await archive.ids(UNFINISHED)
    sizes = await archive.sizes()
    previous = known[-1] if known else ""
    complete = await _newest(archive, calls.cluster_id, known, COMPLETE)
    begun = await _newest(archive, calls.cluster_id, unfinished, UNFINISHED)
    # A lost manifest may be put back, and must not be taken for a later backup then.
    backup_id = new_id(calls.time_ms, max([previous, *await archive.lost(known)]), rng)
    backup = _Backup(calls, archive, options, backup_id, previous, complete)
    base = _base_of(previous, complete, begun)
    if base is not None and not options.is_full:
        await backup.continue_from(base, sizes)
    manifest = await backup.copy("To back up everything else, add --allow-missing")
    await archive.publish(manifest, known)

    # The backup is complete. Each further step may fail without ending the others.
    notes = [*backup.notes.values(), *backup.findings]
    dropped: list[str] = []
    lacking = backup.lacking(manifest)
    is_accepted = not lacking or (options.allow_missing and not manifest.unavailable)
    try:
        await archive.note_completed(manifest.id, backup.notes)
    except QuorumlogError as error:
        notes.append(f"a loss of this backup's manifest will not be noticed: {error}")
    try:
        if not is_accepted:
            notes.append("this backup does not count for the age that the cluster reports")
        else:
            note = pb.NoteBackupRequest(
                cluster_id=calls.cluster_id, time_ms=manifest.point_ms, max_age_s=options.max_age_s
            )
            await calls.call("NoteBackup", note, pb.Done)
    except QuorumlogError as error:
        notes.append(f"the cluster has not stored the time of this backup: {error}")
    try:
        await archive.forget_progress([*unfinished, *backup.saved])
    except QuorumlogError as error:
        notes.append(f"the progress of unfinished backups was not deleted: {error}")
    try:
        if options.keep_s is not None and not is_accepted:
            notes.append("no backup was dropped, because an earlier one may have those records")
        elif options.keep_s is not None:
            time_ms = manifest.started_ms - 1000 * options.keep_s
            limit = await find_limit(archive, known, manifest, backup.notes, time_ms, sizes)
            dropped = await archive.drop_before(limit.time_ms, [*known, manifest.id], sizes)
            notes += filter(None, [limit.note])
    except QuorumlogError as error:
        notes.append(f"old objects were not deleted: {error}")
    return Taken(manifest, dropped, notes, lacking)


async def copy_cluster(
    calls: ClusterCalls, archive: Archive, options: Options, rng: Random
) -> None:
    """Take a backup into an empty, temporary ``archive``, from which ``to_directory.py`` restores
    at once. So the cluster does not count it for the age of its backups. Call ``calls.describe``
    first. Raises as :func:`back_up_cluster`."""
    backup = _Backup(
        calls, archive, options, new_id(calls.time_ms, "", rng), previous="", last=None
    )
    advice = "To back up everything else, use `quorumlog cluster backup` with --allow-missing"
    await archive.publish(await backup.copy(advice), known=[])


async def _newest(
    archive: Archive, cluster_id: str, backups: Sequence[str], folder: str
) -> Manifest | None:
    """The last of ``backups`` whose manifest is intact. Raises WrongCluster."""
    for backup in reversed(backups):
        with suppress(Corrupt, NotFound):
            manifest = await archive.load(backup, folder)
            if manifest.cluster_id != cluster_id:
                raise WrongCluster(
                    f"{archive.location} has backups of cluster {manifest.cluster_id}, and this is "
                    f"cluster {cluster_id}: name another folder. A restored cluster has a new id"
                )
            return manifest
    return None


def _marking_failures(read: Read) -> Read:
    """Return a ``read`` that raises _Unreadable for transient errors, except for NotFound."""

    async def marked(index: int, wants_state: bool) -> pb.ReadLogResponse:
        try:
            return await read(index, wants_state)
        except QuorumlogError as error:
            if is_transient(error) and not isinstance(error, NotFound):
                raise _Unreadable(error) from error
            raise

    return marked


def _base_of(previous: str, complete: Manifest | None, begun: Manifest | None) -> Manifest | None:
    """The backup ``previous``, or an unfinished one that continues it. None: there is none, or it
    is damaged."""
    if begun is not None and begun.previous == previous:
        return begun
    return complete if complete is not None and complete.id == previous else None


class _Unreadable(Exception):
    """The nodes of a partition have failed to return its log. The errors of the archive and of the
    nodes' bucket have the same types, and must not count as that."""


class _Backup:
    """One backup while it is taken: the copies of all logs and objects so far.

    Attributes:
        notes: what the copies of deleted topics may lack.
        findings: the results of the search for damage in earlier backups.
        saved: has the id of this backup if it may have saved its progress.
    """

    def __init__(
        self,
        calls: ClusterCalls,
        archive: Archive,
        options: Options,
        backup_id: str,
        previous: str,
        last: Manifest | None,
    ) -> None:
        """Args:
        previous: the id of the newest complete backup, or empty.
        last: the newest complete backup whose manifest is intact. Even a full backup takes
            objects from it whose originals are lost.
        """
        self.notes: dict[RaftGroupId, str] = {}
        self.findings: list[str] = []
        self.saved: set[str] = set()
        self._calls = calls
        self._archive = archive
        self._keys = options.keys
        self._allow_missing = options.allow_missing
        self._key_name = "" if options.keys is None else options.keys.active
        self._previous = previous
        self._last_logs = {} if last is None else last.logs
        self._id = backup_id
        self._started_ms = self._point_ms = calls.time_ms
        self._copies: dict[RaftGroupId, LogCopy] = {}
        self._numbers = count()
        self._packer = Packer(archive, lambda: pack_name(self._id, next(self._numbers)))
        self._stored_bytes = 0
        self._copying = Copying(
            calls, archive, options.keys, self._new_name, self._store_part, options.open_bucket
        )
        self._objects: dict[RaftGroupId, ObjectCopies] = {}
        self._leaderless: set[RaftGroupId] | None = None
        """The partitions for whose leaders the backup has waited in vain. None: it has not waited
        for all of them yet."""
        self._surveying = asyncio.Lock()
        self._unavailable: set[RaftGroupId] = set()
        """The partitions whose last update was not from a leader."""
        self._check_encryption()

    @property
    def _copied_bytes(self) -> int:
        return self._stored_bytes + self._copying.copied_bytes

    def lacking(self, manifest: Manifest) -> list[str]:
        """Name the records that ``manifest``, the result, does not have."""
        lines = []
        for group, entry in manifest.logs.items():
            name = name_of(self._calls.metadata, group)
            if entry.was_unavailable:
                lines.append(unavailable_text(name, entry.end, manifest.id))
            if entry.uploaded is not None and entry.uploaded.lacking:
                failure = self._objects[group].failure or "the bucket has no object with them"
                lines.append(f"{lacking_text(name, entry.uploaded.lacking)}: {failure}")
        return lines

    async def continue_from(self, base: Manifest, sizes: dict[str, int]) -> None:
        """Use the copies in ``base`` as far as they are intact, unless the key has changed."""
        if key_of(base.key_check) and not self._key_name:
            raise ConfigError(
                f"the backups in {self._archive.location} are encrypted: add --keys FILE, or "
                "--full for a backup in clear text"
            )
        if key_of(base.key_check) != self._key_name or not can_decrypt(base.key_check, self._keys):
            return
        base = await self._archive.with_copies(base, skips_damage=True)
        search = await DamageSearch.begin(self._archive)
        try:
            await search.check_share(base, sizes, self._started_ms)
        except QuorumlogError as error:
            self.findings.append(f"the objects of earlier backups were not checked: {error}")
        damage = search.known_damage(base)
        if damage:
            self.findings.append(
                f"earlier backups have damaged parts, {len(damage)} of which this one does not "
                f"use any more: {next(iter(damage.values()))}"
            )
        logs = {group: entry.without(damage.__contains__) for group, entry in base.logs.items()}
        used = [each for entry in logs.values() for each in entry.parts]
        places = await repack(self._archive, self._packer, used, sizes, self._started_ms)
        self._stored_bytes += sum(each.size_bytes for each in places)
        for group, entry in logs.items():
            moved = entry.moved(places)
            if moved.uploaded is not None:
                self._objects_of(group).continue_from(moved.uploaded, damage.__contains__)
            # Release 0.3 did not copy objects, so its copy of a deleted topic may not be complete.
            if moved.start.next_offset and not base.knows_uploads:
                moved = replace(moved, kept_until_ms=0)
            self._copies[group] = LogCopy(moved, partial(self._store, group))

    async def copy(self, advice: str) -> Manifest:
        """Copy everything, and return the manifest without publishing it. If that fails, save the
        progress. ``advice`` ends the error for unavailable partitions.
        """
        saving = start_task(self._keep_saving())
        try:
            try:
                return await self._copy_in_passes()
            except _Unreadable as failure:
                raise self._refusal(str(failure), advice) from failure.__cause__
            finally:
                saving.cancel()
                await asyncio.wait([saving])
        except (QuorumlogError, asyncio.CancelledError):
            with suppress(TimeoutError):
                async with asyncio.timeout(_LAST_PROGRESS_S):
                    await self._save_progress()
            raise

    def _refusal(self, found: str, advice: str) -> Unavailable:
        """Return the error of a backup that may not omit a partition."""
        names = [name_of(self._calls.metadata, each) for each in sorted(self._leaderless or ())]
        if len(names) > 1:
            more = f" and {len(names) - _MAX_NAMED} more" if names[_MAX_NAMED:] else ""
            found += f". The unavailable partitions are {', '.join(names[:_MAX_NAMED])}{more}"
        return Unavailable(
            f"no backup was made, because {found}. `quorumlog cluster status` shows the way to "
            f"repair that. {advice}"
        )

    async def _copy_in_passes(self) -> Manifest:
        """Make at least two passes. The point of the backup is the start of the last one."""
        loop = asyncio.get_running_loop()
        await self._make_pass()
        if self._leaderless:  # the first pass may have taken hours
            self._leaderless = await self._calls.without_leader(self._leaderless, waits=False)
        for _ in range(MAX_PASSES - 1):
            begin_s = loop.time()
            before_pass = self._manifest().logs
            await self._calls.describe()
            self._point_ms = self._calls.time_ms
            await self._make_pass()
            if loop.time() - begin_s < SHORT_PASS_S:
                break
        await self._calls.describe()  # for the time of the end
        await self._save_lists()
        await self._packer.flush()
        manifest = self._manifest()
        # The batches that were copied before the last pass are from before the point, whatever
        # their timestamps say.
        reached = {group: entry.end.next_index - 1 for group, entry in before_pass.items()}
        logs = {
            group: replace(entry, point_index=reached.get(group, 0))
            for group, entry in manifest.logs.items()
        }
        return replace(manifest, logs=logs)

    async def _make_pass(self) -> None:
        metadata = self._calls.metadata
        kept = [each.topic for each in metadata.deleted_topics() if not is_staged(each.topic)]
        groups = [each.group for topic in (*kept, *metadata.topics()) for each in topic.partitions]
        # These topics were purged since the last pass, or since the base.
        for group in self._copies.keys() - {METADATA_GROUP, *groups}:
            del self._copies[group]
            self._objects.pop(group, None)
            self.notes.pop(group, None)
        await for_each(groups, self._update)
        await self._update(METADATA_GROUP)

    async def _update(self, group: RaftGroupId) -> None:
        """Bring the copy of one Raft group up to date.

        Its topic may be deleted, brought back or purged at any time. So each attempt looks at the
        metadata again.
        """
        calls = self._calls
        failures = 0
        self._copies.setdefault(group, LogCopy(None, partial(self._store, group)))
        while True:
            self.notes.pop(group, None)
            name = name_of(calls.metadata, group)
            if group == METADATA_GROUP or calls.metadata.group(group) is not None:
                try:
                    await self._update_open(group, name)
                except NotFound:
                    continue  # the topic has just been deleted
                return
            self._unavailable.discard(group)
            if not calls.metadata.is_kept(group):
                del self._copies[group]  # the topic was purged
                return
            if await self._update_deleted(group, self._copies[group], name):
                return
            failures += 1
            if failures == _DELETED_ATTEMPTS:
                # It must not prevent the backups of all other topics, possibly for a year.
                self.notes[group] = f"{name} may lack records: no majority of its nodes responds"
                return
            await asyncio.sleep(_DELETED_PAUSE_S)
            await calls.describe()

    async def _update_open(self, group: RaftGroupId, name: str) -> None:
        """Copy a log that is not deleted. Raises NotFound if it is, and _Unreadable."""
        read = partial(self._calls.read, group)
        if group == METADATA_GROUP:
            await self._update_with(read, group, name)
            return
        before = self._copies[group].entry
        if not self._allow_missing or group not in (self._leaderless or ()):
            try:
                await self._update_with(_marking_failures(read), group, name)
            except _Unreadable:
                await self._note_leaderless(group)
                if not self._allow_missing:
                    raise
            else:
                self._unavailable.discard(group)
                return
        elif group in self._unavailable:
            return  # without a leader, its replicas learn nothing new
        self._unavailable.add(group)
        if not await self._update_from_survivor(group, name, before):
            # An interrupted copy may lack the batches of its state.
            entry = before or LogEntry(Boundary())
            self._copies[group] = LogCopy(entry, partial(self._store, group))

    async def _note_leaderless(self, group: RaftGroupId) -> None:
        """Remember that ``group`` has no leader. The first time, find all such partitions, because
        waiting for each one in turn could take hours."""
        async with self._surveying:
            if self._leaderless is None:
                topics = self._calls.metadata.topics()
                others = {each.group for topic in topics for each in topic.partitions} - {group}
                self._leaderless = await self._calls.without_leader(others, waits=True)
            self._leaderless.add(group)

    async def _update_from_survivor(
        self, group: RaftGroupId, name: str, before: LogEntry | None
    ) -> bool:
        """Continue the copy ``before`` at the replica that has the most committed batches. Return
        False if none has more, or can be read."""
        partition = self._calls.metadata.group(group)
        ends = {} if partition is None else await self._ends_of(partition, is_deleted=False)
        # The term is that of the last batch, which may not be committed.
        indexes = {node: index for node, (_, index) in ends.items()}
        for node in sorted(indexes, key=indexes.__getitem__, reverse=True):
            if indexes[node] < (before.end.next_index if before else 1):
                break
            self._copies[group] = LogCopy(before, partial(self._store, group))
            read = partial(self._calls.read_replica, node, group, is_deleted=False)
            with suppress(_Unreadable, NotFound):
                await self._update_with(_marking_failures(read), group, name)
                return True
        return False

    async def _update_with(
        self, read: Read, group: RaftGroupId, name: str, *, is_deleted: bool = False
    ) -> None:
        """Copy the log, and then the objects before it. In the other order, records could move from
        the log to the bucket in between, and be in neither copy.
        """
        copy = self._copies[group]
        old = copy.entry and copy.entry.end
        try:
            await copy.update(read, name, is_deleted=is_deleted)
        finally:
            new = copy.entry and copy.entry.end
            if old and new and is_left_behind(old.term, old.next_index, new.next_index):
                # The partition was recovered, so the copied objects may have records that it lost.
                self._objects[group] = ObjectCopies(self._copying, group, None)
        if group != METADATA_GROUP and copy.entry is not None:
            await self._objects_of(group).update(read, copy.entry.start.next_offset)

    def _objects_of(self, group: RaftGroupId) -> ObjectCopies:
        if group not in self._objects:
            last = self._last_logs.get(group)
            uploaded = None if last is None else last.uploaded
            self._objects[group] = ObjectCopies(self._copying, group, uploaded)
        return self._objects[group]

    async def _update_deleted(self, group: RaftGroupId, copy: LogCopy, name: str) -> bool:
        """Copy a partition of a deleted topic, and return whether the copy has all committed
        batches.

        Its replicas are closed, so there is no leader. But as in an election, the newest replica of
        a majority has all committed batches.
        """
        until_ms, partition = next(
            (deleted.kept_until_ms, each)
            for deleted in self._calls.metadata.deleted_topics()
            for each in deleted.topic.partitions
            if each.group == group
        )
        before = copy.entry
        # A deleted topic does not change. The time differs if it was brought back and deleted
        # again.
        was_copied = before is not None and before.kept_until_ms == until_ms
        if before and was_copied and not self._objects_of(group).lacking(before.start.next_offset):
            return True
        ends = await self._ends_of(partition, is_deleted=True)
        # During a move, both the old and the new replicas need a majority.
        is_complete = all(
            2 * len(ends.keys() & voters) > len(voters)
            for voters in (partition.replicas, partition.target)
        )
        node = max(ends, key=ends.__getitem__, default=None)
        if node is None:
            return False
        if before and ends[node] < (before.end.term, before.end.next_index - 1):
            return False  # the existing copy is newer than all replicas that respond
        try:
            read = partial(self._calls.read_replica, node, group, is_deleted=True)
            await self._update_with(read, group, name, is_deleted=True)
        except QuorumlogError as error:
            if not is_transient(error):
                raise
            copy.entry = before  # the new one may lack the batches of its state
            return False
        if is_complete and copy.entry is not None:
            copy.entry = replace(copy.entry, kept_until_ms=until_ms)
        return is_complete

    async def _ends_of(
        self, partition: PartitionInfo, *, is_deleted: bool
    ) -> dict[NodeId, tuple[int, int]]:
        """The last term and index of the replicas that respond."""
        ends: dict[NodeId, tuple[int, int]] = {}
        for node in partition.holders:
            try:
                response = await self._calls.read_replica(
                    node, partition.group, 0, True, is_deleted=is_deleted
                )
            except QuorumlogError as error:
                if not is_transient(error):
                    raise
            else:
                ends[node] = response.last_term, response.last_index
        return ends

    async def _store(
        self, group: RaftGroupId, start: Boundary, batches: Sequence[Batch], end: Boundary
    ) -> Stored:
        self._check_encryption()
        return await self._store_part(group, encode_object(start, batches, self._keys), end)

    async def _store_part(self, group: RaftGroupId, data: bytes, end: Boundary) -> Stored:
        """Write a small part into a pack, and any other part as an object of its own."""
        if len(data) < SMALL_BYTES:
            stored = await self._packer.add(data, end)
        else:
            stored = await self._archive.put(self._new_name(group), data, end)
        self._stored_bytes += stored.size_bytes
        return stored

    def _new_name(self, group: RaftGroupId) -> str:
        self._check_encryption()
        return object_name(self._id, group, next(self._numbers))

    async def _save_lists(self) -> None:
        """Write the lists of the copied objects, which the manifest has to name."""
        for group, objects in list(self._objects.items()):
            copy = self._copies.get(group)
            if copy is not None and copy.entry is not None:
                await objects.save(copy.entry.start.next_offset)

    def _check_encryption(self) -> None:
        """Refuse to store encrypted data in clear text. This is checked before each write, because
        any response may be the first one from a node that encrypts.
        """
        if self._calls.is_encrypted and not self._key_name:
            raise ConfigError(
                "the nodes encrypt their data, so the backup must be encrypted too: add --keys "
                "FILE with an active key, which `quorumlog log new-key FILE` creates"
            )

    async def _keep_saving(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_S)
            await self._save_progress()

    async def _save_progress(self) -> None:
        if self._copied_bytes:
            self.saved.add(self._id)
            with suppress(Unavailable):
                await self._save_lists()
                manifest = self._manifest()
                await self._packer.flush()
                # Only after the flush: a manifest must not name a part that is not stored.
                await self._archive.save_progress(manifest)

    def _manifest(self) -> Manifest:
        """Describe what has been copied so far."""
        logs: dict[RaftGroupId, LogEntry] = {
            group: replace(
                copy.entry,
                uploaded=self._objects_of(group).saved,
                was_unavailable=group in self._unavailable,
            )
            for group, copy in sorted(self._copies.items())
            if copy.entry
        }
        return Manifest(
            id=self._id,
            previous=self._previous,
            cluster_id=self._calls.cluster_id,
            release=quorumlog.__version__,
            started_ms=self._started_ms,
            point_ms=self._point_ms,
            created_ms=max(self._calls.time_ms, self._point_ms),
            key_check=new_key_check(self._keys),
            topics=len(self._calls.metadata.topics()),
            copied_bytes=self._copied_bytes,
            logs=logs,
        )
