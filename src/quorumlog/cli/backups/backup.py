"""``quorumlog backup`` and ``quorumlog restore``: copy a log or a node between directories.

They work on the files of one machine, and need no cluster. The work is done in
``quorumlog.backups`` for nodes, and in ``quorumlog.embedded`` for logs. This module chooses between
them by what the directory has, and prints the result. The other commands of this folder use its
functions that print.

A command returns the exit code of the process. In a result, ``left_out`` has the ranges of offsets
that it lacks, such as those in object storage.
"""

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

import click

from quorumlog._base.quoting import command_line, shell_word, shell_words
from quorumlog.cli.connect import CliContext, pass_context
from quorumlog.cli.logs.commands import json_option
from quorumlog.cli.output import plural, print_json, print_note
from quorumlog.protocol.directory_address import spelling_of

if TYPE_CHECKING:
    from quorumlog.backups import NodeBackup, RestoredNode
    from quorumlog.log.backup.left_out import LeftOut
    from quorumlog.log.backup.log_copy import CopiedLog

INCOMPLETE: Final = 1
"""The exit code if the result exists, but lacks records or is not consistent."""

_MIB = 1024 * 1024

keep_expired_option = click.option(
    "--keep-expired",
    is_flag=True,
    help="Turn off the age limits that restored records have passed, until you set them again.",
)


@click.command()
@click.argument("source", metavar="DIR")
@click.argument("target", metavar="BACKUP")
@click.option(
    "--keys",
    metavar="FILE",
    help="Use this key file to read the journal of an encrypted node, and to find out which of "
    "its records are in object storage.",
)
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Exit with 0 even if the backup omits records in object storage, or partitions that the "
    "node has lost or is recovering.",
)
@json_option
@pass_context
def backup(
    context: CliContext, source: str, target: str, keys: str | None, allow_missing: bool
) -> int:
    """Back up a log or a node's data directory while in use.

    The directory BACKUP gets every record that was acknowledged in DIR before the command started.
    It appears once it is complete, verified and durable. It replaces an earlier backup of the same
    log or node, unless that has records that DIR has lost. Unchanged files are not copied again.
    For a whole cluster, use `quorumlog cluster backup`.

    Records in object storage are not copied: the command lists them, and exits with 1.
    """
    from quorumlog._base.runtime.system import SystemDisk, absolute_path
    from quorumlog.backups import is_node

    print_warnings()
    path = absolute_path("DIR", source)
    # An incomplete backup is better than none, and the exit code tells a scheduler of it.
    back_up = _back_up_node if is_node(SystemDisk(), path) else _back_up_log
    is_complete = back_up(context, path, target, keys)
    if is_complete or allow_missing:
        return 0
    print_note(f"the backup is incomplete: {_way_to_back_up(path, target, keys)}", context.json)
    return INCOMPLETE


def _way_to_back_up(source: str, target: str, keys: str | None) -> str:
    """Return the advice for a backup that lacks records."""
    options = [*(["--keys", keys] if keys else []), "--allow-missing"]
    command = command_line("quorumlog backup {} {}", source, target, options=options)
    return (
        f"use `quorumlog cluster backup`, which copies all records, or accept this with `{command}`"
    )


def _back_up_node(context: CliContext, source: str, target: str, keys: str | None) -> bool:
    """Print the result, and return whether the backup is complete."""
    from quorumlog.backups import back_up_node

    copied = back_up_node(source, target, keys=keys, allow_missing=True)
    is_complete = not copied.left_out and not copied.skipped
    if context.json:
        print_json({"backup": target, **asdict(copied), "complete": is_complete})
        return is_complete
    what = f"the metadata and {plural(copied.partitions, 'partition')}"
    if copied.skipped:
        what += f" (without {', '.join(copied.missing)}, which this node has lost or is recovering)"
    print(f"backed up {what} to {target}: {_sizes_of(copied)}")
    if copied.skipped:
        verify = command_line("quorumlog log verify {}", source)
        print(f"`{verify}` says what is wrong, and what to do")
    print_left_out(copied.left_out)
    return is_complete


def _back_up_log(context: CliContext, source: str, target: str, keys: str | None) -> bool:
    """As :func:`_back_up_node`. The log may be one replica of a node."""
    from quorumlog.backups.subject_key_files import omitted_key_files
    from quorumlog.embedded.backup import backup as back_up

    for message in omitted_key_files(source):
        print_note(message, context.json)
    copied = back_up(source, target, keys=keys, allow_missing=True)
    if context.json:
        print_json({"backup": target, **asdict(copied), "complete": not copied.left_out})
    else:
        what = f"offsets [{copied.start_offset}, {copied.end_offset})"
        print(f"backed up {what} to {target}: {_sizes_of(copied)}")
        print_left_out(copied.left_out)
    return not copied.left_out


def _sizes_of(copied: "CopiedLog | NodeBackup") -> str:
    reused = f", {copied.reused_bytes / _MIB:.1f} MiB reused" if copied.reused_bytes else ""
    return f"{copied.copied_bytes / _MIB:.1f} MiB copied{reused}"


@click.command()
@click.argument("sources", metavar="BACKUP...", nargs=-1, required=True)
@click.argument("target", metavar="DIR")
@click.option(
    "--partition",
    metavar="TOPIC/NUMBER",
    help="Restore one partition of a node's backup as a log, for quorumlog.open.",
)
@click.option(
    "--keys",
    metavar="FILE",
    multiple=True,
    help="Read encrypted backups with this key file. Repeatable. The new node needs only the last "
    "file.",
)
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Create partitions that are missing in all backups as empty ones, keep older "
    "segments whose key is missing, and restore even if other records are missing or the "
    "result is inconsistent.",
)
@click.option(
    "--object-storage",
    metavar="BUCKET",
    envvar="QUORUMLOG_OBJECT_STORAGE",
    help="Check the records in this bucket of the old cluster, which the new one needs too. With "
    "--partition, copy them into the log. [default: $QUORUMLOG_OBJECT_STORAGE]",
)
@click.option(
    "--keep-all",
    is_flag=True,
    help="Restore all records and checkpoints of the backups, even if transactions are then "
    "incomplete.",
)
@keep_expired_option
@json_option
@pass_context
def restore(
    context: CliContext,
    sources: tuple[str, ...],
    target: str,
    partition: str | None,
    keys: tuple[str, ...],
    allow_missing: bool,
    object_storage: str | None,
    keep_all: bool,
    keep_expired: bool,
) -> int:
    """Create a directory from the backup of a log or of nodes.

    BACKUP comes from `quorumlog backup` or `client.backup`, and is not changed. From a log's
    backup, DIR becomes the same log. From the others, DIR becomes the first node of a new cluster,
    in the newest consistent state: start it with `quorumlog serve --data-dir DIR`, or connect to
    `file:DIR`. A result that would be inconsistent or miss records is refused. For a cluster
    backup, use `quorumlog cluster restore`.
    """
    from quorumlog._base.runtime.system import SystemDisk, absolute_path
    from quorumlog._shared.net.buckets.locations import is_cloud, resolved_location
    from quorumlog.backups import restore_node, restore_partition
    from quorumlog.embedded.backup import restore as restore_log
    from quorumlog.log.backup.kinds import BackupKind, check_restorable, restored_otherwise
    from quorumlog.log.backup.manifest import read_manifest
    from quorumlog.server.node.restored import origin_of_backup

    if is_cloud(sources[0]):
        raise restored_otherwise(
            resolved_location("BACKUP", sources[0]), BackupKind.CLUSTER, target
        )
    disk, first = SystemDisk(), absolute_path("BACKUP", sources[0])
    is_of_directory = origin_of_backup(disk, first) is not None
    is_one_log = partition is not None
    if not is_of_directory:
        check_restorable(disk, first, target, BackupKind.LOG, BackupKind.NODE)
        is_one_log |= read_manifest(disk, first).get("kind") == "log"
    if is_one_log and len(sources) > 1:
        raise click.UsageError("only complete node backups can be restored together")
    print_warnings()
    if partition is not None:
        copied = restore_partition(
            sources[0],
            partition,
            target,
            keys=keys,
            object_storage=object_storage,
            allow_missing=allow_missing,
        )
        _print_restored_log(context, target, copied)
        return 0
    if is_one_log:
        copied = restore_log(sources[0], target, keys=keys, allow_missing=allow_missing)
        _print_restored_log(context, target, copied)
        return 0
    restored = restore_node(
        sources,
        target,
        keys=keys,
        allow_missing=allow_missing,
        keep_all=keep_all,
        object_storage=object_storage,
        keep_expired=keep_expired,
    )
    print_expired(context, restored.expired)
    if context.json:
        print_json({"directory": target, **asdict(restored), "complete": has_everything(restored)})
    else:
        _print_restored_node(target, restored)
        print_next_steps(target, keys, object_storage, needs_bucket=bool(restored.needed_folders))
        if is_of_directory:
            print(f"or connect to {shell_word(spelling_of(absolute_path('DIR', target)))}")
    return 0


def source_flags(object_storage: str | None, keys: Sequence[str], allow_missing: bool) -> list[str]:
    """Return the options that all restores share, for a command that repeats one."""
    flags = ["--object-storage", object_storage] if object_storage else []
    for key_file in keys:
        flags += ["--keys", key_file]
    return [*flags, "--allow-missing"] if allow_missing else flags


def print_expired(context: CliContext, lines: Sequence[str]) -> None:
    """Name the topics with expired records, and when their limits apply again."""
    for line in lines:
        print_note(line, context.json)


def has_everything(restored: "RestoredNode") -> bool:
    """Whether a restore is consistent, and lacks neither partitions nor records."""
    return restored.is_consistent and not restored.missing and not restored.left_out


def _print_restored_log(context: CliContext, target: str, copied: "CopiedLog") -> None:
    if context.json:
        print_json({"directory": target, **asdict(copied), "complete": not copied.left_out})
    else:
        print(f"restored offsets [{copied.start_offset}, {copied.end_offset}) to {target}")
        print_left_out(copied.left_out)
        if copied.committed_offset is not None and copied.committed_offset < copied.end_offset:
            print(
                f"unconfirmed: offsets [{copied.committed_offset}, {copied.end_offset}) were not "
                "known to be committed at the backup, so the topic may have got other records there"
            )


def _print_restored_node(target: str, restored: "RestoredNode") -> None:
    print(
        f"restored {plural(restored.topics, 'topic')} with "
        f"{plural(restored.partitions, 'partition')} to {target}, the first node of the new "
        f"cluster {restored.cluster_id}"
    )
    print_findings(restored)
    print_bucket_findings(restored)


def print_bucket_findings(restored: "RestoredNode") -> None:
    """Print the records in object storage that the new cluster lacks, or reads from the old one."""
    from quorumlog.backups.uploads import ONLY_UPLOADED

    for records in restored.left_out:
        print(f"{'not checked' if records.reason == ONLY_UPLOADED else 'left out'}: {records}")
    for folder in restored.needed_folders:
        print(dependence_on(folder))


def print_left_out(left_out: "Sequence[LeftOut]") -> None:
    for records in left_out:
        print(f"left out: {records}")


def dependence_on(folder: str) -> str:
    """Return the warning that the new cluster reads old records from the old cluster's folder."""
    return (
        f"the new cluster depends on the folder {folder} in object storage: keep it, and do not "
        "run the old cluster, which removes objects there"
    )


def print_findings(restored: "RestoredNode") -> None:
    if restored.missing:
        print(f"empty, because no backup contains them: {', '.join(restored.missing)}")
    for note in restored.notes:
        print(note)
    if not restored.is_consistent:
        print(
            "warning: the cluster may never have had this state, because the partitions could not "
            "be brought to a common one: check the lines above before programs use it"
        )


def print_warnings() -> None:
    """Print logged warnings on stderr, until the command ends."""
    import logging

    from quorumlog._base.runtime.logger import ROOT

    logger = logging.getLogger(ROOT)
    handler = logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter("warning: %(message)s"))
    logger.addHandler(handler)
    click.get_current_context().call_on_close(lambda: logger.removeHandler(handler))


def print_next_steps(
    data_dir: str,
    keys: tuple[str, ...],
    object_storage: str | None = None,
    *,
    needs_bucket: bool = False,
) -> None:
    """Print how to continue with ``data_dir``, the first node of a new cluster."""
    start = how_to_start(data_dir, keys, object_storage if needs_bucket else None, needs_bucket)
    print(f"{start}, then further nodes with `--join`: the topics get their replicas by themselves")


def how_to_start(
    data_dir: str, keys: Sequence[str], object_storage: str | None, needs_old_bucket: bool
) -> str:
    """Return the advice on how to start a restored node."""
    flags = ["--data-dir", data_dir]
    if keys:
        flags += ["--keys", keys[-1]]
    if object_storage:
        flags += ["--object-storage", object_storage]
    advice = f"start the node with `quorumlog serve {shell_words(flags)}`"
    if needs_old_bucket and not object_storage:
        advice += (
            " and the old cluster's `--object-storage`, without which it cannot read those records"
        )
    return advice
