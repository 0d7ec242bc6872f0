"""``quorumlog cluster backup``, ``backups`` and ``restore``, and ``quorumlog topic restore``.

``quorumlog.backups.cluster`` does the work. This module opens the places, prints the results, and
chooses the exit codes. There are two places, and each can be a folder or a cloud store:

- The archive at LOCATION has the backups, each with a manifest that lists its parts.
- The *bucket* of ``--object-storage`` is where nodes keep their old records.

A restore first finds a point: the backups that have the state of the wanted time. To restore onto
several nodes, the first command prints a plan for each of the others. That is a short text with
which they restore the same point, as nodes of the same new cluster.
"""

import asyncio
import os
import random
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from datetime import datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NoReturn

import click

from quorumlog._base.ports import BucketRefused
from quorumlog._base.quoting import command_line
from quorumlog.cli.backups.backup import (
    INCOMPLETE,
    has_everything,
    how_to_start,
    keep_expired_option,
    print_bucket_findings,
    print_expired,
    print_findings,
    print_warnings,
    source_flags,
)
from quorumlog.cli.connect import (
    CliContext,
    chosen_directories,
    json_option,
    new_client,
    pass_context,
    record_options,
    run_async,
)
from quorumlog.cli.output import (
    byte_size,
    local_time,
    plural,
    print_error,
    print_json,
    print_note,
    print_table,
)
from quorumlog.cli.positions import parse_event_time
from quorumlog.errors import (
    ConfigError,
    Corrupt,
    InvariantViolation,
    NotFound,
    PermissionDenied,
    QuorumlogError,
    StorageError,
    WrongCluster,
)

if TYPE_CHECKING:
    from quorumlog._base.ports import Bucket
    from quorumlog.backups.cluster.restoring.plan import Plan
    from quorumlog.backups.cluster.restoring.point import Point
    from quorumlog.backups.cluster.stored.archive import Archive
    from quorumlog.backups.cluster.stored.manifest import Manifest
    from quorumlog.backups.cluster.taking.backup import Options
    from quorumlog.backups.restore import RestoredNode
    from quorumlog.log.segments.key_ring import KeyRing

_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_MAX_DURATION_S: Final = 3650 * 86_400
_DEFAULT_MAX_AGE_S: Final = 26 * 3600
"""For a daily backup that another program starts."""
_RETRY_S: Final = 60.0
"""With ``--every``, a failed backup is repeated after at most this time."""
_THREADS: Final = 4

_Repeat = Callable[[list[str]], str]
"""Returns the command that is running, with further options."""


def _duration(context: click.Context, parameter: click.Parameter, value: str | None) -> int | None:
    """Convert an option such as ``15m`` into seconds. ``--max-age off`` is 0."""
    if value is None:
        return None
    if value == "off" and parameter.name == "max_age_s":
        return 0
    parts = re.fullmatch(r"(?P<count>\d{1,9})(?P<unit>[smhd])", value, re.ASCII)
    duration_s = int(parts["count"]) * _UNITS_S[parts["unit"]] if parts else 0
    if not 0 < duration_s <= _MAX_DURATION_S:
        raise click.BadParameter(f"{value!r} is not a duration of 1s to 3650d, such as 15m or 12h")
    return duration_s


def _time_ms(context: click.Context, parameter: click.Parameter, value: str | None) -> int | None:
    time: datetime | None = parse_event_time(context, parameter, value)
    if time is not None and time.timestamp() < 1:
        raise click.BadParameter(f"{value} is before 1970")
    return None if time is None else round(time.timestamp() * 1000)


_at_option = click.option(
    "--at",
    "time_ms",
    metavar="TIME",
    callback=_time_ms,
    help="Restore the state at this time, such as 2026-01-31T12:00Z or -2h. [default: the newest]",
)
_backup_option = click.option(
    "--backup", "backup_id", metavar="ID", default="", help="Use this backup, and no newer one."
)
_keys_option = click.option(
    "--keys",
    metavar="FILE",
    multiple=True,
    help="Read encrypted backups with this key file (repeatable).",
)
_allow_missing_option = click.option(
    "--allow-missing",
    is_flag=True,
    help="Restore even if records are missing from both the backup and the bucket.",
)


def _object_storage_option(text: str) -> "Callable[[Callable[..., Any]], Callable[..., Any]]":
    return click.option(
        "--object-storage",
        metavar="BUCKET",
        envvar="QUORUMLOG_OBJECT_STORAGE",
        help=f"{text} [default: $QUORUMLOG_OBJECT_STORAGE]",
    )


@contextmanager
def _buckets() -> "Iterator[Callable[[str], Bucket]]":
    """Yield a function that opens the bucket of nodes at a location. It opens each location only
    once."""
    from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor
    from quorumlog._shared.net.buckets.locations import open_bucket

    with closing(ThreadExecutor(_THREADS)) as executor:
        yield cache(
            lambda location: open_bucket("--object-storage", location, SystemDisk(), executor)
        )


@contextmanager
def _given_bucket(location: str | None, timeout_s: float) -> "Iterator[Bucket | None]":
    """Yield the bucket of ``--object-storage``, which repeats failed calls, or None without that
    option."""
    from quorumlog.backups.cluster.stored.repeating import RepeatingBucket

    with _buckets() as open_bucket:
        yield RepeatingBucket(open_bucket(location), timeout_s) if location else None


def _resolved_bucket(location: str | None) -> str | None:
    """Return the location of a bucket as the nodes need it, whatever their working directory is."""
    from quorumlog._shared.net.buckets.locations import is_cloud, resolved_location

    if not location:
        return None
    location = resolved_location("--object-storage", location)
    if not is_cloud(location) and not os.path.isdir(location):
        raise ConfigError(f"{location} is not a folder: check the path, or create or mount it")
    return location


def _as_folders(location: str) -> list[str]:
    """Return the path of ``location``, or an empty list if it is in a bucket."""
    from quorumlog._shared.net.buckets.locations import is_cloud, resolved_location

    return [] if is_cloud(location) else [resolved_location("LOCATION", location)]


def _prepare_folder(location: str, sources: Sequence[str]) -> None:
    """Create a missing folder for backups, and keep them as private as the directories in
    ``sources``. Without any, a new folder is only for its owner."""
    from quorumlog._base.runtime.system import SystemDisk
    from quorumlog._shared.net.buckets.locations import is_cloud, resolved_location
    from quorumlog.backups.cluster.stored.archive import PARTS
    from quorumlog.embedded.directory import typed_errors
    from quorumlog.log.backup.privacy import keep_private

    location, disk = resolved_location("LOCATION", location), SystemDisk()
    if is_cloud(location):
        return
    # Not its parents, because they may be a mount that is missing.
    if not os.path.exists(location) and os.path.isdir(os.path.dirname(location)):
        folder = location
    elif sources and os.path.isdir(location):
        folder = f"{location}/{PARTS}"  # the location itself may have other uses
    else:
        return
    with typed_errors(location):
        disk.make_directory(folder)
        keep_private(disk, folder, sources)


@contextmanager
def _opened(location: str, timeout_s: float) -> "Iterator[Archive]":
    """Open the archive at ``location``."""
    from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor
    from quorumlog._shared.net.buckets.locations import is_cloud, open_bucket, resolved_location
    from quorumlog.backups.cluster.stored.archive import Archive

    location, disk = resolved_location("LOCATION", location), SystemDisk()
    if not is_cloud(location) and not os.path.isdir(location):
        raise ConfigError(f"{location} is not a folder: check the path, or create or mount it")
    with closing(ThreadExecutor(_THREADS)) as executor:
        yield Archive(open_bucket("LOCATION", location, disk, executor), location, timeout_s)


def _document(manifest: "Manifest") -> dict[str, Any]:
    """Return what ``--json`` says about one backup."""
    from quorumlog.backups.cluster.stored.objects import key_of

    return {
        "backup": manifest.id,
        "cluster_id": manifest.cluster_id,
        "time_ms": manifest.point_ms,
        "topics": manifest.topics,
        "size_bytes": manifest.size_bytes,
        "copied_bytes": manifest.copied_bytes,
        "key": key_of(manifest.key_check) or None,
    }


@click.command("backup")
@click.argument("location")
@click.option(
    "--every",
    "every_s",
    metavar="DURATION",
    callback=_duration,
    help="Keep running, and start a backup at this interval, such as 15m.",
)
@click.option(
    "--keep",
    "keep_s",
    metavar="DURATION",
    callback=_duration,
    help="Drop the backups that no restore to a time within this duration needs, such as 30d. "
    "[default: keep all]",
)
@click.option(
    "--max-age",
    "max_age_s",
    metavar="DURATION",
    callback=_duration,
    help="Report a cluster problem when the newest backup is older than this. `off`: never. "
    "[default: three times --every, or 26h]",
)
@click.option(
    "--keys",
    metavar="FILE",
    help="Encrypt the backup with the active key of this file. Required if the nodes encrypt.",
)
@click.option("--full", is_flag=True, help="Copy everything again, once.")
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Succeed even if a partition is unavailable, or if no node can read some records in "
    "object storage. The backup records what is missing.",
)
@record_options
@pass_context
def cluster_backup(
    context: CliContext,
    location: str,
    every_s: int | None,
    keep_s: int | None,
    max_age_s: int | None,
    keys: str | None,
    full: bool,
    allow_missing: bool,
) -> int:
    """Back up the whole cluster while it is running.

    LOCATION is a directory, s3://BUCKET/FOLDER, gs://… or az://…. The backup is incremental, has
    everything that was acknowledged before it started, and appears once it is complete. --timeout
    applies to each wait for a partition or for LOCATION, not to the whole backup. If no node can
    read some records in object storage, they are skipped and the command exits with 1. A partition
    without a leader fails the backup.
    """
    from quorumlog.backups.cluster.taking.backup import Options
    from quorumlog.backups.subject_key_files import omitted_key_files

    if max_age_s is None:
        max_age_s = 3 * every_s if every_s else _DEFAULT_MAX_AGE_S
    ring = _active_keys(keys)
    directories = chosen_directories(context)
    _prepare_folder(location, directories)
    for message in omitted_key_files(*directories):
        print_note(message, context.json)

    async def main() -> bool:
        with _opened(location, context.timeout_s) as archive, _buckets() as buckets:
            options = Options(ring, full, keep_s, max_age_s, buckets, allow_missing)
            if every_s is not None:
                await _back_up_every(every_s, context, archive, options)
            return await _back_up(context, archive, options)

    return 0 if run_async(main()) else INCOMPLETE


def _active_keys(path: str | None) -> "KeyRing | None":
    if path is None:
        return None
    from quorumlog.log.segments.key_ring import KeyRing

    keys = KeyRing.load(path)
    if not keys.active:
        command = command_line("quorumlog log new-key {}", path)
        raise ConfigError(f"{path} has no active key: add one with `{command}`")
    return keys


async def _back_up_every(
    every_s: int, context: CliContext, archive: "Archive", options: "Options"
) -> NoReturn:
    """Take a backup at each interval. Only a bug, or an error that needs another command line,
    ends this. After other errors, it tries again soon."""
    loop = asyncio.get_running_loop()
    while True:
        next_s = loop.time() + every_s
        try:
            await _back_up(context, archive, options)
            options = replace(options, is_full=False)
        except (BucketRefused, ConfigError, InvariantViolation, PermissionDenied, WrongCluster):
            raise
        except QuorumlogError as error:
            print_error(f"the backup has failed: {error}", error.reason, {}, context.json)
            next_s = loop.time() + min(every_s, _RETRY_S)
        await asyncio.sleep(next_s - loop.time())


async def _back_up(context: CliContext, archive: "Archive", options: "Options") -> bool:
    """Take one backup and print it. Returns whether it counts as a success."""
    from quorumlog.backups.cluster.calls import ClusterCalls
    from quorumlog.backups.cluster.taking.backup import back_up_cluster

    # A new client each time reads the files of tokens and certificates again.
    async with new_client(context) as client:
        calls = ClusterCalls(client, context.timeout_s)
        taken = await back_up_cluster(calls, archive, options, random.Random())
    manifest = taken.manifest
    if context.json:
        more = {"dropped": taken.dropped, "notes": taken.notes, "lacking": taken.lacking}
        print_json(_document(manifest) | more)
    else:
        dropped = f", {plural(len(taken.dropped), 'old backup')} dropped" if taken.dropped else ""
        print(
            f"backed up {plural(manifest.topics, 'topic')} to {archive.location} as {manifest.id}: "
            f"{byte_size(manifest.copied_bytes)} of {byte_size(manifest.size_bytes)} "
            f"copied{dropped}"
        )
        for note in (*taken.lacking, *taken.notes):
            print_note(note, as_json=False)
    sys.stdout.flush()
    if not taken.lacking or options.allow_missing:
        return True
    message = (
        f"backup {manifest.id} is missing records of {plural(len(taken.lacking), 'partition')}. "
        "The next backup copies them if a node can read them by then. If they are lost, add "
        "--allow-missing, or delete all records up to them with `quorumlog topic trim`"
    )
    print_error(message, StorageError.reason, {}, context.json)
    return False


@click.command("backups")
@click.argument("location")
@click.option(
    "--verify", is_flag=True, help="Read all objects, and check their checksums. It needs no key."
)
@click.option(
    "--keys",
    metavar="FILE",
    multiple=True,
    help="Key file for checking that encrypted backups of release 0.3 are complete (repeatable).",
)
@json_option
@pass_context
def cluster_backups(context: CliContext, location: str, verify: bool, keys: tuple[str, ...]) -> int:
    """List and check the cluster backups in LOCATION.

    This needs no cluster. It exits with 1 if a backup is corrupt or incomplete. It finds objects
    that are missing or have the wrong size; --verify also finds changed content, which the next
    backup replaces. SIZE includes data shared with other backups.
    """
    from quorumlog._base.runtime.system import SystemDisk
    from quorumlog.embedded.options import key_files
    from quorumlog.log.backup.kinds import check_verifiable

    for folder in _as_folders(location):
        check_verifiable(SystemDisk(), folder, expects_cluster=True)
    ring = key_files(keys)

    async def main() -> list[dict[str, Any]]:
        with _opened(location, context.timeout_s) as archive:
            return await _examine(context, archive, ring, verify)

    backups = run_async(main())
    if context.json:
        print_json({"backups": backups})
    else:
        headers = ["BACKUP", "TIME", "TOPICS", "SIZE", "COPIED", "KEY", "STATE"]
        print_table(headers, [_row(backup, verify) for backup in backups])
        lines = (
            line
            for backup in backups
            for line in (*backup["damage"], *backup["lacking"], backup["unchecked"])
        )
        for line in filter(None, dict.fromkeys(lines)):
            print(line)
        if backups and backups[-1]["damage"]:
            command = command_line("quorumlog cluster backup {}", location)
            print(f"the newest backup is damaged: run `{command}` with its usual options")
    if not backups:
        print_note(
            f"{location} has no backup: check the path, and that it is mounted", context.json
        )
    has_flaws = any(backup["damage"] or backup["lacking"] for backup in backups)
    is_unverified = verify and (not backups or any(backup["unchecked"] for backup in backups))
    return 1 if has_flaws or is_unverified else 0


async def _examine(
    context: CliContext, archive: "Archive", keys: "KeyRing | None", verify: bool
) -> list[dict[str, Any]]:
    """Return a document for each backup, the oldest first.

    Its ``damage`` names the objects that are damaged, ``lacking`` the records that it does not
    have, and ``unchecked`` why that could not be found out.
    """
    from quorumlog.backups.cluster.restoring.lacking import LackingSearch
    from quorumlog.backups.cluster.stored.damage import DamageSearch

    documents: list[dict[str, Any]] = []
    damage_search = await DamageSearch.begin(archive)
    lacking_search = LackingSearch(archive, keys)
    manifest = None
    ids = await archive.ids()
    lost = await archive.lost(ids)
    # After the ids and before the manifests, so it has all objects of a backup that is not dropped.
    sizes = {} if verify else await archive.sizes()
    for backup in sorted({*ids, *lost}, reverse=True):
        document: dict[str, Any] = {
            "backup": backup,
            "damage": [],
            "lacking": [],
            "unchecked": None,
        }
        if backup in lost:
            documents.append(document | {"damage": [lost[backup]]})
            continue
        try:
            neighbour, manifest = manifest, await archive.load(backup)
            document |= _document(manifest)
            # `with_copies` reads the lists of the parts that came from object storage, except those
            # that the previous manifest has already.
            manifest = await archive.with_copies(manifest, neighbour, skips_damage=True)
            if verify:
                await damage_search.verify(manifest)
            else:
                damage_search.compare(manifest, sizes)
            document["damage"] = list(damage_search.known_damage(manifest).values())
            lacking = await lacking_search.of(manifest)
            document |= {"lacking": lacking.lines, "unchecked": lacking.unchecked or None}
        except NotFound:
            continue  # it has just been dropped
        except Corrupt as error:
            document["damage"] = document["damage"] or [error.damage]
        documents.append(document)
    # This is the reason why a mark could not be written or removed.
    if damage_search.unmarked:
        advice = "If the newest backup is damaged, take one with --full"
        print_note(f"the result was not stored: {damage_search.unmarked}. {advice}", context.json)
    if any(document["damage"] for document in documents):
        # A backup that was dropped while it was read has lost its objects, and is not damaged.
        left = {*await archive.ids(), *lost}
        documents = [document for document in documents if document["backup"] in left]
    return documents[::-1]


def _row(backup: dict[str, Any], is_verified: bool) -> list[object]:
    """Return the row of the table for one document of :func:`_examine`."""
    state = "verified" if is_verified else "complete"
    if backup["damage"]:
        state = "damaged"
    elif backup["lacking"]:
        state = "lacks records"
    elif backup["unchecked"]:
        state = "unchecked"
    # Its manifest could not be read.
    if "time_ms" not in backup:
        return [backup["backup"], *[None] * 5, state]
    sizes = byte_size(backup["size_bytes"]), byte_size(backup["copied_bytes"])
    time = local_time(backup["time_ms"])
    return [backup["backup"], time, backup["topics"], *sizes, backup["key"], state]


@click.command("restore")
@click.argument("location")
@click.argument("target", metavar="DIR")
@click.option(
    "--nodes",
    type=click.Choice(["1", "3", "5"]),
    help="Restore onto this number of nodes, and print the commands for the others. [default: 1]",
)
@click.option("--plan", "planned", metavar="PLAN", help="Restore the node that this plan names.")
@_at_option
@_backup_option
@_keys_option
@_object_storage_option(
    "Copy the records that were in object storage to this bucket, which the new nodes will use. "
    "Without it, they read these records in the bucket of the old cluster."
)
@_allow_missing_option
@keep_expired_option
@json_option
@pass_context
def cluster_restore(
    context: CliContext,
    location: str,
    target: str,
    nodes: str | None,
    planned: str | None,
    time_ms: int | None,
    backup_id: str,
    keys: tuple[str, ...],
    object_storage: str | None,
    allow_missing: bool,
    keep_expired: bool,
) -> int:
    """Create a new cluster from a cluster backup.

    DIR becomes a node's data directory, and LOCATION is not changed. Start the node with `quorumlog
    serve --data-dir DIR`, plus the last key file and the bucket, if any. Exits with 1 if the result
    is inconsistent or records may be missing.
    """
    from quorumlog._base.runtime.system import SystemDisk, real_path
    from quorumlog.backups.cluster.restoring.node import restore_cluster
    from quorumlog.backups.cluster.restoring.point import Point
    from quorumlog.embedded.directory import typed_errors
    from quorumlog.embedded.options import key_files
    from quorumlog.log.backup.destination import Destination
    from quorumlog.log.backup.kinds import BackupKind, check_restorable

    given_plan = _parse_plan(planned, has_other_options=bool(nodes or time_ms or backup_id))
    if given_plan is not None:
        backup_id = given_plan.backup
        time_ms = given_plan.time_ms or None
    disk = SystemDisk()
    path = real_path("DIR", target)
    ring = key_files(keys)
    object_storage = _resolved_bucket(object_storage)
    # The running command without its point in time, to which a plan can be added.
    options = source_flags(object_storage, keys, allow_missing) + ["--keep-expired"] * keep_expired

    def command(further: list[str]) -> str:
        template = "quorumlog cluster restore {} {}"
        return command_line(template, location, target, options=options + further)

    shortfalls = _Shortfalls(context, allow_missing)
    print_warnings()

    async def main(destination: Destination) -> bool:
        with (
            _opened(location, context.timeout_s) as archive,
            _given_bucket(object_storage, context.timeout_s) as bucket,
        ):
            point = await Point.find(
                archive, ring, backup_id, time_ms, bucket=bucket, allow_missing=allow_missing
            )
            plan = given_plan or _new_plan(point, time_ms, nodes)
            # Only the first command prints plans. A command with --plan is one of the others.
            others = [] if given_plan else plan.of_all_nodes[1:]

            def on_start(lines: Sequence[str], has_objects: bool) -> None:
                _print_start(context, command, plan, others, has_objects)
                shortfalls.announce(lines)

            restored = await restore_cluster(
                point,
                plan,
                disk,
                destination,
                ring,
                on_start,
                keep_expired=keep_expired,
                on_expiry=partial(print_expired, context),
            )
        if context.json:
            print_json(_restore_document(target, point, others, restored, shortfalls.lines))
        else:
            _print_restored(target, point, plan, restored)
            start = how_to_start(target, keys, object_storage, bool(restored.needed_folders))
            print(f"{start}, and the other nodes in `--join`" if plan.nodes > 1 else start)
        return restored.is_consistent

    sources = _as_folders(location)
    for source in sources:
        check_restorable(disk, source, target, BackupKind.CLUSTER)
    with typed_errors(path), Destination(disk, path, sources, replaces=False) as destination:
        is_consistent = run_async(main(destination))
    if not is_consistent and not allow_missing:
        return INCOMPLETE
    return shortfalls.exit_code()


def _parse_plan(text: str | None, *, has_other_options: bool) -> "Plan | None":
    """Return the plan of ``--plan``, or None without that option. ``has_other_options`` says
    whether the command also has an option whose value a plan contains."""
    from quorumlog.backups.cluster.restoring.plan import Plan

    if text is None:
        return None
    if has_other_options:
        raise click.UsageError("--plan excludes --nodes, --at and --backup, because it has them")
    return Plan.parse(text)


def _new_plan(point: "Point", time_ms: int | None, nodes: str | None) -> "Plan":
    """Return the plan for the first node of a new cluster, from ``--at`` and ``--nodes``."""
    from quorumlog._base.runtime.system import SystemClock
    from quorumlog.backups.cluster.restoring.plan import Plan

    now_ms = SystemClock().wall_ms()
    return Plan.new(point.last.id, time_ms or 0, now_ms, int(nodes or 1), random.SystemRandom())


def _restore_document(
    target: str,
    point: "Point",
    others: "list[Plan]",
    restored: "RestoredNode",
    shortfalls: Sequence[str],
) -> dict[str, Any]:
    """Return what ``--json`` says about a restored node. ``others`` are the plans of the other
    nodes."""
    return {
        "directory": target,
        **_point_document(point),
        "plans": [str(plan) for plan in others],
        **asdict(restored),
        "complete": has_everything(restored) and not shortfalls,
    }


def _print_restored(target: str, point: "Point", plan: "Plan", restored: "RestoredNode") -> None:
    print(
        f"restored {plural(restored.topics, 'topic')} as of {local_time(point.time_ms)} to "
        f"{target}, node {plan.number} of {plan.nodes} of the new cluster {restored.cluster_id}"
    )
    print_findings(restored)
    if restored.needed_folders:
        _print_dependence(point, restored)


def _print_dependence(point: "Point", restored: "RestoredNode") -> None:
    """Print what a restore without ``--object-storage`` needs of the old cluster's bucket."""
    print_bucket_findings(restored)
    source = "the backup" if point.last.knows_uploads else "the old bucket"
    print(
        "for a cluster that does not depend on it, restore with --object-storage, which copies "
        f"these records from {source}"
    )


class _Shortfalls:
    """The records that a restore leaves out, as lines for the user.

    The restore goes on without them, because its result is the best that there is. Its exit code
    then says so, unless the user has passed ``--allow-missing``.
    """

    def __init__(self, context: CliContext, allow_missing: bool) -> None:
        self.lines: Sequence[str] = ()
        self._as_json = context.json
        self._allow_missing = allow_missing

    def announce(self, lines: Sequence[str]) -> None:
        self.lines = lines
        for line in lines:
            print_note(line, self._as_json)

    def exit_code(self) -> int:
        if not self.lines or self._allow_missing:
            return 0
        print_note(
            "the result can be used, but may be missing the records named above", self._as_json
        )
        return INCOMPLETE


def _print_start(
    context: CliContext,
    command: _Repeat,
    plan: "Plan",
    others: "list[Plan]",
    has_objects: bool,
) -> None:
    """Print the commands for the other nodes. This comes before the download, so that all nodes can
    restore at the same time."""
    lines = [f"run on node {other.number}: {command(['--plan', str(other)])}" for other in others]
    if has_objects:
        lines.append(
            "copying records to object storage. If that is interrupted, continue with "
            f"`{command(['--plan', str(plan)])}`"
        )
    for line in lines:
        if context.json:
            print_note(line, as_json=True)
        else:
            print(line, flush=True)


def _point_document(point: "Point") -> dict[str, Any]:
    return {"backup": point.last.id, "time_ms": point.time_ms}


@click.command("restore")
@click.argument("name")
@click.argument("location")
@click.option("--as", "new_name", metavar="NAME", help="Give the restored topic another name.")
@click.option(
    "--replicas",
    type=click.IntRange(1, 0xFFFF),
    metavar="N",
    help="Give each partition N replicas. [default: as in the backup]",
)
@_at_option
@_backup_option
@_keys_option
@_object_storage_option("The old cluster's bucket, for records that are not in the backup.")
@_allow_missing_option
@keep_expired_option
@record_options
@pass_context
def topic_restore(
    context: CliContext,
    name: str,
    location: str,
    new_name: str | None,
    replicas: int | None,
    time_ms: int | None,
    backup_id: str,
    keys: tuple[str, ...],
    object_storage: str | None,
    allow_missing: bool,
    keep_expired: bool,
) -> int:
    """Restore one topic from a cluster backup in LOCATION.

    The topic keeps its settings, offsets, timestamps, key versions and checkpoints, and gets a new
    id. Its name must be unused, and it appears once it is complete. Exits with 1 if records may be
    missing. A topic whose records have passed its age limits needs --keep-expired.
    """
    from quorumlog._base.runtime.system import SystemDisk
    from quorumlog.backups.cluster.calls import ClusterCalls
    from quorumlog.backups.cluster.restoring.point import Point
    from quorumlog.backups.cluster.restoring.topic import restore_topic
    from quorumlog.cli.records.import_history import History
    from quorumlog.client.producing.deduplication import table_of_ids
    from quorumlog.embedded.options import key_files
    from quorumlog.log.backup.kinds import BackupKind, check_restorable

    for folder in _as_folders(location):
        check_restorable(SystemDisk(), folder, f"{folder}-restored", BackupKind.CLUSTER)
    context.creates_directory = True
    ring = key_files(keys)
    topic = new_name or name
    shortfalls = _Shortfalls(context, allow_missing)

    async def main() -> None:
        with (
            _opened(location, context.timeout_s) as archive,
            _given_bucket(object_storage, context.timeout_s) as bucket,
        ):
            point = await Point.find(
                archive, ring, backup_id, time_ms, bucket=bucket, allow_missing=allow_missing
            )
            async with new_client(context) as client:
                calls = ClusterCalls(client, context.timeout_s)
                restored = await restore_topic(
                    client,
                    calls,
                    point,
                    name,
                    topic,
                    replicas or 0,
                    shortfalls.announce,
                    keep_expired=keep_expired,
                    on_expiry=partial(print_expired, context),
                )
                metadata, _ = await point.metadata()
                if metadata.has_topic(table_of_ids(name)):  # so files may have been imported
                    try:
                        layout = await client._leader_calls.identify(topic, context.timeout_s)
                        history = History(client, topic, layout)
                        await history.store_restored_ends(restored.end_offsets)
                    except QuorumlogError as error:
                        note = f"an import of a file will not notice the restored rows: {error}"
                        restored = replace(restored, notes=[*restored.notes, note])
        if context.json:
            more = {**asdict(restored), "complete": not shortfalls.lines}
            print_json({"topic": topic, **_point_document(point), **more})
            return
        partitions = plural(len(restored.end_offsets), "partition")
        print(f"restored topic {topic} with {partitions} as of {local_time(point.time_ms)}")
        for note in restored.notes:
            print(note)

    run_async(main())
    return shortfalls.exit_code()
