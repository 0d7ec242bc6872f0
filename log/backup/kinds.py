"""Tells the kinds of backups apart, so that a command can name the one that reads a directory.

The backup of a log or a node has a manifest with its kind. The location of a cluster's backups has
a folder of compressed manifests. The copy that ``client.backup`` makes is a data directory.
"""

import json
from contextlib import suppress
from enum import Enum

from quorumlog._base.ports import Disk
from quorumlog._base.quoting import command_line, shell_word
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.errors import UnusableDirectory
from quorumlog.log.segments.paths import MANIFEST_NAME
from quorumlog.protocol.directory_address import spelling_of
from quorumlog.protocol.shared_directory import IDENTITY_NAME


class BackupKind(Enum):
    """What a directory is. The values are for messages."""

    LOG = "the backup of a log"
    NODE = "the backup of a node"
    CLUSTER = "a cluster backup"
    DATA = "a data directory"


def kind_of(disk: Disk, path: str) -> BackupKind | None:
    """Return the kind of backup in ``path``. None: it is none, or cannot be read."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        if disk.exists(f"{path}/{MANIFEST_NAME}"):
            kind = json.loads(read_file(disk, f"{path}/{MANIFEST_NAME}"))["kind"]
            return {"log": BackupKind.LOG, "node": BackupKind.NODE}[kind]
        if disk.exists(f"{path}/{IDENTITY_NAME}"):
            return BackupKind.DATA
        if any(name.endswith(".json.gz") for name in disk.list_directory(f"{path}/backups")):
            return BackupKind.CLUSTER
    return None


def check_restorable(disk: Disk, path: str, target: str, *expected: BackupKind) -> None:
    """Raise UnusableDirectory if ``path`` is a backup of another kind than the ``expected`` ones.
    The error names the command that restores it to ``target``."""
    kind = kind_of(disk, path)
    if kind is not None and kind not in expected:
        raise restored_otherwise(path, kind, target)


def restored_otherwise(path: str, kind: BackupKind, target: str) -> UnusableDirectory:
    """Return the error of :func:`check_restorable`."""
    if kind is BackupKind.CLUSTER:
        advice = f"run `{command_line('quorumlog cluster restore {} {}', path, target)}`"
    elif kind is BackupKind.DATA:
        advice = (
            f"`quorumlog topic list --server {shell_word(spelling_of(path))}` opens it. If "
            "client.backup has made it, restore it alone, with quorumlog.restore_node or the "
            "command restore"
        )
    else:
        advice = f"run `{command_line('quorumlog restore {} {}', path, target)}`"
    if kind is BackupKind.NODE:
        advice += ", and name the backups of the other nodes too"
    return UnusableDirectory(f"{path} is {kind.value}: {advice}")


def way_to_write(path: str) -> str:
    """Return the advice for a program or a node that would write to the backup in ``path``."""
    command = command_line("quorumlog restore {} {}", path, f"{path}-restored")
    return f"run `{command}`, and use that directory"


def opened_for_writing(path: str) -> UnusableDirectory:
    """Return the error for a node or a table that cannot run without changing the backup."""
    return UnusableDirectory(f"{path} is a backup, which must not change: {way_to_write(path)}")


def check_verifiable(disk: Disk, path: str, *, expects_cluster: bool) -> None:
    """Raise UnusableDirectory if the other of the two commands that verify has to read ``path``."""
    kind = kind_of(disk, path)
    if kind is not None and (kind is BackupKind.CLUSTER) != expects_cluster:
        verify = "quorumlog cluster backups {} --verify"
        if expects_cluster:
            verify = "quorumlog log verify {}"
        raise UnusableDirectory(f"{path} is {kind.value}: run `{command_line(verify, path)}`")
