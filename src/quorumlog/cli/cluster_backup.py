"""``quorumlog cluster backup``, ``backups`` and ``restore``, and ``quorumlog topic restore``."""

import asyncio
import os
import random
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog.cli.backup import print_findings, print_warnings
from quorumlog.cli.connect import (
    CliContext,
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
    NotFound,
    PermissionDenied,
    QuorumlogError,
    WrongCluster,
)
from quorumlog.ports import BucketRefused

if TYPE_CHECKING:
    from quorumlog.log.key_ring import KeyRing
    from quorumlog.node.backup.cluster.archive import Archive
    from quorumlog.node.backup.cluster.manifest import Manifest
    from quorumlog.node.backup.cluster.plan import Plan
    from quorumlog.node.backup.cluster.point import Point
    from quorumlog.node.backup.cluster.taking import Options

_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_MAX_DURATION_S: Final = 3650 * 86_400
_DEFAULT_MAX_AGE_S: Final = 26 * 3600
"""For a daily backup that another program starts."""
_RETRY_S: Final = 60.0
_THREADS: Final = 4


def _duration(context: click.Context, parameter: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    if value == "off" and parameter.name == "max_age_s":
        return 0
    found = re.fullmatch(r"(\d{1,9})([smhd])", value, re.ASCII)
    if found is None or not 0 < (seconds := int(found[1]) * _UNITS_S[found[2]]) <= _MAX_DURATION_S:
        raise click.BadParameter(f"{value!r} is not a duration of 1s to 3650d, such as 15m or 12h")
    return seconds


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


@contextmanager
def _opened(location: str, timeout_s: float, *, creates: bool = False) -> "Iterator[Archive]":
    from quorumlog.net.buckets.locations import is_cloud, open_bucket, resolved_location
    from quorumlog.node.backup.cluster.archive import Archive
    from quorumlog.runtime.system import SystemDisk, ThreadWorker

    location, disk = resolved_location("LOCATION", location), SystemDisk()
    if not is_cloud(location) and not os.path.isdir(location):
        # Not its parents, because they may be a mount that is missing.
        if not creates or os.path.exists(location) or not os.path.isdir(os.path.dirname(location)):
            raise ConfigError(f"{location} is not a folder: check the path, or create or mount it")
        disk.make_directory(location)
    with closing(ThreadWorker(_THREADS)) as worker:
        yield Archive(open_bucket("LOCATION", location, disk, worker), location, timeout_s)


def _document(manifest: "Manifest") -> dict[str, Any]:
    from quorumlog.node.backup.cluster.objects import key_of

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
    help="Let the cluster report a problem when its newest backup is older than this, or never "
    "with `off`. [default: three times --every, or 26h]",
)
@click.option(
    "--keys",
    metavar="FILE",
    help="Encrypt the backup with the active key of this file. Required if the nodes encrypt.",
)
@click.option("--full", is_flag=True, help="Copy everything again, once.")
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
) -> None:
    """Back up the whole cluster to LOCATION: a folder, s3://BUCKET/FOLDER, gs://… or az://….

    The backup has everything that was acknowledged before it started, and appears when it is
    complete. It copies only what LOCATION lacks. --timeout limits each wait for a partition or for
    LOCATION, and not the backup.
    """
    from quorumlog.node.backup.cluster.taking import Options

    if max_age_s is None:
        max_age_s = 3 * every_s if every_s else _DEFAULT_MAX_AGE_S
    options = Options(_active_keys(keys), full, keep_s, max_age_s)

    async def main() -> None:
        with _opened(location, context.timeout_s, creates=True) as archive:
            if every_s is None:
                await _back_up(context, archive, options)
            else:
                await _back_up_every(every_s, context, archive, options)

    run_async(main())


def _active_keys(path: str | None) -> "KeyRing | None":
    if path is None:
        return None
    from quorumlog.log.key_ring import KeyRing

    keys = KeyRing.load(path)
    if not keys.active:
        raise ConfigError(f"{path} has no active key: add one with `quorumlog log new-key {path}`")
    return keys


async def _back_up_every(
    every_s: int, context: CliContext, archive: "Archive", options: "Options"
) -> None:
    """An error that needs another command line ends it. After others, it tries again."""
    loop = asyncio.get_running_loop()
    while True:
        next_s = loop.time() + every_s
        try:
            await _back_up(context, archive, options)
            options = replace(options, is_full=False)
        except (BucketRefused, ConfigError, PermissionDenied, WrongCluster):
            raise
        except QuorumlogError as error:
            print_error(f"the backup has failed: {error}", error.reason, {}, context.json)
            next_s = loop.time() + min(every_s, _RETRY_S)
        await asyncio.sleep(next_s - loop.time())


async def _back_up(context: CliContext, archive: "Archive", options: "Options") -> None:
    from quorumlog.node.backup.cluster.calls import ClusterCalls
    from quorumlog.node.backup.cluster.taking import back_up_cluster

    # A new client each time reads the files of tokens and certificates again.
    async with new_client(context) as client:
        calls = ClusterCalls(client, context.timeout_s)
        taken = await back_up_cluster(calls, archive, options, random.Random())
    manifest = taken.manifest
    if context.json:
        print_json(_document(manifest) | {"dropped": taken.dropped, "notes": taken.notes})
    else:
        dropped = f", {plural(len(taken.dropped), 'old backup')} dropped" if taken.dropped else ""
        print(
            f"backed up {plural(manifest.topics, 'topic')} to {archive.location} as {manifest.id}: "
            f"{byte_size(manifest.copied_bytes)} of {byte_size(manifest.size_bytes)} "
            f"copied{dropped}"
        )
        for note in taken.notes:
            print_note(note, as_json=False)
    sys.stdout.flush()


@click.command("backups")
@click.argument("location")
@click.option(
    "--verify", is_flag=True, help="Read all objects, and check their checksums. It needs no key."
)
@json_option
@pass_context
def cluster_backups(context: CliContext, location: str, verify: bool) -> int:
    """List the complete backups in LOCATION, and exit with 1 if one is damaged.

    This needs no cluster. SIZE includes what a backup shares with others. The next backup replaces
    the objects that --verify finds damaged.
    """
    from quorumlog.node.backup.cluster.damage import DamageSearch

    async def main() -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = []
        with _opened(location, context.timeout_s) as archive:
            search = await DamageSearch.begin(archive)
            for backup in await archive.ids():
                try:
                    with suppress(NotFound):  # it has just been dropped
                        manifest = await archive.load(backup)
                        if verify:
                            await search.verify(manifest)
                        damage = list(search.known_damage(manifest).values())
                        found.append(_document(manifest) | {"damage": damage})
                except Corrupt as error:
                    found.append({"backup": backup, "damage": [error.damage]})
        if search.unmarked:
            advice = "If the newest backup is damaged, take one with --full"
            print_note(f"the result was not stored: {search.unmarked}. {advice}", context.json)
        return found

    backups = run_async(main())
    damage = dict.fromkeys(line for each in backups for line in each["damage"])
    if context.json:
        print_json({"backups": backups})
    else:
        headers = ["BACKUP", "TIME", "TOPICS", "SIZE", "COPIED", "KEY", "STATE"]
        print_table(headers, [_row(each, verify) for each in backups])
        for line in damage:
            print(line)
    return 1 if damage else 0


def _row(backup: dict[str, Any], is_verified: bool) -> list[object]:
    state = "damaged" if backup["damage"] else "verified" if is_verified else "complete"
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
) -> None:
    """Create DIR as the data directory of a node of a new cluster, from the backups in LOCATION.

    LOCATION is not changed. Start the node with `quorumlog serve --data-dir DIR`, and with the last
    key file if there is one.
    """
    from quorumlog.embedded.directory import typed_errors
    from quorumlog.embedded.options import key_files
    from quorumlog.log.backup.destination import Destination
    from quorumlog.node.backup.cluster.plan import Plan
    from quorumlog.node.backup.cluster.point import Point
    from quorumlog.node.backup.cluster.restoring import restore_cluster
    from quorumlog.runtime.system import SystemClock, SystemDisk, real_path

    if planned is not None and (nodes or time_ms or backup_id):
        raise click.UsageError("--plan excludes --nodes, --at and --backup, because it has them")
    given = None if planned is None else Plan.parse(planned)
    if given is not None:
        backup_id, time_ms = given.backup, given.time_ms or None
    disk, path, ring = SystemDisk(), real_path("DIR", target), key_files(keys)
    print_warnings()

    async def main(destination: Destination) -> None:
        with _opened(location, context.timeout_s) as archive:
            point = await Point.find(archive, ring, backup_id, time_ms)
            now_ms, rng = SystemClock().wall_ms(), random.SystemRandom()
            plan = given or Plan.new(point.last.id, time_ms or 0, now_ms, int(nodes or 1), rng)
            others = [] if given else plan.of_all_nodes[1:]
            _print_plans(context, others, [location, target], keys)
            restored = await restore_cluster(point, plan, disk, destination, ring)
        if context.json:
            more = {"plans": [*map(str, others)], **asdict(restored)}
            print_json({"directory": target, **_point_document(point), **more})
            return
        print(
            f"restored {plural(restored.topics, 'topic')} as of {local_time(point.time_ms)} to "
            f"{target}, node {plan.number} of {plan.nodes} of the new cluster {restored.cluster_id}"
        )
        print_findings(restored)
        flags = ["--data-dir", target, *(["--keys", keys[-1]] if keys else [])]
        join = " and the other nodes in `--join`" if plan.nodes > 1 else ""
        print(f"start the node with `quorumlog serve {shlex.join(flags)}`{join}")

    with typed_errors(path), Destination(disk, path, replaces=False) as destination:
        run_async(main(destination))


def _print_plans(
    context: CliContext, plans: "list[Plan]", arguments: list[str], keys: tuple[str, ...]
) -> None:
    """At once, so that all nodes can restore at the same time."""
    arguments = [*arguments, *(word for each in keys for word in ("--keys", each))]
    for plan in plans:
        command = f"quorumlog cluster restore {shlex.join(arguments)} --plan {plan}"
        line = f"run on node {plan.number}: {command}"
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
) -> None:
    """Create the topic NAME from the backups of a cluster in LOCATION.

    It keeps its settings, offsets, times, key versions and checkpoints, and gets a new id. It
    appears when it is complete. No topic may have its name.
    """
    from quorumlog.embedded.options import key_files
    from quorumlog.node.backup.cluster.calls import ClusterCalls
    from quorumlog.node.backup.cluster.point import Point
    from quorumlog.node.backup.cluster.topic import restore_topic

    ring, topic = key_files(keys), new_name or name

    async def main() -> None:
        with _opened(location, context.timeout_s) as archive:
            point = await Point.find(archive, ring, backup_id, time_ms)
            async with new_client(context) as client:
                calls = ClusterCalls(client, context.timeout_s)
                restored = await restore_topic(client, calls, point, name, topic, replicas or 0)
        if context.json:
            print_json({"topic": topic, **_point_document(point), **asdict(restored)})
            return
        partitions = plural(len(restored.end_offsets), "partition")
        print(f"restored topic {topic} with {partitions} as of {local_time(point.time_ms)}")
        for note in restored.notes:
            print(note)

    run_async(main())
