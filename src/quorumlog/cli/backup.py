"""``quorumlog backup`` and ``quorumlog restore``."""

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from quorumlog.cli.connect import CliContext, pass_context
from quorumlog.cli.log_commands import json_option
from quorumlog.cli.output import plural, print_json

if TYPE_CHECKING:
    from quorumlog.log.backup.log_copy import CopiedLog
    from quorumlog.node.backup import NodeBackup, RestoredNode

_MIB = 1024 * 1024


@click.command()
@click.argument("source", metavar="DIR")
@click.argument("target", metavar="BACKUP")
@json_option
@pass_context
def backup(context: CliContext, source: str, target: str) -> None:
    """Copy the log or the node in DIR to the directory BACKUP, while it is in use.

    DIR is the directory of a log, or the data directory of a node. BACKUP contains every record
    that was acknowledged before the command started. It appears when it is complete, checked and
    durable. An earlier backup of the same log or node is replaced, and unchanged files are not
    copied again. `quorumlog cluster backup` copies all nodes over the network.
    """
    from quorumlog.node.backup import is_node
    from quorumlog.runtime.system import SystemDisk, absolute_path

    if is_node(SystemDisk(), absolute_path("DIR", source)):
        from quorumlog.node.backup import back_up_node

        _print_backup(context, target, back_up_node(source, target))
        return
    from quorumlog.embedded.backup import backup as back_up

    _print_backup(context, target, back_up(source, target))


def _print_backup(context: CliContext, target: str, copied: "CopiedLog | NodeBackup") -> None:
    from quorumlog.log.backup.log_copy import CopiedLog

    if context.json:
        print_json({"backup": target, **asdict(copied)})
        return
    if isinstance(copied, CopiedLog):
        what = f"offsets [{copied.start_offset}, {copied.end_offset})"
    else:
        what = f"the metadata and {plural(copied.partitions, 'partition')}"
        if copied.skipped:
            groups = ", ".join(map(str, copied.skipped))
            what += f" (without groups {groups}, which this node is recovering)"
    reused = f", {copied.reused_bytes / _MIB:.1f} MiB reused" if copied.reused_bytes else ""
    print(f"backed up {what} to {target}: {copied.copied_bytes / _MIB:.1f} MiB copied{reused}")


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
    help="Read encrypted backups with this key file. Repeat it for nodes with files of their own. "
    "The new node needs only the last file.",
)
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Create partitions that are missing in all backups as empty ones, and keep older "
    "segments whose key is missing.",
)
@click.option(
    "--keep-all",
    is_flag=True,
    help="Restore all records and checkpoints of the backups, even if transactions are then "
    "incomplete.",
)
@json_option
@pass_context
def restore(
    context: CliContext,
    sources: tuple[str, ...],
    target: str,
    partition: str | None,
    keys: tuple[str, ...],
    allow_missing: bool,
    keep_all: bool,
) -> None:
    """Create the directory DIR from BACKUP, which is not changed.

    BACKUP is a directory that `quorumlog backup` created. From the backup of a log, DIR becomes the
    same log. From backups of several nodes of a cluster, DIR becomes the data directory of the
    first node of a new cluster, in the newest state that the cluster could have had. Start it with
    `quorumlog serve --data-dir DIR`. For the backups of `quorumlog cluster backup`, use `quorumlog
    cluster restore`.
    """
    from quorumlog.log.backup.destination import read_manifest
    from quorumlog.runtime.system import SystemDisk, absolute_path

    manifest = read_manifest(SystemDisk(), absolute_path("BACKUP", sources[0]))
    if manifest.get("kind") == "log" or partition is not None:
        if len(sources) > 1:
            raise click.UsageError("only complete node backups can be restored together")
        from quorumlog.embedded.backup import restore as restore_log
        from quorumlog.node.backup import restore_partition

        if partition is None:
            copied = restore_log(sources[0], target)
        else:
            copied = restore_partition(sources[0], partition, target, keys=keys)
        if context.json:
            print_json({"directory": target, **asdict(copied)})
        else:
            print(f"restored offsets [{copied.start_offset}, {copied.end_offset}) to {target}")
        return
    from quorumlog.node.backup import restore_node

    print_warnings()
    restored = restore_node(
        sources, target, keys=keys, allow_missing=allow_missing, keep_all=keep_all
    )
    if context.json:
        print_json({"directory": target, **asdict(restored)})
        return
    _print_restored_node(target, restored)
    print_next_steps(target, keys)


def _print_restored_node(target: str, restored: "RestoredNode") -> None:
    print(
        f"restored {plural(restored.topics, 'topic')} with "
        f"{plural(restored.partitions, 'partition')} to {target}, the first node of the new "
        f"cluster {restored.cluster_id}"
    )
    print_findings(restored)


def print_findings(restored: "RestoredNode") -> None:
    if restored.missing:
        print(f"empty, because no backup contains them: {', '.join(restored.missing)}")
    for note in restored.notes:
        print(note)
    if not restored.is_consistent:
        print(
            "warning: the cluster never had this state, because the partitions could not be "
            "brought to a common one: check the lines above before programs use it"
        )


def print_warnings() -> None:
    """Print logged warnings on stderr, until the command ends."""
    import logging

    from quorumlog.runtime.logger import ROOT

    logger, handler = logging.getLogger(ROOT), logging.StreamHandler()
    handler.setLevel(logging.WARNING)
    handler.setFormatter(logging.Formatter("warning: %(message)s"))
    logger.addHandler(handler)
    click.get_current_context().call_on_close(lambda: logger.removeHandler(handler))


def print_next_steps(data_dir: str, keys: tuple[str, ...]) -> None:
    """Print how to continue with ``data_dir``, the first node of a new cluster."""
    flags = f"--data-dir {data_dir}" + (f" --keys {keys[-1]}" if keys else "")
    print(
        f"start the node with `quorumlog serve {flags}`, then further nodes with `--join`: the "
        "topics get their replicas by themselves"
    )
