"""Compares the directories of nodes and of backups with what they should contain, for ``quorumlog
log verify``. Changes nothing.

``log/inspection`` checks each log that exists. This module adds the findings that no single log
shows: a replica or a worker that is gone, and the files that tie the replicas to their node.

A running node creates, replaces and deletes directories at any time. So a finding counts only if a
second look, a moment later, has it too.
"""

import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.quoting import command_line, shell_word
from quorumlog.backups.manifest import KIND, NodeManifest
from quorumlog.backups.node_files import NodeFiles, name_of
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.log.backup.destination import LOCK_NAME
from quorumlog.log.backup.manifest import CopyEntry, read_manifest
from quorumlog.log.backup.replacing import unused_path
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.examined import Progress
from quorumlog.log.inspection.find_logs import MAX_DEPTH
from quorumlog.log.inspection.inventory import is_log
from quorumlog.log.inspection.log_report import LogReport
from quorumlog.log.inspection.verify import verify
from quorumlog.log.journal.beside_node import is_running
from quorumlog.log.ownership import HARD_STATE_NAME, ReplicaOwner, node_through_links
from quorumlog.log.repair_command import repair_command
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.log.replica.stored import StoredEnd, stored_end
from quorumlog.log.segments.paths import MANIFEST_NAME, first_indexes_of, parent_of
from quorumlog.log.state_snapshot import load_newest
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME
from quorumlog.protocol.workers import number_of
from quorumlog.replication.catch_up.resync import is_recovering, read_marker
from quorumlog.replication.group_list import groups_in, list_path_of
from quorumlog.replication.journal.files import LOSS_ACCEPTED
from quorumlog.server.node.identity import Identity
from quorumlog.server.node.workers.directories import directory_of
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_SECOND_LOOK_S: Final = 1.0
_ANY_INDEX: Final = 1 << 64

_RESTART: Final = (
    "Start the node, or restart it: it copies the replica from the other nodes. If that is not "
    "possible, `quorumlog cluster status` then says what to do"
)
_REPLACE: Final = (
    "Put it back, or check that the right disk is mounted. Otherwise replace the node with a new "
    "one, or restore a backup if it has no peers"
)

_Found = tuple[str, Finding]
"""A finding, after the directory in whose report it belongs."""


def verify_directory(
    disk: Disk,
    directory: str,
    clock: Clock,
    *,
    ring: "KeyRing | None" = None,
    with_records: bool = True,
    progress: Progress = lambda size_bytes: None,
    sleep: Callable[[float], None] = time.sleep,
) -> list[LogReport]:
    """As :func:`quorumlog.log.inspection.verify.verify`, with the findings about what is missing.
    A log that is gone gets a report too."""
    directory = directory.rstrip("/") or "/"
    no_logs: UnusableDirectory | None = None
    reports: dict[str, LogReport] = {}
    try:
        found = verify(disk, directory, ring=ring, with_records=with_records, progress=progress)
        reports = {report.directory: report for report in found}
    except UnusableDirectory as error:
        no_logs = error
    for owner in _owners_of(disk, directory):
        findings = _check_owner(disk, owner, clock, ring, sleep, reports)
        for path, finding in findings:
            if f"{path}/".startswith(f"{directory}/"):
                reports.setdefault(path, LogReport(path)).add([finding])
    if no_logs is not None and all(report.is_clean for report in reports.values()):
        raise no_logs
    return list(reports.values())


def _owners_of(disk: Disk, directory: str) -> list[str]:
    """The directories of nodes, workers and backups that are in ``directory``, or that have it as
    their groups or as one of these."""
    above = parent_of(directory)
    if os.path.basename(directory) == GROUPS_NAME and _is_owner(disk, above):
        return [above]
    if node_through_links(directory) is not None and _is_owner(disk, parent_of(above)):
        return [parent_of(above)]
    return list(_owners_below(disk, directory, MAX_DEPTH))


def _owners_below(disk: Disk, directory: str, depth: int) -> Iterator[str]:
    try:
        names = disk.list_directory(directory)
    except OSError:
        return
    if _is_owner(disk, directory):
        yield directory
    if depth and not is_log(names):
        for name in names:
            if not name.startswith(GROUPS_NAME):
                yield from _owners_below(disk, f"{directory}/{name}", depth - 1)


def _is_owner(disk: Disk, directory: str) -> bool:
    if directory.endswith((".partial", ".removed")):
        return False  # a backup that is being written, or a worker that is being deleted
    names = (IDENTITY_NAME, MANIFEST_NAME, LOCK_NAME, list_path_of(GROUPS_NAME), f"{GROUPS_NAME}/0")
    return any(disk.exists(f"{directory}/{name}") for name in names)


def _check_owner(
    disk: Disk,
    path: str,
    clock: Clock,
    ring: "KeyRing | None",
    sleep: Callable[[float], None],
    reports: dict[str, LogReport],
) -> list[_Found]:
    """The findings about a node or a backup. Drops the ``reports`` of half-deleted replicas."""
    is_backup = any(disk.exists(f"{path}/{name}") for name in (MANIFEST_NAME, LOCK_NAME))
    if is_backup and not disk.exists(f"{path}/{IDENTITY_NAME}"):
        return list(_check_backup(disk, path, reports))
    if ".partial/" in path:
        return []
    check = _NodeCheck(disk, path, clock, ring)
    findings = check.findings()
    if findings and is_running(disk, f"{path}/{GROUPS_NAME}"):
        sleep(_SECOND_LOOK_S)
        before = {(finding.file, finding.flaw) for _, finding in findings}
        check = _NodeCheck(disk, path, clock, ring)
        findings = [each for each in check.findings() if (each[1].file, each[1].flaw) in before]
    for directory, report in list(reports.items()):
        if not report.is_clean and check.is_deleted(directory):
            del reports[directory]
    return findings


class _NodeCheck:
    """One look at the directory of a node or of a further worker."""

    def __init__(self, disk: Disk, path: str, clock: Clock, ring: "KeyRing | None") -> None:
        self._disk = disk
        self._path = path
        self._clock = clock
        self._ring = ring
        self._files = NodeFiles(disk, path, clock, ring)
        self._present: list[RaftGroupId] = []
        """Listed first, because a node creates a directory after the metadata that names it."""
        with suppress(OSError):  # the check of the logs reports it
            self._present = groups_in(disk, self._files.groups)

    def findings(self) -> list[_Found]:
        identity, findings = self._check_identity()
        if identity is not None and not (identity.cluster_id or self._present):
            return findings  # a new node
        if identity is not None and identity.in_recovery:
            return findings
        findings += self._check_list(identity)
        findings += self._check_replicas_exist(identity)
        for group in self._present:
            with suppress(OSError):  # it is being deleted, or the check of its log reports it
                findings += self._check_replica(group, identity)
        findings += self._check_metadata()
        if identity is not None:
            findings += self._check_workers(identity.node_id)
        return findings

    def is_deleted(self, directory: str) -> bool:
        """Whether ``directory`` is a replica whose topic was deleted for good."""
        groups, _, name = directory.rpartition("/")
        if groups != self._files.groups or not name.isdecimal():
            return False
        group = RaftGroupId(int(name))
        if not self._disk.exists(directory) and group not in self._files.listed:
            return True
        return self._is_purged(group)

    def _is_purged(self, group: RaftGroupId) -> bool:
        known = self._files.assignments
        return known is not None and known.is_purged(group)

    def _check_identity(self) -> tuple[Identity | None, list[_Found]]:
        path, advice = f"{self._path}/{IDENTITY_NAME}", _REPLACE
        identity = None
        try:
            identity = self._files.load_identity()
        except FileNotFoundError:
            found = "none"
        except Corrupt as error:
            found = f"damage ({error.got})"
        except (UnusableDirectory, OSError) as error:
            found = f"an error: {error}"
        else:
            if identity.in_recovery:
                found = "an interrupted recovery"
                command = f"quorumlog cluster recover --data-dir {shell_word(self._path)}"
                advice = f"Complete it with `{command}`"
            elif self._present and not identity.cluster_id:
                found = "an older copy, from before the node had a cluster"
            else:
                return identity, []
        finding = _damage(Flaw.IDENTITY, path, "the identity of the node", found, advice)
        return identity, [(self._path, finding)]

    def _check_list(self, identity: Identity | None) -> list[_Found]:
        files = self._files
        if identity is None or not identity.lists_groups:
            return []
        found = "none that can be read"
        if files.has_list:
            unlisted = [it for it in self._present if it not in files.listed and self._has_run(it)]
            if not unlisted:
                return []
            found = f"an older copy, without Raft group {unlisted[0]}"
        finding = Finding(
            Severity.REPAIRABLE,
            Flaw.GROUP_LIST,
            list_path_of(files.groups),
            0,
            "the list of the node's Raft groups",
            found,
            advice="Start the node, or restart it: it writes the list again",
        )
        return [(self._path, finding)]

    def _has_run(self, group: RaftGroupId) -> bool:
        """Whether the node has opened the replica, and has saved a term there."""
        directory = self._files.path_of(group)
        is_opened = self._disk.exists(f"{directory}/lock")
        return is_opened and ReplicaReader(self._disk, directory).saved_term() > 0

    def _check_replicas_exist(self, identity: Identity | None) -> Iterator[_Found]:
        files = self._files
        known = files.assignments
        expected = set(files.listed)
        if identity is not None and not self._disk.exists(files.groups):
            expected.add(METADATA_GROUP)
        if self._present and not files.would_be_listed(METADATA_GROUP):
            expected.add(METADATA_GROUP)
        if identity is not None and known is not None:
            assigned = known.groups_of(identity.node_id)
            expected |= {group for group in assigned if not files.would_be_listed(group)}
        for group in sorted(expected):
            with suppress(OSError):  # the check of its log reports it
                if not files.has_files(group) and not self._is_purged(group):
                    yield self._lost(group)

    def _lost(self, group: RaftGroupId) -> _Found:
        directory = self._files.path_of(group)
        found = "an empty directory" if self._disk.exists(directory) else "no directory"
        known = self._files.assignments
        partition = None if known is None else known.partition(group)
        advice = _RESTART
        if not self._disk.exists(self._files.groups) or not self._present:
            advice = _REPLACE
        elif known is not None and known.is_unknown(group):
            # No start brings it back, because the node looks only for the groups of its metadata.
            advice = f"The metadata is older than this group, and so may be all logs. {_REPLACE}"
        elif partition is not None and len(partition[1].holders) == 1:
            advice = (
                "It was the only copy. Stop the node, and put it back if you have it. Otherwise "
                "keep your backups, which `quorumlog restore` reads, and give its records up with "
                f"{repair_command(self._path, self._ring)}"
            )
        expected = f"the replica of {name_of(group, known)}"
        return directory, _damage(Flaw.MISSING_LOG, directory, expected, found, advice)

    def _check_replica(self, group: RaftGroupId, identity: Identity | None) -> list[_Found]:
        disk, files = self._disk, self._files
        directory = files.path_of(group)
        if self._is_purged(group):
            return []
        findings = []
        if (
            identity is not None
            and ReplicaOwner(disk, directory, group, identity.node_id).is_copy()
        ):
            expected = f"a replica of node {identity.node_id}"
            found = "a copy of another replica"
            findings.append(_damage(Flaw.IDENTITY, directory, expected, found, _RESTART))
        is_marked = is_recovering(disk, directory)
        if is_marked and not files.has_moved_away(group):
            marker = read_marker(disk, directory)
            if marker is None or marker.reason != LOSS_ACCEPTED:
                expected = f"all acknowledged records of {name_of(group, files.assignments)}"
                found = "a replica that is recovering" + (f": {marker.reason}" if marker else "")
                advice = (
                    "Let the node run until it has copied them from the other nodes. `quorumlog "
                    "cluster status` shows the progress, or says what to do"
                )
                findings.append(_damage(Flaw.RECOVERING, directory, expected, found, advice))
        # The end first: term and vote are saved before the first batch.
        end = _end_of(disk, directory)
        has_voted = is_marked or (end is not None and end.next_index > 1)
        path = f"{directory}/{HARD_STATE_NAME}"
        if has_voted and group in files.listed and not disk.exists(path):
            findings.append(_damage(Flaw.HARD_STATE, path, "term and vote", "no file", _RESTART))
        return [(directory, finding) for finding in findings]

    def _check_metadata(self) -> list[_Found]:
        directory = self._files.path_of(METADATA_GROUP)
        known = self._files.assignments
        if known is None:
            return _check_snapshot(self._disk, directory, _RESTART)
        unknown = [group for group in self._present if known.is_unknown(group)]
        if not unknown:
            return []
        expected = f"metadata that has created Raft group {unknown[-1]}"
        advice = (
            "Do not start the node before you have put the right directory back. Without it, "
            "replace the node with a new one. If it has no peers, restore a backup, or run "
            f"{repair_command(self._path, self._ring)}"
        )
        return [(directory, _damage(Flaw.METADATA, directory, expected, "an older copy", advice))]

    def _check_workers(self, node_id: NodeId) -> Iterator[_Found]:
        known = self._files.assignments
        if known is None or number_of(node_id):
            return
        for worker in known.further_workers_of(node_id):
            groups = sorted(known.groups_of(worker))
            directory = directory_of(self._path, number_of(worker))
            if not groups:
                continue
            if not _is_owner(self._disk, directory):
                yield self._lost_worker(worker, groups, "none")
            with suppress(Corrupt, UnusableDirectory, OSError):  # its own check reports these
                there = NodeFiles(self._disk, directory, self._clock, None).load_identity()
                if there.node_id != worker:
                    yield self._lost_worker(worker, groups, "the directory of another worker")

    def _lost_worker(self, worker: NodeId, groups: list[RaftGroupId], found: str) -> _Found:
        directory = directory_of(self._path, number_of(worker))
        names = ", ".join(name_of(group, self._files.assignments) for group in groups[:10])
        more = f" and {len(groups) - 10:,} more" if len(groups) > 10 else ""
        advice = (
            "Stop the node, and put the directory back if you have it. Otherwise start the node: "
            "`quorumlog cluster status` then says what to do"
        )
        expected = f"the directory of worker {worker}, with {names}{more}"
        return directory, _damage(Flaw.MISSING_LOG, directory, expected, found, advice)


def _check_backup(disk: Disk, path: str, reports: Mapping[str, LogReport]) -> Iterator[_Found]:
    """Compare a backup with its manifest."""
    try:
        manifest = read_manifest(disk, path)
        of_node = NodeManifest.decode(manifest, path) if manifest.get("kind") == KIND else None
    except UnusableDirectory as error:
        found = str(error.__cause__ or error)
        advice = "Use another backup, and make a new one in another directory"
        expected = "the manifest of the backup"
        yield path, _damage(Flaw.MANIFEST, f"{path}/{MANIFEST_NAME}", expected, found, advice)
        return
    advice = _new_backup_advice(disk, path, manifest)
    for directory, report in reports.items():
        is_own = directory == path or parent_of(directory) == f"{path}/{GROUPS_NAME}"
        flaws = {each.flaw for each in report.findings if each.severity is Severity.DAMAGE}
        if is_own and flaws - {Flaw.LOCKED}:
            found = "a damaged one, whose segments the next backup to it would keep"
            note = Finding(Severity.NOTE, Flaw.MANIFEST, path, 0, "a backup", found, advice=advice)
            yield directory, note
            break
    if of_node is not None:
        yield from _check_node_backup(disk, path, of_node, advice)
    elif "log" in manifest:
        yield from _check_copy(disk, path, "the log", CopyEntry.decode(manifest["log"]), advice)


def _check_node_backup(
    disk: Disk, path: str, manifest: NodeManifest, advice: str
) -> Iterator[_Found]:
    names = manifest.names()
    for group, described in manifest.logs.items():
        name = names.get(group) or name_of(group, None)
        yield from _check_copy(disk, f"{path}/{GROUPS_NAME}/{group}", name, described, advice)
    yield from _check_snapshot(disk, f"{path}/{GROUPS_NAME}/{METADATA_GROUP}", advice)
    for number in manifest.workers:
        worker = directory_of(path, number)
        if not _is_owner(disk, worker):
            expected = f"the backup of worker {number}"
            yield worker, _damage(Flaw.MISSING_LOG, worker, expected, "none", advice)
    for group in manifest.missing:
        directory = f"{path}/{GROUPS_NAME}/{group}"
        found = "none: the node had lost it, or was recovering it"
        advice = "Keep an earlier backup, or the backup of another node, that has it"
        expected = f"a copy of Raft group {group}"
        yield directory, _damage(Flaw.MISSING_LOG, directory, expected, found, advice)


def _new_backup_advice(disk: Disk, path: str, manifest: Mapping[str, Any]) -> str:
    source = str(manifest.get("source"))
    if number_of(manifest.get("node_id", "")):
        # A further worker is backed up with its node.
        source, path = parent_of(parent_of(source)), parent_of(parent_of(path))
    target = unused_path(disk, os.path.abspath(path))
    command = command_line("quorumlog backup {} {}", source, target)
    return f"Use another backup. If the source is intact, make a new one: `{command}`"


def _check_copy(
    disk: Disk, directory: str, name: str, described: CopyEntry, advice: str
) -> Iterator[_Found]:
    """Compare the copy of one log with its entry in the manifest."""
    try:
        end = stored_end(disk, directory)
    except (FileNotFoundError, NotADirectoryError):
        end = None
    except (Corrupt, OSError):
        return  # the check of its log reports it
    if end is not None and end.next_index > described.last_index:
        return
    flaw, first_offset, found = Flaw.MISSING_LOG, described.start_offset, "no segment"
    if end is not None:
        flaw, first_offset = Flaw.MISSING_END, end.mark.next_offset
        found = f"a log that ends with batch {end.next_index - 1}"
    expected = f"{name} up to batch {described.last_index}, according to the manifest"
    offsets = Span(first_offset, described.end_offset)
    finding = Finding(
        Severity.DAMAGE, flaw, directory, 0, expected, found, None, offsets, advice=advice
    )
    yield directory, finding


def _check_snapshot(disk: Disk, directory: str, advice: str) -> list[_Found]:
    """The log of Raft group 0 is of no use without the state of the batches before its start."""
    try:
        firsts = first_indexes_of(disk.list_directory(directory))
    except OSError:
        return []
    if not firsts or firsts[0] == 1 or ReplicaReader(disk, directory).is_being_replaced():
        return []
    state = load_newest(disk, directory, _ANY_INDEX).snapshot
    if state is not None and state.index >= firsts[0] - 1:
        return []
    expected = f"a state snapshot with the batches before {firsts[0]}"
    return [(directory, _damage(Flaw.STATE_SNAPSHOT, directory, expected, "none", advice))]


def _end_of(disk: Disk, directory: str) -> StoredEnd | None:
    with suppress(Corrupt):
        return stored_end(disk, directory)
    return None


def _damage(flaw: Flaw, path: str, expected: str, found: str, advice: str) -> Finding:
    return Finding(Severity.DAMAGE, flaw, path, 0, expected, found, advice=advice)
